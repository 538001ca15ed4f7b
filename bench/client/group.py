"""A consumer group of three processes, beside three processes on one pull consumer of JetStream.

The messages are stored before the clock starts, and have 100 bytes unless the case names a size.
Workers acknowledge each one explicitly; only in `group, confirmed` do they wait for that. Both
servers run with a sync for each write. Only LuxRelay verifies signatures.
Of `ROUNDS` rounds, each with new servers, a row shows the one whose ratio is the median.

Prints one JSON line a result. Usage: ``python -m bench.client.group``
"""

import asyncio
import json
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nats

from bench.support.peers_nats import nats_server, publish_all, with_stream
from bench.support.relays import default_relay
from bench.support.rounds import median_round, spread
from luxrelay import Client, connect

ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
MESSAGES = int(os.environ.get("LUXRELAY_BENCH_MESSAGES", "30000"))
WORKERS = 3
FETCH_MAX = 256
"""A member's largest window."""
POLL_S = 0.2
WAIT_S = 600
CASES = {
    "group": ("b.bulk", MESSAGES, 100, 0.5),
    "group, confirmed": ("b.each", MESSAGES // 10, 100, 0.3),
    "group, 4,096 bytes": ("b.below", MESSAGES // 3, 4096, None),
    "group, 4,097 bytes": ("b.above", MESSAGES // 3, 4097, None),
}
"""Topic, messages, their bytes, and the ratio aimed at."""


@dataclass(frozen=True)
class Worker:
    """What one process is given; it counts its messages in ``handled[number]``."""

    address: tuple[str, ...]
    topic: str
    number: int
    handled: Any
    start: Any
    stop: Any

    @property
    def confirms(self) -> bool:
        """Whether it waits for each acknowledgement."""
        return self.topic == "b.each"


def member(worker: Worker) -> None:
    """Handle messages of a group until told to stop."""
    url, token = worker.address
    with Client(url, token) as client:
        jobs = client.subscribe(worker.topic, group="bench", max_in_flight=FETCH_MAX)
        worker.start.wait(WAIT_S)
        while True:
            if (job := jobs.receive(POLL_S)) is not None:
                job.ack(wait=worker.confirms)
                worker.handled[worker.number] += 1
            elif worker.stop.is_set():
                return


def puller(worker: Worker) -> None:
    """Do the same with a pull consumer."""

    async def run() -> None:
        async with await nats.connect(worker.address[0]) as connection:
            durable = worker.topic.replace(".", "-")
            consumer = await connection.jetstream().pull_subscribe(worker.topic, durable)
            worker.start.wait(WAIT_S)
            while not worker.stop.is_set():
                with suppress(TimeoutError):
                    for message in await consumer.fetch(FETCH_MAX, timeout=5 * POLL_S):
                        await (message.ack_sync(WAIT_S) if worker.confirms else message.ack())
                        worker.handled[worker.number] += 1

    asyncio.run(run())


def rate(work: Callable[[Worker], None], address: tuple[str, ...], topic: str, count: int) -> float:
    """Return the messages a second that `WORKERS` processes handle together."""
    context = multiprocessing.get_context("spawn")
    shared = context.RawArray("q", WORKERS), context.Barrier(WORKERS + 1), context.Event()
    handled, start, stop = shared
    workers = [Worker(address, topic, number, *shared) for number in range(WORKERS)]
    processes = [context.Process(target=work, args=[each], daemon=True) for each in workers]
    for process in processes:
        process.start()
    start.wait(WAIT_S)
    began = time.perf_counter()
    while sum(handled) < count:
        if time.perf_counter() - began > WAIT_S or not all(x.is_alive() for x in processes):
            raise RuntimeError(f"{sum(handled)} of {count} messages were handled")
        time.sleep(0.005)
    took_s = time.perf_counter() - began
    stop.set()
    for process in processes:
        process.join(WAIT_S)
    if sum(handled) != count:
        raise RuntimeError(f"{count} messages were handled {sum(handled)} times")
    return count / took_s


def measure(folder: Path, topic: str, count: int, payload: bytes) -> tuple[float, float]:
    """Return our rate and JetStream's."""
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    with default_relay(folder / "relay", (topic, f"{topic}/dead-letters")) as (runtime, token):
        with Client(connect(runtime.gateway, token)) as publisher:
            for _ in range(count):
                publisher.send(topic, payload)
        ours = rate(member, (runtime.gateway, token), topic, count)
    with nats_server(folder / "server", sync_always=True) as url:
        with_stream(url, lambda stream: publish_all(stream, [(topic, payload)] * count))
        return ours, rate(puller, (url,), topic, count)


def main() -> None:
    """Measure and print."""
    for name, (topic, count, size_bytes, aim) in CASES.items():
        rounds = []
        for _ in range(ROUNDS):
            with tempfile.TemporaryDirectory() as folder:
                rounds.append(measure(Path(folder), topic, count, bytes(size_bytes)))
        value, peer = median_round(rounds)
        row = {
            "part": "group",
            "name": name,
            "value": value,
            "unit": "messages/s",
            "against": f"nats-py and JetStream, three pull consumers: {peer:,.0f}/s",
            "ratio": value / peer,
            "aim": aim,
            **spread(ours for ours, _ in rounds),
        }
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
