"""`Client`: an application that faults kill and restart, with the events of all its runs."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from .events import Event, EventFile
from .progress import Outage
from .relays import PATIENCE_S, Cluster

ROOT = Path(__file__).resolve().parents[2]


def program(name: str) -> list[str]:
    """Return the command of a module of `programs`."""
    return [sys.executable, "-m", f"{__package__}.programs.{name}"]


class Client:
    """Its command gets the settings as one JSON argument, and prints its events as JSON lines.

    The settings include ``name``, ``run``, ``relays``, ``token``, the folder ``files`` for what it
    can lose, the folder ``home`` for what it cannot, and ``stop``, a file that asks it to finish.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        cluster: Cluster,
        folder: Path,
        site: int,
        **settings,
    ) -> None:
        self.name, self.site, self.settings = name, site, settings
        self._command, self._cluster, self.home = command, cluster, folder / name
        self.files = self.home / "files"
        self.outages = [Outage({name}, 0.0)]
        """The times in which it did not run."""
        self._runs: list[EventFile] = []
        self._process: subprocess.Popen | None = None

    def start(self) -> None:
        self.files.mkdir(parents=True, exist_ok=True)
        run = len(self._runs) + 1
        settings = self.settings | {
            "name": self.name,
            "run": run,
            "relays": self._cluster.gateways(self.site),
            "token": self._cluster.token,
            "home": str(self.home),
            "files": str(self.files),
            "stop": str(self.home / "stop"),
        }
        variables = {f"XDG_{each}_HOME": str(self.files) for each in ("STATE", "DATA", "CONFIG")}
        path = self.home / f"{run}.jsonl"
        with path.open("wb") as out, path.with_suffix(".log").open("wb") as errors:
            self._process = subprocess.Popen(
                [*self._command, json.dumps(settings)],
                cwd=ROOT,
                env=os.environ | self._cluster.variables | variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=errors,
            )
        self._runs.append(EventFile(path, self.name, run))
        self._note_outage()
        self.outages[-1].ended = time.monotonic()

    def _note_outage(self) -> None:
        if self.outages[-1].ended <= (now := time.monotonic()):
            self.outages.append(Outage({self.name}, now))

    def send_signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        if self._process is not None:
            self._note_outage()
            self._process.kill()
            self._process.wait(PATIENCE_S)

    def lose_files(self) -> None:
        shutil.rmtree(self.files)

    def ask_to_stop(self) -> None:
        (self.home / "stop").touch()

    @property
    def runs(self) -> bool:
        return self._process.poll() is None

    def crashes(self) -> list[str]:
        """Return the end of the log of each run that ended with an exception."""
        logs = [each.read_text(errors="replace") for each in sorted(self.home.glob("*.log"))]
        return [each.strip()[-600:] for each in logs if "Traceback (most recent" in each]

    def events(self, *, last_run: bool = False) -> list[Event]:
        return [event for run in self._runs[-1 if last_run else 0 :] for event in run.read()]
