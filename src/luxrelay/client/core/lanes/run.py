"""`Run`: consecutive records of a lane that are in no message yet."""

from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import pack_head

ROW_BYTES: Final = 96
"""The memory of a waiting record besides its content, so that empty ones count too."""


def row_bytes(row: Row) -> int:
    """Return the memory of a waiting record."""
    return len(row[0]) + len(row[1]) + ROW_BYTES


@dataclass(frozen=True, slots=True)
class DelayedRow:
    """A record with a delay; only those with the same one can share a pack."""

    row: Row
    delay_ms: int

    def __len__(self) -> int:
        """Return its bytes."""
        return sum(map(len, self.row))


type Sendable = bytes | Row | DelayedRow
"""What ``send`` queues: the blob of a message that stays plain, or a record."""


@dataclass(slots=True)
class Run:
    """In columns, as a pack has them."""

    payloads: list[bytes]
    cells: list[bytes] | None = None
    """None while no record has one."""
    delay_ms: int = 0

    @classmethod
    def of_rows(cls, rows: Sequence[Row], delay_ms: int = 0) -> Run:
        """Return the run of some records."""
        cells = list(map(itemgetter(1), rows))
        return cls(list(map(itemgetter(0), rows)), cells if any(cells) else None, delay_ms)

    @classmethod
    def of_pack(cls, blob: bytes) -> Run | None:
        """Return the records of a pack; None for any other blob."""
        if (head := pack_head(blob)) is None or (columns := head.columns(blob)) is None:
            return None
        payloads, cells = columns
        return cls(list(payloads), list(cells) if cells else None, head.envelope.delay_ms)

    def __len__(self) -> int:
        return len(self.payloads)

    @property
    def content_bytes(self) -> int:
        """The size of its payloads and cells."""
        return sum(map(len, self.payloads)) + sum(map(len, self.cells or ()))

    def columns(self, first: int, end: int) -> Columns:
        """Return some of its records."""
        return self.payloads[first:end], self.cells[first:end] if self.cells else None

    def extend(self, later: Run) -> None:
        """Append the records of a run with the same delay."""
        if later.cells or self.cells:
            self.cells = self.cells or [b""] * len(self)
            self.cells += later.cells or [b""] * len(later)
        self.payloads += later.payloads

    def take(self, count: int) -> Run:
        """Remove the first records, and return them."""
        taken = Run(self.payloads[:count], self.cells and self.cells[:count], self.delay_ms)
        del self.payloads[:count]
        if self.cells:
            del self.cells[:count]
        return taken
