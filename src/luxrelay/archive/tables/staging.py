"""Staging: the files and notes that a micro-batch writes apart from its commit to ``messages``.

    <root>/_staged/<application>.<version>/<task>.json    a task's `Note`, written last
    <root>/_staged/<application>.<version>/*.parquet      its rows of ``raw`` and ``rejects``

The folder is named after the transaction identifier of that commit, and the tasks fill it before
the commit is made. So it counts exactly when ``messages`` has the identifier, and `drain` commits
it to the other tables later. A task that runs again replaces its note; files that no note names
are ignored.
"""

import json
import logging
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from luxrelay.archive.rows.finished_rows import (
    admitted,
    messages_of,
    rejects_of,
    runs_of,
    served_of,
    times_of,
)
from luxrelay.archive.rows.gaps import hulls
from luxrelay.archive.rows.schema import REJECTS, SERVED
from luxrelay.archive.tables.commits import Txn
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import Location, names_in, write_whole
from luxrelay.base.os import fs
from luxrelay.bus.constants import OFFSET_COMMITMENT, OFFSET_TIMESTAMP
from luxrelay.errors import ArchiveError
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.rows.decode import only
from luxrelay.spark.rows.rules import PASSED_CODES
from luxrelay.spark.rows.schema import MAX_I64, Table
from luxrelay.spark.source.offsets import Span, joined
from luxrelay.spark.source.task_source import Check, Planned, read_tasks

STAGED: Final = "_staged"
FILE_BYTES: Final = 32 * 1024 * 1024
"""Rows of one table that a task holds before it writes them."""
COPIES_WITHIN: Final = 200_000
"""Messages that a task remembers at least; a relay that repeats one does so far sooner."""
WARNINGS_MAX: Final = 20
"""Warnings that a task passes on."""
_SPANS: Final = ("planned", "valid", "rejected", "whole", "bare", "passed")


@dataclass(slots=True, kw_only=True)
class Note:
    """A task's summary of the rows that it has read."""

    at_ms: int
    merged: bool
    """The tables may have its rows already."""
    groups: list[tuple[str, int, int]] = field(default_factory=list)
    """Relay, code, and how many rows have both."""
    messages: int = 0
    records: int = 0
    lost: int = 0
    files: dict[str, list[str]] = field(default_factory=dict)
    """The staged files, by table."""
    planned: list[Span] = field(default_factory=list)
    valid: list[Span] = field(default_factory=list)
    """The span from the lowest to the highest valid message of each namespace."""
    rejected: list[Span] = field(default_factory=list)
    """The span from the lowest to the highest rejected row of each namespace."""
    whole: list[Span] = field(default_factory=list)
    """Handed to ``messages`` with their payloads."""
    bare: list[Span] = field(default_factory=list)
    """The parts of ``whole``, in any note of the batch, that the table cannot take."""
    passed: list[Span] = field(default_factory=list)
    passed_times: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The oldest and the newest timestamp of ``passed``; by namespace in hex."""
    dates: dict[str, tuple[int, int]] = field(default_factory=dict)
    """See `Planned.dates`; by namespace in hex."""
    unseen: dict[str, int] = field(default_factory=dict)
    """The last sequence of each of `Planned.unseen`; by namespace in hex."""
    times: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    """Each namespace's lowest valid sequence, its timestamp, and the newest valid timestamp."""
    warnings: list[str] = field(default_factory=list)
    """What it has logged; an executor's log does not reach the operator of ``ingest``."""

    def write(self, place: Location, task: str) -> None:
        """Write it whole, or not at all."""
        value = asdict(self)
        value |= {key: [(x.hex(), first, last) for x, first, last in value[key]] for key in _SPANS}
        with reaching(place, "written to"):
            write_whole(place / f"{task}.json", json.dumps(value))


def joined_times(one: Sequence[int], other: Sequence[int]) -> tuple[int, int, int]:
    """Return one value of `Note.times` for the messages of two."""
    return *min((one[0], one[1]), (other[0], other[1])), max(one[2], other[2])


def stage_of(folder: ArchiveFolder, txn: Txn) -> Location:
    """Return the folder of a batch."""
    return folder.path / STAGED / f"{txn.app_id}.{txn.version}"


