"""The account of the messages that the archive should have: the tables ``account`` and ``gaps``.

``account`` has, for each namespace, the range that the archive has planned to read since it began
with that namespace. *Missing* is that range minus the complete messages, and minus those that were
skipped or deleted on purpose. So a hole, a header without its payload, a rejected row and an
expired range all become an open row of ``gaps``. Messages that expired before the archive began do
not, nor does the start of a lane that no relay has ever had (`note_late_starts`).

When a lane restarts its sequence, its range restarts too (`note_restarts`): only messages that are
dated after the restart count for it, and the gaps from before stay as they are. The table keeps a
row for every lane ever seen, and a run loads only those of the lanes that it reads or that have a
gap.

A lane that several clusters have numbered has a further row for each alias (`forks`). The table of
messages does not say which numbering a row has, so the gaps of such a lane are never recomputed.

The account is updated incrementally from the batches' notes (`settle_account`). `counted`
recomputes it from the table of messages instead: for the audit, for an archive that has no
account yet, and after another program has changed the tables.
"""

import json
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.gaps import GapRow, above, hulls, settle, with_rejected
from luxrelay.archive.rows.schema import ACCOUNT, ERASED, GAPS, MESSAGES, PASSED, RETIRED, RUNS
from luxrelay.archive.steps import step
from luxrelay.archive.tables.commits import Run, change_rows, read_table
from luxrelay.archive.tables.delta import all_rows, erased, is_in, open_table, retired, rows_of
from luxrelay.archive.tables.folder import ArchiveFolder, committed_offsets
from luxrelay.archive.tables.missing_reasons import (
    PassedRow,
    merged,
    passed_spans,
    rejected_spans,
    without_known,
)
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import MAX_I64, Row
from luxrelay.spark.source.aliases import possible_aliases, with_aliases
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span, beside, joined
from luxrelay.spark.source.relays.survey import Survey

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

Extents = dict[bytes, Span]
"""The planned range of each namespace."""
Restarts = Mapping[bytes, Sequence[int]]
"""The timestamps after which lanes have begun again."""
RESTARTS_MAX: Final = 1_024
"""Most restarts recorded for one lane; messages before older ones count as contested."""


class Count(NamedTuple):
    """The account by the rows of ``messages``."""

    namespaces: list[Row]
    """Their numbers, by the names of `completeness.NamespaceAudit`, in order."""
    extents: Extents
    missing: list[Span]


def has_account(folder: ArchiveFolder) -> bool:
    """Return whether the account names any namespace."""
    return folder.has_table(ACCOUNT) and bool(open_table(folder, ACCOUNT).file_uris())


def extents_of(folder: ArchiveFolder, names: Collection[bytes] | None = None) -> Extents:
    """Return the ranges of the table ``account``, or of some namespaces in it."""
    rows = rows_of(folder, ACCOUNT, names)
    return hulls(Span(x["namespace_id"], x["first"], x["last"]) for x in rows)


def dates_of(folder: ArchiveFolder, names: Collection[bytes] | None = None) -> dict[bytes, int]:
    """Return the time after which no planned message is dated, where that is known."""
    return {
        x["namespace_id"]: x["last_at"] for x in rows_of(folder, ACCOUNT, names) if x["last_at"]
    }


def restarts_of(folder: ArchiveFolder, names: Collection[bytes] | None = None) -> Restarts:
    """Return the timestamps after which lanes have begun again, ascending."""
    condition = pc.field("restarts").is_valid()
    if names is not None:
        condition &= is_in(ACCOUNT, "namespace_id", names)
    return {x["namespace_id"]: x["restarts"] for x in all_rows(folder, ACCOUNT, condition)}


