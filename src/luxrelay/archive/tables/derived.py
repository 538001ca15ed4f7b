"""`refresh`: updates the tables derived from messages and rejects, incrementally.

Theory of operation
-------------------
*Decides* which days of which namespaces, which slots and which minutes have changed.
*Does not know* relays and micro-batches.
The change feeds of ``messages`` and ``rejects`` say what has happened since the versions that the
last run noted, as a transaction identifier of ``runs``. A summary (`summaries`) whose day only got
messages above its last sequence goes on from where it was; any other is made again from its day.
That makes a repeated refresh harmless: a summary that has the new messages already is made again.
Without a feed every row counts as changed. Spark reads the messages, unless they are few. The
driver compares the derived rows with those before, and commits the difference (`change_rows`).
*Bounds*: the driver holds some numbers for each changed summary, whole days of about
``SUMMARIES_MAX`` summaries at a time, and the changed minutes.
*What else to change when you change this*: `schema`, `summaries`.

Source: LP-6440; decisions H17, J11, P25.
"""

import hashlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import (
    CONTENTION,
    DERIVED,
    MESSAGES,
    NAMESPACES,
    REJECTS,
    ROOTS,
    RUNS,
    SENDERS,
)
from luxrelay.archive.rows.summaries import (
    FOLDED,
    SUMMARY,
    DayKey,
    Fold,
    held_spans,
    overlaps,
    roots_of,
    senders_of,
)
from luxrelay.archive.steps import step
from luxrelay.archive.tables.account import open_gaps, recount, restarts_of
from luxrelay.archive.tables.commits import (
    Run,
    Txn,
    change_rows,
    grouped,
    on_days,
    read_table,
    spark_errors,
)
from luxrelay.archive.tables.delta import (
    few_rows,
    is_in,
    open_table,
    table_rows,
    txn_version,
)
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.finality import reconcile_states
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.minutes import settle_minutes
from luxrelay.archive.tables.record_counts import with_records
from luxrelay.archive.tables.root import spark_path
from luxrelay.archive.tables.snapshot import TableSnapshot
from luxrelay.bus.finality import FinalityState
from luxrelay.bus.header import ContentId
from luxrelay.bus.rules.slots import SlotCandidate
from luxrelay.bus.rules.slots import settle as settle_slot
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import MAX_I64, Row, Table, prune_key
from luxrelay.spark.source.offsets import Span

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

SUMMARIES_MAX: Final = 20_000
"""Changed summaries after which no further day is taken into the same commits."""
_LITERALS_MAX: Final = 64
"""Values in a condition that only serves to skip files."""
_BATCH_ROWS: Final = 8_192
_VERSIONS: Final = 2**31
"""A commit has one identifier, so its number holds the versions of two tables."""

