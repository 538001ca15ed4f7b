"""`ServiceCaller`: publishes the requests to one service, and pairs the replies with them.

It subscribes to the reply topic before it sends anything, with a filter for its own address, so the
relay sends it no other caller's replies. A random id pairs a reply with its call.

Source: docs/how-to/request-and-reply.md.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from luxrelay.base.parsing.text import clean
from luxrelay.bus.encryption.keyring import TopicSecrets
from luxrelay.bus.encryption.keys import key_id, new_secret, public_key_of
from luxrelay.bus.encryption.records import RecordDecryptor
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.sidecar import TFHECiphertext
from luxrelay.client.core.activity import Activity, not_open
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.lane import PublishLane
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.ports import Flag, ReadRelay
from luxrelay.client.core.requests.envelopes import (
    ID_BYTES,
    Reply,
    decode_reply,
    encode_request,
    unwrapped,
)
from luxrelay.client.core.requests.reply_topic import ReplyTopic
from luxrelay.client.core.topics import namespace_of
from luxrelay.errors import ClientArgumentError, RequestFailedError, RequestTimeoutError

TIMEOUT_S: Final = 10.0
"""Seconds that a caller waits by default."""
_TIMEOUT_S_MAX: Final = 86_400
_ADVICE_S: Final = 10.0
"""The pause between two requests to the relay about why replies are late."""
_REASON_CHARS_SHOWN: Final = 400
_CALLERS_MAX: Final = 128
"""Half of the streams that a relay allows an end user by default."""


@dataclass(slots=True)
class _Pending:
    ended: Flag
    reply: Reply | None = None
    ok: bool = False


class ServiceCaller(Activity):
    """The calling side of one service; any number of tasks may call `request` at once.

    Args:
        core: The client.
        topic: The service's topic.
        lane: Returns the lane of a topic.
        address: The address of the lane's signing key.
        responders: The addresses whose replies count; empty for all.
        reply_topic: None for the default.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topic: str,
        lane: Callable[[str], PublishLane],
        *,
        address: bytes,
        responders: Sequence[bytes],
        reply_topic: str | None,
    ) -> None:
        super().__init__(core)
        self._core, self._topic, self._lane = core, topic, lane
        self._address, self._responders = address, responders
        self._replies = ReplyTopic(core, topic, reply_topic)
        self._pending: dict[str, _Pending] = {}
        self._listening = False
        self._advice, self._advised_at = "", -math.inf
        self.calls = 0
        """The number of requests in progress."""
        self._watch = core.owners.get(namespace_of(topic))
        self._reply_key = b""
        self._decryptor: RecordDecryptor | None = None
        """Both are made at the first request to an encrypted topic."""

    async def open(self) -> None:
        """Return once no reply can be missed; the subscription goes on if this is cancelled."""
        if not self._tasks and self.failure is None:
            self._spawn(self._listen)
        while not self._listening or self.failure is not None or self.closed:
            if self.closed:
                raise not_open(self._topic)
            await self._change()

    async def request(
        self,
        payload: bytes,
        timeout_s: float,
        ciphertext: TFHECiphertext | None = None,
    ) -> Reply:
        """Return the first reply within ``timeout_s``.

        ``payload`` includes the request's envelope, if it has one.
        """
        request_id, stored = self._runtime.token_hex(ID_BYTES), False
        until = self._runtime.now() + timeout_s
        pending = self._pending[request_id] = _Pending(self._runtime.flag())
        self.calls += 1
        try:
            with self._runtime.timeout(timeout_s):
                await self._core.open([self._topic])
                # By the relay's time, which a responder uses too: their own clocks may differ.
                left_ms = math.ceil(1000 * (until - self._runtime.now()))
                deadline_ms = self._core.relay_time_ms() + left_ms
                await self.open()
                if self._watch is not None and self._decryptor is None:
                    await self._core.first(partial(self._expect_encryption, self._watch))
                message = encode_request(request_id, deadline_ms, self._reply_key + payload)
                await self._lane(self._topic).publish(message, ciphertext, wait_s=math.inf)
                stored = True
                # Before the deadline, so that the question does not prolong the call.
                if not await pending.ended.wait(max(0.0, until - self._runtime.now()) / 2):
                    self._ask_advice()
                    await pending.ended.wait()
        finally:
            self.calls -= 1
            del self._pending[request_id]
        if (reply := pending.reply) is None:
            if self.failure is not None or self.closed:
                raise self.failure or not_open(self._topic)
            raise _timed_out(self._topic, timeout_s, stored=stored, hint=self._advice)
        if payload.startswith(MARKER):
            reply = unwrapped(reply)
        if not pending.ok:
            what = f"the responder reports a failure: {clean(reply.text, _REASON_CHARS_SHOWN)}"
            error = RequestFailedError(what, where=self._topic)
            error.reason, error.responder = reply.text, reply.header.sender_address
            raise error
        return reply

    async def _expect_encryption(self, watch: PolicyWatch) -> None:
        """Make the key for replies, if the service's topic is encrypted."""
        if await watch.keyring_for_sending() and self._decryptor is None:
            secret = new_secret()
            self._reply_key = public_key_of(secret)
            own = TopicSecrets(watch.policy.topic, {key_id(self._reply_key): secret})
            self._decryptor = RecordDecryptor(own)

    def _ask_advice(self) -> None:
        async def ask() -> None:
            self._advice = await self._replies.advice()

        if (now := self._runtime.now()) - self._advised_at >= _ADVICE_S:
            self._advised_at = now
            self._spawn(ask)

    async def _listen(self) -> None:
        try:
            replies = await self._replies.open(self._address, self._responders)
            self._listening = True
            self._changes.notify()
            async with aclosing(replies):
                async for message in replies:
                    if message is not None and message.payload is not None:
                        self._settle(decode_reply(message.header, message.payload, self._address))
        finally:
            for pending in self._pending.values():
                pending.ended.set()

    def _settle(self, decoded: tuple[str, Reply, bool] | None) -> None:
        if decoded is None:
            return
        request_id, reply, ok = decoded
        pending = self._pending.get(request_id)
        if pending is None or pending.reply is not None:
            return
        if self._decryptor is not None:
            opened = self._decryptor.decrypt(reply.header.sender_address, ([reply.payload], None))
            if opened.failures:  # anybody can see the request's id, but only a reader this key
                return
            reply = replace(reply, payload=opened.payloads[0])
        pending.reply, pending.ok = reply, ok
        pending.ended.set()


