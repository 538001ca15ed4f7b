"""`Watchdog`: a process that kills the programs of a worker which is killed or frozen.

Each program has a session of its own, so no signal for the worker reaches it. The watchdog reads
their ids from a pipe, whose end tells it that the worker has gone, however that happened. Linux's
parent-death signal would reach only the program itself, and not its children.

This file is also that process's script, so it imports only the standard library.
"""

import math
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_GRACE_S: Final = 1.0
"""The watchdog waits this long beyond a time limit, since a live worker kills the program
itself."""


class Watchdog:
    """Kills the programs of a dead worker, except on Windows. Any thread may use it."""

    def __init__(self, timeout_s: float | None) -> None:
        self._limit_s = math.inf if timeout_s is None else timeout_s + _GRACE_S
        self._lock = threading.Lock()
        self._watched: set[int] = set()
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes] | None:
        if sys.platform == "win32":
            return None
        words = [sys.executable, "-I", "-S", __file__, str(self._limit_s)]
        return subprocess.Popen(  # noqa: S603  this file
            words, 0, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
        )

    @contextmanager
    def watching(self, group: int) -> Iterator[None]:
        """Have a process group killed if this process ends, or overruns the limit, in the block."""
        self._tell(group)
        try:
            yield
        finally:
            self._tell(-group)

    def _tell(self, change: int) -> None:
        with self._lock:
            (self._watched.add if change > 0 else self._watched.discard)(abs(change))
            changes = [change]
            if self._process is not None and self._process.poll() is not None:  # it was killed
                self._end()
                self._process, changes = self._start(), list(self._watched)
            if self._process is not None and self._process.stdin is not None:
                with suppress(BrokenPipeError):  # the next change replaces it
                    self._process.stdin.write(b"".join(b"%d\n" % each for each in changes))

    def close(self) -> None:
        """Kill what is still watched, and end the watchdog."""
        with self._lock:
            self._end()

    def _end(self) -> None:
        if (process := self._process) is not None:
            self._process = None
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=5.0)


def _watch(limit_s: float) -> None:
    # A service manager signals every process of a service, and the programs may outlast that.
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        signal.signal(number, signal.SIG_IGN)
    deadlines, unread, is_open = dict[int, float](), b"", True
    while is_open:
        left_s = min(deadlines.values(), default=math.inf) - time.monotonic()
        if select.select([0], [], [], None if left_s == math.inf else max(0.0, left_s))[0]:
            is_open = bool(data := os.read(0, 4096))
            *lines, unread = (unread + data).split(b"\n")
            for change in map(int, lines):
                deadlines.pop(abs(change), None)
                if change > 0:
                    deadlines[change] = time.monotonic() + limit_s
        for group in [x for x, at in deadlines.items() if not is_open or at <= time.monotonic()]:
            del deadlines[group]
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    _watch(float(sys.argv[1]))
