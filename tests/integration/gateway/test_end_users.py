"""An end user's token has an untrusted caller's limits, each user its own, and it expires."""

import json
import re
import socket
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import grpc
import pytest

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.proto import relay_node_pb2 as node_pb
from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeStub
from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.sync import RelaySyncClient

from . import conftest
from .conftest import PARENT, TOPIC, RunningGateway
from .end_users import BrowserSocket, Issuer

Maker = Callable[..., RunningGateway]
SUBSCRIBE = f"/v1/stream?namespace={PARENT.hex()}&after=latest"


@pytest.fixture
def issuer(tmp_path: Path) -> Issuer:
    return Issuer(tmp_path)


def status(stand: RunningGateway, token: str) -> int:
    return stand.fetch("/v1/namespaces", Authorization=f"Bearer {token}").status


@pytest.mark.slow
def test_expiry_ends_open_streams(
    stand_with: Maker, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On every transport; the same user's later token goes on."""
    clock, ahead_ms = conftest.now_ms, [0]
    monkeypatch.setattr(conftest, "now_ms", lambda: clock() + ahead_ms[0])
    monkeypatch.setattr("luxrelay.node.api.grpc.subscriptions.BEAT_S", 0.1)
    stand = stand_with(grpc_listen="127.0.0.1:0", **issuer.settings)
    short = issuer.token(seconds=600)
    bearer = f"Bearer {short}"
    url = f"http://{stand.address}/v1/events?topic={TOPIC}"
    request = urllib.request.Request(url, headers={"Authorization": bearer})
    with (
        closing(BrowserSocket(stand.address, issuer.token(seconds=3600), SUBSCRIBE)) as lasting,
        closing(BrowserSocket(stand.address, short, SUBSCRIBE)) as ending,
        urllib.request.urlopen(request, timeout=60) as events,  # noqa: S310  our own gateway
        grpc.insecure_channel(stand.grpc) as channel,
    ):
        frames = RelayNodeStub(channel).Subscribe(
            node_pb.SubscribeRequest(namespaces=[PARENT]),
            metadata=(("authorization", bearer),),
            timeout=60,
        )
        next(frames)
        assert ending.until("live")[-1]["type"] == lasting.until("live")[-1]["type"] == "live"

        ahead_ms[0] = 601_000

        closed = ending.until()[-1]
        assert (closed["code"], closed["reason"].partition(":")[0]) == (4401, "gateway.token")
        assert any(b"gateway.token" in line for line in events)
        with pytest.raises(grpc.RpcError) as caught:
            list(frames)
        assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
        refused = stand.fetch("/v1/limits", Authorization=bearer)
        assert (refused.status, refused.json["detail"]) == (401, "the JWT has expired")
        stand.store_line(1)
        assert lasting.until("message")[-1]["type"] == "message"


@pytest.mark.slow
def test_each_user_has_the_request_rate_of_an_address(stand_with: Maker, issuer: Issuer) -> None:
    """A new token does not renew it, and other users and the operator are not affected."""
    stand = stand_with(anonymous_requests_per_s=1, **issuer.settings)
    assert any(status(stand, issuer.token(jti=str(each))) == 429 for each in range(200))
    assert status(stand, issuer.token("bob")) == 200
    for token in (stand.token("read"), stand.token("read", topics=[TOPIC], requests_per_s=100)):
        assert {status(stand, token) for _ in range(10)} == {200}


@pytest.mark.slow
def test_the_calls_of_a_user_in_debt_wait(stand_with, issuer, monkeypatch):
    """Each step overdraws the budget, and the meter's clock moves only while somebody waits."""
    now, charge = [0.0], CpuAccount.charge

    async def waiting(account, cost_us):
        now[0] += 100
        await charge(account, cost_us)

    monkeypatch.setattr(CpuAccount, "charge", waiting)
    meter = SharedMeter(CostConfig(stranger_burst_us=1_000), clock=lambda: now[0])
    stand, alice = stand_with(meter, **issuer.settings), issuer.token()
    assert {status(stand, alice) for _ in range(5)} == {200}
    assert now[0]
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"x", conftest.now_ms())
    with RelayClient(stand.address, token=alice) as client:
        assert client.publish([message])[0].stored
    assert not meter.stats().refused


@pytest.mark.slow
def test_each_user_has_the_cpu_budget_of_an_address(stand_with: Maker, issuer: Issuer) -> None:
    """With the meter's clock stopped, one user runs out; neither its address nor others do."""
    meter = SharedMeter(CostConfig(stranger_burst_us=20_000), clock=lambda: 0.0)
    stand = stand_with(meter, grpc_listen="127.0.0.1:0", **issuer.settings)
    alice = issuer.token()
    assert any(status(stand, alice) == 429 for _ in range(20))
    with grpc.insecure_channel(stand.grpc) as channel, pytest.raises(grpc.RpcError) as caught:
        RelayNodeStub(channel).GetQuotas(
            node_pb.QuotasRequest(), metadata=(("authorization", f"Bearer {alice}"),), timeout=60
        )
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert {status(stand, issuer.token(f"user {each}")) for each in range(40)} == {200}
    assert stand.fetch("/v1/namespaces").status == 200


