"""Writes one micro-batch of raw rows to ``messages`` in one commit, exactly once.

Theory of operation
-------------------
*Decides* what a batch that runs again may write, and when a batch has to be merged.
*Does not know* where rows come from and how far a run goes (`pipeline`).
Executors read and check the rows in the one job that writes them. They hand Spark the messages, and
stage the rest, with their counts, for the other tables (`staging`, `drain`).
*Exactly once*: a batch carries the checkpoint's name and its number into the table's log, and Delta
skips it when it runs again after a crash. Within one checkpoint a sequence is read once, so
appending is enough. When a checkpoint was lost and the archive reads again from the relays, reads a
gap or a lane again, or has also read segment files, the same rows are merged by their key instead.
*Bounds*: none of its own; a batch is as large as the source's limit.
*What else to change when you change this*: `finished_rows`, `copies`, `account`.

Source: 21-52; decisions J8, J11, P42.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from luxrelay.archive.keyrings import keeping_keyrings
from luxrelay.archive.own_session import release_rdds
from luxrelay.archive.policies import current_rules, require_versions
from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.settings import WRITING, bounded, configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.checkpoint import may_repeat, sync_checkpoint
from luxrelay.archive.tables.commits import Txn, append, spark_errors
from luxrelay.archive.tables.copies import merge_messages, without_copies
from luxrelay.archive.tables.delta import erased_senders, erasures, txn_version
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import names_in, remove_folder
from luxrelay.archive.tables.staging import Note, StagingTask, notes_in, stage_of
from luxrelay.bus import Code
from luxrelay.errors import LuxRelayError
from luxrelay.spark.jvm_errors import carry
from luxrelay.spark.rows.decode import checker
from luxrelay.spark.rows.rules import CODE_EPHEMERAL, CODE_ERASED, ArchiveRules
from luxrelay.spark.rows.schema import CODE_UNREAD
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.task_source import Check, delivers_tasks

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_MERGES: Final = "luxrelay-merges"
"""The application under which ``messages`` counts the batches that have no number of their own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchReport:
    """What one micro-batch did."""

    batch: int
    """Its number in the checkpoint, from 0."""
    rows: int
    """Raw rows read, all relays together."""
    messages: int
    """Messages in it, each counted once."""
    rejected: int
    """Rows that are no messages."""
    seconds: float
    """Time from reading to the commit."""
    lost: int = 0
    """Sequences that had expired unread, where that is allowed."""
    records: int = 0
    """Records in its messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchCounts:
    """What one micro-batch held and where it came from; made where the batch is written."""

    report: BatchReport
    """The summary that the user sees."""
    rows_by_relay: dict[str, int]
    """Rows, good and bad."""
    rejected_by_code: dict[int, int]
    """Rejected rows by the code of their verdict."""
    unread: dict[str, int]
    """Tasks that missed a relay."""
    ephemeral: int
    """Valid rows that are not archived because their retention class is ephemeral."""
    erased: int = 0
    """Rows of erased senders."""
    rejected_by_relay: dict[str, int] = field(default_factory=dict)
    """Rejected rows."""
    idle: bool = False
    """It had nothing to read, and only brings the checkpoint up to date."""
    warnings: tuple[str, ...] = ()
    """The warnings of the batch's tasks, and the relays that have served bad copies."""


class StreamStoppedError(Exception):
    """A micro-batch arrived after the run was asked to stop."""


