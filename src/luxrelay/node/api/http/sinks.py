"""Sends the events of a subscription over a WebSocket or an event stream."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Final

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Beyond, Live, Progress
from luxrelay.bus.model.requests import HANDLED_BYTES, SubscribeRequest
from luxrelay.bus.records.announcement import (
    has_new_pack,
    unannounced,
)
from luxrelay.bus.records.pack import expanded_size
from luxrelay.bus.records.stored_records import (
    may_be_pack,
    pack_indexes,
    records_of_all,
    rows_by_index,
)
from luxrelay.node.api.http.event_ids import JournalCursor, Move
from luxrelay.node.api.http.event_json import (
    json_text,
    notice_json,
    progress_json,
    start_parts,
    subscribed_json,
    with_skips,
    with_times,
)
from luxrelay.node.api.http.event_stream import Events, EventStream
from luxrelay.node.api.http.messages import excerpt_gap_json, message_bytes, message_json
from luxrelay.node.api.http.record_events import record_events
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.stream_journal import StreamJournal
from luxrelay.node.api.http.websocket import (
    NORMAL,
    FrameSocket,
    SocketOverError,
    WebSocket,
    framed,
)
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.subscriptions.horizon import StartTimes
from luxrelay.node.core.subscriptions.lane_table import SharedPositions
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, EncodingCache, LiveBatch
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.values import Event, MessageEvent, singly
from luxrelay.node.store import StoredMessage

_ROW_BYTES: Final = 200
"""The approximate bytes that the objects of one expanded record take."""


class _HttpSink(Sink):
    """Encodes events, each message once for all subscribers that share a cache."""

    takes_missed = True

    def __init__(
        self,
        counters: StreamCounters,
        account: CpuAccount,
        on_subscribed: Callable[[], None],
        *,
        binary: bool,
    ) -> None:
        self._counters = counters
        self._account = account
        self._on_subscribed = on_subscribed
        self._binary = binary

    def count_cached(self, messages: int) -> None:
        self._counters.from_memory += messages

    def _count_direct(self, batch: LiveBatch) -> None:
        counters = self._counters
        counters.messages += batch.records
        counters.at_once += batch.messages
        counters.from_memory += batch.from_memory

    def _frame(self, data: str | bytes) -> bytes:
        return data.encode() if isinstance(data, str) else data

    def _encode(self, event: Event, cache: EncodingCache) -> bytes:
        if isinstance(event, Live):
            shared, form = _encodings(event.positions), (type(self), event.not_carried)
            if form not in shared:
                shared[form] = self._frame(json_text(notice_json(event)))
            live: bytes = shared[form]
            return live
        if isinstance(event, Progress):
            return self._frame(json_text(progress_json(event)))
        if isinstance(event, Gap):
            self._counters.gaps += 1
            if self.topic_of is not None and event.parent_id is not None:
                return self._frame(_named(notice_json(event), self.topic_of(event.parent_id)))
        if not isinstance(event, MessageEvent):
            return self._frame(json_text(notice_json(event)))
        self._counters.messages += records_of_all([event.message])
        self._counters.late += event.late
        message, flags = event.message, (event.parent, event.late, event.completes, event.contested)
        # Whatever may change between two reads of one turn is part of the key.
        held = message.blob is None, message.excerpt
        state = held, message.sidecar_len, message.finality, message.regressed
        key = message.header_bytes, state, flags, self._binary, type(self), self.topic_of
        if (known := cache.get(key)) is None:
            known = cache[key] = self._encode_message(event)
        return known

    def _encode_message(self, event: MessageEvent) -> bytes:
        flags = {"late": event.late, "completes": event.completes, "contested": event.contested}
        if self._binary:
            encoded = message_bytes(event.message, event.parent, **flags)
            if not event.message.excerpt:
                return self._frame(encoded)
            gap = excerpt_gap_json(event.message, event.parent, encoded)
            name = None if self.topic_of is None else self.topic_of(event.parent)
            return self._frame(json_text(gap) if name is None else _named(gap, name))
        value = message_json(event.message, event.parent, **flags)
        if self.topic_of is not None:
            return self._frame(_named({"type": "message", **value}, self.topic_of(event.parent)))
        return self._frame(json_text({"type": "message", **value}))

    def _start_texts(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int],
        times: StartTimes,
    ) -> Iterator[str]:
        """Yield the frames of a confirmation, each encoded when it is needed, and only once."""
        texts, unmade = _encodings(positions).setdefault(
            StartTimes, ([], start_parts(positions, timestamps))
        )
        for number in count():
            if number == len(texts):
                with self._account.measured():
                    if (text := next(unmade, None)) is None:
                        return
                texts.append(text)
            self._account.settle(price_of_bytes(len(texts[number])))
            yield texts[number] if number else with_skips(with_times(texts[0], times), self.skips)

    def _charge(self, events: int, encoded: Sequence[bytes]) -> None:
        self._account.settle(events * Price.ROW + price_of_bytes(sum(map(len, encoded))))


class WebSocketSink(_HttpSink):
    """Sends each event as one frame; also the `DirectSocket` of its subscription."""

    def __init__(
        self,
        socket: FrameSocket,
        counters: StreamCounters,
        account: CpuAccount,
        on_subscribed: Callable[[], None],
        *,
        binary: bool,
        new_packs: bool,
    ) -> None:
        super().__init__(counters, account, on_subscribed, binary=binary)
        self._new_packs = new_packs
        self._socket = socket
        self._topic = b""
        """The last one that was named to a subscriber by pattern."""
        self.on_records: Callable[[int, int], None] | None = None
        """Gets the records and the bytes of each write, before it."""
        self.direct = self

    def _frame(self, data: str | bytes) -> bytes:
        return framed(data)

    async def subscribed(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int],
        since_ms: int = 0,
        times: StartTimes | None = None,
    ) -> None:
        """Send ``subscribed``, and the positions that it has no room for."""
        self._on_subscribed()
        if times is not None:
            for text in self._start_texts(positions, timestamps, times):
                await self._socket.send_framed([framed(text)])
            return
        if WebSocket not in (shared := _encodings(positions)):
            text = json_text(subscribed_json(positions, timestamps, since_ms))
            shared[WebSocket] = framed(with_skips(text, self.skips))
        await self._socket.send_framed([shared[WebSocket]])

    async def send(
        self, events: Sequence[Event | ChunkEvent], cache: EncodingCache, *, last: bool
    ) -> None:
        """Send the events in one write; raises `GatewayError` for a pack that it may not get."""
        if self._is_refused(events):
            raise unannounced()
        frames, sent, before = [], 0, self._counters.messages
        topic_of = self.topic_of if self._binary else None
        for event in events:
            if (
                topic_of
                and isinstance(event, ChunkEvent | MessageEvent)
                and event.parent != self._topic
            ):
                self._topic = event.parent
                frames.append(framed(_named({"type": "topic"}, topic_of(event.parent))))
            if isinstance(event, ChunkEvent):
                self._counters.messages += event.chunk.records
                sent += len(event.chunk.messages)
                frames.append(self._encode_chunk(event, cache))
            else:
                sent += 1
                frames.append(self._encode(event, cache))
        del cache  # a stalled subscriber would keep all that the others were sent
        if self.on_records is not None:
            self.on_records(self._counters.messages - before, sum(map(len, frames)))
        self._charge(sent, frames)
        await self._socket.send_framed(frames, last=last)

    def _encode_chunk(self, event: ChunkEvent, cache: EncodingCache) -> bytes:
        key = *event, self._binary, self.topic_of
        if (known := cache.get(key)) is None:
            messages = (MessageEvent(each, event.parent) for each in event.chunk.messages)
            known = cache[key] = b"".join(map(self._encode_message, messages))
        return known

    def _is_refused(self, events: Sequence[Event | ChunkEvent]) -> bool:
        if self._new_packs:
            return False
        return has_new_pack(x.message for x in singly(events) if isinstance(x, MessageEvent))

    def write(self, batch: LiveBatch) -> bool | None:
        """Write a batch without waiting; see `DirectSocket`."""
        if not self._socket.idle or self._is_refused(batch.events):
            return None
        if (frames := batch.encoded.get(self._binary)) is None:
            frames = b"".join([self._encode_chunk(event, {}) for event in batch.events])
            batch.encoded[self._binary] = frames
        self._count_direct(batch)
        if self.on_records is not None:
            self.on_records(batch.records, len(frames))
        return self._socket.offer(frames)

    async def flush(self) -> None:
        """Send the rest of a `write`."""
        await self._socket.flush()


class EventStreamSink(_HttpSink):
    """Sends each event with an id that resumes after it; also its subscription's `DirectSocket`.

    Args:
        stream: Where the events go.
        counters: Counts them.
        account: Pays for them.
        on_subscribed: Called before the confirmation is sent.
        request: Its positions stay in the ids even if their lanes are not active.
        packs: Those that its id lies in, as in `Move`.
        journal: The journal, if the stream selects by pattern.
        follow: False ends the stream after the stored messages.

    """

    forgets = True

    def __init__(
        self,
        stream: EventStream,
        counters: StreamCounters,
        account: CpuAccount,
        on_subscribed: Callable[[], None],
        *,
        request: SubscribeRequest,
        packs: Mapping[bytes, int],
        journal: StreamJournal | None,
        follow: bool,
    ) -> None:
        super().__init__(counters, account, on_subscribed, binary=False)
        self._stream = stream
        self._request = request
        self._packs = dict(packs)
        self._journal = journal
        self._follow = follow
        self._live = False
        self._since_ms = 0
        self.direct = self

    async def subscribed(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int],
        since_ms: int = 0,
        times: StartTimes | None = None,
    ) -> None:
        """Send ``subscribed``, and the positions that it has no room for."""
        self._on_subscribed()
        given = self._request.positions
        self._packs |= {x[:HANDLED_BYTES]: index for x, index in self.skips.items()}
        # A position that a client has chosen may be older than the time, which would skip it.
        self._since_ms = id_ms = since_ms if self._request.resumed or not given else 0

        def confirmation() -> Events:
            if times is None:
                texts = [json_text(subscribed_json(positions, timestamps, since_ms))]
            else:
                texts = list(self._start_texts(positions, timestamps, times))
            # The id's time stands for the lanes that have been quiet since before it.
            named = {x: seq for x, seq in positions.items() if timestamps.get(x, 0) >= id_ms}
            cursor = self._cursor(Move(positions, timestamps))
            move = Move({**given, **named}, timestamps, False, id_ms, cursor, self._packs)
            return [(text.encode(), move) for text in texts]

        if times is None and isinstance(positions, SharedPositions) and not self._packs:
            await self._stream.send_first(confirmation, positions.encoded)
        else:
            await self._stream.send(confirmation(), live=False)

    def forget(self, horizon_ms: int) -> None:
        """Drop the lanes that a horizon has passed from the journal."""
        if self._journal is not None:
            self._journal.forget(horizon_ms)

    def write(self, batch: LiveBatch) -> bool | None:
        """Write a batch without waiting; see `DirectSocket`."""
        if (events := batch.encoded.get(EventStreamSink)) is None:
            messages = [each for each in singly(batch.events) if isinstance(each, MessageEvent)]
            plain = [] if any(map(_is_pack, messages)) else messages
            events = [(self._encode_message(each), _move_of(each)) for each in plain]
            batch.encoded[EventStreamSink] = events
        if not events:  # the events of a pack are too many to write at once
            return None
        if (whole := self._stream.offer(events, batch.encoded)) is not None:
            self._count_direct(batch)
        return whole

    async def flush(self) -> None:
        """Send the rest of a `write`."""
        await self._stream.flush()

    async def send(
        self, events: Sequence[Event | ChunkEvent], cache: EncodingCache, *, last: bool
    ) -> None:
        """Send the events, and end the stream after `Live` unless it follows."""
        single = list(singly(events))
        encoded = [b"" if _is_pack(each) else self._encode(each, cache) for each in single]
        del cache, last  # a stalled subscriber would keep all that the others were sent
        self._charge(len(single), encoded)
        self._live = self._live or any(isinstance(event, Live) for event in single)
        await self._stream.send(self._with_moves(single, encoded), live=self._live)
        if self._live and not self._follow:
            await self._stream.close(NORMAL, "all stored messages were sent")
            raise SocketOverError(NORMAL)

    def expansion_bytes(self, events: Sequence[Event | ChunkEvent]) -> int:
        """Return the memory of the largest pack's records; `send` expands one pack at a time."""
        messages = (each.message for each in singly(events) if isinstance(each, MessageEvent))
        return max(map(_expanded_bytes, filter(may_be_pack, messages)), default=0)

    def _with_moves(
        self, events: Sequence[Event], encoded: Sequence[bytes]
    ) -> Iterator[tuple[bytes, Move]]:
        for event, data in zip(events, encoded, strict=True):
            if isinstance(event, MessageEvent) and not data:
                yield from self._records(event)
            else:
                yield data, self._move(event)

    def _records(self, event: MessageEvent) -> Iterator[tuple[bytes, Move]]:
        message, prefix = event.message, self._request.payload_prefix
        name = message.header.content_id[:HANDLED_BYTES]
        first = self._packs.pop(name, 0)
        with self._account.measured():
            rows = rows_by_index(message.header, message.blob, message.excerpt)
            rows = {x: row for x, row in rows.items() if x >= first and row[0].startswith(prefix)}
        self._counters.messages += len(rows)
        self._counters.late += event.late
        topic = None if self.topic_of is None else self.topic_of(event.parent)
        for data, following in record_events(event, rows, topic):
            self._charge(1, [data])
            move = (
                self._move(event) if following is None else Move({}, cursor=self._cursor(Move({})))
            )
            yield data, move._replace(packs={name: following or 0})

    def _move(self, event: Event) -> Move:
        # `Live` would push the lanes that have moved out of an id with a time.
        move = Move({}) if self._since_ms and isinstance(event, Live) else _move_of(event)
        return move if (cursor := self._cursor(move)) is None else move._replace(cursor=cursor)

    def _cursor(self, move: Move) -> JournalCursor | None:
        return None if self._journal is None else self._journal.moved(move)


