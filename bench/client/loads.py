"""The shapes of `shapes` that vary the load: latency at half of it, the most, and overload."""

import asyncio
import json
import math
import multiprocessing
import os
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from multiprocessing.connection import Connection
from statistics import quantiles
from typing import Any, NamedTuple

from bench.support.rounds import median_round, spread
from bench.support.systems import SMALL, WAIT_S, WIDTH, Figure, Ours, System, timed
from luxrelay import AsyncClient, LaneSigner, SigningKey
from luxrelay.bus import topic_namespace

LATENCY_S = 3.0
MOST_CLIENTS = 64
BEST_CLIENTS, OVERLOAD_CLIENTS = 6, 60
BATCH = 256
SETTLE_S, BEST_S, OVERLOAD_S = 3.0, 4.0, 8.0
_DUE = struct.Struct(">d")
Row = dict[str, Any]


class Latency(NamedTuple):
    """From publish to receive, at a rate of messages a second."""

    rate: float
    median_ms: float
    p99_ms: float


async def latency(system: System, scale: float, ours: Latency | None = None) -> Latency:
    """`WIDTH` clients publish at fixed times, at half of what LuxRelay takes from them.

    A message is timed from when it was due, so a stall counts for all that it delays.
    """
    async with AsyncExitStack() as stack:
        clients = [await system.publisher(stack) for _ in range(WIDTH)]
        receive = await system.subscriber(stack, "latency")

        async def offer(turns: int, rate: float) -> tuple[float, list[float]]:
            began, delays_ms = time.perf_counter(), []

            async def send(number: int) -> None:
                for turn in range(turns):
                    due = began + (turn * WIDTH + number) / rate
                    await asyncio.sleep(due - time.perf_counter())
                    await clients[number]("latency", _DUE.pack(due) + SMALL[_DUE.size :])

            async def read() -> None:
                for _ in range(turns * WIDTH):
                    (due,) = _DUE.unpack_from(await receive())
                    delays_ms.append(1000 * (time.perf_counter() - due))

            await asyncio.gather(read(), *map(send, range(WIDTH)))
            return len(delays_ms) / (time.perf_counter() - began), delays_ms

        await offer(1, math.inf)
        rate = ours.rate if ours else (await offer(math.ceil(40 * scale), math.inf))[0] / 2
        _, delays_ms = await offer(math.ceil(scale * LATENCY_S * rate / WIDTH), rate)
    percentiles = quantiles(delays_ms, n=100, method="inclusive")
    return Latency(rate, percentiles[49], percentiles[98])


def latency_rows(name: str, rounds: Sequence[Sequence[Latency]]) -> list[Row]:
    """Return two rows of the round whose ratio of medians is the median."""
    if len(rounds[0]) == 1:
        ours, theirs = _middle(rounds, lambda figure: figure.median_ms), None
    else:
        ours, theirs = median_round([(x, y) for x, y in rounds], lambda figure: figure.median_ms)
    rows = []
    for label, field in (("median", "median_ms"), ("99th percentile", "p99_ms")):
        value, other = getattr(ours, field), getattr(theirs, field, None)
        against = "" if other is None else f"nats-py and JetStream, synced: {other:,.2f}"
        unit, ratio = f"ms at {ours.rate:,.0f}/s", other and other / value
        row = {"value": value, "unit": unit, "against": against, "ratio": ratio}
        row |= spread(getattr(each[0], field) for each in rounds)
        rows.append({"name": f"{name}, {label}", **row})
    return rows


