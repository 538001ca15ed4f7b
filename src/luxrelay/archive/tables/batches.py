"""One micro-batch of raw rows into the tables; each batch once.

Theory of operation
-------------------
*Decides* what a batch that runs again may write, and when a batch has to be merged.
*Does not know* where rows come from and how far a run goes (`pipeline`).
Executors read and check the rows once (``mapInArrow``), Spark keeps them for the batch, and each
table that has rows in it gets one commit of its finished rows (`finished_rows`).
*Exactly once*: a batch carries the checkpoint's name and its number into the table's log; a table
that has a batch is left out when it runs again after a crash. Within one checkpoint a sequence is
read once, so appending is enough. When a checkpoint was lost and the archive reads again from the
relays, reads a gap again, or has also read segment files, the same rows are merged by each
table's key instead.
*Bounds*: none of its own; a batch is as large as the source's limit.
*What else to change when you change this*: `finished_rows`, `completeness`.

Source: 21-52; decisions J8, J11, P42, P91.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.archive._policies import current_rules, require_versions
from luxrelay.archive._steps import step
from luxrelay.archive.jvm_errors import carry
from luxrelay.archive.rows.decode import checker
from luxrelay.archive.rows.finished_rows import (
    ANOTHER_COPY,
    admitted,
    messages_of,
    passed_of,
    rejects_of,
    served_of,
)
from luxrelay.archive.rows.rules import CODE_EPHEMERAL, CODE_ERASED, PASSED_CODES, ArchiveRules
from luxrelay.archive.rows.schema import (
    CHECKED,
    CODE_UNREAD,
    MESSAGES,
    PASSED,
    REJECTS,
    SERVED,
    Table,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.task_source import Check, ReadingCheck, delivers_tasks
from luxrelay.archive.tables.commits import (
    Txn,
    append,
    configured,
    inserting,
    merge,
    on_days,
    read_table,
    spark_errors,
)
from luxrelay.archive.tables.delta import erased_senders
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.errors import ArchiveError, LuxRelayError

if TYPE_CHECKING:
    import pyarrow as pa
    from pyspark.sql import DataFrame

_UNIQUE: Final = (
    "header", "blob", "blob_commitment", "signature", "header_hash", "digest", "message_id",
    "content_id", "sidecar",
)  # fmt: skip
"""Columns whose values hardly repeat: neither a dictionary nor bounds of them are of any use."""
_TIMES: Final = ("timestamp", "received_at", "expires_at")
_WRITING: Final = {
    # A batch is kept for seconds, and is mostly hashes.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    # Parquet looks at its size after 100 rows, which may be 200 MiB.
    "parquet.page.size.row.check.min": "4",
    "parquet.block.size": str(32 * 1024 * 1024),
    **{f"parquet.enable.dictionary#{name}": "false" for name in (*_UNIQUE, *_TIMES)},
    **{f"parquet.column.statistics.enabled#{name}": "false" for name in _UNIQUE},
    "parquet.size.statistics.enabled": "false",
    # A batch has few days: a file for each saves sorting its rows by day.
    "spark.sql.maxConcurrentOutputFileWriters": "3",
}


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
    """Time from reading to the last commit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchCounts:
    """What one micro-batch held and where it came from; made where the batch is written."""

    report: BatchReport
    """What a user is told."""
    rows_by_relay: dict[str, int]
    """Rows, good and bad."""
    rejected_by_code: dict[int, int]
    """Rejected rows by the code of their verdict."""
    unread: dict[str, int]
    """Tasks that missed a relay."""
    ephemeral: int
    """Valid rows whose class says that they are not archived."""
    erased: int = 0
    """Rows of erased senders."""
    rejected_by_relay: dict[str, int] = field(default_factory=dict)
    """Rejected rows."""


