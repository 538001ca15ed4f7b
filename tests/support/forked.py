"""Nodes that are forked from a process which has imported the package: a start costs a tenth.

Theory of operation
-------------------
*Serves* one test process: `multiprocessing`'s fork server, started with the first node, imports
what a node imports and nothing else, and forks for each node. *Runs* the command as a shell would:
arguments, environment, folder, standard files, signals and exit code are those of a process of its
own. *Differs* in what happens while modules load: signals that come then meet a process that runs
already, and variables that the system, Python or a library read then would do nothing; and at
the end threads are waited for, but the interpreter is not taken down. An
environment in which others differ than those of `READ_LATER` is for a process that is started.
"""

import gc
import multiprocessing
import multiprocessing.connection
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Final

import luxrelay.sync.rpc  # noqa: F401  it sets a variable, which `BEFORE` has to have

LOADED: Final = (
    *(f"luxrelay.cli.{name}" for name in ("main", "node", "channel", "pub", "sub", "sync")),
    "luxrelay.node.node",
)
"""What the server imports."""
READ_LATER: Final = ("LUXRELAY_", "XDG_", "PYTEST_", "PYSPARK_", "SPARK_")
"""How the variables begin that nothing reads while modules load."""
BEFORE: Final = dict(os.environ)
"""The environment that the server has."""
_CONTEXT: Final = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(list(LOADED))
_LOCK: Final = threading.Lock()
"""A start looks at all other children, and an exit code can be read once."""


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
        errors: Takes its standard error in the place of ``log``.
        waits: Its standard input stays open and empty; else it is at its end.
        customize: A ``sitecustomize.py``, which runs before the command but after the imports.

    """

    def __init__(
        self,
        arguments: Sequence[str],
        log: Path,
        environment: dict[str, str],
        *,
        errors: Path | None = None,
        waits: bool = False,
        customize: Path | None = None,
    ) -> None:
        self.args = ["luxrelay", *arguments]
        files = (log.absolute(), (errors or log).absolute())
        for file in files:
            file.touch()
        given = (tuple(arguments), files, environment, Path.cwd())
        options = {"waits": waits, "customize": customize}
        self._process = _CONTEXT.Process(target=_run, args=given, kwargs=options, daemon=True)
        with _LOCK:
            # Else it would import pytest first, which is the main module here.
            main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
            try:
                self._process.start()
            finally:
                sys.modules["__main__"] = main
        assert self._process.pid is not None
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        """Return its exit code, below zero for a signal; None while it runs."""
        with _LOCK:
            return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Return its exit code once it has ended.

        Raises:
            TimeoutExpired: it runs on.

        """
        if self.poll() is None:
            multiprocessing.connection.wait([self._process.sentinel], timeout)
        code = self.poll()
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


def run_command(
    *words: object,
    variables: Mapping[str, str] | None = None,
    timeout: float = 120.0,
    waits: bool = False,
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, with further variables of `READ_LATER`; ``waits`` as above.

    Raises:
        TimeoutExpired: it did not end within ``timeout`` seconds, and was killed.

    """
    assert all(name.startswith(READ_LATER) for name in variables or ())
    environment = {**os.environ, **(variables or {})}
    with tempfile.TemporaryDirectory() as folder:
        out, err = Path(folder, "out"), Path(folder, "err")
        command = ForkedCommand([*map(str, words)], out, environment, errors=err, waits=waits)
        try:
            code = command.wait(timeout)
        finally:
            command.kill()
        return subprocess.CompletedProcess(command.args, code, out.read_text(), err.read_text())


def _run(
    arguments: tuple[str, ...],
    files: tuple[Path, Path],
    environment: dict[str, str],
    folder: Path,
    *,
    waits: bool,
    customize: Path | None,
) -> None:
    """Be the command, from a fork on."""
    gc.freeze()  # a collection would write to every page that it shares with the server
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    read = os.pipe()[0] if waits else os.open(os.devnull, os.O_RDONLY)
    written = [os.open(file, os.O_WRONLY | os.O_APPEND) for file in files]
    for place, source in enumerate((read, *written)):
        os.dup2(source, place)
        os.close(source)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.argv = ["luxrelay", *arguments]
    if customize:
        runpy.run_path(str(customize), run_name="sitecustomize")
    from luxrelay.cli.main import main

    sys.exit(main(arguments))
