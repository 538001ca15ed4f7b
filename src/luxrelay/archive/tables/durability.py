"""Makes a commit to a local table durable, and rolls back one that a power cut has torn.

Spark and delta-rs sync no file, and offer no step between writing data files and committing them.
So a power cut can leave a commit that is empty, or that names incomplete files.

A commit therefore begins with an empty file, ``<root>/.pending.<table>.<version>``, which is
removed once the commit is synced. Only then does the writer go on: it reports, lets Spark advance
the checkpoint, or deletes the files that the commit has replaced. The next writer that finds the
file checks the commit, and removes it if it is torn. What remains is what a killed process leaves.

A whole commit is kept, with all before it: after a mere kill its readers may still be running, and
a backup that is copied over an older one brings back the files of commits that ended long ago.
"""

import base64
import json
import logging
import os
import re
import uuid
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

from luxrelay.archive.tables.root import make_folder, names_in, remove_files
from luxrelay.archive.tables.scan import is_plain_path
from luxrelay.base.os import files, fs

_PENDING: Final = re.compile(r"\.pending\.(\w+)\.([0-9]+)")
_LOG: Final = "_delta_log"
_LOG_FILE: Final = re.compile(r"\.?([0-9]{20})\.[\w.-]+(?<!\.tmp)")
"""A commit, a checkpoint or a checksum of either."""
_LAST_CHECKPOINT: Final = "_last_checkpoint"
_CHECKSUM_START: Final = b"crc\0"
_UUID_CHARS: Final = 20
_BATCH_ROWS: Final = 128
"""Rows that are decoded at a time; payloads reach 2 MiB."""


def begin_commit(table: Path) -> int:
    """Mark a table's next version as pending, and return it."""
    first = 1 + max((int(x[:20]) for x in _log_names(table) if x[:20].isdecimal()), default=-1)
    make_folder(table.parent)
    (table.parent / _pending(table, first)).touch()
    files.sync_folder(table.parent)
    return first


def end_commit(table: Path, first: int) -> None:
    """Sync a table's commits from a pending version on."""
    if log := _log_files(table, first):
        written = [x for commit in _commits(log) for x in _named(commit, "add", "cdc")]
        sync_files(table.parent, [*written, *log, table / _LOG / _LAST_CHECKPOINT])
    # Durably, since the commit looks torn once an erasure has removed its change feed.
    remove_files(table.parent, [_pending(table, first)])


def recover(root: Path) -> None:
    """Sync or roll back the commits that an earlier writer has left pending."""
    for pending in filter(None, map(_PENDING.fullmatch, sorted(names_in(root)))):
        table, first = root / pending[1], int(pending[2])
        _remove_torn(table, first)
        end_commit(table, first)


def sync_files(root: Path, paths: Iterable[Path]) -> None:
    """Sync those of some files that exist, their checksums, and their folders up to ``root``."""
    folders = set[Path]()
    for path in paths:
        folders.update(root / each for each in path.relative_to(root).parents)
        for file in (path, _checksum_of(path)):
            with suppress(FileNotFoundError), file.open("rb") as opened:
                files.DISK.sync(opened.fileno())
    for folder in sorted(filter(fs.is_dir, folders), reverse=True):
        files.sync_folder(folder)


def fits_checksum(file: Path, data: bytes) -> bool:
    """Return whether Hadoop accepts a local file: it keeps a CRC-32 of each chunk beside it."""
    try:
        checksums = _checksum_of(file).read_bytes()
    except FileNotFoundError:
        return True
    size = int.from_bytes(checksums[4:8], "big")
    if not checksums.startswith(_CHECKSUM_START) or not size:
        return True  # Hadoop reads the file unchecked
    chunks = (data[first : first + size] for first in range(0, len(data), size))
    return checksums[8:] == b"".join(zlib.crc32(each).to_bytes(4, "big") for each in chunks)


def remove_with_checksums(paths: Iterable[Path]) -> None:
    """Durably remove files; a checksum that outlived one would fail the next file of its name."""
    for path in paths:
        remove_files(path.parent, [_checksum_of(path).name, path.name])


