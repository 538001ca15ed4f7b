"""Many listeners and senders of one topic, beside core NATS, which neither stores nor verifies.

Figures are the server's CPU time and resident memory. Listeners are bare sockets in one thread that
count what arrives, so that they are not the limit on two cores. Each message is the first of a new
sender and is delivered before the next is published. The relay has its default settings, except for
two limits on one address, from which all listeners come. A row shows the median of `ROUNDS` rounds.

With the argument ``clients`` it measures, once, what idle end users cost a cluster of three relays.
They are real TypeScript clients with default settings in one Node process, and each has a JWT,
follows five quiet rooms and lists all relays; a third of them begins at each. Needs `make npm`.

Prints one JSON line a result. Usage: ``python -m bench.client.crowd [clients]``
"""

import json
import os
import re
import resource
import secrets
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import psutil

from bench.support.peers_nats import nats_server
from bench.support.relays import RelayProcess, default_relay
from bench.support.rounds import median_round, spread
from luxrelay import Client, LaneSigner, RelayClient, SigningKey, connect
from luxrelay.bus import topic_namespace

ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
IDLE_LISTENERS = int(os.environ.get("LUXRELAY_BENCH_LISTENERS", "10000"))
LISTENERS = IDLE_LISTENERS // 5
IDLE_S = float(os.environ.get("LUXRELAY_BENCH_IDLE_S", "30"))
"""Longer than the interval of the relay's keep-alive, so that its cost is included."""
CLIENTS, PLANNED_CLIENTS = LISTENERS, 10_000
CLIENTS_IDLE_S = 2 * IDLE_S
"""One turn of a witness, so that the cost of changing it is included."""
MESSAGES = 20
READ_MESSAGES = 3_000
FEW_SENDERS = 100
JOINING_MAX = 20
WAIT_S = 120
TOPIC = "/bench/1/crowd"
ONE_ADDRESS = "gateway.accepts_per_s = 10000\nsync.stranger_ms_per_s = 0"
NATS_PAYLOAD = bytes(700)
"""About the size of our JSON event for a short line."""
WEBSOCKET_PING = re.compile(rb"\x89[\x00-\x7a]")
"""A ping's opcode and length. The length of an event may end in 0x89 too, but "{" follows it."""


@dataclass(frozen=True)
class Server:
    """A running server, and how a bare socket listens to it."""

    process: psutil.Process
    address: str
    request: bytes
    subscribed: bytes
    """What a listener receives once when it is subscribed."""
    message: bytes
    """What it receives once in each message."""
    publish: Callable[[], object]
    pong: Callable[[bytes], bytes]
    """Returns the answer to a ping among the bytes that a listener has received, if any."""

    def cpu_s(self) -> float:
        """Return the CPU time that it has used."""
        times = self.process.cpu_times()
        return float(times.user + times.system)


class Listeners(ExitStack):
    """Sockets that are subscribed to a server and answer its pings."""

    def __init__(self, server: Server) -> None:
        super().__init__()
        self._server = server
        self._selector = self.enter_context(selectors.DefaultSelector())
        self._tails: dict[socket.socket, bytes] = {}

    def join(self, count: int) -> None:
        """Add listeners, a few at a time."""
        host, _, port = self._server.address.rpartition(":")
        for first in range(0, count, JOINING_MAX):
            group = min(JOINING_MAX, count - first)
            for _ in range(group):
                listener = self.enter_context(socket.create_connection((host, int(port)), WAIT_S))
                listener.sendall(self._server.request)
                self._selector.register(listener, selectors.EVENT_READ, listener)
            self.expect(self._server.subscribed, group)

    def expect(self, marker: bytes, count: int) -> None:
        """Read until the marker has arrived so many times."""
        deadline = time.monotonic() + WAIT_S
        while count > 0:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{count} of {marker!r} did not arrive")
            count -= self.read(marker)

    def read(self, marker: bytes) -> int:
        """Read what has arrived, or wait a moment; return how often the marker was in it."""
        found = 0
        for key, _ in self._selector.select(0.2):
            data = key.data.recv(1 << 16)
            if not data:
                raise ConnectionError(f"{self._server.process.name()} has dropped a listener")
            if pong := self._server.pong(data):
                key.data.sendall(pong)
            data = self._tails.get(key.data, b"") + data
            found += data.count(marker)
            self._tails[key.data] = data[1 - len(marker) :]
        return found


