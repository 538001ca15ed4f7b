"""`SendBuffer`: room in a topic's queue that application threads fill without the event loop.

A buffer is used once. The loop takes what it has, which seals it, and gives the lane another with
the room that is left. A thread that finds it full or sealed makes its call on the loop.

It has no lock, because Ctrl-C or a signal handler's own call could leave one held. Each call draws
a ticket and fills that place, in one atomic step each. The loop closes the places that are still
empty, so an item is either taken or refused.
"""

from collections.abc import Callable
from itertools import count
from typing import Final, cast

from luxrelay.client.core.lanes.run import Sendable


class SendBuffer:
    """Collects blobs and records from application threads until the loop takes them.

    Args:
        count_max: How many.
        bytes_max: Their total size.
        overhead_bytes: Added to the size of each.
        wake: Has the loop `take` soon; None if it will anyway.
    """

    __slots__ = ("_count_max", "_free_bytes", "_items", "_overhead_bytes", "_tickets", "_wake")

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
        self._items: dict[int, Sendable | None] = {}

    def __len__(self) -> int:
        return len(self._items)

    def put(self, item: Sendable, size: int) -> bool:
        """Queue a blob or a record of so many bytes, from any thread; False if the loop has to."""
        self._free_bytes -= size + self._overhead_bytes
        ticket = next(self._tickets)
        if self._free_bytes < 0 or ticket >= self._count_max:
            return False
        if self._items.setdefault(ticket, item) is None:
            return False
        if (wake := self._wake) is not None:
            wake()
            self._wake = None  # last, so that Ctrl-C cannot leave the loop asleep
        return True

    def take(self) -> list[Sendable]:
        """Refuse all further items, and return those that it has; once, on the event loop."""
        count_max = self._count_max
        self._count_max = 0  # first, so that every later ticket is refused
        end = min(count_max, next(self._tickets))
        items = self._items
        if len(items) == end:
            return cast("list[Sendable]", list(items.values()))
        places = map(items.setdefault, range(end))
        return [each for each in places if each is not None]


NO_ROOM: Final = SendBuffer(0, 0)
