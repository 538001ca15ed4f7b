"""Takes deleted payloads out of RocksDB's files.

A deletion only adds a row. The value stays in the write-ahead log until *every* table is flushed,
and in a table file until a compaction meets both. So all tables are flushed, and those that have
deletions are compacted. That needs no record of what was erased, survives a crash, and also reaches
a message that had expired or was evicted before its order came. An excerpt overwrites its pack's
row and leaves no such marker, so the tables that have excerpts are compacted too.
"""

import shutil
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.errors import StoreError
from luxrelay.node.store.rocks import MIB, Database, RocksTable

_RELEASE_S: Final = 60.0
"""How long a flush or a reader may keep a file that is no longer needed."""
_LOOK_S: Final = 0.02
_SPARE_BYTES: Final = 16 * MIB


def rewrite(database: Database, table: RocksTable, *, overwritten: bool = False) -> None:
    """Compact a table if it has deletions, or may have ``overwritten`` payloads.

    Raises:
        StoreError: ``store.io``, also if the disk has no room for it, or the compaction fails.

    """
    if not (overwritten or table.has_deletions()):
        return
    # A compaction that meets a full disk stops all writes.
    needed = table.file_bytes() + _SPARE_BYTES
    if shutil.disk_usage(database.path).free < needed:
        raise StoreError(
            f"rewriting the files of erased messages needs {needed:,} bytes of free disk",
            where=str(database.path),
            code="store.io",
        )
    if not database.compact(table):
        what = "rewriting the files of erased messages has failed; the disk may be full"
        raise StoreError(what, where=str(database.path), code="store.io")


def written_files(database: Database, suffix: str) -> set[Path]:
    """Return the files of one kind that are not empty."""
    return {path for path in fs.glob(database.path, f"*{suffix}") if _size(path)}


def wait_until_deleted(paths: Collection[Path], live: Callable[[], Collection[str]]) -> None:
    """Return once each file is deleted or is a ``live`` table file; else raise `StoreError`."""
    for _ in range(round(_RELEASE_S / _LOOK_S)):
        names = live()
        paths = [path for path in paths if path.name not in names and _size(path)]
        if not paths:
            return
        threading.Event().wait(_LOOK_S)
    what = "a file that may have erased messages is still in use"
    raise StoreError(what, where=str(min(paths)), code="store.io")


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
