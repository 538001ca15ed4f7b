"""What a relay's seals say when its records have limits, gaps or private parts."""

from contextlib import ExitStack
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from sealed_exports import run
from tests.unit.node.core.seals import world
from tests.unit.node.core.seals.world import (
    HOUR_MS,
    MIDNIGHT_MS,
    PRIVATE,
    SHARED,
    Holdings,
    seals_of,
    sent,
    verdict_of,
)

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.model.resolution import Holder, PossibleLoss, Resolution
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.seals.seal import DAY_MS, DOUBTS_MAX, SealDoubt, SealPeriod, read_seal
from luxrelay.node.core.resolved.values import Sharing, SharingTerms
from luxrelay.node.core.seals.doubts import resolved_doubts, within
from luxrelay.node.health.seals import seal_problems
from luxrelay.node.store import RelayStoreConfig, layout
from luxrelay.node.store.rocks import RocksTable
from luxrelay.node.store.routes import Provenance

DAY = SealPeriod(MIDNIGHT_MS, MIDNIGHT_MS + DAY_MS)
RETRY = wrap(b"", MessageEnvelope(retry=True))
ROOM_FOR_1000 = {"max_storage_bytes": 1_280_000, "namespace_quota_bytes": 1_280_000}


@pytest.fixture
def clock():
    return SimpleNamespace(now_ms=MIDNIGHT_MS)


@pytest.fixture
def new_relay(tmp_path, clock):
    with ExitStack() as stack:
        yield lambda **limits: stack.enter_context(world.opened(tmp_path, 0, clock, **limits))


def scattered(count, at, topic=SHARED, sender=1):
    """Return messages that each begin a run."""
    return [sent(sender, 2 * each + 1, at, topic=topic) for each in range(count)]


def state_of(relay, held, period=DAY, topic=SHARED, member=""):
    holdings = Holdings(seals_of(period, (relay, member), topic=topic), held)
    return verdict_of(period, holdings, [[relay]], topic=topic).state


def warning_of(relay):
    names = SimpleNamespace(name_of=world.NAMES.get)
    return "".join(each.text for each in seal_problems(relay.store, names, relay.clock_ms))


def runs_of(relay, period=DAY, member=""):
    return [run for note in relay.seal(period, member) for run in read_seal(note)[1].runs]


def test_runs_outlive_their_messages_for_thirty_days(new_relay, clock):
    relay = new_relay()
    relay.offer(held := [sent(1, 1, clock.now_ms)])

    clock.now_ms = MIDNIGHT_MS + 31 * DAY_MS - 1
    relay.store.expire(clock.now_ms), relay.restart()
    assert (relay.store.stats().messages, state_of(relay, held)) == (0, "verified")

    clock.now_ms += 1
    relay.store.expire(clock.now_ms), relay.restart()
    assert (state_of(relay, []), runs_of(relay)) == ("unknown", [])


def test_a_run_ends_at_the_hour_and_at_4096_messages_and_not_at_a_restart(new_relay, clock):
    relay = new_relay(cold_store_ttl_ms=DAY_MS)
    relay.offer([sent(1, seq, clock.now_ms) for seq in range(1, 4)])
    relay.restart()
    relay.offer([sent(1, seq, clock.now_ms + 1) for seq in range(4, 4099)])
    clock.now_ms += HOUR_MS
    relay.offer([sent(1, 4099, clock.now_ms)])

    assert [x[2:4] for x in runs_of(relay)] == [(1, 4096), (4097, 4098), (4099, 4099)]


def test_a_seal_of_many_runs_has_parts(new_relay, clock):
    relay = new_relay()
    relay.offer(held := scattered(1025, clock.now_ms))
    clock.now_ms += 2 * DAY_MS

    assert len(relay.seal(DAY)) == 3
    assert (state_of(relay, held), state_of(relay, held[:-1])) == ("verified", "failed")


def test_a_commit_in_a_known_lane_reads_no_run(new_relay, clock, monkeypatch):
    relay = new_relay()
    relay.offer([sent(1, 1, clock.now_ms)])
    monkeypatch.setattr(RocksTable, "last_key", None)

    relay.offer([sent(1, 2, clock.now_ms)])

    assert len([*relay.store._database.keys(layout.RUNS, b"u", b"v")]) == 1


def test_an_idle_topic_has_no_row_and_a_valid_seal(new_relay, clock):
    relay = new_relay()
    clock.now_ms += 2 * DAY_MS
    written = relay.store._database.sequence()

    assert state_of(relay, []) == "verified"
    assert relay.store._database.sequence() == written
    assert not warning_of(relay)


