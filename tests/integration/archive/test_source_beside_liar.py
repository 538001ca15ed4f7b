"""One honest relay is enough for the source, whatever another one says; needs no JVM."""

import json
from contextlib import ExitStack
from random import Random
from types import SimpleNamespace

import pytest
from bare_relay import bare_relay, lane_of
from lying_sync_port import LIES, STALLS, LyingSyncPort
from planned_stream import PlannedStream, batch, rows
from pyspark.sql.streaming.datasource import ReadMaxRows

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.planning import stream_reader
from luxrelay.spark.source.relays import arrivals, survey, verifier
from luxrelay.spark.source.tasks import reading

pytestmark = pytest.mark.slow
A, B = "/fleet/a", "/fleet/b"
TTL_MS, PATIENCE_MS = 600_000, 1_000
EXPIRED = TTL_MS + 60_000
SELECTIONS = [{"subscribe": f"{A},{B}"}, {"subscribePattern": "/fleet/*"}, {}]
BAD_COPIES = {"invented row", "row of another key", "rows replaced", "false signatures"}
BAD_COPIES |= {"false payloads", "forged rivals"}


class World:
    """An honest relay, and a liar with a store of its own, on one clock."""

    def __init__(self, stack, path, monkeypatch, **settings):
        config = RelayStoreConfig(cold_store_ttl_ms=TTL_MS, **settings)
        self.relays = [stack.enter_context(bare_relay(path / x, config)) for x in "ab"]
        self.honest, self.behind = self.relays
        self.liar = stack.enter_context(LyingSyncPort(self.behind.address))
        now = SimpleNamespace(time_ns=lambda: self.honest.now_ms * 10**6, monotonic=lambda: 0.0)
        now.sleep = lambda _: None
        monkeypatch.setattr(stream_reader, "time", now)
        monkeypatch.setattr(survey, "time", now)

    def publish(self, topic, *seqs, at=None):
        for relay in at or self.relays:
            for seq in seqs:
                relay.publish([topic], seq, payload=f"{topic}{seq}".encode())

    def wait(self, time_ms):
        now_ms = max(relay.now_ms for relay in self.relays) + time_ms
        for relay in self.relays:
            relay.wait(now_ms - relay.now_ms)

    def lie(self, *names):
        self.liar.lies = [(LIES | STALLS)[name] for name in names]

    def options(self, *, liar_first=True, **more):
        listed = [self.honest.address, self.liar.address][:: -1 if liar_first else 1]
        given = {"relays": ",".join(listed), "rows": "messages", "holePatienceMs": PATIENCE_MS}
        return {name: str(value) for name, value in (given | more).items()}

    def begun(self, **options):
        """Return a stream that has read two messages of each topic."""
        for topic in (A, B):
            self.publish(topic, 1, 2)
        stream = PlannedStream(self.options(**options))
        assert stream.run() == sorted(said(A, 1, 2) + said(B, 1, 2))
        self.wait(10)
        return stream

    def named(self, caplog):
        """Return whether the liar and the honest relay are blamed for a bad copy."""
        blamed = (f"relay {x.address} has served" in caplog.text for x in (self.liar, self.honest))
        return tuple(blamed)