def superseded(folder: ArchiveFolder, messages: Sequence[Row]) -> set[bytes]:
    """Return the content ids of those whose sequence another has taken after a restart."""
    restarts = restarts_of(folder, {row["namespace_id"] for row in messages})
    slots: dict[tuple[bytes, int], dict[bytes, int]] = {}
    for row in (each for each in messages if each["namespace_id"] in restarts):
        restart = bisect_left(restarts[row["namespace_id"]], row["timestamp"])
        slots.setdefault((row["namespace_id"], row["seq"]), {})[row["content_id"]] = restart
    return {x for each in slots.values() for x, y in each.items() if y < max(each.values())}


def gap_rows(folder: ArchiveFolder, condition: pc.Expression | None = None) -> list[GapRow]:
    """Return the table ``gaps``, in order; needs no Spark."""
    return sorted(
        (GapRow(**row) for row in all_rows(folder, GAPS, condition)),
        key=lambda row: (row.namespace_id, row.first, row.seen_at, row.last),
    )


def open_gaps(folder: ArchiveFolder) -> list[GapRow]:
    """Return the gaps that are not filled, in order."""
    return gap_rows(folder, pc.field("filled_at").is_null())


def fillable_gaps(folder: ArchiveFolder) -> list[GapRow]:
    """Return those of them that a message may still fill."""
    return [row for row in open_gaps(folder) if row.fillable]


def settle_account(
    run: Run,
    planned: Sequence[Span] = (),
    rejected: Sequence[Span] = (),
    whole: Sequence[Span] = (),
    dates: Mapping[bytes, int] | None = None,
) -> None:
    """Enter what batches have read, and close the gaps that were deleted on purpose since."""
    names = {span.namespace for span in (*planned, *rejected)}
    before, known = extents_of(run.folder, names), fillable_gaps(run.folder)
    after = with_rejected(hulls([*before.values(), *planned]), rejected)
    owed = [row.span for row in known]
    owed += beside(after.values(), before.values())
    _write(run, known, _unexcused(run.folder, beside(owed, whole)), before, after, dates=dates)


def note_restarts(run: Run, restarts: Mapping[bytes, tuple[int, int]]) -> None:
    """Record that lanes have restarted their sequence, each after a timestamp and at a sequence."""
    if not restarts:
        return
    gaps = [row for row in fillable_gaps(run.folder) if row.namespace_id in restarts]
    # The account last: after a crash it brings the next run here again.
    _change_gaps(run, gaps, [replace(row, superseded=True) for row in gaps])
    floors = [x for x in rows_of(run.folder, RETIRED, restarts.keys()) if x["cause"] != ERASED]
    change_rows(run, RETIRED, floors, ())
    known = restarts_of(run.folder, restarts.keys())
    changes = {
        name: {"first": first, "last": first - 1, "began_late": None, "last_at": since_ms}
        | {"restarts": [*known.get(name, ()), since_ms][-RESTARTS_MAX:]}
        for name, (since_ms, first) in restarts.items()
    }
    _update(run, changes)


def note_passed(run: Run, rows: Iterable[PassedRow]) -> None:
    """Record sequences that are no gaps, although the archive lacks their messages."""
    if rows := list(rows):
        restarts = restarts_of(run.folder, {row.namespace_id for row in rows})
        change_rows(run, PASSED, (), map(asdict, without_known(run.folder, merged(rows, restarts))))


def note_erased_gaps(run: Run, spans: Sequence[Span]) -> None:
    """Record gaps as passed over. Only their lanes' accounts say of what time they are."""
    times = {
        x["namespace_id"]: (max(x["restarts"] or [-1]) + 1, x["last_at"] or run.now_ms + SKEW_MS)
        for x in rows_of(run.folder, ACCOUNT, {span.namespace for span in spans})
    }
    note_passed(run, (PassedRow(*x, run.now_ms, *times.get(x.namespace, ())) for x in spans))


