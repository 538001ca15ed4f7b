"""``subscribePattern`` against real stores; needs no JVM."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from bare_relay import bare_relay, lane_of, rivals
from pyspark.sql.streaming.datasource import ReadMaxRows

from luxrelay.archive.handoff import announce, hand_off
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning import stream_reader
from luxrelay.spark.source.relays.survey import Surveyor, survey_of


@pytest.fixture
def relays(tmp_path):
    with ExitStack() as stack:
        yield [stack.enter_context(bare_relay(tmp_path / name)) for name in "ab"]


def options_of(relays, **more):
    named = {"relays": ",".join(each.address for each in relays), "subscribePattern": "/fleet/*"}
    return {key: value for key, value in (named | more).items() if value is not None}


class Query:
    """Spark's loop; an offset goes through JSON, as in a checkpoint."""

    def __init__(self, relays, **options):
        self.relays, self.offset, self.tasks = relays, None, 0
        self.restart(**options)

    def restart(self, **options):
        self.source = LuxRelaySource(options_of(self.relays, **{"rows": "messages"} | options))
        self.reader = self.source.streamReader(self.source.schema())
        return self

    def run(self, limit=None):
        found = []
        if self.offset is None:
            self.offset = self.reader.initialOffset()
        while (end := self.reader.latestOffset(self.offset, limit)) != self.offset:
            end = json.loads(json.dumps(end))
            found += self._rows(self.reader, self.reader.partitions(self.offset, end))
            self.offset = end
        return sorted(found)

    def batch(self):
        reader = self.source.reader(self.source.schema())
        return sorted(self._rows(reader, reader.partitions()))

    def _rows(self, reader, parts):
        self.tasks += len(parts)
        rows = (row for part in parts for got in reader.read(part) for row in got.to_pylist())
        return [(row["topic"] or "", row["seq"]) for row in rows]


def test_a_topic_is_read_from_its_oldest_message_wherever_and_whenever_it_appears(relays):
    a, b = relays
    a.publish(["/fleet/1", "/fleet/1/deeper", "/other"], 1)
    query = Query(relays)
    assert query.batch() == query.run() == [("/fleet/1", 1)]

    b.publish(["/fleet/2"], 1, 2)
    assert query.run() == [("/fleet/2", 1), ("/fleet/2", 2)]

    a.publish(["/fleet/3:\n"], 1)
    a.publish(["/fleet/1"], 2)
    assert query.restart().run() == [("/fleet/1", 2), ("/fleet/3:\n", 1)]


def test_latest_skips_only_what_is_there_at_the_start(relays):
    relays[0].publish(["/fleet/1"], 1)
    query = Query(relays, startingOffsets="latest")
    assert query.run() == []

    relays[1].publish(["/fleet/2"], 1)
    assert query.run() == [("/fleet/2", 1)]


def test_a_topic_matches_once_any_relay_knows_its_name(relays):
    relays[0].publish(["/fleet/1"], 1, 2, named=False)
    query = Query(relays)
    assert query.run() == []
    assert survey_of(SourceOptions.parse(options_of(relays))).unnamed == 1
    assert Query(relays, subscribePattern=None).batch() == [("", 1), ("", 2)]

    relays[1].names.learn(["/fleet/1"])

    assert (
        query.run()
        == Query(relays, subscribePattern=None).batch()
        == [("/fleet/1", 1), ("/fleet/1", 2)]
    )
    assert survey_of(SourceOptions.parse(options_of(relays))).unnamed == 0


def test_raw_and_contested_rows_name_their_topic(relays, monkeypatch):
    # By the machine's clock, the loser has expired if this test runs late.
    now = SimpleNamespace(time_ns=lambda: relays[0].now_ms * 10**6, monotonic=lambda: 0.0)
    monkeypatch.setattr(stream_reader, "time", now)
    for payload in rivals(lane_of("/fleet/1"), 1):
        relays[0].publish(["/fleet/1"], 1, payload=payload)

    assert Query(relays, rows="raw", topicColumn="true").run() == [("/fleet/1", 1)] * 2


