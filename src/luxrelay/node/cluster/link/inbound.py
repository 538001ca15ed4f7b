"""`LinkReader`: keeps the subscription at one peer, and has a `Receiver` answer its frames.

Commits are stored by the task that reads, so those that arrive meanwhile share the next write. All
other frames have a task and a thread of their own, and never delay a commit.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.frames import Frame, FrameStream
from luxrelay.node.cluster.link.marks import MarkReceiver
from luxrelay.node.cluster.link.partner_receiver import PartnerReceiver
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.pieces import PieceReceiver
from luxrelay.node.cluster.link.receiver import Receiver
from luxrelay.node.cluster.link.selection import Selection
from luxrelay.node.cluster.link.table import LinkTable, State
from luxrelay.node.cluster.link.wire import MARKS, Kind
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.linked_peers import LATE_MS
from luxrelay.node.net.peer_streams import Obstacle
from luxrelay.node.net.streams import RelayStream

_FRAMES_AT_ONCE: Final = 256
_PROMISE_S: Final = 5.0
_HOLD_S: Final = 20.0
"""The longest wait of an offer for other peers."""
_LOOK_S: Final = 0.02


@dataclass(slots=True)
class SharedWork:
    """What keeps the readers of a cluster's peers from fetching a message twice.

    Each partner has its own, because one that promises messages and never sends them would hold up
    the others.
    """

    turn: trio.Lock = field(default_factory=trio.Lock)
    """One frame at a time, so that an offer is answered after the same message was stored."""
    offers: trio.Lock = field(default_factory=trio.Lock)
    """Offers are answered in the order of arrival, so that no peer keeps another waiting."""
    promised: dict[PeerId, tuple[set[bytes], float]] = field(default_factory=dict)
    """The entries that were last wanted of each peer, and until when they may come."""

    def is_coming(self, peer: PeerId, entries: Sequence[bytes]) -> bool:
        """Return whether another peer is about to send one of some offered messages."""
        others = (each for other, each in self.promised.items() if other != peer)
        return any(time.monotonic() < until and not x.isdisjoint(entries) for x, until in others)


class LinkReader:
    """Keeps the subscription at one peer, and has a `Receiver` answer its frames.

    It runs on the loop; ``enter`` is called with each new state of the subscription.
    """

    def __init__(
        self,
        parts: StreamParts,
        table: LinkTable,
        peer: LinkPeer,
        shared: SharedWork,
        enter: Callable[[State], None],
    ) -> None:
        self._parts, self._table, self._peer = parts, table, peer
        self._link = table.link(peer.id)
        self._shared, self._enter = shared, enter
        self._cursor, self._reopened = b"", False
        self._awaited = 0
        """How many of the promised messages have not come."""
        self.changed = LoopWakeup()
        """Signal it when this relay's selection or its links have changed."""
        self.has_policies = False
        """Whether the peer has sent its operator's policies."""

    async def talk(self, raw: RelayStream) -> Obstacle:
        """Answer the peer's frames until the stream fails, which raises, or the peer refuses."""
        link, stream = self._link, FrameStream(raw, self._peer, self._note_part)
        receiver = (
            PartnerReceiver(self._parts, self._peer)
            if self._peer.member
            else Receiver(self._parts, self._peer)
        )
        calls, called = trio.open_memory_channel[Frame](1)
        try:
            async with trio.open_nursery() as nursery:
                self._enter(State.COMPARING)
                nursery.start_soon(self._subscribe, stream)
                nursery.start_soon(self._answer_calls, stream, receiver, called)
                await self._read(stream, receiver, calls)
                nursery.cancel_scope.cancel()
        finally:
            link.working = link.linked = False
            self._parts.resolved.closed(self._peer.id)
            self._shared.promised.pop(self._peer.id, None)
        return Obstacle.REFUSED

    def store_reopened(self) -> None:
        """Have the peer compare, because what was answered may have been lost; any thread."""
        self._reopened = True
        self.changed.tell()

    def _note_part(self) -> None:
        self._link.part_at = time.monotonic()

    async def _subscribe(self, stream: FrameStream) -> None:
        parts = self._parts
        if self._reopened:
            self._cursor, self._reopened = b"", False
        await parts.exchange_policies(self._peer.id)  # messages may name versions that we lack
        selection, peers = None, list[PeerId]()
        while not self._reopened:
            frames = []
            if selection != (wanted := self._selection()):
                selection = wanted
                frames.append(wire.encode(Kind.SUBSCRIBE, [self._cursor, *selection.encode()]))
            if peers != (linked := self._sources()):
                frames.append(wire.encode(Kind.PEERS, peers := linked))
            if frames:
                await stream.send(frames)
            await self.changed.wait(math.inf)
        raise trio.ClosedResourceError("the store was reopened")

    def _selection(self) -> Selection:
        if self._peer.member:
            return Selection(patterns=self._parts.membership.crossing_with(self._peer.member))
        return self._parts.own.current

    def _sources(self) -> list[PeerId]:
        """Return the relays whose commits arrive here; a partner learns only the roster's."""
        links, member_of = (
            self._table.inbound | self._table.partners,
            self._parts.membership.member_of,
        )
        return [x for x, y in links.items() if y.linked and (member_of(x) or not self._peer.member)]

    async def _read(
        self, stream: FrameStream, receiver: Receiver, calls: trio.MemorySendChannel[Frame]
    ) -> None:
        # A partner is not offered pieces, so the receiver refuses them as it does unknown frames.
        pieces = None if self._peer.member else PieceReceiver()
        while True:
            commits, unfinished = [], []
            for frame in await stream.receive(_FRAMES_AT_ONCE):
                if frame[0] is Kind.REFUSED:
                    return
                if frame[0] is Kind.COMMIT:
                    commits.append(frame[1])
                elif frame[0] is Kind.PIECE and pieces is not None:
                    pieces.add(frame[1])
                elif frame[0] is Kind.PIECED_COMMIT and pieces is not None:
                    fields, rest = pieces.completed(frame[1])
                    commits.append(fields)
                    unfinished += rest
                else:
                    await calls.send(frame)
            self._link.part_at, self._link.heard_at = -math.inf, time.monotonic()
            if commits:
                self._parts.metrics.hops += 1
                work = partial(self._peer.measured, partial(receiver.commit, commits, unfinished))
                await stream.send(await in_thread(work))

    async def _answer_calls(
        self, stream: FrameStream, receiver: Receiver, called: trio.MemoryReceiveChannel[Frame]
    ) -> None:
        link, last, prompt = self._link, None, False
        opened_ms = self._parts.clock_ms()
        marks = MarkReceiver(self._parts, self._peer, lambda: self._reopened)
        async for sent, fields in called:
            if sent in MARKS and link.linked:
                await stream.send([wire.encode(Kind.ANSWER, [await marks.answer(sent, fields)])])
                continue
            kind = Kind.OFFER if sent is Kind.PROMPT_OFFER else sent
            if kind is Kind.OFFER:  # its messages follow it
                prompt = sent is Kind.PROMPT_OFFER
            link.working = not link.compared and _is_of_comparison(kind, fields, last)
            last = kind if link.working else last
            stored = receiver.stored
            answer = await self._answer(receiver, kind, fields)
            await stream.send([wire.encode(Kind.ANSWER, [answer])])
            if link.working:
                link.working, link.worked_at = False, time.monotonic()
            # Strangers and partners choose the dates, and when a peer gets their messages.
            if prompt or receiver.oldest_ms is None:
                late = link.state is State.COMPARING
            else:
                late = kind is Kind.HISTORY or self._parts.clock_ms() - receiver.oldest_ms > LATE_MS
            # From the offer on, or a catch-up that began earlier would fetch each message first.
            wanted = kind is Kind.OFFER and link.state is State.COMPARING and 1 in answer
            if wanted or (receiver.stored > stored and late):
                link.note_brought(receiver.stored - stored)
            is_earlier = kind is Kind.HISTORY or (receiver.oldest_ms or math.inf) < opened_ms
            if is_earlier and receiver.stored > stored:
                link.missed_at = time.monotonic()
            self.has_policies |= kind not in {Kind.CURSOR, Kind.POLICY}  # it sends them first
            if kind is Kind.CURSOR:
                self._cursor, link.linked, link.epoch = fields[0], True, link.epoch + 1
                self._enter(State.COMPARING)
            elif kind is Kind.COMPARED:
                link.compared, link.lacking, link.brought_at = True, receiver.lacking, -math.inf
                link.epoch += 1
                self._enter(State.LIVE)

    async def _answer(self, receiver: Receiver, kind: Kind, fields: Sequence[bytes]) -> bytes:
        shared, peer = self._shared, self._peer.id
        if kind not in {Kind.LIVE, Kind.HISTORY, Kind.NAMES, Kind.ROUTES}:
            shared.promised.pop(peer, None)
        if kind is not Kind.OFFER:
            return await self._answer_in_turn(receiver, kind, fields)
        until = time.monotonic() + _HOLD_S
        async with shared.offers:
            while shared.is_coming(peer, fields) and time.monotonic() < until:  # noqa: ASYNC110
                await trio.sleep(_LOOK_S)
            return await self._answer_in_turn(receiver, kind, fields)

    async def _answer_in_turn(
        self, receiver: Receiver, kind: Kind, fields: Sequence[bytes]
    ) -> bytes:
        async with self._shared.turn:
            work = partial(receiver.answer, kind, fields)
            await self._peer.pace()
            answer: bytes = await trio.to_thread.run_sync(self._peer.measured, work)
            self._note_promise(kind, fields, answer)
        return answer

    def _note_promise(self, kind: Kind, fields: Sequence[bytes], answer: bytes) -> None:
        peer, promised, until = self._peer.id, self._shared.promised, time.monotonic() + _PROMISE_S
        if kind is Kind.OFFER:
            self._awaited = answer.count(1)
            wanted = {each for each, wants in zip(fields, answer, strict=True) if wants == 1}
            promised[peer] = wanted, until
        elif kind in {Kind.LIVE, Kind.HISTORY} and peer in promised:
            self._awaited -= len(fields) // 4
            promised[peer] = promised[peer][0], until if self._awaited > 0 else 0.0


def _is_of_comparison(kind: Kind, fields: Sequence[bytes], last: Kind | None) -> bool:
    """Return whether a frame is progress; new traffic is none, or a refill might never end."""
    if kind is Kind.NAMES:
        return len(fields) == wire.NAMES_MAX
    return kind in {Kind.COMPARE, Kind.HISTORY} or (kind is Kind.OFFER and last is Kind.COMPARE)