def test_a_flood_in_one_topic_leaves_the_others_their_day(new_relay, clock):
    relay = new_relay(**ROOM_FOR_1000)
    flood = [x for sender in range(3) for x in scattered(500, clock.now_ms, sender=sender)]
    for start in 0, 500, 1000:
        relay.offer(flood[start : start + 500]), relay.restart()
    assert SHARED in warning_of(relay)
    relay.offer(wages := scattered(3, clock.now_ms, PRIVATE))
    clock.now_ms += 2 * DAY_MS
    relay.store.expire(clock.now_ms), relay.restart()

    assert state_of(relay, flood) == "unknown"
    assert state_of(relay, wages, topic=PRIVATE) == "verified"


def test_a_partners_flood_leaves_the_private_topics_their_days(new_relay, clock):
    relay = new_relay(**ROOM_FOR_1000)
    relay.offer(wages := scattered(3, clock.now_ms, PRIVATE))
    for day in range(6):
        flood = scattered(240, clock.now_ms, sender=10 + day)
        routes = Provenance({flood[0].header.namespace_id: ("partner",)}, 2)
        relay.store._put_routed([x.arriving(clock.now_ms) for x in flood], clock.now_ms, routes)
        clock.now_ms += DAY_MS
        relay.store.expire(clock.now_ms)
    clock.now_ms += HOUR_MS

    assert state_of(relay, []) == "unknown"
    assert (
        state_of(relay, flood, SealPeriod(MIDNIGHT_MS + 5 * DAY_MS, MIDNIGHT_MS + 6 * DAY_MS))
        == "verified"
    )
    assert state_of(relay, wages, topic=PRIVATE) == "verified"


def test_a_full_table_gives_up_its_oldest_day(new_relay, clock):
    relay, days = new_relay(**ROOM_FOR_1000, cold_store_ttl_ms=DAY_MS), {}
    for day in SealPeriod(MIDNIGHT_MS, MIDNIGHT_MS + 3 * DAY_MS).days():
        days[day] = scattered(400, clock.now_ms, sender=day.day)
        relay.offer(days[day])
        clock.now_ms += DAY_MS
        relay.store.expire(clock.now_ms)
    clock.now_ms += HOUR_MS

    states = [state_of(relay, held, day) for day, held in days.items()]
    assert states == ["unknown", "verified", "verified"]
    assert "only 2 of 3 days" in warning_of(relay)


@pytest.mark.parametrize("cause", ["repair", "other signatures"])
def test_a_time_without_records_is_unknown_and_the_rest_of_its_day_is_proven(
    new_relay, clock, cause
):
    relay = new_relay()
    relay.offer([sent(1, 1, clock.now_ms)])
    clock.now_ms += HOUR_MS
    if cause == "repair":
        relay.restart(without_records=True)
    else:
        relay.store._seals.record_from(clock.now_ms, b"bound")
    clock.now_ms += HOUR_MS
    relay.offer(later := [sent(1, 2, clock.now_ms)])
    rest = SealPeriod(clock.now_ms, DAY.until_ms)
    clock.now_ms += DAY_MS

    assert state_of(relay, [sent(1, 1, MIDNIGHT_MS), *later]) == "unknown"
    assert state_of(relay, later, rest) == "verified"


def test_messages_that_came_before_their_topic_was_known_are_sealed_with_it(new_relay, clock):
    relay, held = new_relay(), [sent(1, seq, clock.now_ms) for seq in (1, 2)]
    orphan = replace(held[0].arriving(clock.now_ms), parent=held[0].header.namespace_id)
    relay.store.put_many([orphan], clock.now_ms)
    relay.offer(held[1:])
    clock.now_ms += 2 * DAY_MS

    assert (state_of(relay, held), state_of(relay, held[1:])) == ("verified", "failed")


