"""The source as PySpark 4.0 and 4.1 call it; test_spark_versions.py runs the real ones."""

from __future__ import annotations

import pyspark
import pytest
from planned_stream import lanes_of
from pyspark.sql.datasource import EqualTo
from pyspark.sql.streaming.datasource import ReadMaxRows
from pyspark.sql.types import StructType

from luxrelay.archive import ArchiveSession, register_source
from luxrelay.archive.source._planning.stream_reader import RelayStreamReader
from luxrelay.archive.source.data_source import LuxRelaySource
from luxrelay.errors import ArchiveArgumentError, ArchiveError

NS, OTHER = b"n" * 20, b"o" * 20


@pytest.fixture(autouse=True)
def _older(monkeypatch):
    monkeypatch.setattr(pyspark, "__version__", "4.0.1")


class Query:
    """Spark's loop: it announces the newest logged end, and repeats an uncommitted batch."""

    def __init__(self, checkpoint=None, uncommitted=None, **options):
        self.reader = LuxRelaySource({"relays": "a:1,b:1", "rows": "raw"} | options).streamReader(
            StructType()
        )
        self.offset, self.uncommitted = checkpoint, uncommitted
        if logged := uncommitted or checkpoint:
            assert self.reader.partitions(logged, logged) == []

    def batch(self):
        end, self.uncommitted = self.uncommitted or self.reader.latestOffset(), None
        start = self.reader.initialOffset() if self.offset is None else self.offset
        self.reader.partitions(start, end)  # Spark plans a batch more than once
        parts, self.offset = self.reader.partitions(start, end), end
        rows = [
            row for part in parts for each in self.reader.read(part) for row in each.to_pylist()
        ]
        return sorted({(row["namespace"], row["seq"]) for row in rows})


def test_a_stream_reads_each_sequence_once(memory_relays, forge):
    memory_relays.put("a:1", forge(NS, 1), forge(NS, 2))
    memory_relays.put("b:1", forge(NS, 1))
    query = Query()

    assert query.batch() == [(NS, 1), (NS, 2)]
    assert query.batch() == []
    memory_relays.put("b:1", forge(NS, 2), forge(NS, 3), forge(OTHER, 1))
    assert query.batch() == [(NS, 3), (OTHER, 1)]


def test_relays_behind_the_checkpoint_cause_no_repetition(memory_relays, forge):
    """After a restart one lane is shorter than the checkpoint and one is unknown."""
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, forge(NS, 1))
    checkpoint = {NS.hex(): 3, OTHER.hex(): 1}
    query = Query(checkpoint)

    assert query.batch() == []
    memory_relays.put("a:1", *(forge(NS, seq) for seq in (2, 3, 4)), forge(OTHER, 1))
    assert query.batch() == [(NS, 4)]
    assert lanes_of(query.offset) == {NS.hex(): 4, OTHER.hex(): 1}


@pytest.mark.parametrize("committed", [0, 1, 2])
def test_an_interrupted_batch_is_delivered_after_any_restarts(memory_relays, forge, committed):
    memory_relays.put("a:1", *(forge(NS, seq) for seq in range(1, 9)))
    options = {"relays": "a:1", "maxRowsPerTrigger": "2"}
    query = Query(**options)
    batches = [query.batch() for _ in range(committed)]
    logged = query.reader.latestOffset()
    Query(query.offset, logged, **options).batch()  # this run fails as well

    query = Query(query.offset, logged, **options)
    batches += iter(query.batch, [])

    assert batches == [[(NS, seq), (NS, seq + 1)] for seq in (1, 3, 5, 7)]


def test_default_limits_spare_the_batch_that_may_be_the_only_one(memory_relays, forge, monkeypatch):
    monkeypatch.setattr(RelayStreamReader, "getDefaultReadLimit", lambda _: ReadMaxRows(2))
    memory_relays.put("a:1", *(forge(NS, seq) for seq in range(1, 6)))
    query = Query(relays="a:1")
    assert len(query.batch()) == 5

    memory_relays.put("a:1", *(forge(NS, seq) for seq in range(6, 11)))
    assert [len(each) for each in iter(query.batch, [])] == [2, 2, 1]


def test_an_end_that_was_planned_before_the_checkpoint_was_named_is_refused(memory_relays, forge):
    memory_relays.put("a:1", forge(NS, 1))
    reader = Query().reader
    reader.latestOffset()

    with pytest.raises(ArchiveError, match="triggerAvailableNowWrapper"):
        reader.partitions({NS.hex(): 3}, {NS.hex(): 3})


@pytest.mark.parametrize("version", ["4.0.1", "4.1.0", "4.2.1", "4.3.0"])
def test_no_filter_is_pushed_where_scans_share_their_plan(monkeypatch, version):
    monkeypatch.setattr(pyspark, "__version__", version)
    reader = LuxRelaySource({"relays": "a:1"}).reader(StructType())
    filters = [EqualTo(("seq",), 2)]

    assert list(reader.pushFilters(filters)) == filters


def test_starting_offsets_hold(memory_relays, forge):
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, forge(NS, 1))
    latest, given = Query(startingOffsets="latest"), Query(startingOffsets=f'{{"{NS.hex()}": 1}}')

    assert (latest.batch(), given.batch()) == ([], [])
    assert lanes_of(given.offset) == {NS.hex(): 1}
    memory_relays.put("a:1", forge(NS, 2), forge(NS, 3))
    assert (latest.batch(), given.batch()) == ([(NS, 2), (NS, 3)], [(NS, 2), (NS, 3)])
    for starting in ("earliest", "latest"):
        with pytest.raises(ArchiveArgumentError, match="no relay has a message of topic"):
            Query(subscribe="/typo", startingOffsets=starting).batch()


@pytest.mark.parametrize("use", [ArchiveSession, lambda: register_source(None)])
def test_what_is_lacking_names_both_versions(monkeypatch, use):
    monkeypatch.setattr(pyspark, "__version__", "3.5.6")
    with pytest.raises(ArchiveError, match=r"PySpark 4\.0 or later, and this is 3\.5\.6"):
        use()