@pytest.fixture
def world(request, tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield World(stack, tmp_path, monkeypatch, **getattr(request, "param", {}))


def said(topic, *seqs):
    return [(seq, f"{topic}{seq}") for seq in seqs]


def is_clean(stream):
    position = stream.position
    return not (position.owed or position.lost or position.missed or position.restarts)


@pytest.mark.parametrize(
    "liar_first", [True, pytest.param(False, marks=pytest.mark.long)], ids=["first", "last"]
)
@pytest.mark.parametrize("lie", [*LIES, *(pytest.param(x, marks=pytest.mark.long) for x in STALLS)])
def test_a_lie_neither_loses_nor_repeats_nor_fails(world, lie, liar_first, caplog):
    rng = Random(f"{lie} {liar_first}")
    more = rng.choice(SELECTIONS) | {"readMode": rng.choice(["all", "any"])}
    more |= {"timeoutMs": 1_000} if lie in STALLS else {}
    stream = world.begun(liar_first=liar_first, **more)
    world.lie(lie)
    assert stream.run() == []

    world.publish(A, 3, 4, 5)
    world.publish(B, 3, at=[world.honest])
    assert sorted(stream.run(ReadMaxRows(3))) == sorted(said(A, 3, 4, 5) + said(B, 3))
    assert batch(stream.options) == sorted(said(A, 1, 2, 3, 4, 5) + said(B, 1, 2, 3))

    world.lie()
    world.wait(10)
    world.publish(A, 6)
    assert stream.run() == said(A, 6)
    assert is_clean(stream), stream.offset
    read = {lane: last for lane, last in stream.position.lasts.items() if last}
    assert read == {lane_of(A).hex(): 6, lane_of(B).hex(): 3}
    assert stream.position.complete_ms <= world.honest.now_ms + 60_000
    assert world.honest.address not in caplog.text
    assert lie not in BAD_COPIES or world.named(caplog)[0]
    assert world.liar.changes or lie in {"holes closed", "false names"}


def test_lanes_that_a_liar_invents_leave_the_offset(world):
    stream = world.begun()
    world.lie("invented lanes")
    world.publish(A, 3)
    assert stream.run() == said(A, 3)
    assert len(stream.position.lasts) > 2

    world.lie()
    for _ in range(2):
        world.wait(EXPIRED)
        assert stream.run() == []

    assert not stream.position.lasts, stream.offset


@pytest.mark.parametrize(
    "start",
    [{"startingOffsets": "latest"}, {"startingTimestamp": ""}, {"heads": "latest"}],
    ids=str,
)
@pytest.mark.parametrize("lie", ["head ahead", "all expired", "invented row", "refuses pages"])
def test_a_lie_does_not_move_the_start_of_a_query(world, lie, start):
    world.publish(A, 1, 2)
    world.wait(10)
    world.lie(lie)
    stream = PlannedStream(world.options(**{x: y or world.honest.now_ms for x, y in start.items()}))
    assert stream.run() == (said(A, 1, 2) if "heads" in start else [])

    world.publish(A, 3, 4)
    assert stream.run() == said(A, 3, 4)


@pytest.mark.parametrize("lie", ["invented row", "all erased", "row of another key"])
def test_the_offset_of_raw_rows_follows_signed_messages_too(world, lie):
    stream = world.begun()
    source = LuxRelaySource(stream.options | {"rows": "raw"})
    world.lie(lie)

    end = source.streamReader(source.schema()).latestOffset(stream.offset, None)

    assert end[lane_of(A).hex()] == 2


def test_raw_rows_of_a_bound_network_need_no_name(world, monkeypatch):
    monkeypatch.setattr(verifier, "verify_headers", lambda headers, *_: [False for _ in headers])
    world.publish(A, 1)
    world.publish(A, 2, at=[world.honest])
    source = LuxRelaySource(world.options(rows="raw"))
    reader = source.streamReader(source.schema())

    assert reader.latestOffset(reader.initialOffset(), None)[lane_of(A).hex()] == 2


@pytest.mark.parametrize("lie", ["all expired", "start deleted", "some rows", "false payloads"])
def test_what_the_liar_hides_while_the_honest_relay_is_down_is_read_later(world, lie):
    stream = world.begun(subscribe=f"{A},{B}")
    world.publish(A, 3, 4, 5)
    world.honest.stop()
    world.lie(lie, *["some rows"] * (lie == "start deleted"))
    world.wait(PATIENCE_MS)
    found = stream.run()

    world.honest.start()

    assert sorted(found + stream.run()) == said(A, 3, 4, 5)
    assert is_clean(stream), stream.offset


@pytest.mark.parametrize("alone", [False, True], ids=["other relay down", "only relay"])
def test_what_was_read_under_heads_without_dates_is_not_read_again(world, alone):
    stream = world.begun(subscribe=f"{A},{B}", **({"relays": world.liar.address} if alone else {}))
    world.publish(A, 3, 4)
    world.honest.stop()
    world.lie("no dates")
    assert stream.run() == said(A, 3, 4)
    # The date shows a restart of the sequence, so one relay of several must not remove it.
    assert alone or lane_of(A).hex() in stream.position.dates

    world.honest.start()
    world.lie()
    assert stream.run() == []
    world.publish(A, 5)
    assert stream.run() == said(A, 5)
    assert is_clean(stream), stream.offset


@pytest.mark.parametrize("lie", ["holes closed", "received long ago", "false payloads"])
def test_a_hole_or_payload_that_the_honest_relay_still_expects_stays_open(world, lie):
    stream, lane = world.begun(), lane_of(A)
    world.publish(A, 4)
    for relay in world.relays:
        slot = [(lane, topic_namespace(A), 5)]
        relay._store(slot, f"{A}5".encode(), bare=relay is world.honest)
    world.lie(lie)
    signed_ms = world.honest.signed_ms
    world.wait(PATIENCE_MS)
    found = stream.run()

    world.honest.signed_ms = signed_ms
    world.publish(A, 5, 3, at=[world.honest])

    assert sorted(found + stream.run()) == said(A, 3, 4, 5)


@pytest.mark.parametrize("lie", ["no rows", "no lanes", "false payloads", "unavailable"])
def test_a_message_that_only_the_planner_was_shown_is_delivered(world, lie):
    stream = world.begun(outageTimeoutMs=0)
    world.publish(A, 3, at=[world.behind])
    reader = stream.reader()
    end = reader.latestOffset(stream.offset, None)
    world.lie(lie)

    assert rows(reader, reader.partitions(stream.offset, end)) == said(A, 3)


def test_beyond_the_planners_copies_a_task_waits_for_the_honest_relay(world, monkeypatch):
    monkeypatch.setattr(arrivals, "COPIES_BYTES", 0)
    stream = world.begun()
    world.publish(A, 3, at=[world.behind])
    reader = stream.reader()
    tasks = reader.partitions(stream.offset, reader.latestOffset(stream.offset, None))
    world.lie("no rows")
    clock = SimpleNamespace(
        monotonic=lambda: 0.0, sleep=lambda _: world.publish(A, 3, at=[world.honest])
    )
    monkeypatch.setattr(reading, "time", clock)

    assert rows(reader, tasks) == said(A, 3)


def lose_3_and_4(world):
    world.publish(A, 3, 4)
    world.wait(EXPIRED)
    world.publish(A, 5)
    world.wait(PATIENCE_MS)


def test_a_loss_that_all_relays_report_fails_the_stream(world):
    stream = world.begun()
    lose_3_and_4(world)

    with pytest.raises(ArchiveError, match="sequences 3 to 4"):
        stream.run()
    stream.options["failOnDataLoss"] = "false"
    assert (stream.run(), stream.position.lost, stream.position.owed) == (said(A, 5), 2, ())


def test_a_relay_that_is_down_delays_the_verdict_on_a_loss_and_no_message(world):
    stream = world.begun()
    lose_3_and_4(world)
    world.lie("unavailable")
    assert (stream.run(), stream.position.lost) == (said(A, 5), 0)

    world.lie()
    for _ in range(2):
        with pytest.raises(ArchiveError, match="sequences 3 to 4"):
            stream.run()
    stream.options["failOnDataLoss"] = "false"
    assert (stream.run(), stream.position.lost, stream.position.owed) == ([], 2, ())


def test_a_batch_read_from_offsets_knows_an_empty_lane_while_a_relay_is_down(world):
    stream = world.begun()
    world.publish(A, 3)
    world.wait(EXPIRED)
    world.lie("unavailable")

    def read(topic):
        return batch(stream.options | {"startingOffsets": json.dumps({lane_of(topic).hex(): 2})})

    assert read(B) == []
    with pytest.raises(SyncUnreachableError, match=r"not on any reachable relay.*sequences 3 to 3"):
        read(A)


def test_what_expired_before_the_first_run_is_no_loss_when_a_relay_returns(world):
    world.publish(A, 1, 2)
    world.publish(B, 1)
    world.wait(EXPIRED)
    world.publish(B, 2)
    world.lie("unavailable")
    stream = PlannedStream(world.options(subscribe=f"{A},{B}"))
    assert stream.run() == said(B, 2)

    world.lie()
    world.publish(A, 3)
    assert stream.run() == said(A, 3)
    assert (stream.position.lost, stream.position.owed) == (0, ())


def test_a_loss_at_the_only_relay_of_a_topic_fails_once_and_stays_open(world):
    world.publish(B, 1)
    world.publish(A, 1, at=[world.behind])
    stream = PlannedStream(world.options())
    stream.run()
    world.publish(A, 2, at=[world.behind])
    world.behind.wait(EXPIRED)

    with pytest.raises(ArchiveError, match="sequences 2 to 2"):
        stream.run()
    accepting = PlannedStream(world.options(failOnDataLoss="false"), stream.offset)
    assert accepting.run() == []
    world.publish(A, 1, 2, at=[world.honest])
    assert PlannedStream(stream.options, accepting.offset).run() == said(A, 2)


def test_a_liar_that_denies_an_erasure_fails_no_stream_that_passes_erasures(world):
    stream = world.begun(passErasures="true")
    world.publish(A, 3)
    orders = [Order(OrderScope.TOPIC, topic_namespace(A), world.honest.now_ms)]
    for relay in world.relays:
        relay.store.eraser.enforce(orders)
        relay.store.eraser.sweep(orders)
    world.wait(10)
    world.publish(A, 4)
    world.liar.lies = [lambda call: [head.ClearField("erased") for head in call.heads()]]

    assert stream.run() == said(A, 4)


def test_honest_relays_that_agree_cost_the_planner_no_signature(world, monkeypatch):
    """And a backlog is planned with the pages of one of them."""
    monkeypatch.setattr(verifier, "verify_headers", None)
    monkeypatch.setattr(arrivals, "CHUNK_ALONE", 5)
    world.publish(A, *range(1, 9))
    reader = PlannedStream(world.options(liar_first=False)).reader()

    assert reader.latestOffset(reader.initialOffset(), None)[lane_of(A).hex()] == 8
    assert "SyncNamespace" not in world.liar.calls
