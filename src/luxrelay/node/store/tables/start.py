"""`TableStart`: from which date on the tables of a topic take records, at all relays. No I/O.

Theory of operation
-------------------
A log that has lost a deletion may still have the deleted value, or get it back from a peer. So a
table takes no record that is dated before the newest message which its log had lost when it began.
*The oldest table decides*, because it has seen all that a younger one's log has lost since. Relays
tell each other their starts when they compare tables, so files and patterns need no signed date.
*Its relay may have been away or wiped*, and know of no loss. So at first it also takes each peer's
word for what that has lost. Later words do not count: they would take values out of a table in use.
"""

from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus.changes.change import TIME_MAX_MS
from luxrelay.bus.tables.keyed import AHEAD_MS

HEARING_MS: Final = 600_000
"""For how long a new table takes its peers' word for their losses."""
_ROW: Final = Struct(">QQQ")


class TableStart(NamedTuple):
    """Unix milliseconds. A table without one, as that of 0.9.0, is the oldest and takes all."""

    begun_ms: int = 0
    """When the oldest known table of the topic began."""
    after_ms: int = 0
    """Records that are dated up to this do not enter."""
    lost_ms: int = 0
    """The newest date that this relay's log had lost when its own table began."""

    @classmethod
    def at(cls, now_ms: int, lost_ms: int) -> TableStart:
        """Return that of a table which begins now."""
        # A message that is on its way now has an earlier date, and must enter.
        return cls(now_ms, max(0, min(lost_ms, now_ms - AHEAD_MS)), lost_ms)

    def with_loss(self, lost_ms: int) -> TableStart:
        """Return it with a peer's loss; one after the beginning has reached this table too."""
        if lost_ms > self.begun_ms:
            return self
        after_ms = TableStart.at(self.begun_ms, lost_ms).after_ms
        return self._replace(after_ms=max(self.after_ms, after_ms))

    def merged(self, other: TableStart, *, is_believed: bool) -> TableStart:
        """Return the start of the older table; one that is not believed takes no record away."""
        oldest = min(self, other, key=lambda each: (each.begun_ms, -each.after_ms))
        if oldest.after_ms > self.after_ms and not is_believed:
            return self
        return oldest._replace(lost_ms=self.lost_ms)

    def encode(self) -> bytes:
        """Return the value of its row."""
        return _ROW.pack(*self)

    @classmethod
    def decode(cls, value: bytes | None) -> TableStart:
        """Undo `encode`; a missing or damaged row keeps every record."""
        return cls(*_ROW.unpack(value)) if value and len(value) == _ROW.size else cls()

    def to_json(self) -> list[int]:
        """Return what peers and exports get of it."""
        return [self.begun_ms, self.after_ms]

    @classmethod
    def from_json(cls, value: object) -> TableStart:
        """Undo `to_json`; raises `ValueError`."""
        match value:
            case [int(begun_ms), int(after_ms)] if 0 <= after_ms <= begun_ms < TIME_MAX_MS:
                return cls(begun_ms, after_ms)
        raise ValueError("it is no start of a table")
