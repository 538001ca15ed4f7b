"""An open network: relays with default limits that know one address, each with a subscriber.

One client writes at the second relay. bench/figures.md describes each row.

Prints one JSON line a result.
Usage: ``python -m bench.network.mesh [SHAPE ...] [--relays 8] [--seconds 10] [--rates 2000,8000]``
"""

import argparse
import json
import multiprocessing
import random
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any

from bench.support.peers_gossipsub import GoNode, go_network
from bench.support.relays import default_relay
from bench.support.rounds import Row, print_median_rows
from luxrelay import Client
from luxrelay.node.folder import RuntimeInfo

TOPIC = "/bench/1/mesh"
RECORD_BYTES = 100
STEADY_PER_S = 20
RATES = (8_000, 20_000)
BLOBS, BLOB_BYTES = 50, 100_000
WAIT_S = 180.0
DELAYS_MAX = 10_000


@dataclass
class Site:
    """A relay, and what its subscriber has received."""

    at: RuntimeInfo
    token: str
    records: Any
    delays_ms: Any
    """Of the first records."""

    def page(self, name: str) -> str:
        """Return one of its monitoring pages."""
        web = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with web.open(f"http://{self.at.http}/{name}", timeout=WAIT_S) as answer:
            return answer.read().decode()

    def mesh_size(self) -> int:
        """Return the number of peers in the topic's mesh."""
        meshes = json.loads(self.page("status"))["mesh"]
        return max((size for name, size in meshes.items() if "/namespace/" in name), default=0)


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process; ``/proc`` has it only in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid returns on Linux


def subscribe(gateway: str, token: str, records: Any, delays_ms: Any) -> None:
    """Count records until the process is ended."""
    with Client(gateway, token) as client:
        for message in client.subscribe(TOPIC):
            if (count := records.value) < DELAYS_MAX:
                sent = float(message.records[0].payload.partition(b" ")[0])
                delays_ms[count] = 1000 * (time.monotonic() - sent)
            records.value = count + len(message.records)


def holds_within(condition: Callable[[], bool], seconds: float, every_s: float = 0.05) -> bool:
    """Return whether something comes true in time."""
    deadline = time.monotonic() + seconds
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(every_s)
    return holds


def wait_for_mesh(nodes: Sequence[Site | GoNode]) -> None:
    """Wait until each node has the fewest mesh peers that gossipsub aims at."""
    wanted = min(len(nodes) - 1, 4)
    if not holds_within(lambda: all(x.mesh_size() >= wanted for x in nodes), WAIT_S, 1.0):
        raise TimeoutError("the nodes have formed no mesh")


@contextmanager
def network(size: int) -> Iterator[list[Site]]:
    """Yield the sites once each relay has a mesh and a subscriber."""
    context, sites = multiprocessing.get_context("fork"), list[Site]()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def start(number: int) -> tuple[RuntimeInfo, str]:
            known = json.dumps([each.at.gossip[0] for each in sites[:1]])
            more = f"gossip.bootstrap = {known}"
            return stack.enter_context(default_relay(folder / str(number), [TOPIC], more=more))

        with ThreadPoolExecutor(size) as threads:
            for numbers in ([0], range(1, size)):
                for at, token in list(threads.map(start, numbers)):
                    counts = context.RawValue("q"), context.RawArray("d", DELAYS_MAX)
                    sites.append(Site(at, token, *counts))
        wait_for_mesh(sites)
        for each in sites:
            arguments = each.at.gateway, each.token, each.records, each.delays_ms
            (reader := context.Process(target=subscribe, args=arguments, daemon=True)).start()
            stack.callback(reader.kill)
        with Client(sites[1].at.gateway, sites[1].token) as client:
            client.publish(TOPIC, record())
        wait_for(sites, 1)
        yield sites


def record() -> bytes:
    """Return a record that begins with the time."""
    return f"{time.monotonic():.5f} ".encode().ljust(RECORD_BYTES, b"x")


def wait_for(sites: Sequence[Site], count: int) -> None:
    """Wait until every subscriber has so many records."""
    if not holds_within(lambda: all(each.records.value >= count for each in sites), WAIT_S):
        raise TimeoutError(f"of {count} records, {[each.records.value for each in sites]} came")


def offer(write: Callable[[str, bytes], object], rate: float, seconds: float) -> int:
    """Write records at a pace; return how many."""
    began, total, sent = time.monotonic(), round(rate * seconds), 0
    while sent < total:
        due = min(total, int((time.monotonic() - began) * rate) + 1)
        for _ in range(due - sent):
            write(TOPIC, record())
        sent = due
        time.sleep(max(0.001, began + sent / rate - time.monotonic()))
    return total


def result(name: str, value: float, unit: str, against: str, ratio: float | None) -> Row:
    """Return one row."""
    row = {"part": "mesh", "name": name, "value": value, "unit": unit, "against": against}
    row["ratio"] = ratio
    return row


def costs(pids: Sequence[int], publish: Callable[[], int], seconds: float) -> list[float]:
    """Return the milliseconds of CPU time that a message costs each process above its idle cost."""
    before = [*map(cpu_s, pids)]
    time.sleep(seconds / 2)
    idle = [2 * (cpu_s(pid) - spent) / seconds for pid, spent in zip(pids, before, strict=True)]
    before, began = [*map(cpu_s, pids)], time.monotonic()
    count = publish()
    took_s = time.monotonic() - began
    return [
        1000 * (cpu_s(pid) - spent - share * took_s) / count
        for pid, spent, share in zip(pids, before, idle, strict=True)
    ]


