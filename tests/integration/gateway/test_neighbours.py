"""Clients at one address do not pay for each other, and a refusal names its limit on both sides.

The meter's clock stands still, so that no budget is refilled by time.
"""

import http.client
import json
import socket
from contextlib import ExitStack, closing, contextmanager
from itertools import islice

import pytest
import trio
from plain_stream import Subscribe, subscribe

from luxrelay.base.limits.cost import CostConfig, Payer
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.bus import SigningKey
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.client import AsyncRelayClient, LaneSigner, Live, Message, RelayClient, Retry
from luxrelay.errors import ClientRefusedError, MessagingError
from luxrelay.node.api.http.server import DELAYED_PER_ADDRESS_MAX
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.following import Followed, FollowedLive, SubscribeWanted

from .conftest import PARENT, TOPIC, now_ms

ADDRESS = Payer.at("127.0.0.1")
ONCE = Retry(attempts_max=1)


@pytest.fixture
def meter():
    """A meter whose clock stands still."""
    # At this pace prices outweigh what threads are measured to spend, however slow they are.
    return SharedMeter(CostConfig(known_us_per_s=1e9), lambda: 0.0, pace=lambda: 16.0)


@pytest.fixture
def logged(caplog):
    """Return the fields of the relay's lines about refusals."""
    return lambda: [
        each.fields for each in caplog.records if each.getMessage() == "a client was refused"
    ]


@contextmanager
def websocket(stand, token=""):
    """Yield the live messages of a WebSocket."""
    client = RelayClient(stand.address, token=token, timeout_s=60)
    with client, closing(subscribe(client, Subscribe(namespaces=[PARENT]), retry=ONCE)) as events:
        next(each for each in events if isinstance(each, Live))
        yield (each for each in events if isinstance(each, Message))


@contextmanager
def event_stream(stand):
    """Yield the live messages of an event stream."""
    with closing(http.client.HTTPConnection(stand.address, timeout=60)) as line:
        line.request("GET", f"/v1/events?topic={TOPIC}")
        events = (json.loads(each) for each in line.getresponse())
        next(each for each in events if each["type"] == "live")
        yield (each for each in events if each["type"] == "message")


@contextmanager
def grpc_stream(stand):
    """Yield the live messages of a gRPC subscription."""
    wanted = SubscribeWanted(namespaces=[PARENT])
    with RelaySyncClient(stand.grpc) as client, closing(client.subscribe(wanted)) as events:
        next(each for each in events if isinstance(each, FollowedLive))
        yield (each for each in events if isinstance(each, Followed))


@pytest.mark.parametrize("follow", [websocket, event_stream, grpc_stream])
def test_a_subscriber_without_a_token_keeps_up_while_its_address_owes(stand_with, meter, follow):
    """New messages pay for their own delivery."""
    stand = stand_with(meter, grpc_listen="127.0.0.1:0")
    signer = LaneSigner(SigningKey.generate(), PARENT)
    with follow(stand) as messages:
        meter.settle(ADDRESS, 1e9)
        for _ in range(4):
            stand.publish([signer.sign(bytes(4_000), now_ms()) for _ in range(50)])
            assert len(list(islice(messages, 50))) == 50


def connect(stand):
    """Return a connection to the gateway."""
    host, _, port = stand.address.rpartition(":")
    return socket.create_connection((host, int(port)), 60)


def test_connections_with_a_token_cost_their_address_nothing(stand_with, meter):
    """Neither the connection nor the reads before the token was seen."""
    stand = stand_with(meter, accepts_per_s=10_000)
    token = stand.token("read")
    for _ in range(20):
        request = f"GET /v1/status HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n"
        assert stand.raw(request.encode()).startswith(b"HTTP/1.1 200")
    assert meter.stats().strangers_us == pytest.approx(0)


