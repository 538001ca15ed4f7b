"""`Scheduler`: which stream's events leave a multiplexed WebSocket next, and when.

Theory of operation
-------------------
*Decides* how much of the streams' events is handed to the `MultiplexWriter`: no more than the
connection's `SendWindow`, or one message. The rest is held for each stream, and leaves in *pieces*
of whole messages in a fair order. Answers go straight to the writer, and so pass all that is held.
*WebSocket libraries answer pings*, so this needs nothing of a client; for one that does not,
nothing is held. A browser does not show a page that a long message is arriving; a client that asks
for *parts* gets it as several short ones.
*Bounds*: a stream waits while it has anything held. No page is read while the connection has
``spare_pages`` waiting, and a page that will have to wait is no longer than the window.

Source: docs/development/multiplexing.md.
"""

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import trio

from luxrelay.bus.model.pacing import LEAST_BYTES, FairOrder, SendWindow
from luxrelay.node.api.http.multiplex.writer import WRITE_BYTES, MultiplexWriter
from luxrelay.node.api.http.websocket import framed
from luxrelay.node.api.http.websocket_frames import BINARY, PING, TEXT, frame, frame_at
from luxrelay.node.core.limits.reader_memory import MemoryShare
from luxrelay.node.core.subscriptions.reading import READ_BYTES

PART_BYTES_MAX: Final = 128 * 1024
"""The largest part of a message, even on a fast link, because that may turn slow."""
FIRST_PONG_S: Final = 2.0
"""Longest wait for a client that has not answered any ping."""
_PIECES: Final = 6
"""The number of pieces into which one window is divided."""
_PACING: Final = b"mark"


@dataclass(eq=False, slots=True)
class Outflow:
    """The unsent events of one stream."""

    number: int
    metered: bool
    """Its events cost credit."""
    surcharge: int = 0
    """What the next ones cost beyond their bytes."""
    held: deque[memoryview] = field(default_factory=deque)
    """The encoded events that wait to be sent; each item consists of whole frames."""
    piece_bytes: int = 0
    """How many bytes of the first item in ``held`` are sent next."""
    begun: bool = False
    emptied: trio.Event | None = None


