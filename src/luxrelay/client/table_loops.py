"""`ListedValues`: lets a thread look up the keys that it is listing while a table changes.

A loop over a mapping, and ``dict(mapping)``, get a key first and its value afterwards. The key may
be deleted in between. Only these lookups get the listed value; any other finds the key gone.
"""

import sys
import threading
from collections.abc import Iterator, Mapping

type CallSite = tuple[int, int]
"""A function, by the id of its code, and an instruction of it."""


def call_site() -> CallSite:
    """Return where the calling function was called from."""
    frame = sys._getframe(2)  # noqa: SLF001  documented, and `inspect` has only a slower way
    return id(frame.f_code), frame.f_lasti


class ListedValues[Value](threading.local):
    """Lets a thread look up the record keys that it is listing while a table changes.

    Each thread has its own state.
    """

    def __init__(self) -> None:
        self._current: dict[str, Value] = {}
        """The keys at which its unfinished loops stand."""
        self._site: CallSite | None = None
        self._copy: Mapping[str, Value] = {}
        self._last: str | None = None

    def keys(self, values: dict[str, Value], site: CallSite | None = None) -> Iterator[str]:
        """Yield the keys that a changing dictionary has now, unless they are gone by their turn.

        ``dict(mapping)`` takes all keys before the first value. It is known by its ``site``: only a
        built-in asks for the keys and the values within one instruction of its caller.
        """
        copy, current = values.copy(), self._current
        if site is not None:
            self._site = site
            self._copy = copy
        for key in copy:
            if (value := values.get(key)) is not None:
                current[key] = value
                self._last = key if site else self._last
                try:
                    yield key
                finally:
                    current.pop(key, None)

    def get(self, key: str, site: CallSite) -> Value | None:
        """Return the listed value of a key, if this lookup belongs to the listing."""
        value = self._current.get(key)
        if value is None and site == self._site:
            value = self._copy.get(key)
        if key is self._last and key not in self._current:  # the copy is complete
            self._copy = {}
        return value
