"""`PendingRecords`: consecutive records of a lane that are in no message yet."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from luxrelay.bus.records.body import Columns, record_sizes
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
class PendingRecords:
    """Consecutive records that wait for a message, in columns as a pack has them."""

    payloads: list[bytes]
    cells: list[bytes] | None = None
    """None while no record has one."""
    delay_ms: int = 0
    sizes: list[int] = field(default_factory=list)
    """The `record_sizes`. They are measured once, since that has to fetch each record's memory."""

    def __post_init__(self) -> None:
        self.sizes = self.sizes or list(record_sizes((self.payloads, self.cells)))

    @classmethod
    def of_rows(cls, rows: Sequence[Row], delay_ms: int = 0) -> PendingRecords:
        """Return pending records that have these rows."""
        cells = list(map(itemgetter(1), rows))
        return cls(list(map(itemgetter(0), rows)), cells if any(cells) else None, delay_ms)

    @classmethod
    def of_pack(cls, blob: bytes) -> PendingRecords | None:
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
        return sum(self.sizes)

    @property
    def first_row(self) -> Row:
        """Its first record."""
        return self.payloads[0], self.cells[0] if self.cells else b""

    def fitting(self, count_max: int, bytes_max: int, overhead_bytes: int) -> int:
        """Return how many of its first records are within both limits; one at least."""
        count = max(1, min(count_max, len(self)))
        while count > 1 and sum(self.sizes[:count]) + overhead_bytes * count > bytes_max:
            count //= 2
        return count

    def columns(self, first: int, end: int) -> Columns:
        """Return some of its records."""
        return self.payloads[first:end], self.cells[first:end] if self.cells else None

    def extend(self, later: PendingRecords) -> None:
        """Append later records with the same delay, which must not be used any more."""
        if later.cells or self.cells:
            self.cells = _joined(self.cells or [b""] * len(self), later.cells or [b""] * len(later))
        self.payloads = _joined(self.payloads, later.payloads)
        self.sizes = _joined(self.sizes, later.sizes)

    def take(self, count: int) -> PendingRecords:
        """Remove the first records, and return them."""
        cells = self.cells and self.cells[:count]
        taken = PendingRecords(self.payloads[:count], cells, self.delay_ms, self.sizes[:count])
        self.drop(count)
        return taken

    def drop(self, count: int) -> None:
        """Remove the first records."""
        del self.payloads[:count], self.sizes[:count]
        if self.cells:
            del self.cells[:count]


def _joined[Item](first: list[Item], second: list[Item]) -> list[Item]:
    """Join two lists in the longer one, since each item that is copied is fetched from memory."""
    if len(first) < len(second):
        second[:0] = first
        return second
    first += second
    return first
