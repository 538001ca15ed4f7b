"""`ingest`: copies messages from relays to the tables of the archive, exactly once.

One streaming query with ``Trigger.AvailableNow`` reads up to the heads as of its start
(`data_source`). Each micro-batch, which is bounded in rows and bytes, passes once through Python on
the executors, which parse, hash and verify (`decode`), and Spark writes it (`batches`). After the
last one the other tables get their rows (`drain`), gaps are asked for again (`refetching`), and
the derived tables are updated (`derived`).

Exactly once: each batch has a number, and its range of sequences is on disk before it is read; the
tables record the numbers that they contain, and a checkpoint that disagrees with them is replaced
(`resume`). `service` does the same with a standing query. Changes here also concern
`schema` and `completeness`.

Source: 21-51; decisions J11, P42.
"""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.archive.batch_reports import BatchReports, ReportingTables
from luxrelay.archive.handoff import HandoffReport
from luxrelay.archive.inputs import BYTES_PER_BATCH, Input, RelayInput, SegmentInput
from luxrelay.archive.own_session import is_connect, query_session
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.steps import step
from luxrelay.archive.tables.batches import BatchReport, BatchWriter
from luxrelay.archive.tables.commits import Run, running
from luxrelay.archive.tables.derived import RefreshReport, refresh
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.root import Location, Root, spark_path
from luxrelay.archive.tables.ticket import take_over
from luxrelay.archive.upkeep.statements import Statements, settle_finality
from luxrelay.errors import ArchiveError
from luxrelay.spark.jvm_errors import failure
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.offsets import RelayStanding
from luxrelay.spark.source.options import HeadMode, ReadMode

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.readwriter import DataStreamReader, DataStreamWriter


ROWS_PER_BATCH: Final = 200_000
"""Raw rows of one micro-batch when not given."""
_POLL_S: Final = 1
"""Seconds between two checks whether the run should stop."""
_STARTS: Final = 10
"""Times that Spark is asked to begin a run: it gives the Python that plans it ten seconds to
start, which a busy machine may miss."""
_SLOW_START: Final = "Python worker failed to connect back"


@dataclass(frozen=True, slots=True, kw_only=True)
class IngestReport:
    """What one run of `ingest` did."""

    batches: tuple[BatchReport, ...]
    """The micro-batches, in order; none when nothing was new."""
    rows_by_relay: dict[str, int]
    """Rows that each relay served, good and bad."""
    rejected_by_code: dict[int, int]
    """Rejected rows by the code of their verdict (`luxrelay.bus.Code`)."""
    unread: dict[str, int]
    """Relays that could not be read, with the number of tasks that missed them; at least 1."""
    seconds: float
    """Time of the whole run, without the start of Spark."""
    ephemeral: int = 0
    """Valid rows that were passed over because their class is Ephemeral."""
    erased: int = 0
    """Rows of erased senders that were passed over, outside the lanes erased with them."""
    derived: RefreshReport | None = None
    """The result of refreshing the derived tables; None if that was not requested."""
    handoff: HandoffReport | None = None
    """The result of sending watermarks to the relays; None if that was not requested."""
    rejected_by_relay: dict[str, int] = field(default_factory=dict)
    """Rejected rows that each relay served."""
    run_id: str = ""
    """Its receipt in the table ``runs``, if it has changed a table."""
    standings: dict[str, RelayStanding] = field(default_factory=dict)
    """Each relay's heads compared with the checkpoint, for those that answered at the end."""
    refetched: int = 0
    """Messages that had come too late for their batch, and were fetched after the last one."""
    missed: tuple[int, int] | None = None
    """Set by the run that finds it: from when to when, in Unix milliseconds, relays got messages of
    lanes that they no longer list. The archive may lack some, and knows no gap for them."""
    unserved: tuple[bytes, ...] = ()
    """The ids of topics that earlier batches have read, and that only unreadable relays have, or
    that a new token denies. Their new messages are not being archived."""

    @property
    def rows(self) -> int:
        """Raw rows read."""
        return sum(batch.rows for batch in self.batches)

    @property
    def messages(self) -> int:
        """Messages read, each counted once; new in the archive unless its checkpoint was lost."""
        return sum(batch.messages for batch in self.batches) + self.refetched

    @property
    def records(self) -> int:
        """Records in the messages of its batches; a plain message is one."""
        return sum(batch.records for batch in self.batches)

    @property
    def lost(self) -> int:
        """Sequences that had expired unread; they are in the table ``gaps``."""
        return sum(batch.lost for batch in self.batches)

    @property
    def rejected(self) -> int:
        """Rows that are no messages."""
        return sum(batch.rejected for batch in self.batches)


