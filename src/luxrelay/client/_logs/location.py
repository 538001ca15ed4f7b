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
"""In order of how long they last. `tempfile` would choose another whenever a disk is full."""


def spools_folder() -> Path:
    """Return the folder of this user's spools; relative if there is no place for it."""
    state = state_folder(report) or Path("~")
    if not hasattr(os, "geteuid"):
        return state / "logs"
    # One folder for each user: otherwise a command that root runs in the application's environment
    # would leave files that the application cannot open.
    usual = state / f"logs-{os.geteuid()}"
    if os.environ.get("XDG_STATE_HOME") or _can_hold_files(usual):
        return usual
    return (_temporary_state() or state) / usual.name


def other_state_folders(own: Path) -> list[Path]:
    """Return where else, apart from beside ``own``, these variables may have put spools.

    Without ``XDG_STATE_HOME`` the place depends on whether the home can be written, and that
    changes with the user or with the home's mode.
    """
    if os.environ.get("XDG_STATE_HOME") or not hasattr(os, "geteuid"):
        return []
    folders = [state_folder(report), *filter(_is_own_folder, _temporary_folders())]
    return [each for each in dict.fromkeys(folders) if each and each != own.parent]


def empty_marker(spools: Path) -> Path:
    """Return the file that exists only while a `spools_folder` has no segment.

    Other users cannot look into that folder, and would have to assume that records wait there.
    """
    return spools.with_name(f".empty-{spools.name}")


def _can_hold_files(folder: Path) -> bool:
    if not folder.is_absolute():
        return False
    nearest = next(filter(os.path.exists, (folder, *folder.parents)))
    effective = os.access in os.supports_effective_ids
    return nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK, effective_ids=effective)


def _temporary_folders() -> list[Path]:
    parents = filter(os.path.isabs, (os.environ.get("TMPDIR", ""), *_TEMPORARY))
    return [Path(each, f"luxrelay-{os.geteuid()}") for each in parents]


def _is_own_folder(folder: Path) -> bool:
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()


def _temporary_state() -> Path | None:
    for folder in _temporary_folders():
        with suppress(OSError):
            folder.mkdir(0o700, exist_ok=True)
            # Another user may have made the folder, whose records we would then sign.
            if _is_own_folder(folder):
                _report_once(folder)
                return folder
    return None


@cache
def _report_once(folder: Path) -> None:
    report(
        f"there is no writable home, so log records are queued in {folder}, which the system may "
        "clear; set XDG_STATE_HOME to a folder that lasts"
    )
