"""`ErrorCounter`: counts a servicer's unexpected exceptions by kind, and logs a sample.

The caller gets only a number, which also appears in the log, because an exception's text may
contain another caller's data. A kind is the method and the exception's class. Each kind is logged
once a minute, with its count since the last line.

*Bounds*: those of `luxrelay.base.failures`.

Source: decisions J10; architecture, rule 9.
"""

import logging
import secrets
import time
from collections.abc import Callable
from typing import Final

from luxrelay.base.failures import EVERY_S, FailureLog

_NUMBER_BYTES: Final = 4
_LOG: Final = logging.getLogger("luxrelay.sync")


class ErrorCounter:
    """Counts the exceptions of servicers; thread-safe.

    Args:
        clock: Monotonic seconds.
        every_s: Seconds between two lines about one kind.

    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, every_s: float = EVERY_S
    ) -> None:
        self._log = FailureLog(clock, every_s)

    def counts(self) -> dict[str, int]:
        """Return how many there were of each kind."""
        return self._log.counts()

    def note(self, method: str, error: BaseException) -> str:
        """Count an exception, log it if its kind is due, and return the message for the caller."""
        number = secrets.token_hex(_NUMBER_BYTES)
        kind, to_log = self._log.note(f"{method} {type(error).__name__}")
        if to_log:
            fields = {"kind": kind, "failures": to_log, "number": number}
            _LOG.error("a call failed", exc_info=error, extra={"fields": fields})
        return f"a fault of this relay, number {number}; its log shows one of each kind a minute"
