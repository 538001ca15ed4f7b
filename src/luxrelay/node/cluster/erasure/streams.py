"""`ErasureStreams`: sends erasure orders to the configured peers, and learns who has obeyed them.

A relay keeps one stream to each peer, and each of its requests gets one answer. An answer has a
digest of the peer's orders. While that differs from its own the relay sends orders, the newest
first, so that a peer that was away gets little more than it has missed. Every relay verifies each
order itself. Retirements go first, since orders depend on them.

An answer says how long the peer's book is, and how far it has erased. Once it has erased up to the
length that it had after taking an order, it has *confirmed* that order.

A relay that never had an erased message cannot see that a hole is one, so it asks. It believes a
peer only for holes that its refill and its links have left and that a signed order accounts for,
and still stores what arrives for them. A dead letter's header without its payload counts as a hole.
It also asks for the excerpts that its stored headers lack (`bare_packs`).

The same requests carry the cluster's changes (`luxrelay.node.changes.exchange`).

Source: docs/reference/wire-formats.md.
"""

import json
import logging
import random
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, union
from luxrelay.errors import FrameError, NodeError, StoreError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.erasure.bare_packs import PACKS_MAX, BarePacks
from luxrelay.node.cluster.erasure.book import OrderBook, fitting_lines, log
from luxrelay.node.cluster.erasure.eraser import Eraser
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.node.store import RelayStore

if TYPE_CHECKING:
    from luxrelay.node.changes.exchange import ChangeExchange

ERASURES: Final = "/lux/relay/erasures/1.0.0"
FRAME_ORDERS_MAX: Final = 64
FRAME_LANES_MAX: Final = 256
_FRAME_RANGES_MAX: Final = 16_384
_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Enough for the largest excerpt."""
_REFUSED: Final = b'"refused"'
CONNECT_WAIT_S: Final = 3.0
"""How long a start waits for a first peer."""
_OTHERS_WAIT_S: Final = 1.0
"""How long it waits for the others: the first may come from a backup too."""
FETCH_WAIT_S: Final = 15.0
"""How long it waits for the orders of peers that are connected."""
_LOOK_S: Final = 0.25
_IDLE_S: Final = 1.0
_HOLES_S: Final = 2.0
_RETRY_S: Final = 5.0
_ANSWER_S: Final = 60.0
_TEXT_CHARS: Final = 400
_OBSTACLES: Final = {
    Obstacle.UNSUPPORTED: "it declines the protocol of erasure orders",
    Obstacle.REFUSED: "it does not list this relay in gossip.peers",
    None: "it is not connected",
}
_MALFORMED: Final = (ValueError, TypeError, KeyError, AttributeError)


@dataclass(slots=True)
class Confirmation:
    """How far one relay has erased."""

    confirmed: int = -1
    """A position in this relay's book. Only a connected peer has one: any other may come back from
    a backup, or have orders that this relay lacks."""
    obstacle: str = _OBSTACLES[None]


class _Answer(NamedTuple):
    digest: int
    length: int
    done: int
    refused: str
    erased: Mapping[NamespaceId, SeqRanges]
    excerpts: Mapping[ContentId, bytes]
    changes: object = None
    erases_keys: bool = False
    """Whether its release knows the orders for record keys."""


class _Request(NamedTuple):
    orders: Sequence[bytes]
    lanes: Sequence[NamespaceId]
    packs: Sequence[ContentId]
    complete: bool
    changes: object


class _Offer(NamedTuple):
    """One request's part of the book; by positions, because a line may stop counting."""

    field: str
    positions: Sequence[int]


