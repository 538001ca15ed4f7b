"""`Uplink`: the share of each lane in the link to one relay.

A lane takes room for a batch before it signs it, so a backlog waits unsigned and in no socket. The
transport measures the link (`SendWindow`), which sets the size of a batch and of all batches
together. Small batches have room of their own, and so pass the backlogs.

A client moves a message's timestamp forward by what it expects the upload to take beyond 10 s. On a
link that it has not measured yet, the first such message may be signed and sent twice.

Source: docs/reference/failover.md.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from luxrelay.bus.model.pacing import MOST_BYTES, SAMPLE_PART, FairOrder, SendWindow
from luxrelay.client.core.ports import Flag, Runtime

_SMALL_PART: Final = 8
"""A batch is small if it fits this many times into the window."""
_LATE_S: Final = 10.0
"""Age at arrival that a header may be expected to have; relays accept three times as much."""
_PROBED_BYTES: Final = 512 * 1024
"""A smaller message arrives in time at 128 kbit/s, and is not worth a round trip."""


@dataclass(eq=False, slots=True)
class Room:
    """The part of the window that one lane holds."""

    size_bytes: int
    is_small: bool = False
    granted: Flag | None = None
    """The flag on which the request waits for its room; None unless it waits."""


class Uplink:
    """Makes batches wait for room on the link to one relay, if the link is ``measured``."""

    def __init__(self, runtime: Runtime, *, measured: bool = True) -> None:
        self._runtime = runtime
        self.window = SendWindow()
        if not measured:
            self.window.size_bytes = MOST_BYTES
        self.probe: Callable[[int], Awaitable[None]] | None = None
        """Makes the transport measure the link with the given number of bytes."""
        self.moved_at = -math.inf
        """The time until which a request or its answer was known, or is expected, to be in
        transit."""
        self.taken_bytes = 0
        self.unanswered_bytes = 0
        """The size of the requests in flight. Once confirmed, they are the relay's and take no
        room."""
        self._small_bytes = 0
        self._waiting: FairOrder[Room] = FairOrder()

    async def take(self, size_bytes: int) -> Room:
        """Return room for a batch; no other task runs if there is some."""
        room, window_bytes = Room(size_bytes), self.window.size_bytes
        if _SMALL_PART * size_bytes <= window_bytes and 2 * self._small_bytes < window_bytes:
            room.is_small = True
            self._small_bytes += size_bytes
        elif not self._waiting and self._has_room:
            self.taken_bytes += size_bytes
        else:
            room.granted = granted = self._runtime.flag()
            self._waiting.add(room, size_bytes)
            try:
                self.grant()
                await granted.wait()
            except BaseException:
                self.give_back(room)
                raise
        return room

    def give_back(self, room: Room) -> None:
        """End a batch."""
        if room.granted is not None:
            self._waiting.discard(room)
        elif room.is_small:
            self._small_bytes -= room.size_bytes
        else:
            self.taken_bytes -= room.size_bytes
        if not room.is_small:  # which had room of its own
            self.grant()

    async def lead_ms(self, size_bytes: int) -> int:
        """Return how far to date a batch ahead, so that it is not too old when it has arrived."""
        window = self.window
        if self.probe and size_bytes >= _PROBED_BYTES and window.expected_s(size_bytes) is None:
            await self.probe(size_bytes // SAMPLE_PART + 1)
        return round(1000 * max((window.expected_s(size_bytes) or 0.0) - _LATE_S, 0.0))

    @property
    def _has_room(self) -> bool:
        delivered_bytes = max(0, self.unanswered_bytes - self.window.unconfirmed_bytes)
        return self.taken_bytes - delivered_bytes < self.window.size_bytes

    def grant(self) -> None:
        """Give the free room to the lanes that wait; call it when bytes were confirmed."""
        while self._waiting and self._has_room:
            room = self._waiting.pop()
            assert room.granted is not None
            self.taken_bytes += room.size_bytes
            room.granted.set()
            room.granted = None
