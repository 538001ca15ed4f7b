"""A stream with many lanes plans only for those that have changed, and forgets none."""

import json

import pytest
from bare_relay import bare_relay, lane_of
from planned_stream import PlannedStream, batch, lanes_of

from luxrelay.errors import ArchiveArgumentError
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
