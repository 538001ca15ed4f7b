"""`ParkedKeys`: the keys of one group whose jobs wait behind a dead letter; no I/O.

A park outlasts its job and its letter, since only an operator can say that a step may be left out.
Relays merge theirs by keeping the greater of each key. A released one stays, so that a peer that
was away does not bring it back, and so that the retry of its letter finds its place.
"""

from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.core.groups.values import Park

PARKS_MAX: Final = 16_384
"""Parked keys of a group, and released ones besides. A further key's job waits for its letter."""


class ParkedKeys:
    """On the loop, but any thread may call `of_letter` and `parked`."""

    def __init__(self, saved: Iterable[Park] = ()) -> None:
        self._all: dict[bytes, tuple[int, Park]] = {}
        """Each with the version at which it was changed, the earliest first."""
        self._by_letter: dict[str, Park] = {}
        self._released: dict[bytes, None] = {}
        self.active: dict[bytes, Park] = {}
        self.version = 0
        self.newly_released: dict[bytes, int] = {}
        """When each was released; `KeyOrder` empties it."""
        self.merge(saved)

    @property
    def room(self) -> int:
        """How many more keys may be parked."""
        return max(0, PARKS_MAX - len(self.active))

    def parked(self) -> list[Park]:
        """Return those that are not released, the oldest first."""
        return sorted(self.active.copy().values(), key=lambda each: each.parked_ms)

    def of_letter(self, letter_id: str) -> Park | None:
        """Return the latest park of a key if it is behind the letter with this id, in hex."""
        return self._by_letter.get(letter_id)

    def park(
        self, key: bytes, place: bytes, letters: NamespaceId, letter_id: ContentId, now_ms: int
    ) -> None:
        """Park a key behind a dead letter."""
        after_ms = self._all[key][1].parked_ms if key in self._all else 0
        self.merge([Park(key, max(now_ms, after_ms + 1), letter_id, 0, letters, place)])

    def release(self, letters: NamespaceId, ids: Collection[ContentId], now_ms: int) -> bool:
        """Release the keys behind some letters of a topic; return whether there were any."""
        parks = filter(None, (self.of_letter(each.hex()) for each in ids))
        own = [each for each in parks if each.letters == letters and not each.released_ms]
        return self.merge(each._replace(released_ms=now_ms) for each in own)

    def merge(self, parks: Iterable[Park]) -> bool:
        """Take those that are later than ours; return whether there were any."""
        before = self.version
        for park in parks:
            if park.key in self._all:
                if park <= self._all[park.key][1]:
                    continue
                self._forget(park.key)
            self.version += 1
            self._all[park.key] = self.version, park
            self._by_letter[park.letter_id.hex()] = park
            if park.released_ms:
                self._released[park.key] = None
                self.newly_released[park.key] = park.released_ms
            else:
                self.active[park.key] = park
            if len(self._released) > PARKS_MAX:
                self._forget(next(iter(self._released)))
        return self.version > before

    def _forget(self, key: bytes) -> None:
        _, park = self._all.pop(key)
        self._by_letter.pop(park.letter_id.hex(), None)
        self._released.pop(key, None)
        self.active.pop(key, None)

    def since(self, version: int) -> list[Park]:
        """Return those that have changed after a version, the earliest first."""
        later = takewhile(lambda each: each[0] > version, reversed(self._all.values()))
        return [park for _, park in later][::-1]
