"""Brings a spool that an earlier release has left into today's place and form."""

import shutil
from contextlib import suppress
from itertools import chain
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import locked, sync_folder
from luxrelay.client.logs.location import temporary_state_folders
from luxrelay.client.logs.spool import STORED, LogSpool, sync_file

_MOVE_WAIT_S: Final = 10.0
"""How long a worker waits while another one that has started with it moves their spool."""


def migrate(spool: LogSpool) -> None:
    """Convert a spool before it is read. What fails stays as it is, and is named as stranded."""
    with suppress(OSError):
        _move_from_temporary_folder(spool)
    with suppress(OSError):
        _delete_lengths_of_shipped_segments(spool)


def _move_from_temporary_folder(spool: LogSpool) -> None:
    """Move spools out of the temporary folder that 0.7.0 used without a writable home."""
    folder = spool.folder
    for state in temporary_state_folders():
        old = LogSpool(state / folder.parent.name / folder.name)
        if old.folder == folder or not old.is_own():
            continue
        with locked(state / "migration", wait_s=_MOVE_WAIT_S):
            if fs.exists(folder) or old.is_served():
                continue
            # The draft is outside the spools' folder, where it would be taken for a spool.
            draft = folder.parent.with_name(f".{folder.name}.draft")
            shutil.rmtree(draft, ignore_errors=True)
            folder.parent.mkdir(0o700, parents=True, exist_ok=True)
            shutil.copytree(old.folder, draft)
            for each in draft.iterdir():
                sync_file(each)
            sync_folder(draft)
            draft.rename(folder)
            sync_folder(folder.parent)
            shutil.rmtree(old.folder)


def _delete_lengths_of_shipped_segments(spool: LogSpool) -> None:
    """0.6.0 deleted a stored segment but not its length file, which would look like a loss.

    It did not touch ``stored`` either, which shows that it has stored the last batch.
    """
    # Read this stamp first, because `LogSpool.mark_stored` touches its file last.
    shipped_ns = spool.progress_stamp()
    if (spool.folder / STORED).stat().st_mtime_ns >= shipped_ns:
        return
    for segment in chain.from_iterable(spool.slots().values()):
        if not fs.exists(segment.path) and segment.length_path.stat().st_mtime_ns <= shipped_ns:
            segment.delete()
