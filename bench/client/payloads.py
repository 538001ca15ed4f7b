"""Large payloads through `Client.send`: their rate, and what they cost the relays.

The servers are those of `packs`. bench/figures.md describes each row.

Prints one JSON line a result.
Usage: ``python -m bench.client.payloads [--rounds 3] [--scale 1]``
"""

import asyncio
import json
import math
import os
import random
import tempfile
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median_low

from bench.client.packs import PEER, SIGNED, signed
from bench.support.rounds import Row, median_rows, spread
from bench.support.systems import (
    JetStream,
    Ours,
    our_servers,
    parse_options,
    servers_cpu_s,
    their_servers,
)
from luxrelay import Client

TOPIC = "large"
MEGABYTES = 100
LARGE_BYTES, PACK_BYTES = 512_000, 48_000
UNACKNOWLEDGED_MAX = 64
"""Of JetStream's client: 32 MB, as our queue."""


def payloads(size_bytes: int, scale: float) -> list[bytes]:
    """Return different random payloads; a relay would store equal ones once."""
    rng, count = random.Random(size_bytes), math.ceil(scale * MEGABYTES * 1e6 / size_bytes)
    return [rng.randbytes(size_bytes) for _ in range(count)]


def send(system: Ours, some: Sequence[bytes]) -> tuple[float, float]:
    """Return the MB a second until two relays have all, and all relays' ms of CPU for a MB."""
    topic, size_mb = f"/bench/1/{TOPIC}", sum(map(len, some)) / 1e6
    with Client(**system.options()) as client, Client(**system.options() | {"replicas": 3}) as last:
        for each in client, last:
            each.publish(topic, b"opens the connections")
        before_s, began = servers_cpu_s(system.pids), time.perf_counter()
        for payload in some:
            client.send(topic, payload)
        client.flush()
        took_s = time.perf_counter() - began
        # It queues behind the others on the way to the third relay, whose work counts too.
        last.publish(topic, some[0][::-1])
        used_ms = 1000 * (servers_cpu_s(system.pids) - before_s)
    return size_mb / took_s, used_ms / (size_mb + len(some[0]) / 1e6)


async def send_peer(system: JetStream, some: Sequence[bytes], *, signs: bool) -> float:
    """Return JetStream's MB a second."""
    async with AsyncExitStack() as stack:
        stream, began = await system.connect(stack), time.perf_counter()
        pending: list[Awaitable[object]] = []
        for message in map(signed, some) if signs else some:
            pending.append(await stream.publish_async(f"b.{TOPIC}", message))
            if len(pending) > UNACKNOWLEDGED_MAX:
                await pending[-UNACKNOWLEDGED_MAX]
        await asyncio.gather(*pending)
        return sum(map(len, some)) / 1e6 / (time.perf_counter() - began)


def one_round(folder: Path, scale: float) -> tuple[float, float, float, float, float]:
    """Return our rate, JetStream's without and with signatures, and our cost of both sizes."""
    large = payloads(LARGE_BYTES, scale)
    with our_servers(folder / "large", replicated=True) as relays:
        rate, large_ms = send(relays, large)
    with our_servers(folder / "packs", replicated=True) as relays:
        _, pack_ms = send(relays, payloads(PACK_BYTES, scale))
    with their_servers(folder / "theirs", replicated=True) as peer:
        plain, signing = (asyncio.run(send_peer(peer, large, signs=x)) for x in (False, True))
    return rate, plain, signing, large_ms, pack_ms


def rows(folder: Path, rounds: int, scale: float) -> Iterator[Row]:
    """Yield the rows; a rate stands in two of them, so each is its own median."""
    found = [one_round(folder / str(number), scale) for number in range(rounds)]
    rates, plain, signing, *_ = zip(*found, strict=True)
    name, rate = f"payloads of {LARGE_BYTES // 1000} kB", median_low(rates)
    for label, theirs in (name, median_low(plain)), (name + SIGNED, median_low(signing)):
        row = {"name": label, "value": rate, "unit": "MB/s", "ratio": rate / theirs}
        yield row | {"against": f"{PEER}: {theirs:.1f}"} | spread(rates)
    cost = {"name": f"CPU for {name}", "unit": "ms for a MB", "aim": 1}
    against = f"payloads of {PACK_BYTES // 1000} kB"
    yield from median_rows(
        [cost | {"value": large, "against": f"{against}: {pack:.1f}", "ratio": pack / large}]
        for *_, large, pack in found
    )


def main() -> None:
    """Measure and print."""
    options = parse_options("large payloads, beside nats-py and JetStream", ())
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))
        for each in rows(Path(folder), options.rounds, options.scale):
            row = {"part": "payloads", **each}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
