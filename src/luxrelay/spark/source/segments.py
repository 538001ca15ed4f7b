"""The source ``luxrelay-segments``: segment files as a stream and as a batch for Spark.

Reading files costs a relay nothing, so this is the way for rates that pulling should not carry. A
stream's offset is the name of the last file read, and their number. A file that is gone when it is
to be read is data loss, as with relays; one that cannot be read is an error that names it.

Source: LP-6440; decisions J8, P42.
"""

# PySpark inspects or pickles functions here, whose annotations name types that are not imported.
from __future__ import annotations

import re
from collections.abc import Generator, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    InputPartition,
)
from pyspark.sql.streaming.datasource import ReadLimit, ReadMaxFiles, SupportsTriggerAvailableNow
from pyspark.sql.types import StructType

from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.jvm_errors import carried, carry
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.segment_files import (
    SUFFIXES,
    read_segment,
    require_local,
    unreadable,
)
from luxrelay.spark.source.task_source import TASKS_DDL, Planned, deliver
from luxrelay.spark.source.tasks.columns import offered_columns, offered_schema
from luxrelay.spark.source.tasks.decryption import TaskDecryption
from luxrelay.spark.source.tasks.erased_records import ErasedRecords
from luxrelay.spark.source.tasks.messages import messages
from luxrelay.spark.source.tasks.partitions import RelayPartition, spark_rows

if TYPE_CHECKING:
    import pyarrow as pa

FILES_PER_BATCH: Final = 16
"""Files of one micro-batch unless ``maxFilesPerTrigger`` says otherwise."""
FILES_MAX: Final = 100_000
"""Files in one folder."""
_OF_ROWS: Final = (
    "rows", "sidecar", "excerptColumn", "includeAttributes", "packIdColumn", "boundNetwork",
    "includeKey", "deliver", "failOnDataLoss",
)  # fmt: skip
"""The options that mean what they do for relays."""
_OPTIONS: Final = "path", "maxFilesPerTrigger", *_OF_ROWS
_DEFAULTS: Final = {"relays": "segments:1", "rows": "raw"}
"""A file counts as one relay."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentOptions:
    """Options of the source ``luxrelay-segments``."""

    path: Path
    """``path``: the folder of the segments."""
    files_max: int = FILES_PER_BATCH
    """``maxFilesPerTrigger``: files of one micro-batch, 1 to 10,000."""
    source: SourceOptions = field(default_factory=lambda: SourceOptions.parse(_DEFAULTS))
    """The other options. ``failOnDataLoss`` also refuses a micro-batch of which a file is gone."""

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> SegmentOptions:
        """Return the checked options.

        Raises:
            ArchiveArgumentError: an option is unknown, missing or out of range.

        """
        given = {key.lower(): value for key, value in options.items()}
        unknown = sorted(set(given) - {name.lower() for name in _OPTIONS})
        number = given.get("maxfilespertrigger", str(FILES_PER_BATCH))
        if unknown or "path" not in given:
            raise ArchiveArgumentError(
                f"unknown option {unknown[0]!r}" if unknown else "option path is missing",
                where="source luxrelay-segments",
                hint=f"known: {', '.join(_OPTIONS)}",
            )
        if not re.fullmatch(r"[0-9]{1,5}", number) or not 1 <= int(number) <= 10_000:
            raise ArchiveArgumentError(
                f"maxFilesPerTrigger={number!r:.40} cannot be used",
                where="source luxrelay-segments",
                hint="give a number from 1 to 10000",
            )
        shared = {key: given[key] for key in map(str.lower, _OF_ROWS) if key in given}
        try:
            source = SourceOptions.parse(_DEFAULTS | shared)
        except ArchiveArgumentError as error:
            where = "source luxrelay-segments"
            raise ArchiveArgumentError(error.what, where=where, hint=error.hint) from None
        return cls(path=require_local(given["path"]), files_max=int(number), source=source)

    def names(self) -> list[str]:
        """Return the names of the segments there are, ascending.

        Raises:
            ArchiveError: ``archive.segment``: the folder is none, or holds too many.

        """
        try:
            names = sorted(entry.name for entry in self.path.iterdir() if entry.suffix in SUFFIXES)
        except OSError as error:
            raise unreadable(self.path, str(error)) from None
        if len(names) > FILES_MAX:
            raise unreadable(self.path, f"it contains more than {FILES_MAX} files")
        return names


@dataclass
class SegmentPartition(InputPartition):
    """One file, for one task."""

    name: str


class SegmentSource(DataSource):
    """The Spark data source ``luxrelay-segments``, which reads segment files."""

    def __init__(self, options: MutableMapping[str, str]) -> None:
        super().__init__(options)
        self._checked = SegmentOptions.parse(dict(options))

    @classmethod
    def name(cls) -> str:
        """Return the format's name."""
        return "luxrelay-segments"

    def schema(self) -> str | StructType:
        """Return the columns of the rows, or of tasks."""
        source = self._checked.source
        return TASKS_DDL if source.deliver == "tasks" else offered_schema(source)

    def reader(self, schema: StructType) -> DataSourceReader:
        """Return a reader of every file there is now."""
        del schema
        return SegmentReader(self._checked)

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802  # PySpark's
        """Return a stream reader that resumes from its checkpoint."""
        del schema
        return SegmentStreamReader(self._checked)


