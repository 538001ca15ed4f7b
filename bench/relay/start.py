"""What a start costs: the help of the command, a relay until it is ready, and its memory when idle.

Each is a new process whose modules were compiled before. The help stands against an interpreter
that does nothing, the relay against what is aimed at; its store is empty and it has no peers.

Prints one JSON line a result: part, name, value, unit, against, ratio, aim. Of `ROUNDS` rounds the
best counts. Usage: ``python -m bench.relay.start``.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from bench.support.relays import Relay

ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
READY_AIM_S, IDLE_AIM_MIB = 1.5, 100
IDLE_S = 2.0
"""How long a relay is left alone before its memory is read."""


def _say(  # noqa: PLR0917  the columns of a result
    name: str, value: float, unit: str, against: str, ratio: float, aim: float | None
) -> None:
    row = {"part": "whole", "name": name, "value": round(value, 3), "unit": unit}
    print(json.dumps({**row, "against": against, "ratio": round(ratio, 3), "aim": aim}), flush=True)


def python_s(*words: str) -> float:
    """Return the seconds from the start of an interpreter to its end."""
    began = time.perf_counter()
    subprocess.run([sys.executable, *words], stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - began


def idle_relay() -> tuple[float, float]:
    """Return the seconds until a new relay is ready, and its resident MiB when it is idle."""
    with tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as folder:
        relay = Relay(Path(folder))
        try:
            runtime, ready_s = relay.start()
            time.sleep(IDLE_S)
            return ready_s, psutil.Process(runtime.pid).memory_info().rss / 2**20
        finally:
            relay.stop()


def measure_start() -> None:
    """Print the three results; one round more than `ROUNDS` is made, as the first may compile."""
    rounds = range(1 + ROUNDS)
    bare_s = min(python_s("-c", "pass") for _ in rounds)
    help_s = min(python_s("-m", "luxrelay", "--help") for _ in rounds)
    _say("luxrelay --help", help_s, "s", f"python -c pass, {bare_s:.3f} s", bare_s / help_s, None)
    relays = [idle_relay() for _ in rounds]
    ready_s, idle_mib = min(s for s, _ in relays), min(mib for _, mib in relays)
    _say("a node is ready", ready_s, "s", f"{READY_AIM_S} s", READY_AIM_S / ready_s, 1.0)
    _say("an idle node", idle_mib, "MiB", f"{IDLE_AIM_MIB} MiB", IDLE_AIM_MIB / idle_mib, 1.0)


if __name__ == "__main__":
    measure_start()
