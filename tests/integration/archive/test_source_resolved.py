"""Reads that wait for the resolved time, which the test states for each relay; needs no JVM.

manual/test_spark_guides.py has the times of real relays, and Spark's own watermark.
"""

from dataclasses import replace
from random import Random
from shutil import rmtree

import pytest
from planned_stream import PlannedStream, batch, rows

from luxrelay.bus.model.resolution import DENIED, NOT_CARRIED, Holder, PossibleLoss, Resolution
from luxrelay.errors import (
    ArchiveArgumentError,
    ArchiveError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.client import SourceClient

from .test_source_absent_relays import LENIENT, available_now, clock  # noqa: F401  a fixture
from .test_source_beside_liar import TTL_MS, A, B, said, world  # noqa: F401  a fixture

# ruff: noqa: F811
pytestmark = pytest.mark.slow
UNKNOWN = Resolution(state="unknown", reason="it is on the open network")
LOSS = PossibleLoss("carrier", A, 1_000, 2_000, "deleted")


@pytest.fixture
def state(world, monkeypatch, tmp_path):
    """Sets the answer of both relays, or ``at`` one, for all or ``only`` a topic.

    They are one cluster, and know each other by id but not by the listed addresses.
    """
    answers, ids = {}, {world.honest.address: "honest", world.liar.address: "liar"}
    real = SourceClient.resolved
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def resolved(client, _ids, names, *, since_ms, until_ms, **_):
        real(client)  # fails if the relay is down
        time_ms, only, more = answers[client.address]
        whose = {"relay": ids[client.address], "cluster": (*ids.values(),)}
        if only and names != [only]:
            return Resolution(state="unknown", reason=NOT_CARRIED, **whose)
        found = replace(UNKNOWN, since_ms=since_ms, until_ms=until_ms, topics=(*names,), **whose)
        if time_ms is not None:
            closed = "lost" if "losses" in more else "complete"
            found = replace(
                found,
                state=closed if 0 < until_ms <= time_ms else "open",
                reason="",
                resolved_ms=time_ms,
                holders=(Holder("carrier", time_ms),),
            )
        return replace(found, **more)

    def set_to(time_ms, at=None, only=None, **more):
        for each in [at] if at else [world.honest, world.liar]:
            answers[each.address] = time_ms, only, more

    monkeypatch.setattr(SourceClient, "resolved", resolved)
    return set_to


def publish_at(world, time_ms, topic, seq, at=None):
    for relay in world.relays:
        relay.signed_ms = time_ms
    world.publish(topic, seq, at=at)


@pytest.fixture
def day(world):
    """Return the options and the end of a period with 2, 3 and 5; that sender's clock went back."""
    since_ms = world.honest.now_ms - 100_000
    for seq, after_ms in enumerate([-1, 0, 999, 1_000, 998, 70_000], 1):
        publish_at(world, since_ms + after_ms, A, seq)
    period = {"startingTimestamp": since_ms, "endingTimestamp": since_ms + 1_000}
    return world.options(subscribePattern="/fleet/*", **period), since_ms + 1_000


def test_a_period_waits_for_the_slowest_relay_and_has_exactly_its_rows(world, state, day, clock):
    options, until_ms = day
    state(until_ms - 1)
    state(2**64 - 1, at=world.liar)
    with pytest.raises(SyncUnreachableError, match=r"still open.*carrier.*retried for 300 s"):
        batch(options | LENIENT)

    clock.meanwhile = lambda: (publish_at(world, until_ms - 1, B, 1), state(until_ms))

    assert batch(options) == sorted(said(A, 2, 3, 5) + said(B, 1))
    reader = LuxRelaySource(options | {"rows": "raw"}).reader(None)
    parts = (part for task in reader.partitions() for part in reader.read(task))
    assert {seq for part in parts for seq in part["seq"].to_pylist()} == {1, 2, 3, 5}


def test_a_period_that_may_lack_rows_fails_unless_that_is_accepted(world, state, day, caplog):
    options, until_ms = day
    for time_ms, more, words in (
        (until_ms, {"losses": (LOSS,)}, "messages of carrier in /fleet/a"),
        (until_ms, {"expired": True}, "has expired"),
        (until_ms, {"state": "unknown", "reason": "no records"}, "no records"),
        (None, {}, "it is on the open network"),
    ):
        state(time_ms, **more)
        with pytest.raises(ArchiveError, match=words):
            batch(options)
        assert batch(options | LENIENT) == said(A, 2, 3, 5)
        assert words in caplog.text
        state(until_ms, at=world.honest)
        assert "losses" in more or batch(options) == said(A, 2, 3, 5)


@pytest.mark.usefixtures("clock")
def test_a_period_needs_each_listed_cluster(world, state, day, caplog, tmp_path):
    options, until_ms = day
    state(until_ms)
    state(None, at=world.liar, cluster=("liar",))
    with pytest.raises(ArchiveError, match=f"unknown: {world.liar.address}: it is on the open"):
        batch(options)

    state(until_ms)
    world.honest.stop()
    assert batch(options) == said(A, 2, 3, 5)  # its id is known from the earlier read

    rmtree(tmp_path / "state")  # as on another machine
    with pytest.raises(SyncUnreachableError, match="may belong to another cluster"):
        batch(options)
    assert batch(options | LENIENT) == said(A, 2, 3, 5)
    assert "may belong to another cluster" in caplog.text

    state(until_ms, cluster=("liar", "honest"), unlinked=("honest",))
    assert batch(options) == said(A, 2, 3, 5)  # its cluster misses a relay too


def test_a_period_needs_a_cluster_that_denies_the_question(world, state, day, monkeypatch, caplog):
    options, until_ms = day
    state(until_ms)
    answer = SourceClient.resolved

    def resolved(client, *selection, **question):
        if client.address == world.liar.address:
            raise SyncRemoteError(DENIED)
        return answer(client, *selection, **question)

    monkeypatch.setattr(SourceClient, "resolved", resolved)
    with pytest.raises(ArchiveError, match=f"token for {world.liar.address} does not allow"):
        batch(options)
    assert caplog.text.count(f"does not allow at relay {world.liar.address}") == 1
    assert batch(options | LENIENT) == said(A, 2, 3, 5)

    state(until_ms, cluster=("honest", world.liar.address))
    assert batch(options) == said(A, 2, 3, 5)


def test_a_period_has_its_rows_below_which_the_sender_has_begun_again(world, state):
    since_ms = world.honest.now_ms - 100_000
    for seq, after_ms in (3, 0), (4, 1), (1, 90_000), (2, 90_001), (5, 90_002):
        publish_at(world, since_ms + after_ms, A, seq)
    state(since_ms + 1_000)
    period = {"startingTimestamp": since_ms, "endingTimestamp": since_ms + 1_000}

    assert batch(world.options(subscribe=A, **period)) == said(A, 3, 4)


def test_a_stream_waits_for_a_relay_that_may_be_of_another_cluster(world, state, tmp_path):
    now_ms = world.honest.now_ms
    publish_at(world, now_ms, A, 1)
    stream = PlannedStream(world.options(subscribe=A, waitForResolved="true"))
    state(now_ms)
    assert stream.run() == []
    state(now_ms + 1)
    world.honest.stop()
    rmtree(tmp_path / "state")  # with the relay's id
    assert stream.run() == []
    world.honest.start()
    assert stream.run() == said(A, 1)


def test_a_stream_warns_of_an_added_topic_with_rows_behind_the_watermark(world, state, caplog):
    now_ms = world.honest.now_ms
    for topic in A, B:
        publish_at(world, now_ms, topic, 1)
    state(now_ms + 1)
    stream = PlannedStream(world.options(subscribe=A, waitForResolved="true"))
    assert (stream.run(), stream.run(), "watermark" in caplog.text) == (said(A, 1), [], False)

    stream.options |= {"subscribe": f"{A},{B}"}

    assert (stream.run(), stream.run()) == (said(B, 1), [])
    (warning,) = (each for each in caplog.messages if "behind the watermark" in each)
    assert f"{B!r} is new to this checkpoint" in warning


def test_a_period_that_expires_before_its_tasks_run_fails(world, state, day):
    options, until_ms = day
    state(until_ms)
    reader = LuxRelaySource(options).reader(None)
    tasks = reader.partitions()
    world.wait(TTL_MS + 60_000)

    with pytest.raises(ArchiveError, match="were deleted"):
        rows(reader, tasks)


def test_each_topic_needs_a_time_from_some_relay(world, state):
    now_ms = world.honest.now_ms
    publish_at(world, now_ms, A, 1, [world.honest])
    publish_at(world, now_ms, B, 1, [world.behind])
    stream = PlannedStream(world.options(subscribe=f"{A},{B}", waitForResolved="true"))
    state(now_ms + 1, only=A)
    with pytest.raises(SyncUnreachableError, match=r"has no resolved time: .* does not carry"):
        stream.run()

    state(now_ms + 1, at=world.liar, only=B)

    assert available_now(stream) == said(A, 1) + said(B, 1)
    assert stream.status.resolved_ms == now_ms + 1


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(x, marks=pytest.mark.long) for x in range(2, 30))]
)
def test_no_row_is_older_than_one_of_an_earlier_batch(world, state, seed):
    """Messages arrive in any order, one never does, and the stream restarts after each step."""
    rng, began_ms = Random(seed), world.honest.now_ms - 50_000
    limit = [{}, {"maxRowsPerTrigger": 2}, {"maxBytesPerTrigger": 600}][seed % 3]
    more = {"waitForResolved": "true", "holePatienceMs": rng.choice([1, 60_000])}
    stream = PlannedStream(world.options(subscribePattern="/fleet/*", **more, **limit))
    topics = rng.choices([A, B], k=12)
    sent = [(began_ms + n, x, topics[: n + 1].count(x)) for n, x in enumerate(topics)]
    del sent[rng.randrange(6)]
    under_way = [(*each, [relay]) for each in sent for relay in world.relays]
    under_way.sort(key=lambda each: each[0] + rng.randrange(8))
    times, found = {f"{topic}{seq}": time_ms for time_ms, topic, seq in sent}, []
    while under_way:
        for each in under_way[:5]:
            publish_at(world, *each)
        del under_way[:5]
        state(min([began_ms + 12, *(each[0] for each in under_way)]))
        reader, stream.batches = stream.reader(), []
        stream.run(reader.getDefaultReadLimit(), reader)
        for each in stream.batches:
            found += sorted(times[text] for _, text in rows(reader, reader.partitions(*each)))
        assert found == [x for x in times.values() if all(x < each[0] for each in under_way)]


