"""`ingest --every`: one standing query, with periodic jobs and other writers between its batches.

A batch takes a turn at the writer's lock (`turns`) and commits only ``messages``. It reads again
what another writer may have changed in the meantime, such as who is erased. Timers end a *run*
(staged rows, gaps, derived tables, finality, handoff, a row in ``runs``),
merge small files and apply retention, each in a turn of its own.

With Spark Connect the batches are written by a process of the server, so the two sides share
their state through a file, the `Ticket`.

If the archive is still busy 30 s after SIGTERM, the service leaves its batch and the end of its run
to the next start.
"""

import queue
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from luxrelay.archive.batch_reports import BatchReports, report_to
from luxrelay.archive.continuous import _PASSING, follow
from luxrelay.archive.inputs import Input
from luxrelay.archive.locale import require_nameable
from luxrelay.archive.own_session import own_session, query_session
from luxrelay.archive.pipeline import IngestReport, _finish, _writing_to
from luxrelay.archive.rows.schema import WRITTEN
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.steps import step
from luxrelay.archive.tables.batches import BatchCounts, BatchReport, BatchWriter
from luxrelay.archive.tables.checkpoint import last_committed
from luxrelay.archive.tables.commits import _recording, spark_errors
from luxrelay.archive.tables.delta import version_of
from luxrelay.archive.tables.folder import ArchiveFolder, _claiming, writing
from luxrelay.archive.tables.root import Root, locate
from luxrelay.archive.tables.ticket import Ticket
from luxrelay.archive.timers import Timers
from luxrelay.archive.upkeep.maintenance import RetentionConfig, _retain
from luxrelay.archive.upkeep.small_files import merge_small_files, remove_old_files
from luxrelay.archive.upkeep.statements import Statements
from luxrelay.errors import ArchiveError, LuxRelayError, SyncUnreachableError
from luxrelay.spark.jvm_errors import carry
from luxrelay.spark.rows.rules import ArchiveRules

if TYPE_CHECKING:
    from pyspark.sql import DataFrame
    from pyspark.sql.streaming.query import StreamingQuery

STOP_S: Final = 30
"""How long a service that is to stop waits for its own batch or another writer."""
VACUUM_S: Final = 86_400
_COMMIT_S: Final = 10
"""How long Spark may take to note in its checkpoint a batch that the tables have."""
_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceConfig:
    """Intervals of a standing ingest in seconds, where 0 is never, and what it does at them."""

    every_s: float
    derive_s: float
    compact_s: float = 0
    retain_s: float = 0
    retention: RetentionConfig = field(default_factory=RetentionConfig)
    rules: ArchiveRules = field(default_factory=ArchiveRules)
    statements: Statements | None = None
    outage_s: float = 0
    restart_after: int = 10
    """Queries in one JVM: each one that fails leaves sockets and threads behind."""


@dataclass(frozen=True, slots=True)
class _BatchInTurn:
    """The ``foreachBatch`` function of the standing query; pickles by value if ``report`` does."""

    source: Input
    rules: ArchiveRules
    ticket: Ticket
    report: Callable[[BatchCounts], None]

    def __call__(self, raw: DataFrame, batch: int) -> None:
        try:
            with writing(self.ticket.root, pause=self._pause) as opened:
                folder = self.ticket.admit(opened)
                # Reported within the turn, so that it counts for the run whose id it carries.
                self.report(self.source.writer(folder, self.rules).tables.write(raw, batch))
        except LuxRelayError as error:
            raise carry(error) from None

    def _pause(self, seconds: float) -> None:
        self.ticket.run_id()  # raises once the service has stopped
        time.sleep(seconds)


