"""Packs between firms that run one relay each, beside a cluster with as many relays.

Both have the files of `cluster init`; the firms have a roster in place of their peers. One client
sends records of 100 random bytes in packs at the first relay, and the time ends when every relay
has stored them all. A figure is the median of the rounds. All processes share the machine.

Prints one JSON line a result.
Usage: ``python -m bench.network.consortium [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median_low

from bench.client.packs import two_digits
from bench.client.packs_client import records
from bench.support.relays import RelayProcess
from bench.support.rounds import spread
from bench.support.systems import WAIT_S, free_port, parse_options, servers_cpu_s, start_ready
from luxrelay import Client
from luxrelay.node.folder import read_runtime

SIZES = {"five": 5, "ten": 10}
AIMS = {"five": 0.5}
RECORDS = 100_000
SHARED, PRIVATE, TOPIC = "/bench/**", "/own/**", "/bench/1/packs"


def command(*words: object) -> str:
    """Run ``luxrelay``, and return what it has printed."""
    line = [sys.executable, "-m", "luxrelay", *map(str, words)]
    return subprocess.check_output(line, text=True)


def _make_firms(folder: Path, relays: list[dict[str, str]]) -> None:
    roster = folder / "bench.roster"
    command("consortium", "init", "bench", "--share", SHARED, "--roster", roster)
    for each in relays:
        text = (path := Path(each["config"])).read_text()
        listen = re.findall(r'listen = \["(.+?)"', text)[0]
        address = f"{listen}/p2p/{each['peerId']}"
        command("consortium", "add", each["name"], address, "--roster", roster)
        text = re.sub(r"(?m)^peers = \[[^\]]*\]\n", "", text)
        path.write_text(f'{text}\n[consortium]\nroster = "{roster}"\nshare = ["{SHARED}"]\n')


@contextmanager
def network(folder: Path, size: int, *, firms: bool) -> Iterator[list[RelayProcess]]:
    """Yield the relays once they are ready."""
    words = "--relays", size, "--pattern", SHARED, "--port", free_port(size), "--out", folder
    words += "--pattern", PRIVATE
    made = json.loads(command("cluster", "init", *words, "--json"))["relays"]
    if firms:
        _make_firms(folder, made)
    relays = [RelayProcess(folder / each["name"]) for each in made]
    with ThreadPoolExecutor(size) as threads:
        try:
            list(threads.map(start_ready, relays))
            yield relays
        finally:
            list(threads.map(RelayProcess.stop, relays))


def _stored(relay: RelayProcess) -> float:
    """Return its number of messages; a pack is small enough to come with its header."""
    with closing(HTTPConnection(read_runtime(relay.folder / "data").http, timeout=WAIT_S)) as http:
        http.request("GET", "/metrics")
        text = http.getresponse().read().decode()
    return float(re.findall(r"(?m)^relay_store_messages (\S+)$", text)[0])


def send_to_all(client: Client, relays: list[RelayProcess], count: int) -> tuple[float, float]:
    """Return the records a second, and a relay's milliseconds of CPU for 1,000 of them."""
    pids = [each.process.pid for each in relays]
    cpu_s, began = servers_cpu_s(pids), time.perf_counter()
    for payload in records(count):
        client.send(TOPIC, payload)
    client.flush()
    due = _stored(relays[0])
    for relay in relays[1:]:
        while _stored(relay) < due:
            if time.perf_counter() - began > 5 * WAIT_S:
                raise TimeoutError(f"{relay.folder.name} lacks packs")
            time.sleep(0.1)
    took_s = time.perf_counter() - began
    return count / took_s, 1e6 * (servers_cpu_s(pids) - cpu_s) / count / len(relays)


def measure(size: int, rounds: int, count: int, *, firms: bool) -> list[tuple[float, ...]]:
    """Return the rates of the rounds, and their CPU times."""
    with tempfile.TemporaryDirectory() as home:
        os.environ["XDG_STATE_HOME"], folder = str(Path(home, "state")), Path(home, "relays")
        with network(folder, size, firms=firms) as relays:
            gateway = read_runtime(relays[0].folder / "data").gateway
            with Client(gateway, (folder / "app.token").read_text().strip(), pack=True) as client:
                send_to_all(client, relays, count // 10)  # so that every link is open
                found = [send_to_all(client, relays, count) for _ in range(rounds)]
    return list(zip(*found, strict=True))


def main() -> None:
    """Measure and print."""
    options = parse_options("packs between firms, beside a cluster", SIZES)
    count = math.ceil(options.scale * RECORDS)
    for name in options.shapes:
        firms, cluster = (
            measure(SIZES[name], options.rounds, count, firms=each) for each in (True, False)
        )
        rate, cpu_ms, their_rate, their_ms = map(median_low, firms + cluster)
        rows = (
            (
                f"packs to {name} firms",
                rate,
                "records/s",
                f"{their_rate:,.0f}/s",
                rate / their_rate,
            ),
            (
                f"CPU of one of {name} firms for 1,000 records",
                *(cpu_ms, "ms", f"{their_ms:.1f}", their_ms / cpu_ms),
            ),
        )
        for (label, value, unit, theirs, ratio), rounds in zip(rows, firms, strict=True):
            row = {"part": "consortium", "name": label, "value": two_digits(value), "unit": unit}
            row |= {"against": f"a cluster of {name}: {theirs}", "ratio": two_digits(ratio)}
            row |= spread(rounds)
            print(json.dumps(row | {"aim": AIMS.get(name) if unit != "ms" else None}), flush=True)


if __name__ == "__main__":
    main()
