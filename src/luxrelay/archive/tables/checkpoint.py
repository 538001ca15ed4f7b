"""Checks Spark's checkpoint against the tables, which know the numbers of their batches.

Delta skips a batch whose number it has already committed. So a checkpoint that was rolled back
would lose what it reads under such a number, and one that is ahead of the tables would never read
what they lack.
"""

import json
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import Final

from luxrelay.archive.rows.schema import PASSED, WRITTEN
from luxrelay.archive.tables.delta import txn_version
from luxrelay.archive.tables.durability import fits_checksum, remove_with_checksums, sync_files
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import Location, files_below, names_in, remove_files
from luxrelay.spark.source.checkpoint.position import Position

GENERATION: Final = "luxrelay-checkpoints"
"""The transaction identifier under which ``passed`` records how many checkpoints there were."""
_LINES: Final = {"offsets": 3, "commits": 2}
"""Lines in a file of each log: a version, metadata, and in ``offsets`` the source's offset."""


def checkpoint_fault(folder: ArchiveFolder, *, empty_start: bool = False) -> str | None:
    """Return why the checkpoint of the relays cannot be continued; None when it can.

    Args:
        folder: The archive, with its tables.
        empty_start: The first batch has no rows, as with ``startingOffsets=latest``.

    Raises:
        ArchiveError: ``archive.failed``: the disk or the object store fails.

    """
    if recorded_generation(folder) > max(folder.marker.checkpoints, 1):
        # Its own numbers may fit the tables, which also have what later checkpoints have read.
        return "the marker file is older than the tables"
    with reaching(folder.checkpoint):
        if damage := _damage(folder.checkpoint):
            return damage
        planned, committed = (_newest(folder.checkpoint / log) for log in _LINES)
    numbers = [txn_version(folder, table, folder.marker.checkpoint) for table in WRITTEN]
    written = max((number for number in numbers if number is not None), default=-1)
    if written > planned:
        return f"it lacks batch {written}, which the tables contain"
    # The tables may lack the number of a merged batch, and of an empty one.
    unrecorded = folder.mixed or (
        written < 0 and (folder.marker.checkpoints > 1 or (empty_start and committed == 0))
    )
    if committed > written and not unrecorded:
        return f"it has committed batch {committed}, which the tables lack"
    return None


def recorded_generation(folder: ArchiveFolder) -> int:
    """Return how many checkpoints the tables know of; the first needs no record."""
    return txn_version(folder, PASSED, GENERATION) or 1


def last_committed(checkpoint: Location) -> int:
    """Return the number of a checkpoint's last committed batch; -1 for none."""
    with reaching(checkpoint):
        return _newest(checkpoint / "commits")


def sync_checkpoint(folder: ArchiveFolder) -> None:
    """Make what Spark reads of the relays' checkpoint at a start durable; Spark syncs nothing."""
    if isinstance(checkpoint := folder.checkpoint, Path):
        with reaching(checkpoint, "written to"):
            planned = _newest(checkpoint / "offsets")
            names = [f"{log}/{number}" for log in _LINES for number in (planned - 1, planned)]
            sync_files(checkpoint, (checkpoint / name for name in ("metadata", *names)))


def drop_empty_end(checkpoint: Location) -> None:
    """Remove the newest files of a checkpoint if a power cut has left them empty.

    Spark then runs their batch again, as after a kill, which costs less than a new checkpoint.
    """
    if not isinstance(checkpoint, Path):
        return
    with reaching(checkpoint, "written to"):
        planned, committed = (_newest(checkpoint / log) for log in _LINES)
        end = [f"commits/{committed}"] if committed >= 0 else []
        end += [f"offsets/{planned}"] if planned > committed else []
        lost = dropwhile(lambda name: (checkpoint / name).stat().st_size, end)
        remove_with_checksums([checkpoint / name for name in lost])


def may_repeat(checkpoint: Location, batch: int) -> bool:
    """Return whether a batch reads sequences that an earlier one may have read.

    Spark has written its offsets before it runs it.
    """

    def offset(number: int) -> bytes:
        with suppress(FileNotFoundError):
            return (checkpoint / "offsets" / str(number)).read_bytes().splitlines()[-1]
        return b"{}"

    with reaching(checkpoint):
        if b'"fork:' in (end := offset(batch)):  # two clusters may share some of a lane's messages
            return True
        if b'"again:' not in end:
            return False
        start = offset(batch - 1)
    return Position.parse(json.loads(end)).may_repeat(Position.parse(json.loads(start)))


def clear_if_damaged(checkpoint: Location) -> str | None:
    """Empty a checkpoint that Spark cannot continue and return why; for merged batches only."""
    with reaching(checkpoint, "written to"):
        if damage := _damage(checkpoint):
            remove_files(checkpoint, list(files_below(checkpoint)))
    return damage


def _damage(checkpoint: Location) -> str | None:
    """Return what is wrong with the files that Spark reads when a query starts."""
    planned, committed = (_newest(checkpoint / log) for log in _LINES)
    if planned - committed not in {0, 1}:
        return "its logs of offsets and commits end at different batches"
    if (planned >= 0 or "metadata" in names_in(checkpoint)) and not _whole(checkpoint, "metadata"):
        return "its file metadata is missing or damaged"
    for log, number in (("offsets", planned), ("offsets", planned - 1), ("commits", committed)):
        if number >= 0 and not _whole(checkpoint / log, str(number), _LINES[log]):
            return f"its file {log}/{number} is missing or damaged"
    return None


def _newest(log: Location) -> int:
    return max((int(name) for name in names_in(log) if name.isdecimal()), default=-1)


def _whole(folder: Location, name: str, lines: int = 1) -> bool:
    """Return whether a file is complete: ``lines`` lines of JSON, after a version if several."""
    try:
        data = (folder / name).read_bytes()
        found = data.splitlines()
        values = [json.loads(line) for line in (found[1:] if lines > 1 else found)]
    except FileNotFoundError, ValueError:
        return False
    if len(found) != lines or not all(isinstance(value, dict) for value in values):
        return False
    return not isinstance(folder, Path) or fits_checksum(folder / name, data)