class ErasureStreams:
    """Sends erasure orders to the configured peers, and learns which have obeyed them.

    It implements both sides of the exchange. It runs on the loop.

    Args:
        host: Has the connections.
        listed: The configured peers.
        store: The relay's store.
        eraser: Has the orders.
        packs: Completes partly erased packs.
        changes: Reads and answers the field of that name.
        refilled: Whether the relay has fetched what its peers have.
        rng: Chooses among the lanes with holes.
    """

    def __init__(
        self,
        host: RelayHost,
        listed: Collection[bytes],
        store: RelayStore,
        eraser: Eraser,
        *,
        packs: BarePacks,
        changes: ChangeExchange,
        refilled: Callable[[], bool],
        rng: random.Random,
    ) -> None:
        self._host, self._store, self._eraser, self._book = host, store, eraser, eraser.book
        self._packs = packs
        self._changes = changes
        self._refilled, self._rng = refilled, rng
        obstacle = _OBSTACLES[None] if self._book.authority.keys else "node.erase_keys is not set"
        others = (PeerId(each) for each in listed if each != host.peer_id)
        self._peers = {each: Confirmation(obstacle=obstacle) for each in others}
        self._unheard = set(self._peers) if self._book.authority.keys else set()
        """The peers that may have orders which this relay has missed before its start."""
        self._erasing_keys: set[PeerId] = set()
        """The peers whose last answer has said that they know the orders for record keys."""
        self._inbound = InboundStreams()
        self._refusals: dict[PeerId, tuple[str, float]] = {}
        """Why a peer's order was last refused, and when; a peer offers it again and again."""

    def listen(self) -> None:
        """Accept streams; call it before peers connect, because a declined peer asks no more."""
        self._host.handle(ERASURES, self._serve)

    async def run(self) -> None:
        """Send until cancelled."""
        async with trio.open_nursery() as nursery:
            for peer in self._peers if self._changes.is_wanted else ():
                ended = partial(self._ended, peer)
                stream = OutboundStream(self._host, peer, [ERASURES], self._send, ended=ended)
                nursery.start_soon(stream.keep)
            while self._peers:
                await trio.sleep(_RETRY_S)
                oldest = trio.current_time() - 2 * _RETRY_S
                self._refusals = {x: y for x, y in self._refusals.items() if y[1] > oldest}
            await trio.sleep_forever()

    async def wait_for_peers(self) -> None:
        """Return once the orders that were given during this relay's absence are applied.

        One lost relay must not keep the others from serving, so that is not waited for.
        """
        began = trio.current_time()
        with trio.move_on_after(FETCH_WAIT_S):
            while self._unheard:
                alone = len(self._unheard) == len(self._peers)
                early = trio.current_time() < began + (CONNECT_WAIT_S if alone else _OTHERS_WAIT_S)
                if not early and not any(map(self._host.is_connected, self._unheard)):
                    break
                await trio.sleep(_LOOK_S / 10)
        if self._unheard and len(self._unheard) == len(self._peers):
            words = "no peer has sent its erasure orders yet, so erased messages may be served"
            log(logging.WARNING, words)
        await self._eraser.sweep()

    def view(self) -> dict[str, Any]:
        """Return what ``/status`` shows; any thread."""
        state = self._book.state  # first, so that the rest is no older
        own = Confirmation(self._eraser.done, self._eraser.fault)
        relays = {self._host.peer_id: own, **self._peers}
        return {
            "keys": [key.hex() for key in self._book.authority.keys],
            "network": self._book.authority.network,
            "orders": state.length,
            "file": state.stamp,
            "refused": [each.text for each in self.problems()],
            "unsureOfKeys": [peer_text(each) for each in self._unsure_of_keys()],
            "relays": {peer_text(peer): asdict(each) for peer, each in relays.items()},
        }

    def _unsure_of_keys(self) -> list[PeerId]:
        """Return the peers that might not obey an order for a record key."""
        if self._store.erasures.keyed_topics:  # all have known them once
            return []
        return [each for each in self._peers if each not in self._erasing_keys]

    def problems(self) -> Iterator[Problem]:
        """Warn of the peers' orders that this relay refuses; any thread."""
        for peer, (why, _) in self._refusals.copy().items():
            text = f"an erasure order of {peer_text(peer)} is refused: {why}"
            remedy = "compare the clocks, node.erase_keys and erasures.jsonl of both relays"
            yield Problem("erasure", text, remedy, failing=False)

    def _ended(self, peer: PeerId, obstacle: Obstacle | None) -> None:
        self._peers[peer] = Confirmation(obstacle=_OBSTACLES[obstacle])
        self._changes.ended(peer, _OBSTACLES[obstacle] if obstacle else "")
        if obstacle is not None:
            self._unheard.discard(peer)

    # Sending.

    async def _send(self, stream: RelayStream) -> Obstacle:
        standing, book = self._peers[stream.peer], self._book
        sending = _Sending(stream, standing, book)
        if not await sending.begin():
            return Obstacle.REFUSED
        self._erasing_keys.discard(stream.peer)
        if sending.answer.erases_keys:
            self._erasing_keys.add(stream.peer)
        read_changes = partial(self._changes.read, stream.peer, sending.ask_changes)
        await read_changes()
        if sending.answer.digest in {0, book.state.digest}:
            self._unheard.discard(stream.peer)
        holes, holes_at = set[NamespaceId](), 0.0
        while True:
            await sending.advance(heard=stream.peer not in self._unheard)
            if book.state.length and trio.current_time() >= holes_at:
                before, holes = holes, await trio.to_thread.run_sync(self._lacking)
                holes_at = trio.current_time() + _HOLES_S
                if lasting := sorted(before & holes):
                    lanes = self._rng.sample(lasting, min(len(lasting), FRAME_LANES_MAX))
                    await self._close_holes(sending, lanes)
                await self._complete_packs(sending)
            is_behind = standing.confirmed < book.state.length or self._changes.is_busy()
            with trio.move_on_after(_LOOK_S if is_behind else _IDLE_S):
                await read_frame(stream, _FRAME_BYTES_MAX)  # raises when the stream ends
            await read_changes()

    def _lacking(self) -> set[NamespaceId]:
        eraser = self._store.eraser
        lanes = set(eraser.lanes_with_holes() if self._refilled() else ())
        with suppress(StoreError):  # the check for damage reports it
            lanes |= eraser.lanes_of_letters()
        return lanes

    async def _close_holes(self, sending: _Sending, lanes: Sequence[NamespaceId]) -> None:
        answer = await sending.ask(lanes=[lane.hex() for lane in lanes])
        if erased := {lane: answer.erased[lane] for lane in lanes if lane in answer.erased}:
            with suppress(StoreError):  # it is asked again
                await trio.to_thread.run_sync(self._store.eraser.close_holes, erased)

    async def _complete_packs(self, sending: _Sending) -> None:
        if packs := self._packs.wanted():
            answer = await sending.ask(packs=[each.hex() for each in packs])
            if found := {x: answer.excerpts[x] for x in packs if x in answer.excerpts}:
                with suppress(StoreError):  # it is asked again
                    await trio.to_thread.run_sync(self._packs.take, found)

    # Answering.

    async def _serve(self, stream: RelayStream) -> None:
        if stream.peer not in self._peers:
            await refuse(stream, _REFUSED)
            return
        with self._inbound.serving(stream):
            while True:
                request = _request_of(await read_frame(stream, _FRAME_BYTES_MAX))
                answer = await trio.to_thread.run_sync(self._answer, request)
                if request.orders:
                    self._eraser.due.tell()
                    self._note_refusal(stream.peer, str(answer["refused"]))
                if request.complete:
                    self._unheard.discard(stream.peer)
                with trio.fail_after(_ANSWER_S):
                    await stream.send_all(encode_frame(json.dumps(answer).encode()))

    def _note_refusal(self, peer: PeerId, why: str) -> None:
        if why:
            if peer not in self._refusals:
                words = "an erasure order of a peer is refused"
                log(logging.ERROR, words, peer=peer_text(peer), why=why)
            self._refusals[peer] = why, trio.current_time()

    def _answer(self, request: _Request) -> dict[str, object]:
        erased, room, excerpts = {}, _FRAME_RANGES_MAX, {}
        try:
            refused = self._book.merge(request.orders)
            if request.packs:
                excerpts = self._packs.excerpts(request.packs)
            for lane in request.lanes:
                if ranges := self._store.head(lane).erased[:room]:
                    erased[lane.hex()], room = ranges, room - len(ranges)
        except (NodeError, StoreError) as error:
            refused = error.what
        state = self._book.state
        asked = request.changes
        return {
            **({} if asked is None else {"changes": self._changes.answer(asked)}),
            "digest": f"{state.digest:064x}",
            "orders": state.length,
            "done": self._eraser.done,
            "erasesKeys": True,
            "refused": refused,
            "fault": self._eraser.fault,
            "erased": erased,
            "excerpts": {x.hex(): b64encode(y).decode() for x, y in excerpts.items()},
        }


