"""`PeerCalls`: the frames of a link that are no commits, and their answers.

Two are under way at a time, so the path is busy while the peer stores and answers the first.
Together they are no larger than the peer answers promptly, so a commit never waits long behind
them.
"""

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from luxrelay.base.limits.cost import price_of_bytes
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.errors import StoreError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.allowance import LOOK_S
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.frames import FrameStream
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.pushes import parts_of
from luxrelay.node.cluster.link.window import LEAST_BYTES, AnswerWindow
from luxrelay.node.cluster.link.wire import MARKS, Disposition, Entry, Kind
from luxrelay.node.core.log import field_log
from luxrelay.node.core.resolved.values import LossReason
from luxrelay.node.mesh.catch_up.linked_peers import LATE_MS
from luxrelay.node.store import StoredMessage
from luxrelay.node.store.routes import OWN, encode_route

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

ANSWER_S: Final = 120.0
"""How long the peer may take to answer a frame that has been written."""
TURN_S: Final = 2.0
"""How long the messages of one offer are sent before the rest is offered again. The receiver takes
them from no other peer meanwhile, and another may be much faster."""
_UNDER_WAY_MAX: Final = 2
"""The peer queues one frame behind the one that it handles; a third would block its commits."""
_MAY_WAIT: Final = frozenset({Kind.OFFER, Kind.PROMPT_OFFER, *MARKS})


@dataclass(slots=True)
class _Call:
    """A frame that has been sent."""

    kind: Kind
    size_bytes: int
    window_bytes: int
    """What was under way once it had left."""
    entries: Sequence[Entry]
    """The messages that it carries."""
    at: float = field(default_factory=trio.current_time)
    answer: bytes = b""
    done: trio.Event = field(default_factory=trio.Event)

    async def wait(self) -> bytes:
        """Return the field of its answer; raises `trio.TooSlowError`."""
        with trio.fail_after(ANSWER_S):
            await self.done.wait()
        return self.answer