@dataclass(slots=True)
class BatchWriter:
    """Writes micro-batches and adds them up; lives on the driver."""

    folder: ArchiveFolder
    progress: Callable[[BatchReport], None] | None
    batches: list[BatchReport] = field(default_factory=list)
    rows_by_relay: Counter[str] = field(default_factory=Counter)
    rejected_by_code: Counter[int] = field(default_factory=Counter)
    rejected_by_relay: Counter[str] = field(default_factory=Counter)
    unread: Counter[str] = field(default_factory=Counter)
    ephemeral: int = 0
    """Valid rows that are not archived because their retention class is ephemeral."""
    erased: int = 0
    """Rows of erased senders."""
    barred: Sequence[bytes] = ()
    """Namespaces that were erased: nothing of them is taken up."""
    stop: threading.Event | None = None
    """Set it to stop the run."""
    stopped: threading.Event = field(default_factory=threading.Event)
    """Set by us, between two batches, when it is to end."""
    again: bool = False
    """The rows may have been read before: merge them instead of appending."""
    numbered: bool = False
    """See `BatchTables`."""
    rules: ArchiveRules = field(default_factory=ArchiveRules)
    """The rules by which rows are checked."""
    relays: SourceOptions | None = None
    """See `BatchTables`."""

    @property
    def tables(self) -> BatchTables:
        """The tables and settings with which its batches are written."""
        return BatchTables(
            folder=self.folder,
            rules=replace(
                self.rules, erased=erased_senders(self.folder), _erasures=erasures(self.folder)
            ),
            barred=tuple(self.barred),
            again=self.again,
            numbered=self.numbered,
            relays=self.relays,
        )

    def write(self, raw: DataFrame, batch: int) -> None:
        """Write one micro-batch; called by Spark, again after a crash with the same number."""
        if self.stopped.is_set():
            raise StreamStoppedError  # not written: the next run begins with this batch
        self.take(self.tables.write(raw, batch))

    def take(self, counts: BatchCounts) -> None:
        """Add a written batch to the totals, and report it."""
        if counts.idle:
            return
        for warning in counts.warnings:
            logging.getLogger("luxrelay.archive").warning("%s", warning)
        self.batches.append(counts.report)
        self.rows_by_relay.update(counts.rows_by_relay)
        self.rejected_by_code.update(counts.rejected_by_code)
        self.rejected_by_relay.update(counts.rejected_by_relay)
        self.unread.update(counts.unread)
        self.ephemeral += counts.ephemeral
        self.erased += counts.erased
        if self.progress is not None:
            self.progress(counts.report)
        if self.stop is not None and self.stop.is_set():
            self.stopped.set()


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchTables:
    """The tables that a micro-batch goes to; a value, so that it may be sent to another process."""

    folder: ArchiveFolder
    """The archive."""
    rules: ArchiveRules = field(default_factory=ArchiveRules)
    """The rules by which rows are checked."""
    barred: tuple[bytes, ...] = ()
    """Namespaces that were erased: nothing of them is taken up."""
    again: bool = False
    """The rows may have been read before: merge them instead of appending."""
    numbered: bool = False
    """Batches are those of the archive's checkpoint: ``messages`` records the number of each."""
    relays: SourceOptions | None = None
    """Asked before each batch for later versions of the policies in ``rules``, and for keyrings."""

    @property
    def check(self) -> Check:
        """Raw rows into checked ones; runs on executors."""
        check, unfetched = checker(self.rules), self.rules._unfetched  # noqa: SLF001
        if unfetched:
            check = partial(require_versions, unfetched, check)
        return partial(keeping_keyrings, self.folder, self.relays, check) if self.relays else check

    def write(self, raw: DataFrame, batch: int) -> BatchCounts:
        """Write one micro-batch; again with the same number does nothing.

        Args:
            raw: Rows of ``schema.RAW``, or tasks that read such rows (`task_source`). Unless they
                are merged, all copies of a message must be in one Arrow batch.
            batch: Its number in the checkpoint.

        Raises:
            ArchiveError: ``archive.failed``: Delta refuses a commit; ``archive.busy``: the lease is
                lost.

        """
        began = time.monotonic()
        try:
            with (
                step(f"writing batch {batch}"),
                spark_errors("a batch"),
                bounded(raw.sparkSession),
                configured(raw.sparkSession, WRITING),
            ):
                release_rdds(raw.sparkSession)
                # The batch's range is fixed by now, so its relays have every version that it needs.
                rules = current_rules(self.rules, self.folder, self.relays)
                notes, messages = replace(self, rules=rules)._write(raw, batch)  # noqa: SLF001
        except LuxRelayError as error:
            raise carry(error) from None  # Spark has called, and hands on a text
        groups = [group for note in notes for group in note.groups]
        bad: Counter[str] = Counter()
        for relay, code, number in groups:
            bad[relay] += number if code > 0 else 0
        served, rejected, unread, ephemeral = count_rows(groups)
        report = BatchReport(
            batch=batch,
            rows=sum(served.values()),
            messages=messages,
            rejected=sum(rejected.values()),
            seconds=time.monotonic() - began,
            lost=sum(note.lost for note in notes),
            records=sum(note.records for note in notes),
        )
        return BatchCounts(
            report=report,
            rows_by_relay=served,
            rejected_by_code=rejected,
            unread=unread,
            ephemeral=ephemeral,
            erased=sum(number for _, code, number in groups if code == CODE_ERASED),
            rejected_by_relay=dict(+bad),
            idle=self.numbered and batch > 0 and not (groups or any(x.planned for x in notes)),
            warnings=(*dict.fromkeys(x for y in notes for x in y.warnings), *_bad_copies(groups)),
        )

    def _write(self, raw: DataFrame, batch: int) -> tuple[list[Note], int]:
        """Return the notes of its tasks, and how many messages there are."""
        if self.numbered:  # a batch that outlived its offsets would cost the checkpoint
            sync_checkpoint(self.folder)
        merges = self.again or self.folder.marker.checkpoints != 1
        merges = merges or (self.numbered and may_repeat(self.folder.checkpoint, batch))
        txn = Txn(self.folder.marker.checkpoint, batch)
        if merges and not self.numbered:
            txn = Txn(_MERGES, self._written(_MERGES) + 1)
        task = StagingTask(
            folder=self.folder,
            txn=txn,
            check=self.check,
            tasks=delivers_tasks(raw),
            barred=self.barred,
            now_ms=time.time_ns() // 1_000_000,
            merged=merges,
        )
        place = stage_of(self.folder, txn)
        with reaching(place, "written to"):
            if names_in(place) and self._written(txn.app_id) < txn.version:
                remove_folder(place)  # of an attempt that has failed
        if merges and self._written(txn.app_id) < txn.version:

            def unfilled(bare: list[Span]) -> None:
                Note(at_ms=task.now_ms, merged=True, bare=bare).write(place, "bare")

            messages = merge_messages(_messages(raw, task), self.folder, txn, unfilled)
            return notes_in(place), messages
        if not merges:
            append(_messages(raw, task), self.folder, MESSAGES, txn)
        if not (notes := notes_in(place)):
            # Delta has skipped a batch that it knows. Without notes, its rejects may be
            # missing, and the run is to report its rows.
            _messages(raw, replace(task, replayed=True)).count()
            notes = notes_in(place)
        return notes, sum(note.messages for note in notes)

    def _written(self, app_id: str) -> int:
        version = txn_version(self.folder, MESSAGES, app_id)
        return -1 if version is None else version