def test_an_address_in_debt_keeps_out_no_token_and_the_others_hear_why(
    stand_with, meter, logged, monkeypatch, eventually
):
    """Beyond the connections that may wait, only a valid token gets in."""
    monkeypatch.setattr("luxrelay.node.api.http.server.HELD_S", 600.0)
    stand = stand_with(meter, accepts_per_s=10_000)
    token = stand.token("read")
    meter.settle(ADDRESS, 1e9)

    with ExitStack() as stack:

        def answer(header):
            def ask():  # on the gateway's loop, so that the request is there when it accepts
                client = stack.enter_context(connect(stand))
                client.sendall(
                    f"GET /v1/status HTTP/1.1\r\nHost: 127.0.0.1\r\n{header}\r\n".encode()
                )
                return client

            response = http.client.HTTPResponse(stand.on_loop(ask))
            response.begin()
            return response.status, json.loads(response.read())

        for _ in range(DELAYED_PER_ADDRESS_MAX + 1):
            stack.enter_context(connect(stand))
        eventually(logged)

        assert answer(f"Authorization: Bearer {token}\r\n")[0] == 200
        for header in ("", f"Authorization: Bearer {token[:-4]}AAAA\r\n"):
            status, problem = answer(header)
            assert (status, problem["where"]) == (429, "sync.stranger_ms_per_s")
    assert [each["where"] for each in logged()] == ["sync.stranger_ms_per_s"]


@pytest.mark.parametrize("limit", ["connections_max", "subscribers_max"])
def test_a_full_gateway_names_its_limit_and_a_token_takes_an_anonymous_place(
    stand_with, logged, limit
):
    """The limit is logged once, however many meet it."""
    stand = stand_with(**{limit: 2})
    token = stand.token("read")
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(websocket(stand))
        with pytest.raises(ClientRefusedError, match=f"gateway.{limit}"):
            stack.enter_context(websocket(stand))
        holders = [stack.enter_context(websocket(stand, token)) for _ in range(2)]
        with pytest.raises(ClientRefusedError, match=f"gateway.{limit}"):
            stack.enter_context(websocket(stand, token))
        stand.store_line(1)
        assert all(next(each) for each in holders)
    assert [(each["where"], each["client"]) for each in logged()] == [
        (f"gateway.{limit}", "127.0.0.1")
    ]


def test_only_subscriptions_without_a_token_fill_an_address(stand_with, logged):
    """Those with one leave room for a publisher beside them."""
    stand = stand_with(connections_per_address_max=2)
    token = stand.token("read")
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(websocket(stand))
        with pytest.raises(ClientRefusedError, match=r"gateway\.connections_per_address_max"):
            stack.enter_context(websocket(stand))
        holders = [stack.enter_context(websocket(stand, token)) for _ in range(5)]
        with stand.client("publish") as client:
            client.publish([LaneSigner(SigningKey.generate(), PARENT).sign(b"x", now_ms())])
        assert all(next(each) for each in holders)
    assert [each["where"] for each in logged()] == ["gateway.connections_per_address_max"]


def test_a_rate_is_named_on_both_sides(stand_with, logged):
    """By its key in the configuration."""
    stand = stand_with(publish_bytes_per_s=100)
    message = LaneSigner(SigningKey.generate(), PARENT).sign(bytes(1_000), now_ms())
    with (
        stand.client("publish") as client,
        pytest.raises(ClientRefusedError, match=r"gateway\.publish_bytes_per_s"),
    ):
        client.publish([message])
    assert [each["where"] for each in logged()] == ["gateway.publish_bytes_per_s"]


@pytest.mark.slow
def test_a_revoked_token_is_named_on_both_sides(stand_with, logged):
    """The layer below a channel passes the reason on."""
    stand = stand_with()
    token = stand.token("read")
    (entry,) = stand.tokens.list()

    async def follow():
        async with AsyncRelayClient(stand.address, token=token) as client:
            layer = RemoteMessaging(client, SigningKey.generate())
            async with layer.subscribe(TOPIC) as arriving:
                stand.tokens.revoke(entry.id)
                with pytest.raises(MessagingError, match="revoked"):
                    await anext(arriving)

    trio.run(follow)
    assert logged()[0]["where"] == f"token {entry.id}"
    assert "revoked" in logged()[0]["why"]
