"""Nodes that are forked from a process which has imported the package: a start costs a tenth.

Theory of operation
-------------------
*Serves* one test process: `multiprocessing`'s fork server, started with the first node, imports
what a node imports and nothing else, and forks for each node. *Runs* the command as a shell would:
arguments, environment, folder, standard files, signals and exit code are those of a process of its
own. *Differs* in what happens while modules load: signals that come then meet a process that runs
already, and variables that the system, Python or a library read then would do nothing. An
environment in which others differ than those of `READ_LATER` is for a process that is started.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Final
from unittest.mock import patch

LOADED: Final = ("luxrelay.cli.main", "luxrelay.cli.node", "luxrelay.node.node")
"""What the server imports."""
READ_LATER: Final = ("LUXRELAY_", "XDG_", "PYTEST_")
"""How the variables begin that nothing reads while modules load."""
BEFORE: Final = dict(os.environ)
"""The environment that the server has."""
_CONTEXT: Final = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(list(LOADED))


def may_fork(environment: dict[str, str]) -> bool:
    """Return whether a fork would do the same as a start with these variables."""
    return all(
        name.startswith(READ_LATER) or environment.get(name) == BEFORE.get(name)
        for name in {*environment, *BEFORE}
    )


class ForkedCommand:
    """One command in a process of its own, with what tests ask of `subprocess.Popen`.

    Args:
        arguments: What follows ``luxrelay``.
        log: Its standard output and standard error are written behind what is there.
        environment: All of its variables.

    """

    def __init__(self, arguments: Sequence[str], log: Path, environment: dict[str, str]) -> None:
        given = (tuple(arguments), str(log), environment, str(Path.cwd()))
        self._process = _CONTEXT.Process(target=_run, args=given, daemon=True)
        # Else it would import pytest first, which is the main module here.
        with patch.dict(sys.modules, {"__main__": ModuleType("__main__")}):
            self._process.start()
        assert self._process.pid is not None
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        """Return its exit code, below zero for a signal; None while it runs."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Return its exit code once it has ended.

        Raises:
            TimeoutExpired: it runs on.

        """
        self._process.join(timeout)
        code = self._process.exitcode
        if code is None:
            raise subprocess.TimeoutExpired("luxrelay", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """End it without asking."""
        self.send_signal(signal.SIGKILL)


def _run(arguments: tuple[str, ...], log: str, environment: dict[str, str], folder: str) -> None:
    """Be the command, from a fork on."""
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    written = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for source, place in ((nothing, 0), (written, 1), (written, 2)):
        os.dup2(source, place)
    os.close(written)
    os.close(nothing)
    sys.argv = ["luxrelay", *arguments]
    from luxrelay.cli.main import main

    sys.exit(main(arguments))
