"""Wall clocks that a workload can set: of one process, or shared by all processes of a run."""

import os
import struct
from pathlib import Path

from .workload import Run

HOOK = str(Path(__file__).with_name("clock"))
_TRUST_JUMPS = """
from luxrelay.node.net import peer_clocks
from luxrelay.node.store.retention import ClockGuard
assert ClockGuard.agrees
ClockGuard.agrees = lambda *_: True
assert peer_clocks.DOUBT_MS
peer_clocks.DOUBT_MS = 0
"""


class Clock:
    """Of the processes that start with `variables`. Monotonic clocks, and so timeouts, stay."""

    def __init__(self, path: Path) -> None:
        self._path, self.shift_ms = path, 0
        self._path.write_bytes(bytes(8))
        others = [x for x in os.environ.get("PYTHONPATH", "").split(os.pathsep) if x and x != HOOK]
        self.variables = {
            "PYTHONPATH": os.pathsep.join([HOOK, *others]),
            "HISTORY_CLOCK": str(path),
        }

    def advance(self, milliseconds: int) -> None:
        self.shift_ms += milliseconds
        with self._path.open("r+b") as file:  # in place, because the processes have mapped it
            file.write(struct.pack("q", self.shift_ms))


class SharedClock(Clock):
    """Make it before any process starts."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.folder / "clock")
        os.environ.update(self.variables)
        for relay in run.cluster.relays:
            relay.prelude += _TRUST_JUMPS
            # More than it has, or after each jump it would be ahead of their last answers.
            relay.set("gossip", clock_peers_min=3)
