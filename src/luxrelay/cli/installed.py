"""Maps a missing module to the extra that provides it."""

import sys
from importlib.util import find_spec
from typing import Final

from luxrelay.base.os.installation import install_command
from luxrelay.errors import NotInstalledError

NODE: Final = "luxrelay[node]"
_SPARK: Final = "luxrelay[spark]"
_POSIX: Final = "Linux or macOS"
_RELAY_PYTHON: Final = "Python 3.14"
"""rocksdict has no build for a later one."""
_PLATFORM_HINTS: Final = {
    _POSIX: "on Windows, run it in WSL or in a container",
    _RELAY_PYTHON: "make the relay's environment with python3.14; a client may keep this one",
}
_EXTRAS: Final = {
    "shtab": "luxrelay[completion]",
    "matplotlib": "luxrelay[plots]",
    **dict.fromkeys(("deltalake", "obstore", "pandas", "pyarrow", "pyspark"), "luxrelay[archive]"),
}
"""The requirement that provides each library, by its import name."""
_POSIX_ONLY: Final = frozenset({"fcntl", "resource", "termios"})
_OF_THE_NODE: Final = frozenset(
    {"cluster", "consortium", "demo", "dev", "node", "sim", "store", "sync", "token", "vectors"}
)
"""Commands that need the extra ``node``."""
_WITHOUT_NODE: Final = {"archive": "luxrelay[delta]", "head": _SPARK, "query": _SPARK}
"""The smaller extra with which a command works."""


def has_node() -> bool:
    """Return whether the relay's libraries are installed, without loading them."""
    return has_package("libp2p") and has_package("rocksdict")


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
    if command in _OF_THE_NODE and find_spec("fcntl") is None:
        return _POSIX
    return node_requirement() if command in _OF_THE_NODE and not has_node() else ""


def requirement_of(error: ImportError, command: str = "") -> str:
    """Return what to install after an import has failed, as pip names it.

    Raises:
        ImportError: ``error`` itself, when no extra is missing that explains it.

    """
    library = (error.name or "").partition(".")[0]
    if library == "luxrelay":
        raise error
    if command in _WITHOUT_NODE and not has_node() and library != "rocksdict":
        return library if library in {"pyspark", "matplotlib"} else _WITHOUT_NODE[command]
    if library in _EXTRAS and isinstance(error, ModuleNotFoundError):
        return _EXTRAS[library]
    if library in _POSIX_ONLY:
        return _POSIX
    if has_node():
        raise error
    return node_requirement()


def not_installed(wanted: str, where: str = "") -> NotInstalledError:
    """Return the error that tells a user how to meet a requirement."""
    if wanted in _PLATFORM_HINTS:
        return NotInstalledError(f"this needs {wanted}", where=where, hint=_PLATFORM_HINTS[wanted])
    return NotInstalledError(
        f"this needs {wanted}, which is not installed", where=where, hint=install_command(wanted)
    )


def node_requirement() -> str:
    """Return what the relay lacks here: its extra, or a Python for which that is complete."""
    return NODE if sys.version_info < (3, 15) else _RELAY_PYTHON
