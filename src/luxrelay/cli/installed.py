"""Maps a missing module to the distribution or extra that provides it."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from luxrelay._base.os.installation import install_command
from luxrelay.errors import NotInstalledError

NODE: Final = "luxrelay-node"
_POSIX: Final = "Linux or macOS"
_EXTRAS: Final = {
    "shtab": "luxrelay[completion]",
    "matplotlib": f"{NODE}[plots]",
    **dict.fromkeys(("deltalake", "obstore", "pandas", "pyarrow", "pyspark"), f"{NODE}[archive]"),
}
"""The requirement that provides each library, by its import name."""
_POSIX_ONLY: Final = frozenset({"fcntl", "resource", "termios"})
_OF_THE_NODE: Final = frozenset(
    {"cluster", "consortium", "demo", "dev", "node", "sim", "store", "sync", "vectors"}
)
"""Commands whose modules do not load without luxrelay-node."""
_SPARK: Final = "luxrelay[spark]"
_WITHOUT_NODE: Final = {"archive": "luxrelay[delta]", "head": _SPARK, "query": _SPARK}
"""The extra with which a command works without luxrelay-node."""


def has_node() -> bool:
    """Return whether luxrelay-node is installed, without loading it."""
    return has_package("luxrelay.node")


def has_package(package: str) -> bool:
    """Return whether a package is installed, without loading it."""
    spec = find_spec(package)
    return spec is not None and spec.origin is not None  # uninstalling may leave an empty folder


def missing_for(command: str) -> str:
    """Return what to install before a command loads, without loading it; empty for nothing."""
    if command == "completion" and find_spec("shtab") is None:
        return _EXTRAS["shtab"]
    if _WITHOUT_NODE.get(command) == _SPARK and find_spec("grpc") is None:
        return _SPARK
    return NODE if command in _OF_THE_NODE and not has_node() else ""


def requirement_of(error: ImportError, command: str = "") -> str:
    """Return what to install after an import has failed, as pip names it.

    Raises:
        ImportError: ``error`` itself, when no distribution or extra is missing that explains it.

    """
    library = (error.name or "").partition(".")[0]
    if command in _WITHOUT_NODE and library != "luxrelay" and not has_node():
        return library if library in {"pyspark", "matplotlib"} else _WITHOUT_NODE[command]
    extra = _EXTRAS.get(library)
    if extra is not None and isinstance(error, ModuleNotFoundError):
        return extra
    if has_node():
        if error.name in _POSIX_ONLY:
            return _POSIX
        raise error
    return NODE


def not_installed(error: ImportError, command: str = "") -> NotInstalledError:
    """Return the error that tells a user what to install; raises as `requirement_of` does."""
    if command in _WITHOUT_NODE and not has_package("luxrelay.archive"):
        return NotInstalledError(
            f"files of luxrelay are missing, as after uninstalling {NODE}, which has them too",
            where=f"no module {error.name}",
            hint="install the wheel of luxrelay again, with pip's --force-reinstall --no-deps",
        )
    wanted = requirement_of(error, command)
    if wanted == _POSIX:
        return NotInstalledError(
            f"this needs {wanted}",
            where=f"no module {error.name}",
            hint="on Windows, run it in WSL or in a container",
        )
    return NotInstalledError(
        f"this needs {wanted}, which is not installed",
        where=f"no module {error.name}",
        hint=None if wanted == NODE else install_command(wanted),
    )
