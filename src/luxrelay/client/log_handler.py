"""`LogHandler`: publishes the records of the standard `logging` module.

Source: docs/how-to/audit-log.md.
"""

import gc
import logging
import math
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from luxrelay.bus import FeePayer, SigningKey, sender_address
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client.blocking.loop_thread import import_for_loop
from luxrelay.client.client import Relays, _connection
from luxrelay.client.connection import Connection, RelayContext, Tokens
from luxrelay.client.core.owners.values import checked_owners
from luxrelay.client.core.topics import checked_topic, namespace_of
from luxrelay.client.io.credentials import TokenCallback
from luxrelay.client.io.references import when_unreferenced
from luxrelay.client.logs.destination import LogDestination
from luxrelay.client.logs.location import spools_folder
from luxrelay.client.logs.migration import migrate
from luxrelay.client.logs.process import (
    OPEN_HANDLERS,
    LoggingProcess,
    is_configuring,
    logging_unlocked,
    this_process,
)
from luxrelay.client.logs.queue import LogQueue
from luxrelay.client.logs.records import RecordEncoder
from luxrelay.client.logs.reports import SHIPPING, report
from luxrelay.client.logs.shipper import LogRoute
from luxrelay.client.logs.spool import LogSpool
from luxrelay.client.sender import make_sender
from luxrelay.errors import ClientArgumentError, ClientFileError

_WAIT_S: Final = 8.0
"""Long enough for a failover, and below the 10 s after which Docker kills a container."""
_SAME_SHUTDOWN_S: Final = 1.0
"""`logging.shutdown` flushes and then closes, which must not wait a second time."""
_OWN_LOGGERS: Final = ("luxrelay", "asyncio")


