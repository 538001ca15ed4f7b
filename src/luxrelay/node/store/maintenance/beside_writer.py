"""Open a store for reading while its writer may be replacing files.

RocksDB does not coordinate a read-only opening with a writer: a flush, a compaction or a new table
in the middle of it looks like damage. A secondary instance would hide that, but real damage too: it
falls back to the last version whose files are all there. So a failure counts only if the files did
not change during the attempt.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.errors import StoreError

ATTEMPTS: Final = 8


def open_beside_writer[T](database: Path, attempt: Callable[[], T]) -> T:
    """Return the result of the first attempt that succeeds.

    Raises:
        StoreError: that of an undisturbed attempt; ``store.locked`` when all were disturbed.

    """
    for _ in range(ATTEMPTS):
        before = _version(database)
        try:
            return attempt()
        except StoreError as error:
            if _version(database) == before:
                raise
            last = error
    raise StoreError(
        f"another process changed the store's files during each of {ATTEMPTS} attempts to read it",
        where=str(database.parent),
        hint="this is no sign of damage; try again, or stop the node first",
        code="store.locked",
    ) from last


def _version(database: Path) -> set[tuple[str, int]]:
    """Return the names of the files and the manifest's size; appending to the log is harmless."""
    found = set()
    with suppress(OSError), os.scandir(database) as files:
        for file in files:
            with suppress(FileNotFoundError):
                size = file.stat().st_size if file.name.startswith("MANIFEST") else 0
                found.add((file.name, size))
    return found
