"""Finds the installed Java, and checks that Spark can run on it."""

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.errors import ArchiveError

JAVA_MIN: Final = 25
_VERSION: Final = re.compile(r'version "(?:1\.)?([0-9]+)')
_VERSION_S: Final = 30
"""Longest that `java -version` may take, seconds."""
_HINT: Final = f"install Java {JAVA_MIN} or newer and put it on PATH, or set JAVA_HOME"


@dataclass(frozen=True, slots=True)
class Java:
    """A Java that Spark can use."""

    path: Path
    """The `java` program."""
    major: int
    """Its version: 25, 26, …"""


def find_java(environ: Mapping[str, str] | None = None) -> Java:
    """Return the Java that Spark will run on: of JAVA_HOME when it is set, else of PATH.

    Raises:
        ArchiveError: there is none, it does not answer, it is too old, or the user has no name.

    """
    given = os.environ if environ is None else environ
    home = given.get("JAVA_HOME", "")
    if home:
        path = Path(home) / "bin" / "java"
        if not fs.is_file(path):
            raise ArchiveError(
                "JAVA_HOME does not point to a Java installation", where=str(path), hint=_HINT
            )
    else:
        found = shutil.which("java", path=given.get("PATH"))
        if found is None:
            raise ArchiveError("Java is missing", where="PATH", hint=_HINT)
        path = Path(found)
    major = _major_version(path)
    if major < JAVA_MIN:
        raise ArchiveError(
            f"Java {major} is too old, the archive needs {JAVA_MIN}", where=str(path), hint=_HINT
        )
    _require_user_name()
    return Java(path, major)


def _require_user_name() -> None:
    """Raise if the user is not in the password file: Hadoop's login would fail in the JVM."""
    try:
        import pwd  # noqa: PLC0415  Windows lacks it

        pwd.getpwuid(os.getuid())
    except ImportError:
        return
    except KeyError:
        raise ArchiveError(
            f"Spark needs a user name, and user id {os.getuid()} has none",
            where="/etc/passwd",
            hint="run as a user that this file lists, or mount one that has a line for this id",
        ) from None


def _major_version(path: Path) -> int:
    try:
        done = subprocess.run(  # noqa: S603  # the program is the Java the user chose
            [str(path), "-version"],
            capture_output=True,
            text=True,
            timeout=_VERSION_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ArchiveError(f"Java does not start: {error}", where=str(path), hint=_HINT) from None
    found = _VERSION.search(done.stderr + done.stdout)
    if found is None:
        raise ArchiveError("Java does not report its version", where=str(path), hint=_HINT)
    return int(found[1])
