"""`MultiplexedSocket`: one WebSocket that carries the requests and streams of a whole client.

One task reads, and one writes what cannot be sent at once, so a caller that is cancelled never
leaves half a frame. When the connection ends, or a request has no answer in time, all its users get
an error, and each decides for itself where to go on.

An answer is late only by the time that the relay has had. On a slow link the request may still be
on its way, or the answer behind a long message. A ping travels behind both, so its pong tells when
the request has arrived, and a second pong that no answer has left. While a pong is due, any bytes
count as progress. Time for which this process's own loop is late does not count either.

A relay that answers pings is busy and not dead, and the next one would get the same work. So a
request has `_LIVE_FACTOR` times the limit of a silent relay, unless this one has reported a stalled
disk.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.pacing import LEAST_BYTES, MIN_BYTES_PER_S
from luxrelay.client.calls import GatewayResponse
from luxrelay.client.core.activity import FairSemaphore, Signal
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.core.ports import Flag, Limits, Runtime, Task
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.io import websocket
from luxrelay.client.io.waiting import LateError, Patience
from luxrelay.client.io.websocket import Upgraded, awaited_answer
from luxrelay.client.wire.events import StreamEvent
from luxrelay.client.wire.fitness import Impairments
from luxrelay.client.wire.groups import decoder_for
from luxrelay.client.wire.multiplexing import Multiplexer, PendingRequest
from luxrelay.client.wire.release import require_release
from luxrelay.errors import ClientUnreachableError, LuxRelayError

_REQUESTS_MAX: Final = 64
"""Unanswered requests, unless the relay allows fewer."""
_BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Bytes in them, unless the relay names another limit."""
_PROMPT_S: Final = 1.0
"""An answer within this time, or a quarter of its limit, takes no ping."""
_LOOK_S: Final = 0.25
"""Seconds between two checks for a pong, while a request also waits for its answer."""
_LIVE_FACTOR: Final = 4