def _messages(raw: DataFrame, task: StagingTask) -> DataFrame:
    rows = raw.mapInArrow(task, MESSAGES.plain_ddl())
    return without_copies(rows) if task.merged else rows


def _bad_copies(groups: Sequence[tuple[str, int, int]]) -> list[str]:
    """Name the relays with false signatures or payloads; if all have some, the rules are wrong."""
    bad: Counter[str] = Counter()
    for relay, code, number in groups:
        if code in {Code.INVALID_SIGNATURE, Code.BLOB_MISMATCH}:
            bad[relay] += number
    if bad.keys() >= {relay for relay, code, _ in groups if code != CODE_UNREAD}:
        return []
    return [
        f"relay {relay} has served {number} invalid copies, which are in the table rejects"
        for relay, number in bad.items()
    ]


def count_rows(
    groups: Iterable[tuple[str, int, int]],
) -> tuple[dict[str, int], dict[int, int], dict[str, int], int]:
    """Return rows by relay, rejects by code, missed reads by relay, and how many are ephemeral.

    Args:
        groups: Relay, code, and how many rows have both.

    """
    served: Counter[str] = Counter()
    rejected: Counter[int] = Counter()
    unread: Counter[str] = Counter()
    ephemeral = 0
    for relay, code, number in groups:
        if code == CODE_UNREAD:
            unread[relay] += number
        elif code == CODE_EPHEMERAL:
            ephemeral += number
        elif code != CODE_ERASED:
            served[relay] += number
            if code:
                rejected[code] += number
    return dict(served), dict(rejected), dict(unread), ephemeral