def ingest(
    session: ArchiveSession,
    *,
    relays: Sequence[str],
    out: Root,
    namespaces: str = "all",
    read_mode: ReadMode = "all",
    heads: HeadMode = "contiguous",
    starting: str = "earliest",
    fail_on_data_loss: bool = True,
    rows_per_batch: int = ROWS_PER_BATCH,
    progress: Callable[[BatchReport], None] | None = None,
    rules: ArchiveRules | None = None,
    derived: bool = True,
    handoff: bool = False,
    stop: threading.Event | None = None,
    statements: Statements | None = None,
    tls: Mapping[str, str] | None = None,
    hole_patience_ms: int = 60_000,
    outage_timeout_ms: int = 0,
    pattern: str | Sequence[str] = (),
    bytes_per_batch: int = BYTES_PER_BATCH,
    compare_payloads: bool = False,
    members: Sequence[str] | None = None,
) -> IngestReport:
    """Read everything the relays hold and the archive has not read; return what was done.

    A run goes on where the last one ended, also after a crash; nothing is written twice. When the
    checkpoint is damaged or does not fit the tables, it goes on from what the tables contain.

    Args:
        session: A running Spark.
        relays: Addresses ``host:port`` of RelaySync services, 1 to 64.
        out: The archive, a folder or ``s3://bucket/prefix``; made when absent.
        namespaces: ``all``, ids as hex with commas, or ``parent:<hex>``.
        read_mode: ``all`` reads each relay and counts copies, ``any`` reads one of them a range.
        heads: Let a lane wait at a hole or for a payload (``contiguous``), or not (``latest``).
        starting: Where the first run begins: ``earliest``, ``latest``, or JSON offsets.
        fail_on_data_loss: Stop when relays have forgotten what was not read; else go on, and the
            gap shows in `audit`.
        rows_per_batch: Rows of one micro-batch, all relays together, 1 to 10,000,000.
        progress: Told of each micro-batch when it is written.
        rules: Signing mode and policies (`rules.ArchiveRules`); LP-6411's own signatures and no
            policies when not given.
        handoff: Report the archive's progress to the relays, so that they keep unread messages;
            they must allow it (``sync.allow_handoff``).
        stop: Ends the run after the micro-batch that is being written, when it is set.
        statements: Signed statements on finality, joined to the messages of this run and of those
            before (`statements.apply_finality`); with ``derived`` only.
        tls: The source's options ``tlsCa``, ``tlsCertificate``, ``tlsKey``, ``tokenFile``,
            ``tokenVariable`` and ``tokenInClear``.
        hole_patience_ms: How long a lane waits, ms; 1 to 86,400,000. What it has passed is a gap,
            which every run asks for again.
        outage_timeout_ms: How long a run that has begun waits for relays that it needs, ms; up to a
            week. ``stop`` does not end that wait.
        pattern: In place of ``namespaces``: archive the topics whose names match, such as
            ``/fleet/**``, also those that appear later. Their names go into the table ``topics``.
        bytes_per_batch: Bytes of one micro-batch, with each message counted once. A batch has at
            least one message, however large.
        compare_payloads: Fetch every payload from every relay, to find all bad copies. Otherwise
            most payloads above 4 KiB come from the first relay that has a valid one.
        members: Close a day when these members of a consortium and the relays' own cluster have
            reported; None for all members. The messages of the others are archived too.
        derived: Bring the derived tables up to date at the end; without, `derive` does it later.

    Raises:
        ArchiveArgumentError: a value is out of range.
        ArchiveError: ``archive.foreign``, ``archive.busy``, ``archive.data_loss``, or
            ``archive.failed`` when Spark ends with an error.
        SyncUnreachableError: nobody serves a range.

    """
    source = RelayInput(
        relays=relays,
        namespaces=namespaces,
        read_mode=read_mode,
        heads=heads,
        starting=starting,
        fail_on_data_loss=fail_on_data_loss,
        rows_per_batch=rows_per_batch,
        bytes_per_batch=bytes_per_batch,
        compare_payloads=compare_payloads,
        tasks=session.config.tasks,
        hole_patience_ms=hole_patience_ms,
        outage_timeout_ms=outage_timeout_ms,
        tls=tls or {},
        handoff=handoff,
        patterns=[pattern] if isinstance(pattern, str) else pattern,
        network=rules.network if rules else None,
        members=[members] if isinstance(members, str) else members,
    )
    return _once(
        session, source, out, progress, rules, derived=derived, stop=stop, statements=statements
    )


