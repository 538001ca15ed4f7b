"""`CommitsUnderWay`: the batches between the start of their validation and their observers."""

from collections.abc import Callable
from typing import Final

import trio

_LOOK_S: Final = 0.01, 0.25
"""The first and the longest pause of `wait`."""


class CommitsUnderWay:
    """Tracks the batches whose validation has begun and that observers have not yet seen.

    Any thread may call it. It takes no lock, since each step is one operation on a set.
    """

    def __init__(self) -> None:
        self._tickets: set[object] = set()

    def begin(self) -> object:
        """Return a ticket for `end`; call it before the validation reads the clock."""
        self._tickets.add(ticket := object())
        return ticket

    def end(self, ticket: object) -> None:
        """Note that the observers have the commit, or that it has failed."""
        self._tickets.discard(ticket)

    def watch(self) -> Callable[[], bool]:
        """Return a test of whether all that are under way now have ended."""
        earlier = self._tickets.copy()
        return lambda: earlier.isdisjoint(self._tickets)

    async def wait(self) -> None:
        """Return when all that are under way now have ended; on the loop."""
        have_ended = self.watch()
        pause_s = _LOOK_S[0]
        while not have_ended():
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LOOK_S[1])
