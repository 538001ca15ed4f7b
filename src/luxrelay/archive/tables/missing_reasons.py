"""Reasons of missing sequences: rejected rows and Ephemeral ranges.

Theory of operation
-------------------
*Decides* which sequences have rejected rows, and which ranges ``passed`` names.
A message of the class Ephemeral, or of an erased sender, is checked and then passed over; its
sequence is kept, so that it does not look like a loss. So is its time, or the range would also
excuse the loss of another message with that sequence, as after a lane has begun again.
*Does not know* Spark and relays: delta-rs reads the two tables, a few thousand rows at a time. Of a
row in ``rejects`` the bytes of its header say which sequence it was served for: a relay's rows are
taken for the range they were asked for alone.
*Bounds*: the codes of each range asked for, and merged ranges.
*What else to change when you change this*: `account`, `completeness`.

Source: decisions P25, J2, J8.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.schema import PASSED, REJECTS
from luxrelay.archive.tables.delta import is_in, rows_of, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import constants as c
from luxrelay.bus.seals.erased import DatedErasure, DatedErasures
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span, beside, joined

_SEQ_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class PassedRow:
    """One row of the table ``passed``."""

    namespace_id: bytes
    """20 bytes."""
    first: int
    """Lowest sequence."""
    last: int
    """Highest sequence."""
    ingested_at: int
    """When its batch was written, ms; of merged rows the latest."""
    oldest_ms: int | None = None
    newest_ms: int | None = None
    """Both are None in a row of 0.7.0."""

    @property
    def span(self) -> Span:
        """Its sequences."""
        return Span(self.namespace_id, self.first, self.last)

    @property
    def times(self) -> tuple[int, int]:
        """The timestamps between which its messages are dated; both count."""
        if self.oldest_ms is None or self.newest_ms is None:
            return 0, self.ingested_at + SKEW_MS
        return self.oldest_ms, self.newest_ms


def merged(rows: Iterable[PassedRow], restarts: Mapping[bytes, Sequence[int]]) -> list[PassedRow]:
    """Return the same sequences in fewer rows, none of which spans a restart of its lane."""

    def numbering(row: PassedRow) -> tuple[bytes, int]:
        return row.namespace_id, bisect_left(restarts.get(row.namespace_id, ()), row.times[1])

    found: list[PassedRow] = []
    for row in sorted(rows, key=lambda x: (numbering(x), x.times[0], x.first)):
        if found and numbering(before := found[-1]) == numbering(row) and _continues(before, row):
            found[-1] = PassedRow(
                row.namespace_id,
                min(before.first, row.first),
                max(before.last, row.last),
                max(before.ingested_at, row.ingested_at),
                before.times[0],
                max(before.times[1], row.times[1]),
            )
        else:
            found.append(row)
    return found


def _continues(before: PassedRow, row: PassedRow) -> bool:
    # A much later row with the same sequences may be of a restart that the archive has not seen.
    touches = row.first <= before.last + 1 and before.first <= row.last + 1
    return row.first == before.last + 1 or (touches and row.times[0] <= before.times[1] + SKEW_MS)


def passed_rows(folder: ArchiveFolder, names: Collection[bytes] | None = None) -> list[PassedRow]:
    """Return the rows of the table ``passed`` as they are; none in an archive without it."""
    return [PassedRow(**row) for row in rows_of(folder, PASSED, names)]


def passed_by_time(rows: Iterable[PassedRow]) -> DatedErasures:
    """Return what was passed over, for questions about messages whose times are known."""
    return DatedErasures(DatedErasure(*row.span, *row.times) for row in rows)


def passed_spans(
    folder: ArchiveFolder,
    names: Collection[bytes] | None = None,
    restarts: Mapping[bytes, Sequence[int]] | None = None,
) -> list[Span]:
    """Return what was read and passed over, as ranges that do not touch.

    With the ``restarts`` of lanes, only what is dated after the latest.
    """
    latest = {name: max(times, default=-1) for name, times in (restarts or {}).items()}
    rows = passed_rows(folder, names)
    return joined(x.span for x in rows if x.times[1] > latest.get(x.namespace_id, -1))


def without_known(folder: ArchiveFolder, rows: Sequence[PassedRow]) -> list[PassedRow]:
    """Return the parts of some rows that the table ``passed`` does not have for their times."""
    # One sweep by sequence, in which a row meets only those that overlap it.
    known = sorted(
        passed_rows(folder, {row.namespace_id for row in rows}), key=_start, reverse=True
    )
    near: list[PassedRow] = []
    found: list[PassedRow] = []
    for row in sorted(rows, key=_start):
        while known and _start(known[-1]) <= (row.namespace_id, row.last):
            near.append(known.pop())
        near = [x for x in near if (x.namespace_id, x.last) >= _start(row)]
        oldest_ms, newest_ms = row.times
        covering = (x.span for x in near if x.times[0] <= oldest_ms and newest_ms <= x.times[1])
        new = [replace(row, first=x.first, last=x.last) for x in beside([row.span], covering)]
        near += new
        found += new
    return found


def _start(row: PassedRow) -> tuple[bytes, int]:
    return row.namespace_id, row.first


def rejected_spans(folder: ArchiveFolder, names: Collection[bytes]) -> dict[str, list[Span]]:
    """Return the sequences of some namespaces for which each relay has served a rejected row.

    Raises:
        ArchiveError: the table cannot be read.

    """
    found: dict[str, list[Span]] = {}
    for name, seq, _, relay in _rejected(folder, names):
        found.setdefault(relay, []).append(Span(name, seq, seq))
    return {relay: joined(spans) for relay, spans in found.items()}


def rejected_codes(folder: ArchiveFolder, spans: Sequence[Span]) -> dict[Span, tuple[int, ...]]:
    """Return by which codes rows of each range were rejected; ranges without any are left out.

    Args:
        folder: The archive.
        spans: Ranges that do not overlap.

    Raises:
        ArchiveError: the table cannot be read.

    """
    if not spans:
        return {}
    places: dict[bytes, list[Span]] = {}
    for span in sorted(spans):
        places.setdefault(span.namespace, []).append(span)
    codes: dict[Span, set[int]] = {}
    for name, seq, code, _ in _rejected(folder, places):
        held = places.get(name, [])
        at = bisect_right(held, seq, key=lambda span: span.first)
        if at and seq <= held[at - 1].last:
            codes.setdefault(held[at - 1], set()).add(code)
    return {span: tuple(sorted(found)) for span, found in codes.items()}


def _rejected(
    folder: ArchiveFolder, wanted: Collection[bytes]
) -> Iterator[tuple[bytes, int, int, str]]:
    """Yield namespace, sequence, code and relay of rejected rows whose bytes name a sequence."""
    if not wanted or not folder.has_table(REJECTS):
        return
    columns, condition = (
        ("header", "namespace", "code", "relay"),
        is_in(REJECTS, "namespace", wanted),
    )
    for batch in table_batches(folder, REJECTS, columns, condition):
        headers, *others = batch.columns
        seqs = pc.binary_slice(headers, c.OFFSET_SEQ, c.OFFSET_SEQ + _SEQ_BYTES)
        rows = set(zip(*(each.to_pylist() for each in (seqs, *others)), strict=True))
        for seq, name, code, relay in rows:
            number = int.from_bytes(seq, "big")
            if name is not None and len(seq) == _SEQ_BYTES and 0 < number <= MAX_I64:
                yield name, number, code, relay
