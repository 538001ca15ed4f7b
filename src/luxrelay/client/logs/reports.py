"""How the handler reports its own failures: on standard error, never through `logging`."""

import math
import os
import time
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

SHIPPING: Final = ContextVar("luxrelay_shipping", default=False)
"""True in the threads that work for a queue; publishing what they log could go on for ever."""
_REPEAT_S: Final = 60.0


def report(words: str) -> None:
    """Write a line to standard error; `sys.stderr` has a lock, and may lead back to logging."""
    line = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in words)
    with suppress(OSError):
        os.write(2, f"luxrelay: {line}\n".encode())


class ThrottledReport:
    """Reports one kind of trouble at most once a minute."""

    def __init__(self) -> None:
        self._reported_at = -math.inf

    def __call__(self, words: str) -> None:
        """Write the line, unless the last one was recent."""
        if (now := time.monotonic()) >= self._reported_at + _REPEAT_S:
            self._reported_at = now
            report(words)
