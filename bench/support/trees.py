"""A package's three relays and its own clients, for the benchmarks beside the last release."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.support.last_release import ROOT
from bench.support.systems import WAIT_S, Ours, servers_cpu_s

PROGRAM = ROOT / "bench/client/records_client.py"
JS_PROGRAM = PROGRAM.with_suffix(".mjs")
JS_ENTRY = "clients/js/dist/node.js"
IDLE_S = 8.0
STEP_S = 0.5
SETTLE_STEPS = 120

type Process = subprocess.Popen[str]


class Tree:
    """A package's relays, and clients of the same package."""

    def __init__(self, source: Path, relays: Ours, folder: Path, idle_s: float = IDLE_S) -> None:
        self._relays = relays
        self._folder = folder
        self._js_entry = source.parent / JS_ENTRY
        self._variables = os.environ | {"PYTHONPATH": str(source), "XDG_STATE_HOME": str(folder)}
        time.sleep(idle_s)  # the work of the start
        self._idle_s = idle_s
        self._idle_cores = self._cores(idle_s)

    def check_idle(self) -> None:
        """Measure the idle relays again, since the first figure may include work of the start."""
        self._settle()
        self._idle_cores = list(map(min, self._idle_cores, self._cores(self._idle_s), strict=True))

    def _used_s(self) -> list[float]:
        return [servers_cpu_s([pid]) for pid in self._relays.pids]

    def _cores(self, span_s: float) -> list[float]:
        before = self._used_s()
        time.sleep(span_s)
        return [(now - then) / span_s for now, then in zip(self._used_s(), before, strict=True)]

    def _settle(self) -> None:
        """Wait until the relays are about idle."""
        for _ in range(SETTLE_STEPS):
            if sum(self._cores(STEP_S)) < sum(self._idle_cores) + 0.1:
                return

    @contextmanager
    def relays_s(self) -> Iterator[list[float]]:
        """Yield a list that afterwards has each relay's CPU time for the block, less idle time."""
        self._settle()
        began = time.monotonic()
        before = self._used_s()
        used: list[float] = []
        yield used
        self._settle()
        took_s = time.monotonic() - began
        for now, then, idle in zip(self._used_s(), before, self._idle_cores, strict=True):
            used.append(now - then - idle * took_s)

    @contextmanager
    def clients(self, job: dict[str, Any], count: int) -> Iterator[list[Process]]:
        """Yield connected clients that wait for a line, and then end by themselves."""
        job = job | {"relays": self._relays.addresses, "token": self._relays.token}
        clients = [self._client(job) for _ in range(count)]
        try:
            for client in clients:
                tell(client, json.dumps(job))
            for client in clients:
                hear(client)
            yield clients
            for client in clients:
                client.communicate(timeout=WAIT_S)
        finally:
            for client in clients:
                client.kill()

    def _client(self, job: dict[str, Any]) -> Process:
        in_typescript = ["node", str(JS_PROGRAM), str(self._js_entry)]
        return subprocess.Popen(
            in_typescript if job["is_typescript"] else [sys.executable, "-P", str(PROGRAM)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=self._folder,
            env=self._variables,
        )


def tell(client: Process, line: str) -> None:
    """Give a client a line."""
    print(line, file=client.stdin, flush=True)


def hear(client: Process) -> str:
    """Return the next line of a client."""
    assert client.stdout is not None
    return client.stdout.readline() or sys.exit("a client has failed")
