"""What tens of thousands of topics cost three relays that carry them by a pattern.

The relays come from ``luxrelay cluster init``. One client publishes a message to each topic with
two replicas, and a subscriber of the pattern reads at another relay. On the way to the larger
number of topics, the client's relay is killed and started again. The run fails unless the
subscriber and every relay get every message.

Memory and idle CPU are those of a relay's process, as the mean of the three, with no client
connected. ``LUXRELAY_BENCH_TOPICS`` and ``LUXRELAY_BENCH_IDLE_S`` shorten the run. On a machine
with other work, set ``LUXRELAY_BENCH_REPLICAS=1``: requests for replicas would run out of time.

Prints one JSON line a result. Usage: ``python -m bench.relay.fleet``
"""

import asyncio
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil

from luxrelay import AsyncClient, Client

TOPICS = int(os.environ.get("LUXRELAY_BENCH_TOPICS", "20000"))
IDLE_S = float(os.environ.get("LUXRELAY_BENCH_IDLE_S", "60"))
"""By default as long as the longest period of a relay's rounds."""
REPLICAS = int(os.environ.get("LUXRELAY_BENCH_REPLICAS", "2"))
PATTERN = "/fleet/1/*"
WAIT_S = 600
_COMMAND = (sys.executable, "-m", "luxrelay")


def wait_for(condition: Callable[[], object]) -> None:
    """Return once it holds."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("a relay is not ready, or lacks messages")
        time.sleep(0.25)


class Member:
    """One relay of the cluster."""

    def __init__(self, folder: Path) -> None:
        """Describe it; it does not run yet."""
        self.folder, text = folder, (folder / "relay.toml").read_text()
        self.gateway, self._http = (
            re.findall(rf'\[{section}\]\nlisten = "(.*)"', text)[0]
            for section in ("gateway", "http")
        )
        self._process: psutil.Popen | None = None

    def start(self) -> None:
        """Start its process."""
        with (self.folder / "log").open("ab") as log:
            words = [*_COMMAND, "node", "run", "--config", str(self.folder / "relay.toml")]
            self._process = psutil.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        """End its process without asking."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def holds(self) -> int | None:
        """Return the number of its messages; None unless it is ready."""
        try:
            with urllib.request.urlopen(f"http://{self._http}/status", timeout=WAIT_S) as answer:
                status = json.load(answer)
        except OSError:
            return None
        return int(status["store"]["messages"]) if status["ready"] else None

    def cpu_s(self) -> float:
        """Return the CPU time of its process."""
        assert self._process is not None
        return float(sum(self._process.cpu_times()[:2]))

    def memory_mib(self) -> float:
        """Return the resident memory of its process."""
        assert self._process is not None
        return float(self._process.memory_info().rss) / 2**20


@contextmanager
def cluster(folder: Path) -> Iterator[list[Member]]:
    """Run three relays on free ports."""
    words = ["cluster", "init", "--pattern", PATTERN, "--out", str(folder)]
    subprocess.run([*_COMMAND, *words], check=True, capture_output=True)
    with ExitStack() as stack:
        ports: dict[str, socket.socket] = defaultdict(
            lambda: stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        )
        for path in folder.glob("*/relay.toml"):
            usual = re.compile(r"(?<=[:/])96\d\d\b")
            path.write_text(
                usual.sub(lambda x: str(ports[x[0]].getsockname()[1]), path.read_text())
            )
    members = [Member(folder / f"relay-{number}") for number in (1, 2, 3)]
    try:
        for each in members:
            each.start()
        yield members
    finally:
        for each in members:
            each.kill()


def at_rest(members: Sequence[Member], count: int) -> tuple[float, float]:
    """Return memory in MiB and idle CPU in percent of a core, once each relay has ``count``."""
    wait_for(lambda: all(each.holds() == count for each in members))
    time.sleep(IDLE_S / 10)
    before_s = sum(each.cpu_s() for each in members)
    time.sleep(IDLE_S)
    used_s = sum(each.cpu_s() for each in members) - before_s
    return sum(x.memory_mib() for x in members) / len(members), 100 * used_s / len(members) / IDLE_S


def add_topics(members: Sequence[Member], folder: Path, numbers: range, *, kill: bool) -> None:
    """Publish to new topics while a subscriber reads on from its position."""
    gateways, token = [x.gateway for x in members], (folder / "app.token").read_text().strip()
    topics = [PATTERN.replace("*", f"device-{number}") for number in numbers]

    def read() -> None:
        with (
            Client(gateways[::-1], token) as client,
            client.subscribe(pattern=PATTERN, position=folder / "position") as reader,
        ):
            missing = set(topics)
            while missing:
                if (message := reader.receive(WAIT_S)) is None:
                    raise TimeoutError(f"the subscriber has missed {len(missing):,} messages")
                missing.discard(message.topic)

    async def publish() -> None:
        async with AsyncClient(gateways, token, replicas=REPLICAS) as client:
            for topic in topics:
                await client.send(topic, "on")

    with ThreadPoolExecutor(2) as pool:
        reading, publishing = pool.submit(read), pool.submit(asyncio.run, publish())
        if kill:
            halfway = numbers[len(numbers) // 2]
            wait_for(lambda: publishing.done() or (members[0].holds() or 0) >= halfway)
            members[0].kill()
        publishing.result()
        if kill:
            members[0].start()
        reading.result()


def show(name: str, value: float, unit: str, against: str = "") -> None:
    """Print one result."""
    row: dict[str, Any] = {"part": "fleet", "name": name, "value": value, "unit": unit}
    row |= {"against": against, "ratio": None, "aim": None}
    print(json.dumps(row), flush=True)


def measure(folder: Path) -> None:
    """Measure and print."""
    with cluster(folder) as members:
        empty_mib, empty_cpu = at_rest(members, 0)
        for numbers in (range(TOPICS // 10), range(TOPICS // 10, TOPICS)):
            add_topics(members, folder, numbers, kill=bool(numbers.start))
            memory_mib, cpu = at_rest(members, numbers.stop)
            what = f"{numbers.stop:,} topics"
            show(f"memory, {what}", memory_mib, "MiB", f"no topic: {empty_mib:,.0f}")
            show(f"idle CPU, {what}", cpu, "% of a core", f"no topic: {empty_cpu:.2f}")
        for name, wiped in (("a restart", False), ("a lost disk", True)):
            members[0].kill()
            if wiped:
                shutil.rmtree(members[0].folder / "data")
            members[0].start()
            wait_for(lambda: members[0].holds() is not None)
            if members[0].holds() != TOPICS:
                raise RuntimeError(f"after {name}, the relay was ready without all messages")
            show(f"until ready after {name}, {TOPICS:,} topics", members[0].cpu_s(), "s CPU")


def main() -> None:
    """Measure in a folder that is removed afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))
        measure(Path(folder, "cluster"))


if __name__ == "__main__":
    main()
