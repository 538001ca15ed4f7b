"""The partitions of a read: how a plan is divided among tasks, and the rows that each yields."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql.datasource import (
    InputPartition,
)

from luxrelay.archive.jvm_errors import carried
from luxrelay.archive.rows.schema import MAX_TIMESTAMP_MS
from luxrelay.archive.source._checkpoint.position import Content, Newness, Position
from luxrelay.archive.source._clock import Clock
from luxrelay.archive.source._planning.batch_size import average_bytes
from luxrelay.archive.source._planning.period import within
from luxrelay.archive.source._planning.ranges import readable
from luxrelay.archive.source._relays.contests import Offer, fetched
from luxrelay.archive.source._relays.owners import (
    OwnerPolicies,
    Policies,
    RowScreen,
    await_policies,
)
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source._tasks.late_contents import (
    NewContests,
    without,
)
from luxrelay.archive.source._tasks.messages import SEQUENCES_AT_ONCE, messages
from luxrelay.archive.source._tasks.raw_rows import raw_rows
from luxrelay.archive.source._tasks.reading import Window, read_spans
from luxrelay.archive.source._tasks.records import records
from luxrelay.archive.source.offsets import (
    Span,
    joined,
    split,
)
from luxrelay.archive.source.options import PARTITIONS_MAX, SourceOptions
from luxrelay.archive.source.relays import Copies
from luxrelay.archive.source.task_source import Planned, deliver, read_ahead
from luxrelay.bus.seq_ranges import inside

_SIGNATURE_BYTES: Final = 4_096
"""Reading and writing this many bytes costs a task about as much as checking one signature."""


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
    """Lanes whose expired messages fail no read."""
    exact: bool = False
    """The planner has seen each message."""
    late: bool = False
    """Their lanes have gone on without them."""
    planned: Planned = field(default_factory=Planned)
    """See `task_source.ReadTask`."""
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
    """Of the topics in ``owners``."""
    absent: frozenset[str] = frozenset()
    """The relays that have not answered for those policies."""
    awaited_ms: int = 0
    """Until when a refusal waits for the absent relays."""

    @property
    def names(self) -> dict[bytes, str]:
        """The known names of its topics, by lane."""
        lanes = {lane: self.topics[x] for lane, x in self.parents if x in self.topics}
        return {**self.topics, **lanes}


def partitions_of(
    options: SourceOptions,
    survey: Survey,
    spans: list[Span],
    newness: Mapping[str, Newness] | None,
    *,
    exact: bool = False,
    windows: Mapping[bytes, Window] | None = None,
    copies: Copies | None = None,
) -> list[RelayPartition]:
    """Return the tasks of some spans, which are late ones without ``newness``."""
    kept = joined(Span(name, seq, seq) for name, seq in copies or ())
    ranges = readable(options, survey, spans, newness, exact=exact, kept=kept)
    parts = _split_by_bytes(options, survey, ranges.spans)
    planned = ranges.planned if options.deliver == "tasks" else Planned()
    if planned.spans and not parts:
        parts = [()]  # a loss is recorded by a task as well
    return [
        RelayPartition(
            part,
            survey.down,
            survey.lanes(part),
            ranges.lenient.intersection(span.namespace for span in part),
            exact,
            newness is None,
            Planned() if number else planned,
            topics=survey.topics_of(x.namespace for x in part),
            windows=windows_within(windows or {}, part),
            copies=_copies_within(copies or {}, part),
        )
        for number, part in enumerate(parts)
    ]


def _copies_within(copies: Copies, spans: Iterable[Span]) -> Copies:
    lanes: dict[bytes, list[tuple[int, int]]] = {}
    for name, first, last in spans if copies else ():
        lanes.setdefault(name, []).append((first, last))
    return {(x, seq): copy for (x, seq), copy in copies.items() if inside(lanes.get(x, ()), seq)}


def _split_by_bytes(
    options: SourceOptions, survey: Survey, spans: Sequence[Span]
) -> list[tuple[Span, ...]]:
    """Return the ranges of each task, by the average size of a message in each lane."""
    sizes = {}
    for name, heads in survey.by_lane({span.namespace.hex() for span in spans}).items():
        sizes[bytes.fromhex(name)] = average_bytes(heads)
    total = sum(span.size * sizes.get(span.namespace, 0) for span in spans)
    count = -(-total // options.task_bytes) if options.task_bytes else 0
    weights = {name: 1 + size // _SIGNATURE_BYTES for name, size in sizes.items()}
    return split(spans, min(max(options.partitions, count), PARTITIONS_MAX), weights=weights)


def windows_of(position: Position) -> dict[bytes, Window]:
    """Return the windows of the lanes that have begun again."""
    restarts = position.restarts.items()
    return {bytes.fromhex(x): Window(y.upto, y.since_ms) for x, y in restarts if y.since_ms}


def windows_within(windows: Mapping[bytes, Window], spans: Iterable[Span]) -> dict[bytes, Window]:
    """Return the windows of the lanes of some spans."""
    return {x.namespace: windows[x.namespace] for x in spans if x.namespace in windows}


def with_offers(
    tasks: list[RelayPartition], survey: Survey, offers: list[Offer], contested: list[Content]
) -> list[InputPartition]:
    """Return the tasks without the contested messages, and one more for those that are offered."""
    for task in tasks if contested else ():
        names = {span.namespace for span in task.spans}
        task.contested = frozenset(each for each in contested if each.namespace in names)
    topics = survey.topics_of(offer.content.namespace for offer in offers)
    offering = RelayPartition((), late=True, offers=tuple(offers), topics=topics)
    return [*tasks, offering] if offers else [*tasks]


def with_policies(tasks: list[InputPartition], owners: OwnerPolicies) -> list[InputPartition]:
    """Return the tasks, which now apply the owners' policies."""
    for task in tasks:
        assert isinstance(task, RelayPartition)
        task.policies, task.absent = dict(owners.policies), owners.absent
        task.awaited_ms = owners.awaited_ms
    return tasks