def note_causes(run: Run, topics: Mapping[bytes, str], evicted: Sequence[Span]) -> None:
    """Name the topics of open gaps, given by lane, and mark those that these spans begin."""
    gaps, firsts = fillable_gaps(run.folder), {span[:2] for span in evicted}
    named = (replace(row, topic=topics.get(row.namespace_id, row.topic)) for row in gaps)
    marked = [replace(row, evicted=True) if row.span[:2] in firsts else row for row in named]
    _change_gaps(run, gaps, marked)


def _change_gaps(run: Run, before: Iterable[GapRow], after: Iterable[GapRow]) -> None:
    change_rows(run, GAPS, map(asdict, before), map(asdict, after))


def recount(run: Run) -> None:
    """Make the account agree with the rows of ``messages``; reads all of them."""
    with step("counting what the archive lacks"):
        found = counted(run.spark, run.folder)
    _write(run, fillable_gaps(run.folder), found.missing, extents_of(run.folder), found.extents)


def _write(
    run: Run,
    known: list[GapRow],
    missing: list[Span],
    before: Extents,
    after: Extents,
    *,
    dates: Mapping[bytes, int] | None = None,
) -> None:
    # The gaps first: a range that the account has is never entered again.
    _change_gaps(run, known, settle(known, missing, run.now_ms))
    dated = {name: {"last_at": date} for name, date in (dates or {}).items()}
    changes = {
        name: {"first": span.first, "last": span.last} | dated.get(name, {})
        for name, span in after.items()
        if span != before.get(name) or name in dated
    }
    _update(run, changes)


def _update(run: Run, changes: Mapping[bytes, Row]) -> None:
    if changes:
        rows = {x["namespace_id"]: x for x in rows_of(run.folder, ACCOUNT, changes.keys())}
        gone, blank = with_aliases(erased(run.folder)), dict.fromkeys(ACCOUNT.names)
        after = {
            name: rows.get(name, blank) | {"namespace_id": name} | values
            for name, values in changes.items()
            if name not in gone
        }
        change_rows(run, ACCOUNT, rows.values(), (rows | after).values())


def dropped_spans(folder: ArchiveFolder) -> list[Span]:
    """Return the ranges in which relays have dropped displaced messages."""
    rows = all_rows(folder, ACCOUNT, pc.field("dropped_first").is_valid())
    return [Span(row["namespace_id"], row["dropped_first"], row["dropped_last"]) for row in rows]


def note_dropped(run: Run, spans: Sequence[Span]) -> None:
    """Enter such ranges, as far as they were planned; they stay, though each has a message."""
    known = dropped_spans(run.folder)
    planned = beside(
        spans, beside(spans, extents_of(run.folder, {x.namespace for x in spans}).values())
    )
    wider = [span for span in hulls([*known, *planned]).values() if span not in known]
    _update(run, {x: {"dropped_first": first, "dropped_last": last} for x, first, last in wider})


def late_starts(
    folder: ArchiveFolder, names: Collection[bytes] | None = None, *, certain: bool = False
) -> list[Span]:
    """Return the first sequences of lanes that are not owed, but are read if a relay has them.

    With ``certain``, only those that no relay has ever had.
    """
    condition = pc.field("began_late") if certain else pc.field("began_late").is_valid()
    if names is not None:
        condition &= is_in(ACCOUNT, "namespace_id", names)
    spans = [
        Span(x["namespace_id"], 1, x["first"] - 1) for x in all_rows(folder, ACCOUNT, condition)
    ]
    return above(spans, retired(folder, {span.namespace for span in spans}))


def note_unseen_starts(run: Run, lasts: Mapping[bytes, int]) -> None:
    """Record that lanes began above these sequences while a relay, which may have them, was away.

    They are no gaps, because usually they had expired there too before the archive began.
    """
    if not lasts:
        return
    changes: dict[bytes, Row] = {
        name: {"first": last + 1, "last": last, "began_late": False} for name, last in lasts.items()
    }
    for row in rows_of(run.folder, ACCOUNT, lasts.keys()):
        changes[row["namespace_id"]] = {"began_late": bool(row["began_late"])}
    _update(run, changes)


