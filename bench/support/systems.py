"""LuxRelay and JetStream behind one interface, and their servers, for `shapes` and `defaults`."""

import argparse
import asyncio
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import nats
import psutil

from bench.support.peers_nats import nats_cluster, nats_server
from bench.support.relays import RelayProcess
from luxrelay import AsyncClient, Client

SMALL = bytes(100)
WIDTH = 32
"""Tasks or clients that publish side by side."""
WAIT_S = 120
TOPICS = ("one", "tasks", "senders", "hop", "large", "bulk", "across", "latency", "most", "load")
"""Carried by name, below ``/bench/1``. A lone relay carries the others by a pattern."""
Call = Callable[[], Awaitable[Any]]


class Figure(NamedTuple):
    """One shape on one system."""

    rate: float
    client_us: float
    servers_us: float


class System(Protocol):
    """What a shape needs of a bus. Each call opens a connection, which ``stack`` closes."""

    async def publisher(self, stack: AsyncExitStack) -> Callable[[str, bytes], Awaitable[object]]:
        """Return what publishes to a topic and waits until the message is stored."""

    async def subscriber(self, stack: AsyncExitStack, topic: str) -> Call:
        """Return what receives the next payload of a topic, at the last of the servers."""

    async def service(self, stack: AsyncExitStack, topic: str) -> Call:
        """Start a responder; return what sends it a request and waits for the reply."""


class Ours:
    """Implements `System`."""

    def __init__(self, addresses: Sequence[str], token: str, pids: Sequence[int] = ()) -> None:
        self.addresses, self.token, self.pids = list(addresses), token, pids
        self.replicas = min(2, len(addresses))

    def options(self, first: int = 0) -> dict[str, Any]:
        """Return the arguments of a client that lists all relays, and begins at one of them."""
        first %= len(self.addresses)
        relays = [*self.addresses[first:], *self.addresses[:first]]
        return {"relays": relays, "token": self.token, "replicas": self.replicas}

    def _connect(self, first: int = 0) -> AsyncClient:
        return AsyncClient(**self.options(first))

    async def publisher(self, stack: AsyncExitStack) -> Callable[[str, bytes], Awaitable[object]]:
        """See `System`."""
        client = await stack.enter_async_context(self._connect())
        return lambda topic, payload: client.publish(f"/bench/1/{topic}", payload)

    async def subscriber(self, stack: AsyncExitStack, topic: str) -> Call:
        """See `System`."""
        client = await stack.enter_async_context(self._connect(-1))
        subscription = await client.subscribe(f"/bench/1/{topic}")

        async def receive() -> bytes:
            if (message := await subscription.receive(WAIT_S)) is None:
                raise TimeoutError("a message did not arrive")
            return message.payload

        return receive

    async def service(self, stack: AsyncExitStack, topic: str) -> Call:
        """See `System`."""
        server, caller = [await stack.enter_async_context(self._connect()) for _ in range(2)]
        responder = await server.respond(f"/bench/1/{topic}")

        async def serve() -> None:
            async for request in responder:
                await responder.reply(request, SMALL)

        stack.callback(asyncio.create_task(serve()).cancel)
        return partial(caller.request, f"/bench/1/{topic}", SMALL, WAIT_S)


class JetStream:
    """Implements `System`. Requests and replies are stored, as LuxRelay's are."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._urls = urls

    async def connect(self, stack: AsyncExitStack, server: int = 0) -> Any:
        """Return a JetStream context; the first server is the stream's leader."""
        connection = await nats.connect(self._urls[server])
        stack.push_async_callback(connection.close)
        return connection.jetstream(timeout=WAIT_S)

    async def publisher(self, stack: AsyncExitStack) -> Callable[[str, bytes], Awaitable[object]]:
        """See `System`."""
        stream = await self.connect(stack)
        return lambda topic, payload: stream.publish(f"b.{topic}", payload)

    async def subscriber(self, stack: AsyncExitStack, topic: str) -> Call:
        """See `System`."""
        stream = await self.connect(stack, -1)
        subscription = await stream.subscribe(f"b.{topic}", ordered_consumer=True)

        async def receive() -> bytes:
            return (await subscription.next_msg(WAIT_S)).data

        return receive

    async def service(self, stack: AsyncExitStack, topic: str) -> Call:
        """See `System`."""
        server, caller = await self.connect(stack), await self.connect(stack)

        async def reply(_: object) -> None:
            await server.publish(f"b.{topic}.replies", SMALL)

        await server.subscribe(f"b.{topic}", ordered_consumer=True, cb=reply)
        replies = await caller.subscribe(f"b.{topic}.replies", ordered_consumer=True)

        async def request() -> None:
            await caller.publish(f"b.{topic}", SMALL)
            await replies.next_msg(WAIT_S)

        return request


def servers_cpu_s(pids: Sequence[int] = ()) -> float:
    """Return the CPU time of some servers; by default of all, as one system runs at a time."""
    servers = map(psutil.Process, pids) if pids else psutil.Process().children()
    return sum(sum(each.cpu_times()[:2]) for each in servers)


