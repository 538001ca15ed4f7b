"""The data source keeps PySpark's contract with sources."""

import pickle
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from planned_stream import lanes_of
from pyspark.sql.datasource import (
    InputPartition,
)
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)
from pyspark.sql.types import LongType, StringType, StructType, TimestampType

from luxrelay.bus import MsgHeader, NamespaceId, lane
from luxrelay.errors import ArchiveArgumentError, ArchiveError, SyncUnreachableError
from luxrelay.spark.jvm_errors import recover
from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.planning.stream_reader import RelayStreamReader
from luxrelay.spark.source.task_source import TASKS_DDL, read_tasks
from luxrelay.sync.messages import WireMessage

NS, HOT = b"n" * 20, b"o" * 20
Forge = Callable[..., WireMessage]


def _source(**options: str) -> LuxRelaySource:
    return LuxRelaySource({"relays": "a:1,b:1", "rows": "raw"} | options)


def _stream(**options: str) -> RelayStreamReader:
    reader = _source(**options).streamReader(StructType())
    assert isinstance(reader, RelayStreamReader)
    return reader


def _rows(reader: Any, partitions: list[InputPartition]) -> list[tuple[str, int]]:
    return sorted(
        (row["relay"], row["seq"])
        for partition in partitions
        for batch in reader.read(partition)
        for row in batch.to_pylist()
    )


@pytest.fixture
def filled(memory_relays: Any, forge: Forge) -> Any:
    """Two relays with three messages in one namespace and forty in another."""
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, *(forge(NS, seq) for seq in range(1, 4)))
        memory_relays.put(relay, *(forge(HOT, seq) for seq in range(1, 41)))
    return memory_relays


@pytest.mark.usefixtures("filled")
def test_readers_and_partitions_pickle() -> None:
    """Source, readers and partitions survive pickling, as Spark moves them between processes."""
    source = _source()
    stream = _stream()
    (partition,) = stream.partitions({}, {NS.hex(): 3})

    for thing in (source, source.reader(StructType())):  # `test_read_is_stateless` has a stream's
        assert type(pickle.loads(pickle.dumps(thing))) is type(thing)  # noqa: S301  our own bytes
    assert pickle.loads(pickle.dumps(partition)) == partition  # noqa: S301  our own bytes


@pytest.mark.usefixtures("filled")
def test_read_is_stateless() -> None:
    """The same partition read twice, by a copy that never planned, gives the same rows."""
    stream = _stream()
    partitions = stream.partitions({}, {NS.hex(): 3, HOT.hex(): 40})
    fresh = pickle.loads(pickle.dumps(_stream()))  # noqa: S301  our own bytes

    first = _rows(stream, partitions)

    assert first == _rows(stream, partitions) == _rows(fresh, partitions)
    assert len(first) == 2 * 43


@pytest.mark.usefixtures("filled")
def test_a_task_says_what_it_reads() -> None:
    """With ``deliver=tasks`` a partition is one row; whoever has it reads the partition's rows."""
    plain, asked = _stream(), _stream(deliver="tasks")
    end = {NS.hex(): 3, HOT.hex(): 40}
    tasks = [batch for part in asked.partitions({}, end) for batch in asked.read(part)]

    assert _source(deliver="tasks").schema() == TASKS_DDL
    assert [batch.num_rows for batch in tasks] == [1] * len(plain.partitions({}, end))
    read = [(row["relay"], row["seq"]) for each in read_tasks(tasks) for row in each.to_pylist()]
    assert sorted(read) == _rows(plain, plain.partitions({}, end))


@pytest.mark.usefixtures("filled")
def test_limits_are_obeyed() -> None:
    """A micro-batch has at most the rows of its limit; ReadAllAvailable takes everything."""
    stream = _stream(maxRowsPerTrigger="20")
    limit = stream.getDefaultReadLimit()
    assert limit == ReadMaxRows(20)

    here: dict[str, int] = {}
    sizes = []
    while (there := stream.latestOffset(here, limit)) != here:
        sizes.append(len(_rows(stream, stream.partitions(here, there))))
        here = there

    assert sum(sizes) == 2 * 43
    assert max(sizes) <= 20
    assert stream.latestOffset({}, ReadAllAvailable()) == here
    assert lanes_of(here) == {NS.hex(): 3, HOT.hex(): 40}


@pytest.mark.usefixtures("filled")
def test_an_empty_range_has_no_partition() -> None:
    """Nothing to read plans no task, and the task Spark plans instead reads nothing."""
    end = {NS.hex(): 3, HOT.hex(): 40}
    batch = _source(startingOffsets="latest").reader(StructType())

    assert _stream().partitions(end, end) == []
    assert _rows(batch, batch.partitions()) == []
    assert list(batch.read(InputPartition(None))) == []