@pytest.mark.parametrize("is_new_member", [False, True])
def test_a_partner_gets_no_run_from_before_the_topic_was_shared(new_relay, clock, is_new_member):
    relay, shared_ms = new_relay(cold_store_ttl_ms=DAY_MS), MIDNIGHT_MS + HOUR_MS // 2
    ((member, (terms,)),) = relay.book.table.shared.items()
    if is_new_member:
        relay.book.table.joined_ms = lambda _: shared_ms
    else:
        relay.book.table.shared[member] = Sharing(SharingTerms(), shared_ms), terms
    clock.now_ms += HOUR_MS
    going_on = [sent(2, 1, shared_ms - 1), sent(2, 2, shared_ms)]
    relay.offer([sent(1, 1, MIDNIGHT_MS), *going_on])
    clock.now_ms += 2 * DAY_MS

    rest = SealPeriod(shared_ms, DAY.until_ms)
    assert runs_of(relay, member="partner") == [run(going_on[1])]
    (doubt,) = read_seal(*relay.seal(DAY, "partner"))[1].doubts
    assert ("not both started" if is_new_member else "not shared") in doubt.cause
    assert state_of(relay, going_on, member="partner") == "unknown"
    assert state_of(relay, going_on[1:], rest, member="partner") == "verified"

    relay.store.expire(clock.now_ms)  # so the run can no longer be cut
    assert runs_of(relay, member="partner") == []
    assert state_of(relay, going_on[1:], rest, member="partner") == "unknown"


def test_a_partners_seal_is_the_same_whatever_happened_in_private_times(tmp_path, clock):
    """The private time has several intervals, which a run and a loss span."""
    notes = []
    for is_busy in False, True:
        clock.now_ms = MIDNIGHT_MS
        with world.opened(tmp_path / str(is_busy), 0, clock, cold_store_ttl_ms=DAY_MS) as relay:
            for seq in range(1, 5):
                relay.share(f"/other/{seq}")
                clock.now_ms += 60_000
                if is_busy:
                    relay.offer(
                        [sent(1, seq, clock.now_ms - 1), sent(2, seq, clock.now_ms - 1, RETRY)]
                    )
            if is_busy:
                relay.losses.append(PossibleLoss("north", SHARED, MIDNIGHT_MS, clock.now_ms, "x"))
            relay.share("/freight/**")
            clock.now_ms += 2 * DAY_MS
            notes.append(relay.seal(DAY, "partner"))

    assert notes[0] == notes[1]


def test_a_partners_seal_says_whether_the_period_has_a_retry(new_relay, clock):
    relay = new_relay()
    relay.offer([sent(1, 1, clock.now_ms, RETRY), sent(1, 2, clock.now_ms + 20, RETRY)])
    clock.now_ms += 60_000

    for since_ms, until_ms, state in (0, 1, "partial"), (1, 20, "verified"), (1, 21, "partial"):
        period = SealPeriod(MIDNIGHT_MS + since_ms, MIDNIGHT_MS + until_ms)
        assert state_of(relay, [], period, member="partner") == state


def steady(relay, clock, count=6):
    """Return a run with one message a minute."""
    held = []
    for seq in range(1, count + 1):
        relay.offer([message := sent(1, seq, clock.now_ms)])
        held.append(message)
        clock.now_ms += 60_000
    return held


def erase(relay, message):
    relay.erase(message.header.content_id)


def test_a_message_that_is_erased_on_arrival_is_listed_for_those_who_keep_it(new_relay, clock):
    relay, held = new_relay(), [sent(1, seq, clock.now_ms) for seq in (1, 2, 3)]
    erase(relay, held[1])
    relay.offer(held), relay.offer(held)
    clock.now_ms += DAY_MS + 60_000

    assert runs_of(relay, DAY) == [run(held[1]), run(held[0]), run(held[2])]
    assert state_of(relay, held) == "verified"
    assert state_of(relay, held[::2]) == "failed"


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_header_that_is_erased_alone_leaves_its_time_unknown(new_relay, clock, is_stored):
    relay, message = new_relay(), sent(1, 1, clock.now_ms)
    relay.offer([message] * is_stored, whole=False)
    erase(relay, message)
    relay.offer([message], whole=False)
    relay.offer([message])
    clock.now_ms += DAY_MS + 60_000

    assert state_of(relay, [message]) == "unknown"


def test_a_burst_of_erased_headers_is_one_doubt(new_relay, clock):
    relay = new_relay()
    headers = [sent(1, seq, clock.now_ms + seq + 9000 * (seq > 3)) for seq in range(1, 6)]
    relay.offer(headers, whole=False)
    for each in headers:
        erase(relay, each)
    clock.now_ms += DAY_MS + 60_000

    doubts = read_seal(*relay.seal(DAY))[1].doubts

    times = [(x.since_ms - MIDNIGHT_MS, x.until_ms - MIDNIGHT_MS) for x in doubts]
    assert times == [(1, 4), (9004, 9006)]


