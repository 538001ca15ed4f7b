"""Peers of gRPC that vanish without a word: neither side waits for ever, no place is kept."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from typing import Any

import pytest
from hanging_ports import HEADERS, SETTINGS, Listener, Taking, h2_frame, opened

from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner
from luxrelay.errors import LuxRelayError, SyncUnreachableError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.following import SubscribeWanted
from luxrelay.sync.rpc.config import SyncServerConfig

from .conftest import PARENT, RunningGateway, now_ms

pytestmark = pytest.mark.slow
PING = bytes([0, 0, 8, 6, 0, 0, 0, 0, 0])
"""How a PING frame of HTTP/2 begins that is no answer to one."""
QUIET = SubscribeWanted(namespaces=[PARENT], after=None)


class Wire:
    """Carries bytes between a client and a port until it is cut; then it keeps both ends open."""

    def __init__(self, port: int) -> None:
        """Listen."""
        self._port = port
        self._cut = threading.Event()
        self.asked = 0
        """Pings of clients that were carried."""
        self.down_bytes_s = inf
        """What it carries towards clients in a second."""
        self._relays: list[socket.socket] = []
        self._door = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._door.getsockname()[1]}"
        self._taking = Taking(self._door, self._admit)

    def cut(self) -> None:
        """Carry nothing any more, and say nothing of it."""
        self._cut.set()

    def close(self) -> None:
        """The ends are closed."""
        self._taking.close()

    def _admit(self, client: socket.socket) -> None:
        relay = self._taking.keep(socket.create_connection(("127.0.0.1", self._port)))
        self._relays.append(relay)
        back = threading.Thread(target=self._carry, args=(relay, client), daemon=True)
        back.start()
        self._carry(client, relay)
        back.join()

    def _carry(self, source: socket.socket, target: socket.socket) -> None:
        tail = b""  # a ping may come in two parts
        with suppress(OSError):  # closed
            while data := source.recv(4_096):
                if self._cut.wait(0 if target in self._relays else len(data) / self.down_bytes_s):
                    return
                if target in self._relays:
                    self.asked += (tail + data).count(PING)
                    tail = (tail + data)[1 - len(PING) :]
                target.sendall(data)


@pytest.fixture
def over_wire(stand: RunningGateway) -> Iterator[Callable[..., tuple[Wire, RelaySyncServer]]]:
    """A maker of servers behind a wire; the keepalive of the server by keyword."""
    made: list[Any] = []

    def make(**changes: Any) -> tuple[Wire, RelaySyncServer]:
        server = RelaySyncServer(
            stand.store,
            SyncServerConfig(port=0, **changes),
            clock_ms=now_ms,
            followed=stand.sync_port_subscriptions(),
        )
        made.append(lambda: server.stop(0.0))
        wire = Wire(server.start())
        made.append(wire.close)
        return wire, server

    yield make
    for close in reversed(made):
        close()


@pytest.mark.parametrize(
    "config",
    [
        SyncClientConfig(keepalive_ms=100, keepalive_timeout_ms=1_000, silence_s=3_600),
        SyncClientConfig(keepalive_ms=100, keepalive_timeout_ms=300_000, silence_s=15),
    ],
    ids=["by ping", "by silence"],
)
@pytest.mark.long
def test_a_client_notices_a_relay_that_vanished(
    over_wire: Callable[..., tuple[Wire, RelaySyncServer]],
    eventually: Callable[..., Any],
    config: SyncClientConfig,
) -> None:
    """A subscription whose relay is silent behind a dead wire ends as unreachable."""
    wire, _ = over_wire(keepalive_ms=100)  # it takes as many questions as it asks itself
    ended: list[BaseException] = []

    with RelaySyncClient(wire.address, config=config) as client:
        events = client.subscribe(QUIET)
        next(events)  # it is live

        def wait() -> None:
            try:
                next(events)
            except SyncUnreachableError as error:
                ended.append(error)

        waiting = threading.Thread(target=wait, daemon=True)
        waiting.start()
        eventually(lambda: wire.asked > 3)  # it asks on although it has nothing to send
        wire.cut()

        eventually(lambda: ended, 100.0)  # with the default timeout a ping would take 120
        waiting.join(45)


def test_a_relay_notices_a_client_that_vanished(
    over_wire: Callable[..., tuple[Wire, RelaySyncServer]], eventually: Callable[..., Any]
) -> None:
    """The place of a subscriber behind a dead wire is given back."""
    wire, server = over_wire(keepalive_ms=100, keepalive_timeout_ms=2_000)

    with RelaySyncClient(wire.address) as client:
        events = client.subscribe(QUIET)
        next(events)
        assert server.stats().active == 1
        wire.cut()

        eventually(lambda: server.stats().active == 0, 25.0)


@pytest.mark.long
def test_a_page_that_keeps_coming_outlasts_the_answer_to_a_ping(
    stand: RunningGateway, over_wire: Callable[..., tuple[Wire, RelaySyncServer]]
) -> None:
    """The answer stands behind the page for three times the keepalive timeout."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    messages = [signer.sign(bytes([number]) * 10_000, now_ms()) for number in range(30)]
    stand.publish(messages)
    wire, _ = over_wire()
    wire.down_bytes_s = 100_000

    with RelaySyncClient(
        wire.address, config=SyncClientConfig(keepalive_timeout_ms=1_000)
    ) as client:
        page = client.sync_page(signer.namespace_id)

    assert wire.asked
    assert len(page.messages) == len(messages)


@pytest.mark.long
def test_a_ping_without_an_answer_does_not_hold_back_the_next() -> None:
    """A keepalive ping is answered with data alone, and gRPC's ping on that data goes out.

    gRPC has one ping of each of these kinds under way, so two is as far as `PINGS_IN_FLIGHT` shows.
    """
    heard = bytearray()
    part = h2_frame(0, b"\x00" + (65_536).to_bytes(4, "big") + bytes(100), stream=1)
    reset = h2_frame(3, (2).to_bytes(4, "big"), stream=1)
    answers = [HEADERS + part, reset]  # to the first ping and to the second

    def says(data: bytes) -> bytes:
        if not data:
            return SETTINGS + h2_frame(4, flags=1)
        before = heard.count(PING)
        heard.extend(data)
        return b"".join(answers[before : heard.count(PING)])

    config = SyncClientConfig(keepalive_ms=100, keepalive_timeout_ms=2_000)
    with (
        opened(lambda: Listener(says)) as port,
        RelaySyncClient(port.address, config=config) as client,
        pytest.raises(LuxRelayError, match="RST_STREAM"),
    ):
        next(client.subscribe(QUIET))

    assert heard.count(PING) == 2