def websocket_pong(data: bytes) -> bytes:
    """Return a pong that repeats the payload of the ping, masked with zeros (RFC 6455 §5.5.3)."""
    if (ping := WEBSOCKET_PING.search(data)) is None:
        return b""
    payload = data[ping.end() :][: ping[0][1]]
    return bytes([0x8A, 0x80 | len(payload), 0, 0, 0, 0]) + payload


def nats_pong(data: bytes) -> bytes:
    """Return the answer to a ping of NATS."""
    return b"PONG\r\n" if b"PING" in data else b""


def first_message() -> object:
    """Return the first message of a new sender."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
    return signer.sign(b"hello", time.time_ns() // 1_000_000)


@contextmanager
def relay(folder: Path, *, websocket: bool) -> Iterator[Server]:
    """Run a relay whose listeners use WebSocket, or else an event stream."""
    with (
        default_relay(folder, (TOPIC,), more=ONE_ADDRESS) as (runtime, token),
        RelayClient(runtime.gateway, token=token) as client,
    ):
        path = f"/v1/events?topic={TOPIC}"
        headers = {"Host": runtime.gateway, "Authorization": f"Bearer {token}"}
        if websocket:
            path = f"/v1/stream?namespace={topic_namespace(TOPIC).hex()}"
            headers |= {"Connection": "Upgrade", "Upgrade": "websocket"}
            headers |= {"Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}
        lines = [f"GET {path}&after=latest HTTP/1.1", *map(": ".join, headers.items()), "", ""]
        yield Server(
            psutil.Process(runtime.pid),
            runtime.gateway,
            "\r\n".join(lines).encode(),
            subscribed=b'"type":"live"',
            message=b'"type":"message"',
            publish=lambda: client.publish([first_message()]),
            pong=websocket_pong if websocket else lambda _: b"",
        )


@contextmanager
def core_nats(folder: Path) -> Iterator[Server]:
    """Run a NATS server whose listeners use its own protocol over TCP."""
    hello = b'CONNECT {"verbose":false}\r\n'
    with nats_server(folder) as url:
        (process,) = (each for each in psutil.Process().children() if each.name() == "nats-server")
        host, _, port = (address := url.removeprefix("nats://")).rpartition(":")

        def publish() -> None:
            with socket.create_connection((host, int(port)), WAIT_S) as writer:
                writer.recv(1 << 16)
                writer.sendall(hello + b"PUB t %d\r\n%b\r\n" % (len(NATS_PAYLOAD), NATS_PAYLOAD))

        request = hello + b"SUB t 1\r\nPING\r\n"
        yield Server(process, address, request, b"PONG", b"MSG t", publish, nats_pong)


def crowd(server: Server, *, idle: bool) -> dict[str, float]:
    """Return the CPU time of a delivery, and with ``idle`` the cost of listeners that wait."""
    server.publish()
    resident = server.process.memory_info().rss
    with Listeners(server) as listeners:
        listeners.join(LISTENERS)
        began = server.cpu_s()
        for _ in range(MESSAGES):
            server.publish()
            listeners.expect(server.message, LISTENERS)
        found = {"delivery": 1e6 * (server.cpu_s() - began) / MESSAGES / LISTENERS}
        if idle:
            listeners.join(IDLE_LISTENERS - LISTENERS)
            began, clock = server.cpu_s(), time.monotonic()
            while time.monotonic() < clock + IDLE_S:
                listeners.read(server.message)
            found["idle"] = 100 * (server.cpu_s() - began) / (time.monotonic() - clock)
            grown = server.process.memory_info().rss - resident
            found["memory"] = grown / 1024 / IDLE_LISTENERS
    return found


def subscriber_us(folder: Path, senders: int) -> float:
    """Return a `Subscriber`'s CPU time for each of `READ_MESSAGES` from so many senders."""
    parent = topic_namespace(TOPIC)
    signers = [LaneSigner(SigningKey.generate(), parent) for _ in range(senders)]
    with default_relay(folder, (TOPIC,)) as (runtime, token):
        with RelayClient(runtime.gateway, token=token) as client:
            for first in range(0, READ_MESSAGES, FEW_SENDERS):
                now_ms = time.time_ns() // 1_000_000
                batch = signers[first % senders :][:FEW_SENDERS]
                client.publish([signer.sign(b"hello", now_ms) for signer in batch])
        connection = connect(runtime.gateway, token)
        began = time.process_time()
        with (
            Client(connection) as bus,
            bus.subscribe(TOPIC, position=folder / "position") as subscriber,
        ):
            for count in range(READ_MESSAGES):
                if subscriber.receive(WAIT_S) is None:
                    raise TimeoutError(f"{count} of {READ_MESSAGES} messages arrived")
        return 1e6 * (time.process_time() - began) / READ_MESSAGES


