"""`MultiplexWriter`: the one queue through which everything leaves a multiplexed WebSocket.

No stream writes to the socket itself, so cancelling one cannot cut a frame in two. The queue stays
short, because the `Scheduler` holds the streams' backlogs; an answer therefore waits behind little.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import trio

from luxrelay.node.api.http.event_json import json_text
from luxrelay.node.api.http.websocket import WebSocket, framed
from luxrelay.node.api.http.websocket_frames import PONG, frame

WRITE_BYTES: Final = 64 * 1024
"""Smaller pieces are joined into writes of this size."""
ANSWER_BYTES: Final = 256 * 1024
"""No further frame is read from a client that leaves this much of its answers unread."""


class MultiplexWriter:
    """Sends whole frames in the order in which they were put."""

    def __init__(self, socket: WebSocket) -> None:
        self._socket = socket
        self._queue: deque[tuple[bytes | memoryview, bool]] = deque()
        """Frames, and whether they are answers."""
        self.queued_bytes = self._answer_bytes = 0
        self._due = trio.Event()
        self._changed = trio.Event()
        self.on_change: Callable[[], None] = lambda: None
        """Called by each `notify`."""

    def put(self, *pieces: bytes | memoryview, answer: bool = False, more: bool = False) -> None:
        """Send pieces of whole frames without waiting; a large one is not copied.

        With ``more``, they leave in the loop's next turn, together with what is put until then.
        """
        size = sum(map(len, pieces))
        if not (more or self.queued_bytes) and size <= WRITE_BYTES and self._socket.idle:
            if self._socket.offer(b"".join(pieces)):
                return
        else:
            self._queue.extend((each, answer) for each in pieces)
            self.queued_bytes += size
            self._answer_bytes += size * answer
        self._due.set()

    def answer(self, value: dict[str, Any], *, more: bool = False) -> int:
        """Send a frame that belongs to no stream's events; return its size."""
        data = framed(json_text(value))
        self.put(data, answer=True, more=more)
        return len(data)

    async def pong(self, payload: bytes) -> None:
        """Answer a WebSocket ping in order, which tells the client that no answer is behind it."""
        await self.wait_for_reader()
        self.put(frame(PONG, payload), answer=True)

    async def wait_for_reader(self) -> None:
        """Return when the client has taken enough of its answers to ask for more."""
        while self._answer_bytes >= ANSWER_BYTES:
            await self.changed()

    async def changed(self) -> None:
        """Wait for the next write or `notify`."""
        await self._changed.wait()

    def notify(self) -> None:
        """Wake those who wait for room."""
        changed, self._changed = self._changed, trio.Event()
        changed.set()
        self.on_change()

    async def run(self) -> None:
        """Write what `put` could not, until cancelled; raises as `WebSocket.send` does."""
        while True:
            await self._due.wait()
            self._due = trio.Event()
            await self._socket.flush()
            while self._queue:
                await self._write_next()

    async def _write_next(self) -> None:
        taken = [self._queue.popleft()]
        size = len(taken[0][0])
        while self._queue and size + len(self._queue[0][0]) <= WRITE_BYTES:
            size += len(self._queue[0][0])
            taken.append(self._queue.popleft())
        await self._socket.send_framed([data for data, _ in taken], last=True)
        self.queued_bytes -= size
        self._answer_bytes -= sum(len(data) for data, answer in taken if answer)
        self.notify()