class Callers:
    """The callers of one client; each has a stream, so idle ones are stopped beyond a limit."""

    def __init__(
        self, core: ClientCore[ReadRelay], lane: Callable[[str], PublishLane], address: bytes
    ) -> None:
        self._core, self._lane, self._address = core, lane, address
        self._callers: dict[tuple[str, str | None, tuple[bytes, ...]], ServiceCaller] = {}
        """The one used last is last."""

    async def request(
        self,
        topic: str,
        payload: bytes,
        timeout_s: float,
        responders: Sequence[bytes],
        reply_topic: str | None,
        *,
        ciphertext: TFHECiphertext | None = None,
    ) -> Reply:
        """Return the first reply."""
        idle = (name for name, each in self._callers.items() if not each.calls)
        if len(self._callers) > _CALLERS_MAX and (oldest := next(idle, None)):
            await self._callers.pop(oldest).stop()
        name = topic, reply_topic, tuple(responders)
        caller = self._callers.pop(name, None)
        if caller is None or caller.failure is not None:  # a failure has ended its task
            caller = ServiceCaller(
                self._core,
                topic,
                self._lane,
                address=self._address,
                responders=responders,
                reply_topic=reply_topic,
            )
        self._callers[name] = caller
        return await caller.request(payload, timeout_s, ciphertext)

    async def stop(self) -> None:
        """End the streams, and the calls that wait."""
        for caller in list(self._callers.values()):
            await caller.stop()


def checked_timeout(timeout_s: object) -> float:
    """Return a timeout; raise `ClientArgumentError` for one that is out of range."""
    if not isinstance(timeout_s, int | float) or not 0 < timeout_s <= _TIMEOUT_S_MAX:
        what = f"seconds above 0 and up to {_TIMEOUT_S_MAX:,} are expected"
        raise ClientArgumentError(what, where="timeout_s")
    return timeout_s


def _timed_out(
    topic: str, timeout_s: float, *, stored: bool, hint: str = ""
) -> RequestTimeoutError:
    """Return the error of a call without a reply."""
    what = f"no reply within {timeout_s:g} s"
    if stored:
        return RequestTimeoutError(what, where=topic, hint=hint or None)
    return RequestTimeoutError(
        f"{what}: no relay has confirmed the request",
        where=topic,
        hint="check the relay with `luxrelay doctor`, or allow more time",
    )
