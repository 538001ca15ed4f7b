"""A stream delivers each message whole and once, whatever its sender leaves out or sends late."""

import json
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
from planned_stream import lanes_of
from pyspark.sql.streaming.datasource import ReadMaxRows

from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveError
from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.ledger import steps
from luxrelay.spark.source.planning import stream_reader
from luxrelay.spark.source.task_source import read_tasks

N, M = b"n" * 20, b"m" * 20
PATIENCE_MS = 1_000


class Query:
    """Spark's loop, with a new reader for each run, on a clock that the test moves."""

    def __init__(self, relays, forge, monkeypatch):
        self.relays, self._forge, self.now_ms, self.offset = relays, forge, 10**6, None
        self.options = {"relays": "a:1", "rows": "messages", "holePatienceMs": str(PATIENCE_MS)}
        clock = SimpleNamespace(time_ns=lambda: self.now_ms * 10**6, monotonic=lambda: 0.0)
        monkeypatch.setattr(stream_reader, "time", clock)

    def put(self, name, *seqs, relay="a:1", bare=False, ttl_ms=10**6):
        """Let messages arrive, or their payloads."""
        held = self.relays.held.setdefault(relay, {}).setdefault(name, [])
        for seq in seqs:
            times = {"received_at": self.now_ms, "expires_at": self.now_ms + ttl_ms}
            message = replace(self._forge(name, seq), **times)
            held[:] = [each for each in held if each.seq != seq]
            self.relays.put(relay, replace(message, blob=b"") if bare else message)

    def batches(self, limit=1_000, **options):
        """Yield what each micro-batch of one run reads."""
        source = LuxRelaySource(self.options | options)
        reader = source.streamReader(source.schema() if "deliver" not in options else None)
        start = reader.initialOffset() if self.offset is None else self.offset
        while (end := reader.latestOffset(start, ReadMaxRows(limit))) != self.offset:
            end = json.loads(json.dumps(end))
            yield [x for part in reader.partitions(start, end) for x in reader.read(part)]
            self.offset = start = end

    def rows(self, limit=1_000, **options):
        return [x for got in self.batches(limit, **options) for y in got for x in y.to_pylist()]

    def run(self, limit=1_000, **options):
        rows = self.rows(limit, **options)
        assert all(row["payload"] == b"hello" for row in rows)
        return sorted((row["namespace"], row["seq"]) for row in rows)


@pytest.fixture
def query(memory_relays, forge, monkeypatch):
    """One that has begun."""
    made = Query(memory_relays, forge, monkeypatch)
    made.put(N, 1)
    assert made.run() == [(N, 1)]
    return made


@pytest.mark.parametrize("obstacle", ["hole", "payload"])
def test_a_lane_waits_goes_on_and_still_gets_what_comes_late(query, obstacle, caplog):
    query.put(N, *([2] if obstacle == "payload" else []), bare=True)
    query.put(N, 3)
    query.put(M, 1)
    assert query.run() == [(M, 1)]

    query.now_ms += PATIENCE_MS
    assert query.run() == [(N, 3)]
    assert f"2 to 2 of {N.hex()}" in caplog.text

    query.put(N, 2, 4)
    rows = query.rows(lateColumn="true")
    assert sorted((row["seq"], row["late"]) for row in rows) == [(2, True), (4, False)]
    assert query.offset == {M.hex(): 1, N.hex(): 4, "version": 2}


def test_raw_rows_show_a_missing_payload_once_it_is_due(query):
    query.put(N, 2, bare=True)
    assert query.rows(rows="raw") == []
    query.now_ms += PATIENCE_MS
    assert [(row["seq"], row["blob"]) for row in query.rows(rows="raw")] == [(2, None)]


@pytest.mark.parametrize("mode", ["all", "any"])
def test_a_payload_at_any_relay_is_enough(query, mode):
    for name, relay, other in ((N, "a:1", "b:1"), (M, "b:1", "a:1")):
        query.put(name, 1, 2, relay=relay)
        query.put(name, 1, relay=other)
        query.put(name, 2, relay=other, bare=True)
    assert query.run(relays="a:1,b:1", readMode=mode) == [(M, 1), (M, 2), (N, 2)]


def test_waiting_lets_nothing_expire(query):
    query.put(N, 3, ttl_ms=400)
    query.now_ms += 200
    assert query.run() == [(N, 3)]


def test_a_waiting_lane_leaves_the_limit_to_the_others(query):
    """Although its backlog is older, and alone would fill each batch."""
    query.put(N, *range(3, 30))
    query.now_ms += 1
    query.put(M, *range(1, 11))
    assert [sum(map(len, got)) for got in query.batches(limit=5)] == [5, 5]


def test_any_number_of_lanes_is_read_past_its_holes(query):
    names = [b"x" + number.to_bytes(19) for number in range(260)]
    for name in names:
        query.put(name, 1, 3)
    query.now_ms += PATIENCE_MS
    assert len(query.run()) == 520


