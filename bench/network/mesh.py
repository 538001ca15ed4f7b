"""An open network: relays with default limits that know one address, each with a subscriber.

One client writes records of 100 bytes at the second relay. `steady` publishes 20 a second, and
measures the time to the other relays' subscribers and what a message costs each of those relays
above its idle cost. The baseline is the publisher's own relay, which also gossips. `packed` offers
records in packs at rising rates. A rate is complete if the publisher kept nine tenths of the pace
and every subscriber had every record 3 s after the last receipt. All processes share the machine.

Prints one JSON line a result.
Usage: ``python -m bench.network.mesh [SHAPE ...] [--relays 8] [--seconds 10] [--rates 2000,8000]``
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import re
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, quantiles
from typing import Any

from bench.support.relays import default_relay
from luxrelay import Client
from luxrelay.node.folder import RuntimeInfo

TOPIC = "/bench/1/mesh"
RECORD_BYTES = 100
STEADY_PER_S = 20
RATES = (2_000, 8_000, 20_000, 50_000)
PACKED_AIM = 20_000
GRACE_S, WAIT_S = 3.0, 180.0
DELAYS_MAX = 10_000


@dataclass
class Site:
    """A relay, and what its subscriber has received."""

    at: RuntimeInfo
    token: str
    records: Any
    delays_ms: Any
    """Of the first records."""

    def cpu_s(self) -> float:
        """Return the CPU time of all threads of the relay."""
        fields = Path(f"/proc/{self.at.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def page(self, name: str) -> str:
        """Return one of its monitoring pages."""
        web = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with web.open(f"http://{self.at.http}/{name}", timeout=WAIT_S) as answer:
            return answer.read().decode()

    def mesh_size(self) -> int:
        """Return the number of peers in the topic's mesh."""
        meshes = json.loads(self.page("status"))["mesh"]
        return max((size for name, size in meshes.items() if "/namespace/" in name), default=0)

    def metric(self, name: str) -> float:
        """Return the sum of a metric's series."""
        return sum(map(float, re.findall(rf"(?m)^{name}(?:{{.*}})? (\S+)$", self.page("metrics"))))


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


@contextmanager
def network(size: int) -> Iterator[list[Site]]:
    """Yield the sites once each relay has a mesh and a subscriber."""
    context, sites = multiprocessing.get_context("fork"), list[Site]()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for number in range(size):
            more = f"gossip.bootstrap = {json.dumps([each.at.gossip[0] for each in sites[:1]])}"
            at, token = stack.enter_context(default_relay(folder / str(number), [TOPIC], more=more))
            counts = context.RawValue("q"), context.RawArray("d", DELAYS_MAX)
            sites.append(Site(at, token, *counts))
        wanted = min(size - 1, 4)
        if not holds_within(lambda: all(x.mesh_size() >= wanted for x in sites), WAIT_S, 1.0):
            raise TimeoutError("the relays have formed no mesh")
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


def report(name: str, value: float, unit: str, against: str, ratio: float | None) -> None:
    """Print one result."""
    row = {"part": "mesh", "name": name, "value": value, "unit": unit, "against": against}
    row["ratio"] = ratio
    print(json.dumps(row), flush=True)


def steady(sites: Sequence[Site], options: argparse.Namespace) -> None:
    """Report the latency and the cost of single messages."""
    before, first = [each.cpu_s() for each in sites], sites[1].records.value
    time.sleep(options.seconds / 2)
    idle = [2 * (x.cpu_s() - s) / options.seconds for x, s in zip(sites, before, strict=True)]
    with Client(sites[1].at.gateway, sites[1].token) as client:
        before, began = [each.cpu_s() for each in sites], time.monotonic()
        count = offer(client.publish, STEADY_PER_S, options.seconds)
        wait_for(sites, first + count)
    took_s = time.monotonic() - began
    cpu_ms = [
        1000 * (each.cpu_s() - spent - share * took_s) / count
        for each, spent, share in zip(sites, before, idle, strict=True)
    ]
    delays = [each.delays_ms[first : first + count] for each in sites]
    own, own_ms = quantiles(delays.pop(1), n=100), cpu_ms.pop(1)
    others = quantiles([delay for each in delays for delay in each], n=100)
    for name, value, baseline in (
        ("median latency", others[49], own[49]),
        ("99th percentile of latency", others[98], own[98]),
        ("CPU of a relay for a message", mean(cpu_ms), own_ms),
    ):
        against = f"the publisher's relay, {baseline:.1f} ms"
        report(f"{len(sites)} relays: {name}", value, "ms", against, baseline / value)


def packed(sites: Sequence[Site], options: argparse.Namespace) -> None:
    """Report the cost of packed records at each rate, and the highest rate that is complete."""
    best, source = 0, sites[1]
    with Client(source.at.gateway, source.token, pack=True) as client:
        for rate in options.rates:
            first, stored = source.records.value, source.metric("relay_store_messages")
            before, began = [each.cpu_s() for each in sites], time.monotonic()
            count = offer(client.send, rate, options.seconds)
            client.flush()
            kept_pace = 0.9 * (time.monotonic() - began) <= options.seconds
            ended = time.monotonic()
            wait_for(sites, first + count)
            lag_s = time.monotonic() - ended
            cpu_s = mean(x.cpu_s() - spent for x, spent in zip(sites, before, strict=True))
            packs = source.metric("relay_store_messages") - stored
            name = f"{len(sites)} relays: CPU for 1,000 packed records at {rate:,}/s"
            against = f"{count / packs:,.0f} records a pack, all delivered after {lag_s:.1f} s"
            report(name, 1e6 * cpu_s / count, "ms", against, None)
            best = rate if kept_pace and lag_s <= GRACE_S else best
    name = f"{len(sites)} relays: highest complete rate of packed records"
    report(name, best, "records/s", f"the aim, {PACKED_AIM:,}", best / PACKED_AIM)


SHAPES = {"steady": steady, "packed": packed}


def main() -> None:
    """Measure the shapes that are named, or both."""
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
                shape(sites, options)


if __name__ == "__main__":
    main()