class _Sending:
    """What one stream has sent to a peer, and what the peer has yet to confirm."""

    def __init__(self, stream: RelayStream, standing: Confirmation, book: OrderBook) -> None:
        self._stream, self._standing, self._book = stream, standing, book
        self.answer = _Answer(0, 0, 0, "", {}, {})
        """The peer's last."""
        self._sent: int | None = None
        self._refused: list[_Offer] = []
        self._refusal, self._retry_at = "", 0.0
        self._awaited: tuple[int, int] | None = None
        """A position in our book, and the one in the peer's at which it has confirmed that."""

    async def begin(self) -> bool:
        """Learn what the peer has; return False if it refuses this relay."""
        if (frame := await self._call({})) != _REFUSED:
            self._take(frame)
        return frame != _REFUSED

    async def advance(self, *, heard: bool) -> None:
        """Send what is new; once the peer's own orders were ``heard``, ask how far it has got."""
        book, state = self._book, self._book.state
        if self._sent != state.length:
            for offer in self._offers(self._sent or 0, state.length):
                if self.answer.digest in {state.digest, book.state.digest}:
                    break
                await self._offer(offer)
            await self.ask(complete=True)
            self._sent = state.length
        if trio.current_time() >= self._retry_at:
            again, self._refused = self._refused, []
            for offer in again:
                await self._offer(offer)
        # Also after it has confirmed: it takes that back when it finds a line that it must ignore.
        if heard and not self._refused and (state.length or self._standing.confirmed < 0):
            answer = await self.ask()
            self._awaited = self._awaited or (state.length, answer.length)
            if answer.done >= self._awaited[1]:
                self._standing.confirmed, self._awaited = self._awaited[0], None

    def _offers(self, start: int, stop: int) -> Iterator[_Offer]:
        retirements = [at for at in self._book.retirements if start <= at < stop]
        for field, positions in (("retirements", retirements), ("orders", range(start, stop))):
            for end in range(len(positions), 0, -FRAME_ORDERS_MAX):
                yield _Offer(field, positions[max(0, end - FRAME_ORDERS_MAX) : end])

    async def ask(self, **request: object) -> _Answer:
        """Make one request."""
        self._take(await self._call(request))
        return self.answer

    async def ask_changes(self, request: object) -> object:
        """Return the peer's field of changes for ours."""
        return (await self.ask(changes=request)).changes

    async def _offer(self, offer: _Offer) -> None:
        book, (field, positions) = self._book, offer
        if field == "orders":
            lines = book.lines(positions[0], positions[-1] + 1)
        else:
            lines = [*filter(None, map(book.retirements.get, positions))]
        refusal = ""
        for part in fitting_lines(lines):
            answer = await self.ask(**{field: [line.decode() for line in part]})
            refusal = answer.refused or refusal
        if refusal:
            self._refused.append(offer)
            self._refusal = self._standing.obstacle = refusal
            self._retry_at = trio.current_time() + _RETRY_S

    async def _call(self, request: dict[str, object]) -> bytes:
        with trio.fail_after(_ANSWER_S):
            await self._stream.send_all(encode_frame(json.dumps(request).encode()))
            return await read_frame(self._stream, _FRAME_BYTES_MAX)

    def _take(self, frame: bytes) -> None:
        try:
            value = parse_json(frame)
            erased = {_lane(x): union(map(_range, y)) for x, y in value["erased"].items()}
            numbers = int(value["digest"], 16), int(value["orders"]), int(value["done"])
            excerpts = {_pack(x): b64decode(y) for x, y in value.get("excerpts", {}).items()}
            refused = clean(value["refused"], _TEXT_CHARS)
            added = value.get("changes"), value.get("erasesKeys") is True
            self.answer = _Answer(*numbers, refused, erased, excerpts, *added)
            obstacle = self._refusal if self._refused else clean(value["fault"], _TEXT_CHARS)
            if self.answer.done < 0:
                self._standing.confirmed = -1
            self._standing.obstacle = obstacle
        except _MALFORMED:
            raise _malformed() from None


def _request_of(frame: bytes) -> _Request:
    try:
        value = parse_json(frame)
        lines = value.get("retirements", []) + value.get("orders", [])
        lanes, packs = value.get("lanes", []), value.get("packs", [])
        if len(lines) > FRAME_ORDERS_MAX or len(lanes) > FRAME_LANES_MAX or len(packs) > PACKS_MAX:
            raise _malformed()
        orders = [line.encode(errors="replace") for line in lines]
        is_complete = value.get("complete") is True
        ids = [*map(_lane, lanes)], [*map(_pack, packs)]
        return _Request(orders, *ids, is_complete, value.get("changes"))
    except _MALFORMED:
        raise _malformed() from None


def _lane(text: str) -> NamespaceId:
    return NamespaceId(from_hex(text, NAMESPACE_BYTES))


def _pack(text: str) -> ContentId:
    return ContentId(from_hex(text, HASH_BYTES))


def _range(pair: object) -> tuple[int, int]:
    match pair:
        case [int(first), int(last)] if 0 < first <= last:
            return first, last
    raise _malformed()


def _malformed() -> FrameError:
    return FrameError("the frame is malformed", where="erasure orders of a peer")