def _is_pack(event: Event) -> bool:
    return isinstance(event, MessageEvent) and bool(pack_indexes(event.message))


def _expanded_bytes(message: StoredMessage) -> int:
    return expanded_size(message.blob or message.excerpt) + _ROW_BYTES * records_of_all([message])


def _named(value: dict[str, Any], topic: str) -> str:
    """Return an event with a topic's name, in ASCII: no name can then steer a terminal."""
    return json.dumps({**value, "topic": topic}, separators=(",", ":"))


def _encodings(positions: Mapping[NamespaceId, int]) -> dict[object, Any]:
    """Return where to keep what is made of positions, for the subscriptions that share them."""
    return positions.encoded if isinstance(positions, SharedPositions) else {}


def _move_of(event: Event) -> Move:
    """Return the positions that a subscriber has reached with an event."""
    if isinstance(event, MessageEvent) and not event.contested:
        lane = event.message.namespace_id
        # A lane that the relay has forgotten may begin again below the position in the id.
        in_order = not (event.late or event.completes)
        return Move({lane: event.message.seq}, {lane: event.message.timestamp}, back=in_order)
    if isinstance(event, Gap) and event.reason != "displaced":
        lane = event.namespace_id
        return Move({lane: event.last}, {lane: event.newest_ms} if event.newest_ms else {})
    if isinstance(event, Beyond) and event.anew:
        return Move({event.namespace_id: event.held}, back=True)
    # Shared positions are those of the confirmation, which the id has already.
    if isinstance(event, Live) and not isinstance(event.positions, SharedPositions):
        return Move(event.positions)
    return Move({})
