"""The Python clients get their token from a callback, and a new one when it is refused."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from luxrelay.bus import SigningKey
from luxrelay.client import AsyncRelayClient, Client, RelayClient, connect
from luxrelay.client.io.credentials import _Calls
from luxrelay.errors import ClientArgumentError, ClientRefusedError, ClientUnreachableError

from . import conftest
from .conftest import GENEROUS, PARENT, RunningGateway
from .end_users import Issuer

UNNAMED = "/chat/1/café, late"


class Backend:
    """Issues tokens for a prefix, and lets the gateway's clock pass their expiry."""

    def __init__(self, folder: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls = self._ahead_s = 0
        self.life_s = 600
        self._issuer, clock = Issuer(folder), conftest.now_ms
        self.stopped_ms = 0
        monkeypatch.setattr(
            conftest, "now_ms", lambda: (self.stopped_ms or clock()) + 1000 * self._ahead_s
        )
        config = replace(GENEROUS, anonymous="nobody", **self._issuer.settings)
        self.stand = RunningGateway(folder, config, unnamed=[UNNAMED])
        # Messages keep the real clock, which their senders have.
        self.stand.validator._clock_ms = clock

    def token(self) -> str:
        self.calls += 1
        seconds = self._ahead_s + self.life_s
        return self._issuer.token(seconds=seconds, topics=[], topic_prefixes=["/chat/"])

    async def token_async(self) -> str:
        await anyio.lowlevel.checkpoint()
        return self.token()

    def expire(self) -> None:
        self._ahead_s += 601


@pytest.fixture
def backend(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Backend]:
    made = Backend(tmp_path, monkeypatch)
    yield made
    made.stand.stop()


@pytest.mark.slow
def test_publisher_and_subscriber_go_on_after_expiry(backend: Backend, eventually: Any) -> None:
    """Nothing is lost or repeated, and the two share each call of the callback."""
    relay = connect(backend.stand.address, backend.token)
    with (
        Client(relay) as client,
        client.subscribe(UNNAMED) as subscriber,
        Client(relay, key=SigningKey.generate()) as publisher,
    ):
        messages = iter(subscriber)
        publisher.publish(UNNAMED, b"before")
        assert (next(messages).payload, backend.calls) == (b"before", 1)

        streams = backend.stand.service.stats().streams
        backend.expire()
        eventually(lambda: streams.subscriptions == 2)
        publisher.publish(UNNAMED, b"after")
        publisher.publish(UNNAMED, b"last")
        assert [each.payload for each in islice(messages, 2)] == [b"after", b"last"]
    assert backend.calls == 2


@pytest.mark.slow
def test_a_token_is_renewed_in_place(backend: Backend, eventually: Any) -> None:
    def token() -> str:
        if backend.calls == 1:  # after the first token, the issuer gives longer ones
            backend.life_s = 3600
        return backend.token()

    backend.life_s = 6
    backend.stopped_ms = conftest.now_ms()  # the renewal cannot come too late
    with Client(backend.stand.address, token=token) as client:
        subscription = client.subscribe(UNNAMED)
        eventually(lambda: backend.calls == 2)
        client.publish(UNNAMED, b"before")
        backend.expire()
        assert subscription.receive(60).payload == b"before"
        assert subscription.receive(1.5) is None  # the relay has checked its tokens meanwhile
    assert (backend.calls, backend.stand.service.stats().streams.subscriptions) == (2, 1)


def test_a_call_is_repeated_once_with_a_new_token(backend: Backend) -> None:
    """After expiry or a refusal of its scope, and not again if the new token is refused too."""
    with RelayClient(backend.stand.address, token=backend.token) as client:
        assert backend.calls == 0
        client.gaps(PARENT)
        backend.expire()
        client.gaps(PARENT)
        assert backend.calls == 2
        with pytest.raises(ClientRefusedError, match=r"gateway\.scope"):
            client.described("/v1/status")
    assert backend.calls == 3

    wrong = iter(["a.b.c", "d.e.f", "never asked for"])
    with RelayClient(backend.stand.address, token=wrong.__next__) as client:
        for _ in range(2):
            with pytest.raises(ClientRefusedError, match="malformed"):
                client.gaps(PARENT)
    assert list(wrong) == ["never asked for"]


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_an_async_callback(backend: Backend, library: str) -> None:
    """It has the client's timeout."""

    async def calls() -> None:
        async with AsyncRelayClient(backend.stand.address, token=backend.token_async) as client:
            await client.gaps(PARENT)
            backend.expire()
            await client.gaps(PARENT)
        hanging: Any = anyio.sleep_forever
        with pytest.raises(ClientUnreachableError, match="no token within"):
            await AsyncRelayClient(backend.stand.address, token=hanging, timeout_s=0.05).gaps(
                PARENT
            )

    anyio.run(calls, backend=library)
    assert backend.calls == 2


def test_a_callback_that_fails_or_is_misused(backend: Backend) -> None:
    """An exception counts as an outage and None as a logout; the rest are mistakes."""

    def down() -> str:
        raise ConnectionError

    cases: list[tuple[Any, type[Exception], str]] = [
        (down, ClientUnreachableError, "callback failed: ConnectionError"),
        (lambda: None, ClientRefusedError, "logged out"),
        (lambda: 7, ClientArgumentError, "returned no token"),
        (lambda: "a\r\nHost: b", ClientArgumentError, "returned no token"),
        (backend.token_async, ClientArgumentError, "cannot await"),
    ]
    for callback, kind, why in cases:
        with pytest.raises(kind, match=why):
            RelayClient(backend.stand.address, token=callback).gaps(PARENT)
    with pytest.raises(ClientArgumentError, match="unencrypted"):
        connect("relay.example.org:9643", backend.token)


def test_the_pause_after_hung_calls_stays_short_for_most_of_a_day():
    pauses = [_Calls(hung).hung_after_s for hung in range(270)]
    assert (pauses[:2], max(pauses[:250])) == ([20, 40], 300)
    assert sum(pauses) > 30 * 86_400  # so a month costs no more threads than these


def test_a_function_that_hangs_is_named_and_called_again(backend, monkeypatch, caplog):
    monkeypatch.setattr("luxrelay.client.io.credentials._HUNG_S", 0.2)
    calls, released, returned = [], threading.Event(), threading.Event()

    def fetch_token():
        calls.append(None)
        if len(calls) > 1:
            return backend.token()
        released.wait(60)
        returned.set()
        return "outdated"

    async def requests():
        async with AsyncRelayClient(backend.stand.address, token=fetch_token) as client:
            with anyio.move_on_after(0.1):
                await client.gaps(PARENT)
            await client.gaps(PARENT)
            released.set()
            returned.wait(60)
            await anyio.sleep(0.1)
            await client.gaps(PARENT)

    anyio.run(requests)
    assert len(calls) == 2
    assert "fetch_token has not returned for" in caplog.text
