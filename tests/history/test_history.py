"""One short seed against real relays, and the checks against histories that break each promise."""

import os
import subprocess
import sys

import pytest

from . import alarms, fates, key_laws, progress, readings
from .applications import repeated_jobs
from .clients import ROOT
from .events import Event
from .promises import check
from .scheduler import SchedulerLag
from .stored import Stored
from .tables import Sizes
from .troubles import check_health
from .workloads.workers import overtaken


@pytest.mark.slow
def test_one_short_seed_keeps_every_promise():
    arguments = ["--seeds", "1", "--seconds", "15", "--faults", "lost-files,wipe,pause"]
    arguments += ["--workloads", "messages"]
    variables = os.environ | {"PYTHONPATH": str(ROOT / "tests" / "support")}
    command = [sys.executable, "-m", "tests.history", *arguments]
    done = subprocess.run(
        command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def acknowledged(number):
    return "writer", 1, "acknowledged", {"word": f"w.1.{number}", "hash": "h"}


def delivered(number, *, run=1, late=False):
    place = {"lane": "a", "seq": number, "id": str(number), "late": late}
    return "reader", run, "delivered", {"word": f"w.1.{number}", "hash": "h", **place}


def packed(number, index):
    *told, fields = delivered(number)
    return *told, fields | {"seq": 1, "index": index}


def gap(seq, reason):
    return "reader", 1, "gap", {"lane": "a", "first": seq, "last": seq, "reason": reason}


STORE = {str(n): Stored("a", n, f"w.1.{n}", "h") for n in (1, 2)}
BOTH = [delivered(1), delivered(2)]


def findings(told, second_store=STORE):
    lines = [acknowledged(1), acknowledged(2), *told]
    history = [Event(float(at), *line) for at, line in enumerate(lines)]
    return check(history, {"one": STORE, "two": second_store}, ["reader"])


@pytest.mark.parametrize(
    ("told", "broken"),
    [
        (BOTH, None),
        ([delivered(2), gap(1, "missing"), delivered(1, late=True)], None),
        ([delivered(1), delivered(1, run=2), delivered(2, run=2)], None),
        ([*BOTH, gap(3, "expired")], None),
        ([delivered(1)], "reaches every subscriber"),
        ([delivered(2), delivered(1)], "in order, or marked late"),
        ([packed(1, 0), packed(2, 1)], None),
        ([packed(1, 1), packed(2, 0)], "in order, or marked late"),
        ([packed(1, 0), packed(2, 0)], "in order, or marked late"),
        ([*BOTH, delivered(1, late=True)], "comes once"),
        ([*BOTH, delivered(1, run=2)], "comes once"),
        ([gap(1, "expired"), *BOTH], "reported loss is real"),
    ],
)
def test_what_a_subscriber_was_told_is_judged(told, broken):
    assert [broken in each.promise for each in findings(told)] == [True] * bool(broken)


@pytest.mark.parametrize("second", [{}, {"2": STORE["2"]._replace(hash="of no payload")}])
def test_a_message_that_a_relay_lacks_is_found_with_its_story(second):
    lost, _ = findings(BOTH, {"1": STORE["1"], **second})
    assert lost.what.startswith("1 are not at two, such as w.1.2")
    assert [each.kind for each in lost.story] == ["acknowledged", "delivered"]


@pytest.mark.parametrize(
    ("size_at", "grows"),
    [(lambda n: n, True), (lambda n: min(n, 40), False), (lambda n: 30 * (n % 20), False)],
    ids=["leak", "cache", "swept"],
)
def test_a_table_that_keeps_growing_is_found(size_at, grows):
    sizes = Sizes()
    for number in range(100):
        sizes.add({"table": size_at(number)})

    assert len(sizes.findings(slack=10)) == grows


def told_at(at, who, kind, word="w.1.1"):
    return Event(at, who, 1, kind, {"word": word})


@pytest.mark.parametrize(
    ("delivered_at", "outages", "lasted"),
    [
        (4, [], 3),
        (None, [], 99),
        (50, [("reader", 5, 45)], 5),
        (50, [("reader", 40, 45)], 39),
        (50, [("reader", 0, 48), ("reader", 5, 10)], 2),
        (50, [("other", 5, 45), ("reader", 60, 70)], 49),
    ],
)
def test_a_wait_is_counted_between_outages(delivered_at, outages, lasted):
    history = [told_at(1, "writer", "acknowledged"), told_at(2, "reader", "delivered", "older")]
    history += [told_at(delivered_at, "reader", "delivered")] if delivered_at else []
    waits = progress.deliveries(history, ["writer"], "reader")
    spans = [progress.Outage({who}, began, ended) for who, began, ended in outages]

    timed = progress.longest(waits, spans, now=100)

    assert [seconds for seconds, _ in timed] == [lasted]
    assert len(list(progress.check(history, timed, bound_s=30))) == (lasted > 30)


def test_a_publisher_that_gets_only_errors_makes_no_progress():
    kinds = ["sent", "acknowledged", "sent", "error", "sent", "error", "sent", "acknowledged"]
    history = [told_at(10 * number, "writer", kind) for number, kind in enumerate(kinds)]

    timed = progress.longest(progress.answers(history, "writer"), [], now=100)

    [found] = progress.check(history, timed, bound_s=30)
    assert found.what == "writer waited 50 s for a receipt"


ROOM = [f"line.{number}" for number in range(50)]


@pytest.mark.parametrize(
    ("question", "words", "more", "wrong"),
    [
        ("newest", ROOM[30:], True, False),
        ("newest", [], False, True),
        ("newest", ROOM[10:30], True, True),
        ("newest", ROOM[30:], False, True),
        ("oldest", ROOM[:5], False, False),
        ("oldest", ROOM[2:5], False, True),
        ("last", ROOM[30:], None, False),
        ("last", ROOM[:20], None, True),
        ("busy", ROOM[:20], True, False),
        ("busy", ROOM[:19], True, True),
    ],
)
def test_history_that_is_silently_short_is_found(question, words, more, wrong):
    read = Event(1, "reader", 1, "read", {"question": question, "words": words, "more": more})

    assert len(list(readings.check([read], ROOM))) == wrong


@pytest.mark.parametrize(("words", "lasted"), [(["b", "c", "d"], []), (["b", "d"], [37])])
def test_a_page_that_lacks_a_message_shows_how_long_that_was_due(words, lasted):
    history = []
    for stamp, word in enumerate("abcd", 1):
        history += [told_at(stamp, "writer", "acknowledged", word)]
        history += [Event(stamp, "subscriber", 1, "delivered", {"word": word, "stamp": stamp})]
    page = {"question": "busy", "words": words, "stamp": 2}
    history += [Event(40, "reader", 1, "asked"), Event(41, "reader", 1, "read", page)]

    timed = progress.longest(readings.waits(history, "reader"), [], now=100)

    assert [seconds for seconds, _ in timed] == [*lasted, 1]


@pytest.mark.parametrize(
    ("answers", "broken"),
    [
        ([(5, "sick", "clock"), (40, "sick", None)], []),
        ([], ["reports"]),
        ([(5, "sick", "damage"), (40, "sick", None)], ["reports"]),
        ([(32, "sick", "clock"), (40, "sick", None)], ["reports"]),
        ([(5, "sick", "clock"), (20, "sick", None)], ["flap"]),
        ([(5, "sick", "clock"), (40, "sick", None), (42, "sick", "clock")], ["flap"]),
        ([(5, "sick", "clock"), (6, "peer", "clock"), (40, "sick", None)], ["peers"]),
    ],
)
def test_what_healthz_says_of_a_trouble_is_judged(answers, broken):
    steps = [(0, "trouble", {"relay": "sick", "check": "clock"}), (35, "cure", {})]
    for at, relay, problem in answers:
        said = {"status": 503, "checks": [problem]} if problem else {"status": 200, "checks": []}
        steps.append((at, "health", {"relay": relay, **said}))
    history = [Event(at, "faults", 0, kind, x) for at, kind, x in (*steps, (50, "over", {}))]

    found = list(check_health(history, bound_s=30))

    assert all(word in each.promise for word, each in zip(broken, found, strict=True))


@pytest.mark.parametrize(
    ("away", "excused"),
    [
        ([], False),
        ([("one", 11, 14)], False),
        ([("one", 11, 40)], True),
        ([("two", 11, 40)], False),
        ([("one", -20, 9), ("one", 31, 60)], False),
    ],
)
def test_only_a_long_absence_of_its_worker_excuses_a_repeated_job(away, excused):
    history = [told_at(10, "one", "started"), told_at(30, "two", "started")]
    absences = [progress.Outage({who}, began, ended) for who, began, ended in away]

    assert bool(repeated_jobs(history, absences)) != excused


@pytest.mark.parametrize(
    ("step", "at", "seq", "broken"),
    [
        (("kill", {"relay": "relay-1"}), 20, 2, []),
        (("cut", {"sites": [1, 2]}), 20, 2, []),
        (("cut", {"sites": [3]}), 20, 2, []),
        (("lie", {"relay": "relay-1"}), 90, 2, []),
        (("kill", {"relay": "relay-1"}), 90, 2, ["healthy"]),
        (("kill", {"relay": "relay-2"}), 20, 2, ["healthy"]),
        (("cut", {"sites": [2, 3]}), 20, 2, ["healthy"]),
        (("kill", {"relay": "relay-1"}), 20, 3, ["in hand"]),
    ],
)
def test_a_relay_is_blamed_only_with_a_cause(step, at, seq, broken):
    blame = {"relay": "first", "lane": "a", "first": seq, "last": seq}
    history = [Event(0, "faults", 0, "fault"), Event(1, "faults", 0, *step)]
    history += [Event(10, "faults", 0, "fault"), Event(at, *delivered(2))]
    history += [Event(at, "reader", 1, "withheld", blame)]

    found = list(alarms.check(history, {"first": 0}.get))

    assert all(word in each.promise for word, each in zip(broken, found, strict=True))


@pytest.mark.parametrize(
    ("told", "broken"),
    [
        ([gap(1, "missing"), gap(2, "expired")], False),
        ([gap(1, "missing"), gap(2, "missing")], True),
        ([gap(1, "missing"), gap(2, "missing"), ("faults", 0, "lie")], False),
    ],
)
def test_without_a_liar_a_fault_excuses_one_gap(told, broken):
    fault = "faults", 0, "fault"
    history = [Event(at, *line) for at, line in enumerate([fault, *told, fault])]

    assert bool(list(alarms.check(history, {}.get))) == broken


@pytest.mark.parametrize(
    ("end", "samples", "explained"),
    [
        ("delivered", [[(10, 5), (50, 17)]], True),
        ("delivered", [[(10, 5), (50, 12)]] * 2, False),
        ("delivered", [[(0, 0), (10, 9), (50, 12), (90, 50)]], False),
        ("delivered", [], False),
        ("error", [[(10, 0), (50, 39)]], False),
        (None, [[(10, 0), (50, 39)]], False),
    ],
)
def test_only_lag_during_a_wait_that_ended_explains_it(end, samples, explained):
    lag = SchedulerLag()
    lag.samples = dict(enumerate(samples))
    since, until = Event(10, "writer", 0, "acknowledged", {}), Event(50, "reader", 0, end, {})
    wait = progress.Wait(("reader",), "a message", since, end and until)

    assert progress.explained_by_lag([wait], [], 50, 30, lag.between) == explained


@pytest.mark.parametrize(
    ("ran", "skipped", "broken"),
    [
        (["w.1.1", "w.2.1", "w.2.2", "w.2.1"], [], False),
        (["w.1.1", "w.2.2", "w.2.1"], [], True),
        (["w.2.1", "w.1.1", "w.2.2"], [], True),
        (["w.1.1", "w.2.2", "w.2.1"], [1], False),
        (["w.1.1", "w.2.1", "w.1.2", "w.2.2"], [], False),
    ],
    ids=["a repeat", "of one process", "of two", "with a gap", "without a receipt"],
)
def test_an_ordered_group_is_judged_by_the_order_of_receipts(ran, skipped, broken):
    lines = [("acknowledged", {"word": each}) for each in ("w.1.1", "w.2.1", "w.2.2")]
    lines += [("skipped", {"lane": "a", "first": seq, "last": seq}) for seq in skipped]
    for word in ran:
        job = {"word": word, "group": "ordered", "lane": "a", "seq": int(word[-1]), "late": True}
        lines += [("started", job), ("finished", job)]
    history = [Event(float(at), "ordered-1", 1, *line) for at, line in enumerate(lines)]

    assert bool(list(overtaken(history, ()))) == broken


def _runs(*steps):
    """Return a history of words such as ``a+1`` (worker a starts job 1) and ``a-1`` (it ends)."""
    history = [Event(0, "feeder", 1, "sent", {"key": "k", "number": n}) for n in (1, 2)]
    for at, step in enumerate(steps, 1):
        if step.startswith("reset"):
            history.append(Event(at, "faults", 0, step))
            continue
        who, sign, number, *marks = step
        fields = {"key": "other" if number == "9" else "k", "number": int(number)}
        kind = {"+": "started", "-": "finished", "!": "failed"}[sign]
        history.append(Event(at, who, 1, kind, fields | {"attempt": 1 + len(marks)}))
    return history


@pytest.mark.parametrize(
    ("steps", "broken"),
    [
        ("a+1 a-1 b+2 b-2", ""),
        ("a+1 a!1 b+1* b-1 b+2 b-2", ""),
        ("a+1 b+1* b-1 b+2 b-2", ""),
        ("a+1 b+1* b-1 a+9 b+2 b-2", "overlaps"),
        ("a+1 b+1 b-1 b+2 b-2", "unmarked_repeats"),
        ("a+1 a-1 resetting reset b+1 b-1 b+2 b-2", ""),
        ("a+1 a!1 a+2 a-2", "overtakers"),
        ("a+1 a-1 a+2 a-2 b+1* b-1", "stale_ends"),
    ],
)
def test_the_runs_of_a_key_are_judged(steps, broken):
    laws = "overlaps", "unmarked_repeats", "overtakers", "stale_ends"
    history = _runs(*steps.split())
    assert " ".join(x for x in laws if list(getattr(key_laws, x)(history))) == broken


def _fates():
    defaults = {"ttl_ms": fates.SHORT_MS, "when_full": "refuse", "keep_latest": True}
    model = fates.Fates(["/a/b"], defaults)
    model.create("/a/**", {})
    for name in "old", "new":
        model.write(fates.Record(name, "/a/b", "key", is_deletion=False), has_receipt=True)
    return model


@pytest.mark.parametrize(
    ("now_ms", "route", "served", "broken"),
    [
        (0, fates.LOG, {"old", "new"}, None),
        (0, fates.LOG, {"new"}, "lost"),
        (fates.SHORT_MS, fates.LOG, {"new"}, None),
        (2 * fates.SHORT_MS, fates.LOG, {"new"}, "leaves"),
        (0, fates.TABLE, {"old", "new"}, "leaves"),
        (2 * fates.SHORT_MS, fates.TABLE, set(), "lost"),
        (0, fates.TABLE_ROUTE, {"old", "new"}, None),
        (2 * fates.SHORT_MS, fates.TABLE_ROUTE, {"old", "new"}, "leaves"),
    ],
)
def test_what_a_relay_serves_of_a_replaced_value_is_judged(now_ms, route, served, broken):
    (model := _fates()).age(now_ms)

    found = list(model.judge("relay", "/a/b", {route: served}, is_whole=True))

    assert [broken in each.promise for each in found] == [True] * bool(broken)


def test_a_relay_that_catches_up_may_serve_a_deleted_record_only_until_it_was_seen_gone():
    def promises():
        found = model.judge("relay", "/a/b", {fates.LOG: {"new"}}, is_whole=False)
        return [each.promise for each in found]

    (model := _fates()).delete("/a/**")
    assert promises() == []
    model.confirm()
    assert promises() == ["what is deleted never returns to the history (topic delete)"]