class MultiplexedSocket:
    """One WebSocket that carries all requests and streams of a client.

    Call `greet` and `start` first.
    """

    def __init__(
        self,
        socket: Upgraded,
        client: AsyncRelayClient,
        runtime: Runtime,
        uplink: Uplink,
    ) -> None:
        self._uplink, self._window = uplink, uplink.window
        self._heard_at, self._heard_bytes = runtime.now(), 0
        self._pinged_at = -math.inf
        self._ponged = Signal(runtime)
        self._line, self._client, self._runtime = socket.line, client, runtime
        self._where = client.endpoint.place
        self._mux = Multiplexer(socket.received, self._where)
        self.token = socket.token
        """The callback's token by which the relay knows this connection."""
        self.limits: Mapping[str, Any] | None = None
        self.greeted_ms: int | None = None
        """The relay's clock in its greeting."""
        self.ended = ""
        """Why, once it has."""
        self._slots, self._turn = FairSemaphore(runtime, _REQUESTS_MAX), FairSemaphore(runtime, 1)
        self._free_bytes = self._bytes_max = float(_BODY_BYTES_MAX)
        self._reserving = 0
        """Requests that wait for such bytes."""
        self._to_write, self._freed = Signal(runtime), Signal(runtime)
        self._on_impaired: Callable[[], None] | None = None
        self._reader: Task | None = None
        self._writer: Task | None = None

    @property
    def hello(self) -> Mapping[str, Any]:
        """The relay's greeting."""
        return self._mux.hello or {}

    @property
    def impaired(self) -> Impairments:
        """What the relay has last reported."""
        return self._mux.impaired

    @property
    def is_idle(self) -> bool:
        """Whether it has neither a stream nor an unanswered request."""
        return self._mux.is_idle

    def answer_s(self) -> float:
        """Return how long a request may take at a relay that answers pings."""
        stall, timeout_s = self._client._stall, self._client._timeout_s  # noqa: SLF001
        if stall is None:
            return timeout_s
        return min(timeout_s, stall.seconds() * _LIVE_FACTOR)

    async def greet(self) -> None:
        """Wait for the relay's ``hello``; errors are those of a call."""
        try:
            self._line.patience.begin("the relay's greeting")
            self._mux.receive()
            while (hello := self._mux.hello) is None:
                self._mux.frames.receive(await self._line.receive())
                self._mux.receive()
            self.limits = hello["limits"] if isinstance(hello.get("limits"), dict) else None
            require_release(self.limits or {}, self._where)
        except BaseException:
            await self._line.aclose()
            raise
        self.greeted_ms = hello["time"] if isinstance(hello.get("time"), int) else None
        requests_max = min(_REQUESTS_MAX, Limits(hello).number("requestsMax", _REQUESTS_MAX))
        self._slots = FairSemaphore(self._runtime, int(requests_max))
        self._bytes_max = Limits(self.limits or {}).number("bodyBytesMax", _BODY_BYTES_MAX)
        self._free_bytes = self._bytes_max

    def start(self) -> None:
        """Begin to read, and to measure the link; the link's previous socket must have ended."""
        self._window.restart()
        if self._client._stall is not None:  # noqa: SLF001  it is one of several relays
            self._mux.watch()
            self._flush()
        self._reader = self._runtime.spawn(self._run)
        self._ping()  # measures the round trip while nothing is ahead
        self._flush()

    def watch(self, on_impaired: Callable[[], None]) -> None:
        """Have a function called, again and again, while the relay reports an impairment."""
        self._on_impaired = on_impaired
        self._mux.watch()
        self._flush()

    async def _run(self) -> None:
        try:
            await self._read()
        except LuxRelayError as error:
            if isinstance(error, LateError):
                self._window.timed_out()
            self.end(error.what)
        finally:
            self.end("the connection was closed")
            if self._writer is not None:
                await self._writer.ended()
            await self._line.aclose()

    async def _read(self) -> None:
        any_came = True
        while True:
            if any_came:
                self._line.patience.begin(websocket.FRAME, websocket.SILENCE_S)
            self._mux.frames.receive(data := await self._line.receive_frames())
            if data:
                self._heard_at = self._runtime.now()
                self._heard_bytes += len(data)
            any_came = self._mux.receive()
            if self._mux.impaired and self._on_impaired is not None:
                self._on_impaired()
            if pong := self._mux.frames.pong:
                self._mux.frames.pong = b""
                self._window.answered(int.from_bytes(pong), self._heard_at)
                self._uplink.grant()
                self._ponged.notify()
            self._flush()

    async def _write(self) -> None:
        try:
            while True:
                if data := self._mux.frames.data():
                    await self._line.write(data, math.inf)  # the reader ends a dead connection
                else:
                    await self._to_write.wait()
        except LuxRelayError as error:
            self.end(error.what)

    def _flush(self) -> None:
        frames = self._mux.frames
        if frames.has_data and not self.ended and not self._line.send_now(frames.data):
            self._writer = self._writer or self._runtime.spawn(self._write)
            self._to_write.notify()

    def _patience(self, what: str) -> Patience:
        client = self._client
        patience = Patience(client._timeout_s, self._where, stall=client._stall)  # noqa: SLF001
        patience.begin(what)
        return patience

    def end(self, why: str) -> None:
        """Give up the connection."""
        if not self.ended:
            self.ended = why
            self._mux.lost(why)
            self._ponged.notify()
            for task in filter(None, (self._reader, self._writer)):
                task.cancel()

    async def aclose(self) -> None:
        """Give up the connection, and wait until it is closed."""
        self.end("the client was closed")
        if self._reader is not None:
            await self._reader.ended()
        await self._line.aclose()

    async def request(self, frame: Mapping[str, Any]) -> GatewayResponse:
        """Return the answer to a request, which first waits until the relay has room for it.

        Raises:
            ClientUnreachableError: the connection has ended; ``unsent`` says if that came first.
        """
        answered = await self.exchange(frame, None, 0)
        assert answered.answer is not None
        return answered.answer

    async def exchange(
        self, frame: Mapping[str, Any], body: Sequence[bytes] | None, size_bytes: int
    ) -> PendingRequest:
        """Do as `request` does, with a body in parts; the result has its answer."""
        await self._slots.acquire()
        try:
            # With the frame's JSON; a request that is too large goes alone, and is refused.
            size = min(size_bytes + 1024, self._bytes_max) if body else 0
            if self._reserving or size > self._free_bytes:
                await self._reserve(size)
            else:
                self._free_bytes -= size
            try:
                return await self._exchange(frame, body, size_bytes)
            finally:
                self._free_bytes += size
                if self._reserving:
                    self._freed.notify()
        finally:
            self._slots.release()

    async def _reserve(self, size: float) -> None:
        self._reserving += 1
        try:
            await self._turn.acquire()  # so that small requests cannot keep a large one waiting
            with self._turn.releasing():
                while size > self._free_bytes:
                    await self._freed.wait()
                self._free_bytes -= size
        finally:
            self._reserving -= 1

    async def _exchange(
        self, frame: Mapping[str, Any], body: Sequence[bytes] | None, size_bytes: int
    ) -> PendingRequest:
        self._require_open()
        answered, patience = self._runtime.flag(), self._patience("the answer")
        pending, began = PendingRequest(answered.set), self._runtime.now()
        offset = self._send(size_bytes, lambda: self._mux.request(frame, body, pending))
        self._uplink.unanswered_bytes += size_bytes
        try:
            await self._await_answer(answered, patience, is_request=True)
        finally:
            self._uplink.unanswered_bytes -= size_bytes
        if pending.answer is not None:
            patience.moved(0)
            now = self._runtime.now()
            self._window.round_trip_within(now - began)
            if not self.ended:  # the window may be the next socket's
                self._window.arrived(offset, now)
            return pending
        if self.ended:
            raise ClientUnreachableError(self.ended, where=self._where)
        raise self._give_up(patience)

    def _give_up(self, patience: Patience) -> ClientUnreachableError:
        late = patience.late()
        self._window.timed_out()
        self.end(late.what)
        return late

    async def probe(self, size_bytes: int) -> None:
        """Measure the link with some bytes; errors are those of `request`, with ``unsent``."""
        self._require_open()
        patience = self._patience("the answer")
        self._send(size_bytes, lambda: self._mux.pad(size_bytes))
        if not await self._round_trip(patience.waits()) and not self.ended:
            self._give_up(patience)
        self._require_open()

    def _send(self, size_bytes: int, queue: Callable[[], None]) -> int:
        """Have a frame queued, between the pings that measure the link; return its offset."""
        window, now = self._window, self._runtime.now()
        # A busy relay delays both pongs, and a slow link only the second.
        is_enclosed = size_bytes >= LEAST_BYTES and window.is_idle
        if is_enclosed:
            self._ping()
        queue()
        offset = window.sent(size_bytes, now)
        self._pinged_at = -math.inf
        if is_enclosed or window.wants_ping:
            self._ping()
        self._flush()
        return offset

    def _ping(self) -> None:
        self._pinged_at = now = self._runtime.now()
        self._mux.frames.ping(self._window.ping(now).to_bytes(8))

    async def _await_answer(
        self, answered: Flag, patience: Patience, *, is_request: bool = False
    ) -> None:
        """Wait for the answer, until the connection ends or the relay has had its time."""
        limit_s = patience.waits()
        prompt_s = min(_PROMPT_S, limit_s / 4)
        if await answered.wait(prompt_s) or not await self._round_trip(limit_s, answered):
            return
        step_s = limit_s - prompt_s
        more_s = self.answer_s() - limit_s if is_request else 0.0
        while not await answered.wait(step_s) and await self._round_trip(limit_s, answered):
            if more_s <= 0 or Service.PUBLISH in self.impaired:
                return
            step_s = min(limit_s / 4, more_s)
            more_s -= step_s + _LOOK_S  # seeing the pong takes that long
            patience.prolong(step_s + _LOOK_S)

    async def _round_trip(self, silence_s: float, answered: Flag | None = None) -> bool:
        """Return True at the pong to a new ping; False if the line fails or the answer comes."""
        runtime, window = self._runtime, self._window
        began, heard_bytes = runtime.now(), self._heard_bytes
        if began - self._pinged_at > _PROMPT_S / 10:  # many requests are late together
            self._ping()
            self._flush()
        number, ahead_bytes = window.last_ping, window.unconfirmed_bytes
        late_s = 0.0
        while window.last_answered < number:
            moved_s = (ahead_bytes + self._heard_bytes - heard_bytes) / MIN_BYTES_PER_S
            due = min(max(began, self._heard_at), began + moved_s) + silence_s + late_s
            now = runtime.now()
            # The millisecond, because rounding would leave a rest each time that the loop is late.
            if self.ended or (step_s := min(due - now, _LOOK_S)) < 1e-3:
                return False
            if answered is None:
                await self._ponged.wait(step_s)
            elif await answered.wait(step_s):
                return False
            late_s += max(0.0, runtime.now() - now - step_s)
            if self._heard_at > began and window.last_answered < number:
                self._uplink.moved_at = self._heard_at
        return True

    def _require_open(self) -> None:
        if self.ended:
            error = ClientUnreachableError(self.ended, where=self._where)
            error.unsent = True
            raise error

    def open_stream(self, request: Mapping[str, Any]) -> _Stream:
        """Open a stream for a ``subscribe`` or a ``join``."""
        self._require_open()
        return _Stream(self, request)