class SegmentReader(DataSourceReader):
    """Reads every segment file once, as a batch."""

    def __init__(self, options: SegmentOptions) -> None:
        self._options = options

    def partitions(self) -> list[InputPartition]:
        """Return a task for each file."""
        try:
            return [SegmentPartition(name) for name in self._options.names()]
        except ArchiveError as error:
            raise carry(error) from None

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one file."""
        return _read(self._options, partition)


class SegmentStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads files in the order of their names; an offset is ``{"segment": name, "files": n}``."""

    def __init__(self, options: SegmentOptions) -> None:
        self._options = options
        self._end: str | None = None

    def initialOffset(self) -> dict[str, str]:  # noqa: N802  # PySpark's name
        """Return the place before the first file."""
        return {"segment": ""}

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802  # PySpark's name
        """Return the limit of a micro-batch."""
        return ReadMaxFiles(self._options.files_max)

    def latestOffset(self, start: dict[str, str], limit: ReadLimit) -> dict[str, str]:  # noqa: N802
        """Return the end of the next micro-batch: ``start`` itself when nothing is new."""
        new = self._new(start, self._end)
        if isinstance(limit, ReadMaxFiles):
            new = new[: limit.max_files]
        files = int(start.get("files", 0)) + len(new)
        return {"segment": new[-1], "files": str(files)} if new else start

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802  # PySpark's name
        """Fix the end of this run at the files of now."""
        names = self._names()
        self._end = names[-1] if names else ""

    def partitions(self, start: dict[str, str], end: dict[str, str]) -> list[InputPartition]:
        """Return a task for each file of a micro-batch."""
        names = self._new(start, end["segment"])
        gone = int(end.get("files", 0)) - int(start.get("files", 0)) - len(names)
        if gone > 0 and self._options.source.fail_on_data_loss:
            what = f"{gone} file(s) up to {end['segment']} were removed before they were read"
            hint = "put them back, or go on with --allow-loss or failOnDataLoss=false"
            where = str(self._options.path)
            raise carry(ArchiveError(what, where=where, hint=hint, code="archive.data_loss"))
        return [SegmentPartition(name) for name in names]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one file."""
        return _read(self._options, partition)

    def _names(self) -> list[str]:
        try:
            return self._options.names()
        except ArchiveError as error:
            raise carry(error) from None

    def _new(self, start: dict[str, str], end: str | None) -> list[str]:
        after = start.get("segment", "")
        return [name for name in self._names() if name > after and (end is None or name <= end)]


@dataclass(frozen=True, slots=True)
class SegmentTask:
    """The `ReadTask` of one segment file."""

    path: Path
    """The file."""
    planned: Planned = field(default_factory=Planned)
    """Empty: a file has no planned range from which messages could be missing."""

    def rows(self) -> Generator[pa.RecordBatch]:
        """Yield its rows as Arrow batches."""
        try:
            yield from read_segment(self.path)
        except ArchiveError as error:
            raise carry(error) from None


def _read(options: SegmentOptions, partition: InputPartition) -> Iterator[pa.RecordBatch]:
    if not isinstance(partition, SegmentPartition):
        return iter(())  # Spark plans one empty task when there are no partitions at all
    task = SegmentTask(options.path / partition.name)
    source = options.source
    if source.deliver == "tasks":
        return deliver(task)
    found = task.rows() if source.rows == "raw" else _messages_of(task, source)
    decryption = TaskDecryption(source, {}, {}, None)
    return spark_rows(source, found, offered_columns(source), RelayPartition(()), decryption)


def _messages_of(task: SegmentTask, source: SourceOptions) -> Iterator[pa.RecordBatch]:
    erased = ErasedRecords(is_strict=False, since_ms={}, topics={})  # before the file was written
    with carried():
        yield from messages(source, task.rows(), lambda _spans, _relays: (), erased)
