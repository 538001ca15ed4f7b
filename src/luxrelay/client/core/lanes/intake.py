"""`Intake`: room in a sender's queue that application threads fill without waiting for the loop.

All lanes of a sender share one, because it has all the room that is left in their queue. A busy
lane collects it between its batches; for an idle one, the thread has to `wake` the loop.
"""

from collections import defaultdict
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter

from luxrelay.bus.records.fields import Row
from luxrelay.client.core.sealable import SealableList


class Intake[Lane]:
    """Takes up to ``count_max`` payloads of up to ``size_max`` bytes each, until it is sealed."""

    def __init__(self, count_max: int, size_max: int, wake: Callable[[], None]) -> None:
        self._count_max, self._size_max, self._wake = count_max, size_max, wake
        self._items: SealableList[tuple[Lane, bytes | Row]] = SealableList()
        self._collected = self._collections = 0
        self._woken_at = -1

    def put(self, lane: Lane, payload: bytes | Row) -> bool:
        """Queue a payload or a record, from any thread; False if the event loop has to."""
        size = len(payload[0]) + len(payload[1]) if isinstance(payload, tuple) else len(payload)
        return size <= self._size_max and self._items.append((lane, payload), self._count_max)

    def wake(self) -> None:
        """Have the loop `collect` soon, unless it has been asked to; from any thread."""
        if self._woken_at != (collections := self._collections):
            self._wake()
            self._woken_at = collections  # last, so that Ctrl-C cannot leave it set in vain

    def collect(self, *, seal: bool) -> dict[Lane, list[bytes | Row]]:
        """Return what has been put since the last call; on the event loop."""
        self._collections += 1
        if seal:
            self._items.seal()
        found: dict[Lane, list[bytes | Row]] = defaultdict(list)
        items = self._items.since(self._collected)
        self._collected += len(items)
        for lane, run in groupby(items, itemgetter(0)):
            found[lane] += map(itemgetter(1), run)
        return found