def _pending(table: Path, version: int) -> str:
    return f".pending.{table.name}.{version}"


def _checksum_of(file: Path) -> Path:
    return file.with_name(f".{file.name}.crc")


def _log_names(table: Path) -> list[str]:
    try:
        return os.listdir(table / _LOG)  # noqa: PTH208  # a long log makes paths slow
    except FileNotFoundError, NotADirectoryError:
        return []


def _log_files(table: Path, first: int) -> list[Path]:
    """Return the files of the log from a version on, oldest first."""
    bound = f"{first:020}"
    names = (x for x in _log_names(table) if x.lstrip(".") >= bound and _LOG_FILE.fullmatch(x))
    return sorted((table / _LOG / name for name in names), key=_version)


def _version(file: Path) -> int:
    return int(file.name.lstrip(".")[:20])


def _commits(log: Iterable[Path]) -> list[Path]:
    return [file for file in log if file.name[20:] == ".json"]


def _is_torn(commit: Path, first: int) -> bool:
    # Another program has vacuumed since: what is missing was removed, and there is no way back.
    if not all(map(fs.exists, _named(commit, "remove"))):
        return False
    # A later commit may be a finished erasure, which has removed its change feed.
    kinds = ("add", "cdc") if _version(commit) == first else ("add",)
    return not all(map(_is_whole, [commit, *_named(commit, *kinds)]))


def _remove_torn(table: Path, first: int) -> None:
    """Remove the torn commits at the end of the log, and torn checkpoints, from a version on."""
    log = _log_files(table, first)
    commits = _commits(log)
    torn = list(takewhile(lambda commit: _is_torn(commit, first), reversed(commits)))
    kept = set(map(_version, commits)).difference(map(_version, torn))
    # A checksum that has outlived its file would fail the next file of that name.
    whole = {x for x in log if x.name[0] != "." and _version(x) in kept and _is_whole(x)}
    whole |= set(map(_checksum_of, whole))
    hint = table / _LOG / _LAST_CHECKPOINT  # readers list the log without it
    for file in (hint, _checksum_of(hint), *reversed(log)):  # so that a second cut leaves no hole
        if file not in whole:
            remove_files(file.parent, [file.name])
    if torn:
        logging.getLogger("luxrelay.archive").warning(
            "version %d of %s was not completely written, as after a power cut, and is rolled back",
            _version(torn[-1]),
            table,
        )


def _named(commit: Path, *kinds: str) -> Iterator[Path]:
    """Yield the table's own files in some kinds of a commit's actions."""
    table = commit.parent.parent
    for action in _json_lines(commit.read_bytes()):
        for file in filter(None, map(action.get, kinds)):
            if is_plain_path(file["path"]):
                yield table / unquote(file["path"])
            # Delta transaction protocol, "Deletion Vector Descriptor Schema".
            if (vector := file.get("deletionVector")) and vector["storageType"] == "u":
                text = vector["pathOrInlineDv"]
                name = uuid.UUID(bytes=base64.z85decode(text[-_UUID_CHARS:]))
                yield table / text[:-_UUID_CHARS] / f"deletion_vector_{name}.bin"


def _json_lines(data: bytes) -> list[Any]:
    """Return the value of each line; none if one is not JSON."""
    try:
        return [json.loads(line) for line in data.splitlines() if line]
    except ValueError:
        return []


def _is_whole(file: Path) -> bool:
    try:
        data = file.read_bytes()
    except FileNotFoundError:
        return False
    if not data or not fits_checksum(file, data):
        return False
    if file.suffix != ".parquet":
        return file.parent.name != _LOG or bool(_json_lines(data))
    try:
        for _ in pq.ParquetFile(pa.BufferReader(data)).iter_batches(_BATCH_ROWS, use_threads=False):
            pass
    except pa.ArrowInvalid, OSError:  # of the decoder, which reads from memory
        return False
    return True