def test_a_rival_that_is_erased_on_arrival_leaves_its_time_unknown(new_relay, clock):
    relay = new_relay()
    held = steady(relay, clock)
    erase(relay, rival := sent(1, 2, held[0].header.timestamp + 1, b"other"))
    relay.offer([rival])
    clock.now_ms += DAY_MS

    assert state_of(relay, [*held, rival]) == "unknown"
    assert state_of(relay, held[1:]) == "failed"


@pytest.mark.parametrize(("is_whole", "state"), [(True, "verified"), (False, "unknown")])
def test_a_job_that_a_queue_has_passed_over_is_sealed_when_it_comes(
    new_relay, clock, is_whole, state
):
    relay = new_relay(queues=frozenset({topic_namespace(SHARED)}))
    jobs = [sent(1, seq, clock.now_ms + seq) for seq in (1, 2, 3)]
    relay.offer(jobs[::2]), relay.pass_finished(jobs[1])
    for _ in range(2):
        relay.offer([jobs[1]], whole=is_whole)
    assert not relay.serves(jobs[1])
    clock.now_ms += DAY_MS + 60_000

    assert (state_of(relay, jobs), len(runs_of(relay))) == (state, 2 + is_whole)


@pytest.mark.parametrize("gone", [0, 1])
@pytest.mark.parametrize("is_stored", [False, True])
def test_an_export_can_declare_one_of_two_contents_as_erased(
    new_relay, tmp_path, clock, gone, is_stored
):
    relay = new_relay()
    twins = [sent(1, 1, clock.now_ms, each) for each in (b"one", b"other")]
    with world.opened(tmp_path / "peer", 1, clock) as peer:
        peer.offer(twins), relay.offer(twins if is_stored else [twins[1 - gone]])
        erase(relay, twins[gone]), relay.offer(twins)
        clock.now_ms += DAY_MS + 60_000
        notes = seals_of(DAY, (relay, ""), (peer, ""))
        holdings = Holdings(notes, [twins[1 - gone]], relay.erased(DAY))

        assert verdict_of(DAY, holdings, [[relay, peer]]).state == "partial"


def test_an_export_can_declare_more_erasures_than_a_head_lists(new_relay, clock):
    relay = new_relay()
    relay.offer(held := [sent(1, seq, clock.now_ms) for seq in range(1, 2053)])
    relay.erase(*(each.header.content_id for each in held[1::2]))
    clock.now_ms += DAY_MS + 60_000
    holdings = Holdings(seals_of(DAY, (relay, "")), held[::2], relay.erased(DAY))

    assert (len(relay.seal(DAY)), len(relay.seal(DAY, "partner"))) == (2, 1)
    assert verdict_of(DAY, holdings, [[relay]]).state == "partial"


def test_a_run_of_a_crowded_day_ends_where_its_lane_may_begin_again(new_relay, clock):
    relay = new_relay(**ROOM_FOR_1000, cold_store_ttl_ms=60_000)
    relay.offer(scattered(200, clock.now_ms, PRIVATE))
    held = []
    for _ in range(2):
        held += (sent(1, seq, clock.now_ms + seq) for seq in (3, 1, 2))
        relay.offer(held[-3:])
        clock.now_ms += 600_000
        relay.store.expire(clock.now_ms)
    clock.now_ms += DAY_MS

    assert state_of(relay, held) == "verified"


def test_an_erasure_takes_no_room_from_the_runs(new_relay, clock):
    relay = new_relay(**ROOM_FOR_1000, cold_store_ttl_ms=3 * DAY_MS)
    relay.offer(wages := scattered(450, clock.now_ms, PRIVATE))
    clock.now_ms += DAY_MS
    relay.offer(scattered(400, clock.now_ms))
    orders = [Order(OrderScope.TOPIC, topic_namespace(SHARED), clock.now_ms)]
    relay.store.eraser.enforce(orders), relay.store.eraser.sweep(orders)
    clock.now_ms += HOUR_MS
    relay.offer(later := [sent(2, 1, clock.now_ms)])
    hour = SealPeriod(clock.now_ms, clock.now_ms + HOUR_MS)
    clock.now_ms += 2 * HOUR_MS
    relay.store.expire(clock.now_ms), relay.restart()

    assert state_of(relay, wages, topic=PRIVATE) == state_of(relay, later, hour) == "verified"
    assert SHARED not in warning_of(relay)


