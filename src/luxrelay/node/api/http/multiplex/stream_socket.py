"""`StreamSocket`: one stream of a multiplexed WebSocket, as a sink sees it, with its credit."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

import trio

from luxrelay.node.api.http.multiplex.scheduler import Outflow, Scheduler
from luxrelay.node.api.http.websocket import framed

RECORD_COST: Final = 128
"""The least credit that a record takes, or a reader would be far ahead of short, packed ones."""


class StreamSocket:
    """A `FrameSocket` that announces whatever it sends as the events of one stream.

    Args:
        scheduler: The connection's scheduler.
        number: The client's name for the stream.
        credit: Bytes that it may send; None for a stream that needs no credit.

    """

    def __init__(self, scheduler: Scheduler, number: int, credit: int | None) -> None:
        self._scheduler = scheduler
        self._flow = Outflow(number, metered=credit is not None)
        self._credit = 1 if credit is None else credit
        self._granted = trio.Event()
        self._has_turn = False
        self.closed = False

    def close(self) -> None:
        """Send nothing more, since its number may be in use again."""
        self.closed = True
        self._scheduler.drop(self._flow)

    def grant(self, size_bytes: int) -> None:
        """Add to the credit."""
        self._credit += size_bytes
        granted, self._granted = self._granted, trio.Event()
        granted.set()

    def count_records(self, records: int, size_bytes: int) -> None:
        """Take the credit that the next frames cost beyond their bytes."""
        if self._flow.metered:
            surcharge = max(0, RECORD_COST * records - size_bytes)
            self._credit -= surcharge
            self._flow.surcharge += surcharge

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for credit and for room in the socket, before a page is read and not after."""
        while self._credit <= 0:
            await self._granted.wait()
        await self._scheduler.wait_for_stream(self._flow)
        async with self._scheduler.turn():
            self._has_turn = True
            try:
                yield
            finally:
                self._has_turn = False

    @property
    def idle(self) -> bool:
        """Whether `offer` may be called."""
        return self._credit > 0 and self._scheduler.has_room(self._flow)

    def offer(self, frames: bytes) -> bool:
        """Send whole frames without waiting; nothing is ever left for `flush`."""
        if frames and not self.closed:
            self._credit -= len(frames) * self._flow.metered
            self._scheduler.put(self._flow, frames)
        return True

    async def flush(self) -> None:
        """Do nothing: the connection's `Scheduler` sends the rest of an `offer`."""

    async def send(self, messages: Iterable[str | bytes]) -> None:
        """Send messages, once the socket has room."""
        await self.send_framed(map(framed, messages))

    async def send_framed(self, frames: Iterable[bytes], *, last: bool = False) -> None:
        """Send frames, once the socket has room; see `WebSocket.send_framed`."""
        # Every wait comes first, so the sender goes on before the client can react.
        if not last:
            await trio.lowlevel.checkpoint()
        if not self._has_turn:  # a page is in memory already, and others need its turn
            await self._scheduler.wait_for_stream(self._flow)
            await self._scheduler.wait_for_room()
        self.offer(b"".join(frames))
