"""The archive folder: its marker file, the paths of the tables, and the writer's lock.

    <root>/luxrelay-archive.json   the marker: format, version, the checkpoint in use
    <root>/messages, rejects, …    Delta tables
    <root>/checkpoints/<name>      how far the stream has read
    <root>/_staged                 rows that wait for their commit (`staging`)
    <root>/.pending.*              a commit that is not synced yet (`durability`)
    <root>/.token-topics.json      the topics that are read with tokens (`upkeep.denied`)

A folder that holds anything else is refused before anything is changed. One process writes at a
time: on a path by a lock that goes with the process, on an object store by a lease (`lease`).
Beside a standing ingest, writers take turns (`turns`).
"""

import json
import re
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from luxrelay.archive.tables.durability import begin_commit, end_commit, recover
from luxrelay.archive.tables.lease import require_epoch
from luxrelay.archive.tables.root import (
    Location,
    Root,
    S3Path,
    files_below,
    locate,
    names_in,
    remedy,
    write_whole,
)
from luxrelay.archive.tables.turns import LOCK as LOCK  # noqa: PLC0414  # public here
from luxrelay.archive.tables.turns import Pause, claim, turn
from luxrelay.base.os import fs
from luxrelay.base.os.formats import check_version
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows.schema import Table
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import Offsets

MARKER: Final = "luxrelay-archive.json"
FORMAT: Final = "luxrelay-archive"
VERSION: Final = 3
"""Formats 1 and 2 are read, and become 3 when they are written to: the writer of 1 knows no change
feed, and that of 2 neither the account nor staged rows, which its erasure would miss."""
_CHECKPOINTS: Final = "checkpoints"
_SEGMENTS: Final = "-segments"
_MIXED: Final = ".segments-read"
"""Says that segment files were read; outside their checkpoint, which may be lost."""
_UNUSABLE: Final = re.compile(r"[%\\\[\]^|\x00-\x1f\x7f\ud800-\udfff]")
"""Characters that delta-rs misreads or rejects in a path; surrogates stand for invalid bytes."""
_NAME: Final = re.compile(r"[0-9A-Za-z_-]{0,64}")
"""A checkpoint's name; it becomes a folder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Marker:
    """The contents of the marker file."""

    format: str = FORMAT
    """Always ``luxrelay-archive``."""
    version: int = VERSION
    """Layout of the folder."""
    checkpoint: str = ""
    """Name of the checkpoint folder in use."""
    checkpoints: int = 0
    """How many there have been; a second one may read again what the first has written."""


@dataclass(frozen=True, slots=True)
class ArchiveFolder:
    """An archive on a disk or an object store; a value that may be sent to another process."""

    path: Location
    """Its root."""
    marker: Marker
    """Its marker, as it was when the folder was opened."""
    run_id: str = ""
    """32 hex digits that identify the commits of the current writer."""
    epoch: int = 0
    """The epoch of that writer's lease, on an object store."""

    @property
    def checkpoint(self) -> Location:
        """The checkpoint folder of the stream from relays."""
        return self.path / _CHECKPOINTS / self.marker.checkpoint

    @property
    def segments_checkpoint(self) -> Location:
        """The checkpoint folder of the stream of segment files."""
        return self.path / _CHECKPOINTS / f"{self.marker.checkpoint}{_SEGMENTS}"

    @property
    def mixed(self) -> bool:
        """True when segment files were read: they may hold what relays serve as well."""
        with reaching(self.path):
            return _MIXED in names_in(self.path) or any(
                name.endswith(_SEGMENTS) for name in names_in(self.path / _CHECKPOINTS)
            )

    def mark_mixed(self) -> None:
        """Make `mixed` true for good."""
        with reaching(self.path, "written to"):
            if _MIXED not in names_in(self.path):
                write_whole(self.path / _MIXED, "")

    def table(self, table: Table) -> Location:
        """Return where a table lies."""
        return self.path / table.name

    def has_table(self, table: Table) -> bool:
        """Return True when the table has been written to."""
        # A process that was killed while it made a table leaves the folder without a version.
        with reaching(self.path):
            log = files_below(self.table(table) / "_delta_log")
            return any(re.fullmatch(r"[0-9][^/]*\.(json|parquet)", name) for name in log)

    @contextmanager
    def committing(self, table: Table) -> Iterator[None]:
        """Make what the block commits to a table durable; if it raises, the next writer does."""
        if isinstance(place := self.table(table), S3Path):
            yield
            return
        with reaching(place, "written to"):
            first = begin_commit(place)
        yield
        with reaching(place, "written to"):
            end_commit(place, first)

    def require_lease(self) -> None:
        """Return when this writer may still commit; a lock on a path cannot be lost.

        Raises:
            ArchiveError: ``archive.busy``: another writer has taken over.

        """
        if isinstance(self.path, S3Path):
            with reaching(self.path):
                require_epoch(self.path / LOCK, self.epoch)