@pytest.mark.usefixtures("filled")
def test_batch_reader_reads_everything_once() -> None:
    """A batch goes from the starting offsets to the heads of now."""
    reader = _source(startingOffsets=f'{{"{HOT.hex()}": 38}}').reader(StructType())

    rows = _rows(reader, list(reader.partitions()))

    assert rows == sorted(
        [(r, s) for r in ("a:1", "b:1") for s in (1, 2, 3)]
        + [(r, s) for r in ("a:1", "b:1") for s in (39, 40)]
    )


def test_available_now_ends_at_the_heads_of_its_start(filled: Any, forge: Forge) -> None:
    """What arrives later waits for the next run, so that a run ends."""
    stream = _stream()
    stream.prepareForTriggerAvailableNow()
    filled.put("a:1", forge(NS, 4))

    end = stream.latestOffset({}, ReadAllAvailable())

    assert isinstance(stream, SupportsTriggerAvailableNow)
    assert end[NS.hex()] == 3
    assert stream.latestOffset(end, ReadMaxRows(10)) == end


def test_initial_offset_is_what_relays_still_hold(filled: Any) -> None:
    """Earliest begins there, so what was forgotten before the first run is no loss."""
    for relay in ("a:1", "b:1"):
        filled.forget(relay, HOT, 10)
    stream = _stream()

    start = stream.initialOffset()

    assert start == stream.initialOffset()
    assert lanes_of(start) == {NS.hex(): 0, HOT.hex(): 10}
    assert stream.partitions(start, {NS.hex(): 3, HOT.hex(): 40})


def test_latest_does_not_move_between_plannings(filled: Any, forge: Forge) -> None:
    """The first batch is empty whenever it is planned, and ends at the newest messages."""
    stream = _stream(startingOffsets="latest", maxRowsPerTrigger="1")
    start = stream.initialOffset()
    end = stream.latestOffset(start, stream.getDefaultReadLimit())
    filled.put("a:1", forge(NS, 4))

    assert _stream(startingOffsets="latest").initialOffset() == start
    assert stream.partitions(start, end) == []
    assert lanes_of(end) == {NS.hex(): 3, HOT.hex(): 40}
    later = stream.latestOffset(end, ReadAllAvailable())
    assert lanes_of(later) == stream.reportLatestOffset() != lanes_of(end)


def test_forgotten_messages_stop_the_stream(filled: Any) -> None:
    """The error says which are lost, and travels through a traceback; on request it goes on."""
    for relay in ("a:1", "b:1"):
        filled.forget(relay, HOT, 10)
    end = {HOT.hex(): 40}

    with pytest.raises(ArchiveError, match="10 messages in 1 namespaces") as caught:
        _stream().partitions({}, end)

    assert caught.value.code == "archive.data_loss"
    found = recover("\n".join(caught.value.__notes__))
    assert found is not None
    assert found.code == "archive.data_loss"
    assert _stream(failOnDataLoss="false").partitions({}, end)


def test_what_one_relay_still_holds_is_no_loss(filled: Any) -> None:
    """The union of the relays counts."""
    filled.forget("a:1", HOT, 10)

    partitions = _stream().partitions({}, {HOT.hex(): 40})

    assert len(_rows(_stream(), partitions)) == 30 + 40


def test_a_relay_that_is_down_is_left_alone(filled: Any) -> None:
    """The plan names it, the others serve the range."""
    filled.down.add("b:1")
    stream = _stream(faultRows="true")
    (partition,) = stream.partitions({}, {NS.hex(): 3})

    assert partition.down == ("b:1",)
    assert _rows(stream, [partition]) == [("a:1", 1), ("a:1", 2), ("a:1", 3), ("b:1", 1)]


def test_name_schema_and_options() -> None:
    """The format name is luxrelay; a wrong option is refused when the source is made."""
    assert LuxRelaySource.name() == "luxrelay"
    columns = _source().schema()
    assert isinstance(columns, StructType)
    assert columns.simpleString().startswith("struct<relay:string,namespace:binary")
    assert not columns[0].metadata
    with pytest.raises(ArchiveArgumentError, match="unknown option"):
        _source(startingOffset="earliest")