@pytest.mark.parametrize("first", [4, 2**40])
@pytest.mark.parametrize("options", [{}, {"heads": "latest"}])
def test_a_lane_that_begins_above_one_stops_nothing_and_costs_one_batch(query, first, options):
    query.relays.from_one.add(M)
    query.put(M, first, first + 1)
    query.now_ms += PATIENCE_MS
    assert [sum(map(len, got)) for got in query.batches(limit=5, **options)] == [2]


def test_what_is_owed_ends_when_it_expires_and_stops_nothing(query, caplog):
    query.put(N, 3)
    query.now_ms += PATIENCE_MS
    query.run()
    query.put(N, 4)
    query.relays.forget("a:1", N, 3)

    assert query.run() == [(N, 4)]
    assert query.offset == {N.hex(): 4, "lost": 1, "version": 2}
    assert "no longer waiting" in caplog.text


def test_a_sender_cannot_grow_the_offset_without_end(query, monkeypatch):
    monkeypatch.setattr(steps, "OWED_MAX", 2)
    query.put(N, 3, 5, 7, 9)
    query.now_ms += PATIENCE_MS

    assert len(query.run()) == 4
    assert sorted(key[-1] for key in query.offset if key.startswith("owed")) == ["6", "8"]


def test_reading_too_late_stops_a_strict_query_and_is_counted_in_another(query):
    query.put(N, 2, 3, 4)
    query.relays.forget("a:1", N, 3)

    with pytest.raises(ArchiveError, match="sequences 2 to 3"):
        query.run()
    assert query.run(failOnDataLoss="false") == [(N, 4)]
    assert query.offset["lost"] == 2


@pytest.mark.parametrize(
    ("before", "after", "stops"),
    [("/a", "/a,/b", False), ("/a", None, False), (None, None, True), ("/a,/b", "/a,/b", True)],
)
def test_expired_history_is_a_loss_only_in_a_topic_that_was_being_read(query, before, after, stops):
    query.offset = None
    query.options["failOnUnknown"] = "false"
    query.relays.parents |= {N: topic_namespace("/a"), M: topic_namespace("/b")}
    query.run(**{"subscribe": before} if before else {})
    query.put(M, 7)

    if stops:
        with pytest.raises(ArchiveError, match="sequences 1 to 6"):
            query.run(**{"subscribe": after} if after else {})
    else:
        assert query.run(**{"subscribe": after} if after else {}) == [(M, 7)]
        assert query.offset.get("lost", 0) == 0


def test_a_first_read_begins_at_what_is_left_when_its_task_runs(memory_relays, forge):
    """Messages expire before each step; the next batch is strict."""
    memory_relays.put("a:1", *(forge(N, seq) for seq in range(1, 10)))
    reader = LuxRelaySource({"relays": "a:1", "deliver": "tasks"}).streamReader(None)
    start = reader.initialOffset()
    memory_relays.forget("a:1", N, 1)
    end = reader.latestOffset(start, ReadMaxRows(5))
    memory_relays.forget("a:1", N, 2)
    (part,), plans = reader.partitions(start, end), []
    memory_relays.forget("a:1", N, 3)

    rows = [
        x for got in read_tasks(reader.read(part), plans.append) for x in got["seq"].to_pylist()
    ]

    assert (rows, [plan[:2] for plan in plans]) == ([4, 5, 6], [(((N, 7, 6),), 0)])
    memory_relays.forget("a:1", N, 7)
    with pytest.raises(ArchiveError, match="sequences 7 to 7"):
        reader.partitions(end, reader.latestOffset(end, None))


def test_a_batch_read_has_all_that_relays_hold_and_names_the_rest(query, caplog):
    query.put(N, 3)
    query.put(N, 4, bare=True)
    source = LuxRelaySource(query.options)
    reader = source.reader(source.schema())

    rows = [x for part in reader.partitions() for got in reader.read(part) for x in got.to_pylist()]

    assert [(row["seq"], row["payload"]) for row in rows] == [
        (1, b"hello"),
        (3, b"hello"),
        (4, None),
    ]
    assert "message of 1 sequences" in caplog.text
    assert "payload of 1 sequences" in caplog.text


@pytest.mark.parametrize("seed", range(8))
def test_any_order_of_headers_and_payloads_gives_each_message_once(query, seed):
    rng = random.Random(seed)
    query.relays.from_one |= {N, M}
    query.options |= {"relays": "a:1,b:1", "readMode": rng.choice(["all", "any"])}
    slots = [(N, seq) for seq in range(2, 12)] + [(M, seq) for seq in range(1, 12)]
    events, bare, got = slots * 2, set(slots), []
    rng.shuffle(events)
    for slot in events:
        query.put(*slot, relay=rng.choice(["a:1", "b:1"]), bare=slot in bare)
        bare.discard(slot)
        query.now_ms += rng.choice([0, 0, 600])
        got += query.run(limit=rng.choice([1, 3, 100])) if rng.random() < 0.4 else []

    assert sorted(got + query.run(limit=2)) == sorted(slots)
    assert lanes_of(query.offset) == {M.hex(): 11, N.hex(): 11}
    assert not any(key.startswith(("owed", "open", "lost")) for key in query.offset)