class Scheduler:
    """The streams of one connection.

    Args:
        writer: The connection's writer.
        nursery: The connection's nursery.
        turns: How many tasks may prepare a page for it at once.
        spare_pages: How many more may wait, so that a backlog keeps no other stream from reading.
        memory: Counts what waits for the client.
        parts: The client takes a long message in parts.

    """

    def __init__(
        self,
        writer: MultiplexWriter,
        nursery: trio.Nursery,
        turns: int,
        spare_pages: int,
        *,
        memory: MemoryShare,
        parts: bool,
    ) -> None:
        self._writer = writer
        self._nursery: trio.Nursery | None = nursery
        """The nursery is kept only until the wait for the first pong has begun."""
        self._paced = True
        self._parts = parts
        self.window = SendWindow()
        self._order: FairOrder[Outflow] = FairOrder()
        self._held_bytes = 0
        self._spare_pages = spare_pages
        self._memory = memory
        writer.on_change = self._count
        self._turns = trio.Semaphore(turns)
        self._line = trio.Lock()
        """Gives room to those who wait for it in their order."""

    @property
    def page_bytes(self) -> int:
        """The size for a page that is read now."""
        return min(self.window.size_bytes, READ_BYTES) if self._order else READ_BYTES

    def has_room(self, flow: Outflow) -> bool:
        """Return whether a stream may `put` without waiting."""
        return not flow.held and not self._is_full and not self._line.locked()

    @property
    def _is_full(self) -> bool:
        beyond_bytes = self._held_bytes + self._writer.queued_bytes - WRITE_BYTES
        if beyond_bytes < 0:
            return False
        return beyond_bytes >= self._spare_pages * min(self._memory.page_bytes, READ_BYTES)

    def _count(self) -> None:
        self._memory.hold(self._held_bytes + self._writer.queued_bytes)

    async def wait_for_stream(self, flow: Outflow) -> None:
        """Return when a stream has nothing held."""
        if flow.held:
            flow.emptied = flow.emptied or trio.Event()
            await flow.emptied.wait()

    async def wait_for_room(self) -> None:
        """Return when the connection may hold more."""
        if self._is_full or self._line.locked():
            async with self._line:
                while self._is_full:
                    await self._writer.changed()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Enclose reading and sending a page, so that a slow client has few pages in memory."""
        try:
            self._turns.acquire_nowait()  # without a turn of the loop
        except trio.WouldBlock:
            await self._turns.acquire()
        try:
            await self.wait_for_room()
            yield
        finally:
            self._turns.release()

    def put(self, flow: Outflow, frames: bytes) -> None:
        """Send whole frames of a stream, now or when the window allows."""
        window = self.window
        fits = window.unconfirmed_bytes + len(frames) <= window.size_bytes
        if not self._order and (fits or not self._paced):
            self._send(flow, frames)
            self._count()
            return
        flow.held.append(memoryview(frames))
        self._held_bytes += len(frames)
        if len(flow.held) == 1:
            self._queue(flow)
        self._release()
        self._count()
        if self._nursery is not None and self._order and not window.last_answered:
            self._nursery.start_soon(self._await_first_pong)
            self._nursery = None

    async def _await_first_pong(self) -> None:
        await trio.sleep(FIRST_PONG_S)
        self._paced = bool(self.window.last_answered)
        self._release()

    def drop(self, flow: Outflow) -> None:
        """Forget what a closed stream has held."""
        if flow.held:
            self._order.discard(flow)
            self._held_bytes -= sum(map(len, flow.held))
            flow.held.clear()
            self._writer.notify()

    def on_pong(self, payload: bytes) -> None:
        """Handle a pong; one that answers a ping advances the send window."""
        if payload.startswith(_PACING):
            before = self.window.last_answered
            self.window.answered(int.from_bytes(payload[len(_PACING) :]), trio.current_time())
            self._paced |= self.window.last_answered > before
            self._release()
            if self.window.wants_ping and self._paced:  # it has shrunk
                self._writer.put(self._ping())

    def _queue(self, flow: Outflow) -> None:
        frames, most = flow.held[0], max(self.window.size_bytes // _PIECES, LEAST_BYTES)
        end = len(frames)
        if end > most:
            end = frame_at(frames, 0).end
            while (following := frame_at(frames, end).end if end < most else most + 1) <= most:
                end = following
        flow.piece_bytes = end
        # The client gives a stream up if its confirmation is late.
        self._order.add(flow, end * flow.begun)

    def _release(self) -> None:
        window, before = self.window, self._held_bytes
        while self._order and (window.unconfirmed_bytes < window.size_bytes or not self._paced):
            flow = self._order.pop()
            frames, end = flow.held.popleft(), flow.piece_bytes
            if end < len(frames):
                flow.held.appendleft(frames[end:])
            self._held_bytes -= end
            self._send(flow, frames[:end])
            if flow.held:
                self._queue(flow)
            elif flow.emptied is not None:
                flow.emptied.set()
                flow.emptied = None
        if self._held_bytes < before:
            self._writer.notify()

    def _send(self, flow: Outflow, frames: bytes | memoryview) -> None:
        window, now, flow.begun = self.window, trio.current_time(), True
        out: list[bytes | memoryview] = [self._ping()] if window.wants_round_trip(now) else []
        cost = len(frames) * flow.metered + flow.surcharge
        flow.surcharge = 0
        out.append(framed(f'{{"type":"events","stream":{flow.number},"cost":{cost}}}'))
        part_bytes = min(max(window.size_bytes // 2, LEAST_BYTES), PART_BYTES_MAX)
        divides = self._parts and len(frames) > part_bytes
        for piece in _in_parts(memoryview(frames), part_bytes) if divides else (frames,):
            out.append(piece)
            window.sent(len(piece), now)
            if window.wants_ping and self._paced:
                out.append(self._ping())
        self._writer.put(*out)

    def _ping(self) -> bytes:
        return frame(PING, _PACING + self.window.ping(trio.current_time()).to_bytes(8))


def _in_parts(frames: memoryview, part_bytes: int) -> Iterator[bytes | memoryview]:
    """Yield the same messages, each that is too long as its announcement and its parts."""
    done = at = 0
    while at < len(frames):
        opcode, start, end = frame_at(frames, at)
        if end - start > part_bytes:
            text = "true" if opcode == TEXT else "false"
            yield frames[done:at]
            yield framed(f'{{"type":"parts","bytes":{end - start},"text":{text}}}')
            for part in range(start, end, part_bytes):
                yield frame(BINARY, bytes(frames[part : min(part + part_bytes, end)]))
            done = end
        at = end
    yield frames[done:]
