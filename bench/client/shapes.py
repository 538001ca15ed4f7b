"""Programs that await each message: `AsyncClient` and relays of `cluster init`, beside nats-py.

Both servers sync to disk before they acknowledge, and only LuxRelay signs and verifies. Payloads
have 100 bytes unless a shape says otherwise. `SHAPES` and `loads` have them. Replicated ones ask
for ``replicas=2`` at one of three relays, beside a stream with three replicas, two of which
confirm. Each round has new servers; a row shows the round whose ratio is the median, with the CPU
time of a message in this process and in the servers.

``LUXRELAY_SPEEDUPS=0`` measures without luxrelay-speedups where that is installed.

Prints one JSON line a result.
Usage: ``python -m bench.client.shapes [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import asyncio
import json
import math
import os
import random
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench.client.loads import LOADS
from bench.support.rounds import median_round, spread
from bench.support.systems import (
    SMALL,
    WIDTH,
    Call,
    Figure,
    System,
    our_servers,
    parse_options,
    their_servers,
    timed,
)

LARGE = random.Random(1).randbytes(256 * 1024)


async def repeated(count: int, calls: Sequence[Call]) -> Figure:
    """Return the figure of ``count`` calls shared among tasks, after one untimed call of each."""
    times = math.ceil(count / len(calls))

    async def repeat(call: Call) -> None:
        for _ in range(times):
            await call()

    await asyncio.gather(*(call() for call in calls))
    return await timed(times * len(calls), lambda: asyncio.gather(*map(repeat, calls)))


async def publish(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """One message at a time."""
    return await repeated(count, [partial(await system.publisher(stack), "one", SMALL)])


async def tasks(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """`WIDTH` tasks publish through one client."""
    return await repeated(count, [partial(await system.publisher(stack), "tasks", SMALL)] * WIDTH)


async def senders(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """`WIDTH` clients publish to one topic."""
    clients = [await system.publisher(stack) for _ in range(WIDTH)]
    return await repeated(count, [partial(client, "senders", SMALL) for client in clients])


async def hop(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """A message is published, and another client receives it, before the next."""
    send, receive = await system.publisher(stack), await system.subscriber(stack, "hop")

    async def one() -> None:
        await send("hop", SMALL)
        await receive()

    return await repeated(count, [one])


async def request(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """One request and its reply at a time."""
    return await repeated(count, [await system.service(stack, "ask")])


async def topics(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """A new client publishes one message to each of many new topics, and closes."""

    async def work() -> None:
        send = await system.publisher(stack)
        for number in range(count):
            await send(f"device-{number}", SMALL)
        await stack.aclose()

    return await timed(count, work)


async def large(system: System, stack: AsyncExitStack, count: int) -> Figure:
    """One message of 256 KiB at a time."""
    return await repeated(count, [partial(await system.publisher(stack), "large", LARGE)])


class Shape(NamedTuple):
    """A program, how many messages it handles, and the ratio aimed at."""

    run: Callable[[System, AsyncExitStack, int], Awaitable[Figure]]
    messages: int
    aim: float | None
    replicated: bool = False


SHAPES = {
    "publish": Shape(publish, 800, 0.3),
    "tasks": Shape(tasks, 4_800, 1.0),
    "senders": Shape(senders, 3_200, 0.6),
    "hop": Shape(hop, 500, 0.3),
    "request": Shape(request, 200, 0.3),
    "topics": Shape(topics, 200, 0.2),
    "large": Shape(large, 100, 0.5),
    "publish-replicated": Shape(publish, 300, 0.25, replicated=True),
    "senders-replicated": Shape(senders, 2_400, 0.25, replicated=True),
}
EVERY = SHAPES | LOADS


async def measure(system: System, shape: Shape, scale: float) -> Figure:
    """Run one shape on connections of its own."""
    async with AsyncExitStack() as stack:
        return await shape.run(system, stack, math.ceil(scale * shape.messages))


def measure_round(
    folder: Path, names: Sequence[str], scale: float, *, alone: bool, source: Path | None = None
) -> dict[str, list[Any]]:
    """Return our figure of each shape and, unless ``alone``, JetStream's."""
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    found: dict[str, list[Any]] = {name: [] for name in names}
    for replicated in (False, True):
        wanted = [name for name in names if EVERY[name].replicated == replicated]
        compared = [x for x in wanted if not alone and (x in SHAPES or LOADS[x].compared)]
        ours = partial(our_servers, source=source)
        for whose, servers, some in (("ours", ours, wanted), ("theirs", their_servers, compared)):
            if not some:
                continue
            with servers(folder / f"{whose}-{replicated}", replicated=replicated) as system:
                for name in some:
                    work = (
                        measure(system, SHAPES[name], scale)
                        if name in SHAPES
                        else LOADS[name].run(system, scale, *found[name])
                    )
                    found[name].append(asyncio.run(work))
    return found


def cpu(figure: Figure, servers: str) -> str:
    """Return the CPU time of a message in words."""
    return f"client {figure.client_us:,.0f}, {servers} {figure.servers_us:,.0f}"


def result(name: str, rounds: Sequence[Sequence[Figure]]) -> dict[str, Any]:
    """Return the row of a shape."""
    shape, against, ratio = SHAPES[name], "", None
    if len(rounds[0]) == 1:
        ours = sorted(each for (each,) in rounds)[(len(rounds) - 1) // 2]
    else:
        ours, theirs = median_round([(x, y) for x, y in rounds], lambda figure: figure.rate)
        against = f"nats-py and JetStream, synced: {theirs.rate:,.0f}/s"
        ratio = ours.rate / theirs.rate
    return {
        "name": name,
        "value": ours.rate,
        "unit": "messages/s",
        "against": against,
        "ratio": ratio,
        "aim": shape.aim,
        "cpu_us": cpu(ours, "relays" if shape.replicated else "relay"),
        **spread(each[0].rate for each in rounds),
    }


def main() -> None:
    """Measure and print."""
    options = parse_options("awaited messages and load, beside nats-py and JetStream", EVERY)
    names, rounds = options.shapes, []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as folder:
            rounds.append(measure_round(Path(folder), names, options.scale, alone=options.alone))
    for name in names:
        figures = [each[name] for each in rounds]
        for each in [result(name, figures)] if name in SHAPES else LOADS[name].rows(name, figures):
            row = {"part": "shapes", **each}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