def note_late_starts(run: Run, gaps: Sequence[GapRow], survey: Survey) -> bool:
    """Start lanes at their first message if no relay ever had a lower one; return whether any did.

    A key that has published elsewhere begins above 1, and sequences that never existed here must
    not stay a gap. All relays must have answered, and if any of them says that the start has
    expired, it stays one.
    """
    expired = {x.namespace_id for held in survey.stated.values() for x in held if x.contiguous_seq}
    unseen = [
        gap.span._replace(last=min(gap.last, held.earliest - 1))
        for gap in gaps
        if gap.first == 1 and (held := survey.reach.get(gap.namespace_id.hex()))
        if held.held and held.earliest > 1 and gap.namespace_id not in expired
    ]
    if not unseen:
        return False
    # The account first: after a crash the open gap brings the next run here again.
    _update(run, {name: {"first": last + 1, "began_late": True} for name, _, last in unseen})
    known = fillable_gaps(run.folder)
    _change_gaps(run, known, settle(known, beside((x.span for x in known), unseen), run.now_ms))
    return True


def _unexcused(folder: ArchiveFolder, absent: list[Span]) -> list[Span]:
    """Return what of ``absent`` was neither passed over nor deleted on purpose."""
    if not (names := {span.namespace for span in absent}):
        return []
    floors = retired(folder, names)
    aliases = possible_aliases(floors)
    # Retention has set the floor of such a lane by the highest sequence of any numbering.
    forked = {aliases[alias] for alias in extents_of(folder, aliases.keys())}
    floors = {name: seq for name, seq in floors.items() if name not in forked}
    floors |= dict.fromkeys(names & with_aliases(erased(folder)), MAX_I64)
    passed = passed_spans(folder, names, restarts_of(folder, names))
    return above(beside(absent, passed), floors)


def counted(spark: SparkSession, folder: ArchiveFolder) -> Count:
    """Return the account as the rows of ``messages`` have it; changes nothing."""
    # Before the rows, which a standing ingest adds to first.
    extents, offsets = extents_of(folder), read_to(folder)
    restarts = restarts_of(folder)
    parts = _namespaces(spark, folder, restarts)
    latest = [x for x in parts if x["restart"] == len(restarts.get(x["namespace"], ()))]
    held = [Span(row["namespace"], row["first"], row["last"]) for row in latest]
    holes = [Span(x["namespace"], **hole) for x in latest for hole in x["holes"]]
    namespaces = [_summed([*rows]) for _, rows in groupby(parts, itemgetter("namespace"))]
    forked = _forked(extents, {span.namespace for span in held})
    held = [span for span in held if span.namespace not in forked]
    extents = hulls([*extents.values(), *held]) if extents else _inferred(folder, held, offsets)
    plain = (span for name, span in extents.items() if name not in forked)
    recorded = [x.span for x in fillable_gaps(folder) if x.namespace_id in forked] if forked else []
    absent = joined([*beside(plain, beside(held, holes)), *recorded])
    return Count(namespaces, extents, _unexcused(folder, absent))


def _forked(extents: Extents, stored: Collection[bytes]) -> set[bytes]:
    """Return the aliases in an account and their lanes, given the namespaces that have rows."""
    if not (others := extents.keys() - stored):
        return set()
    aliases = possible_aliases({*extents, *stored})
    return {name for alias in others & aliases.keys() for name in (alias, aliases[alias])}


def _summed(parts: Sequence[Row]) -> Row:
    """Return the numbers of a namespace from those between its restarts."""
    sums = {x: sum(row[x] for row in parts) for x in ("rows", "slots", "contested", "duplicates")}
    ends = {"first": min(x["first"] for x in parts), "last": max(x["last"] for x in parts)}
    return {"namespace": parts[0]["namespace"], **ends, **sums}