class IngestService:
    """A standing ingest.

    Args:
        session: A running Spark.
        source: The input to read.
        out: The archive; made when absent.
        config: Intervals and rules.
        stop: Set it to stop the service.
        progress: Is called with each batch.
        told: Is called with the report of each run, and with each error from which the service
            recovers.

    """

    def __init__(
        self,
        session: ArchiveSession,
        source: Input,
        out: Root,
        config: ServiceConfig,
        *,
        stop: threading.Event,
        progress: Callable[[BatchReport], None],
        told: Callable[[IngestReport | LuxRelayError], None],
    ) -> None:
        self.session, self.source, self.out, self.config = session, source, locate(out), config
        self.stop, self.progress, self.told = stop, progress, told
        intervals = {
            "derive": config.derive_s,
            "compact": config.compact_s,
            "vacuum": config.compact_s and VACUUM_S,
            "retain": config.retain_s,
        }
        self.timers = Timers(intervals, time.monotonic())
        self._queries = 0
        self._worked = False

    def run(self) -> None:
        """Archive until ``stop``; a query that fails is replaced, within the limits of `follow`."""
        follow(
            self._one_query,
            every_s=self.config.every_s,
            stop=self.stop,
            told=self.told,
            outage_s=self.config.outage_s,
            worked=lambda: self._worked,
        )

    def _one_query(self) -> IngestReport:
        self._worked = False
        if self._queries >= self.config.restart_after or self.session._has_died():  # noqa: SLF001
            self._queries = 0
            with step("restarting Spark"):
                self.session.restart()
        with spark_errors("ingest"), ExitStack() as stack:
            require_nameable(self.session.spark, self.out)
            stack.enter_context(_claiming(self.out, self.source.stream))
            self.source.require_reachable()  # costs less than a query that fails
            self._queries += 1
            query = _Query(self, stack)
            try:
                return query.serve()
            finally:
                self._worked = query.worked