class LogHandler(logging.Handler):
    """Publishes log records to a topic in packs, in the background.

    A log call writes its record to a file under ``$XDG_STATE_HOME/luxrelay``, so the record
    outlasts its process. The file is synced each second and at `flush`.
    The handlers of one user with the same topic, relays and key share that
    spool, and ship what any of them has left. A normal exit flushes it. At its start, a handler
    names on standard error the other spools whose records no running process ships.

    A record's payload is its formatted text, cut at 1 MiB. Its attributes are ``level``, ``logger``
    and ``time``. Records that are dropped are counted in a record with the attribute ``dropped``,
    or on standard error if that cannot be stored.

    Args:
        topic: Content topic, such as ``/audit/1/web``.
        relays: As for `AsyncClient`, like ``token``, ``key``, ``fee``, ``replicas`` and
            ``trusted_relays``.
        token: Bearer token, a function that returns one, or a mapping from each relay's address to
            its own. Django's error pages hide this option, but not ``relays``.
        level: The lowest level that it publishes.
        key: The sender's key or its file, for all processes of one machine. None generates
            one, which is kept in the spool.
        queue_bytes_max: A process's queue is full when so many bytes are not stored yet. By default
            it is full when the disk nearly is.
        block_s: Seconds for which log calls wait at a full queue while nothing is stored. After
            that they drop their records: at once with 0, and never with ``math.inf``.
        wait_s: Seconds for which `flush`, `close` and the exit wait while nothing is stored.
        fee: Pays for each pack.
        replicas: A record counts as stored when so many relays have synced it; by default
            the relays say how many.
        trusted_relays: The peer ids whose signatures count for that.
        fields: Up to 32 names of ``extra`` fields, which become attributes of the records that
            have them.
        host: Add the attribute ``host``: this text, or the machine's name for True.
        encrypted: The formatter encrypts, so the topic's policy may declare it encrypted.
        owners: As for `AsyncClient`: with the topic's owner, records are encrypted for its readers
            when they are sent. The spool has them in clear text.

    Raises:
        ClientArgumentError: the topic, a field or a limit is invalid.
        ClientFileError: there is no lasting folder for the spool.
        KeyFileError: the key file cannot be used.
    """

    def __init__(
        self,
        topic: str,
        relays: Relays = None,
        token: str | TokenCallback | Tokens | None = None,
        *,
        level: int | str = logging.NOTSET,
        key: SigningKey | Path | str | None = None,
        queue_bytes_max: int | None = None,
        block_s: float = 0.0,
        wait_s: float = _WAIT_S,
        fee: PrepaidPayer | FeePayer | None = None,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        fields: Sequence[str] = (),
        host: bool | str = False,
        encrypted: bool = False,
        owners: Mapping[str, bytes | str] | None = None,
    ) -> None:
        namespace_of(checked_topic(topic))
        self._encoder = RecordEncoder(fields, host=host)
        self._bytes_max: int | None = None
        if queue_bytes_max is not None:
            self._bytes_max = int(min(_limit(queue_bytes_max, "queue_bytes_max", 1), sys.maxsize))
        self._key_file = str(Path(key).absolute()) if isinstance(key, Path | str) else ""
        if not spools_folder(self._key_file).is_absolute():
            raise ClientFileError(
                "the user has no writable home, so log records would not outlast an outage",
                where="LogHandler",
                hint="set XDG_STATE_HOME to a folder that lasts, or give key a file in one",
            )
        self._block_s, self._wait_s = _limit(block_s, "block_s", 0), _limit(wait_s, "wait_s", 0)
        connection = _connect(relays, token)
        # Read now: a worker may have given up the right to read the key's file.
        sender = make_sender(
            key,
            fee=fee,
            replicas=replicas,
            trusted_relays=trusted_relays,
            encrypted=[topic] if encrypted else [],
        )
        destination = LogDestination(
            topic=topic,
            relays=connection.urls,
            sender="" if key is None else sender_address(sender.key.public_field).hex(),
            key_file=self._key_file,
            replicas=replicas or 1,
            one_disk=replicas == 1,
            trusted_relays=tuple(sender.trusted_relays),
            withhold_topics=connection.withhold_topics,
            bound_network=connection.bound_network,
            encrypted=encrypted,
            owner=_owner_of(topic, connection, owners),
        )
        self._route = LogRoute(destination, connection, sender)
        self._queues: dict[LoggingProcess, LogQueue] = {}
        self._gave_up_at = -math.inf
        super().__init__(level)
        import_for_loop()  # now, and not in the first log call of each forked job
        OPEN_HANDLERS.add(self)
        (process := this_process()).stranded.postpone()
        self._ship_leftovers(process)
        process.stranded.schedule(may_start_thread=not process.is_uwsgi_master)

    def handle(self, record: logging.LogRecord) -> bool:
        """Filter and emit without the handler's lock, which a waiting call would keep from all."""
        passed: object = self.filter(record)
        if passed:
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        return bool(passed)

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record to the spool; a full queue makes it wait, for ``block_s``.

        The warnings of the handler's own work go to standard error instead.
        """
        if (is_shipping := SHIPPING.get()) and not _is_of_finalizer(record):
            if record.levelno >= logging.WARNING:
                report(record.getMessage())
            return
        row = None
        try:
            row = self._encoder.row(record, self.format(record))
        except Exception:  # noqa: BLE001 - as every handler does
            self.handleError(record)
        process = this_process()
        queue, is_master = self._queue(process), process.is_uwsgi_master
        # A shipping thread may be the one that empties the queue, so it cannot wait.
        block_s = 0 if is_shipping else self._block_s
        queue.put(row, block_s, start=not (is_master or process.is_exiting))
        if process.stranded.pending:
            process.stranded.write()
        if not (process.runs_exit_hooks or is_shipping) and queue.writer.has_memory:
            queue.await_memory()  # os._exit may be next
        if is_master and not is_shipping:
            queue.prepare_for_fork()

    def flush(self) -> None:
        """Sync the spool and wait until it is stored; after ``wait_s``, say so on stderr."""
        if SHIPPING.get() or is_configuring() or self not in OPEN_HANDLERS:
            return
        queue = self._queue(process := this_process())
        process.stranded.write()
        if not queue.flush(process.wait_s(queue)):
            queue.report_rest()
            process.note_wait(queue, in_time=False)
            self._gave_up_at = time.monotonic()
        if process.is_uwsgi_master:
            queue.prepare_for_fork()

    def close(self) -> None:
        """Flush and end the threads; what is not stored by then stays in the spool.

        Within ``dictConfig`` this happens in the background. A later record opens the handler
        again, because ``dictConfig`` also closes handlers that stay in use.
        """
        process = this_process()
        queue = self._queues.pop(process, None)
        if is_configuring() or SHIPPING.get():
            if queue is not None:
                queue.finish()
        else:
            process.stranded.write()
            OPEN_HANDLERS.discard(self)
            if queue is not None:
                has_waited = time.monotonic() - self._gave_up_at < _SAME_SHUTDOWN_S
                process.note_wait(
                    queue, in_time=queue.close(0 if has_waited else process.wait_s(queue))
                )
        super().close()

    def _spool(self) -> LogSpool:
        """Return the spool of the present user, whom a worker may have changed since the fork."""
        return LogSpool(spools_folder(self._key_file) / self._route.destination.folder_name)

    def _queue(self, process: LoggingProcess) -> LogQueue:
        if (queue := self._queues.get(process)) is not None and not queue.ended:
            return queue
        if queue is not None and self._queues.get(process) is queue:
            self._queues.pop(process, None)
        made = LogQueue(self._route, self._spool(), self._bytes_max, self._wait_s)
        if (queue := self._queues.setdefault(process, made)) is made:  # one step, for any thread
            made.on_end = when_unreferenced(self, made.finish)
            process.add(made)
            OPEN_HANDLERS.add(self)
        return queue

    def _ship_leftovers(self, process: LoggingProcess) -> None:
        migrate(spool := self._spool())
        if not spool.pending() or process.is_exiting:
            return
        is_first = all(each.spool.folder != spool.folder for each in list(process.queues))
        queue = self._queue(process)
        if is_first:
            with logging_unlocked():
                queue.catch_up()
        if process.is_uwsgi_master:
            queue.prepare_for_fork()
        else:
            queue.start()


def _connect(relays: Relays, token: str | TokenCallback | Tokens | None) -> Connection:
    if not isinstance(token, Mapping):
        return _connection(relays, token)
    if not isinstance(relays, Connection | Mapping):
        urls = list(token) if relays is None else RelayContext.of(relays).urls
        if set(urls) == set(token):
            # By subscript, which is where dictConfig resolves a value such as ext://settings.token.
            return _connection({url: token[url] for url in urls}, None)
    what = "a mapping of tokens has to name the same addresses as relays"
    raise ClientArgumentError(what, where="token", hint="leave relays out")


def _owner_of(topic: str, connection: Connection, owners: object) -> str:
    """Return the address that the argument or else the context names; empty for none."""
    if (given := checked_owners(owners)) and topic not in given:
        raise ClientArgumentError(f"it does not name the topic {topic!r}", where="owners")
    return (checked_owners(connection.owners) | given).get(topic, b"").hex()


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
