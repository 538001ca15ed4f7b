"""How a command in a pipeline learns that it has to stop: SIGTERM, or its reader has gone."""

import os
import select
import signal
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

READER_CHECK_S: Final = 0.5
"""Seconds between two checks for the reader of standard output while nothing is written."""
FINISH_S: Final = 5.0
"""Half of the time that Docker allows between SIGTERM and SIGKILL."""


class Terminated(KeyboardInterrupt):
    """SIGTERM was received; it takes the same path of cleanup and reporting as Ctrl-C."""


class Sigterm:
    """Raises `Terminated` at the signal, or after the work that is `finishing`."""

    def __init__(self) -> None:
        self._is_finishing = False
        self._deadline: threading.Timer | None = None

    def heard(self, number: int, _frame: FrameType | None) -> None:
        """Handle the signal."""
        if not self._is_finishing or self._deadline is not None:
            raise Terminated
        self._deadline = threading.Timer(FINISH_S, os.kill, (os.getpid(), number))
        self._deadline.daemon = True
        self._deadline.start()

    @contextmanager
    def finishing(self) -> Iterator[None]:
        """Give a block `FINISH_S` after the first signal; a second one does not wait."""
        self._is_finishing = True
        try:
            yield
        finally:
            self._is_finishing = False
            if self._deadline is not None:
                self._deadline.cancel()
        if self._deadline is not None:
            raise Terminated


@contextmanager
def sigterm_interrupts() -> Iterator[Sigterm]:
    """Raise `Terminated` at SIGTERM; outside the main thread, which alone may, do nothing."""
    sigterm = Sigterm()
    if threading.current_thread() is not threading.main_thread():
        yield sigterm
        return
    before = signal.signal(signal.SIGTERM, sigterm.heard)
    try:
        yield sigterm
    finally:
        signal.signal(signal.SIGTERM, before)


def reader_gone() -> bool:
    """Return whether standard output is a pipe that nobody reads any more.

    A writer otherwise learns it at its next write, which on a quiet topic may never come.
    """
    try:
        poller = select.poll()
        poller.register(sys.stdout, select.POLLOUT)
    except AttributeError, OSError, TypeError, ValueError:  # Windows, or no descriptor
        return False
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0))


def while_read[Item](items: Iterable[Item]) -> Iterator[Item]:
    """Yield items whose wait has no timeout, and end the process when `reader_gone`.

    It ends only during a wait, never while the caller handles an item, and without cleaning up.
    """
    handling, done = threading.Lock(), threading.Event()

    def watch() -> None:
        while not done.wait(READER_CHECK_S):
            with handling:
                if not done.is_set() and reader_gone():
                    os._exit(1)

    threading.Thread(target=watch, name="luxrelay-reader", daemon=True).start()
    try:
        for item in items:
            with handling:
                try:
                    yield item
                except GeneratorExit:
                    done.set()
                    raise
    finally:
        done.set()
