"""An HTTP response that carries events: Server-Sent Events, or one JSON object a line.

Both are the WebSocket's session in another framing, so all three make the same promises.

Only a complete subscription ends its body. Any other is cut off after an ``end`` event, so that
curl exits with an error.

Source: WHATWG HTML §9.2.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

import trio

from luxrelay.base.limits.cost import price_of_bytes
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.node.api.http.deadlines import write_timeout_s
from luxrelay.node.api.http.event_ids import EventIds, Move
from luxrelay.node.api.http.exchange import OpenBody
from luxrelay.node.api.http.websocket import (
    GOODBYE_S,
    NORMAL,
    RECEIVE_BYTES,
    SLOW,
    SocketOverError,
)
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.cpu_account import CpuAccount

SSE_TYPE: Final = "text/event-stream"
NDJSON_TYPE: Final = "application/x-ndjson"
SHARED_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of one batch that are kept for streams with the same id; each id has its own encoding."""

Events = Sequence[tuple[bytes, Move]]
"""JSON objects, each with the positions that it reaches."""
SharedIds = WeakValueDictionary[tuple[str, bool], EventIds]
"""The ids of a listener's live streams, by their text and whether they are inexact."""


class EventStream:
    """The server's side of one such response; any task sends."""

    def __init__(
        self,
        body: OpenBody,
        config: GatewayConfig,
        account: CpuAccount,
        shared_ids: SharedIds,
        *,
        sse: bool,
        known: bool = False,
    ) -> None:
        """Write to ``body``, as Server-Sent Events or as lines; ids are charged to ``account``."""
        self._body = body
        self._stall_s = write_timeout_s(config, known=known)
        self._account = account
        self._shared_ids = shared_ids
        self._sse = sse
        self._form = sse, body.chunked
        fitting = config.event_id_lanes_fitting
        self.id_lanes_max = min(config.event_id_lanes_max, fitting, NAMED_MAX)
        self._ids = EventIds(self.id_lanes_max, config.head_bytes_max // 2)
        self._sending = trio.Lock()
        self._unsent: bytes | memoryview = b""
        """The rest of an `offer` that the socket did not accept; it is sent first."""
        self._whole = True
        """False while an event is written in part: nothing may follow it."""

    async def wait_closed(self) -> None:
        """Wait for the client to leave; it has nothing to say.

        Raises:
            SocketOverError: always.

        """
        await self._body.left()
        raise SocketOverError(NORMAL)

    async def send(self, events: Iterable[tuple[bytes, Move]], *, live: bool) -> None:
        """Send JSON objects, each with the id of the positions that it reaches.

        Args:
            events: The objects.
            live: The stored messages are sent, so lanes that the id does not name may be forgotten.

        Raises:
            SocketOverError: the reader took nothing for ``stall_ms``.
            trio.BrokenResourceError: it is gone.

        """
        async with self._sending:
            data, ids = bytearray(), self._ids.copy()
            for event, move in events:
                data += self._with_id(event, move, ids)
                self._account.settle(price_of_bytes(len(ids.text)))
                if len(data) >= RECEIVE_BYTES:
                    framed, data = self._body.framed(bytes(data)), bytearray()
                    await self._write(framed)
            self._ids = self._shared(ids) if live else ids
            await self._write(self._body.framed(bytes(data)))

    async def send_plain(self, events: Iterable[dict[str, Any]]) -> None:
        """Send JSON objects without ids, within the caller's CPU budget; raises as `send` does."""
        with self._account.measured():
            data = b"".join(self._framed(json.dumps(x, separators=(",", ":"))) for x in events)
        await self._account.charge(price_of_bytes(len(data)))
        async with self._sending:
            await self._write(self._body.framed(data))

    async def send_first(self, events: Callable[[], Events], cache: dict[object, Any]) -> None:
        """Send the first events, encoded once for the streams that share ``cache``."""
        if (known := cache.get(self._form)) is None:
            known = cache[self._form] = self._encode(events())
        async with self._sending:
            data, self._ids = known
            await self._write(data)

    def offer(self, events: Events, cache: dict[object, Any]) -> bool | None:
        """Write events without waiting, encoded once for the streams with the same id and cache.

        Returns:
            True if all is written, False if a rest is left for `flush`, None if nothing was taken.

        """
        if not self._idle:
            return None
        if (known := cache.get((self._form, self._ids))) is None:
            room = SHARED_BYTES_MAX - cache.get(EventStream, 0)
            # `send` encodes piece by piece, so a reader that stalls holds little.
            if sum(len(event) + len(self._ids.text) for event, _ in events) > max(
                room, RECEIVE_BYTES
            ):
                return None
            known = self._encode(events)
            if len(known[0]) <= room:
                cache[self._form, self._ids] = known
                cache[EventStream] = cache.get(EventStream, 0) + len(known[0])
        data, self._ids = known
        return self._offer(data)

    @property
    def _idle(self) -> bool:
        return self._whole and not (self._unsent or self._sending.locked())

    def _offer(self, data: bytes) -> bool:
        sent = self._body.write_now(data)
        if sent < len(data):
            self._unsent = memoryview(data)[sent:]
        return sent == len(data)

    async def flush(self) -> None:
        """Send what an `offer` has left; errors are those of `send`."""
        if self._unsent:
            async with self._sending:
                await self._write(b"")

    def _encode(self, events: Events) -> tuple[bytes, EventIds]:
        """Return events as they are written, and the id behind them."""
        ids = self._ids.copy()
        data = b"".join([self._with_id(event, move, ids) for event, move in events])
        return self._body.framed(data), self._shared(ids)

    def _shared(self, ids: EventIds) -> EventIds:
        key = ids.text, ids.inexact
        if (known := self._shared_ids.get(key)) is None:
            known = self._shared_ids[key] = ids.copy(named_only=True)
        return known

    def _with_id(self, event: bytes, move: Move, ids: EventIds) -> bytes:
        """Move ``ids`` and return the event; say, once, that ids no longer name every lane."""
        was_inexact = ids.inexact
        data = self._framed(event.decode(), ids.moved(move))
        if was_inexact or not ids.inexact:
            return data
        warning = f'{{"type":"inexact","lanes":{len(ids)},"lanesMax":{ids.lanes_max}}}'
        return self._framed(warning) + data

    def _framed(self, text: str, event_id: str = "") -> bytes:
        # No event has a name: a page that only sets `onmessage` must see the gaps too.
        if self._sse:
            return (f"id: {event_id}\n" * bool(event_id) + f"data: {text}\n\n").encode()
        return (f'{text[:-1]},"id":"{event_id}"}}\n' if event_id else f"{text}\n").encode()

    async def _write(self, data: bytes) -> None:
        """Send what `OpenBody.framed` has made."""
        if not self._whole:
            raise trio.BrokenResourceError
        self._whole = False
        parts, self._unsent = (memoryview(self._unsent), memoryview(data)), b""
        for view in parts:
            for start in range(0, len(view), RECEIVE_BYTES):
                with trio.move_on_after(self._stall_s) as scope:
                    await self._body.write(view[start : start + RECEIVE_BYTES])
                if scope.cancelled_caught:
                    raise SocketOverError(SLOW)
        self._whole = True

    def ping(self, nursery: trio.Nursery) -> None:
        """Write something, so that proxies keep the connection, unless events are being sent."""
        text = b": ping\n\n" if self._sse else b'{"type":"ping"}\n'
        if self._idle and not self._offer(self._body.framed(text)):
            nursery.start_soon(self.flush)

    async def close(self, code: int, reason: str) -> None:
        """Send the reason for the end, with a WebSocket's close code, if still possible."""
        text = json.dumps({"type": "end", "code": code, "reason": reason}, separators=(",", ":"))
        complete, data = code == NORMAL, self._body.framed(self._framed(text))
        if self._idle and not complete:  # a relay that stops closes thousands
            if self._offer(data):
                self._whole = False
                return
            data = b""
        with trio.move_on_after(self._stall_s if complete else GOODBYE_S) as scope:
            scope.shield = not complete
            with suppress(SocketOverError, trio.BrokenResourceError, trio.ClosedResourceError):
                async with self._sending:
                    await self._write(data)
                    self._whole = False
                    if complete:
                        await self._body.end()