class StreamStoppedError(Exception):
    """A micro-batch came after the run was told to end."""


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
    """Valid rows whose class says that they are not archived."""
    erased: int = 0
    """Rows of erased senders."""
    barred: Sequence[bytes] = ()
    """Namespaces that were erased: nothing of them is taken up."""
    stop: threading.Event | None = None
    """Set by whoever wants the run to end."""
    stopped: threading.Event = field(default_factory=threading.Event)
    """Set by us, between two batches, when it is to end."""
    again: bool = False
    """The rows may have been read before: merge them instead of appending."""
    several: bool = False
    """As of `BatchTables`."""
    numbered: bool = False
    """As of `BatchTables`."""
    rules: ArchiveRules = field(default_factory=ArchiveRules)
    """What rows are checked by."""
    relays: SourceOptions | None = None
    """As of `BatchTables`."""

    @property
    def tables(self) -> BatchTables:
        """Where it writes."""
        return BatchTables(
            folder=self.folder,
            rules=replace(self.rules, erased=erased_senders(self.folder)),
            barred=tuple(self.barred),
            again=self.again,
            several=self.several,
            numbered=self.numbered,
            relays=self.relays,
        )

    def write(self, raw: DataFrame, batch: int) -> None:
        """Write one micro-batch; called by Spark, again after a crash with the same number."""
        if self.stopped.is_set():
            raise StreamStoppedError  # not written: the next run begins with this batch
        self.take(self.tables.write(raw, batch))

    def take(self, counts: BatchCounts) -> None:
        """Add up a batch that is written, and tell of it."""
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
    """What rows are checked by."""
    barred: tuple[bytes, ...] = ()
    """Namespaces that were erased: nothing of them is taken up."""
    again: bool = False
    """The rows may have been read before: merge them instead of appending."""
    several: bool = False
    """Several relays are read. Rows of a lost executor are read again, and may have copies then."""
    numbered: bool = False
    """Batches are those of the archive's checkpoint: some table records the number of each."""
    relays: SourceOptions | None = None
    """Asked before each batch for later versions of the policies in ``rules``."""

    @property
    def check(self) -> Check:
        """Raw rows into checked ones; runs on executors."""
        check, unfetched = checker(self.rules), self.rules._unfetched  # noqa: SLF001
        return partial(require_versions, unfetched, check) if unfetched else check

    def write(self, raw: DataFrame, batch: int) -> BatchCounts:
        """Write one micro-batch; again with the same number does nothing.

        Args:
            raw: Rows of ``schema.RAW``, or tasks that read such rows (`task_source`).
            batch: Its number in the checkpoint.

        Raises:
            ArchiveError: ``archive.failed``: Delta refuses a commit; ``archive.busy``: the lease is
                lost.

        """
        began = time.monotonic()
        try:
            with (
                step(f"reading batch {batch}"),
                spark_errors("a batch"),
                configured(raw.sparkSession, _WRITING),
            ):
                # The batch's range is fixed by now, so its relays have every version that it needs.
                rules = current_rules(self.rules, self.folder, self.relays)
                groups, messages = replace(self, rules=rules)._write(raw, batch)  # noqa: SLF001
        except LuxRelayError as error:
            raise carry(error) from None  # Spark has called, and hands on a text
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
        )
        return BatchCounts(
            report=report,
            rows_by_relay=served,
            rejected_by_code=rejected,
            unread=unread,
            ephemeral=ephemeral,
            erased=sum(number for _, code, number in groups if code == CODE_ERASED),
            rejected_by_relay=dict(+bad),
        )

    def _write(self, raw: DataFrame, batch: int) -> tuple[list[tuple[str, int, int]], int]:
        """Return rows by relay and code, and how many messages there are."""
        check = ReadingCheck(self.check) if delivers_tasks(raw) else self.check
        checked = raw.mapInArrow(partial(_beside, self.folder, check), CHECKED.plain_ddl())
        # Several actions follow, and each would read the relays again.
        checked = admitted(checked, self.barred, int(time.time() * 1000)).persist()
        try:
            groups = [tuple(row) for row in checked.groupBy("relay", "code").count().collect()]
            codes = {code for _, code, _ in groups}
            good = sum(number for _, code, number in groups if code == 0)
            messages = good
            if good > 1:
                messages = checked.where("code = 0").select("content_id").distinct().count()
            if max(codes, default=-1) >= 0:
                self._add(served_of(checked), SERVED, batch, checked)
            if good:
                copies = self.several or messages < good
                self._add(messages_of(checked, copies=copies), MESSAGES, batch, checked)
            if max(codes, default=0) > 0:
                self._add(rejects_of(checked), REJECTS, batch, checked)
            if codes.intersection(PASSED_CODES):
                self._add(passed_of(checked), PASSED, batch, checked)
            if self.numbered and (self._merges or codes <= {CODE_UNREAD}):
                # No append has carried the number, by which the next run checks the checkpoint.
                number = Txn(self.folder.marker.checkpoint, batch)
                append(passed_of(checked.limit(0)), self.folder, PASSED, number)
        finally:
            checked.unpersist()
        return groups, messages

    @property
    def _merges(self) -> bool:
        return self.again or self.folder.marker.checkpoints != 1

    def _add(self, rows: DataFrame, table: Table, batch: int, checked: DataFrame) -> None:
        with step(f"writing batch {batch} to {table.name}"):
            self._commit(rows, table, batch, checked)

    def _commit(self, rows: DataFrame, table: Table, batch: int, checked: DataFrame) -> None:
        marker = self.folder.marker
        if not self._merges:
            append(rows, self.folder, table, Txn(marker.checkpoint, batch))
            return
        # Needs no number in a log: a batch that runs again is one that has been seen.
        clauses = f"WHEN NOT MATCHED THEN {inserting(table)}"
        within = _bounds(checked, table)
        if table is not MESSAGES:
            rows = rows.dropDuplicates(list(table.key))
        elif self._has_new_copies(checked, within):
            # Only then: a merge that may update writes its new rows to the change feed as well.
            clauses = f"{ANOTHER_COPY} {clauses}"
        merge(rows, self.folder, table, within, clauses)

    def _has_new_copies(self, checked: DataFrame, within: Sequence[str]) -> bool:
        """Return whether a known message comes from a relay that its row does not name."""
        known = read_table(checked.sparkSession, self.folder, MESSAGES).alias("t")
        served = checked.where("code = 0").select("content_id", "relay")
        both = known.where(" AND ".join(within)).join(served, "content_id")
        return not both.where("NOT array_contains(relays, relay)").isEmpty()


def _beside(
    folder: ArchiveFolder, check: Check, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Check rows on an executor that sees the archive: Spark would write to any folder's name."""
    if isinstance(folder.checkpoint, Path) and not folder.checkpoint.is_dir():
        raise carry(
            ArchiveError(
                "an executor does not see the archive's folder",
                where=str(folder.path),
                hint="name a folder that the driver and every executor share, or an s3:// root",
                code="archive.failed",
            )
        )
    return check(batches)


def _bounds(checked: DataFrame, table: Table) -> list[str]:
    """Return conditions that the known rows of a batch fulfil, so that Delta opens few files."""
    if table is MESSAGES:
        sums = ("min(seq)", "max(seq)", "collect_set(date)")
        ((low, high, days),) = checked.where("code = 0").selectExpr(*sums).collect()
        return [f"t.seq BETWEEN {low} AND {high}", on_days(days, "t.date")]
    if table is SERVED:
        ((low, high),) = checked.selectExpr("min(served_seq)", "max(served_seq)").collect()
        return [f"(t.seq IS NULL OR t.seq BETWEEN {low or 0} AND {high or 0})"]
    return []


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