class _Stream:
    """Implements `ports.Stream`; credit is its flow control."""

    def __init__(self, socket: MultiplexedSocket, request: Mapping[str, Any]) -> None:
        self._runtime, self._mux, self._flush = socket._runtime, socket._mux, socket._flush  # noqa: SLF001
        self._socket, self._where = socket, socket._where  # noqa: SLF001
        self._decoder = decoder_for(request)(socket._client.checks, self._where)  # noqa: SLF001
        self._first: Patience | None = socket._patience(awaited_answer(request))  # noqa: SLF001
        self._await_answer, self._answered = socket._await_answer, self._runtime.flag()  # noqa: SLF001
        self._changes = Signal(self._runtime)
        self._inbox = self._mux.open(request, self._wake)
        socket._pinged_at = -math.inf  # noqa: SLF001
        self._flush()

    @property
    def received_bytes(self) -> int:
        return self._socket._heard_bytes  # noqa: SLF001

    def _wake(self) -> None:
        self._answered.set()
        self._changes.notify()

    async def receive(self) -> Sequence[StreamEvent]:
        if (first := self._first) is not None:
            await self._await_answer(self._answered, first)
            if not self._inbox.messages and self._inbox.end is None:
                raise first.late()
            self._first = None
        await self._wait()
        messages = self._mux.take(self._inbox)
        self._flush()
        if not messages and self._inbox.end is not None:
            raise self._inbox.end
        return self._decoder.decode(messages)

    async def _wait(self) -> None:
        while not self._inbox.messages and self._inbox.end is None:
            await self._changes.wait()

    async def send(self, frame: Mapping[str, Any]) -> None:
        self._mux.send(self._inbox, frame)
        self._flush()

    async def aclose(self) -> None:
        self._mux.close(self._inbox, ClientUnreachableError("the stream ended", where=self._where))
        self._flush()