def staged(folder: ArchiveFolder) -> list[Txn]:
    """Return the batches that have a folder, in order."""
    with reaching(folder.path):
        names = (name.rpartition(".") for name in names_in(folder.path / STAGED))
        return sorted(Txn(app, int(version)) for app, _, version in names if version.isdecimal())


def notes_in(place: Location) -> list[Note]:
    """Return the notes of a batch.

    Raises:
        ArchiveError: ``archive.failed``: one cannot be read.

    """
    notes = []
    with reaching(place):
        for name in sorted(name for name in names_in(place) if name.endswith(".json")):
            try:
                value = json.loads((place / name).read_bytes())
                for key in _SPANS:
                    value[key] = [Span(bytes.fromhex(x), *bounds) for x, *bounds in value[key]]
                notes.append(Note(**value))
            except (ValueError, TypeError, KeyError) as error:
                raise ArchiveError(
                    f"the note of a batch cannot be read: {error!r}",
                    where=str(place / name),
                    hint="remove the file, which drops its rows of raw and rejects; then run "
                    "`luxrelay archive audit --refetch`",
                    code="archive.failed",
                ) from None
    return notes


@dataclass(frozen=True, slots=True, kw_only=True)
class StagingTask:
    """Raw rows or tasks in, rows of ``messages`` out, the rest staged; runs on executors."""

    folder: ArchiveFolder
    txn: Txn
    check: Check
    tasks: bool
    """Whether the input rows are read tasks (`task_source`) rather than messages."""
    barred: tuple[bytes, ...]
    now_ms: int
    merged: bool
    """The rows go into a merge, before which Spark joins what is left of their copies."""
    replayed: bool = False
    """``messages`` has this batch, and takes nothing of what is read now."""

    def __call__(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the messages of one task of Spark."""
        from pyspark import TaskContext  # noqa: PLC0415  # heavy; an executor has it

        context = TaskContext.get()
        stage = _Stage(self)
        with carried(), _kept_warnings(stage.warnings):
            self._require_folder()
            self.folder.require_lease()  # within Delta's transaction, as `fence` needs it
            for checked in self.check(read_tasks(batches, stage.plan) if self.tasks else batches):
                yield stage.take(admitted(checked, self.barred, self.now_ms))
            self.folder.require_lease()  # the next holder may have staged this batch itself
            stage.end(str(context.partitionId() if context else 0))

    def _require_folder(self) -> None:
        # Spark would write to any folder's name, on the executor's own disk.
        if isinstance(self.folder.checkpoint, Path) and not fs.is_dir(self.folder.checkpoint):
            raise ArchiveError(
                "an executor does not see the archive's folder",
                where=str(self.folder.path),
                hint="name a folder that the driver and every executor share, or an s3:// root",
                code="archive.failed",
            )


@contextmanager
def _kept_warnings(kept: list[str]) -> Iterator[None]:
    """Copy the archive's first warnings into a list; a Python worker runs one task at a time."""

    def keep(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING and len(kept) < WARNINGS_MAX:
            kept.append(record.getMessage())
        return True

    logger = logging.getLogger("luxrelay.archive")
    logger.addFilter(keep)
    try:
        yield
    finally:
        logger.removeFilter(keep)


class _Stage:
    """One attempt of a task."""

    def __init__(self, task: StagingTask) -> None:
        self._task, self._place = task, stage_of(task.folder, task.txn)
        self._note = Note(at_ms=task.now_ms, merged=task.merged)
        self.warnings = self._note.warnings
        self._groups = Counter[tuple[str, int]]()
        self._rows: dict[Table, list[pa.RecordBatch]] = {SERVED: [], REJECTS: []}
        self._seen, self._seen_before = set[bytes](), set[bytes]()
        self._aliases: dict[bytes, bytes] = {}

    def plan(self, planned: Planned) -> None:
        self._aliases = dict(planned.aliases)
        self._note.planned += planned.spans
        self._note.lost += planned.lost
        self._note.unseen |= {span.namespace.hex(): span.last for span in planned.unseen}
        self._note.dates |= {name.hex(): (before, after) for name, before, after in planned.dates}

    def take(self, checked: pa.RecordBatch) -> pa.RecordBatch:
        """Stage what is not for ``messages``, and return what is."""
        note, code = self._note, checked["code"]
        self._groups.update(zip(checked["relay"].to_pylist(), code.to_pylist(), strict=True))
        for table, rows in ((SERVED, served_of(checked)), (REJECTS, rejects_of(checked))):
            self._rows[table] += [rows] if rows.num_rows else []
            if sum(each.nbytes for each in self._rows[table]) >= FILE_BYTES:
                self._flush(table)
        served = checked["namespace_id"], checked["served_seq"]
        note.rejected += self._runs(*served, pc.greater(code, 0))
        is_left_out = pc.is_in(code, pa.array(PASSED_CODES, code.type))
        self._note_passed(checked, pc.or_kleene(is_left_out, checked["as_ordered"]))
        good = messages_of(only(checked, pc.equal(code, 0)))
        new = self._new(good["content_id"].to_pylist())
        note.messages += len(new)
        note.records += pc.sum(good["records"].take(pa.array(new, pa.int64()))).as_py() or 0
        if not self._task.merged and len(new) < good.num_rows:
            good = good.take(pa.array(new, pa.int64()))
        note.valid += self._runs(good["namespace_id"], good["seq"])
        for name, *times in times_of(good):
            lane = self._aliases.get(name, name).hex()
            note.times[lane] = joined_times(times, note.times.get(lane, times))
        if not self._task.replayed:
            note.whole += self._runs(good["namespace_id"], good["seq"], good["blob"].is_valid())
        return good

    def _note_passed(self, checked: pa.RecordBatch, mask: pa.Array) -> None:
        note, rows = self._note, checked.select(["namespace_id", "served_seq", "header"])
        if not (rows := rows.filter(mask).drop_null()).num_rows:
            return
        note.passed += self._runs(rows["namespace_id"], rows["served_seq"])
        times = pc.binary_slice(rows["header"], OFFSET_TIMESTAMP, OFFSET_COMMITMENT)
        lanes = pa.table({"name": rows["namespace_id"], "time": times}).group_by("name")
        for row in lanes.aggregate([("time", "min"), ("time", "max")]).to_pylist():
            lane = self._aliases.get(row["name"], row["name"]).hex()
            ends = [min(int.from_bytes(row[x]), MAX_I64) for x in ("time_min", "time_max")]
            ends += note.passed_times.get(lane, ())
            note.passed_times[lane] = min(ends), max(ends)

    def _runs(self, names: pa.Array, seqs: pa.Array, mask: pa.Array | None = None) -> list[Span]:
        """Return `runs_of` some rows, by the ids that the account has for their lanes."""
        runs = runs_of(names, seqs, mask)
        return [Span(self._aliases.get(name, name), first, last) for name, first, last in runs]

    def _new(self, ids: list[bytes]) -> list[int]:
        """Return the indexes of the messages that have not been seen yet."""
        if len(self._seen) >= COPIES_WITHIN:
            self._seen, self._seen_before = set(), self._seen
        places = []
        for place, content_id in enumerate(ids):
            if content_id not in self._seen and content_id not in self._seen_before:
                self._seen.add(content_id)
                places.append(place)
        return places

    def _flush(self, table: Table) -> None:
        if rows := self._rows[table]:
            name, file = f"{table.name}-{uuid.uuid4().hex}.parquet", pa.BufferOutputStream()
            pq.write_table(pa.Table.from_batches(rows), file, write_statistics=False)
            with reaching(self._place, "written to"):
                write_whole(self._place / name, file.getvalue().to_pybytes())
            self._note.files.setdefault(table.name, []).append(name)
            rows.clear()

    def end(self, task: str) -> None:
        for table in self._rows:
            self._flush(table)
        note = self._note
        note.groups = [(relay, code, rows) for (relay, code), rows in self._groups.items()]
        note.whole, note.passed = joined(note.whole), joined(note.passed)
        note.valid, note.rejected = ([*hulls(x).values()] for x in (note.valid, note.rejected))
        note.write(self._place, task)