def test_the_records_of_erasures_give_up_their_own_oldest_day(new_relay, clock):
    relay, days = new_relay(**ROOM_FOR_1000, cold_store_ttl_ms=DAY_MS), {}
    for day in SealPeriod(MIDNIGHT_MS, MIDNIGHT_MS + 3 * DAY_MS).days():
        days[day] = [sent(day.day, seq, clock.now_ms) for seq in range(1, 241, 2)]
        relay.offer(days[day]), relay.erase(*(x.header.content_id for x in days[day]))
        clock.now_ms += DAY_MS
        relay.store.expire(clock.now_ms), relay.restart()
    clock.now_ms += HOUR_MS

    assert [bool(relay.erased(day)) for day in days] == [False, True, True]
    assert {state_of(relay, held, day) for day, held in days.items()} == {"verified"}


@pytest.mark.parametrize("blob", [b"x", RETRY])
def test_a_sender_that_pauses_for_longer_than_messages_live_has_a_run_an_hour(
    new_relay, clock, blob
):
    relay, held = new_relay(cold_store_ttl_ms=600_000), []
    for seq in range(1, 13):
        held.append(sent(1, seq, clock.now_ms, blob))
        relay.offer(held[-1:])
        clock.now_ms += HOUR_MS // 4
        relay.store.expire(clock.now_ms)
    clock.now_ms += DAY_MS

    # The latest is listed in the parts into which a new start of its lane would split it.
    assert runs_of(relay) == [run(*held[:4]), run(*held[4:8]), run(*held[8:11]), run(held[11])]
    assert state_of(relay, held) == "verified"


@pytest.mark.parametrize("blob", [b"x", RETRY])
@pytest.mark.parametrize("order", [(3, 4, 1, 2), (1, 2, 3, 4), (3, 6, 5, 4, 2, 1)])
def test_no_run_has_messages_from_before_and_after_a_new_start(new_relay, clock, blob, order):
    relay = new_relay(cold_store_ttl_ms=120_000)
    relay.offer(old := [sent(1, seq, clock.now_ms + seq) for seq in (1, 2)])
    clock.now_ms += 600_000
    relay.store.expire(clock.now_ms)
    period = SealPeriod(clock.now_ms, clock.now_ms + 1000)
    new = [sent(1, seq, clock.now_ms + seq, blob if seq < 3 else b"x") for seq in order]
    for each in new:
        relay.offer([each]), relay.restart()
    clock.now_ms += 60_000

    assert run(*old) in runs_of(relay)
    assert state_of(relay, new, period) == "verified"


def test_copies_of_finished_jobs_read_each_run_about_once(new_relay, clock, monkeypatch):
    relay = new_relay(queues=frozenset({topic_namespace(SHARED)}))
    jobs = [sent(1, seq, clock.now_ms + seq, RETRY * (seq % 3 == 0)) for seq in range(1, 602)]
    relay.offer(jobs[::2])
    for each in jobs[1::2]:
        relay.pass_finished(each)
    copies, read, scan = Random(0).sample(jobs[1::2], 300), [], RocksTable.scan

    def counted(table, start, stop, kind=b""):
        for row in scan(table, start, stop, kind):
            read.append(kind)
            yield row

    monkeypatch.setattr(RocksTable, "scan", counted)
    for each in copies * 2:
        relay.offer([each])

    assert 0 < read.count(b"u") < 10 * len(jobs)
    clock.now_ms += DAY_MS + 60_000
    assert sum(x.last - x.first + 1 for x in runs_of(relay)) == len(jobs)
    assert state_of(relay, jobs) == "verified"


@pytest.mark.parametrize("since_ms", [0, 300_000])
def test_an_erasure_does_not_excuse_a_later_message_of_its_sequence(new_relay, clock, since_ms):
    relay = new_relay(cold_store_ttl_ms=120_000)
    relay.offer([old := sent(1, 1, clock.now_ms)]), erase(relay, old)
    clock.now_ms += 600_000
    relay.store.expire(clock.now_ms)
    relay.offer([new := sent(1, 1, clock.now_ms)])
    clock.now_ms += DAY_MS
    period = SealPeriod(MIDNIGHT_MS + since_ms, DAY.until_ms)
    notes, erased = seals_of(period, (relay, "")), relay.erased(period)

    states = [verdict_of(period, Holdings(notes, x, erased), [[relay]]).state for x in ([], [new])]
    assert states == ["failed", "verified" if since_ms else "partial"]


def test_a_second_erased_content_of_a_slot_is_not_taken_for_a_repeat(new_relay, clock):
    relay = new_relay()
    held = steady(relay, clock)
    erase(relay, twin := sent(1, 2, held[1].header.timestamp, b"other")), erase(relay, held[1])
    relay.offer(held)
    clock.now_ms += DAY_MS
    assert state_of(relay, held) == "verified"

    relay.offer([twin])

    assert (state_of(relay, [*held, twin]), state_of(relay, held)) == ("verified", "failed")


