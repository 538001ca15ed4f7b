"""`SendBuffer`: room in a topic's queue that application threads fill without the event loop.

A buffer is used once. The loop takes what it has, which seals it, and gives the lane another with
the room that is left. A thread that finds it full or sealed makes its call on the loop.

It has no lock, because Ctrl-C or a signal handler's own call could leave one held. Each call draws
a ticket and appends it with its item, in one atomic step each. Whoever first sees the seal fixes
where the list ends, and a call that has met the seal looks for its ticket before that end. So an
item is either taken or refused.

The list is flat, so the loop gets the columns of a pack as slices, without a look at any record.
"""

from collections.abc import Callable
from itertools import count
from typing import Any, Final

from luxrelay.client.core.lanes.pending import PendingRecords, Sendable

_PAYLOAD, _CELL, _SIZE, _TICKET, _WIDTH = range(5)


class SendBuffer:
    """Collects blobs and records from application threads until the loop takes them.

    Args:
        count_max: How many.
        bytes_max: Their total size.
        overhead_bytes: Added to the size of each.
        wake: Has the loop `take` soon; None if it will anyway.
    """

    __slots__ = (
        "_count_max",
        "_end",
        "_free_bytes",
        "_has_others",
        "_items",
        "_overhead_bytes",
        "_tickets",
        "_wake",
    )

    def __init__(
        self,
        count_max: int,
        bytes_max: int,
        overhead_bytes: int = 0,
        wake: Callable[[], None] | None = None,
    ) -> None:
        self._count_max = count_max
        self._free_bytes = bytes_max
        self._overhead_bytes = overhead_bytes
        self._wake = wake
        self._tickets = count()
        self._items: list[Any] = []
        self._has_others = False
        """Whether some items are no records; such an item stands for a payload without a cell."""
        self._end: dict[None, int] = {}
        """A dict, since only ``setdefault`` lets the first of several threads decide."""

    def __len__(self) -> int:
        return len(self._items) // _WIDTH

    def put(self, item: Sendable, size: int) -> bool:
        """Queue a blob or a record, from any thread; return False if the loop has to."""
        if isinstance(item, tuple):
            return self.put_record(*item, size)
        self._has_others = True
        return self.put_record(item, None, size)

    def put_record(self, payload: Sendable, cell: bytes | None, size: int) -> bool:
        """Do as `put` does for the two parts of a record."""
        self._free_bytes -= size + self._overhead_bytes
        ticket = next(self._tickets)
        if self._free_bytes < 0 or ticket >= self._count_max:
            return False
        self._items += payload, cell, size, ticket
        if not self._count_max:  # sealed meanwhile
            return ticket in self._column(_TICKET)
        if (wake := self._wake) is not None:
            wake()
            self._wake = None  # last, so that Ctrl-C cannot leave the loop asleep
        return True

    def take(self) -> list[Sendable | PendingRecords]:
        """Refuse all further items, and return those that it has; once, on the event loop."""
        self._count_max = 0  # first, so that a call which appends after the end sees it
        payloads = self._column(_PAYLOAD)
        cells = self._column(_CELL)
        if self._has_others:
            return [x if y is None else (x, y) for x, y in zip(payloads, cells, strict=True)]
        if not payloads:
            return []
        return [PendingRecords(payloads, cells if any(cells) else None, 0, self._column(_SIZE))]

    def _column(self, first: int) -> list[Any]:
        """Return one part of each item that has come before the seal."""
        end = self._end.setdefault(None, len(self._items))
        return self._items[first:end:_WIDTH]


NO_ROOM: Final = SendBuffer(0, 0)
