"""Looks for files, and raises `OSError` where it cannot tell.

`pathlib` answers "not there" after any error, such as a failing disk or a missing permission. A
caller would then start without its saved state, overwrite it, or call an unread store empty.
"""

import errno
import stat
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def exists(path: Path) -> bool:
    """Return whether something is at a path, following links."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Return whether it is a folder."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Return whether it is a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def glob(folder: Path, pattern: str) -> list[Path]:
    """Return a folder's entries whose names match; none if there is no such folder."""
    try:
        return [each for each in folder.iterdir() if fnmatchcase(each.name, pattern)]
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return []


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # a name that no file can have
        return None
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return None
