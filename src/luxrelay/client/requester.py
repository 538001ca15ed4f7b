"""`request`, `Requester` and `AsyncRequester`: publish a request and wait for its reply.

Source: docs/how-to/request-and-reply.md.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path

import anyio

from luxrelay.bus import FeePayer, SigningKey, TFHECiphertext, sender_address
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client._arguments import as_bytes, expect
from luxrelay.client._blocking.form import BlockingForm
from luxrelay.client._blocking.loop_thread import LoopThread
from luxrelay.client._core.envelope import with_attributes
from luxrelay.client._core.lanes.lane import PublishLane
from luxrelay.client._core.requests.caller import (
    TIMEOUT_S,
    ServiceCaller,
    checked_timeout,
    timed_out,
)
from luxrelay.client._core.requests.envelopes import Reply
from luxrelay.client._core.senders import addresses
from luxrelay.client._core.topics import namespace_of
from luxrelay.client.connection import Connection, connect
from luxrelay.client.publisher import PublisherConfig, _sender
from luxrelay.client.running import AsyncForm


class AsyncRequester(AsyncForm):
    """Sends requests to a topic on asyncio or trio; open it with ``async with``.

    Any number of tasks may call `request` at once.

    Args:
        topic: Content topic of the service, such as ``/prices/1/quote``.
        key: The caller's key, or the path of its file, which is created if missing. None generates
            a new key.
        relay: The result of `connect`; by default ``connect()``.
        responders: The addresses whose replies count, as bytes or hex digits. By default anyone
            who may publish to the reply topic can answer.
        reply_topic: Where the responders answer; by default ``TOPIC/replies``.
        fee: Pays for each request.

    Raises:
        ClientUnreachableError: the relay cannot be reached on opening.
        ClientRefusedError: the relay does not carry the reply topic, or refuses the token.
    """

    _ends_unreferenced = True

    def __init__(
        self,
        topic: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        responders: Iterable[bytes | str] | None = None,
        reply_topic: str | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        parent = namespace_of(topic)
        super().__init__(topic, relay)
        self.topic = topic
        """The content topic."""
        self._responders = addresses(responders, "responders")
        config = PublisherConfig(wait_s=math.inf)  # each call has its own deadline
        sender = _sender(key, config, fee=fee)
        self._key, self._lane = sender.key, PublishLane(self._core, sender, topic, parent)
        self._caller = ServiceCaller(
            self._core,
            topic,
            lambda _: self._lane,
            address=sender_address(self._key.public_field),
            responders=self._responders,
            reply_topic=reply_topic,
        )

    async def request(
        self,
        payload: bytes | str,
        timeout_s: float = TIMEOUT_S,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Reply:
        """Publish a request and return the first reply to it.

        Args:
            payload: Up to 2 MiB less 64 bytes; text is encoded as UTF-8.
            timeout_s: Seconds to wait. A responder drops a request that reaches it later.
            ciphertext: Content for a TFHE sidecar of the request.
            attributes: As for `AsyncClient.publish`. The reply can have attributes only if they are
                given here, even empty.

        Raises:
            RequestTimeoutError: no reply came in time; the request may have been handled.
            RequestFailedError: the responder answered with a failure.
            PublishError: the relay refused the request.
        """
        self._require_open()
        body = with_attributes(as_bytes(payload), attributes)
        return await self._caller.request(body, checked_timeout(timeout_s), timeout_s, ciphertext)

    async def _open(self) -> None:
        self._stack.push_async_callback(self._lane.stop)
        self._stack.push_async_callback(self._caller.stop)
        await self._core.open([self.topic])
        await self._caller.open()
        await self._lane.open()

    async def _close(self, error: BaseException | None) -> None:
        """Do not flush: nobody waits for the replies to what is still queued."""


class Requester(BlockingForm[AsyncRequester]):
    """The blocking form of `AsyncRequester`, with the same arguments, methods and errors.

    The constructor opens it, and any number of threads may call it at once. In a forked child it
    reopens on first use.
    """

    def __init__(
        self,
        topic: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        responders: Iterable[bytes | str] | None = None,
        reply_topic: str | None = None,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        make = partial(AsyncRequester, topic, reply_topic=reply_topic, fee=fee)
        inner = make(key, relay=relay, responders=responders)
        super().__init__(inner)
        self._again = partial(
            make,
            None if key is None else inner._key,  # noqa: SLF001
            relay=inner._relay,  # noqa: SLF001
            responders=inner._responders or None,  # noqa: SLF001
        )

    def _reopen(self) -> None:
        self._run(self._again(), forked=True)

    def request(
        self,
        payload: bytes | str,
        timeout_s: float = TIMEOUT_S,
        *,
        ciphertext: TFHECiphertext | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Reply:
        """Return the reply to a request; see `AsyncRequester.request`."""
        call = partial(self._inner.request, ciphertext=ciphertext, attributes=attributes)
        return self._call(call, payload, timeout_s, publish_s=checked_timeout(timeout_s))


async def request_async(
    topic: str,
    payload: bytes | str,
    timeout_s: float = TIMEOUT_S,
    *,
    key: SigningKey | Path | str | None = None,
    relay: Connection | None = None,
    responders: Iterable[bytes | str] | None = None,
    reply_topic: str | None = None,
    attributes: Mapping[str, str] | None = None,
) -> Reply:
    """Open an `AsyncRequester` for one request, with its arguments and errors.

    ``timeout_s`` includes connecting.
    """
    blob = with_attributes(as_bytes(payload), attributes)
    deadline = anyio.current_time() + checked_timeout(timeout_s)
    relay = relay or connect()
    expect(relay, Connection, "relay", "give relay=connect(url, token)")
    # Half, so that an absent relay is reported as such and not as a timeout.
    relay = replace(relay, connect_s=min(relay.connect_s, timeout_s / 2))
    spare = _spare_keys(os.getpid(), relay.urls) if key is None else deque()
    with suppress(IndexError):
        key = spare.pop()
    requester = AsyncRequester(
        topic, key, relay=relay, responders=responders, reply_topic=reply_topic
    )
    async with AsyncExitStack() as stack:
        with anyio.CancelScope(deadline=deadline) as opening:
            await stack.enter_async_context(requester)
        if opening.cancelled_caught:
            raise timed_out(topic, timeout_s, stored=False)
        try:
            return await requester._caller.request(blob, deadline - anyio.current_time(), timeout_s)  # noqa: SLF001
        finally:
            if requester._lane.stats.stored:  # noqa: SLF001  or its next sequence is in doubt
                spare.append(requester._key)  # noqa: SLF001


def request(
    topic: str,
    payload: bytes | str,
    timeout_s: float = TIMEOUT_S,
    *,
    key: SigningKey | Path | str | None = None,
    relay: Connection | None = None,
    responders: Iterable[bytes | str] | None = None,
    reply_topic: str | None = None,
    attributes: Mapping[str, str] | None = None,
) -> Reply:
    """Return the reply to one request; see `AsyncRequester` for arguments and errors.

    Each call connects, within ``timeout_s``. For many requests keep a `Requester` open.
    """
    call = partial(request_async, key=key, responders=responders, reply_topic=reply_topic)
    thread = LoopThread()
    try:
        return thread.call(
            lambda: call(topic, payload, timeout_s, relay=relay, attributes=attributes)
        )
    finally:
        thread.stop()


@lru_cache(maxsize=64)
def _spare_keys(pid: int, urls: tuple[str, ...]) -> deque[SigningKey]:
    """Return the generated keys that no call is using; a key for each would cost a lane each."""
    del pid, urls  # a key must not sign in two processes, or at relays that differ in its head
    return deque(maxlen=64)