def test_lanes_are_marked_with_their_parent(memory_relays: Any, forge: Forge) -> None:
    """Rows say whose lane they came from, as the relay has it (J6)."""
    own = bytes(lane(NamespaceId(NS), MsgHeader.decode(forge().header).sender_pub_key))
    memory_relays.put("a:1", forge(NS, 1), forge(own, 1))
    memory_relays.put("b:1", forge(NS, 1))
    memory_relays.parents[own] = NS
    reader: Any = _source().reader(StructType())

    parents = {
        row["namespace"]: row["parent"]
        for part in pickle.loads(pickle.dumps(reader.partitions()))  # noqa: S301
        for batch in reader.read(part)
        for row in batch.to_pylist()
    }

    assert parents == {NS: NS, own: NS}


@pytest.mark.parametrize(
    ("schema", "told"),
    [
        (
            StructType().add("text", StringType()),
            "'text' of the schema is not a column of the source",
        ),
        (StructType().add("seq", LongType()).add("Seq", LongType()), "'Seq' .* named twice"),
        (StructType().add("received_at", TimestampType()), "is bigint, not timestamp.*timeType"),
        (StructType().add("expires_at", LongType(), nullable=False), "may be null"),
    ],
)
def test_a_schema_that_cannot_be_served_is_refused(schema: StructType, told: str) -> None:
    """By the column's name, before a relay is asked, for a batch and for a stream."""
    for plan in (_source().reader, _source().streamReader):
        with pytest.raises(ArchiveArgumentError, match=told):
            plan(schema)


def test_a_time_beyond_the_calendar_becomes_its_end(memory_relays: Any, forge: Forge) -> None:
    """A relay may claim any time; the row of an unread relay has none."""
    memory_relays.put("a:1", replace(forge(NS, 1), expires_at=2**64 - 1))
    memory_relays.down.add("b:1")
    source = _source(timeType="timestamp", faultRows="true")
    reader: Any = source.reader(StructType().add("expires_at", TimestampType()))

    (batch,) = reader.read(*reader.partitions())

    assert [at and at.year for at in batch.column(0).to_pylist()] == [9999, None]


@pytest.mark.usefixtures("filled")
def test_a_table_is_read_with_its_options_and_those_of_the_query() -> None:
    """A read that names its own relays takes nothing from a schema that it borrowed."""
    table = {"option.relays": "a:1", "option.namespaces": NS.hex(), "owner": "somebody"}
    table["option.rows"] = "raw"
    schema = LuxRelaySource(table).schema()
    assert isinstance(schema, StructType)

    def count(**options: str) -> int:
        reader: Any = LuxRelaySource(options).reader(schema)
        return len(_rows(reader, reader.partitions()))

    assert [count(), count(namespaces=HOT.hex()), count(relays="b:1", rows="raw")] == [3, 40, 43]
    with pytest.raises(ArchiveArgumentError, match="relays is missing"):
        LuxRelaySource({}).reader(StructType().add("seq", LongType()))


def test_what_only_an_absent_relay_has_is_not_called_forgotten(filled: Any, forge: Forge) -> None:
    """The batch cannot be planned now, and can when the relay is back."""
    filled.put("b:1", forge(NS, 4))
    stream, start, end = _stream(outageTimeoutMs="0"), {NS.hex(): 3}, {NS.hex(): 4}
    filled.down.add("b:1")

    with pytest.raises(SyncUnreachableError, match="sequences 4 to 4"):
        stream.partitions(start, end)

    filled.down.clear()
    assert _rows(stream, stream.partitions(start, end)) == [("b:1", 4)]


def test_a_relay_that_hung_rests_unless_it_is_needed(
    filled: Any, forge: Forge, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For REST_MAX_S at most; a range that it alone has, or the silence of the others, ends it."""
    monkeypatch.setattr("luxrelay.spark.source.planning.stream_view.SLOW_S", -1)
    monkeypatch.setattr("luxrelay.spark.source.planning.stream_view.REST_TIMES", 10**9)
    filled.put("b:1", forge(NS, 4))

    def after_a_silence() -> RelayStreamReader:
        stream = _stream()
        filled.down = {"b:1"}
        stream.initialOffset()
        filled.down = set()
        return stream

    assert after_a_silence().latestOffset({}, ReadAllAvailable())[NS.hex()] == 3
    assert after_a_silence().partitions({}, {NS.hex(): 4})
    stream = after_a_silence()
    filled.down = {"a:1"}
    assert stream.latestOffset({}, ReadAllAvailable())[NS.hex()] == 4
    monkeypatch.setattr("luxrelay.spark.source.planning.stream_view.REST_MAX_S", -1)
    assert after_a_silence().latestOffset({}, ReadAllAvailable())[NS.hex()] == 4
