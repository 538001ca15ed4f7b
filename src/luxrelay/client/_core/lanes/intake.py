"""`Intake`: room in a publisher's queue that application threads fill without calling the loop."""

from __future__ import annotations

from luxrelay.bus._pack import Row
from luxrelay.client._core.lanes.backlog import QueuedMessage, row_bytes
from luxrelay.client._core.sealable import SealableList


class Intake:
    """Takes up to ``count_max`` payloads of up to ``size_max`` bytes each, until it is sealed."""

    def __init__(self, count_max: int, size_max: int) -> None:
        self._count_max = count_max
        self._size_max = size_max
        self._messages: SealableList[QueuedMessage | Row] = SealableList()
        self._collected = 0

    def put(self, payload: bytes | Row) -> bool:
        """Queue a payload or a new record, from any thread; False if the event loop has to."""
        index = self._messages.end()
        if isinstance(payload, tuple):
            if index is None or index >= self._count_max or row_bytes(payload) > self._size_max:
                return False
            return self._messages.put(index, payload)
        if index is None or index >= self._count_max or len(payload) > self._size_max:
            return False
        return self._messages.put(index, QueuedMessage(payload))

    def collect(self, *, seal: bool) -> list[QueuedMessage | Row]:
        """Return what has been put since the last call; on the event loop."""
        if seal:
            self._messages.seal()
        found = []
        while (message := self._messages.get(self._collected)) is not None:
            found.append(message)
            self._collected += 1
        return found