@contextmanager
def cluster(folder: Path, secret: str) -> Iterator[dict[str, psutil.Process]]:
    """Run the relays of ``cluster init`` for end users; yield the process of each gateway."""
    port = str(20_000 + secrets.randbelow(10_000))  # below the ports of the clients' connections
    options = ["--pattern", "/bench/**", "--port", port, "--out", str(folder)]
    init = [sys.executable, "-m", "luxrelay", "cluster", "init", *options]
    subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
    (key_file := folder / "jwt.key").touch(0o600)
    key_file.write_text(secret)
    gateway = {"jwt_issuer": "bench", "jwt_audience": "bench", "jwt_algorithm": "HS256"}
    gateway |= {"jwt_key_file": str(key_file)}
    gateway |= {"accepts_per_s": 10_000, "connections_per_address_max": 10_000}
    more = "".join(f"{name} = {json.dumps(value)}\n" for name, value in gateway.items())
    with ExitStack() as stack:
        runtimes = []
        for config in sorted(folder.glob("*/relay.toml")):
            config.write_text(config.read_text().replace("[gateway]\n", f"[gateway]\n{more}"))
            stack.callback((process := RelayProcess(config.parent)).stop)
            runtimes.append(process.start()[0])
        for each in runtimes:  # clients would leave a relay that is still refilling
            wait_until_healthy(each.http)
        yield {each.gateway: psutil.Process(each.pid) for each in runtimes}


def wait_until_healthy(address: str) -> None:
    """Return when a relay passes its health check."""
    for _ in range(WAIT_S):
        with closing(HTTPConnection(address, timeout=WAIT_S)) as connection:
            connection.request("GET", "/healthz")
            if connection.getresponse().status == 200:
                return
        time.sleep(1)
    raise TimeoutError(f"the relay at {address} is not healthy")


def usage(relays: list[psutil.Process], seconds: float) -> tuple[float, float]:
    """Wait; return the relays' percent of a core meanwhile and their MiB at the end, in all."""
    began, clock = sum(sum(each.cpu_times()[:2]) for each in relays), time.monotonic()
    time.sleep(seconds)
    cpu_s = sum(sum(each.cpu_times()[:2]) for each in relays) - began
    resident = sum(each.memory_info().rss for each in relays)
    return 100 * cpu_s / (time.monotonic() - clock), resident / 2**20


