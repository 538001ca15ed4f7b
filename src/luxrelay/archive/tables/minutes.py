"""Updates the derived table ``minutes``: what the relays received in each minute."""

from collections import Counter
from collections.abc import Iterable
from datetime import date, timedelta
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES, MINUTES, REJECTS
from luxrelay.archive.tables.commits import Run, change_rows, grouped, read_table
from luxrelay.archive.tables.delta import few_rows, open_table, table_rows
from luxrelay.archive.tables.record_counts import with_records
from luxrelay.spark.rows.schema import MAX_I64, MS_PER_DAY

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_RANGES_MAX: Final = 64
"""Ranges of time in one condition."""
_MS_PER_MINUTE: Final = 60_000
_PERCENTILES: Final = (0.5, 0.95, 0.99)
_SUMMED: Final = ("copies", "blob_len", "latency_ms", "records")

_Sums = list[tuple[Any, ...]]
"""Each minute with its messages, copies, rejects, bytes, percentiles, top latency and records."""


def whole_minutes(times: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return few ranges of whole minutes, ms with both ends, that cover some ranges of time."""
    ranges: list[tuple[int, int]] = []
    for low, high in sorted(times):
        first = low - low % _MS_PER_MINUTE
        last = high - high % _MS_PER_MINUTE + _MS_PER_MINUTE - 1
        if ranges and (first <= ranges[-1][1] + 1 or len(ranges) == _RANGES_MAX):
            first, reached = ranges.pop()
            last = max(last, reached)
        ranges.append((first, last))
    return ranges


def settle_minutes(run: Run, received: list[tuple[int, int]] | None) -> None:
    """Write the minutes in which changed rows were received; percentiles cannot be added up."""
    ranges = [(0, MAX_I64)] if received is None else whole_minutes(received)
    if not ranges:
        return
    if (sums := _by_driver(run, ranges)) is None:
        sums = _by_spark(run, ranges)
    after = []
    for at, messages, copies, rejected, size, points, most, records in sums:
        values = (
            date(1970, 1, 1) + timedelta(days=at // MS_PER_DAY), at, messages, copies, rejected,
            size, *(points or [None] * 3), most, (copies - messages) / (copies or 1),
            rejected / (copies + rejected), records,
        )  # fmt: skip
        after.append(dict(zip(MINUTES.names, values, strict=True)))
    before = table_rows(run.folder, MINUTES, MINUTES.names, _within("minute", ranges)).to_pylist()
    change_rows(run, MINUTES, before, after)


def _within(name: str, ranges: list[tuple[int, int]]) -> pc.Expression:
    return reduce(or_, ((pc.field(name) >= low) & (pc.field(name) <= high) for low, high in ranges))


def _by_driver(run: Run, ranges: list[tuple[int, int]]) -> _Sums | None:
    within = _within("received_at", ranges)
    good = few_rows(run.folder, MESSAGES, ["received_at", *_SUMMED], within)
    if good is None or good["records"].null_count:
        return None
    if (bad := few_rows(run.folder, REJECTS, ["received_at"], within)) is None:
        return None
    rejected, sums = Counter(minutes_of(bad).to_pylist()), _Sums()
    minutes = good.append_column("minute", minutes_of(good)).group_by("minute", use_threads=False)
    for row in minutes.aggregate([(name, "list") for name in _SUMMED]).to_pylist():
        at = row["minute"]
        copies, sizes, latencies, records = (row[f"{name}_list"] for name in _SUMMED)
        points = np.quantile(latencies, _PERCENTILES, method="inverted_cdf").tolist()
        counts = len(copies), sum(copies), rejected.pop(at, 0), sum(sizes)
        sums.append((at, *counts, points, max(latencies), sum(records)))
    return [*sums, *((at, 0, 0, count, 0, None, None, 0) for at, count in rejected.items())]


def minutes_of(rows: pa.Table) -> pa.ChunkedArray:
    """Return the start of the minute in which each row was received, ms."""
    return pc.multiply(pc.divide(rows["received_at"], _MS_PER_MINUTE), _MS_PER_MINUTE)


def _by_spark(run: Run, ranges: list[tuple[int, int]]) -> _Sums:
    within = " OR ".join(f"received_at BETWEEN {low} AND {high}" for low, high in ranges)
    good = read_table(run.spark, run.folder, MESSAGES).where(within)
    sums = _sums_of(run, good, within)
    if any(records is None for *_, records in sums):  # rare, so the first job scans only once
        return _sums_of(run, with_records(good, ("received_at", *_SUMMED)), within)
    return sums


def _sums_of(run: Run, good: DataFrame, within: str) -> _Sums:
    minute = f"received_at - received_at % {_MS_PER_MINUTE} AS minute"
    rows = good.selectExpr(minute, "1 AS good", *_SUMMED)
    if open_table(run.folder, REJECTS).file_uris():
        bad = read_table(run.spark, run.folder, REJECTS).where(within)
        rows = rows.union(bad.selectExpr(minute, "0", "0", "0", "NULL", "0"))
    sums = (
        "sum(good)", "sum(copies)", "sum(1 - good)", "sum(blob_len)",
        f"percentile_approx(latency_ms, array{_PERCENTILES}, 10000)", "max(latency_ms)",
        "if(every(records IS NOT NULL), sum(records), NULL)",
    )  # fmt: skip
    return grouped(rows, ["minute"], sums)
