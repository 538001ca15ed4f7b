"""The folder ``groups`` beside the store: a file for each group, and two lists for all."""

import json
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, read_bounded, write_whole
from luxrelay.errors import NodeError
from luxrelay.node.core.groups.storage import migration
from luxrelay.node.core.groups.storage.database import OpenFiles, remove_database
from luxrelay.node.core.groups.storage.file import SUFFIX, GroupFile, check_file, require_version
from luxrelay.node.core.groups.storage.saved_group import SavedGroup, generation_of, name_of
from luxrelay.node.core.groups.values import Generation, GroupKey, RetriedRange
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

GROUPS_FOLDER: Final = "groups"
_DELETED_FILE: Final = "deleted.json"
_RETRIED_FILE: Final = "retried.json"
STATE_SUFFIXES: Final = SUFFIX, migration.LOG_SUFFIX, _DELETED_FILE
"""The endings of the names that show a folder to be a relay's."""
_VERSION: Final = 1
_LIST_BYTES_MAX: Final = 1024 * 1024 * 1024

type LoadedGroup = tuple[GroupFile, SavedGroup]


class LoadedFolder(NamedTuple):
    """All groups and lists that were read from the folder ``groups``."""

    groups: list[LoadedGroup]
    deleted: dict[GroupKey, Generation]
    retried: frozenset[RetriedRange]


def load_folder(folder: Path, open_files: OpenFiles) -> LoadedFolder:
    """Convert the files of earlier releases, set damaged ones aside, and load the rest; blocks.

    Raises:
        NodeError: a file cannot be read or converted, or is of a later release.

    """
    try:
        _read_all(folder, f"*{migration.LOG_SUFFIX}", partial(migration.convert, open_files))
        migration.remove_tables(folder)
        groups = _read_all(folder, f"*{SUFFIX}", partial(load_group, open_files))
        deleted = _read_all(folder, _DELETED_FILE, _read_deleted)
        retried = _read_all(folder, _RETRIED_FILE, _read_retried)
    except OSError as error:
        raise NodeError(
            f"cannot load the consumer groups: {error.strerror}",
            where=str(error.filename or folder),
            hint="fix the file's permissions or its disk; without the file its group starts again",
            code="store.io",
        ) from error
    return LoadedFolder(list(filter(None, groups)), dict(*deleted), frozenset(*retried))


def load_group(open_files: OpenFiles, path: Path) -> LoadedGroup | None:
    """Return what `GroupFile.load` finds, with the file; remove one that was never saved."""
    file = GroupFile(path, open_files)
    if (saved := file.load()) is None:
        file.database.remove()
        return None
    return file, saved


def _read_all[Loaded](folder: Path, pattern: str, read: Callable[[Path], Loaded]) -> list[Loaded]:
    found = []
    for path in sorted(fs.glob(folder, pattern)):
        try:
            found.append(read(path))
        except ValueError as error:
            kept = path.replace(path.with_suffix(".unreadable"))
            remove_database(path)
            words = "the state of a group is unreadable; a peer or a member creates it again"
            log(logging.ERROR, words, kept_as=str(kept), error=str(error)[:200])
    return found


def check_folder(folder: Path) -> None:
    """Raise `NodeError` or `OSError` for what `load_folder` would refuse, and change nothing."""
    for pattern, read in (
        (f"*{SUFFIX}", check_file),
        (f"*{migration.LOG_SUFFIX}", migration.read_log),
        (_DELETED_FILE, _read_deleted),
    ):
        for path in fs.glob(folder, pattern):
            # A start sets a damaged file aside, and a running relay may delete one.
            with suppress(ValueError, FileNotFoundError):
                read(path)


def write_deleted(folder: Path, deleted: Mapping[GroupKey, Generation]) -> None:
    """Save the generations of deleted groups, durably; raises `OSError`."""
    rows = [[*key, *generation] for key, generation in deleted.items()]
    _write_list(folder / _DELETED_FILE, "groups", rows)


def _read_deleted(path: Path) -> list[tuple[GroupKey, Generation]]:
    def parse(topic: str, name: str, *generation: Any) -> tuple[GroupKey, Generation]:
        return (str(topic), str(name)), generation_of(*generation)

    return _read_list(path, "groups", parse)


def write_retried(folder: Path, runs: Iterable[RetriedRange]) -> None:
    """Save which dead letters were put back, durably; raises `OSError`."""
    rows = [[topic.hex(), lane.hex(), *numbers] for topic, lane, *numbers in runs]
    _write_list(folder / _RETRIED_FILE, "runs", rows)


def _read_retried(path: Path) -> list[RetriedRange]:
    def parse(topic: str, lane: str, *numbers: int) -> RetriedRange:
        return RetriedRange(name_of(topic), name_of(lane), *map(int, numbers))

    return _read_list(path, "runs", parse)


def _write_list(path: Path, key: str, rows: object) -> None:
    make_folder(path.parent)
    write_whole(path, json.dumps({"version": _VERSION, key: rows}).encode())


def _read_list[Item](path: Path, key: str, parse: Callable[..., Item]) -> list[Item]:
    try:
        value = json.loads(read_bounded(path, _LIST_BYTES_MAX))
        require_version(value["version"], _VERSION, path)
        return [parse(*row) for row in value[key]]
    except (TypeError, KeyError, RecursionError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error
