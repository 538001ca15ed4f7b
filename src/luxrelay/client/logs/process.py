"""What a fork, a normal exit and ``dictConfig`` mean for the queues of a process.

No record in a spool depends on any of this. It only decides how soon records are shipped.
"""

import atexit
import logging
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from luxrelay.client.blocking.process_exit import ExitHooks
from luxrelay.client.io.tasks import patching_gevent
from luxrelay.client.logs.queue import LogQueue
from luxrelay.client.logs.reports import SHIPPING
from luxrelay.client.logs.stranded import StrandedReport

_SHORT_WAIT_S: Final = 1.0
"""How long an exit waits after a wait has timed out, or if the process has no records queued."""
_WEB_SERVERS: Final = ("gunicorn.arbiter", "uwsgi")
"""Modules of servers whose forked workers run exit hooks."""
_IMPORTING_PID: Final = os.getpid()
OPEN_HANDLERS: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def _own_spools() -> dict[Path, str]:
    return {each._spool().folder: each._key_file for each in list(OPEN_HANDLERS)}  # noqa: SLF001


class LoggingProcess:
    """The queues of one process; a fork copies no thread, so a child has its own."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.queues: dict[LogQueue, None] = {}
        self.is_exiting = self._has_forked = self._gave_up = False
        self.runs_exit_hooks = True
        """Whether this process probably runs exit hooks, which flush the records in memory."""
        self.stranded = StrandedReport(_own_spools)
        self._hooks: ExitHooks | None = None
        self._uwsgi: Any = sys.modules.get("uwsgi")

    @property
    def is_uwsgi_master(self) -> bool:
        """Whether this is uWSGI's master, which must keep neither a thread nor a lock.

        It forks without telling Python. If a thread had the GIL then, the worker would hang.
        """
        uwsgi = self._uwsgi
        return hasattr(uwsgi, "worker_id") and not uwsgi.worker_id() and not uwsgi.mule_id()

    def add(self, queue: LogQueue) -> None:
        """Have a queue flushed at a normal exit."""
        for each in [x for x in list(self.queues) if x.ended]:
            self.queues.pop(each, None)
        self.queues[queue] = None
        queue.on_watch = self.stranded.look_again
        if self._hooks is None:  # for a child of multiprocessing, which runs no atexit hooks
            forked = self.pid != _IMPORTING_PID and sys.modules.keys().isdisjoint(_WEB_SERVERS)
            self._hooks = ExitHooks(lambda: None, forked=forked)
            self.runs_exit_hooks = self._hooks.flush_at_exit(self._exit_child)

    def _has_own_records(self, queue: LogQueue) -> bool:
        return queue.has_logged or self._has_forked

    def wait_s(self, queue: LogQueue) -> float:
        """Return how long to wait for a queue now."""
        is_short = self.is_exiting and (self._gave_up or not self._has_own_records(queue))
        return min(queue.wait_s, _SHORT_WAIT_S) if is_short else queue.wait_s

    def note_wait(self, queue: LogQueue, *, in_time: bool) -> None:
        """Record how a wait has ended; after one timeout during an exit, later waits are short."""
        self._gave_up |= self.is_exiting and not in_time and self._has_own_records(queue)

    def exit(self) -> None:
        """Flush and close all queues."""
        self.stranded.write()
        self.is_exiting = True
        OPEN_HANDLERS.clear()
        for queue in reversed(list(self.queues)):
            # A process that has logged nothing does not wait while others' backlog is shipped.
            in_time = queue.close(self.wait_s(queue), extend=self._has_own_records(queue))
            self.note_wait(queue, in_time=in_time)

    def _exit_child(self) -> None:
        self.exit()
        self.is_exiting = self.runs_exit_hooks = False  # its other threads may still log

    def watch_children(self) -> None:
        """Ship what forked children leave: a job may end before it has connected."""
        if self.pid == os.getpid() and not (self.is_exiting or self.is_uwsgi_master):
            self._has_forked = True
            self.stranded.write()
            for handler in list(OPEN_HANDLERS):
                handler._queue(self).start()  # noqa: SLF001


_PROCESSES: Final[dict[int, LoggingProcess]] = {}
"""Maps a process id to its state. A child keeps its ancestors' entries: if their event loops were
collected, they would unregister sockets that the ancestors still use."""
_REPLACED: Final[list[LoggingProcess]] = []


def this_process() -> LoggingProcess:
    """Return the state of the calling process."""
    return _PROCESSES.get(pid := os.getpid()) or _PROCESSES.setdefault(pid, LoggingProcess())


def _after_fork_in_child() -> None:
    if (ancestor := _PROCESSES.pop(os.getpid(), None)) is not None:  # a dead ancestor had this id
        _REPLACED.append(ancestor)


def _after_fork_in_parent() -> None:
    if OPEN_HANDLERS and not SHIPPING.get():
        if (gevent := patching_gevent()) is None:
            this_process().watch_children()
        else:  # later, because gevent's hub must not run until it has registered the child
            gevent.spawn(this_process().watch_children)


class _ExitHook:
    """Runs as an exit hook, and again after the last one, when `atexit` releases its callbacks.

    The application's hooks may run after this one and log, and a log call must not wait.
    """

    _again: Callable[[], None] | None = None

    def __call__(self) -> None:
        this_process().exit()
        self._again = lambda: this_process().exit()

    def __del__(self) -> None:
        if self._again is not None:
            self._again()


atexit.register(_ExitHook())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)


def is_configuring() -> bool:
    """Return whether this thread has the lock of `logging`, as it does within ``dictConfig``.

    A token's callback needs that lock as soon as it uses a logger, as requests and boto3 do.
    """
    is_owned = getattr(getattr(logging, "_lock", None), "_is_owned", None)
    return bool(is_owned and is_owned())


@contextmanager
def logging_unlocked() -> Iterator[None]:
    """Let other threads use `logging` during a wait, as `threading.Condition` would."""
    lock: Any = getattr(logging, "_lock", None)
    depth = 0
    try:
        while is_configuring():
            lock.release()
            depth += 1
        yield
    finally:
        for _ in range(depth):
            lock.acquire()