class _Query:
    """One streaming query of a service, from its start until ``stack`` closes."""

    def __init__(self, service: IngestService, stack: ExitStack) -> None:
        from pyspark.sql.utils import is_remote  # noqa: PLC0415  # heavy; a session is here

        self._service = service
        self._spark = stack.enter_context(own_session(service.session.spark))
        self._source, self._config = service.source, service.config
        self._arrived = queue.SimpleQueue[BatchCounts]()
        self._files: BatchReports | None = None
        self._last_batch, self._stopping_s = -1, 0.0
        self.worked = False
        """A run has ended well after a trigger that succeeded."""
        with (
            writing(service.out, pause=self._pause) as folder,
            _recording(self._spark, folder, "ingest") as run,
        ):
            options = self._source.begin(run)
            self._ticket = Ticket.issue(run.folder, self._source.stream)
            stack.callback(self._ticket.revoke)
            self._checkpoint = self._source.checkpoint(run.folder)
            self._begin_run(run.folder)
            report: Callable[[BatchCounts], None] = self._arrived.put
            if is_remote():
                files = BatchReports(run.folder, self._arrived.put, self._source.stream)
                self._files = stack.enter_context(files)
                report = partial(report_to, files.path)
        write = _BatchInTurn(self._source, self._config.rules, self._ticket, report)
        with step("starting the query"):
            self._query = self._start(options, write)
        stack.callback(self._stop_query)

    def _start(self, options: dict[str, str], write: _BatchInTurn) -> StreamingQuery:
        from luxrelay.archive.paced import TRIGGER_S, paced  # noqa: PLC0415  # PySpark

        spark = query_session(self._service.session.spark, self._spark)
        reader = paced(spark, self._source.format, self._config.every_s).options(**options)
        writer = _writing_to(reader, self._checkpoint, write)
        return writer.trigger(processingTime=f"{TRIGGER_S} seconds").start()

    def _stop_query(self) -> None:
        self._ticket.revoke()  # first: Spark waits for a batch that waits for its turn
        if self._query.isActive:
            self._query.stop()

    def serve(self) -> IngestReport:
        """Do the periodic jobs until the service is to stop; return the report of the last run."""
        service = self._service
        try:
            with spark_errors("ingest"):
                while not service.stop.is_set():
                    self._poll()
        except LuxRelayError:
            with suppress(LuxRelayError), spark_errors("ingest"):
                self._stop_query()
                self._take()
                if self._tally.batches:  # they are committed, and get their receipt if they can
                    service.told(self._end_run(last=True))
            raise
        self._ticket.revoke()  # a batch that is being written ends; no other begins
        return self._end_run(last=True)

    def _poll(self) -> None:
        service = self._service
        if self._query.awaitTermination(_POLL_S):  # type: ignore[arg-type]  # takes fractions
            raise ArchiveError("the query was stopped in Spark", code="archive.failed")
        self._take()
        job = service.timers.due(time.monotonic())
        if job is None or service.stop.is_set():
            return
        try:
            if job == "derive":
                service.told(self._end_run(last=False))
                self._source.require_reachable()
            else:
                self._maintain(job)
        except (ArchiveError, SyncUnreachableError) as error:
            # Batches do not depend on upkeep, and the source itself waits for its relays.
            if isinstance(error, ArchiveError) and (job == "derive" or error.code not in _PASSING):
                raise
            service.told(error)
        finally:
            service.timers.done(job, time.monotonic())

    def _take(self) -> None:
        if self._files is not None:
            self._files.take()
        while not self._arrived.empty():
            counts = self._arrived.get()
            self._last_batch = counts.report.batch
            self._tally.take(counts)

    def _pause(self, seconds: float) -> None:
        """Wait for a turn, but only ``STOP_S`` in all once the service is to stop."""
        self._stopping_s += seconds if self._service.stop.is_set() else 0
        if self._stopping_s > STOP_S:
            raise ArchiveError(
                "stopped while the archive was being written to",
                where=str(self._service.out),
                hint="nothing is lost; the next ingest updates the derived tables",
                code="archive.busy",
            )
        time.sleep(seconds)

    def _begin_run(self, folder: ArchiveFolder) -> None:
        folder = replace(folder, run_id=uuid.uuid4().hex)
        self._tally = BatchWriter(
            folder, self._service.progress, rules=self._config.rules, stop=self._service.stop
        )
        self._began, self._began_ms = time.monotonic(), time.time_ns() // 1_000_000
        self._versions = {table.name: version_of(folder, table) for table in WRITTEN}
        self._ticket.assign(folder.run_id)

    def _end_run(self, *, last: bool) -> IngestReport:
        """Bring all tables up to date with the batches so far, and write their receipt."""
        with writing(self._service.out, pause=self._pause) as opened:
            self._take()
            self._await_commit()
            if last:
                self._stop_query()
            else:
                self._ticket.admit(opened)
            folder = replace(self._ticket.same_checkpoint(opened), run_id=self._tally.folder.run_id)
            self._source.renew(folder)
            since = self._versions if self._tally.batches else {}
            with _recording(self._spark, folder, "ingest", since=since) as run:
                run.began_ms = self._began_ms
                report = _finish(run, self._source, self._tally, self._config.statements)
            report = replace(report, seconds=time.monotonic() - self._began)
            if not last:
                self._begin_run(folder)
        self.worked |= bool(report.batches or self._query.lastProgress)
        return replace(report, standings=self._source.standings())

    def _await_commit(self) -> None:
        """Wait until the checkpoint has the last batch: watermarks must not be ahead of it."""
        deadline = time.monotonic() + _COMMIT_S
        while last_committed(self._checkpoint) < self._last_batch and time.monotonic() < deadline:
            time.sleep(0.05)

    def _maintain(self, job: str) -> None:
        with (
            writing(self._service.out, pause=self._pause) as folder,
            _recording(self._spark, folder, "retain" if job == "retain" else "compact") as run,
        ):
            if job == "retain":
                _retain(run, self._config.retention)
            elif job == "compact":
                merge_small_files(run)
            else:
                remove_old_files(run)