@contextmanager
def reaching(path: Location, verb: str = "read") -> Iterator[None]:
    """Turn a failure of the disk or the object store into ``archive.failed``, with what to do."""
    try:
        yield
    except OSError as error:
        raise ArchiveError(
            f"the folder cannot be {verb}: {error.strerror}",
            where=str(error.filename or path),
            hint=remedy(path, error),
            code="archive.failed",
        ) from None


def open_folder(root: Root) -> ArchiveFolder:
    """Return the archive at ``root``, which nothing has changed.

    Raises:
        ArchiveArgumentError: it is a URI of another scheme than ``s3``.
        ArchiveError: ``archive.foreign``: there is no archive, or one of a newer version;
            ``archive.failed``: it cannot be reached.

    """
    path = locate(root)
    with reaching(path):
        try:
            return ArchiveFolder(path, _marker((path / MARKER).read_bytes(), path))
        except FileNotFoundError, NotADirectoryError:
            raise ArchiveError(
                "this is not a LuxRelay archive",
                where=str(path),
                hint="run `luxrelay archive ingest` first, or name the right folder",
                code="archive.foreign",
            ) from None


def _marker(data: bytes, path: Location) -> Marker:
    where = str(path / MARKER)
    try:
        members = {**json.loads(data)}
        check_version(
            members.get("version", VERSION),
            supported=VERSION,
            name="the archive",
            where=where,
            error=partial(ArchiveError, code="archive.foreign"),
        )
        marker = Marker(**members)
        text: object = marker.checkpoint  # of a file: of any type
        if not (isinstance(text, str) and _NAME.fullmatch(text) and int(marker.checkpoints) >= 0):
            raise ArchiveError(
                "the marker names no checkpoint", where=where, code="archive.foreign"
            )
    except (ValueError, TypeError) as error:
        raise ArchiveError(
            f"the marker cannot be read: {error}", where=where, code="archive.foreign"
        ) from None
    if marker.format != FORMAT:
        raise ArchiveError(
            f"the marker has format {marker.format}, not {FORMAT}",
            where=where,
            code="archive.foreign",
        )
    return marker


@contextmanager
def writing(root: Root, *, pause: Pause = time.sleep) -> Iterator[ArchiveFolder]:
    """Hold the archive at ``root`` for writing; an absent or empty folder becomes one.

    What is yielded has an absolute path, without links. Beside a standing ingest this waits for
    a turn, by calls of ``pause``.

    Raises:
        ArchiveArgumentError: as `open_folder`, or no table can lie in a folder of this name.
        ArchiveError: ``archive.foreign``: the folder holds something else, nothing was changed;
            ``archive.busy``: another process writes here; ``archive.failed``: the folder cannot
            be written to.

    """
    path = _absolute(root)
    with ExitStack() as stack:
        with reaching(path, "written to"):
            _require_own(path)
            epoch = stack.enter_context(turn(path, pause))
            if isinstance(path, Path):
                recover(path)
            marker = _with_checkpoint(path)
        yield ArchiveFolder(path, marker, uuid.uuid4().hex, epoch)


