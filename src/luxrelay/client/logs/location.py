"""Where a user's spools are, also if that user has no writable home."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.client.logs.reports import report
from luxrelay.client.state.saved_sequence import state_folder, state_home

_TEMPORARY: Final = ("/var/tmp", "/tmp")  # noqa: S108  the owner is checked


def spools_folder(key_file: str = "") -> Path:
    """Return the folder of this user's spools; relative if there is no place that lasts."""
    state = state_folder(report) or Path("~")
    if not hasattr(os, "geteuid"):
        return state / "logs"
    # One folder for each user: otherwise a command that root runs in the application's environment
    # would leave files that the application cannot open.
    name = f"logs-{os.geteuid()}"
    if state_home():
        return state / name
    folders = (each / name for each in _lasting_folders(key_file))
    return next(filter(_can_hold_files, folders), Path("~", name))


def _lasting_folders(key_file: str) -> list[Path]:
    """Return the state folders of a user without ``XDG_STATE_HOME``, the preferred one first."""
    folders = [state_folder(report)]
    if of_systemd := os.environ.get("STATE_DIRECTORY", "").partition(":")[0]:
        folders.append(Path(of_systemd, "luxrelay"))
    if key_file:
        folders.append(Path(key_file).with_name(f".luxrelay-{os.geteuid()}"))
    return [each for each in folders if each is not None]


def other_state_folders(own: Path, key_file: str) -> list[Path]:
    """Return where else, apart from beside ``own``, these variables may have put spools.

    Without ``XDG_STATE_HOME`` the place depends on whether the home can be written, and that
    changes with the user or with the home's mode.
    """
    if state_home() or not hasattr(os, "geteuid"):
        return []
    folders = [*_lasting_folders(key_file), *temporary_state_folders()]
    return [each for each in dict.fromkeys(folders) if each != own.parent]


def temporary_state_folders() -> list[Path]:
    """Return this user's state folders in the temporary folders; no new spool is put there."""
    if not hasattr(os, "geteuid"):
        return []
    parents = filter(os.path.isabs, (os.environ.get("TMPDIR", ""), *_TEMPORARY))
    folders = dict.fromkeys(Path(each, f"luxrelay-{os.geteuid()}") for each in parents)
    # Another user may have made the folder, whose records we would then sign.
    return [each for each in folders if _is_own_folder(each)]


def empty_marker(spools: Path) -> Path:
    """Return the file that exists only while a `spools_folder` has no segment.

    Other users cannot look into that folder, and would have to assume that records wait there.
    """
    return spools.with_name(f".empty-{spools.name}")


def spools_link(spools: Path, key_file: str) -> Path:
    """Return the link beside a key file that leads to a `spools_folder` while it has segments.

    The next user of the key has another home, and may not be able to look into this one.
    """
    key = Path(key_file)
    return key.with_name(f".{key.name}.{spools.name}")


def link_spools(spools: Path, key_file: str) -> None:
    """Create the `spools_link`, unless all users have the state folder in common."""
    if key_file and not state_home():
        with suppress(OSError):
            spools_link(spools, key_file).symlink_to(spools)


def linked_spools(key_file: str) -> list[Path]:
    """Return where the links beside a key file lead."""
    found = []
    with suppress(OSError):
        key = Path(key_file)
        for each in key.parent.iterdir() if key_file else ():
            if each.name.startswith(f".{key.name}.logs") and each.is_symlink():
                found.append(each.readlink())  # noqa: PERF401  those before an error are kept
    return found


def _can_hold_files(folder: Path) -> bool:
    if not folder.is_absolute():
        return False
    nearest = next(filter(os.path.exists, (folder, *folder.parents)))
    effective = os.access in os.supports_effective_ids
    return fs.is_dir(nearest) and os.access(nearest, os.W_OK | os.X_OK, effective_ids=effective)


def _is_own_folder(folder: Path) -> bool:
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