def ingest_segments(
    session: ArchiveSession,
    *,
    segments: Path,
    out: Root,
    progress: Callable[[BatchReport], None] | None = None,
    rules: ArchiveRules | None = None,
    derived: bool = True,
    stop: threading.Event | None = None,
    statements: Statements | None = None,
    fail_on_data_loss: bool = True,
) -> IngestReport:
    """Read segment files that the archive has not read; arguments and errors of `ingest`.

    The same messages may also be pulled from relays: rows are merged by each table's key, so that
    the two ways never double one another, nor does reading a file again.

    Args:
        session: A running Spark.
        segments: A folder of segments (`segment_files`).
        out: The archive, a folder or ``s3://bucket/prefix``; made when absent.
        progress: As in `ingest`.
        rules: As in `ingest`.
        derived: As in `ingest`.
        stop: As in `ingest`.
        statements: As in `ingest`.
        fail_on_data_loss: Stop if a file that an interrupted run had planned to read is gone.

    Raises:
        ArchiveError: as in `ingest`, and ``archive.segment`` for a file that cannot be read.

    """
    source = SegmentInput(segments, fail_on_data_loss)
    return _once(
        session, source, out, progress, rules, derived=derived, stop=stop, statements=statements
    )


def _once(
    session: ArchiveSession,
    source: Input,
    out: Root,
    progress: Callable[[BatchReport], None] | None,
    rules: ArchiveRules | None,
    *,
    derived: bool = True,
    stop: threading.Event | None = None,
    statements: Statements | None = None,
) -> IngestReport:
    """Read what is there now, holding the archive throughout."""
    began = time.monotonic()
    with running(session.spark, out, "ingest", create=True) as run:
        take_over(run.folder, source.stream)
        options = source.begin(run)
        writer = source.writer(run.folder, rules or ArchiveRules())
        writer.progress, writer.stop = progress, stop
        spark = query_session(session.spark, run.spark)
        with step(f"looking for new messages in the {source.stream}"):
            _run(spark, source.format, options, source.checkpoint(run.folder), writer)
        report = _finish(run, source, writer, statements, derived=derived)
    return replace(report, standings=source.standings(), seconds=time.monotonic() - began)


def derive(session: ArchiveSession, *, out: Root) -> RefreshReport:
    """Bring the derived tables of an archive up to date, after runs that did not.

    Args:
        session: A running Spark.
        out: The archive folder.

    Raises:
        ArchiveError: ``archive.foreign``, ``archive.busy`` or ``archive.failed``.

    """
    with running(session.spark, out, "derive") as run:
        return refresh(run)