async def timed(count: int, work: Call, pids: Sequence[int] = ()) -> Figure:
    """Return the figure of work that handles so many messages."""
    servers_s, client_s, began = servers_cpu_s(pids), time.process_time(), time.perf_counter()
    await work()
    took_s, client_s = time.perf_counter() - began, time.process_time() - client_s
    servers_s = servers_cpu_s(pids) - servers_s
    return Figure(count / took_s, 1e6 * client_s / count, 1e6 * servers_s / count)


def free_port(relays: int = 3) -> int:
    """Return the gateway's port of the first of some relays, below those the system gives out."""
    for port in range(12_000 + os.getpid() % 200 * 64, 32_000, 64):
        with suppress(OSError), ExitStack() as held:
            for each in range(port - 3, port + 20 * relays - 18):
                held.enter_context(socket.create_server(("127.0.0.1", each)))
            return port
    raise SystemExit("no free ports for a cluster")


def start_ready(relay: RelayProcess) -> str:
    """Return the address of a relay's gateway once the relay is ready; before, clients leave it."""
    runtime, until = relay.start()[0], time.monotonic() + WAIT_S
    while time.monotonic() < until:
        with closing(HTTPConnection(runtime.http, timeout=WAIT_S)) as connection:
            connection.request("GET", "/healthz")
            if connection.getresponse().status == HTTPStatus.OK:
                return runtime.gateway
        time.sleep(0.1)
    raise TimeoutError(f"{relay.folder.name} is not ready")


@contextmanager
def our_servers(
    folder: Path, *, replicated: bool, source: Path | None = None, pattern: str = ""
) -> Iterator[Ours]:
    """Run the three relays that ``luxrelay cluster init`` writes, or the first without peers."""
    command = [sys.executable, "-m", "luxrelay", "cluster", "init", "--out", str(folder)]
    command += ["--port", str(free_port()), *(f"--topic=/bench/1/{each}" for each in TOPICS)]
    command += [] if replicated else ["--relays=2", "--pattern=/bench/**"]
    command += [f"--pattern={pattern}"] if pattern else []
    relays = [RelayProcess(folder / f"relay-{x}", source) for x in ("123" if replicated else "1")]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=relays[0].variables)
    if not replicated:
        path = relays[0].folder / "relay.toml"
        path.write_text(re.sub(r"(?m)^peers = .*\n", "", path.read_text()))
    try:
        with ThreadPoolExecutor() as threads:
            addresses = list(threads.map(start_ready, relays))
        token = (folder / "app.token").read_text().strip()
        for address in addresses:  # each reaches all the others
            with Client(address, token, replicas=len(relays)) as client:
                client.publish("/bench/1/one", SMALL)
        yield Ours(addresses, token, [each.process.pid for each in relays if each.process])
    finally:
        with ThreadPoolExecutor() as threads:
            list(threads.map(RelayProcess.stop, relays))


@contextmanager
def their_servers(folder: Path, *, replicated: bool) -> Iterator[JetStream]:
    """Run one server or a cluster of three, with a stream."""
    with ExitStack() as stack:
        if replicated:
            urls = stack.enter_context(nats_cluster(folder, sync_always=True))
        else:
            urls = [stack.enter_context(nats_server(folder, sync_always=True))]
        yield JetStream(asyncio.run(_add_stream(urls, ["b.>"])))


async def _add_stream(urls: Sequence[str], subjects: Sequence[str]) -> list[str]:
    """Create a stream on all servers; return their addresses, that of its leader first.

    Any other server forwards each message to the leader, a hop that our publishers do not have.
    """
    async with await nats.connect(urls[0]) as connection:
        context = connection.jetstream(timeout=2)
        for _ in range(WAIT_S):
            with suppress(nats.errors.Error):  # the cluster is electing
                info = await context.add_stream(name="b", subjects=subjects, num_replicas=len(urls))
                if len(urls) == 1:
                    return list(urls)
                if info.cluster and info.cluster.leader:
                    leader = int(info.cluster.leader.removeprefix("s"))  # see `nats_cluster`
                    return [*urls[leader:], *urls[:leader]]
            await asyncio.sleep(0.5)
    raise TimeoutError("JetStream does not create a stream")


def parse_options(description: str, shapes: Collection[str]) -> argparse.Namespace:
    """Return the command line; ``shapes`` has those that it names, or all, in the given order."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"of {', '.join(shapes)}")
    parser.add_argument("--rounds", type=int, default=os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
    parser.add_argument(
        "--scale",
        type=float,
        default=os.environ.get("LUXRELAY_BENCH_SCALE", "1"),
        help="factor on the number of messages",
    )
    parser.add_argument("--alone", action="store_true", help="without the other system")
    options = parser.parse_args()
    if unknown := sorted(set(options.shapes) - set(shapes)):
        parser.error(f"no shape {unknown[0]!r}; there are {', '.join(shapes)}")
    options.shapes = [each for each in shapes if each in (options.shapes or shapes)]
    return options