def with_restart(spark: SparkSession, messages: DataFrame, restarts: Restarts) -> DataFrame:
    """Add the columns ``restart`` and ``restarts``: how many preceded a message, and in all."""
    if not restarts:
        return messages.selectExpr("*", "0 AS restart", "0 AS restarts")
    known = {"namespace_id": [*restarts], "times": [*restarts.values()]}
    times = spark.createDataFrame(pa.table(known)).hint("broadcast")
    return messages.join(times, "namespace_id", "left").selectExpr(
        "*",
        "coalesce(array_size(filter(times, x -> x < timestamp)), 0) AS restart",
        "coalesce(array_size(times), 0) AS restarts",
    )


def read_to(folder: ArchiveFolder) -> dict[bytes, int]:
    """Return the offsets of the checkpoint; none when it is damaged, which `resume` repairs."""
    with suppress(ArchiveError):
        offsets = committed_offsets(folder.checkpoint)
        return {bytes.fromhex(name): seq for name, seq in offsets.items()}
    return {}


def _namespaces(spark: SparkSession, folder: ArchiveFolder, restarts: Restarts) -> list[Row]:
    """Return each namespace's numbers and holes between its restarts; one shuffle."""
    if not folder.has_table(MESSAGES) or not open_table(folder, MESSAGES).file_uris():
        return []
    rows = with_restart(spark, read_table(spark, folder, MESSAGES), restarts).selectExpr(
        "namespace_id AS namespace", "restart", "seq", "content_id", "blob IS NOT NULL AS whole"
    )
    statement = """
        WITH slots AS (
            SELECT namespace, restart, seq, count(*) AS copies,
                count(DISTINCT content_id) AS contents,
                if(every(whole), seq - 1, seq) AS absent_to
            FROM {rows} GROUP BY namespace, restart, seq
        ), ranges AS (
            SELECT *,
                coalesce(lag(seq) OVER (PARTITION BY namespace, restart ORDER BY seq) + 1, seq)
                AS absent_from
            FROM slots
        )
        SELECT namespace, restart, min(seq) AS first, max(seq) AS last, sum(copies) AS `rows`,
            count(*) AS slots, count_if(contents > 1) AS contested,
            sum(copies - contents) AS duplicates,
            collect_list(named_struct('first', absent_from, 'last', absent_to))
                FILTER (WHERE absent_from <= absent_to) AS holes
        FROM ranges GROUP BY namespace, restart
    """
    found = spark.sql(statement, rows=rows.repartition("namespace")).toArrow()
    numbers: list[Row] = found.sort_by("namespace").to_pylist()
    return numbers


def _inferred(folder: ArchiveFolder, held: list[Span], offsets: Mapping[bytes, int]) -> Extents:
    """Return the account of an archive that has kept none, by its tables and its checkpoint."""
    known = [*held, *passed_spans(folder), *(Span(x, 1, seq) for x, seq in retired(folder).items())]
    known += [Span(name, seq + 1, seq) for name, seq in offsets.items()]
    extents = hulls(known)
    began = [Span(x, first, first - 1) for x, first in _beginnings(folder).items() if x in extents]
    rejected = [span for spans in rejected_spans(folder, extents).values() for span in spans]
    return with_rejected(hulls([*extents.values(), *began]), rejected)


def _beginnings(folder: ArchiveFolder) -> dict[bytes, int]:
    """Return a sequence from which on each namespace was owed, by the receipts of ``ingest``.

    The first run began at what the relays had; later ones read a new namespace from 1.
    """
    runs = sorted(all_rows(folder, RUNS), key=lambda row: row["began_at"])
    details = (json.loads(row["details"]) for row in runs if row["kind"] == "ingest")
    found: dict[bytes, int] = {}
    for number, moved in enumerate(each["offsets"] for each in details if each.get("offsets")):
        for name, (before, after) in moved.items():
            found.setdefault(bytes.fromhex(name), (before if before or number else after) + 1)
    return found