def test_rows_do_not_wait_until_they_expire_and_a_loss_only_warns(world, state, caplog):
    state(world.honest.now_ms, losses=(LOSS,))
    world.publish(A, 1)
    stream = PlannedStream(world.options(subscribe=A, waitForResolved="true"))
    assert (stream.run(), stream.status.lag) == ([], 1)
    assert caplog.text.count("messages of carrier") == 1

    world.wait(TTL_MS // 2 + 30_000)

    with pytest.raises(ArchiveError, match=r"half of their time to live.*carrier"):
        stream.run()
    stream.options |= LENIENT
    assert stream.run() == said(A, 1)


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        ("reader", {"members": "carrier"}),
        ("reader", {"waitForResolved": "true"}),
        ("reader", {"endingTimestamp": "2026-01-02"}),
        (
            "reader",
            {"endingTimestamp": "2026-01-01T00:00Z", "startingTimestamp": "2026-01-02T00:00Z"},
        ),
        ("streamReader", {"endingTimestamp": "2026-01-02T00:00Z"}),
        ("streamReader", {"waitForResolved": "true", "rows": "raw"}),
        ("streamReader", {"waitForResolved": "true", "heads": "latest"}),
    ],
)
def test_an_option_that_could_not_keep_its_promise_is_refused(kind, given):
    with pytest.raises(ArchiveArgumentError, match=next(iter(given))):
        getattr(LuxRelaySource({"relays": "a:1", "subscribe": A} | given), kind)(None)
