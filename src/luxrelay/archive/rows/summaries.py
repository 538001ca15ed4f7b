"""The summary of one namespace on one day, which grows by appending. Pure.

A row of ``namespaces`` holds all that the next messages need: sums, the sequences held, sums by
sender, and the peaks of the day's Merkle tree. So a run reads the new messages only, however many
the day has. ``senders`` and ``roots`` are functions of these rows.

Source: LP-6440; decision J11.

Does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import date
from itertools import groupby, islice
from typing import Any, Final

import pyarrow as pa

from luxrelay.archive.rows.proofs import GrowingTree
from luxrelay.archive.rows.schema import NAMESPACES
from luxrelay.spark.rows.schema import Column, ColumnKind, Row
from luxrelay.spark.source.offsets import Span

FOLDED: Final = (
    "date", "namespace_id", "seq", "content_id", "sender_pub_key", "sender_address", "timestamp",
    "blob_len", "copies", "records",
)  # fmt: skip
"""The columns of ``messages`` that `Fold` takes; rows come in order of the first four."""
SUMMARY: Final = replace(
    NAMESPACES,
    columns=(*NAMESPACES.columns, Column("contested", ColumnKind.LONGS, "sequences met twice")),
)
"""The schema of a summary."""
_EPOCH: Final = date(1970, 1, 1)
_BATCH_ROWS: Final = 1_024
_EMPTY: Final[Row] = {
    "messages": 0, "peaks": b"", "held": [], "by_sender": [], "records_by_sender": [], "copies": 0,
}  # fmt: skip

DayKey = tuple[date, bytes]
"""Day and namespace."""


@dataclass(frozen=True, slots=True)
class Fold:
    """Messages in, summaries out; travels to executors and holds one summary at a time."""

    before: Mapping[DayKey, Row]
    """The summaries to extend; new messages lie above their ``last_seq``."""

    def __call__(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield rows of ``SUMMARY``, one for each day and namespace."""
        rows = (
            row
            for batch in batches
            for row in zip(*(batch.column(name).to_pylist() for name in FOLDED), strict=True)
        )
        days = groupby(rows, key=lambda row: (row[0], row[1]))
        made = (_summary(key, self.before.get(key), messages) for key, messages in days)
        while some := list(islice(made, _BATCH_ROWS)):
            yield pa.RecordBatch.from_pylist(some, schema=SUMMARY.arrow())


def _summary(key: DayKey, before: Row | None, messages: Iterable[tuple[Any, ...]]) -> Row:
    old = before or _EMPTY
    tree, copies = GrowingTree(old["messages"], old["peaks"]), old["copies"]
    held = [dict(each) for each in old["held"]]
    senders = {each["sender_pub_key"]: each for each in _sums_in(old)}
    contested: set[int] = set()
    for _, _, seq, content_id, sender, address, timestamp, blob_len, served, records in messages:
        tree.append(seq, content_id)
        copies += served
        if not held or seq > held[-1]["last"] + 1:
            held.append({"first": seq, "last": seq})
        elif seq == held[-1]["last"]:
            contested.add(seq)
        else:
            held[-1]["last"] = seq
        one = {
            "sender_pub_key": sender, "sender_address": address, "messages": 1,
            "blob_bytes": blob_len, "first_at": timestamp, "last_at": timestamp, "records": records,
        }  # fmt: skip
        _count(senders, one)
    by_sender = [senders[name] for name in sorted(senders)]
    # Beside the other sums, since the type of a stored column cannot change.
    records_by_sender = [each.pop("records") for each in by_sender]
    return {
        "date": key[0],
        "namespace_id": key[1],
        "messages": tree.count,
        "slots": sum(each["last"] - each["first"] + 1 for each in held),
        "senders": len(senders),
        "first_seq": held[0]["first"],
        "last_seq": held[-1]["last"],
        "blob_bytes": sum(each["blob_bytes"] for each in senders.values()),
        "copies": copies,
        "held": held,
        "by_sender": by_sender,
        "peaks": tree.peaks,
        "records": sum(records_by_sender),
        "records_by_sender": records_by_sender,
        "contested": sorted(contested),
    }


def _sums_in(summary: Row) -> list[Row]:
    """Return copies of the sums of a summary's senders, with their records."""
    pairs = zip(summary["by_sender"], summary["records_by_sender"], strict=True)
    return [sums | {"records": records} for sums, records in pairs]


def _count(senders: dict[bytes, Row], more: Row) -> Row:
    """Add sums to those of their sender, and return these."""
    sums = senders.setdefault(more["sender_pub_key"], more)
    if sums is not more:
        sums["messages"] += more["messages"]
        sums["records"] += more["records"]
        sums["blob_bytes"] += more["blob_bytes"]
        sums["first_at"] = min(sums["first_at"], more["first_at"])
        sums["last_at"] = max(sums["last_at"], more["last_at"])
    return sums


def senders_of(summaries: Iterable[Row]) -> list[Row]:
    """Return the rows of ``senders`` from all summaries of some days."""
    days: dict[date, dict[bytes, Row]] = {}
    for summary in summaries:
        senders = days.setdefault(summary["date"], {})
        for each in _sums_in(summary):
            _count(senders, each | {"date": summary["date"], "namespaces": 0})["namespaces"] += 1
    return [row for senders in days.values() for row in senders.values()]


def roots_of(summaries: Iterable[Row]) -> list[Row]:
    """Return the rows of ``roots``."""
    rows = []
    for each in summaries:
        day, name, count = each["date"], each["namespace_id"], each["messages"]
        root = GrowingTree(count, each["peaks"]).root(name, (day - _EPOCH).days)
        rows.append({"date": day, "namespace_id": name, "messages": count, "root": root})
    return rows


def held_spans(summaries: Iterable[Row]) -> list[Span]:
    """Return the sequences that some summaries hold, in order; those of two days may overlap."""
    return sorted(
        Span(each["namespace_id"], part["first"], part["last"])
        for each in summaries
        for part in each["held"]
    )


def overlaps(held: Iterable[Span]) -> list[Span]:
    """Return what several of `held_spans` hold."""
    found = []
    for name, spans in groupby(held, key=lambda span: span.namespace):
        reached = 0
        for span in spans:
            if span.first <= reached:
                found.append(Span(name, span.first, min(span.last, reached)))
            reached = max(reached, span.last)
    return found
