"""The records that a task's packs lack, because relays serve excerpts of them.

An excerpt proves the records that it has, but not that the others were erased. So the task reads
that sequence at the other relays too, and delivers each record that any of them has.
"""

import logging
from collections.abc import Iterator, Mapping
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


class _Pack(NamedTuple):
    lane: bytes
    seq: int
    is_owed: bool
    lacking: set[int]


@dataclass(slots=True)
class ErasedRecords:
    """What no copy has shown so far; it holds a set of indexes for each such pack."""

    is_strict: bool
    """An erased record is a loss, as an erased message is."""
    since_ms: Mapping[bytes, int]
    """By lane: the plan accounts for the erased records of the packs that are dated up to here."""
    topics: Mapping[bytes, str]
    """Names by lane."""
    _packs: dict[bytes, _Pack] = field(default_factory=dict)

    def note(self, delivered: pa.RecordBatch) -> None:
        """Remember what the first copies of some messages lack."""
        if delivered["omitted"].null_count == len(delivered):
            return
        for row in delivered.select(_COLUMNS).filter(delivered["omitted"].is_valid()).to_pylist():
            is_owed = row["timestamp"] > self.since_ms.get(row["namespace"], 0)
            pack = _Pack(row["namespace"], row["seq"], is_owed, set(row["omitted"]))
            self._packs[row["content_id"]] = pack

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
        for lane, seq, is_owed, lacking in (x for x in self._packs.values() if x.lacking):
            indexes = ", ".join(map(str, sorted(lacking)[:_INDEXES_SHOWN]))
            indexes += ", …" if len(lacking) > _INDEXES_SHOWN else ""
            what = f"{len(lacking)} records of sequence {seq}, with the indexes {indexes},"
            where = f"namespace {lane_text(lane, self.topics)}"
            if self.is_strict and is_owed:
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
