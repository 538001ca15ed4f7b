"""`StreamTable`: the streams of one multiplexed WebSocket."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import trio

from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.group_frames import JoinMessage, WebSocketMemberSink, apply_report
from luxrelay.node.api.http.multiplex.frames import Open, without_names
from luxrelay.node.api.http.multiplex.heads import HeadsRequest, send_heads
from luxrelay.node.api.http.multiplex.quota import StreamQuota
from luxrelay.node.api.http.multiplex.scheduler import Scheduler
from luxrelay.node.api.http.multiplex.stream_socket import StreamSocket
from luxrelay.node.api.http.multiplex.writer import MultiplexWriter
from luxrelay.node.api.http.position_upload import PositionUpload
from luxrelay.node.api.http.sinks import WebSocketSink
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.subscribe_request import SubscribeMessage, decode_subscribe
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.membership import Member
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.topics.selection import TopicSelection

STARTING_MAX: Final = 4
"""Streams of one connection that start at once; a thousand would fill the relay's work queue."""
_Request = SubscribeMessage | JoinMessage | HeadsRequest


@dataclass(eq=False, slots=True, kw_only=True)
class _StreamEntry:
    number: int
    request: _Request
    topics: Sequence[str]
    """The names in a subscription."""
    socket: StreamSocket
    starting: trio.CapacityLimiter
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    membership: Member | None = None
    upload: PositionUpload | None = None
    """The positions received so far, while the stream waits for more."""
    is_starting: bool = False
    """Whether the stream has a place of ``starting``."""

    def started(self, value: Member | None = None) -> None:
        """Let the next stream start; this makes it the ``task_status`` of its own task."""
        self.membership = value
        if self.is_starting:
            self.is_starting = False
            self.starting.release_on_behalf_of(self)


def _rights(caller: Caller) -> tuple[object, object]:
    return caller.scopes, caller.topics


