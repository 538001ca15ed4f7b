"""A stream with many lanes plans only for those that have changed, and forgets none."""

import json
import sys

import pytest
from bare_relay import KEY, bare_relay, header_of, lane_of
from planned_stream import PlannedStream, batch, lanes_of

from luxrelay.bus import SigningKey, namespace, topic_namespace
from luxrelay.errors import ArchiveArgumentError
from luxrelay.node.store import IncomingMessage
from luxrelay.spark.source.checkpoint import packed_lanes
from luxrelay.spark.source.ledger.steps import SourceLedger
from luxrelay.spark.source.relays import resting

TOPICS = [f"/fleet/{number}" for number in range(40)]


@pytest.fixture
def relays(tmp_path, monkeypatch):
    monkeypatch.setattr(resting, "AWAKE_MAX", 10)
    monkeypatch.setattr(packed_lanes, "_LANES_PER_KEY", 16)
    with bare_relay(tmp_path / "a") as first, bare_relay(tmp_path / "b") as second:
        yield first, second


@pytest.fixture
def rested(relays):
    """A running stream that has read a message of each topic, and two more of the first."""
    options = {"relays": ",".join(x.address for x in relays), "subscribePattern": "/fleet/*"}
    reader = (stream := PlannedStream(options)).reader()
    for seq, topics in enumerate((TOPICS, TOPICS[:1], TOPICS[:1]), 1):
        publish(relays, topics, seq)
        assert len(stream.run(reader=reader)) == len(topics)
    return stream, reader


def publish(relays, topics, seq):
    for relay in relays:
        relay.publish(topics, seq)


def publish_from(relays, topic, keys, seq):
    parent = topic_namespace(topic)
    headers = [header_of(namespace.lane(parent, x.public_field), seq, b"hi", key=x) for x in keys]
    for relay in relays:
        fields = {"parent": parent, "blob": b"hi", "received_at": relay.now_ms}
        relay.names.learn([topic])
        relay.store.put_many([IncomingMessage(header=x, **fields) for x in headers], relay.now_ms)


def test_the_ledger_sees_only_the_lanes_that_have_changed(relays, rested, monkeypatch):
    (stream, reader), judged, settle = rested, [], SourceLedger.settle

    def counted(ledger, lasts, *more):
        judged.append(len(lasts))
        return settle(ledger, lasts, *more)

    monkeypatch.setattr(SourceLedger, "settle", counted)
    publish(relays[1:], TOPICS[5:8], 2)

    assert stream.run(reader=reader) == [(2, "hello")] * 3
    assert max(judged) <= 5
    assert len(stream.offset) < len(TOPICS)
    lasts = [3, 1, 1, 1, 1, 2, 2, 2, *[1] * 32]
    assert lanes_of(stream.offset) == {
        lane_of(x).hex(): y for x, y in zip(TOPICS, lasts, strict=True)
    }


def loop_iterations(work):
    """Return how often the source's loops go round, in all threads."""
    monitoring, jumps = sys.monitoring, []
    tool = monitoring.PROFILER_ID

    def jumped(code, source, target):
        if target < source and any(x in code.co_filename for x in ("spark/source", "head_mirror")):
            jumps.append(code)

    monitoring.use_tool_id(tool, "loops")
    try:
        monitoring.register_callback(tool, monitoring.events.JUMP, jumped)
        monitoring.set_events(tool, monitoring.events.JUMP)
        work()
    finally:
        monitoring.free_tool_id(tool)
    return len(jumps)


@pytest.mark.parametrize("more", [{}, {"tokenVariable": "FLEET_TOKEN"}])
def test_a_planning_has_no_loop_over_the_resting_lanes(relays, monkeypatch, more):
    monkeypatch.setenv("FLEET_TOKEN", "any")
    monkeypatch.setattr(packed_lanes, "_LANES_PER_KEY", 1_000)

    def iterations(topic, senders):
        keys = [SigningKey.from_seed(KEY.scheme, x.to_bytes(32)) for x in range(senders)]
        options = {"relays": ",".join(x.address for x in relays), "subscribe": topic} | more
        reader = (stream := PlannedStream(options)).reader()
        for seq, sending in enumerate((keys, keys[:1], keys[:1], keys[:1]), 1):
            publish_from(relays, topic, sending, seq)
            assert len(stream.run(reader=reader)) == len(sending)
        publish_from(relays, topic, keys[1:4], 2)
        return loop_iterations(lambda: reader.latestOffset(stream.offset, None))

    few, many = iterations("/few", 20), iterations("/many", 220)

    assert 0 < many < few + 100


@pytest.mark.parametrize("how", ["restart", "repeated batch", "copied offset", "absent relay"])
def test_resting_lanes_go_on_where_they_were(relays, rested, how):
    stream, reader = rested
    publish(relays, TOPICS[10:], 2)

    match how:
        case "restart":
            found = stream.run()
        case "repeated batch":
            found = stream.replay(reader.latestOffset(stream.offset, None))
        case "copied offset":
            found = batch(stream.options | {"startingOffsets": json.dumps(stream.offset)})
        case _:
            relays[0].stop()
            found = stream.run(reader=reader)

    assert found == [(2, "hello")] * 30
    assert (stream.status.lost, stream.status.missed) == (0, None)


def test_an_offset_that_was_copied_in_part_is_refused(rested):
    stream, _ = rested
    offset = {x[:-4] if x.startswith("lanes:") else x: y for x, y in stream.offset.items()}

    with pytest.raises(ArchiveArgumentError, match="copy the whole offset"):
        batch(stream.options | {"startingOffsets": json.dumps(offset)})