@dataclass(frozen=True, slots=True)
class RelayTask:
    """The `ReadTask` of one partition of relays."""

    options: SourceOptions
    """Relays, and how they are read."""
    partition: RelayPartition
    """The ranges."""
    distrusted: frozenset[str] = frozenset()
    """Relays that have served invalid copies of them."""

    @property
    def planned(self) -> Planned:
        """See `task_source.ReadTask`."""
        return self.partition.planned

    def rows(self) -> Generator[pa.RecordBatch]:
        """Yield the raw rows as Arrow batches."""
        options, part = self.options, self.partition
        with carried():
            yield from raw_rows(fetched(options, part.offers))
            if not part.spans:
                return
            ranges = part.spans, part.down, dict(part.parents)
            new = NewContests(options, part.down, part.contested)
            for read in read_spans(
                options,
                *ranges,
                lenient=part.lenient,
                exact=part.exact,
                windows=part.windows,
                topics=part.names,
                copies=part.copies,
                distrusted=self.distrusted,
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
    found = _messages_of(task) if options.rows != "raw" else task.rows()
    if options.ending_ms is not None:
        found = (within(rows, options.starting_ms or 0, options.ending_ms) for rows in found)
    if options.rows == "records":
        found = (each for rows in found for each in records(rows))
    return (_shaped(rows, columns, partition) for rows in found)


def _messages_of(task: RelayTask) -> Iterator[pa.RecordBatch]:
    def reread(spans: Sequence[Span], relays: Collection[str]) -> Iterator[pa.RecordBatch]:
        part = replace(task.partition, spans=tuple(spans), offers=())
        return RelayTask(task.options, part, frozenset(relays)).rows()

    options, spans, screen = task.options, task.partition.spans, None
    if options.owners:
        policies, absent = task.partition.policies, task.partition.absent
        assert len(policies) == len(options.owners), "the planner has not set them"
        until_ms = task.partition.awaited_ms if options.fail_on_data_loss else 0
        confirm = partial(await_policies, options, policies, absent, until_ms, Clock())
        topics = options.parents or task.partition.topics
        screen = RowScreen(policies, topics, confirm, marks=options.include_refused)
    for part in split(spans, 1 + sum(span.size for span in spans) // SEQUENCES_AT_ONCE) or [()]:
        raw = RelayTask(task.options, replace(task.partition, spans=part)).rows()
        with carried():
            yield from messages(options, read_ahead(raw), reread, screen)


def _shaped(rows: pa.RecordBatch, columns: pa.Schema, partition: RelayPartition) -> pa.RecordBatch:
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
        else:
            array = rows.column(name)
        if pa.types.is_timestamp(column.type):
            bounded = pc.min_element_wise(array, MAX_TIMESTAMP_MS, skip_nulls=False)
            array = pc.multiply(bounded, 1_000).cast(column.type)
        arrays.append(array)
    return pa.RecordBatch.from_arrays(arrays, schema=columns)