def steady_relays(sites: Sequence[Site], seconds: float) -> tuple[list[float], list[float]]:
    """Return the delays and the costs of single messages away from the publisher's relay."""
    first, others = sites[1].records.value, [sites[0], *sites[2:]]
    with Client(sites[1].at.gateway, sites[1].token) as client:

        def publish() -> int:
            count = offer(client.publish, STEADY_PER_S, seconds)
            wait_for(sites, first + count)
            return count

        cpu_ms = costs([each.at.pid for each in others], publish, seconds)
    return [delay for x in others for delay in x.delays_ms[first : x.records.value]], cpu_ms


def steady_go(size: int, seconds: float) -> tuple[list[float], list[float]]:
    """Return the same of go-libp2p-pubsub."""
    sent: dict[str, float] = {}
    with go_network(size) as (source, *others):
        wait_for_mesh([source, *others])

        def write(_topic: str, payload: bytes) -> None:
            began = time.monotonic()
            sent[source.publish(payload)] = began

        def publish() -> int:
            count = offer(write, STEADY_PER_S, seconds)
            if not holds_within(lambda: all(len(x.arrived) == count for x in others), WAIT_S):
                raise TimeoutError("go-libp2p-pubsub has lost messages")
            return count

        cpu_ms = costs([each.process.pid for each in others], publish, seconds)
    return [1000 * (x.arrived[name] - at) for x in others for name, at in sent.items()], cpu_ms


def steady(sites: Sequence[Site], options: argparse.Namespace) -> Iterator[Row]:
    """Yield the latency and the cost of single messages, beside go-libp2p-pubsub."""
    runs = steady_relays(sites, options.seconds), steady_go(len(sites), options.seconds)
    for name, pick in (
        ("median latency", lambda delays, _: median(delays)),
        ("99th percentile of latency", lambda delays, _: quantiles(delays, n=100)[98]),
        ("CPU for a message", lambda _, cpu_ms: mean(cpu_ms)),
    ):
        ours, theirs = (pick(*each) for each in runs)
        yield result(name, ours, "ms", f"go-libp2p-pubsub: {theirs:.2f} ms", theirs / ours)


def delivery(
    sites: Sequence[Site], write: Callable[[Client], int], *, pack: bool
) -> tuple[int, float, float, float]:
    """Write at the second relay, and wait for all subscribers.

    Returns:
        The number of records, the seconds until the last receipt and until the last delivery, and
        the mean CPU time of a relay in seconds.

    """
    source = sites[1]
    with Client(source.at.gateway, source.token, pack=pack) as client:
        first, before = source.records.value, sum(cpu_s(each.at.pid) for each in sites)
        began, count = time.monotonic(), write(client)
        client.flush()
        written_s = time.monotonic() - began
        wait_for(sites, first + count)
        used_s = sum(cpu_s(each.at.pid) for each in sites) - before
        return count, written_s, time.monotonic() - began, used_s / len(sites)


def packed(sites: Sequence[Site], options: argparse.Namespace) -> Iterator[Row]:
    """Yield the rate at which all subscribers get packed records, and what those cost."""
    for rate in options.rates:
        count, _, took_s, used_s = delivery(
            sites, lambda client, rate=rate: offer(client.send, rate, options.seconds), pack=True
        )
        name, delivered = f"{rate:,} packed records a second", count / took_s
        yield result(name, delivered, "records/s", f"offered: {rate:,}/s", delivered / rate)
        yield result(f"CPU at {name}", 1e6 * used_s / count, "ms for 1,000", "", None)


def blobs(sites: Sequence[Site], _: argparse.Namespace) -> Iterator[Row]:
    """Yield the same of a burst of payloads that are too large to travel with their headers."""
    rng = random.Random(1)

    def write(client: Client) -> int:
        for _ in range(BLOBS):
            client.send(TOPIC, record() + rng.randbytes(BLOB_BYTES - RECORD_BYTES))
        return BLOBS

    _, written_s, took_s, used_s = delivery(sites, write, pack=False)
    name = f"{BLOBS} payloads of {BLOB_BYTES // 1000} KB at once"
    yield result(name, took_s, "s", f"the last receipt: {written_s:.2f} s", written_s / took_s)
    yield result(f"CPU for {name}", 1000 * used_s / BLOBS, "ms each", "", None)


SHAPES = {"steady": steady, "packed": packed, "blobs": blobs}


def main() -> None:
    """Measure the shapes that are named, or all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="*", metavar="SHAPE")
    parser.add_argument("--relays", type=int, choices=range(2, 21), default=8)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--rates", type=lambda text: [*map(int, text.split(","))], default=RATES)
    options = parser.parse_args()
    if unknown := set(options.shapes) - set(SHAPES):
        parser.error(f"no such shape: {', '.join(sorted(unknown))}")
    with network(options.relays) as sites:
        for name, shape in SHAPES.items():
            if name in (options.shapes or SHAPES):
                print_median_rows(partial(shape, sites, options))


if __name__ == "__main__":
    main()
