"""Ends the process: on a signal, and by force if an orderly stop takes too long.

A receipt is sent only after its message is on disk, so a forced exit loses nothing. It only skips
the orderly close of connections.
"""

import logging
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from types import FrameType
from typing import Final

import trio

from luxrelay.base.os.signals import HEARD
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.node"))

FORCED: Final = 3
"""Exit code of a node that had to be ended because something hung."""


class ShutdownDeadline:
    """Terminates the process if it has not stopped within its grace period.

    Args:
        seconds: How long an orderly end may take.
        hanging: Names what has not ended; called when the time is over.
        end: Ends the process with a code.

    """

    def __init__(
        self,
        seconds: float,
        hanging: Callable[[], Sequence[str]],
        *,
        end: Callable[[int], object] = os._exit,
    ) -> None:
        self._seconds = seconds
        self._hanging = hanging
        self._end = end
        self._over = threading.Event()
        self._begun = False

    def begin(self) -> None:
        """Begin to count; a second call changes nothing."""
        if not self._begun:
            self._begun = True
            threading.Thread(target=self._watch, name="grace", daemon=True).start()

    @property
    def begun(self) -> bool:
        """Whether the grace period has begun."""
        return self._begun

    def spare(self) -> None:
        """Cancel the grace period, because the process continues or has stopped cleanly."""
        self._over.set()

    def _watch(self) -> None:
        if self._over.wait(self._seconds):
            return
        threads = sorted(thread.name for thread in threading.enumerate() if thread.name != "grace")
        log(
            logging.ERROR,
            "shutdown takes too long; exiting at once",
            seconds=self._seconds,
            hanging=list(self._hanging()),
            threads=threads[:32],
        )
        _flush()
        self._end(FORCED)


def hurry(number: int, *, end: Callable[[int], object] = os._exit) -> None:
    """Answer a signal to a node that is stopping: a second one to stop ends the process at once."""
    if number == signal.SIGHUP:
        return  # what is read again would not be used any more
    name = signal.Signals(number).name
    log(logging.WARNING, "a second signal; exiting at once", signal=name, code=FORCED)
    _flush()
    end(FORCED)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError, RuntimeError:
            continue  # it has no reader, or a signal handler interrupted its write


@asynccontextmanager
async def received_signals(
    otherwise: Callable[[int, FrameType | None], None],
) -> AsyncIterator[AsyncIterator[int]]:
    """Yield the signals that a node handles; outside the main thread, yield none.

    ``otherwise`` answers what comes before and after, and stays when this ends.
    """
    if in_main_thread():
        for number in HEARD:
            signal.signal(number, otherwise)
        with trio.open_signal_receiver(*HEARD) as received:
            yield received
    else:
        yield _nothing()


def in_main_thread() -> bool:
    """Return whether this thread may set signal handlers."""
    return threading.current_thread() is threading.main_thread()


async def _nothing() -> AsyncIterator[int]:
    await trio.sleep_forever()
    yield 0
