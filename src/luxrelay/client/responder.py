"""`Responder` and `AsyncResponder`: receive the requests of a topic and publish their replies.

Source: docs/how-to/request-and-reply.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Self

from luxrelay.bus import FeePayer, SigningKey, sender_address
from luxrelay.bus._model.groups import WINDOW_MAX
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client._arguments import as_bytes, expect
from luxrelay.client._blocking.form import BlockingForm
from luxrelay.client._core.activity import Receiving
from luxrelay.client._core.envelope import with_attributes
from luxrelay.client._core.lanes.lane import PublishLane, close_lanes
from luxrelay.client._core.lanes.sender import SenderContext
from luxrelay.client._core.requests.envelopes import Request
from luxrelay.client._core.requests.reply_topic import ReplyTopic
from luxrelay.client._core.requests.service import RequestService
from luxrelay.client._core.topics import Topics, checked_topic, namespace_of
from luxrelay.client.connection import Connection
from luxrelay.client.group import Group
from luxrelay.client.publisher import _sender
from luxrelay.client.running import AsyncForm, stop_async_iteration, stop_iteration
from luxrelay.client.subscriber import _reader


class AsyncResponder(AsyncForm):
    """Answers the requests of a topic on asyncio or trio; open it with ``async with``.

    One task at a time may iterate over it, and any task may reply. It skips messages that are not
    requests, and requests whose caller has stopped waiting.

    Args:
        topic: Content topic of the service, such as ``/prices/1/quote``.
        key: Signs the replies: a key, or the path of its file, which is created if missing. None
            generates a new key. Give each process its own.
        relay: The result of `connect`; by default ``connect()``.
        group: A consumer group, or its name: each request then goes to one member, and to another
            if that one ends before its reply is stored. Without one, every responder gets every
            request that is published while it is open.
        reply_topic: Where the callers listen; by default ``TOPIC/replies``.
        max_in_flight: In a group, how many requests may be without a reply, 256 at most.
        fee: Pays for each reply.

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
        group: Group | str | None = None,
        reply_topic: str | None = None,
        max_in_flight: int = WINDOW_MAX,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        topics = Topics(checked_topic(topic))
        super().__init__(topic, relay)
        self.topic = topic
        """The content topic."""
        core, replies = self._core, ReplyTopic(self._core, topic, reply_topic)
        # A new group begins with the stored requests, since their callers may still wait.
        reader = _reader(
            core, topics, latest=group is None, group=group, in_flight_max=max_in_flight
        )
        self._own_lanes: list[PublishLane] = []
        sender, lane = self._reply_lanes(replies.name, key, fee)
        self._service = RequestService(core, topic, reader, replies, lane)
        self.address: bytes = sender_address(sender.key.public_field)
        """Of its key, 20 bytes; a caller may list it in ``responders``."""

    def _reply_lanes(
        self, topic: str, key: SigningKey | Path | str | None, fee: PrepaidPayer | FeePayer | None
    ) -> tuple[SenderContext, Callable[[str], PublishLane]]:
        """Return who signs the replies, and what returns the lane of their topic."""
        sender = _sender(key, fee=fee)
        self._own_lanes.append(lane := PublishLane(self._core, sender, topic, namespace_of(topic)))
        return sender, lambda _: lane

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Request:
        return await self._receive(self._take, None, stop_async_iteration)

    async def receive(self, timeout_s: float | None = None) -> Request | None:
        """Return the next request; None after ``timeout_s`` seconds, or when it is closed.

        Errors are those of `AsyncSubscriber.receive`.
        """
        return await self._receive(self._take, timeout_s, lambda: None)

    async def reply(
        self, request: Request, payload: bytes | str, *, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Answer a request, and return once the relay has stored the reply.

        Args:
            request: As it was received.
            payload: Up to 2 MiB less 96 bytes; text is encoded as UTF-8.
            attributes: As for `AsyncClient.publish`. They are left out unless the request has
                ``accepts_attributes``.

        Raises:
            PublishError: the reply was refused, or no relay has stored it for a minute.
        """
        await self._publish(request, payload, attributes, ok=True)

    async def fail(self, request: Request, reason: str) -> None:
        """Answer as `reply` does, so that the caller raises `RequestFailedError` with a reason."""
        await self._publish(request, reason, None, ok=False)

    async def _publish(
        self,
        request: Request,
        payload: bytes | str,
        attributes: Mapping[str, str] | None,
        *,
        ok: bool,
    ) -> None:
        expect(request, Request, "request", "give the request first, then the answer")
        self._require_open()
        body = as_bytes(payload)
        if request.accepts_attributes:  # another caller would take the envelope for the payload
            body = with_attributes(body, attributes)
        await self._service.reply(request, body, ok=ok)

    async def _take(self, timeout_s: float | None, receiving: Receiving) -> Request | None:
        if self._closed:
            return None
        self._require_open()
        return await self._service.take(timeout_s, receiving)

    async def _open(self) -> None:
        await self._core.open([self.topic])
        await self._service.check_reply_topic(self.address)
        for lane in self._own_lanes:
            self._stack.push_async_callback(lane.stop)
            await lane.open()
        self._stack.push_async_callback(self._service.stop)
        await self._service.open()

    async def _close(self, error: BaseException | None) -> None:
        try:  # the replies first: one that is stored finishes its request
            await close_lanes(self._own_lanes, error)
        finally:
            await self._service.close(error)

    def _warn_of_unsent(self) -> None:
        for lane in self._own_lanes:
            lane.warn_of_unsent()


class Responder(BlockingForm[AsyncResponder]):
    """The blocking form of `AsyncResponder`, with the same arguments, methods and errors.

    The constructor opens it. One thread at a time may iterate over it, and any thread may reply.
    """

    def __init__(
        self,
        topic: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        group: Group | str | None = None,
        reply_topic: str | None = None,
        max_in_flight: int = WINDOW_MAX,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        inner = AsyncResponder(
            topic,
            key,
            relay=relay,
            group=group,
            reply_topic=reply_topic,
            max_in_flight=max_in_flight,
            fee=fee,
        )
        super().__init__(inner)

    @property
    def address(self) -> bytes:
        """The address of its key, 20 bytes; a caller may list it in ``responders``."""
        return self._running.address

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Request:
        return self._receive(self._inner._take, None, stop_iteration)  # noqa: SLF001

    def receive(self, timeout_s: float | None = None) -> Request | None:
        """Return the next request, or None; see `AsyncResponder.receive`."""
        return self._receive(self._inner._take, timeout_s, lambda: None)  # noqa: SLF001

    def reply(
        self, request: Request, payload: bytes | str, *, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Answer a request; see `AsyncResponder.reply`."""
        self._call(partial(self._inner.reply, attributes=attributes), request, payload)

    def fail(self, request: Request, reason: str) -> None:
        """Answer with a failure; see `AsyncResponder.fail`."""
        self._call(self._inner.fail, request, reason)
