"""`FailureLog`: counts failures by kind, and limits how often each kind is logged.

A remote client may be able to cause a failure a thousand times a second. Each failure is counted,
but only the first of a kind is logged, and then one every ``every_s`` with the count since the
last.

*Bounds*: `KINDS_MAX` kinds are counted separately; further ones count as ``other``.

Source: architecture, rules 4 and 9.
"""

import threading
from collections.abc import Callable
from typing import Final

KINDS_MAX: Final = 64
"""The most kinds that are counted separately; further ones count as ``other``."""
EVERY_S: Final = 60.0
"""Seconds between two lines of log about one kind."""


class FailureLog:
    """Counts failures and decides which to log; thread-safe.

    Args:
        clock: Monotonic seconds.
        every_s: Seconds between two lines about one kind.

    """

    def __init__(self, clock: Callable[[], float], every_s: float = EVERY_S) -> None:
        self._clock = clock
        self._every_s = every_s
        self._lock = threading.Lock()
        self._counts: dict[str, int] = {}
        self._logged: dict[str, tuple[float, int]] = {}
        """Maps each kind to when it was last logged and its count at that time."""

    def counts(self) -> dict[str, int]:
        """Return how many failures of each kind there were."""
        with self._lock:
            return dict(self._counts)

    def note(self, kind: str) -> tuple[str, int]:
        """Count a failure.

        Args:
            kind: What failed; one of a fixed set of strings, never user input.

        Returns:
            The kind as it is counted, and the number of failures to log; 0 if no line is due.

        """
        now = self._clock()
        with self._lock:
            if kind not in self._counts and len(self._counts) >= KINDS_MAX:
                kind = "other"
            count = self._counts[kind] = self._counts.get(kind, 0) + 1
            at, logged = self._logged.get(kind, (float("-inf"), 0))
            if now - at < self._every_s:
                return kind, 0
            self._logged[kind] = now, count
            return kind, count - logged
