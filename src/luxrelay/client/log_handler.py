"""`LogHandler`: publishes the records of the standard `logging` module.

Source: docs/how-to/audit-log.md.
"""

from __future__ import annotations

import gc
import logging
import math
import os
import sys
import time
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from luxrelay.bus import FeePayer, SigningKey
from luxrelay.bus._pack import Row
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client._blocking.log_queue import SHIPPING, LogQueue, attributes_of, report
from luxrelay.client._blocking.process_exit import ExitHooks
from luxrelay.client._config import PublisherConfig
from luxrelay.client._core.topics import checked_topic, namespace_of
from luxrelay.client._io.credentials import TokenCallback
from luxrelay.client._io.references import when_unreferenced
from luxrelay.client.client import AsyncClient, Relays, _connection
from luxrelay.errors import ClientArgumentError

_WAIT_S: Final = 8.0
"""Long enough for a failover, and below the 10 s after which Docker kills a container."""
_TEXT_BYTES_MAX: Final = 1024 * 1024
_NAME_CHARS_MAX: Final = 256
_SAME_SHUTDOWN_S: Final = 1.0
"""`logging.shutdown` flushes and then closes, which must not wait a second time."""
_WEB_SERVERS: Final = ("gunicorn.arbiter", "uwsgi")
"""Modules of servers whose forked workers run exit hooks."""
_OWN_LOGGERS: Final = ("luxrelay", "asyncio")
_IMPORTING_PID: Final = os.getpid()


class _Process:
    """The open queues of one process, and what its exit does to them."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.queues: dict[LogQueue, float] = {}
        """Each with its handler's ``wait_s``."""
        self._exiting = self._gave_up = False
        is_worker = any(name in sys.modules for name in _WEB_SERVERS)
        self._hooks = ExitHooks(self._exit, forked=pid != _IMPORTING_PID and not is_worker)

    def must_close(self) -> bool:
        """Return whether no thread may outlast a log call."""
        # uWSGI forks its workers without telling Python. They would wait for ever for the GIL, if
        # a thread had it just then.
        uwsgi: Any = sys.modules.get("uwsgi")
        is_parent = hasattr(uwsgi, "worker_id") and not uwsgi.worker_id() and not uwsgi.mule_id()
        return self._exiting or is_parent  # at the exit, no later hook would flush

    def flushes_at_exit(self) -> bool:
        """Return False if it may end without running any hook."""
        return self._hooks.flush_at_exit(self._exit)

    def add(self, queue: LogQueue, wait_s: float) -> None:
        for each in [x for x in list(self.queues) if x.ended]:
            self.queues.pop(each, None)
        self.queues[queue] = wait_s

    def close(self, queue: LogQueue, wait_s: float) -> None:
        """Close a queue; if each log call does, only the first waits long for a relay."""
        if not queue.close(min(wait_s, _SAME_SHUTDOWN_S) if self._gave_up else wait_s):
            self._gave_up = self.must_close()

    def _exit(self) -> None:
        if self._pid != os.getpid():  # a forked child inherits the hook
            _process(os.getpid())._exit()  # noqa: SLF001
            return
        self._exiting = True
        for queue, wait_s in list(self.queues.items()):
            self.close(queue, wait_s)


_process: Final = cache(_Process)
_process(_IMPORTING_PID)  # now, so that its hook runs after those that the application adds


