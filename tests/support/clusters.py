"""The relays of a folder that `luxrelay cluster init` wrote, as processes on free ports."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

from forked import ForkedCommand
from ports import held_port

from luxrelay.node.folder import RUNTIME_FILE, read_runtime


def vouch_for(data_dir: Path) -> None:
    """Let a new relay take tokens before any of its peers runs, as its operator may."""
    for each in data_dir.glob("*.pending"):
        each.unlink(missing_ok=True)


class Cluster:
    """Starts, kills and wipes the relays; only their ports differ from what was written."""

    def __init__(self, folder: Path, *, one_disk: bool = False) -> None:
        """With ``one_disk`` they acknowledge alone, so that a test can publish without a peer."""
        self.folder = folder
        self._ports: dict[str, int] = defaultdict(held_port)
        self._running: dict[int, ForkedCommand | subprocess.Popen] = {}
        self._has_run: set[int] = set()
        for path in folder.glob("*/relay.toml"):
            text = self.moved(path.read_text())
            if one_disk and "default_replicas" not in text:
                text = text.replace("[node]\n", "[node]\ndefault_replicas = 1\n")
            path.write_text(text)

    def moved(self, text: str) -> str:
        """Return a text with this test's ports in place of the usual ones."""
        return re.sub(r"(?<=[:/])96\d\d\b", lambda found: str(self._ports[found[0]]), text)

    def start(self, *numbers: int, variables: dict[str, str] | None = None) -> None:
        """Start relays together, and wait until each listens; with variables, as from a shell."""
        homes = {number: self.folder / f"relay-{number}" for number in numbers}
        for number, home in homes.items():
            arguments = ["node", "run", "--config", str(home / "relay.toml")]
            if variables is None:
                self._running[number] = ForkedCommand(arguments, home / "log", dict(os.environ))
                continue
            with (home / "log").open("ab") as log:
                command, given = (
                    [sys.executable, "-m", "luxrelay", *arguments],
                    os.environ | variables,
                )
                self._running[number] = subprocess.Popen(command, env=given, stdout=log, stderr=log)
        deadline = time.monotonic() + 180
        for number, home in homes.items():
            while read_runtime(home / "data") is None:
                assert self._running[number].poll() is None, (home / "log").read_text()
                assert time.monotonic() < deadline
                time.sleep(0.02)
        if len(self._running) == 1 and self._has_run.isdisjoint(numbers):
            vouch_for(homes[numbers[0]] / "data")
        self._has_run.update(numbers)

    def kill(self, number: int) -> None:
        """Kill a relay, and remove the addresses by which `start` would take it for running."""
        process = self._running.pop(number)
        process.kill()
        process.wait()
        (self.folder / f"relay-{number}" / "data" / RUNTIME_FILE).unlink()

    def stop(self, number: int) -> None:
        """Stop a relay as for an upgrade."""
        process = self._running.pop(number)
        process.send_signal(signal.SIGTERM)
        assert process.wait(180) == 0

    def reload(self, number: int) -> None:
        """Have a relay read its configuration again."""
        self._running[number].send_signal(signal.SIGHUP)

    def destroy(self, number: int) -> None:
        """Kill a relay and delete its data folder."""
        self.kill(number)
        shutil.rmtree(self.folder / f"relay-{number}" / "data")

    def close(self) -> None:
        """End all of them."""
        for process in self._running.values():
            process.kill()
            process.wait()
