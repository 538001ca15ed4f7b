"""The records that a task's packs lack, because relays serve excerpts of them.

An excerpt proves the records that it has, but not that the others were erased. So the task reads
that sequence at the other relays too, and delivers each record that any of them has.
"""

import logging
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.errors import ArchiveError
from luxrelay.spark.jvm_errors import carry
from luxrelay.spark.rows.schema import EXCERPT
from luxrelay.spark.source.losses import LOSS_HINT
from luxrelay.spark.source.offsets import lane_text

_INDEXES_SHOWN: Final = 10
_COLUMNS: Final = ["content_id", "namespace", "seq", "timestamp", "omitted"]


class CutPacks(NamedTuple):
    """Consecutive packs of a lane, of which the plan accounts for this many erased records each."""

    first: int
    last: int
    records: int


class _Pack(NamedTuple):
    lane: bytes
    seq: int
    accounted: int
    lacking: set[int]


@dataclass(slots=True)
class ErasedRecords:
    """What no copy has shown so far; it holds a set of indexes for each such pack."""

    is_strict: bool
    """An erased record is a loss, as an erased message is."""
    since_ms: Mapping[bytes, int]
    """Maps each lane to a date; the plan accounts for the erased records of the packs up to it."""
    topics: Mapping[bytes, str]
    """Names by lane."""
    cut: Mapping[bytes, Sequence[CutPacks]] = field(default_factory=dict)
    """Maps each lane to what the plan accounts for of later packs, ascending."""
    _packs: dict[bytes, _Pack] = field(default_factory=dict)

    def note(self, delivered: pa.RecordBatch) -> None:
        """Remember what the first copies of some messages lack."""
        if delivered["omitted"].null_count == len(delivered):
            return
        for row in delivered.select(_COLUMNS).filter(delivered["omitted"].is_valid()).to_pylist():
            lane, seq = row["namespace"], row["seq"]
            is_old = row["timestamp"] <= self.since_ms.get(lane, 0)
            accounted = RECORDS_MAX if is_old else self._accounted(lane, seq)
            pack = _Pack(lane, seq, accounted, set(row["omitted"]))
            self._packs[row["content_id"]] = pack

    def _accounted(self, lane: bytes, seq: int) -> int:
        ranges = self.cut.get(lane, ())
        place = bisect_right(ranges, seq, key=lambda each: each.first) - 1
        return ranges[place].records if place >= 0 and seq <= ranges[place].last else 0

    def found_in(self, copies: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Yield the copies that have lacking records, each with all others marked as omitted."""
        if not self._packs:
            return
        ids, place = copies["content_id"], copies.schema.get_field_index("omitted")
        for row in pc.indices_nonzero(pc.is_in(ids, pa.array([*self._packs]))).to_pylist():
            lacking = self._packs[ids[row].as_py()].lacking
            if found := lacking.difference(copies["omitted"][row].as_py() or ()):
                lacking -= found
                others = [index for index in range(RECORDS_MAX) if index not in found]
                yield copies.slice(row, 1).set_column(place, "omitted", pa.array([others]))

    def report(self) -> None:
        """Warn of each pack that still lacks records.

        Raises:
            ArchiveError: ``archive.data_loss``: the read does not accept that.

        """
        for lane, seq, accounted, lacking in (x for x in self._packs.values() if x.lacking):
            indexes = ", ".join(map(str, sorted(lacking)[:_INDEXES_SHOWN]))
            indexes += ", …" if len(lacking) > _INDEXES_SHOWN else ""
            what = f"{len(lacking)} records of sequence {seq}, with the indexes {indexes},"
            where = f"namespace {lane_text(lane, self.topics)}"
            if self.is_strict and len(lacking) > accounted:
                what += " were deleted from the relays before they were read"
                what += f"; {len(lacking)} were erased, which passErasures accepts"
                raise ArchiveError(what, where=where, hint=LOSS_HINT, code="archive.data_loss")
            logging.getLogger("luxrelay.archive").warning(
                "source luxrelay: erased before they were read: %s of %s", what, where
            )


def report_dropped_excerpts(raw: pa.RecordBatch, *, is_strict: bool) -> None:
    """Warn that raw rows without the column ``excerpt`` lack records that were not erased.

    Raises:
        ArchiveError: ``archive.data_loss``: the read does not accept that.

    """
    if EXCERPT not in raw.schema.names or raw[EXCERPT].null_count == len(raw):
        return
    (row,) = raw.select(["namespace", "seq"]).filter(raw[EXCERPT].is_valid())[:1].to_pylist()
    error = ArchiveError(
        f"the pack of sequence {row['seq']} is partly erased, and the rows have no column for its"
        " other records",
        where=f"namespace {lane_text(row['namespace'] or b'', {})}",
        hint="give rows=records or excerptColumn=true, or skip them: failOnDataLoss=false",
        code="archive.data_loss",
    )
    if is_strict:
        raise carry(error)
    logging.getLogger("luxrelay.archive").warning("source luxrelay: %s", error)