def idle_clients(folder: Path) -> Iterator[tuple[str, float, str, str]]:
    """Yield name, value, unit and comparison of each figure of `CLIENTS` idle clients."""
    secret, pipe = secrets.token_hex(32), subprocess.PIPE
    with cluster(folder, secret) as relays:
        processes = list(relays.values())
        given = {"relays": list(relays), "secret": secret, "clients": CLIENTS}
        command = ["node", str(Path(__file__).with_suffix(".mjs")), json.dumps(given)]
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1) as node:

            def step(name: str) -> dict[str, int]:
                node.stdin.write(f"{name}\n")
                return json.loads(node.stdout.readline())

            step("publish")
            cpu_before, memory_before = usage(processes, IDLE_S / 2)
            step("join")
            time.sleep(IDLE_S)  # the witnesses begin
            before = step("count")
            cpu, memory = usage(processes, CLIENTS_IDLE_S)
            after = step("count")
            step("publish")  # every client is still served
    per_minute = {x: 60 * (after[x] - before[x]) / CLIENTS / CLIENTS_IDLE_S for x in after}
    for name, unit, without, value in (
        ("CPU", "% of a core", cpu_before / 3, cpu / 3),
        ("memory", "MiB", memory_before / 3, memory / 3),
    ):
        planned = without + (value - without) * PLANNED_CLIENTS / CLIENTS
        yield f"{name} of a relay, {CLIENTS:,} clients", value, unit, f"without: {without:,.1f}"
        yield f"{name} of a relay, scaled to {PLANNED_CLIENTS:,}", planned, unit, ""
    yield "HTTP requests of a client", per_minute["requests"], "a minute", ""
    yield "open sockets of a client", (after["sockets"] - after["closed"]) / CLIENTS, "", ""
    yield "new sockets of a client", per_minute["sockets"], "a minute", ""
    yield "frames that a client sends", per_minute["frames"], "a minute", ""
    yield "outages and other events of a client", per_minute["events"], "a minute", ""


def measure_round(folder: Path) -> dict[str, float]:
    """Return each figure once."""
    found = {}
    for name, running in (
        ("websocket", relay(folder / "websocket", websocket=True)),
        ("sse", relay(folder / "sse", websocket=False)),
        ("nats", core_nats(folder / "nats")),
    ):
        with running as server:
            figures = crowd(server, idle=name != "sse")
        found |= {f"{name} {figure}": value for figure, value in figures.items()}
    found["few"] = subscriber_us(folder / "few", FEW_SENDERS)
    found["many"] = subscriber_us(folder / "many", READ_MESSAGES)
    return found


def main() -> None:
    """Measure and print."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    if sys.argv[1:] == ["clients"]:
        with tempfile.TemporaryDirectory() as folder:
            for name, value, unit, against in idle_clients(Path(folder, "cluster")):
                row = {"name": name, "value": value, "unit": unit, "against": against}
                print(json.dumps({**row, "ratio": None, "aim": None}), flush=True)
        return
    rounds = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as folder:
            rounds.append(measure_round(Path(folder)))
    delivery, idle = f"a delivery to {LISTENERS:,} listeners", f"{IDLE_LISTENERS:,} idle listeners"
    senders = f"a subscriber's message, {READ_MESSAGES:,} senders"
    for name, ours, unit, theirs, peer, aim in (
        (f"{delivery}, WebSocket", "websocket delivery", "µs CPU", "nats delivery", "NATS", 0.5),
        (f"{delivery}, SSE", "sse delivery", "µs CPU", "nats delivery", "NATS", 0.5),
        (idle, "websocket idle", "% of a core", "nats idle", "NATS", None),
        (f"memory of {idle}", "websocket memory", "KiB each", "nats memory", "NATS", None),
        (senders, "many", "µs CPU", "few", f"{FEW_SENDERS} senders", 1 / 1.5),
    ):
        their_cost, cost = median_round((each[theirs], each[ours]) for each in rounds)
        row = {"part": "crowd", "name": name, "value": cost, "unit": unit}
        row |= spread(each[ours] for each in rounds)
        ratio = their_cost / cost if cost else None
        against = f"{peer}: {their_cost:,.1f}"
        print(json.dumps({**row, "against": against, "ratio": ratio, "aim": aim}), flush=True)


if __name__ == "__main__":
    main()
