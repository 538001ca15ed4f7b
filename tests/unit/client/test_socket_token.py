"""A socket's token is renewed before it expires, in virtual time."""

import math
from types import SimpleNamespace

import pytest
import trio

from luxrelay.client.io import credentials as credentials_module
from luxrelay.client.io.credentials import ClientCredentials
from luxrelay.client.io.socket_token import SocketToken

from .virtual import VirtualRuntime, in_virtual_time

BAD = "refused"
RELAY_EPOCH_MS = 5_000_000
"""Decades from the client's clock."""


def fresh(life_s=10):
    """Return a token, which is the time of its expiry."""
    return str(trio.current_time() + life_s)


class Socket:
    """Takes any token but `BAD`, and has ended once its own has expired."""

    is_idle = False

    def __init__(self, token):
        self.token = self._known = token
        self.hello = self._terms()

    @property
    def ended(self):
        return trio.current_time() >= float(self._known)

    def _terms(self):
        times = {"time": trio.current_time(), "tokenExpiresAt": float(self._known)}
        return {name: RELAY_EPOCH_MS + int(1000 * at) for name, at in times.items()}

    async def exchange(self, frame, _body, _size_bytes):
        assert not self.ended
        status = 401 if frame["token"] == BAD else 200
        self._known = frame["token"] if status == 200 else self._known
        return SimpleNamespace(answer=SimpleNamespace(status=status), members=self._terms())


@pytest.fixture
def run(monkeypatch):
    """Return whether a socket lasts a minute, and the calls; ``later`` gets the last good token."""

    async def here(call, *values):  # virtual time does not wait for a thread
        return call(*values)

    monkeypatch.setattr(credentials_module, "in_background", here)

    async def minute(later, idle):
        calls = []

        async def callback():
            calls.append(trio.current_time())
            return await later(socket.token) if calls[1:] else fresh()

        credentials = ClientCredentials("127.0.0.1:1", callback, 30.0, token_in_clear=False)
        await credentials.renew_early(1.0)
        socket = Socket(credentials.renewed_token)
        socket.is_idle = idle
        token = SocketToken(socket, credentials, VirtualRuntime(0))
        for _ in range(600):
            await trio.sleep(0.1)
            assert credentials.renewed_token != BAD
        await token.aclose()
        return not socket.ended, len(calls)

    return lambda later, idle=False: in_virtual_time(lambda: minute(later, idle))


@pytest.mark.parametrize("trouble", ["none", "raises", "junk", "bad", "caches", "stalls"])
def test_tokens_of_ten_seconds_keep_one_socket(run, trouble):
    async def later(last):
        if trouble == "stalls":
            await trio.sleep(4)
        elif trouble != "none" and float(last) - trio.current_time() > 1:
            return {"junk": "<a page>", "bad": BAD, "caches": last}[trouble]  # or it raises
        return fresh()

    lasted, calls = run(later)
    assert lasted
    assert calls <= (13 if trouble == "none" else 30)


@pytest.mark.parametrize("trouble", ["caches", "stalls", "logout"])
def test_the_callback_is_left_alone_once_the_token_has_expired(run, trouble):
    async def later(last):
        await trio.sleep(math.inf if trouble == "stalls" else 0)
        return last if trouble == "caches" else None

    lasted, calls = run(later)
    assert not lasted
    assert calls <= 7


def test_the_token_of_an_unused_socket_may_expire(run):
    assert run(None, idle=True) == (False, 1)
