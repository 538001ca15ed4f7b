"""Where a user's spools are, also if that user has no writable home."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from luxrelay.client._logs.reports import report
from luxrelay.client._state.lane_mark import state_folder

_TEMPORARY: Final = ("/var/tmp", "/tmp")  # noqa: S108  the owner is checked
"""The first outlasts a reboot. `tempfile` would choose another folder whenever a disk is full."""


def spools_folder() -> Path:
    """Return the folder of this user's spools; relative if there is no place for it."""
    state = state_folder() or Path("~")
    if not hasattr(os, "geteuid"):
        return state / "logs"
    # By user, since a command that root runs in the application's environment would else leave
    # files that the application cannot open.
    usual = state / f"logs-{os.geteuid()}"
    if os.environ.get("XDG_STATE_HOME") or _can_hold_files(usual):
        return usual
    return (_temporary_state() or state) / usual.name


def _can_hold_files(folder: Path) -> bool:
    if not folder.is_absolute():
        return False
    nearest = next(filter(os.path.exists, (folder, *folder.parents)))
    effective = os.access in os.supports_effective_ids
    return nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK, effective_ids=effective)


def _temporary_state() -> Path | None:
    for parent in filter(os.path.isabs, (os.environ.get("TMPDIR", ""), *_TEMPORARY)):
        with suppress(OSError):
            (folder := Path(parent, f"luxrelay-{os.geteuid()}")).mkdir(0o700, exist_ok=True)
            found = folder.lstat()
            # Anybody may have taken the name, and the files in it would be signed with our key.
            if stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid():
                _report_once(folder)
                return folder
    return None


@cache
def _report_once(folder: Path) -> None:
    report(
        f"there is no writable home, so log records are queued in {folder}, which the system may "
        "clear; set XDG_STATE_HOME to a folder that lasts"
    )
