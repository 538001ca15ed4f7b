"""`HeadLog`: the namespaces in the order of their last change.

A reader that follows many namespaces asks for those after its cursor, so idle ones cost it nothing.
The log is in memory. A cursor of another log of this process, as from before a repair, lists
everything again; the server tells those of other processes apart.
"""

import threading
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from itertools import count
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId

_CURSOR: Final = Struct(">QQ")
"""The id of a log, and the number of a change."""
_IDS: Final = count(1)
_SLACK: Final = 1_024


class Changed(NamedTuple):
    """A page of the log."""

    names: list[NamespaceId]
    cursor: bytes
    has_more: bool
    restarted: bool
    """The page is the first of a complete list, which replaces what the reader knows."""


def _parsed(cursor: bytes) -> tuple[int, int]:
    return _CURSOR.unpack(cursor) if len(cursor) == _CURSOR.size else (0, 0)


class HeadLog:
    """Lists the namespaces in the order of their last change.

    It is thread-safe; it has at most twice as many entries as namespaces, and ``_SLACK`` more.
    """

    __slots__ = ("_changes", "_count", "_id", "_last", "_lock", "unlisted")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._id = next(_IDS)
        self._count = 0
        self._changes: list[tuple[int, NamespaceId]] = []
        self._last: dict[NamespaceId, int] = {}
        self.unlisted: dict[NamespaceId, NamespaceId] = {}
        """The parents of the log's namespaces that are not listed, or once were not."""

    def note(self, names: Iterable[NamespaceId]) -> None:
        """Record changes that readers of the heads can already see."""
        with self._lock:
            for name in names:
                self._count = self._last[name] = self._count + 1
                self._changes.append((self._count, name))
            if len(self._changes) > 2 * len(self._last) + _SLACK:
                self._compact()

    def trim(self, kept: Collection[NamespaceId]) -> None:
        """Drop the other namespaces once they are the majority.

        A reader may not have seen their last change, so this ends all cursors.
        """
        with self._lock:
            if len(self._last) > 2 * len(kept) + _SLACK:
                self._id = next(_IDS)
                self._last = {name: at for name, at in self._last.items() if name in kept}
                self.unlisted = {}
                self._compact()

    def after(self, cursor: bytes, limit: int) -> Changed:
        """Return up to ``limit`` namespaces that have changed after a cursor, each once."""
        with self._lock:
            log_id, seen = _parsed(cursor)
            restarted = log_id != self._id
            seen = 0 if restarted else seen
            place = bisect_right(self._changes, seen, key=itemgetter(0))
            names: list[NamespaceId] = []
            while place < len(self._changes) and len(names) < limit:
                seen, name = self._changes[place]
                place += 1
                if self._last[name] == seen:
                    names.append(name)
            has_more = place < len(self._changes)
            return Changed(names, _CURSOR.pack(self._id, seen), has_more, restarted)

    def selected_after(
        self, cursor: bytes, limit: int, selects: Callable[[NamespaceId], bool]
    ) -> Changed:
        """Return what `after` does, of some namespaces; ``has_more`` says nothing of the others."""
        names, restarted = list[NamespaceId](), False
        while True:  # in pieces, so that the writer does not wait for `selects`
            page = self.after(cursor, limit - len(names))
            if page.restarted:
                names, restarted = [], True
            names += filter(selects, page.names)
            cursor = page.cursor
            if len(names) == limit or not page.has_more:
                return Changed(names, cursor, len(names) == limit, restarted)

    def end(self) -> bytes:
        """Return the cursor after the last change."""
        with self._lock:
            return _CURSOR.pack(self._id, self._count)

    def knows(self, cursor: bytes) -> bool:
        """Return whether a cursor is one of this log."""
        return _parsed(cursor)[0] == self._id

    def newest(self, cursor: bytes, limit: int) -> tuple[list[NamespaceId], bytes, bool]:
        """Return the namespaces of the last ``limit`` changes after a cursor, the newest first.

        With them come the cursor of the end, and whether they are all since a cursor of this log.
        """
        with self._lock:
            log_id, seen = _parsed(cursor)
            known = log_id == self._id and seen <= self._count
            first = bisect_right(self._changes, seen, key=itemgetter(0)) if known else 0
            changes = self._changes[max(first, len(self._changes) - limit) :]
            names = [name for at, name in reversed(changes) if self._last[name] == at]
            complete = known and first + limit >= len(self._changes)
            return names, _CURSOR.pack(self._id, self._count), complete

    def has_changed(self, name: NamespaceId, cursor: bytes) -> bool:
        """Return whether a namespace has changed after a cursor; True for one of another log."""
        log_id, seen = _parsed(cursor)
        return log_id != self._id or seen > self._count or self._last.get(name, 0) > seen

    def _compact(self) -> None:
        self._changes = [(at, name) for at, name in self._changes if self._last.get(name) == at]
