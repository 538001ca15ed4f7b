"""`KeyRows`: what a group knows of the keys that have jobs in its table; no I/O.

The table has an index by key. Here, a key is known only while a message in memory has it, or until
its first row has been made due. The driver answers the questions.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Final

from luxrelay.node.core.groups.values import KeyEntry

_UNKNOWN: Final = b""
"""The first place of a key that is yet to be looked up; it is below all others."""


class KeyRows:
    """Keeps the first place on disk of the keys that matter now.

    Args:
        in_memory: The keys that messages in memory have.
        has_rows: The table may have keys.

    """

    def __init__(self, in_memory: Container[bytes], *, has_rows: bool) -> None:
        self._in_memory = in_memory
        self._has_rows = has_rows
        self.places: dict[bytes, bytes] = {}
        """A key in memory that is missing here has no row."""
        self._coming: set[bytes] = set()
        """The keys whose first row is due, or will be."""
        self.changed: set[bytes] = set()
        """The keys that may have to wait or to go on because of news; `KeyOrder` empties it."""
        self.asked: dict[bytes, None] = {}
        """The keys for which the driver has to call `looked_up`."""
        self.needs_sweep = has_rows
        """Whether the driver has to make each key's first row due."""

    def add(self, keys: Iterable[bytes]) -> None:
        """Learn of keys that no message in memory had."""
        if self._has_rows:
            self.places |= {key: _UNKNOWN for key in keys if key not in self.places}

    def before(self, place: bytes, keys: set[bytes]) -> set[bytes]:
        """Return which keys may have a row before a place, and ask for those rows."""
        found = {key for key in self.places.keys() & keys if self.places[key] < place}
        self.asked |= dict.fromkeys(found - self._coming)
        return found

    def follow(self, key: bytes, *, is_closed: bool) -> None:
        """Ask for the next row of a key that has left memory, unless that comes or cannot run."""
        if is_closed or key in self._coming:
            self._forget(key)
        elif key in self.places:
            self.asked[key] = None

    def _forget(self, key: bytes) -> None:
        self.places.pop(key, None)
        self._coming.discard(key)

    def _note(self, key: bytes, place: bytes, *, is_coming: bool) -> None:
        self.places[key] = place
        self.changed.add(key)
        if is_coming:
            self._coming.add(key)
        else:
            self._coming.discard(key)

    def _is_known(self, key: bytes) -> bool:
        return key in self.places or key in self._in_memory

    def moved(self, entries: Iterable[KeyEntry]) -> None:
        """Learn of the keys of new rows."""
        for key, place, has_timer in entries:
            self._has_rows = True
            if self._is_known(key) and (key not in self.places or place < self.places[key]):
                self._note(key, place, is_coming=has_timer)

    def taken(self, entries: Iterable[KeyEntry]) -> None:
        """Learn of the keys of rows that have left the table."""
        for each in entries:
            self._note(each.key, _UNKNOWN, is_coming=False)

    def table_lost(self) -> None:
        """Record that the table is empty."""
        self._has_rows = False
        self.changed.update(self.places)
        self.places.clear()
        self._coming.clear()

    def looked_up(
        self, questions: Mapping[bytes, bytes], firsts: Mapping[bytes, bytes], *, has_rows: bool
    ) -> None:
        """Take the first place on disk of each key that has one; the wanted rows are due."""
        self._has_rows = has_rows
        self.needs_sweep = False
        self.asked = {key: None for key in self.asked if key not in questions}
        for key in filter(self._is_known, questions):
            if (place := firsts.get(key)) is None:
                self._forget(key)
                self.changed.add(key)
            else:
                self._note(key, place, is_coming=place < questions[key])
