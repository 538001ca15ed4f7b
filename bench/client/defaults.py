"""The README's `Client` and relays of `cluster init`, beside nats-py and JetStream.

Payloads have 100 bytes, and both systems sync to disk before they acknowledge. `publish` waits for
each receipt and `send` does not; nothing is packed. `read` takes stored messages and saves its
position, where JetStream's consumer acknowledges each. The other two have three relays, or a stream
with three replicas: `across` sends at one while another process reads at another, and `replicated`
is `send` with ``replicas=2``. Only LuxRelay signs and verifies. Each round has new servers; a row
shows the round whose ratio is the median.

``LUXRELAY_SPEEDUPS=0`` measures without luxrelay-speedups where that is installed.

Prints one JSON line a result.
Usage: ``python -m bench.client.defaults [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import asyncio
import json
import math
import multiprocessing
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path
from statistics import median_low
from typing import Any

from bench.support.rounds import median_round, spread
from bench.support.systems import (
    SMALL,
    WAIT_S,
    JetStream,
    Ours,
    our_servers,
    parse_options,
    their_servers,
)
from luxrelay import Client
from luxrelay.bus.crypto import ed25519

MESSAGES = 10_000
SINGLES_PART = 20
"""`publish` has this many times fewer messages."""
FETCH_MAX = 500
AIMS = {
    "publish": (0.3, 0.3),
    "send": (0.7, 1.5),
    "read": (0.4, 0.8),
    "across": (0.5, 0.6),
    "replicated": (0.3, 0.3),
}
"""The ratios aimed at, without and with luxrelay-speedups."""
OF_THREE = ("across", "replicated")

Rates = dict[str, float]


def send(options: dict[str, Any], topic: str, count: int) -> None:
    """Publish messages, and wait until all are stored."""
    with Client(**options, pack=False) as client:
        for _ in range(count):
            client.send(f"/bench/1/{topic}", SMALL)


def read(
    options: dict[str, Any], topic: str, count: int, position: Path, subscribed: Event | None = None
) -> None:
    """Receive messages."""
    with (
        Client(**options) as client,
        client.subscribe(f"/bench/1/{topic}", position=position) as subscriber,
    ):
        if subscribed is not None:
            subscribed.set()
        for received in range(count):
            message = subscriber.receive(WAIT_S)
            if message is None or message.payload != SMALL:
                raise TimeoutError(f"{received} of {count} messages arrived")


def rate(count: int, work: Callable[[], object]) -> float:
    """Return the messages a second of work that handles so many."""
    began = time.perf_counter()
    work()
    return count / (time.perf_counter() - began)


def publish(system: Ours, count: int) -> float:
    """Return messages a second that are awaited one by one."""
    with Client(**system.options()) as client:
        one = partial(client.publish, "/bench/1/one", SMALL)
        one()
        return rate(count, lambda: [one() for _ in range(count)])


def across(system: Ours, count: int, position: Path) -> float:
    """Return messages a second from a publisher at one relay to a subscriber at another."""
    context = multiprocessing.get_context("spawn")
    subscribed = context.Event()
    arguments = system.options(-1), "across", count, position, subscribed
    reader = context.Process(target=read, args=arguments, daemon=True)
    reader.start()
    if not subscribed.wait(WAIT_S):
        raise TimeoutError("the subscriber did not start")

    def work() -> None:
        send(system.options() | {"replicas": 1}, "across", count)
        reader.join(2 * WAIT_S)
        if reader.exitcode != 0:
            raise RuntimeError("the subscriber failed")

    return rate(count, work)


def our_rates(system: Ours, names: Sequence[str], count: int, position: Path) -> Rates:
    """Return the rates of some shapes."""
    options = system.options()
    sent = partial(rate, count, partial(send, options, "bulk", count))
    shapes = {
        "publish": partial(publish, system, math.ceil(count / SINGLES_PART)),
        "send": sent,
        "read": partial(rate, count, partial(read, options, "bulk", count, position)),
        "across": partial(across, system, count, position),
        "replicated": sent,
    }
    return {name: shapes[name]() for name in names}


async def their_rates(system: JetStream, names: Sequence[str], count: int) -> Rates:
    """Return the same figures of JetStream."""
    async with AsyncExitStack() as stack:
        stream, reader = await system.connect(stack), await system.connect(stack, -1)
        consumer = await reader.pull_subscribe("b.bulk", "bench")
        singles = math.ceil(count / SINGLES_PART)

        async def one_by_one() -> None:
            for _ in range(singles):
                await stream.publish("b.one", SMALL)

        async def pipelined() -> None:
            pending = [await stream.publish_async("b.bulk", SMALL) for _ in range(count)]
            await asyncio.gather(*pending)

        async def consume() -> None:
            left = count
            while left:
                messages = await consumer.fetch(min(left, FETCH_MAX), timeout=WAIT_S)
                for message in messages:
                    await message.ack()
                left -= len(messages)

        async def together(messages: int, *works: Callable[[], Awaitable[None]]) -> float:
            began = time.perf_counter()
            await asyncio.gather(*(work() for work in works))
            return messages / (time.perf_counter() - began)

        shapes = {
            "publish": (singles, one_by_one),
            "send": (count, pipelined),
            "read": (count, consume),
            "across": (count, pipelined, consume),
            "replicated": (count, pipelined),
        }
        return {name: await together(*shapes[name]) for name in names}


def measure_round(
    folder: Path, names: Sequence[str], count: int, *, alone: bool
) -> tuple[Rates, Rates]:
    """Return our rates and, unless ``alone``, JetStream's."""
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    needed = {*names, "send"} if "read" in names else set(names)
    ours, theirs = Rates(), Rates()
    for three in (False, True):
        if not (some := [x for x in AIMS if x in needed and (x in OF_THREE) == three]):
            continue
        with our_servers(folder / f"ours-{three}", replicated=three) as relays:
            ours |= our_rates(relays, some, count, folder / f"position-{three}")
        if not alone:
            with their_servers(folder / f"theirs-{three}", replicated=three) as servers:
                theirs |= asyncio.run(their_rates(servers, some, count))
    return ours, theirs


def main() -> None:
    """Measure and print."""
    options = parse_options("`Client` beside nats-py and JetStream", AIMS)
    count, rounds = math.ceil(options.scale * MESSAGES), []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as folder:
            rounds.append(measure_round(Path(folder), options.shapes, count, alone=options.alone))
    fast = ed25519.backend() is not ed25519.libsodium
    for name in options.shapes:
        if options.alone:
            value, against, ratio = median_low(ours[name] for ours, _ in rounds), "", None
        else:
            value, peer = median_round((ours[name], theirs[name]) for ours, theirs in rounds)
            against, ratio = f"nats-py and JetStream, synced: {peer:,.0f}/s", value / peer
        row = {
            "part": "defaults",
            "name": name,
            "value": value,
            "unit": "messages/s",
            "against": against,
            "ratio": ratio,
            "aim": AIMS[name][fast],
            **spread(ours[name] for ours, _ in rounds),
        }
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