class LogHandler(logging.Handler):
    """Publishes log records to a topic in packs, in the background.

    A record's payload is its formatted text, cut at 1 MiB. Its attributes are ``level``, ``logger``
    and ``time``. Records that are dropped are counted in a record with the attribute ``dropped``,
    or on standard error if that cannot be stored. It connects at its first record in each process,
    and flushes at a normal exit. It handles no signal.

    Args:
        topic: Content topic, such as ``/audit/1/web``.
        relays: As for `AsyncClient`, like ``token``, ``key``, ``fee``, ``replicas`` and
            ``trusted_relays``.
        token: Bearer token, or a function that returns one.
        level: The lowest level that it publishes.
        key: The sender's key or its file. None generates one for each process.
        queue_bytes_max: The queue is full when so many bytes are not stored yet.
        block_s: Seconds for which log calls wait at a full queue while nothing is stored. After
            that they drop their records: at once with 0, and never with ``math.inf``.
        wait_s: Seconds for which `flush`, `close` and the exit wait while nothing is stored.
        fee: Pays for each pack.
        replicas: A record counts as stored when so many relays have synced it.
        trusted_relays: The peer ids whose signatures count for that.

    Raises:
        ClientArgumentError: the topic or a limit is invalid.
        KeyFileError: the key file cannot be used.
    """

    def __init__(
        self,
        topic: str,
        relays: Relays = None,
        token: str | TokenCallback | None = None,
        *,
        level: int | str = logging.NOTSET,
        key: SigningKey | Path | str | None = None,
        queue_bytes_max: int = 32 * 1024 * 1024,
        block_s: float = 0.0,
        wait_s: float = _WAIT_S,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int = 1,
        trusted_relays: Sequence[str] = (),
    ) -> None:
        namespace_of(checked_topic(topic))
        self._topic = topic
        self._bytes_max = int(min(_limit(queue_bytes_max, "queue_bytes_max", 1), sys.maxsize))
        self._block_s, self._wait_s = _limit(block_s, "block_s", 0), _limit(wait_s, "wait_s", 0)
        make = partial(
            AsyncClient,
            _connection(relays, token),
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            lazy=True,
            pack=True,
        )
        sender = make(key=key, config=PublisherConfig(wait_s=math.inf))._lanes.sender  # noqa: SLF001
        # Not the file: a worker may have given up the right to read it.
        self._client = partial(make, key=None if key is None else sender.key, config=sender.config)
        self._queues: dict[int, LogQueue] = {}
        """By process; a fork copies no thread."""
        self._gave_up_at = -math.inf
        super().__init__(level)

    def handle(self, record: logging.LogRecord) -> bool:
        """Filter and emit without the handler's lock, which a waiting call would keep from all."""
        passed: object = self.filter(record)
        if passed:
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        return bool(passed)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record; where the process may end without notice, also wait until it is stored.

        The warnings of the handler's own work go to standard error instead.
        """
        if (is_shipping := SHIPPING.get()) and not _is_of_finalizer(record):
            if record.levelno >= logging.WARNING:
                report(record.getMessage())
            return
        row = None
        try:
            row = _row(record, self.format(record))
        except Exception:  # noqa: BLE001 - as every handler does
            self.handleError(record)
        process = _process(os.getpid())
        queue = self._queue(process)
        queue.put(row, 0 if is_shipping else self._block_s)
        if is_shipping:  # this thread may be the one that empties the queue, so it cannot wait
            if process.must_close():
                queue.finish()
        elif process.must_close():
            self._close_queue()
        elif not process.flushes_at_exit():
            queue.flush(self._wait_s, once=True)

    def flush(self) -> None:
        """Wait until the queued records are stored; after ``wait_s``, say so on standard error."""
        queue = self._queues.get(os.getpid())
        if queue is not None and not SHIPPING.get() and not queue.flush(self._wait_s):
            self._gave_up_at = time.monotonic()

    def close(self) -> None:
        """Flush, report what is left as dropped, and end the threads.

        A later record opens it again, because ``dictConfig`` also closes handlers that stay in use.
        """
        self._close_queue()
        super().close()

    def _queue(self, process: _Process) -> LogQueue:
        pid = os.getpid()
        if (queue := self._queues.get(pid)) is not None and not queue.ended:
            return queue
        if queue is not None and self._queues.get(pid) is queue:
            self._queues.pop(pid, None)
        made = LogQueue(self._client(), self._topic, self._bytes_max)
        if (queue := self._queues.setdefault(pid, made)) is made:  # one step, for any thread
            process.add(made, self._wait_s)
            made.start(when_unreferenced(self, made.finish))
        return queue

    def _close_queue(self) -> None:
        if (queue := self._queues.pop(pid := os.getpid(), None)) is not None:
            has_waited = time.monotonic() - self._gave_up_at < _SAME_SHUTDOWN_S
            _process(pid).close(queue, 0.0 if has_waited else self._wait_s)


def _is_of_finalizer(record: logging.LogRecord) -> bool:
    """Return whether the application logs, from a garbage collection in one of our threads."""
    if record.name.partition(".")[0] in _OWN_LOGGERS or not gc.isenabled():
        return False
    # A collection does nothing while another is running. `gc.callbacks` would say so directly, but
    # would slow down all of the host's collections, and swallow a Ctrl-C that arrives in one.
    before = gc.get_stats()
    gc.collect(0)
    return gc.get_stats() == before


def _limit(value: object, name: str, lowest: int) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= lowest:
        raise ClientArgumentError(f"a number from {lowest} is expected", where=name)
    return value


def _row(record: logging.LogRecord, text: str) -> Row:
    payload, more = text.encode(errors="backslashreplace"), {}
    if len(payload) > _TEXT_BYTES_MAX:  # or a huge input would keep its own record out of the log
        more["truncated"] = str(len(payload))
        payload = payload[:_TEXT_BYTES_MAX].decode(errors="ignore").encode()
    level, name = str(record.levelname)[:_NAME_CHARS_MAX], str(record.name)[:_NAME_CHARS_MAX]
    return payload, attributes_of(level, name, record.created, **more)
