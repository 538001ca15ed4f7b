"""Maps a missing module to the distribution or extra that provides it."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from luxrelay.errors import NotInstalledError

NODE: Final = "luxrelay-node"
_POSIX: Final = "Linux or macOS"
_EXTRAS: Final = {
    "shtab": "luxrelay[completion]",
    "matplotlib": f"{NODE}[plots]",
    **dict.fromkeys(("delta", "deltalake", "pandas", "pyarrow", "pyspark"), f"{NODE}[archive]"),
}
"""The requirement that provides each library, by its import name."""
_POSIX_ONLY: Final = frozenset({"fcntl", "resource", "termios"})
_OF_THE_NODE: Final = frozenset(
    {
        "archive",
        "cluster",
        "consortium",
        "demo",
        "dev",
        "head",
        "node",
        "query",
        "sim",
        "store",
        "sync",
        "vectors",
    }
)
"""Commands whose modules do not load without luxrelay-node."""


def has_node() -> bool:
    """Return whether luxrelay-node is installed, without loading it."""
    spec = find_spec("luxrelay.node")
    return spec is not None and spec.origin is not None  # uninstalling may leave an empty folder


def missing_for(command: str) -> str:
    """Return what to install before a command loads, without loading it; empty for nothing."""
    if command == "completion" and find_spec("shtab") is None:
        return _EXTRAS["shtab"]
    return NODE if command in _OF_THE_NODE and not has_node() else ""


def requirement_of(error: ImportError) -> str:
    """Return what to install after an import has failed, as pip names it.

    Raises:
        ImportError: ``error`` itself, when no distribution or extra is missing that explains it.

    """
    extra = _EXTRAS.get((error.name or "").partition(".")[0])
    if extra is not None and isinstance(error, ModuleNotFoundError):
        return extra
    if has_node():
        if error.name in _POSIX_ONLY:
            return _POSIX
        raise error
    return NODE


def not_installed(error: ImportError) -> NotInstalledError:
    """Return the error that tells a user what to install; raises as `requirement_of` does."""
    wanted = requirement_of(error)
    if wanted == _POSIX:
        return NotInstalledError(
            f"this needs {wanted}",
            where=f"no module {error.name}",
            hint="on Windows, run it in WSL or in a container",
        )
    return NotInstalledError(
        f"this needs {wanted}, which is not installed",
        where=f"no module {error.name}",
        hint=None if wanted == NODE else f"pip install '{wanted}'",
    )
