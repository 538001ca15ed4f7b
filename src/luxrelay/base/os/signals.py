"""Handles the signals that arrive while a node loads its libraries and its configuration.

Loading takes seconds, during which the default handlers would end the process with an error code or
a traceback. Until the node installs its own, SIGTERM and SIGINT exit with 0, because nothing is
open yet. SIGHUP is remembered, and the node reloads its configuration once it is ready.

Source: LP-6490; docs/how-to/deploy.md.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

HEARD: Final = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP") if hasattr(signal, name)
)
"""The signals that a node handles; Windows has no SIGHUP."""
_STANDARD_ERROR: Final = 2


class EarlySignals:
    """The signals that arrived before the node installed its handlers."""

    def __init__(self, end: Callable[[int], object] = os._exit) -> None:
        """``end`` terminates the process with an exit code."""
        self.reload = False
        """Whether SIGHUP was received."""
        self._end = end

    def note(self, number: int, frame: FrameType | None = None) -> None:  # noqa: ARG002
        """Answer one signal; a handler for `signal.signal`."""
        name = signal.Signals(number).name
        if name == "SIGHUP":
            self.reload = True
            _write_stderr(
                f"luxrelay: {name} during the start: the file is reloaded once the relay is ready"
            )
            return
        _write_stderr(f"luxrelay: {name} during the start: nothing was open yet; stopped")
        self._end(0)


@contextmanager
def early_signals(end: Callable[[int], object] = os._exit) -> Iterator[EarlySignals]:
    """Note signals until the node takes them over; afterwards they are as they were before.

    Outside the main thread, where handlers cannot be set, nothing is recorded.
    """
    early = EarlySignals(end)
    if threading.current_thread() is not threading.main_thread():
        yield early
        return
    before = {number: signal.signal(number, early.note) for number in HEARD}
    try:
        yield early
    finally:
        for number, handler in before.items():
            if signal.getsignal(number) == early.note:  # else the node's own, to its very end
                signal.signal(number, handler)


def _write_stderr(line: str) -> None:
    with suppress(OSError):  # not through the buffer, whose write this may interrupt
        os.write(_STANDARD_ERROR, f"{line}\n".encode())