def delete_all(relay, how):
    if how == "finished":
        relay.finish_jobs()
    else:
        sender = sent(1, 1, 0).header.sender_address
        target = sender if how == "sender" else topic_namespace(SHARED)
        relay.obey(Order(OrderScope(how), target, relay.clock_ms()))


QUEUE = {"queues": frozenset({topic_namespace(SHARED)}), "forgets_jobs": True}


@pytest.mark.parametrize("how", ["sender", "topic", "finished"])
@pytest.mark.parametrize("shift_ms", [-1, 0, 1])
def test_a_rival_of_a_deleted_message_is_sealed_and_a_copy_is_not(new_relay, clock, how, shift_ms):
    relay = new_relay(**QUEUE if how == "finished" else {})
    held = steady(relay, clock)
    delete_all(relay, how), relay.restart(), delete_all(relay, how)  # a store keeps no orders
    assert not any(map(relay.serves, held))
    rival = sent(1, 2, held[1].header.timestamp + shift_ms, b"other")

    relay.offer([*held, rival, rival]), relay.offer([rival, *held])
    clock.now_ms += DAY_MS

    assert runs_of(relay) == [run(*held), run(rival, is_rival=True)]
    assert (state_of(relay, [*held, rival]), state_of(relay, held)) == ("verified", "failed")


def test_a_job_that_takes_the_slot_of_a_finished_one_is_its_rival(new_relay, clock):
    relay = new_relay(**QUEUE | {"forgets_jobs": False})
    held = steady(relay, clock)
    relay.finish_jobs()
    relay.offer([other := sent(1, 2, held[1].header.timestamp - 1, b"other")])
    assert relay.serves(other)
    clock.now_ms += DAY_MS

    assert state_of(relay, [*held, other]) == "verified"


def test_a_busy_queue_keeps_the_latest_fingerprints_and_doubts_older_copies(new_relay, clock):
    size = {"max_storage_bytes": 100_000, "namespace_quota_bytes": 100_000}
    relay, jobs = new_relay(**QUEUE, **size), []
    for first in range(1, 801, 50):
        jobs += (sent(1, seq, MIDNIGHT_MS + seq) for seq in range(first, first + 50))
        relay.offer(jobs[-50:]), relay.finish_jobs(), relay.store.expire(clock.now_ms)
    relay.restart()
    rows = relay.store._database.table(layout.RUNS).scan(b"", b"", b"f")
    assert sum(len(key + value) for key, value in rows) <= 100_000 // 20

    relay.offer(jobs[-300:]), relay.offer([rival := sent(1, 1, MIDNIGHT_MS + 1, b"other")])
    clock.now_ms += DAY_MS + 60_000

    assert [x[1:3] for x in read_seal(*relay.seal(DAY))[1].doubts] == [
        (MIDNIGHT_MS + 1, MIDNIGHT_MS + 2)
    ]
    assert state_of(relay, [*jobs, rival]) == "unknown"
    clock.now_ms += 30 * DAY_MS
    relay.store.expire(clock.now_ms)
    assert not [*relay.store._database.keys(layout.RUNS, b"f", b"h")]


def test_old_fingerprints_are_compacted_alone_and_not_during_a_pause(new_relay, clock):
    relay = new_relay(**QUEUE)
    database = relay.store._database
    table, batch = database.table(layout.RUNS), database.batch()
    database.compact(table)
    batch.put(layout.RUNS, b"~", b"a file that is far from the fingerprints")
    database.write(batch), table.rows.flush(wait=True)
    far = max(table.file_numbers())
    for seq in 1, 2:
        relay.offer([sent(1, seq, clock.now_ms)]), relay.finish_jobs()
    table.rows.flush(wait=True)
    files = table.file_numbers()
    relay.store._ledger.runs.fingerprints.bytes_max = 0, 0

    database.pause_compaction(frozenset({layout.RUNS}))
    relay.store.expire(clock.now_ms)
    assert files <= table.file_numbers()

    database.pause_compaction(frozenset())
    relay.store.expire(clock.now_ms)
    assert far in table.file_numbers()
    assert max(files) not in table.file_numbers()
    assert not table.has_deletions()