class _BareSocket:
    """A multiplexed WebSocket that only writes prepared frames and looks for a refusal."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def greet(self, address: str, token: str) -> dict[str, Any]:
        self._writer.write(
            f"GET /v1/stream HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n"
            "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Key: {'A' * 22}==\r\n"
            "Sec-WebSocket-Protocol: luxrelay.v2\r\n\r\n".encode()
        )
        head = await self._reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 101"):
            raise RuntimeError(head.decode())
        return json.loads(await self._text())

    async def publish(self, frames: Sequence[bytes]) -> None:
        for frame in frames:
            self._writer.write(frame)
            answer = await self._text()
            if not answer.startswith(b'{"type":"result"') or b'"stored":false' in answer:
                raise RuntimeError(answer.decode())

    async def _text(self) -> bytes:
        while True:
            kind, size = await self._reader.readexactly(2)
            if size >= 126:
                size = int.from_bytes(await self._reader.readexactly(2 if size == 126 else 8))
            payload = await self._reader.readexactly(size)
            if kind == 0x81:  # a run ends before a ping has to be answered
                return payload


def _signed_frames(count: int, replicas: int, hello: dict[str, Any]) -> list[bytes]:
    signer, frames = LaneSigner(SigningKey.generate(), topic_namespace("/bench/1/most")), []
    for number in range(count):
        members: dict[str, Any] = {"type": "publish", "id": number}
        if replicas > 1:
            members |= {"replicas": replicas, "nonce": os.urandom(16).hex()}
            members |= {"proof": True} if "proof" in hello["features"] else {}
        head, message = json.dumps(members).encode(), signer.sign(SMALL, time.time_ns() // 10**6)
        payload = len(head).to_bytes(4) + head + message.encode()
        frames.append(struct.pack(">BBH4x", 0x82, 0xFE, len(payload)) + payload)  # a mask of zeros
    return frames


async def most(system: Ours, scale: float) -> Figure:
    """`MOST_CLIENTS` connections, spread over the relays, each await one message at a time.

    The messages are signed beforehand and no receipt is verified, so the relays have the machine.
    """
    count = math.ceil(scale * 120 / system.replicas)
    async with AsyncExitStack() as stack:
        work = []
        for number in range(MOST_CLIENTS):
            address = system.addresses[number % len(system.addresses)]
            host, _, port = address.rpartition(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            stack.callback(writer.close)
            socket = _BareSocket(reader, writer)
            hello = await socket.greet(address, system.token)
            work.append((socket, _signed_frames(1 + count, system.replicas, hello)))
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*(socket.publish(frames[:1]) for socket, frames in work))
            return await timed(
                count * MOST_CLIENTS,
                lambda: asyncio.gather(*(socket.publish(frames[1:]) for socket, frames in work)),
            )


def most_rows(name: str, rounds: Sequence[Sequence[Figure]]) -> list[Row]:
    """Return the median round."""
    found = _middle(rounds, lambda figure: figure.rate)
    cpu_us = f"client {found.client_us:,.0f}, relays {found.servers_us:,.0f}"
    row = {"value": found.rate, "unit": "messages/s", "against": "", "ratio": None}
    return [{"name": name, **row, "cpu_us": cpu_us, **spread(each[0].rate for each in rounds)}]


class Overload(NamedTuple):
    """Receipts a second."""

    best: float
    at_twice: float
    starved: int
    """Clients that got no receipt under overload."""


async def _offer(
    system: Ours, count: int, rate: float, seconds: Sequence[float]
) -> tuple[float, int]:
    """Return the receipts a second after a time to settle, and the clients that never got one."""
    clients = [await AsyncClient(**system.options(number), pack=False) for number in range(count)]
    began = time.perf_counter()

    async def send(number: int, client: AsyncClient) -> None:
        for turn in range(number, 2**62, count):
            await asyncio.sleep(began + turn * BATCH / rate - time.perf_counter())
            for _ in range(BATCH):
                await client.send("/bench/1/load", SMALL)

    tasks, marks = [asyncio.create_task(send(*each)) for each in enumerate(clients)], []
    for each in seconds:
        await asyncio.sleep(each)
        marks.append((sum(client.stats.stored for client in clients), time.perf_counter()))
    for task in filter(asyncio.Task.done, tasks):
        task.result()
    (before, since), (after, until) = marks
    due = clients[: int(min(count, rate * seconds[0] / BATCH))]
    return (after - before) / (until - since), sum(not client.stats.stored for client in due)


def _offer_and_exit(results: Connection, *arguments: Any) -> None:
    async def run() -> None:
        results.send(await _offer(*arguments))
        os._exit(0)  # closing the clients would wait for their backlog

    asyncio.run(run())


async def overload(system: Ours, scale: float) -> Overload:
    """`BEST_CLIENTS` clients `send` all they can; then `OVERLOAD_CLIENTS` are given twice that.

    They are spread over the relays, get `BATCH` messages at a time, and queue what is not taken.
    """

    def offer(count: int, rate: float, *seconds: float) -> tuple[float, int]:
        context = multiprocessing.get_context("spawn")
        results, sender = context.Pipe(duplex=False)
        arguments = sender, system, count, rate, [max(1.0, scale * each) for each in seconds]
        process = context.Process(target=_offer_and_exit, args=arguments)
        process.start()
        sender.close()
        try:
            if not results.poll(WAIT_S + scale * sum(seconds)):
                raise TimeoutError("the clients did not end")
            return results.recv()
        finally:
            process.kill()
            process.join()

    best, _ = await asyncio.to_thread(offer, BEST_CLIENTS, math.inf, SETTLE_S / 2, BEST_S)
    if not best:
        raise RuntimeError("no receipt came without overload")
    return Overload(
        best, *await asyncio.to_thread(offer, OVERLOAD_CLIENTS, 2 * best, SETTLE_S, OVERLOAD_S)
    )


def overload_rows(name: str, rounds: Sequence[Sequence[Overload]]) -> list[Row]:
    """Return the round whose ratio to its best is the median."""
    found = _middle(rounds, lambda figure: figure.at_twice / figure.best)
    against = f"its best: {found.best:,.0f}/s"
    against += f"; {found.starved} clients got no receipt" if found.starved else ""
    row = {"value": found.at_twice, "unit": "messages/s", "against": against}
    row |= spread(each[0].at_twice for each in rounds)
    return [{"name": name, **row, "ratio": found.at_twice / found.best, "aim": 0.7}]


def _middle(rounds: Sequence[Sequence[Any]], value: Callable[[Any], float]) -> Any:
    return sorted((each[0] for each in rounds), key=value)[(len(rounds) - 1) // 2]


class Load(NamedTuple):
    """A shape with figures of its own."""

    run: Callable[..., Awaitable[Any]]
    """Takes a system and a scale, and for JetStream also our figure."""
    rows: Callable[[str, Any], list[Row]]
    replicated: bool = False
    compared: bool = False
    """JetStream runs it too."""


LOADS = {
    "latency": Load(latency, latency_rows, compared=True),
    "most": Load(most, most_rows),
    "latency-replicated": Load(latency, latency_rows, replicated=True, compared=True),
    "most-replicated": Load(most, most_rows, replicated=True),
    "overload": Load(overload, overload_rows, replicated=True),  # last: it leaves a backlog
}
