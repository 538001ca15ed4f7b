"""Waits for relays that have stopped answering, up to ``outageTimeoutMs``."""

import logging
import time
from collections.abc import Callable
from typing import Final

from luxrelay.errors import SyncUnreachableError

_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 2.0
FINAL_REFUSAL: Final = "give a token that the relay accepts, with the scope read for these topics"
"""The hint of an error that no wait can end."""


class Outage:
    """The time since a relay that is needed last answered; pickles by value.

    Args:
        timeout_ms: How long an outage may last; with 0 or None the first failure is raised.

    """

    def __init__(self, timeout_ms: int | None) -> None:
        self._began: float | None = None
        self.allow(timeout_ms)

    def allow(self, timeout_ms: int | None) -> None:
        """Set how long an outage may last."""
        self._timeout_s = (timeout_ms or 0) / 1000

    def pause(self, error: SyncUnreachableError) -> None:
        """Back off before the next attempt; the pause grows with the length of the outage.

        Raises:
            SyncUnreachableError: the outage has lasted too long, or it is a final refusal.

        """
        lasted_s = self.note(error)
        time.sleep(min(max(lasted_s / 2, _PAUSE_MIN_S), _PAUSE_MAX_S, self._timeout_s - lasted_s))

    @property
    def is_over(self) -> bool:
        """Whether the next failure ends the wait."""
        return self._began is not None and time.monotonic() - self._began >= self._timeout_s

    def note(self, error: SyncUnreachableError) -> float:
        """Return for how many seconds the outage has lasted; raises as `pause`."""
        if not self._timeout_s or error.hint == FINAL_REFUSAL:
            raise error
        now = time.monotonic()
        if self._began is None:
            self._began = now
            logging.getLogger("luxrelay.archive").warning(
                "source luxrelay: %s: %s; retrying for up to %g s",
                error.where,
                error.what,
                self._timeout_s,
            )
        lasted_s = now - self._began
        if lasted_s >= self._timeout_s:
            raise SyncUnreachableError(
                f"{error.what} (retried for {lasted_s:.0f} s)",
                where=error.where,
                hint=f"{error.hint}; outageTimeoutMs sets how long a read waits".lstrip("; "),
            ) from None
        return lasted_s

    def end(self) -> None:
        """Note an answer: the next failure begins a new outage."""
        self._began = None

    def outlast[ResultT](self, call: Callable[[], ResultT]) -> ResultT:
        """Return what ``call`` returns once the relays answer; raises as `pause`."""
        while True:
            try:
                result = call()
            except SyncUnreachableError as error:
                self.pause(error)
            else:
                self.end()
                return result
