"""Joins the copies of a message: those in one batch, and those of a row that ``messages`` has."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.commits import Txn, append, inserting, merge, on_days, read_table
from luxrelay.archive.tables.delta import is_append_only
from luxrelay.archive.tables.fence import under_lease
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.spark.rows.schema import RECORD_COLUMNS
from luxrelay.spark.source.offsets import Span, described, joined

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_SERVED_BY: Final = "array_distinct(flatten(collect_list(relays)))"
_JOINED: Final = {
    "received_at": "min(received_at)",
    "latency_ms": "min(latency_ms)",
    "expires_at": "max(expires_at)",
    "relays": f"array_sort({_SERVED_BY})",
    "copies": f"size({_SERVED_BY})",
}
_RELAYS: Final = "array_sort(array_union(t.relays, s.relays))"
_OMITTED: Final = "coalesce(array_size({0}omitted), 2147483647)"
_FILLS: Final = (
    "(t.blob IS NULL AND"
    f" (s.blob IS NOT NULL OR {_OMITTED.format('s.')} < {_OMITTED.format('t.')}))"
)
_KNOWN: Final = {
    "relays": _RELAYS,
    "copies": f"size({_RELAYS})",
    **{name: f"if({_FILLS}, s.{name}, t.{name})" for name in ("blob", *RECORD_COLUMNS)},
    # A sidecar belongs to the header that refers to it, and to no other copy:
    # a literal signature does not cover the reference.
    "sidecar": "if(t.digest = s.digest, coalesce(t.sidecar, s.sidecar), t.sidecar)",
    "received_at": "least(t.received_at, s.received_at)",
    "latency_ms": "least(t.latency_ms, s.latency_ms)",
    "expires_at": "greatest(t.expires_at, s.expires_at)",
}
_BRINGS_MORE: Final = f"size(array_except(s.relays, t.relays)) > 0 OR {_FILLS}"


def without_copies(rows: DataFrame) -> DataFrame:
    """Return one row for each content id: its earliest copy, and the relays that had one.

    Each task has joined its own copies by the same rule (`finished_rows`), but segment files
    may overlap.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415  # heavy; a session is here

    own = [name for name in MESSAGES.names if name not in {"content_id", *_JOINED}]
    order = f"struct(blob IS NULL, {_OMITTED.format('')}, sidecar IS NULL, received_at, digest)"
    grouped = rows.groupBy("content_id").agg(
        f.expr(f"min_by(struct({', '.join(own)}), {order}) AS kept"),
        *(f.expr(f"{value} AS {name}") for name, value in _JOINED.items()),
    )
    rows = grouped.selectExpr(*(f"kept.{name}" if name in own else name for name in MESSAGES.names))
    # Relays serve in this order, which lets readers skip; the shuffle has lost it.
    return rows.sortWithinPartitions("date", *MESSAGES.cluster_by)


def merge_messages(
    rows: DataFrame, folder: ArchiveFolder, txn: Txn, unfilled: Callable[[list[Span]], None]
) -> int:
    """Commit messages that the table may know; return how many they are.

    Args:
        rows: What `without_copies` returned.
        folder: The archive, held for writing.
        txn: Noted in the log.
        unfilled: Called before the commit with the payloads that the table cannot take.

    """
    rows = rows.persist()  # several actions follow, and each would read the relays again
    try:
        sums = ("count(*)", "min(seq)", "max(seq)", "collect_set(date)")
        ((count, low, high, days),) = rows.selectExpr(*sums).collect()
        if not count:
            append(rows, folder, MESSAGES, txn)
            return 0
        within = [f"t.seq BETWEEN {low} AND {high}", on_days(days, "t.date")]
        known = read_table(rows.sparkSession, folder, MESSAGES).alias("t")
        both = known.where(" AND ".join(within)).join(rows.alias("s"), "content_id")
        clauses = f"WHEN NOT MATCHED THEN {inserting(MESSAGES)}"
        if is_append_only(folder):
            slots = both.where(_FILLS).select("t.namespace_id", "t.seq").collect()
            if bare := joined(Span(bytes(name), seq, seq) for name, seq in slots):
                logging.getLogger("luxrelay.archive").warning(
                    "messages has delta.appendOnly and cannot take the payloads of %s",
                    described(bare),
                )
                unfilled(bare)
        elif not both.where(_BRINGS_MORE).isEmpty():
            # Only then: a merge that may update writes its new rows to the change feed as well.
            values = ", ".join(f"{name} = {value}" for name, value in _KNOWN.items())
            clauses = f"WHEN MATCHED AND ({_BRINGS_MORE}) THEN UPDATE SET {values} {clauses}"
        merge(under_lease(rows, folder), folder, MESSAGES, within, clauses, txn=txn)
    finally:
        rows.unpersist()
    return int(count)
