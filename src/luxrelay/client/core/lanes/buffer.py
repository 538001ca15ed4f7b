"""`SendBuffer`: room in a topic's queue that application threads fill without the event loop.

A buffer is used once. The loop takes what it has, which seals it, and gives the lane another with
the room that is left. A thread that finds it full or sealed makes its call on the loop.
"""

from collections.abc import Callable
from itertools import chain
from typing import Final

from luxrelay.client.core.lanes.run import Sendable
from luxrelay.client.core.sealable import SealableList


class SendBuffer:
    """Takes blobs and records.

    Args:
        count_max: How many.
        bytes_max: Their total size.
        overhead_bytes: Added to the size of each.
        wake: Has the loop `take` soon; None if it will anyway.
    """

    __slots__ = ("_count_max", "_free_bytes", "_items", "_overhead_bytes", "_wake")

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
        self._items: SealableList[tuple[Sendable]] = SealableList()

    def __len__(self) -> int:
        return self._items.end() or 0

    def put(self, item: Sendable) -> bool:
        """Queue a blob or a record, from any thread; False if the event loop has to."""
        size = len(item[0]) + len(item[1]) if type(item) is tuple else len(item)
        self._free_bytes -= size + self._overhead_bytes
        # In a tuple of its own, since two threads may send the very same object.
        if self._free_bytes < 0 or not self._items.append((item,), self._count_max):
            return False
        if (wake := self._wake) is not None:
            wake()
            self._wake = None  # last, so that Ctrl-C cannot leave the loop asleep
        return True

    def take(self) -> list[Sendable]:
        """Refuse all further items, and return those that it has; once, on the event loop."""
        self._items.seal()
        return list(chain.from_iterable(self._items.since(0)))


NO_ROOM: Final = SendBuffer(0, 0)
