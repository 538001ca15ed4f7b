"""Where a read starts and ends, and relays of several clusters; needs no JVM."""

import json

import pytest
from bare_relay import SIGNED_MS, bare_relay, lane_of
from planned_stream import PlannedStream, batch, rows

from luxrelay.bus.model.resolution import Resolution
from luxrelay.errors import ArchiveArgumentError, ArchiveError, SyncUnreachableError
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.client import SourceClient

TOPIC, OTHER = "/shop/a", "/shop/b"
LANE = lane_of(TOPIC).hex()


@pytest.fixture
def east(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with bare_relay(tmp_path / "east") as made:
        yield made


@pytest.fixture
def west(tmp_path):
    with bare_relay(tmp_path / "west") as made:
        yield made


@pytest.fixture
def clusters(monkeypatch):
    """Call it with the relays of each cluster."""
    real = SourceClient.resolved

    def declare(*groups):
        def resolved(client, *_, **__):
            real(client)  # fails if the relay is down
            (own,) = (x for x in groups if client.address in [each.address for each in x])
            names = tuple(each.address for each in own)
            return Resolution(state="unknown", relay=client.address, cluster=names)

        monkeypatch.setattr(SourceClient, "resolved", resolved)

    return declare


def options(*relays, **more):
    listed = ",".join(each.address for each in relays)
    return {"relays": listed, "subscribe": TOPIC, "outageTimeoutMs": "0"} | more


def send(relay, first, last, text="hello", topic=TOPIC):
    """Return the rows of some messages, which are signed a moment after all before."""
    relay.signed_ms = relay.now_ms = send.now_ms = getattr(send, "now_ms", SIGNED_MS) + 1
    relay.publish([topic], *range(first, last + 1), payload=text.encode())
    return [(seq, text) for seq in range(first, last + 1)]


def expire(relay):
    relay.wait(relay.store.config.cold_store_ttl_ms + 1_000)


STARTS = [{}, {"startingOffsets": "latest"}, {"startingTimestamp": str(SIGNED_MS + 30_000)}]


@pytest.mark.parametrize("second", STARTS, ids=",".join)
@pytest.mark.parametrize("first", STARTS[:2], ids=",".join)
def test_an_interrupted_first_batch_keeps_its_start(east, first, second):
    old = send(east, 1, 3)
    end = PlannedStream(options(east, **first)).plan()
    new = send(east, 4, 5)

    assert PlannedStream(options(east, **second)).replay(end) == (new if first else old + new)


def test_an_interrupted_first_batch_without_a_saved_start_has_its_size(east):
    sent = send(east, 1, 3)
    end = {LANE: 3, "planned": 3}
    assert PlannedStream(options(east, startingOffsets="latest")).replay(end) == sent

    expire(east)
    with pytest.raises(ArchiveError, match="3 messages of the interrupted first"):
        PlannedStream(options(east)).replay(end)


@pytest.mark.parametrize("read", [batch, lambda x: PlannedStream(x).run()], ids=["batch", "stream"])
def test_a_copied_offset_covers_the_lanes_that_came_after_it(east, read):
    given = options(east, subscribe=f"{TOPIC},{OTHER}", failOnUnknown="false")
    send(east, 1, 2)
    (stream := PlannedStream(given)).run()
    given["startingOffsets"] = json.dumps(stream.offset)
    assert read(given) == []
    sent = send(east, 1, 4, topic=OTHER)
    assert read(given) == sent

    expire(east)
    with pytest.raises(ArchiveError, match="4 messages"):
        read(given)


def test_a_start_above_a_lanes_end_is_refused_or_lowered(east):
    send(east, 1, 3)
    given = options(east, startingOffsets=json.dumps({LANE: 9}))
    for read in (batch, lambda x: PlannedStream(x).run()):
        with pytest.raises(ArchiveArgumentError, match=f"sequence 9 of {LANE}, which ends at 3"):
            read(given)

    assert (stream := PlannedStream(given | {"failOnDataLoss": "false"})).run() == []
    assert send(east, 4, 5) == stream.run()


def test_a_start_in_an_unknown_lane_skips_no_later_message(east):
    given = options(east, startingOffsets=json.dumps({LANE: 9}), failOnUnknown="false")
    (stream := PlannedStream(given)).run()
    east.signed_ms = stream.position.dates[LANE] + 1
    east.publish([TOPIC], 1, 2)

    assert stream.run() == [(1, "hello"), (2, "hello")]


def test_rows_before_the_saved_starting_time_are_left_out(east):
    east.signed_ms = SIGNED_MS + 10
    east.publish([TOPIC], 2)
    stream = PlannedStream(options(east, startingTimestamp=str(SIGNED_MS + 5)))
    assert stream.run() == [(2, "hello")]
    east.signed_ms = SIGNED_MS
    east.publish([TOPIC], 1)
    east.signed_ms = SIGNED_MS + 20
    east.publish([TOPIC], 3)
    stream.options["startingTimestamp"] = str(SIGNED_MS + 30)

    assert stream.run() == [(3, "hello")]


@pytest.mark.parametrize("count", [0, 2])
def test_each_action_on_a_dataframe_reads_what_has_come_since(east, count):
    sent = send(east, 1, count)
    source = LuxRelaySource(options(east, subscribe=f"{TOPIC},{OTHER}", failOnUnknown="false"))
    reader = source.reader(source.schema())
    tasks = reader.partitions()
    assert rows(reader, tasks) == sent

    sent += send(east, count + 1, 4) + send(east, 1, 1, "new lane", OTHER)
    assert rows(reader, tasks) == sorted(sent)


def test_the_oldest_rows_may_go_before_any_task_of_a_batch_read(east):
    send(east, 1, 8, "x" * 400_000)
    source = LuxRelaySource(options(east, numPartitions="2"))
    reader = source.reader(source.schema())
    tasks = reader.partitions()
    expire(east)

    assert rows(reader, tasks) == []


@pytest.mark.parametrize("mode", ["all", "any"])
def test_each_cluster_has_its_own_numbering(east, west, clusters, mode):
    clusters([east], [west])
    stream = PlannedStream(options(east, west, readMode=mode, failOnDataLoss="false"))
    sent = sorted(send(west, 1, 2, "west") + send(east, 1, 9, "east"))
    assert stream.run() == batch(stream.options) == sent

    west.stop()
    away = send(west, 3, 4, "west")
    assert send(east, 10, 11, "east") == stream.run()
    west.start()
    assert stream.replay(stream.plan()) == away
    assert (stream.run(), stream.status.lost, stream.status.missing) == ([], 0, 0)


def test_a_numbering_that_begins_before_the_tasks_run_is_read_once(east, west, clusters):
    clusters([east], [west])
    stream = PlannedStream(options(east, west))
    sent, reader = send(east, 1, 9, "east"), stream.reader()
    start = reader.initialOffset()
    stream.offset = reader.latestOffset(start, None)
    later = send(west, 1, 2, "west")

    assert rows(reader, reader.partitions(start, stream.offset)) == sent
    assert stream.run() == later


def test_what_two_clusters_share_is_read_once(east, west, clusters):
    """As after an import, when the sender then goes on at both."""
    clusters([east], [west])
    stream, shared = PlannedStream(options(east, west)), send(east, 1, 3)
    west.signed_ms = east.signed_ms
    west.publish([TOPIC], 1, 2, 3)
    assert stream.run() == shared
    assert send(east, 4, 6, "east") == stream.run()

    assert send(west, 4, 5, "west") == stream.run()
    each_once = sorted([*shared, *((x, "east") for x in (4, 5, 6)), (4, "west"), (5, "west")])
    assert batch(stream.options) == PlannedStream(stream.options).run() == each_once


def test_a_batch_read_needs_each_numbering_that_it_has_planned(east, west, clusters):
    clusters([east], [west])
    send(east, 1, 2, "east")
    send(west, 1, 2, "west")
    source = LuxRelaySource(options(east, west))
    reader = source.reader(source.schema())
    tasks = reader.partitions()
    west.stop()

    with pytest.raises(SyncUnreachableError):
        rows(reader, tasks)


def test_a_lane_waits_for_its_cluster_if_another_has_older_messages(east, west, clusters):
    clusters([east], [west])
    send(east, 1, 1, topic=OTHER)
    lax = {"failOnDataLoss": "false", "failOnUnknown": "false"}
    stream = PlannedStream(options(east, west, subscribe=f"{TOPIC},{OTHER}", **lax))
    reader = stream.reader()
    start = reader.latestOffset(reader.initialOffset(), None)
    west.stop()
    older = send(west, 1, 5, "west")
    send(east, 1, 2, "east")
    stream.offset = reader.latestOffset(start, None)
    east.stop()
    west.start()

    with pytest.raises(SyncUnreachableError, match="as it was read"):
        reader.latestOffset(stream.offset, None)
    east.start()
    assert stream.run() == older


def test_a_checkpoint_does_not_go_on_in_the_numbering_of_another_cluster(east, west):
    send(west, 1, 2, "west")
    send(east, 1, 3, "east")
    (stream := PlannedStream(options(east))).run()
    send(west, 3, 4, "west")

    stream.options = options(west)
    with pytest.raises(ArchiveError, match="of other relays"):
        stream.run()


def test_what_one_relay_had_deleted_before_the_start_is_no_loss(east, west):
    send(east, 1, 1)
    west.signed_ms = east.signed_ms
    west.publish([TOPIC], *range(1, 9))
    expire(east)
    expire(west)
    stream = PlannedStream(options(east, west))

    assert stream.run() == stream.run() == []
    assert (stream.status.lost, stream.status.disputed_losses) == (0, {})


def test_a_batch_read_does_without_one_relay_of_a_cluster_only(east, west, clusters):
    sent = send(east, 1, 2)
    west.stop()
    clusters([east, west])
    assert batch(options(east, west)) == sent

    clusters([east], [west])
    with pytest.raises(SyncUnreachableError, match=west.address):
        batch(options(east, west))
    assert batch(options(east, west, failOnDataLoss="false")) == sent


def test_no_read_begins_at_a_relay_that_is_being_refilled(east, west, clusters):
    clusters([east, west])
    sent = send(west, 1, 2)
    east.server.report_readiness(lambda: False, refilled=lambda: False)

    for read in (batch, lambda x: PlannedStream(x).run()):
        with pytest.raises(SyncUnreachableError, match="still fetching"):
            read(options(east))
        assert read(options(east, west)) == sent


def test_a_numbering_that_came_and_went_is_reported(east, west, clusters):
    clusters([east], [west])
    send(east, 1, 9, "east")
    (stream := PlannedStream(options(east, west))).run()
    send(west, 1, 2, "west")
    expire(west)

    assert stream.run() == []
    assert stream.status.disputed_losses == {west.address: 2}


def test_a_new_numbering_is_read_whole_beside_a_shorter_one(east, west, clusters):
    clusters([east], [west])
    stream = PlannedStream(options(east, west))

    assert send(east, 1, 1, "east") == stream.run()
    assert send(west, 1, 8, "west") == stream.run()
