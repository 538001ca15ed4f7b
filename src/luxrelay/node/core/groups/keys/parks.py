"""`ParkedKeys`: the keys of one group whose jobs wait behind a dead letter; no I/O.

A park outlasts its job and its letter, since only an operator can say that a step may be left out.
It is only ever released, so relays merge theirs in any order. A released one stays, so that a peer
that was away does not bring it back, and so that the retry of its letter finds its place.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from heapq import heappop, heappush
from itertools import takewhile
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.core.groups.values import Park

PARKS_MAX: Final = 16_384
"""Parked keys of a group, and released ones besides. A further key's job waits for its letter."""
ORDER_BYTES: Final = 68
"""The length of a `message_order`, with which each place begins."""
NO_PLACE: Final = bytes(ORDER_BYTES)
"""The place of a job that was retried before a reset, after which its original runs again."""


class ParkedKeys:
    """Keeps the record keys of one group whose jobs wait behind a dead letter.

    It runs on the loop, but any thread may call `of_letter` and `parked`.
    """

    def __init__(self) -> None:
        self._all: dict[str, tuple[int, Park]] = {}
        """Each park and the version of its last change, by the letter's id in hex; earliest
        first."""
        self._released: list[tuple[int, str]] = []
        """A heap by the time of the release, so that all relays forget the same ones."""
        self._active: dict[str, Park] = {}
        self._keys = Counter[bytes]()
        """Both sides of a split may park a key."""
        self.version = 0
        self.newly_released: dict[bytes, int] = {}
        """When each key was released, or 0 if no retry is to come; `KeyOrder` empties it."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    @property
    def room(self) -> int:
        """How many more keys may be parked."""
        return max(0, PARKS_MAX - len(self._active))

    def parked(self) -> list[Park]:
        """Return the parked keys that are not released, the oldest first."""
        return sorted(self._active.copy().values(), key=lambda each: each.parked_ms)

    def of_letter(self, letter_id: str) -> Park | None:
        """Return the park behind the letter with this id in hex, released or not."""
        found = self._all.get(letter_id)
        return None if found is None else found[1]

    def release(
        self, letters: NamespaceId, ids: Collection[ContentId], now_ms: int, *, is_skipped: bool
    ) -> bool:
        """Release the keys behind some letters of a topic; return whether there were any."""
        parks = filter(None, (self._active.get(each.hex()) for each in ids))
        own = (each for each in parks if each.letters == letters)
        return self.merge(x._replace(released_ms=now_ms, is_skipped=is_skipped) for x in own)

    def merge(self, parks: Iterable[Park]) -> bool:
        """Take new parks and releases; return whether there were any."""
        before = self.version
        for park in parks:
            known = self.of_letter(name := park.letter_id.hex())
            if known is not None and (known.released_ms or not park.released_ms):
                continue
            if known is None and self._is_forgotten(name, park):
                continue
            self.version += 1
            self._all.pop(name, None)
            self._all[name] = self.version, park
            if park.released_ms:
                self._end(name, park)
            else:
                self._active[name] = park
                self._keys[park.key] += 1
        return self.version > before

    def _is_forgotten(self, name: str, park: Park) -> bool:
        is_full = len(self._released) >= PARKS_MAX
        return is_full and park.released_ms > 0 and (park.released_ms, name) < self._released[0]

    def _end(self, name: str, park: Park) -> None:
        if (active := self._active.pop(name, None)) is not None:
            self._keys[active.key] -= 1
            if not self._keys[active.key]:
                del self._keys[active.key]
        self._note_release(park)
        heappush(self._released, (park.released_ms, name))
        if len(self._released) > PARKS_MAX:
            del self._all[heappop(self._released)[1]]

    def _note_release(self, park: Park) -> None:
        retry_ms = 0 if park.is_skipped else park.released_ms
        self.newly_released[park.key] = max(retry_ms, self.newly_released.get(park.key, 0))

    def release_again(self) -> None:
        """Fill `newly_released` for a `KeyOrder` that begins without a memory of the retries."""
        for _, park in self._all.values():
            if park.released_ms:
                self._note_release(park)

    def after_reset(self) -> ParkedKeys:
        """Return what a reset leaves: no parked key, and the letters whose retries are void."""
        released = (park for _, park in self._all.values() if park.released_ms)
        parks = ParkedKeys()
        parks.merge(each._replace(place=NO_PLACE, is_skipped=True) for each in released)
        return parks

    def since(self, version: int) -> list[Park]:
        """Return the parks that have changed after a version, the earliest first."""
        later = takewhile(lambda each: each[0] > version, reversed(self._all.values()))
        return [park for _, park in later][::-1]