def restart_on_a_full_disk(relay, monkeypatch, **how):
    with monkeypatch.context() as patch:
        patch.setattr("luxrelay.node.store.rocks._free_bytes", lambda _: -1)
        relay.restart(**how)
    assert relay.store.write_error


def test_records_begin_before_the_first_write_after_a_full_disk(new_relay, clock, monkeypatch):
    relay = new_relay()
    restart_on_a_full_disk(relay, monkeypatch, without_records=True)
    clock.now_ms += DAY_MS
    day = SealPeriod(clock.now_ms, clock.now_ms + DAY_MS)

    relay.offer(held := [sent(1, 1, clock.now_ms)])
    clock.now_ms += DAY_MS + 60_000

    assert state_of(relay, held, day) == "verified"


def test_a_full_disk_keeps_no_run_of_another_kind_of_signing(new_relay, clock, monkeypatch):
    relay = new_relay()
    held = steady(relay, clock)
    clock.now_ms += DAY_MS
    restart_on_a_full_disk(relay, monkeypatch)
    assert state_of(relay, held) == "verified"

    relay.store._seals.record_from(clock.now_ms, b"bound")

    assert state_of(relay, held) == "unknown"
    relay.store.recover()
    assert state_of(relay, held) == "unknown"


@pytest.mark.parametrize("is_full", [False, True])
def test_an_upgrade_doubts_no_copy_of_what_was_erased(new_relay, clock, monkeypatch, is_full):
    relay = new_relay()
    held = steady(relay, clock)
    delete_all(relay, "sender"), relay.forget_deletions()
    if is_full:
        restart_on_a_full_disk(relay, monkeypatch)
        relay.store.recover()
    else:
        relay.restart()
    delete_all(relay, "sender")

    relay.offer(held[:2])
    clock.now_ms += DAY_MS

    assert state_of(relay, held) == "verified"


def test_an_erased_hole_excuses_no_message_from_before_a_restart(new_relay, tmp_path, clock):
    relay = new_relay(cold_store_ttl_ms=120_000)
    relay.offer(old := [sent(1, seq, clock.now_ms) for seq in (1, 2)])
    clock.now_ms += 600_000
    relay.store.expire(clock.now_ms)
    new = [sent(1, seq, clock.now_ms) for seq in (1, 2)]
    order = Order(OrderScope.MESSAGE, new[0].header.content_id, 1, slot=new[0].header.message_id)
    with world.opened(tmp_path / "peer", 1, clock) as peer:
        peer.offer(new), peer.obey(order)
        relay.offer(new[1:]), relay.obey(order)
        relay.close_holes(peer, new[0].header.namespace_id)
        clock.now_ms += DAY_MS
        notes = seals_of(DAY, (relay, ""), (peer, ""))
        exports = (Holdings(notes, [*x, new[1]], relay.erased(DAY)) for x in (old, old[1:]))

        assert [verdict_of(DAY, x, [[relay, peer]]).state for x in exports] == ["partial", "failed"]


def test_erasing_a_partners_headers_leaves_the_private_topics_their_days(new_relay, clock):
    relay = new_relay(**ROOM_FOR_1000, cold_store_ttl_ms=DAY_MS)
    relay.offer(own := [sent(1, seq, clock.now_ms) for seq in (1, 2)]), erase(relay, own[0])
    relay.offer(wages := scattered(3, clock.now_ms, PRIVATE))
    for day in range(5):
        flood = [sent(10 + day, 2 * x + 1, clock.now_ms + 2000 * x) for x in range(240)]
        clock.now_ms += HOUR_MS
        routes = Provenance({flood[0].header.namespace_id: ("partner",)}, 2)
        headers = [x.arriving(clock.now_ms, whole=False) for x in flood]
        relay.store._put_routed(headers, clock.now_ms, routes)
        relay.obey(Order(OrderScope.SENDER, flood[0].header.sender_address, clock.now_ms))
        clock.now_ms += DAY_MS
        relay.store.expire(clock.now_ms)

    assert state_of(relay, wages, topic=PRIVATE) == "verified"
    assert [each.lane for each in relay.erased(DAY)] == [own[0].header.namespace_id]


MINUTES_4_AND_5 = SealPeriod(MIDNIGHT_MS + 150_000, MIDNIGHT_MS + 270_000)


