"""A request that has been admitted outlasts its token's expiry, but not its revocation."""

import socket

import pytest

from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.errors import ClientRefusedError
from luxrelay.node.core.access.revocations import user_id
from luxrelay.node.core.limits.cpu_account import CpuAccount

from . import conftest
from .conftest import PARENT, TOPIC, now_ms
from .end_users import Issuer

pytestmark = pytest.mark.slow


@pytest.fixture(params=["JWT expired", "token expired", "user revoked", "token revoked", "new key"])
def ending(request, stand_with, tmp_path, monkeypatch):
    """Return a relay, a token, a call that ends the token, and whether that is by expiry."""
    how, ahead_ms, issuer = request.param, [0], Issuer(tmp_path)
    monkeypatch.setattr(conftest, "now_ms", lambda: now_ms() + ahead_ms[0])
    monkeypatch.setattr("luxrelay.node.core.access.jwt_key_file.RELOAD_S", 0)
    stand, token = stand_with(**issuer.settings), issuer.token(seconds=60)
    if how.startswith("token"):
        made_ms = now_ms() + 60_000 - 86_400_000
        token, _ = stand.tokens.new("bob", ["read", "publish"], made_ms, days=1, topics=[TOPIC])

    def end():
        if how == "user revoked":
            stand.relay.parts.revocations.revoke(user_id("alice"), now_ms(), 0, 60_000)
        elif how == "token revoked":
            stand.tokens.revoke(token.split("_")[1])
            stand.token("read")  # makes the relay read the file at once
        elif how == "new key":
            Issuer(tmp_path)
        else:
            ahead_ms[0] = 61_000

    yield stand, token, end, how.endswith("expired")
    assert stand.fetch("/v1/limits", Authorization=f"Bearer {token}").status == 401


@pytest.mark.parametrize("options", [{}, {"replicas": 1}])
def test_while_a_publish_waits_for_the_cpu_budget(ending, monkeypatch, options):
    stand, token, end, expired = ending

    async def pay_off(_account):
        end()

    monkeypatch.setattr(CpuAccount, "pay_off", pay_off)
    dated = now_ms() + (61_000 if expired else 0)
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"x", dated)
    with RelayClient(stand.address, token=token) as client:
        if expired:
            client.publish([message], **options)
        else:
            with pytest.raises(ClientRefusedError, match="revoked"):
                client.publish([message], **options)
    assert bool(stand.fetch(f"/v1/messages?from_ms={dated - 1000}").json["messages"]) == expired


def test_before_the_body_arrives(ending):
    stand, token, end, expired = ending
    host, _, port = stand.address.rpartition(":")
    head = (
        f"POST /v1/messages HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n"
        "Content-Type: application/json\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"
    )
    with socket.create_connection((host, int(port)), 60) as held:
        held.sendall(head.encode())
        assert held.recv(4096).startswith(b"HTTP/1.1 100")
        end()
        held.sendall(b"{}")  # 400 shows that the route has read it
        assert held.recv(4096).startswith(b"HTTP/1.1 400" if expired else b"HTTP/1.1 401")