def test_only_the_operator_s_messages_skip_the_default_rates(
    stand_with: Maker, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`Batch.trusted` is what the validator's rates go by."""
    stand, trusted = stand_with(**issuer.settings), []
    check, signer = stand.validator.check, LaneSigner(SigningKey.generate(), PARENT)

    def noted(batch: Any, *more: Any, **named: Any) -> Any:
        trusted.append(batch.trusted)
        return check(batch, *more, **named)

    monkeypatch.setattr(stand.validator, "check", noted)
    for token in (stand.token("publish"), stand.token("publish", topics=[TOPIC]), issuer.token()):
        with RelayClient(stand.address, token=token) as client:
            assert client.publish([signer.sign(b"x", conftest.now_ms())])[0].stored
    assert trusted == [True, False, False]


def test_users_wait_for_replicas_as_one_caller(
    stand_with: Maker, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One caller has half of the requests that may wait, so the rest is left for the operator."""
    stand, owners, users = stand_with(**issuer.settings), [], []

    def busy(*arguments: Any, user: bytes) -> None:
        owners.append(arguments[-1])
        users.append(user)
        raise GatewayError("too many wait", code="gateway.busy")

    monkeypatch.setattr(stand.relay.parts.replicas, "open", busy)
    for token in (issuer.token("alice"), issuer.token("bob"), stand.token("publish")):
        headers = {"Authorization": f"Bearer {token}", "Content_Type": "application/json"}
        stand.fetch("/v1/messages?replicas=1", method="POST", body=b"{}", admin=False, **headers)
    assert owners[0] == owners[1] != owners[2]
    assert len(set(users)) == 3
    assert not users[2]


def test_a_user_has_few_streams_and_yields_them_to_the_operator(
    stand_with: Maker, issuer: Issuer
) -> None:
    stand = stand_with(user_subscribers_max=2, subscribers_max=3, **issuer.settings)
    with ExitStack() as stack:

        def opened(token: str) -> BrowserSocket:
            made = stack.enter_context(closing(BrowserSocket(stand.address, token, SUBSCRIBE)))
            assert made.status != 101 or made.until("live")
            return made

        alice = [opened(issuer.token(jti=str(each))) for each in range(3)]
        assert [each.status for each in alice] == [101, 101, 503]
        assert [opened(issuer.token(name)).status for name in ("bob", "carol")] == [101, 503]
        assert opened(stand.token("read")).status == 101
        assert alice[0].until()[-1]["code"] == 1013


def test_streams_that_open_together_keep_to_the_limit(stand_with: Maker, issuer: Issuer) -> None:
    """Each has passed the check before its handshake while none had a slot."""
    stand = stand_with(user_subscribers_max=2, **issuer.settings)
    host, _, port = stand.address.rpartition(":")
    request = (
        f"GET /v1/events?topic={TOPIC} HTTP/1.1\r\nHost: {host}\r\n"
        f"Authorization: Bearer {issuer.token()}\r\n\r\n"
    ).encode()
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_connection((host, port), 60)) for _ in range(20)
        ]
        for each in sockets:
            each.sendall(request)
        lines = [stack.enter_context(each.makefile("rb")) for each in sockets]
        ends = [
            next(x for x in each if re.search(rb'"subscribed"|"end"| 503 ', x)) for each in lines
        ]

    assert sum(b'"subscribed"' in line for line in ends) == 2


def test_slow_uploads_of_a_user_do_not_take_every_connection(
    stand_with: Maker, issuer: Issuer
) -> None:
    """They are evicted like those without a token, also behind a trusted proxy."""
    stand = stand_with(connections_max=4, trusted_proxies=("127.0.0.1",), **issuer.settings)
    host, _, port = stand.address.rpartition(":")
    head = (
        f"POST /v1/messages HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {issuer.token()}\r\n"
        "Content-Type: application/json\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"
    )
    with ExitStack() as stack:
        for _ in range(4):
            held = stack.enter_context(socket.create_connection((host, int(port)), 60))
            held.sendall(head.encode())
            assert held.recv(4096).startswith(b"HTTP/1.1 100")
        assert status(stand, issuer.token("bob")) == 200


@pytest.mark.slow
@pytest.mark.parametrize("users", [300, pytest.param(3000, marks=pytest.mark.long)])
def test_many_users_behind_one_proxy(stand_with: Maker, issuer: Issuer, users: int) -> None:
    """With default limits, more than an address or all anonymous callers may have."""
    stand = stand_with(
        SharedMeter(),
        anonymous_requests_per_s=100,
        trusted_proxies=("127.0.0.1",),
        ping_ms=600_000,  # these sockets answer no ping
        **issuer.settings,
    )
    with ExitStack() as stack:
        sockets = []
        for number in range(users):
            token = issuer.token(f"user {number}", seconds=3600)
            made = BrowserSocket(stand.address, token, SUBSCRIBE, X_Forwarded_For="192.0.2.1")
            sockets.append(stack.enter_context(closing(made)))
            assert made.status == 101
            assert made.until("live")[-1]["type"] == "live"
        stand.store_line(1)
        got = {json.dumps(each.until("message")[-1]) for each in sockets}
    assert [json.loads(each)["type"] for each in got] == ["message"]


@pytest.mark.parametrize("claim_chars", [10, 5_800])
def test_the_grpc_client_takes_a_jwt(stand_with, issuer, claim_chars):
    stand = stand_with(grpc_listen="127.0.0.1:0", **issuer.settings)
    token = issuer.token(note="x" * claim_chars)
    assert 200 < len(token) <= 8192

    with RelaySyncClient(stand.grpc, token=token) as client:
        assert all(client.get_head(PARENT).namespace_id == PARENT for _ in range(50))
