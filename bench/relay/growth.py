"""What a message costs a relay at ten times the topics, senders and stored messages.

One relay grows to each size in turn. At each, messages of 100 bytes are published in batches of
`BATCH`, to all lanes in turn, and one subscriber of the topics' pattern receives every batch before
the next. A figure is the relay's CPU time for a message in the median of `ROUNDS` rounds, with its
resident memory. Settings are the defaults, but the store is large enough to evict nothing.

Prints one JSON line a result. ``LUXRELAY_BENCH_SCALE=0.1`` makes every size a tenth.
Usage: ``python -m bench.relay.growth``
"""

import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path

import psutil

from bench.support.relays import default_relay
from luxrelay import Client, LaneSigner, RelayClient, SigningKey
from luxrelay.bus import topic_namespace

SCALE = float(os.environ.get("LUXRELAY_BENCH_SCALE", "1"))
ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
BATCH = 32
BATCHES = max(1, round(64 * SCALE))
PAYLOAD = bytes(100)
PATTERN = "/bench/1/*"
SETTINGS = f'store.max_storage_bytes = "64GiB"\n[[namespace]]\npattern = "{PATTERN}"'
WAIT_S = 120

Lane = tuple[str, LaneSigner]
"""A topic, and a sender in it."""


class GrowingRelay:
    """A running relay, and the lanes that have been written to."""

    def __init__(self, process: psutil.Process, writer: RelayClient, reader: Client) -> None:
        self._process, self._writer, self._reader = process, writer, reader
        self._lanes: list[Lane] = []
        self._stored = 0

    def grow_topics(self, count: int) -> None:
        """Have so many topics, each with a sender of its own."""
        self._add_lanes([f"/bench/1/{number}" for number in range(len(self._lanes), count)])

    def grow_senders(self, count: int) -> None:
        """Have so many senders in one topic."""
        self._add_lanes(["/bench/1/all"] * (count - len(self._lanes)))

    def grow_messages(self, count: int) -> None:
        """Have so many messages of one sender."""
        self.grow_senders(1)
        while self._stored < count:
            self._publish(self._lanes * 256)

    def measure(self) -> tuple[float, float]:
        """Return the microseconds of CPU for a message, and the MiB of memory."""
        lanes, costs = cycle(self._lanes), []
        with self._reader.subscribe(pattern=PATTERN, start="latest") as subscription:
            for _ in range(1 + ROUNDS):
                before = self._cpu_s()
                for _ in range(BATCHES):
                    self._publish(list(islice(lanes, BATCH)))
                    if not all(subscription.receive(WAIT_S) for _ in range(BATCH)):
                        raise TimeoutError("a message did not arrive")
                costs.append(1e6 * (self._cpu_s() - before) / (BATCHES * BATCH))
        # The first round also pays for the start of the subscription.
        return statistics.median(costs[1:]), self._process.memory_info().rss / 2**20

    def _add_lanes(self, topics: list[str]) -> None:
        new = [(each, LaneSigner(SigningKey.generate(), topic_namespace(each))) for each in topics]
        for first in range(0, len(new), BATCH):
            self._publish(new[first : first + BATCH])
        self._lanes += new

    def _publish(self, lanes: list[Lane]) -> None:
        now_ms = time.time_ns() // 1_000_000
        for topic, _ in lanes:
            self._writer.name_topic(topic)
        for receipt in self._writer.publish([signer.sign(PAYLOAD, now_ms) for _, signer in lanes]):
            if not receipt.stored:
                raise RuntimeError(f"a message was refused: {receipt.reason}")
        self._stored += len(lanes)

    def _cpu_s(self) -> float:
        return sum(self._process.cpu_times()[:2])


CASES: dict[str, tuple[int, Callable[[GrowingRelay, int], None]]] = {
    "topics": (1_000, GrowingRelay.grow_topics),
    "senders": (1_000, GrowingRelay.grow_senders),
    "stored messages": (20_000, GrowingRelay.grow_messages),
}
"""The smaller size of each case, and how a relay gets there."""


@contextmanager
def new_relay() -> Iterator[GrowingRelay]:
    """Run an empty relay."""
    with (
        tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as folder,
        default_relay(Path(folder), (), more=SETTINGS) as (runtime, token),
        RelayClient(runtime.gateway, token=token) as writer,
        Client(runtime.gateway, token) as reader,
    ):
        yield GrowingRelay(psutil.Process(runtime.pid), writer, reader)


def main() -> None:
    """Measure and print."""
    for what, (size, grow) in CASES.items():
        few, figures = round(size * SCALE), []
        with new_relay() as relay:
            for count in (few, 10 * few):
                grow(relay, count)
                figures.append(relay.measure())
        for name, unit, small, large in zip(
            ("a message", "memory"), ("µs CPU", "MiB"), *figures, strict=True
        ):
            row = {"name": f"{name}, {10 * few:,} {what}", "value": large, "unit": unit}
            against = f"{few:,} {what}: {small:,.0f}"
            ratio = small / large if large else None
            print(json.dumps({**row, "against": against, "ratio": ratio}), flush=True)


if __name__ == "__main__":
    main()
