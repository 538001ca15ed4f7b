"""`OpeningKeys`: the released keys whose retry may not have been read yet; no I/O.

A retry is stored before its key is released, but at the end of the topic, and perhaps at other
relays. So the key stays closed until the peers were asked, and the group has read up to that time.
"""

from collections.abc import Iterator, Mapping
from heapq import heappop, heappush

from luxrelay.bus.constants import LIVE_TOLERANCE_MS


class OpeningKeys:
    """Keeps a group's released record keys closed until their retries have been read.

    `ParkedKeys` bounds their number.
    """

    def __init__(self) -> None:
        self._places: dict[bytes, bytes] = {}
        self._due: list[tuple[bytes, float, bytes]] = []
        """A heap of the place that the frontier has to pass, when that was learned, and the key."""

    def __bool__(self) -> bool:
        return bool(self._due)

    def __contains__(self, key: bytes) -> bool:
        return key in self._places

    def add(self, released: Mapping[bytes, int], now: float) -> None:
        """Learn when some keys were released."""
        for key, released_ms in released.items():
            place = (released_ms + LIVE_TOLERANCE_MS).to_bytes(8)  # its sender's clock may be ahead
            if place >= self._places.get(key, b""):
                self._places[key] = place
                heappush(self._due, (place, now, key))

    def awaits_peers(self, asked_at: float) -> bool:
        """Return whether the first of them needs a later question to the peers."""
        return bool(self._due) and self._due[0][1] > asked_at

    def take_open(self, frontier: bytes, asked_at: float) -> Iterator[bytes]:
        """Remove and yield those that may go on."""
        while self._due and self._due[0][0] < frontier and not self.awaits_peers(asked_at):
            place, _, key = heappop(self._due)
            if self._places.get(key) == place:
                del self._places[key]
                yield key