class PeerCalls:
    """Sends a link's frames other than commits, and matches the answers to them.

    It runs on the loop; its tasks take turns.
    """

    def __init__(self, parts: StreamParts, stream: FrameStream, backlog: PeerBacklog) -> None:
        self._parts, self._stream, self._backlog = parts, stream, backlog
        self._turn = trio.Lock()
        self._offering = trio.Lock()
        """To the receiver, a further offer means that the last one's messages have been sent."""
        self._under_way: deque[_Call] = deque()
        self._offered_max = dict.fromkeys((Kind.LIVE, Kind.HISTORY), wire.ENTRIES_MAX)
        """Twice what a kind's last turn could send; to list more would waste a slow link."""
        self._later_kinds = b""
        """The later kinds of frame that the peer takes."""
        self._window = AnswerWindow(_UNDER_WAY_MAX * wire.BATCH_BYTES)

    @property
    def entries_max(self) -> int:
        """How many messages one frame offers now."""
        return min(wire.ENTRIES_MAX, self._window.size_bytes // wire.ENTRY_BYTES)

    def answered(self, fields: list[bytes]) -> None:
        """Take the answer to the oldest frame under way; raises `FrameError`."""
        if not self._under_way:
            raise wire.malformed()
        call = self._under_way.popleft()
        call.answer = b"".join(fields)
        if call.entries:
            self._backlog.answered(call.entries, call.answer, time.monotonic())
        # A small offer has mostly waited for another peer's turn to end.
        if call.kind not in _MAY_WAIT or call.size_bytes > LEAST_BYTES:
            self._window.answered(call.window_bytes, trio.current_time() - call.at)
        call.done.set()

    async def open(self) -> None:
        """Send the first frame of a link."""
        self._later_kinds = await self.call(Kind.CURSOR, [self._backlog.cursor])
        self._backlog.takes_new_packs = Kind.NEW_PACKS in self._later_kinds

    @property
    def takes_pieces(self) -> bool:
        """Whether the peer does, once the link is open; partners do not."""
        return Kind.PIECE in self._later_kinds

    async def call(self, kind: Kind, fields: Iterable[bytes] = ()) -> bytes:
        """Send a frame, and return the field of its answer."""
        return await (await self._begin(kind, wire.packed(fields))).wait()

    async def _begin(self, kind: Kind, packed: bytes, entries: Sequence[Entry] = ()) -> _Call:
        frame = wire.encode(kind, more=packed)
        async with self._turn:
            if len(self._under_way) == _UNDER_WAY_MAX:
                await self._under_way[0].wait()
            window_bytes = len(frame) + sum(each.size_bytes for each in self._under_way)
            self._under_way.append(call := _Call(kind, len(frame), window_bytes, entries))
            self._parts.metrics.frames += kind not in MARKS
            self._parts.metrics.marks += kind in MARKS
            self._parts.metrics.sent += len(entries)
            await self._stream.send([frame])
        return call

    async def name(self, topics: Iterable[NamespaceId]) -> None:
        """Repeat names before an offer: the peer may have dropped them, and judges by them."""
        if self._backlog.is_partner:  # it takes names only with their messages
            return
        names = [name.encode() for name in map(self._parts.names.name_of, topics) if name]
        for at in range(0, len(names), wire.NAMES_MAX):
            await self.call(Kind.NAMES, names[at : at + wire.NAMES_MAX])

    async def confirm(self, entries: Iterable[Entry]) -> None:
        """State the routes of messages that the peer has, because a liar may have brought them."""
        if Kind.ROUTES in self._later_kinds:
            async with self._offering:
                await self._send_routes(entries)

    async def _send_routes(self, entries: Iterable[Entry], if_own: Iterable[Entry] = ()) -> None:
        routes_of = self._parts.store._deliveries.routes_of  # noqa: SLF001  no user needs it
        # The marks of a peer of the cluster must wait for every firm that has a lane.
        part = slice(1 if self._backlog.is_partner else None)
        lanes = {x.lane for x in entries} | {
            x.lane for x in if_own if OWN in routes_of(x.lane)[part]
        }
        if fields := [x + b" ".join(map(encode_route, routes_of(x)[part])) for x in lanes]:
            await self._begin(Kind.ROUTES, wire.packed(fields))

    async def offer(
        self, kind: Kind, entries: Sequence[Entry], due: float = -math.inf
    ) -> set[Entry]:
        """Send those of some messages that the peer wants; return those that it has refused.

        ``due`` is when new messages were to be offered. Until they are late, the offer says so.
        """
        if kind is not Kind.HISTORY:
            return await self._offer(kind, entries, due)
        await self._owe(entries)
        with self._backlog.allowance.offering_missed():
            return await self._offer(kind, entries, due)

    def _must_yield(self, kind: Kind) -> bool:
        """Return whether messages of a kind have to wait for those of the peer's refill."""
        return kind is Kind.LIVE and self._backlog.allowance.room_bytes(trio.current_time()) < 1

    async def _offer(self, kind: Kind, entries: Sequence[Entry], due: float) -> set[Entry]:
        sent = list[_Call]()
        while entries:
            while self._must_yield(kind):  # noqa: ASYNC110  time refills the allowance too
                await trio.sleep(LOOK_S)
            count = min(self._offered_max[kind], self.entries_max)
            part, entries = entries[:count], entries[count:]
            async with self._offering:
                prompt = 1000 * (time.monotonic() - due) < LATE_MS
                offer = Kind.PROMPT_OFFER if prompt else Kind.OFFER
                answer = await self.call(offer, map(Entry.encode, part))
                if len(answer) != len(part):
                    raise wire.malformed()
                self._backlog.settle(part, answer)
                fates = zip(part, answer, strict=True)
                wanted = [x for x, fate in fates if fate and fate != Disposition.DECLINED]
                if Kind.ROUTES in self._later_kinds:
                    # Most live offers repeat what a third firm has pushed, which needs no route.
                    await self._send_routes(part if kind is Kind.HISTORY else wanted, if_own=part)
                calls, left = await self._send(kind, wanted, until=time.monotonic() + TURN_S)
            sent += calls
            if left:
                entries = [*left, *entries]
                self._offered_max[kind] = 2 * (len(wanted) - len(left))
            elif len(part) == count:
                self._offered_max[kind] = 2 * count
        return await _refused(sent)

    async def _owe(self, entries: Sequence[Entry]) -> None:
        """List those of a comparison's messages that the peer's rows have yet to pass."""
        owed = self._backlog.owed
        floor_ms = min(owed.position.floors.values(), default=math.inf)
        if recent := [each for each in entries if each.timestamp >= floor_ms]:
            arrivals = self._parts.store._deliveries.arrivals  # noqa: SLF001  no user needs it
            try:
                found = await self.in_thread(
                    partial(arrivals, [(each.lane, each.content_id) for each in recent])
                )
            except StoreError as error:
                self.unreadable(min(each.timestamp for each in recent), error)
            else:
                owed.found((x, *y) for x, y in zip(recent, found, strict=True) if y is not None)

    async def send_whole(self, entries: Iterable[Entry]) -> None:
        """Send stored messages with their payloads, however large."""
        calls, _ = await self._send(Kind.LIVE, entries, whole=True)
        await _refused(calls)

    async def _send(
        self, kind: Kind, entries: Iterable[Entry], *, whole: bool = False, until: float = math.inf
    ) -> tuple[list[_Call], list[Entry]]:
        """Send stored messages; return their frames, and those left when the turn ends.

        The last frames are still unanswered, so the next offer follows them without a pause.
        """
        wanted = {each.content_id: each for each in entries}
        found, calls = list[tuple[Entry, bytes]](), list[_Call]()
        while found or wanted:
            if calls and not whole and (time.monotonic() >= until or self._must_yield(kind)):
                break
            if not found:
                found = await self._load(wanted, whole=whole)
                continue
            size_bytes = self._window.size_bytes // _UNDER_WAY_MAX
            part = next(parts_of([len(packed) for _, packed in found], size_bytes))
            (framed, packed), found = zip(*found[part], strict=True), found[part.stop :]
            calls.append(call := await self._begin(kind, b"".join(packed), framed))
            if kind is Kind.HISTORY:
                self._backlog.allowance.sent_missed(call.size_bytes)
            else:
                self._backlog.allowance.sent_new(call.size_bytes, trio.current_time())
        return calls, [*(entry for entry, _ in found), *wanted.values()]

    async def _load(
        self, wanted: dict[ContentId, Entry], *, whole: bool
    ) -> list[tuple[Entry, bytes]]:
        """Call `_read` in a thread; if the store fails, leave all messages to a comparison."""
        entries = list(wanted.values())
        try:
            found = await self.in_thread(partial(self._read, wanted, whole=whole))
        except StoreError as error:
            self.unreadable(min(each.timestamp for each in entries), error)
            self._backlog.leave_to_comparison(entries, time.monotonic())
            wanted.clear()
            return []
        self._stream.peer.charge(price_of_bytes(sum(len(packed) for _, packed in found)))
        return found

    async def in_thread[Result](self, call: Callable[[], Result]) -> Result:
        """Run work that the peer has caused, within its budget."""
        await self._stream.peer.pace()
        return await trio.to_thread.run_sync(self._stream.peer.measured, call)

    def _read(self, wanted: dict[ContentId, Entry], *, whole: bool) -> list[tuple[Entry, bytes]]:
        """Return the first of some messages, and remove them and those that are gone."""
        store, now_ms = self._parts.store, self._parts.clock_ms()
        stored, gone = store.get_contents(list(wanted)[: store.config.ids_max], now_ms)
        found = [(each, self._sidecar(each, now_ms), whole) for each in stored]
        size_bytes, deleted = 0, list[Entry]()
        for content_id in gone:
            loser = store.losers.entry(content_id, now_ms)
            if loser is not None and size_bytes >= wire.BATCH_BYTES:
                continue  # the next call reads it
            if loser is not None and (row := store.losers.read(loser)) is not None:
                found.append((row.message, row.sidecar, True))  # no fetcher completes a loser
                size_bytes += loser.size_bytes
            else:
                deleted.append(wanted.pop(content_id))
        self._backlog.owed.lose(deleted, LossReason.DELETED)
        entries = [wanted.pop(message.header.content_id) for message, _, _ in found]
        terms = self._backlog.terms({each.parent for each in entries}, time.monotonic())
        packed = []
        for entry, (message, sidecar, unlimited) in zip(entries, found, strict=True):
            lacks = (message.header.blob_len and not (message.blob or message.excerpt)) or (
                message.header.tfhe_sidecar and not sidecar
            )
            stays = self._backlog.is_partner and (lacks or is_private_retry(message.blob))
            own = None if stays else terms.get(entry.parent)
            if own is not None and self._backlog.withholds(message.blob, message.excerpt):
                self._backlog.withheld_packs += 1
                self._backlog.owed.lose([entry], LossReason.REFUSED)
            elif own is not None:
                if unlimited and own.payload_max:
                    own = own._replace(payload_max=wire.FRAME_BYTES_MAX)
                payloads = message.blob, sidecar, message.excerpt
                packed.append((entry, own.packed(message.header_bytes, *payloads)))
            elif lacks and entry.parent in terms:
                self._pass_over(entry, now_ms)
            else:
                self._backlog.owed.settle([entry])
        return packed

    def _pass_over(self, entry: Entry, now_ms: int) -> None:
        """Stop owing a partner a header without its payload."""
        store, backlog = self._parts.store, self._backlog
        is_whole = partial(store.is_whole, entry.content_id, now_ms)
        is_coming = any(
            self._parts.ingest.wanted.lists((entry.content_id, x)) for x in (False, True)
        )
        if store.config.bounds_blobs() and not (is_coming or is_whole()):
            backlog.owed.lose([entry], LossReason.DELETED)
        backlog.owed.settle([entry])  # this relay's own rows wait for a payload that is to come
        if is_whole():  # it has come since the read
            backlog.offer_whole(entry, store._deliveries.accepted_by(entry.lane))  # noqa: SLF001

    def _sidecar(self, stored: StoredMessage, now_ms: int) -> bytes | None:
        if stored.sidecar_len and (reference := stored.header.tfhe_sidecar) is not None:
            return self._parts.store.get_blob(reference.commitment, now_ms)
        return None

    def unreadable(self, from_ms: int, error: StoreError) -> None:
        """Report that the store cannot be read, and have a later comparison try again."""
        words = "messages for a peer cannot be read"
        log(logging.WARNING, words, peer=self._backlog.relay, error=str(error))
        self._backlog.compare_again(from_ms, time.monotonic())


async def _refused(calls: Iterable[_Call]) -> set[Entry]:
    """Wait for the answers to frames of messages; return those that are refused for the moment."""
    refused = set[Entry]()
    for call in calls:
        fates = zip(call.entries, await call.wait(), strict=False)
        refused.update(entry for entry, fate in fates if fate == Disposition.AGAIN)
    return refused
