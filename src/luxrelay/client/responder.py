"""`Responder` and `AsyncResponder`: receive the requests of a topic and publish their replies.

Source: docs/how-to/request-and-reply.md.
"""

from collections.abc import Mapping
from functools import partial
from typing import Self

from luxrelay.client.arguments import as_bytes, expect
from luxrelay.client.blocking.form import BlockingForm
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.envelope import with_attributes
from luxrelay.client.core.requests.envelopes import Request
from luxrelay.client.core.requests.reply_topic import ReplyTopic
from luxrelay.client.core.requests.service import RequestService
from luxrelay.client.core.topics import Topics, checked_topic
from luxrelay.client.group import Group
from luxrelay.client.part import ClientPart, PartOwner
from luxrelay.client.running import stop_async_iteration, stop_iteration
from luxrelay.client.subscriber import _reader


class AsyncResponder(ClientPart):
    """Answers the requests of a topic on asyncio or trio; `AsyncClient.respond` returns one.

    One task at a time may iterate over it, and any task may reply. It skips messages that are not
    requests, and requests whose caller has stopped waiting.
    """

    def __init__(
        self,
        owner: PartOwner,
        topic: str,
        *,
        group: Group | str | None,
        reply_topic: str | None,
        max_in_flight: int,
    ) -> None:
        topics = Topics(checked_topic(topic))
        super().__init__(owner, topic)
        self.topic = topic
        """The content topic."""
        core = self._core
        replies = ReplyTopic(core, topic, reply_topic)
        # A new group begins with the stored requests, since their callers may still wait.
        reader = _reader(
            core, topics, latest=group is None, group=group, in_flight_max=max_in_flight
        )
        self._service = RequestService(core, topic, reader, replies, owner._lanes.lane)  # noqa: SLF001
        self.address: bytes = owner.address
        """The 20-byte address of the client's signing key; a caller may list it in
        ``responders``."""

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
        await super()._open()
        await self._core.open([self.topic])
        await self._service.check_reply_topic(self.address)
        self._stack.push_async_callback(self._service.stop)
        await self._service.open()

    async def _close(self, error: BaseException | None) -> None:
        await self._service.close(error)


class Responder(BlockingForm[AsyncResponder]):
    """The blocking form of `AsyncResponder`; `Client.respond` returns one that is open.

    One thread at a time may iterate over it, and any thread may reply.
    """

    def __init__(self, inner: AsyncResponder, thread: LoopThread) -> None:
        super().__init__(inner, thread)

    @property
    def address(self) -> bytes:
        """The address of the client's key, 20 bytes; a caller may list it in ``responders``."""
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