Slot = tuple[bytes, int]
"""Namespace and sequence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RefreshReport:
    """What `refresh` found and did."""

    days: int | None = None
    """The number of days that changed; None if there was no change feed, and all were rebuilt."""
    open_gaps: int = 0
    """Ranges missing now."""
    missing: int = 0
    """Sequences in them."""
    cut: bool = False
    """Always False: every gap is followed."""
    remade: int = 0
    """Summaries that were made from all messages of their day, and not from the new ones."""


class _Change(NamedTuple):
    """What has happened to the rows of one namespace on one day."""

    first_seq: int = 0
    last_seq: int = MAX_I64
    appended: bool = False
    """Rows were inserted with their ``records``, and none changed or deleted."""


class _Changes(NamedTuple):
    """What has happened since the last refresh."""

    messages: dict[DayKey, _Change]
    namespaces: set[bytes]
    """The namespaces with changed messages or rejects."""
    received: list[tuple[int, int]] | None
    """Times at which relays received them, ms; None when all rows count as changed."""
    feed: DataFrame | None = None


@step("updating the derived tables")
def refresh(run: Run) -> RefreshReport:
    """Bring the derived tables up to date with what is archived; return what was done."""
    drain(run)
    reconcile_states(run)
    now = _source_versions(run.folder)
    since = txn_version(run.folder, RUNS, now.app_id)
    changes = None
    if since is not None:
        with suppress(ArchiveError), spark_errors("the change feed"):  # switched off, or vacuumed
            changes = _fed(run, divmod(since, _VERSIONS), divmod(now.version, _VERSIONS))
    if changes is None and open_table(run.folder, NAMESPACES).file_uris():
        recount(run)  # ``gaps`` may be the table that was dropped
    changes = changes or _everything(run)
    contested, remade = set[Slot](), 0
    for some in _by_days(changes.messages):
        found, rebuilt = _summarise(run, some, changes.feed)
        contested, remade = contested | found, remade + rebuilt
    held = _rows(
        run.folder, NAMESPACES, "namespace_id", changes.namespaces, ("namespace_id", "held")
    )
    shared = overlaps(held_spans(held))
    settle_contention(run, contested | _slots_within(run.folder, changes, shared))
    settle_minutes(run, changes.received)
    if since != now.version:
        run.derived = now
    gaps = open_gaps(run.folder)
    return RefreshReport(
        days=None if changes.received is None else len({day for day, _ in changes.messages}),
        open_gaps=len(gaps),
        missing=sum(row.span.size for row in gaps),
        remade=remade,
    )


@contextmanager
def skipped_by_refresh(run: Run) -> Iterator[None]:
    """Keep the next `refresh` from reading a commit to ``messages`` that changes no summary."""
    before = _source_versions(run.folder)
    reached = run.derived.version if run.derived else txn_version(run.folder, RUNS, before.app_id)
    yield
    after = _source_versions(run.folder)
    # Exactly one commit: a second one would be somebody else's.
    if reached == before.version and after.version == before.version + _VERSIONS:
        run.derived = after


def _source_versions(folder: ArchiveFolder) -> Txn:
    """Return the versions of ``messages`` and ``rejects`` as one transaction identifier."""
    tables = [open_table(folder, table) for table in (MESSAGES, REJECTS, *DERIVED)]
    # Everything is rebuilt when a table was dropped and made again, or a derived one gets a column.
    names = [str(x.metadata().id) for x in tables] + [x for table in DERIVED for x in table.names]
    ids = hashlib.sha3_256("".join(names).encode()).hexdigest()
    return Txn(f"derived-{ids[:32]}", tables[0].version() * _VERSIONS + tables[1].version())


def _rows(
    folder: ArchiveFolder,
    table: Table,
    column: str,
    values: Collection[object],
    columns: Iterable[str] = (),
) -> list[Row]:
    if not values:
        return []
    found = table_rows(folder, table, [*(columns or table.names)], is_in(table, column, values))
    rows: list[Row] = found.to_pylist()
    return rows


def _fed(run: Run, since: tuple[int, int], now: tuple[int, int]) -> _Changes:
    """Return the changes between two versions each of ``messages`` and ``rejects``."""
    messages, rejects = (
        None
        if before == after
        else run.spark.read.format("delta")
        .options(readChangeFeed="true", startingVersion=before + 1, endingVersion=after)
        .load(spark_path(run.folder.table(table)))
        for table, before, after in zip((MESSAGES, REJECTS), since, now, strict=True)
    )
    changes = _Changes({}, set(), [], messages)
    assert changes.received is not None
    times = ("min(received_at)", "max(received_at)")
    appended = "every(_change_type = 'insert' AND records IS NOT NULL)"
    sums = ("min(seq)", "max(seq)", appended, *times)
    for day, name, *change, low, high in grouped(messages, ("date", "namespace_id"), sums):
        changes.messages[day, name] = _Change(*change)
        changes.namespaces.add(name)
        changes.received.append((low, high))
    for name, low, high in grouped(rejects, ("namespace",), times):
        changes.namespaces.update({name} - {None})
        changes.received.extend([] if low is None else [(low, high)])
    return changes


def _everything(run: Run) -> _Changes:
    """Return every day of every namespace that has messages or derived rows."""
    key = ("date", "namespace_id")
    if (found := few_rows(run.folder, MESSAGES, key)) is None:
        found = read_table(run.spark, run.folder, MESSAGES).select(*key).distinct().toArrow()
    keys = set(zip(*(found[name].to_pylist() for name in key), strict=True))
    for table in (NAMESPACES, ROOTS):
        rows = table_rows(run.folder, table, key).to_pylist()
        keys |= {(row["date"], row["namespace_id"]) for row in rows}
    return _Changes(dict.fromkeys(keys, _Change()), {name for _, name in keys}, None)


def _by_days(changes: Mapping[DayKey, _Change]) -> Iterator[dict[DayKey, _Change]]:
    some: dict[DayKey, _Change] = {}
    for _, keys in groupby(sorted(changes), key=lambda key: key[0]):
        some |= {key: changes[key] for key in keys}
        if len(some) >= SUMMARIES_MAX:
            yield some
            some = {}
    if some:
        yield some


def _summarise(
    run: Run, changes: Mapping[DayKey, _Change], feed: DataFrame | None
) -> tuple[set[Slot], int]:
    """Write ``namespaces``, ``senders`` and ``roots`` of some days.

    Returns:
        The slots that were met twice, and how many summaries were made again.
    """
    days = {day for day, _ in changes}
    before = {
        (row["date"], row["namespace_id"]): row
        for row in _rows(run.folder, NAMESPACES, "date", days)
    }
    growing = {
        key
        for key, change in changes.items()
        if change.appended and (key not in before or change.first_seq > before[key]["last_seq"])
    }
    rebuilt = changes.keys() - growing
    fold = Fold({key: before[key] for key in growing & before.keys()})
    firsts = {key: changes[key].first_seq if key in growing else 0 for key in changes}
    if (few := _few_messages(run.folder, firsts)) is not None:
        made = [row for batch in fold(few.to_batches(_BATCH_ROWS)) for row in batch.to_pylist()]
    else:
        rows = _many_messages(run, feed, growing, rebuilt)
        made = rows.mapInArrow(fold, SUMMARY.plain_ddl()).toArrow().to_pylist()
    contested = {(row["namespace_id"], seq) for row in made for seq in row.pop("contested")}
    after = [*made, *(row for key, row in before.items() if key not in changes)]
    change_rows(run, NAMESPACES, before.values(), after)
    change_rows(run, SENDERS, _rows(run.folder, SENDERS, "date", days), senders_of(after))
    change_rows(run, ROOTS, _rows(run.folder, ROOTS, "date", days), roots_of(after))
    return contested, len(rebuilt)


def _few_messages(folder: ArchiveFolder, firsts: Mapping[DayKey, int]) -> pa.Table | None:
    """Return the messages from a sequence on, for `Fold`; None if they are a job for Spark."""
    days, names = zip(*firsts, strict=True)
    condition = is_in(MESSAGES, "date", set(days)) & (pc.field("seq") >= min(firsts.values()))
    if (rows := few_rows(folder, MESSAGES, FOLDED, condition)) is None:
        return None
    wanted = pa.table({"date": days, "namespace_id": names, "first": [*firsts.values()]})
    rows = rows.join(wanted, [*FOLDED[:2]], join_type="inner", use_threads=False)
    rows = rows.filter(pc.field("seq") >= pc.field("first"))
    if rows["records"].null_count:  # their payloads must be read
        return None
    return rows.sort_by([(name, "ascending") for name in FOLDED[:4]])


def _many_messages(
    run: Run, feed: DataFrame | None, growing: set[DayKey], rebuilt: set[DayKey]
) -> DataFrame:
    """Return the new messages of some summaries and all messages of others, for `Fold`."""
    parts = []
    if rebuilt:
        stored = _of_keys(read_table(run.spark, run.folder, MESSAGES), rebuilt)
        parts.append(with_records(stored, FOLDED))
    if growing and feed is not None:
        new = _of_keys(feed, growing) if rebuilt else feed.where(on_days(x for x, _ in growing))
        parts.append(new.select(*FOLDED))
    rows = parts[0].union(parts[1]) if len(parts) > 1 else parts[0]
    return rows.repartition(*FOLDED[:2]).sortWithinPartitions(*FOLDED[:4])


def _of_keys(messages: DataFrame, keys: Collection[DayKey]) -> DataFrame:
    """Return the messages of some days of some namespaces."""
    days, names = zip(*keys, strict=True)
    messages = messages.where(on_days(days))
    if len(numbers := {prune_key(name) for name in names}) <= _LITERALS_MAX:
        listed = ", ".join(f"{number}L" for number in numbers)
        messages = messages.where(f"namespace_key IS NULL OR namespace_key IN ({listed})")
    wanted = messages.sparkSession.createDataFrame(pa.table({"date": days, "namespace_id": names}))
    return messages.join(wanted.hint("broadcast"), [*FOLDED[:2]], "left_semi")


def _slots_within(folder: ArchiveFolder, changes: _Changes, shared: Iterable[Span]) -> set[Slot]:
    """Return those of the changed slots that two days hold, or that were contested."""
    reach: dict[bytes, tuple[int, int]] = {}
    for (_, name), change in changes.messages.items():
        low, high = reach.get(name, (MAX_I64, 0))
        reach[name] = min(low, change.first_seq), max(high, change.last_seq)
    rows = _rows(folder, CONTENTION, "namespace_id", reach, ("namespace_id", "seq"))
    spans = [*shared, *(Span(row["namespace_id"], row["seq"], row["seq"]) for row in rows)]
    return {
        (name, seq)
        for name, first, last in spans
        if name in reach
        for seq in range(max(first, reach[name][0]), min(last, reach[name][1]) + 1)
    }


def settle_contention(
    run: Run, slots: Collection[Slot], states: Mapping[bytes, int] | None = None
) -> None:
    """Write the rivals of some slots, with what a relay keeps.

    Args:
        run: The command at work.
        slots: Slots that are contested, or were.
        states: Finality by content id that is about to be written.
    """
    if not slots:
        return
    names, seqs = (set(each) for each in zip(*slots, strict=True))
    condition = is_in(MESSAGES, "namespace_id", names) & is_in(MESSAGES, "seq", seqs)
    condition &= (pc.field("seq") >= min(seqs)) & (pc.field("seq") <= max(seqs))
    # A lane that begins again signs its sequences a second time, and contests none.
    restarts, wanted = restarts_of(run.folder, names), set(slots)
    rivals: dict[tuple[Slot, int], dict[bytes, Row]] = {}
    columns = [name for name in (*CONTENTION.names, "finality") if name in MESSAGES.names]
    for row in TableSnapshot(run.folder).rows(columns, condition).to_pylist():
        row["finality"] = (states or {}).get(row["content_id"], row["finality"])
        if (slot := (row["namespace_id"], row["seq"])) in wanted:
            restart = bisect_left(restarts.get(slot[0], ()), row["timestamp"])
            rivals.setdefault((slot, restart), {})[row["content_id"]] = row
    before = _rows(run.folder, CONTENTION, "namespace_id", names)
    change_rows(
        run,
        CONTENTION,
        (row for row in before if (row["namespace_id"], row["seq"]) in wanted),
        (row for each in rivals.values() if len(each) > 1 for row in _judged(each)),
    )


def _judged(rivals: Mapping[bytes, Row]) -> Iterator[Row]:
    final = {name for name, row in rivals.items() if row.pop("finality") == FinalityState.FINALIZED}
    candidates = [SlotCandidate(ContentId(x), row["sender_pub_key"]) for x, row in rivals.items()]
    kept = final or {each.content_id for each in settle_slot(candidates)}
    signed = Counter(row["sender_pub_key"] for row in rivals.values())
    for name, row in rivals.items():
        equivocates = signed[row["sender_pub_key"]] > 1
        yield row | {"contents": len(rivals), "equivocates": equivocates, "kept": name in kept}