@pytest.mark.parametrize("available_now", [False, True])
def test_messages_that_expire_unread_are_a_loss_although_their_name_goes_too(relays, available_now):
    relay = relays[0]
    relay.publish(["/fleet/1"], 1)
    query = Query(relays)
    query.run()
    relay.publish(["/fleet/1"], 2)
    relay.expire_all()

    if query.restart() and available_now:
        query.reader.prepareForTriggerAvailableNow()
    with pytest.raises(ArchiveError, match="sequences 2 to 2"):
        query.run()


def test_a_changed_pattern_neither_repeats_nor_misses_nor_mourns_what_it_has_dropped(relays):
    relay, both = relays[0], '["/fleet/*", "/shop:1/**"]'
    relay.publish(["/fleet/1", "/shop:1/a"], 1)
    query = Query(relays, subscribePattern=both)
    assert len(query.run()) == 2

    relay.publish(["/shop:1/a"], 2)
    assert query.restart().run() == []
    relay.expire_all()
    assert query.restart().run() == []

    relay.publish(["/shop:1/a"], 3)
    assert query.restart(subscribePattern=both).run() == [("/shop:1/a", 3)]
    assert "lost" not in query.offset


def test_a_stream_goes_on_beside_a_relay_that_restarts(relays):
    a, b = relays
    query = Query(relays)
    for relay in relays:
        relay.publish(["/fleet/1"], 1)
    assert len(query.run()) == 1

    a.stop()
    a.publish(["/fleet/2"], 1)
    b.publish(["/fleet/1"], 2)
    assert query.run() == [("/fleet/1", 2)]
    a.start()
    assert query.restart().run() == [("/fleet/2", 1)]


def test_a_pattern_needs_a_relay_that_knows_names(relays):
    relays[0].publish(["/fleet/1"], 1)
    relays[1].names.learn(["/fleet/1"])
    relays[0].server.servicer._directory = None
    assert Query(relays).batch() == [("/fleet/1", 1)]

    with pytest.raises(ArchiveArgumentError, match="no relay knows the names"):
        Query(relays[:1]).run()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"subscribePattern": "/fleet/a*"}, "whole part"),
        ({"subscribePattern": "[]"}, "1 to 16"),
        ({"subscribe": "/a"}, "either subscribe or subscribePattern"),
        ({"failOnUnknown": "true"}, "no topic with messages matches '/fleet/\\*'"),
        (
            {"subscribePattern": None, "subscribe": "/fleet/*"},
            "belongs in the option subscribePattern",
        ),
    ],
)
def test_a_mistake_is_named(relays, options, words):
    with pytest.raises(ArchiveArgumentError, match=words):
        Query(relays, **options).batch()


def test_a_handoff_keeps_only_the_topics_that_match(relays):
    relay, surveyor = relays[0], Surveyor(SourceOptions.parse(options_of(relays)))
    relay.publish(["/fleet/1", "/other"], 1, 2)
    lanes = lane_of("/fleet/1"), lane_of("/other")

    announce(surveyor)
    assert [*map(relay.store.watermark, lanes)] == [0, None]
    hand_off(surveyor, {lanes[0].hex(): 2}, [], {})
    assert [*map(relay.store.watermark, lanes)] == [2, None]


@pytest.mark.slow
def test_requests_and_tasks_do_not_grow_with_the_topics(relays):
    relay, topics = relays[0], [f"/fleet/{number}" for number in range(1_500)]
    relay.publish(topics, 1)
    query = Query(relays[:1], startingTimestamp="0")

    def cost(call):
        before = relay.server.stats()
        result = call()
        after = relay.server.stats()
        requests = sum(after.requests.values()) - sum(before.requests.values())
        return len(result), requests, after.heads_sent - before.heads_sent

    rows, requests, _ = cost(lambda: query.run(ReadMaxRows(1_000)))
    assert (rows, requests < 150, query.tasks <= 6) == (1_500, True, True)

    rows, requests, heads = cost(query.run)
    assert (rows, requests <= 2, heads) == (0, True, 0)
    relay.publish(topics[:2], 2)
    rows, requests, heads = cost(query.run)
    assert (rows, requests < 20, heads) == (2, True, 2)
