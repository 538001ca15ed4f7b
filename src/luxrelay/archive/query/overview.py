"""The archive's page for `report`, from its tables, without Spark.

Volumes and latencies by minute, the largest namespaces and senders, gaps and how old they are,
and what retention will remove in the coming days: mostly from the derived tables.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.query.chart_data import Series
from luxrelay.archive.query.labels import namespace_labels, sender_labels
from luxrelay.archive.query.reporting import ROWS_SHOWN, ReportTable, RunReport, Tile
from luxrelay.archive.rows.schema import MESSAGES, MINUTES, NAMESPACES, SENDERS
from luxrelay.archive.tables.account import gap_rows
from luxrelay.archive.tables.delta import file_counts, open_table, table_rows
from luxrelay.archive.tables.folder import ArchiveFolder, open_folder
from luxrelay.archive.tables.minutes import minutes_of
from luxrelay.archive.tables.record_counts import packs_of
from luxrelay.archive.tables.root import Root
from luxrelay.archive.upkeep.completeness import AuditReport
from luxrelay.archive.upkeep.maintenance import KEEP_DAYS
from luxrelay.base.settings.units import size_text
from luxrelay.base.times import time_text
from luxrelay.bus.policy import RetentionClass
from luxrelay.spark.rows.schema import Table

TOP: Final = 15
"""Namespaces and senders listed."""
POINTS_MAX: Final = 600
"""Points of a line; longer histories are summed into steps."""
FORECAST_DAYS: Final = (1, 7, 30, 90)
_OF_PACKS: Final = ("date", "namespace_id", "sender_pub_key", "received_at", "records")
_STATE: Final = ("held", "by_sender", "records_by_sender", "peaks")
"""Large columns that only the next run needs."""

_Packs = Callable[[], pa.Table]


def overview(out: Root, audit: AuditReport | None = None, now_ms: int | None = None) -> RunReport:
    """Return the page about the archive at ``out``.

    Args:
        out: The archive folder.
        audit: Its audit; becomes a part of the page.
        now_ms: The time, Unix milliseconds; the clock's when not given.

    Raises:
        ArchiveError: ``archive.foreign``: there is no archive.

    """
    folder = open_folder(out)
    now = int(time.time() * 1000) if now_ms is None else now_ms
    packs = cache(partial(_packs, folder))  # seldom needed, and it may read payloads
    minutes = _read(folder, MINUTES, packs).sort_by("minute")
    namespaces = _read(folder, NAMESPACES, packs)
    messages = _sum(namespaces, "messages")
    records = _sum(namespaces, "records")
    copies, rejected = _sum(minutes, "copies"), _sum(minutes, "rejected")
    tiles = (
        Tile(label="Records", value=f"{records:,}", note=_span_note(namespaces)),
        Tile(label="Signed messages", value=f"{messages:,}", note="a pack of records is one"),
        Tile(label="Payloads", value=size_text(_sum(namespaces, "blob_bytes"))),
        Tile(
            label="Duplicates",
            value=_percent(copies - messages, copies),
            note=f"{copies:,} copies served by relays",
        ),
        Tile(
            label="Invalid", value=_percent(rejected, copies + rejected), note=f"{rejected:,} rows"
        ),
        _missing(folder, audit),
        Tile(label="Files", value=f"{sum(file_counts(folder, MESSAGES).values()):,}"),
    )
    name = folder.path.resolve().name if isinstance(folder.path, Path) else folder.path
    when = time_text(now, "%Y-%m-%d at %H:%M:%S")
    gaps, behind = (audit.gaps[:ROWS_SHOWN], audit.behind[:ROWS_SHOWN]) if audit else ((), ())
    listed = {each.namespace for each in gaps} | {each.namespace for each in behind}
    return RunReport(
        title="LuxRelay archive",
        summary=f"The folder {name} as it was on {when} UTC.",
        tiles=tiles,
        throughput=_lines(minutes),
        audit=audit,
        tables=tuple(_tables(folder, namespaces, minutes, packs, now)),
        namespace_labels=namespace_labels(folder, listed),
    )


def _packs(folder: ArchiveFolder) -> pa.Table:
    """Return the packs, each with its ``records`` beyond one, and its ``minute``."""
    packs = packs_of(folder, _OF_PACKS)
    further = pc.subtract(packs["records"].cast(pa.int64()), 1)
    packs = packs.drop_columns("records").append_column("records", further)
    return packs.append_column("minute", minutes_of(packs))


def _missing(folder: ArchiveFolder, audit: AuditReport | None) -> Tile:
    """Return the tile of gaps; it is green only when relays have confirmed that nothing lacks."""
    recorded = [row for row in gap_rows(folder) if row.filled_at is None]
    gaps = audit.gaps if audit and not recorded else recorded
    if gaps:
        missing = sum(each.last - each.first + 1 for each in gaps)
        note = f"signed messages, in {len(gaps):,} gaps"
        return Tile(label="Missing", value=f"{missing:,}", note=note, tone="bad")
    if audit is None or not audit.compared:
        return Tile(label="Missing", value="0", note="no known gap; no relay was asked")
    if not audit.complete:
        return Tile(label="Missing", value="0", note="no known gap; see the audit")
    return Tile(label="Missing", value="0", note="0 gaps", tone="good")


def _tables(
    folder: ArchiveFolder, namespaces: pa.Table, minutes: pa.Table, packs: _Packs, now_ms: int
) -> Iterable[ReportTable]:
    if minutes.num_rows:
        yield _latencies(minutes)
    if namespaces.num_rows:
        counts = ("records", "Records"), ("messages", "Signed messages")
        largest = _top(
            "Largest lanes",
            namespaces,
            ("namespace_id",),
            (*counts, ("slots", "Slots"), ("blob_bytes", "Payload")),
        )
        shown = {bytes.fromhex(row[0]) for row in largest.rows}
        yield replace(largest, labels=namespace_labels(folder, shown))
        busiest = _top(
            "Busiest senders",
            _read(folder, SENDERS, packs),
            ("sender_pub_key", "sender_address"),
            (*counts, ("blob_bytes", "Payload")),
        )
        people = sender_labels(folder)
        if labels := {row[0]: people[row[0]] for row in busiest.rows if row[0] in people}:
            note = f"{busiest.note} Names are the operator's labels, and are not verified.".strip()
            busiest = replace(busiest, labels=labels, note=note)
        yield busiest
        yield _forecast(folder, namespaces, now_ms)


def _latencies(minutes: pa.Table) -> ReportTable:
    """Return latencies by day: the median minute's and the worst minute's percentiles."""
    rows = []
    for day in sorted(set(minutes.column("date").to_pylist())):
        part = minutes.filter(pc.equal(minutes.column("date"), day))
        part = part.filter(pc.greater(part.column("messages"), 0))
        if not part.num_rows:
            continue
        rows.append(
            (
                day.isoformat(),
                f"{_sum(part, 'records'):,}",
                *(
                    f"{value:,.0f}"
                    for value in (
                        _median(part, "latency_p50_ms"),
                        _median(part, "latency_p99_ms"),
                        pc.max(part.column("latency_max_ms")).as_py(),
                    )
                ),
            )
        )
    return ReportTable(
        title="Latency by day",
        head=("Day", "Records", "Median ms", "99 % ms", "Most ms"),
        rows=tuple(rows),
        note="From the sender's clock to the first relay; percentiles of the day's median minute.",
    )


def _top(
    title: str, rows: pa.Table, names: tuple[str, ...], sums: tuple[tuple[str, str], ...]
) -> ReportTable:
    grouped = rows.group_by(list(names)).aggregate([(column, "sum") for column, _ in sums])
    ordered = grouped.sort_by([(f"{sums[0][0]}_sum", "descending"), (names[0], "ascending")])
    cells = []
    for row in ordered.slice(0, TOP).to_pylist():
        shown = row[names[-1]] or row[names[0]]
        amounts = [row[f"{column}_sum"] or 0 for column, _ in sums]
        cells.append(
            (
                shown.hex()[:40],
                *(
                    size_text(amount) if column == "blob_bytes" else f"{amount:,}"
                    for (column, _), amount in zip(sums, amounts, strict=True)
                ),
            )
        )
    return ReportTable(
        title=title,
        head=("Lane" if names[-1] == "namespace_id" else "Sender address", *(n for _, n in sums)),
        rows=tuple(cells),
        note=f"{grouped.num_rows:,} in all." if grouped.num_rows > TOP else "",
    )


def _forecast(folder: ArchiveFolder, namespaces: pa.Table, now_ms: int) -> ReportTable:
    """Return what will be past its class in some days, when nothing new comes."""
    key = [*NAMESPACES.key]
    classes = table_rows(folder, MESSAGES, [*key, "retention"])
    longest = classes.group_by(key).aggregate([("retention", "max")])
    summaries = namespaces.join(longest.rename_columns({"retention_max": "retention"}), key)
    sums = [("records", "sum"), ("blob_bytes", "sum")]
    held = summaries.group_by(["date", "retention"]).aggregate(sums).to_pylist()
    today = datetime.fromtimestamp(now_ms / 1000, UTC).date()
    rows = []
    for days in FORECAST_DAYS:
        gone = [row for row in held if _past(row, today + timedelta(days=days))]
        rows.append(
            (
                "1 day" if days == 1 else f"{days} days",
                f"{sum(row['records_sum'] for row in gone):,}",
                size_text(sum(row["blob_bytes_sum"] for row in gone)),
            )
        )
    return ReportTable(
        title="Retention forecast",
        head=("Within", "Records past their retention class", "Payload"),
        rows=tuple(rows),
        note="By the default periods: Standard 30 days, Archive 365, Permanent for ever. "
        "A lane's day counts by its longest class. Only `archive retain` deletes.",
    )


def _past(row: dict[str, Any], day: date) -> bool:
    kept = KEEP_DAYS[RetentionClass.STANDARD if row["retention"] is None else row["retention"]]
    return kept is not None and row["date"] < day - timedelta(days=kept)


def _lines(minutes: pa.Table) -> tuple[Series, ...]:
    """Return the throughput up to the newest minute, which is not whole and would seem a fall."""
    if minutes.num_rows < 3:
        return ()
    begin, end = (pc.min(minutes["minute"]).as_py(), pc.max(minutes["minute"]).as_py())
    minutes = minutes.filter(pc.less(minutes["minute"], end))
    step = max(1, -(-(end - begin) // 60_000 // POINTS_MAX)) * 60_000
    sums: dict[int, int] = {}
    for minute, count in zip(
        minutes["minute"].to_pylist(), minutes["records"].to_pylist(), strict=True
    ):
        place = (minute - begin) // step
        sums[place] = sums.get(place, 0) + count
    lengths = {place: min(step, end - begin - place * step) for place in range(POINTS_MAX)}
    points = tuple(
        (place * step / 1000, sums.get(place, 0) / (length / 1000))
        for place, length in lengths.items()
        if length > 0
    )
    return (Series(name="archived", points=points),)


def _read(folder: ArchiveFolder, table: Table, packs: _Packs) -> pa.Table:
    """Return a derived table; if no run has counted its records yet, they are counted here."""
    stored = {field.name for field in open_table(folder, table).schema().fields}
    rows = table_rows(folder, table, [x for x in table.names if x in stored and x not in _STATE])
    if "records" in stored:
        if not rows["records"].null_count:
            return rows
        rows = rows.drop_columns("records")
    key = ["minute"] if table is MINUTES else [*table.key]  # a minute's day is not its messages'
    further = packs().group_by(key).aggregate([("records", "sum")])
    rows = rows.join(further, key, use_threads=False)
    return rows.append_column("records", pc.add(rows["messages"], rows["records_sum"].fill_null(0)))


def _sum(rows: pa.Table, column: str) -> int:
    return int(pc.sum(rows.column(column)).as_py() or 0)


def _median(rows: pa.Table, column: str) -> float:
    return float(pc.quantile(rows.column(column), 0.5)[0].as_py())


def _span_note(namespaces: pa.Table) -> str:
    if not namespaces.num_rows:
        return ""
    days = pc.min_max(namespaces.column("date")).as_py()
    first, last = days["min"], days["max"]
    return f"{first}" if first == last else f"{first} to {last}"


def _percent(part: int, whole: int) -> str:
    return f"{100 * part / whole:.2f} %" if whole else "–"