@pytest.mark.parametrize("cause", ["expired", "deleted", "erased"])
def test_what_has_gone_before_a_period_does_not_spoil_it(new_relay, clock, cause):
    relay = new_relay(cold_store_ttl_ms=600_000)
    held = steady(relay, clock)
    if cause == "erased":
        erase(relay, held[2])
    else:
        clock.now_ms = MIDNIGHT_MS + 600_000 + 140_000
    if cause == "deleted":
        relay.store.expire(clock.now_ms)
    left = list(filter(relay.serves, held))

    assert held[2] not in left
    assert state_of(relay, left, MINUTES_4_AND_5) == "verified"
    for lacking in held[3:5]:
        assert state_of(relay, [x for x in left if x != lacking], MINUTES_4_AND_5) == "failed"


@pytest.mark.parametrize("gone", [3, 4])
def test_a_run_is_not_cut_at_a_deleted_message_of_the_period(new_relay, clock, gone):
    relay = new_relay()
    held = steady(relay, clock)
    erase(relay, held[gone])

    assert runs_of(relay, MINUTES_4_AND_5, "partner") == [run(*held)]


def test_a_part_of_an_hour_verifies_against_the_kept_seal_of_its_day(new_relay, clock):
    relay = new_relay(cold_store_ttl_ms=3 * DAY_MS)
    held = steady(relay, clock)
    clock.now_ms += DAY_MS
    holdings = Holdings(seals_of(MINUTES_4_AND_5, (relay, "")), held)

    verdict = verdict_of(MINUTES_4_AND_5, holdings, [[relay]], seals_of(DAY, (relay, "")))

    assert verdict.state == "verified"


def test_a_page_ends_when_it_has_read_many_messages(new_relay, clock, monkeypatch):
    monkeypatch.setattr("luxrelay.node.store.sealing.paging._PAGE_ROWS", 10)
    relay = new_relay()
    held = [sent(x, seq, clock.now_ms + seq) for x in range(3) for seq in range(1, 12)]
    relay.offer(held)
    clock.now_ms += 60_000
    period = SealPeriod(MIDNIGHT_MS + 5, MIDNIGHT_MS + 7)

    assert len(relay.seal(period, "partner")) == 3
    assert state_of(relay, held, period, member="partner") == "verified"


def test_a_floor_from_a_clock_that_was_far_ahead_is_corrected(new_relay, clock):
    relay = new_relay()
    relay.store._seals.record_from(clock.now_ms + 400 * DAY_MS, b"bound")
    relay.store._seals.record_from(clock.now_ms, b"bound")
    relay.offer(held := [sent(1, 1, clock.now_ms)])
    clock.now_ms += 2 * DAY_MS

    assert state_of(relay, held) == "verified"


def test_only_a_time_that_was_called_closed_is_without_doubt():
    loss = PossibleLoss("north", "**", 40, 50, "reset")

    def ask(period):
        if period.since_ms < 10:
            return Resolution(state="unknown", known_since_ms=10, reason="too early")
        if period.until_ms > 80:
            return Resolution(state="open", holders=(Holder("north", 80),))
        return Resolution(state="lost", losses=(loss,))

    doubts, _ = resolved_doubts(ask, SealPeriod(0, 100))

    assert [x[:3] for x in doubts] == [("unknown", 0, 10), ("open", 80, 100), ("lost", 40, 50)]


@pytest.mark.parametrize("state", ["open", "unknown"])
def test_an_answer_that_never_closes_leaves_no_time_without_doubt(state):
    def ask(period):
        holders = (Holder("north", period.until_ms - 1),)
        return Resolution(state=state, known_since_ms=period.since_ms + 1, holders=holders)

    doubts, _ = resolved_doubts(ask, SealPeriod(0, 100))

    assert {at for x in doubts for at in range(x.since_ms, x.until_ms)} == set(range(100))


def test_too_many_doubts_become_one_that_covers_them():
    many = [SealDoubt("lost", 2 * at, 2 * at + 1, "x") for at in range(DOUBTS_MAX + 1)]

    assert within(SealPeriod(0, 10_000), many) == (SealDoubt("lost", 0, 2 * DOUBTS_MAX + 1, "x"),)


@pytest.mark.slow
@pytest.mark.long
def test_a_day_with_as_many_senders_as_a_store_may_have_verifies(new_relay, clock):
    usual = RelayStoreConfig()
    senders, size = usual.namespaces_max, usual.max_storage_bytes
    relay = new_relay(namespaces_max=senders, max_storage_bytes=size, namespace_quota_bytes=size)
    relay.offer(held := [sent(10_000 + each, 1, clock.now_ms) for each in range(senders)])
    clock.now_ms += 2 * DAY_MS

    assert state_of(relay, held) == "verified"
    assert not warning_of(relay)
