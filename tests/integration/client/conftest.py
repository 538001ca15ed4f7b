"""Relays with default limits, a gateway on a port that survives a restart, and a token."""

import math
import time
from collections.abc import Callable
from typing import Any

import pytest
from ports import held_port  # in tests/support

from luxrelay.bus import NamespaceId, SigningKey, topic_namespace
from luxrelay.client import Connection, LaneSigner, Query, connect
from luxrelay.client.core.lanes.courier import Courier
from luxrelay.client.io.http_relay import HttpRelay
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder

ROOM = "/chat/1/room"
PATIENCE_S = 120


def started(node: Any, /, **sections: dict[str, object]) -> Connection:
    """Start a node with these keys beside the defaults, and return the way to it."""
    gateway = {"listen": f"127.0.0.1:{held_port()}", "admin_listen": ""}
    node.sections |= {"limits": {}, "gateway": gateway}
    for name, values in sections.items():
        node.sections[name] |= values
    data = node.folder / "data"
    DataFolder(data).identity()
    token, _ = TokenFile(data, 10).new("app", ("read", "publish"), now_ms())
    return connect(node.start().gateway, token, connect_s=PATIENCE_S)


def evict(relay: Connection, lane: NamespaceId) -> None:
    """Fill the topic's quota from other lanes until a lane's messages have gone."""
    with relay.client() as client:
        for _ in range(500):
            if client.head(lane).floor_seq:
                return
            signer = LaneSigner(SigningKey.generate(), topic_namespace(ROOM))
            client.publish([signer.sign(signer.namespace_id * 500, now_ms())])
    pytest.fail("nothing was evicted")


def now_ms() -> int:
    """Return the wall clock."""
    return time.time_ns() // 1_000_000


def held(relay: Connection, lane: NamespaceId) -> list[bytes | None]:
    """Return the payloads of a lane, which has each sequence from 1 on once."""
    with relay.client() as client:
        found = list(client.messages(Query(namespace_id=lane)))
    assert [each.header.seq for each in found] == list(range(1, len(found) + 1))
    return [each.blob for each in found]


def numbered(count: int) -> list[bytes]:
    """Return so many payloads of one size."""
    return [b"n%04d" % n for n in range(count)]


@pytest.fixture(scope="module")
def relay(module_node: Any) -> Connection:
    """A relay that carries every topic."""
    return started(module_node, gossip={"carry": "open"}, gateway={"gap_wait_ms": 1})


@pytest.fixture
def node(new_node: Callable[[str], Any]) -> Any:
    """A node of the test's own, not started."""
    return new_node("relay")


@pytest.fixture
def topic(request: pytest.FixtureRequest) -> str:
    """A topic of the test's own."""
    return f"/test/1/{request.node.name}"


@pytest.fixture
def uncorrected_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients sign by their own clock, as at a relay that does not say its time."""
    monkeypatch.setattr("luxrelay.client.core.clock.RESOLUTION_MS", math.inf)


@pytest.fixture
def reviewed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each lane asks for its head first, so that every batch goes through ``submit``."""
    monkeypatch.setattr(Courier, "assume_new_lane", lambda _: False)


@pytest.fixture
def by_http(monkeypatch: pytest.MonkeyPatch) -> None:
    """Publishers post their messages, as behind a proxy that passes no WebSocket."""

    async def no_condition(*_: object) -> None:
        return None

    monkeypatch.setattr(MultiplexedRelay, "submit", HttpRelay.submit)
    monkeypatch.setattr(MultiplexedRelay, "submit_if_empty", no_condition)