def _finish(
    run: Run,
    source: Input,
    writer: BatchWriter,
    statements: Statements | None,
    *,
    derived: bool = True,
) -> IngestReport:
    """Note what was read in the receipt and bring the other tables up to date; has no times."""
    drain(run)
    retried = source.retry(run, writer.rules, writer.stop)
    # Only tasks count a relay, and a run has none if all that is new is at that relay.
    unread = dict(sorted((dict.fromkeys(source.unread(), 1) | writer.unread).items()))
    told = source.record(run, retried, is_stopping=bool(writer.stop and writer.stop.is_set()))
    run.details |= {
        "batches": [batch.batch for batch in writer.batches],
        "messages": sum(batch.messages for batch in writer.batches),
        "refetched": retried.messages,
        "rows": writer.rows_by_relay,
        "rejected": writer.rejected_by_code,
        "unread": unread,
        "rules": {
            "bound_network": writer.rules.network,
            "policies_of": [name.hex() for name in writer.rules.parents],
        },
    }
    made = refresh(run) if derived else None
    if derived and statements is not None:
        settle_finality(run, statements)
    return IngestReport(
        batches=tuple(writer.batches),
        rows_by_relay=dict(sorted(writer.rows_by_relay.items())),
        rejected_by_code=dict(sorted(writer.rejected_by_code.items())),
        unread=unread,
        seconds=0,
        ephemeral=writer.ephemeral,
        erased=writer.erased,
        derived=made,
        handoff=told,
        rejected_by_relay=dict(sorted(writer.rejected_by_relay.items())),
        run_id=run.folder.run_id,
        refetched=retried.messages,
        missed=source.missed(),
        unserved=source.unserved(),
    )


def _run(
    spark: SparkSession,
    source: str,
    options: Mapping[str, str],
    checkpoint: Location,
    writer: BatchWriter,
) -> None:
    stream = partial(_stream, spark.readStream.format(source).options(**options), checkpoint)
    if not is_connect(spark):
        run_when_started(
            partial(stream, writer.write, writer.stopped.is_set), lambda: bool(writer.batches)
        )
        return
    with BatchReports(writer.folder, writer.take) as reports:

        def stopped() -> bool:
            reports.take()
            return writer.stopped.is_set()

        def begun() -> bool:
            reports.take()
            return bool(writer.batches)

        write = ReportingTables(writer.tables)
        run_when_started(partial(stream, write, stopped), begun)
        reports.take()


def run_when_started(run: Callable[[], None], begun: Callable[[], bool]) -> None:
    """Call ``run`` again, nine times at most, while Spark's Python does not start in time.

    Args:
        run: A whole run.
        begun: Whether it has written a batch, after which nothing is tried again.

    Raises:
        ArchiveError: what ``run`` raised last, or at once for another reason.

    """
    for left in reversed(range(_STARTS)):
        try:
            return run()
        except ArchiveError as error:
            if not left or _SLOW_START not in error.what or begun():
                raise
    return None


def _writing_to(
    reader: DataStreamReader, checkpoint: Location, write: Callable[[DataFrame, int], None]
) -> DataStreamWriter:
    """Return the query of an ingest, which lacks its trigger."""
    return (
        reader.load()
        .writeStream.foreachBatch(write)
        .option("checkpointLocation", spark_path(checkpoint))
        .queryName(f"luxrelay-ingest-{checkpoint.name}")
    )


def _stream(
    reader: DataStreamReader,
    checkpoint: Location,
    write: Callable[[DataFrame, int], None],
    stopped: Callable[[], bool],
) -> None:
    from pyspark.errors import PySparkException  # noqa: PLC0415  # heavy; a session is here

    query = None
    try:
        query = _writing_to(reader, checkpoint, write).trigger(availableNow=True).start()
        while not query.awaitTermination(_POLL_S):
            if stopped():
                break  # what of a batch has begun since is read and written by the next run
    except PySparkException as error:
        if not stopped():
            raise failure(error, "ingest") from None
    finally:
        if query is not None and query.isActive:
            query.stop()
