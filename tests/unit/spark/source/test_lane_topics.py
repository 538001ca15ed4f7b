"""The topics that an offset saves of its lanes."""

import pytest

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.checkpoint.lane_topics import LaneTopics
from luxrelay.spark.source.checkpoint.position import Position

TOPIC = "ab" * 20
LANES = [number.to_bytes(20, "little").hex() for number in range(7_000)]


def position():
    topics = LaneTopics().including(dict.fromkeys(LANES, TOPIC), {TOPIC: 60_000})
    return Position(dict.fromkeys(LANES, 1), topics=topics)


def test_many_lanes_keep_their_topic_in_keys_that_spark_can_parse():
    offset = position().offset()
    topics = Position.parse(offset).topics

    assert max(map(len, offset)) < 50_000
    assert {*map(topics.of, LANES)} == {TOPIC}
    assert topics.lags_ms == {TOPIC: 60_000}


def test_a_topic_keeps_the_longest_retention_that_was_stated():
    assert position().topics.including({}, {TOPIC: 1}).lags_ms == {TOPIC: 60_000}


def test_a_topic_leaves_the_offset_with_its_last_lane():
    assert position().without({*LANES}).offset() == Position().offset()


def test_a_cut_key_is_refused():
    with pytest.raises(ArchiveArgumentError):
        Position.parse({f"topic:{TOPIC}:0123": 60_000})