@contextmanager
def _claiming(root: Root, stream: str) -> Iterator[None]:
    """Hold a checkpoint for a standing ingest; raises as `writing`."""
    path = _absolute(root)
    with ExitStack() as stack:
        with reaching(path, "written to"):
            _require_own(path)
            stack.enter_context(claim(path, stream))
        yield


def _absolute(root: Root) -> Location:
    # Executors and a Spark Connect server work in folders of their own.
    path = locate(root)
    return path.resolve() if isinstance(path, Path) else path


def _require_own(path: Location) -> None:
    """Refuse a folder that is no archive and cannot become one."""
    if found := _UNUSABLE.search(str(path)):
        odd = (
            found[0]
            if found[0].isprintable()
            else "a control character or a byte outside the locale"
        )
        raise ArchiveArgumentError(
            f"a folder with {odd} in its path cannot contain tables: delta-rs cannot write there",
            where=str(path),
            hint="name a folder without it; an existing archive can be moved",
        )
    if isinstance(path, Path) and fs.is_file(path):
        raise ArchiveError("this is a file", where=str(path), code="archive.foreign")
    names = names_in(path)
    if MARKER in names:
        open_folder(path)  # refuse a newer one before the lock is touched
    elif any(not name.startswith((LOCK, f"{MARKER}.new", f".{MARKER}.")) for name in names):
        raise ArchiveError(
            "the folder is not empty and is not a LuxRelay archive",
            where=str(path),
            code="archive.foreign",
        )


def with_new_checkpoint(folder: ArchiveFolder, *, after: int = 0) -> Marker:
    """Give an archive that is held for writing an empty checkpoint; return its marker.

    The marker then counts more than ``after`` checkpoints.
    """
    folder.require_lease()
    with reaching(folder.path, "written to"):
        return _with_checkpoint(folder.path, new=True, after=after)


def _with_checkpoint(path: Location, *, new: bool = False, after: int = 0) -> Marker:
    """Return the marker with a checkpoint that exists; a new name when the old one is gone.

    The tables remember the batches of a checkpoint by its name. A new one under the old name
    would count its batches from zero, and they would be taken for written.
    """
    file, found, tag = path / MARKER, None, None
    if MARKER in names_in(path):
        data, tag = file.get() if isinstance(file, S3Path) else (file.read_bytes(), None)
        found = _marker(data, path)
    marker = replace(found or Marker(), version=VERSION)
    lost = new or marker.checkpoint not in names_in(path / _CHECKPOINTS)
    if lost:
        count = max(marker.checkpoints, after) + 1
        marker = replace(marker, checkpoint=uuid.uuid4().hex, checkpoints=count)
    if marker != found:  # first, so that a crash here leaves an archive
        text = json.dumps(asdict(marker), indent=2)
        if isinstance(file, S3Path):
            file.put_if(text.encode(), tag)
        else:
            write_whole(file, text)
    if lost:  # an object store has no empty folders
        write_whole(path / _CHECKPOINTS / marker.checkpoint / ".keep", "")
    return marker


def committed_offsets(checkpoint: Location) -> Offsets:
    """Return how far the committed batches of a checkpoint have read; empty before the first.

    Raises:
        ArchiveError: ``archive.failed``: the checkpoint is not of a form that Spark writes.

    """
    return dict(_committed_position(checkpoint)[0].lasts)


def _committed_position(checkpoint: Location) -> tuple[Position, int]:
    """Return the position of those offsets, and when Spark planned it, Unix milliseconds."""
    path = checkpoint / "commits"
    try:
        numbers = [int(name) for name in names_in(path) if name.isdecimal()]
        if not numbers:
            return Position(), 0
        path = checkpoint / "offsets" / str(max(numbers))
        lines = path.read_bytes().splitlines()
        planned_ms = int(json.loads(lines[1]).get("batchTimestampMs", 0))
        return Position.parse(json.loads(lines[2])), planned_ms
    except (OSError, ValueError, IndexError, TypeError, AttributeError) as error:
        raise ArchiveError(
            f"the checkpoint cannot be read: {error}", where=str(path), code="archive.failed"
        ) from None