class StreamTable:
    """Runs each stream in a task of its own.

    Args:
        relay: Serves them.
        counters: Counts them and their events.
        quota: The listener's quota of streams.
        writer: The connection's writer.
        scheduler: The connection's scheduler.
        owner: Who opened the connection; the quota counts for it whatever token comes later.
        on_subscribed: Called when a stream has started.
        problem_of: Returns the problem JSON of a failure.
        new_packs: Whether the client may get packs of the newest format.

    """

    def __init__(
        self,
        relay: Relay,
        counters: StreamCounters,
        quota: StreamQuota,
        writer: MultiplexWriter,
        *,
        scheduler: Scheduler,
        owner: Caller,
        on_subscribed: Callable[[], None],
        problem_of: Callable[[Exception], dict[str, Any]],
        new_packs: bool,
    ) -> None:
        self._new_packs = new_packs
        self._relay = relay
        self._counters = counters
        self._quota = quota
        self._writer = writer
        self._scheduler = scheduler
        self._owner = owner
        self._on_subscribed = on_subscribed
        self._problem_of = problem_of
        self._streams: dict[int, _StreamEntry] = {}
        self._starting = trio.CapacityLimiter(STARTING_MAX)

    def open(self, nursery: trio.Nursery, caller: Caller, frame: Open) -> None:
        """Start a stream.

        Raises:
            GatewayError: the request is invalid, its number is in use, or a limit is reached.

        """
        if frame.stream in self._streams:
            raise GatewayError("the stream was open already", where="open.stream")
        request: _Request
        topics: Sequence[str] = ()
        if frame.join is not None:
            request, credit = JoinMessage.decode(frame.join, "join"), None
        elif frame.heads is not None:
            request, credit = HeadsRequest.decode(frame.heads, "heads"), frame.credit
        else:
            (value, topics), credit = without_names(frame.subscribe or {}), frame.credit
            request = decode_subscribe(value, self._relay.config)
        upload = None
        if isinstance(request, SubscribeMessage) and request.more:
            upload = PositionUpload(self._relay, caller, request)
        if self._streams:
            self._quota.take(self._owner)
        self._counters.streams += 1
        stream = self._streams[frame.stream] = _StreamEntry(
            number=frame.stream,
            request=request,
            topics=topics,
            socket=StreamSocket(self._scheduler, frame.stream, credit),
            starting=self._starting,
            upload=upload,
        )
        nursery.start_soon(self._run, caller, stream)

    def grant(self, number: int, size_bytes: int) -> None:
        """Add to the credit of a stream, if it is open."""
        if (stream := self._streams.get(number)) is not None:
            stream.socket.grant(size_bytes)

    def add_positions(self, number: int, part: dict[str, Any]) -> None:
        """Continue the positions of a stream, if it is open; raises `GatewayError`."""
        if (stream := self._streams.get(number)) is not None:
            if stream.upload is None:
                raise GatewayError("the stream waits for no positions", where="positions")
            stream.upload.add(part)

    def extend_uploads(self) -> None:
        """Go on waiting for positions, because a message is arriving."""
        for stream in self._streams.values():
            if stream.upload is not None:
                stream.upload.extend()

    def report(self, caller: Caller, number: int, value: dict[str, Any]) -> None:
        """Apply the report of a member, if its stream is open; raises `GatewayError`."""
        if (stream := self._streams.get(number)) is not None:
            apply_report(stream.membership, self._relay.rates.account(caller), value)

    def is_open(self, number: int) -> bool:
        """Return whether a stream has this number."""
        return number in self._streams

    def close(self, number: int, error: Exception | None = None) -> None:
        """End the stream of this number if there is one, and send ``closed``."""
        if (stream := self._streams.get(number)) is not None:
            self._remove(stream)
        details = {} if error is None else {"problem": self._problem_of(error)}
        self._writer.answer({"type": "closed", "stream": number, **details})

    async def authorize_again(self, before: Caller, caller: Caller) -> None:
        """Close the streams that a new token does not allow."""
        for stream in list(self._streams.values()):
            request = stream.request
            try:
                if isinstance(request, HeadsRequest):
                    if _rights(caller) != _rights(before):
                        self._fail(stream, None)
                elif isinstance(request, SubscribeMessage) and request.patterns:
                    allowed = TopicSelection.of(caller, request.patterns)
                    if allowed != TopicSelection.of(before, request.patterns):
                        self._fail(stream, None)  # the client opens it again, at its positions
                elif isinstance(request, SubscribeMessage):
                    naming = self._relay.with_topics(caller, stream.topics)
                    await self._relay.queries(naming).require(request.namespaces)
                else:
                    self._relay.groups.renew(before, caller, request, stream.membership)
            except LuxRelayError as error:
                self._fail(stream, error)

    async def _run(self, caller: Caller, stream: _StreamEntry) -> None:
        try:
            with stream.scope:
                try:
                    await self._await_start(stream)
                    await self._serve(caller, stream)
                finally:
                    stream.started()
        except Exception as error:  # noqa: BLE001  even a bug ends only its own stream
            self._fail(stream, error)
        finally:
            if not stream.socket.closed:
                self._remove(stream)

    async def _await_start(self, stream: _StreamEntry) -> None:
        upload = stream.upload
        with nullcontext() if upload is None else upload.counted():
            if upload is not None:
                with upload.waiting():
                    await upload.complete.wait()
                stream.request, stream.upload = upload.request, None
            await self._starting.acquire_on_behalf_of(stream)
            stream.is_starting = True

    async def _serve(self, caller: Caller, stream: _StreamEntry) -> None:
        relay, request = self._relay, stream.request
        parts = stream.socket, self._counters, relay.rates.account(caller), self._on_subscribed
        if isinstance(request, SubscribeMessage):
            sink = WebSocketSink(
                *parts, binary=request.format == "binary", new_packs=self._new_packs
            )
            sink.turn = stream.socket.turn
            sink.page_bytes = lambda: self._scheduler.page_bytes
            sink.on_records = stream.socket.count_records
            naming = relay.with_topics(caller, stream.topics)
            await relay.subscribe(naming, request, sink, task_status=stream)
        elif isinstance(request, HeadsRequest):
            await send_heads(relay, caller, request, stream.socket, partial(self._watch, stream))
        else:
            member = WebSocketMemberSink(
                *parts,
                memory=relay.memory,
                binary=request.format == "binary",
                new_packs=self._new_packs,
            )
            await relay.groups.serve(caller, request, member, task_status=stream)

    def _watch(self, stream: _StreamEntry) -> None:
        stream.started()
        self._on_subscribed()

    def _fail(self, stream: _StreamEntry, error: Exception | None) -> None:
        if not stream.socket.closed:
            self.close(stream.number, error)

    def _remove(self, stream: _StreamEntry) -> None:
        del self._streams[stream.number]
        if self._streams:
            self._quota.give_back(self._owner)
        self._counters.streams -= 1
        stream.socket.close()
        stream.scope.cancel()
