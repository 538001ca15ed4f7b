"""The partitions of a read, and the rows that each yields."""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus import constants as c
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.rows.records import records
from luxrelay.spark.rows.schema import EXCERPT, MAX_I64, MAX_TIMESTAMP_MS
from luxrelay.spark.source.checkpoint.position import Content, Position
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.connection import Copies
from luxrelay.spark.source.offsets import (
    Span,
    split,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.contests import Offer, fetched
from luxrelay.spark.source.relays.owners import (
    NodeFetcher,
    Policies,
    RowScreen,
    await_policies,
)
from luxrelay.spark.source.task_source import Planned, deliver, read_ahead
from luxrelay.spark.source.tasks.decryption import TaskDecryption
from luxrelay.spark.source.tasks.erased_records import (
    CutPacks,
    ErasedRecords,
    report_dropped_excerpts,
)
from luxrelay.spark.source.tasks.late_contents import (
    NewContests,
    without,
)
from luxrelay.spark.source.tasks.messages import SEQUENCES_AT_ONCE, messages
from luxrelay.spark.source.tasks.raw_rows import raw_rows
from luxrelay.spark.source.tasks.reading import Window, read_spans
from luxrelay.spark.source.tasks.shortfall import Holders

try:
    from pyspark.sql.datasource import InputPartition
except ModuleNotFoundError:  # `read_arrow` needs no PySpark
    InputPartition = object  # type: ignore[assignment,misc]


@dataclass
class RelayPartition(InputPartition):
    """What one task reads; pickles by value."""

    spans: tuple[Span, ...]
    """Ranges of sequences, each namespace's in order."""
    down: tuple[str, ...] = ()
    """Relays that did not answer when the read was planned; a task's last resort."""
    parents: tuple[tuple[bytes, bytes], ...] = ()
    """The task's lanes, each with its parent namespace."""
    lenient: frozenset[bytes] = frozenset()
    """Lanes that the read begins here, and whose first messages may still expire."""
    exact: bool = False
    """The planner has seen each message."""
    late: bool = False
    """The ranges were owed: the stream has already read later messages of their lanes."""
    planned: Planned = field(default_factory=Planned)
    """The plan of the whole micro-batch in one of its partitions; empty in the others."""
    contested: frozenset[Content] = frozenset()
    """Messages of its lanes that are delivered apart from the ranges."""
    offers: tuple[Offer, ...] = ()
    """The contested messages that this task delivers."""
    topics: Mapping[bytes, str] = field(default_factory=dict)
    """The known names of its topics, by id."""
    windows: Mapping[bytes, Window] = field(default_factory=dict)
    """The window of each lane that has restarted its sequence."""
    copies: Copies = field(default_factory=dict)
    """Messages of its ranges that the planner has verified because not every relay had them."""
    policies: Policies = field(default_factory=dict)
    """The policies of the topics that the option ``owners`` names."""
    absent: frozenset[str] = frozenset()
    """The relays that have not answered for those policies."""
    awaited_ms: int = 0
    """The time until which a refusal waits for the absent relays."""
    holders: Mapping[bytes, Holders] | None = None
    """The relays at which the planner saw each lane; None if any relay may have any."""
    others: frozenset[str] = frozenset()
    """The relays of other clusters, which may have other messages with these sequences."""
    from_ms: int = 0
    """Messages that were signed earlier are left out."""
    since_ms: Mapping[bytes, int] = field(default_factory=dict)
    """The date in each lane up to which the plan accounts for the erased records of packs."""
    cut: Mapping[bytes, Sequence[CutPacks]] = field(default_factory=dict)
    """The erased records of later packs that the plan accounts for, by lane and ascending."""
    continued: frozenset[bytes] = frozenset()
    """Lanes in which a batch read follows a given offset, so that any deletion is a loss."""
    given_up_ms: Mapping[bytes, int] = field(default_factory=dict)
    """When each lane's messages have expired at every relay, so that none is waited for."""
    planned_end: Position | None = None
    """In the last task of a batch read without an end: it also reads what has come after this."""
    repeats: pa.Array | None = None
    """The content ids of the records that ``uniqueIds`` leaves out."""

    @property
    def names(self) -> dict[bytes, str]:
        """The known names of its topics, by lane."""
        lanes = {lane: self.topics[x] for lane, x in self.parents if x in self.topics}
        return {**self.topics, **lanes}


def windows_of(position: Position) -> dict[bytes, Window]:
    """Return the windows of the lanes that have begun again."""
    restarts = position.restarts.items()
    return {bytes.fromhex(x): Window(y.upto, y.since_ms) for x, y in restarts if y.since_ms}


def windows_within(windows: Mapping[bytes, Window], spans: Iterable[Span]) -> dict[bytes, Window]:
    """Return the windows of the lanes of some spans."""
    return {x.namespace: windows[x.namespace] for x in spans if x.namespace in windows}


@dataclass(frozen=True, slots=True)
class RelayTask:
    """The `ReadTask` of one partition of relays."""

    options: SourceOptions
    """Relays, and how they are read."""
    partition: RelayPartition
    """The ranges that the task reads."""
    distrusted: frozenset[str] = frozenset()
    """Relays that have served invalid copies of them."""

    @property
    def planned(self) -> Planned:
        """The plan of the whole micro-batch in one of its tasks; empty in the others."""
        return self.partition.planned

    def rows(self) -> Generator[pa.RecordBatch]:
        """Yield the raw rows as Arrow batches."""
        options, part = self.options, self.partition
        with carried():
            yield from raw_rows(fetched(options, part.offers))
            if not part.spans:
                return
            ranges = part.spans, part.down, dict(part.parents)
            new = NewContests(options, [*part.down, *part.others], part.contested)
            for read in read_spans(
                options,
                *ranges,
                lenient=part.lenient,
                exact=part.exact,
                windows=part.windows,
                topics=part.names,
                copies=part.copies,
                distrusted=self.distrusted | part.others,
                holders=part.holders,
                continued=part.continued,
                given_up_ms=part.given_up_ms,
            ):
                rows = without(read, part.contested)
                # `ingest` merges by content, and asks for what it lacks after the batch.
                rows, displaced = new.undo(rows) if options.deliver == "rows" else (rows, [])
                yield rows
                yield from raw_rows(fetched(options, displaced))


def read_partition(
    options: SourceOptions, partition: InputPartition, columns: pa.Schema
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of one task, with these columns."""
    if not isinstance(partition, RelayPartition):
        return iter(())  # Spark plans one empty task when there are no partitions at all
    task = RelayTask(options, partition)
    if options.deliver == "tasks":
        return deliver(task)
    if not (partition.spans or partition.offers):
        return iter(())
    found = _messages_of(task) if options.rows != "raw" else task.rows()
    if partition.from_ms or options.ending_ms is not None:
        found = (_within(rows, partition.from_ms, options.ending_ms or MAX_I64) for rows in found)
    decryption = TaskDecryption(options, partition.policies, partition.names, _confirming(task))
    return spark_rows(options, found, columns, partition, decryption)


def spark_rows(
    options: SourceOptions,
    found: Iterable[pa.RecordBatch],
    columns: pa.Schema,
    partition: RelayPartition,
    decryption: TaskDecryption,
) -> Iterator[pa.RecordBatch]:
    """Yield raw rows, or the records of messages, with these columns."""
    names = {name.lower() for name in columns.names}
    if options.key_file and "deleted" in names:
        names.add("payload")  # only a record's decryption shows that its deletion is damaged
    for rows in found:
        if "blob" in names and EXCERPT not in names:
            is_strict = options.fail_on_data_loss and not options.pass_erasures
            report_dropped_excerpts(rows, is_strict=is_strict)
        is_raw = options.rows == "raw"
        for each in [rows] if is_raw else _records(rows, names, partition.repeats, decryption):
            yield shaped(each, columns, partition)
    decryption.report()


def _records(
    rows: pa.RecordBatch, names: set[str], repeats: pa.Array | None, decryption: TaskDecryption
) -> Iterator[pa.RecordBatch]:
    needed = names | {"parent"} if "topic" in names else names
    with carried():
        if repeats is None:
            yield from records(rows, needed, decryption)
            return
        for each in records(rows, needed | {"content_id"}, decryption):
            yield each.filter(pc.invert(pc.is_in(each["content_id"], repeats)))


def _confirming(task: RelayTask) -> Callable[[], tuple[Policies, frozenset[str]]]:
    """Return the call that waits for the relays which have not answered for the policies."""
    options, part = task.options, task.partition
    until_ms = part.awaited_ms if options.fail_on_data_loss else 0
    return partial(await_policies, options, part.policies, part.absent, until_ms, Clock())


def _messages_of(task: RelayTask) -> Iterator[pa.RecordBatch]:
    def reread(spans: Sequence[Span], relays: Collection[str]) -> Iterator[pa.RecordBatch]:
        part = replace(task.partition, spans=tuple(spans), offers=())
        return RelayTask(task.options, part, frozenset(relays)).rows()

    options, spans, screen = task.options, task.partition.spans, None
    if options.owners:
        policies = task.partition.policies
        assert len(policies) == len(options.owners), "the planner has not set them"
        topics = options.parents or task.partition.topics
        screen = RowScreen(
            policies, topics, _confirming(task), NodeFetcher(options), marks=options.include_refused
        )
    lenient = task.partition.lenient
    is_strict = options.fail_on_data_loss and not options.pass_erasures
    for part in split(spans, 1 + sum(span.size for span in spans) // SEQUENCES_AT_ONCE) or [()]:
        raw = RelayTask(task.options, replace(task.partition, spans=part, lenient=lenient)).rows()
        lenient = lenient.difference(span.namespace for span in part)
        erased = ErasedRecords(
            is_strict, task.partition.since_ms, task.partition.names, task.partition.cut
        )
        with carried():
            yield from messages(options, read_ahead(raw), reread, erased, screen)


def _within(rows: pa.RecordBatch, since_ms: int, until_ms: int) -> pa.RecordBatch:
    """Return the raw rows or messages that were signed in a period, and the rows of faults."""
    bounds: list[int] | list[bytes] = [since_ms, until_ms]
    if "timestamp" in rows.schema.names:
        times = rows["timestamp"]
    else:  # big-endian numbers compare as their bytes do
        times = pc.binary_slice(rows["header"], c.OFFSET_TIMESTAMP, c.OFFSET_TIMESTAMP + 8)
        bounds = [since_ms.to_bytes(8), until_ms.to_bytes(8)]
    inside = pc.and_(pc.greater_equal(times, bounds[0]), pc.less(times, bounds[1]))
    return rows.filter(pc.fill_null(inside, fill_value=True))


def shaped(rows: pa.RecordBatch, columns: pa.Schema, partition: RelayPartition) -> pa.RecordBatch:
    """Return raw rows with these columns; a time beyond the year 9999 becomes its end."""
    arrays = []
    for column in columns:
        name = column.name.lower()
        if name == "late":
            array = pa.repeat(partition.late, rows.num_rows)
        elif name == "topic":
            parents = rows.column("parent").dictionary_encode()
            names = [partition.topics.get(each) for each in parents.dictionary.to_pylist()]
            array = pa.array(names, pa.string()).take(parents.indices)
        elif name == EXCERPT and name not in rows.schema.names:
            array = pa.nulls(rows.num_rows, column.type)
        else:
            array = rows.column(name)
        if pa.types.is_timestamp(column.type):
            bounded = pc.min_element_wise(array, MAX_TIMESTAMP_MS, skip_nulls=False)
            array = pc.multiply(bounded, 1_000).cast(column.type)
        arrays.append(array)
    return pa.RecordBatch.from_arrays(arrays, schema=columns)
