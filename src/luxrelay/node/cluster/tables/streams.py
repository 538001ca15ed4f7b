"""`TableStreams`: follows the feeds of the peers' tables, and serves this relay's.

New messages come by the link, and enter a table from the log. The feeds bring what the log cannot:
records that have expired there, and erased keys. A relay lists a peer's entries, and fetches only
those that it has neither in its table nor in its log. It keeps no cursor on disk, so each start
compares everything.

A refill waits only for what a peer had when its stream opened, since a busy feed never ends. But a
newer record may have replaced one of those before it was read, and this relay then has neither. So
readers see the table as incomplete until the feed has once been read to its very end.
"""

import json
import math
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import trio

from luxrelay.base.limits.cost import Payer, Price, price_of_bytes
from luxrelay.base.limits.metering import PAYER
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus.topics.patterns import is_name
from luxrelay.errors import FrameError, StoreError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.refill import Attempt
from luxrelay.node.cluster.tables import wire
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.node.store.tables.tables import TABLES_MAX

_POLL_S: Final = 1.0
_RELIST_S: Final = 30.0
"""After this long all tables are listed again, since a topic may have become shared, or got its
setting."""
_ANSWER_S: Final = 120.0
_STEP_S: Final = 60.0
"""How long a refill waits for the next page of a peer. Both relays first merge what waits in the
table, which takes long under a flood."""
_LOOK_S: Final = 0.05
_NEW_PAGES_MAX: Final = 4
"""Pages of new traffic after which a table's turn ends. A calm feed ends within them."""
_BEHIND: Final = "it has yet to read a peer's latest changes"


@dataclass(slots=True)
class _Followed:
    """The state of following one table of a peer."""

    cursor: str = ""
    epoch: object = None
    """The epoch that this relay's table had when the cursor was last empty."""
    is_due: bool = True
    taken: set[wire.ListedEntry] = field(default_factory=set)
    """The entries after the cursor that were fetched before the table's turn ended."""
    was_level: bool = False
    """Whether the feed has ever been read to its end."""


@dataclass(slots=True)
class _Peer:
    tables: dict[str, _Followed] = field(default_factory=dict)
    compared: tuple[str, ...] | None = None
    """The settings under which all its tables were last read to their ends."""
    is_open: bool = False
    """Whether there is a stream to it."""
    opened_ms: int = 0
    """When that stream opened. Later messages are new traffic, which the link brings."""
    progressed_at: float = math.inf
    """When a page of it was last taken; infinite while the log brings most of its entries."""
    declines: bool = False
    fault: str = ""
    """Why this relay cannot store its entries."""


class TableStreams:
    """Follows the feeds of the peers' tables, and serves this relay's.

    It implements both sides of the protocol. It runs on the loop.

    Args:
        host: Has the connections.
        copies: Reads and writes the tables.
        membership: Lists the peers.
        meter: A partner pays for the work that it causes.
        patterns: Returns the names and patterns of the topics with a table.
        partners_wait_s: How long a start waits for partners, who could go on for ever.
        log_refilled: Waits while the links bring what the log has missed before the start.
        clock_ms: Unix milliseconds.
    """

    def __init__(
        self,
        host: RelayHost,
        copies: TableCopies,
        *,
        membership: PeerMembership,
        meter: PeerMeter,
        patterns: Callable[[], tuple[str, ...]],
        partners_wait_s: float,
        log_refilled: Callable[[], Awaitable[None]],
        clock_ms: Callable[[], int],
    ) -> None:
        self._log_refilled = log_refilled
        self._clock_ms = clock_ms
        self._host = host
        self._copies = copies
        self._membership = membership
        self._meter = meter
        self._patterns = patterns
        self._partners_wait_s = partners_wait_s
        self._partners_until = math.inf
        self._work = WorkerPool(2, 0, meter)
        self._inbound = InboundStreams()
        self._peers: dict[PeerId, _Peer] = {}

    def _listed(self) -> set[PeerId]:
        peers = self._membership.cluster | self._membership.partners.keys()
        return set(map(PeerId, peers)) - {self._host.peer_id}

    def listen(self) -> None:
        """Accept the streams on which peers and partners read this relay's tables."""
        self._host.handle(wire.TABLES, self._serve, partners=True)

    async def keep(self) -> None:
        """Follow the peers while any topic has ``keep_latest``, until cancelled."""
        scopes: dict[PeerId, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            while True:
                wanted = self._listed() if self._patterns() else set()
                for peer in scopes.keys() - wanted:
                    scopes.pop(peer).cancel()
                    for name in self._peers.pop(peer).tables:
                        self._copies.note_lacking(peer, name, "")
                for peer in wanted - scopes.keys():
                    scopes[peer] = trio.CancelScope()
                    self._peers[peer] = _Peer()
                    nursery.start_soon(self._follow, peer, self._peers[peer], scopes[peer])
                await trio.sleep(_POLL_S)

    async def attempt(self) -> Attempt:
        """Say whose tables have not been read to their ends; a step of the refill."""
        if not (patterns := self._patterns()):
            return Attempt()
        await trio.sleep(_LOOK_S)
        now = trio.current_time()
        self._partners_until = min(self._partners_until, now + self._partners_wait_s)
        peers = {each: self._peers.get(each) or _Peer() for each in self._listed()}
        left = sorted(
            peer_text(peer)
            for peer, state in peers.items()
            if not (state.declines or state.compared == patterns)
            and (
                peer in self._membership.cluster
                or (now < self._partners_until and self._host.is_connected(peer))
            )
        )
        if not left:
            return Attempt()
        progressed = any(
            state.is_open and state.compared != patterns and now - state.progressed_at < _STEP_S
            for peer, state in peers.items()
            if peer in self._membership.cluster
        )
        unserved = all(each.compared is None for each in peers.values())
        return Attempt(f"the tables of {left[0]} are not compared", progressed, unserved=unserved)

    def problems(self) -> Iterator[Problem]:
        """Warn of entries that this relay cannot store; any thread."""
        for peer, state in self._peers.copy().items():
            if state.fault:
                text = f"a table lacks records of {peer_text(peer)}: {state.fault}"
                yield Problem("tables", text, "make room; the relay tries again", failing=False)

    # Following.

    async def _follow(self, peer: PeerId, state: _Peer, scope: trio.CancelScope) -> None:
        def ended(obstacle: Obstacle | None) -> None:
            state.is_open = False
            state.declines = obstacle is not None

        with scope:
            talk = partial(self._talk, state)
            await OutboundStream(self._host, peer, [wire.TABLES], talk, ended=ended).keep()

    async def _talk(self, state: _Peer, stream: RelayStream) -> Obstacle:
        state.is_open = True
        state.opened_ms = self._clock_ms()
        await self._log_refilled()  # or each peer would send those messages once more
        state.progressed_at = min(state.progressed_at, trio.current_time())
        revision, relist_at = 0, 0.0
        while True:
            patterns = self._patterns()
            if trio.current_time() >= relist_at or patterns != state.compared:
                revision, relist_at = 0, trio.current_time() + _RELIST_S
            try:
                if (listed := await self._list(stream, state, revision)) is None:
                    return Obstacle.REFUSED
                revision = listed
                has_more = await self._compare_all(stream, state)
            except wire.MALFORMED as error:
                raise FrameError("the frame is malformed", where="a peer's table") from error
            state.compared = patterns
            if stream.peer in self._membership.cluster:
                self._stop_awaiting_absent()
            await trio.sleep(0 if has_more else _POLL_S)

    def _stop_awaiting_absent(self) -> None:
        """Let a peer that answers stand in for those that left before their feeds had ended."""
        for peer, state in self._peers.items():
            if not (state.is_open or state.fault):
                for name in state.tables:
                    self._copies.note_lacking(peer, name, "")

    async def _call(self, stream: RelayStream, **request: object) -> Any:
        payer = await self._paid_by(stream.peer)
        with trio.fail_after(_ANSWER_S):
            await stream.send_all(encode_frame(json.dumps(request).encode()))
            frame = await read_frame(stream, wire.ANSWER_BYTES_MAX)
        self._meter.settle(payer, price_of_bytes(len(frame)))
        return parse_json(frame)

    async def _list(self, stream: RelayStream, state: _Peer, revision: int) -> int | None:
        """Note which tables have changed; return the peer's revision, or None if it refuses."""
        while (answer := await self._call(stream, since=revision)) != json.loads(wire.REFUSED):
            for name in answer["tables"]:
                has_room = name in state.tables or len(state.tables) < TABLES_MAX
                if has_room and is_name(name) and self._copies.wants(stream.peer, name):
                    state.tables.setdefault(name, _Followed()).is_due = True
            revision = int(answer["revision"])
            if answer["more"] is not True:
                return revision
        return None

    async def _compare_all(self, stream: RelayStream, state: _Peer) -> bool:
        """Give each table a turn; return whether one has more to read."""
        peer, fault, has_more = stream.peer, "", False
        for name in self._copies.awaiting(peer):  # also a peer without a table may know a loss
            state.tables.setdefault(name, _Followed()).is_due = True
        for name, followed in list(state.tables.items()):
            why = ""
            if not self._copies.wants(peer, name):
                del state.tables[name]
                self._copies.note_lacking(peer, name, "")
                continue
            try:
                await self._compare(stream, state, name)
            except StoreError as error:  # the other tables may have room
                fault = f"{name}: {error.what}"
                why = f"it cannot store a peer's records: {error.what}"
            else:
                has_more |= followed.is_due
                followed.was_level |= not followed.is_due
                # A partner could keep its feed from ending.
                if not followed.was_level and peer in self._membership.cluster:
                    why = _BEHIND
            self._copies.note_lacking(peer, name, why)
        state.fault = fault
        return has_more

    async def _compare(self, stream: RelayStream, state: _Peer, name: str) -> None:
        """Read a peer's feed to its end, or a few pages into the new traffic."""
        followed, epoch_of = state.tables[name], self._copies.epoch_of
        pages_left = _NEW_PAGES_MAX
        while (followed.is_due and pages_left > 0) or followed.epoch != epoch_of(name):
            if followed.epoch != (epoch := epoch_of(name)):
                followed.cursor, followed.epoch, followed.is_due = "", epoch, True
                followed.taken.clear()
                pages_left = _NEW_PAGES_MAX
            pages_left -= await self._read_listing(stream, state, name, pages_left)
            state.progressed_at = trio.current_time()

    async def _read_listing(
        self, stream: RelayStream, state: _Peer, name: str, pages_max: int
    ) -> int:
        """Fetch what is lacking of the next listing; return how many pages were new traffic."""
        copies, peer, followed = self._copies, stream.peer, state.tables[name]
        lost_ms = 0
        if not followed.cursor:
            lost_ms = await self._work.wait_and_run(partial(copies.loss_for, peer, name))
        answer = await self._call(stream, topic=name, cursor=followed.cursor, lostMs=lost_ms)
        listing = wire.listing_of(answer)
        followed.taken.intersection_update(listing.entries)
        untaken = listing._replace(entries=[x for x in listing.entries if x not in followed.taken])
        numbers = await self._work.wait_and_run(partial(copies.lacking, peer, name, untaken))
        listed = {each.number: each for each in listing.entries}
        new_pages, is_overtaken = 0, False
        if listing.more and listing.entries and not numbers:
            logged_ms = partial(copies.logged_ms, listing.entries[-1].content_id)
            new_pages += await self._work.wait_and_run(logged_ms) > state.opened_ms
        while numbers:
            if new_pages >= pages_max:
                return new_pages  # the next turn lists again, and omits what the link has brought
            answer = await self._call(stream, topic=name, numbers=numbers)
            entries, looked = wire.entries_of(answer)
            await self._work.wait_and_run(partial(copies.take, peer, name, entries))
            asked = [listed[each] for each in numbers[:looked]]
            followed.taken.update(asked)
            numbers = numbers[looked:]
            # The records that the peer has replaced since the listing have successors beyond it.
            given = {each.header.content_id: each.records for each in entries}
            is_overtaken |= any(x.records & ~given.get(x.content_id, 0) for x in asked)
            new_pages += any(each.header.timestamp > state.opened_ms for each in entries)
            state.progressed_at = trio.current_time()  # one listing may stand for a gigabyte
        followed.cursor, followed.is_due = listing.cursor, listing.more or is_overtaken
        followed.taken.clear()
        return max(new_pages, is_overtaken and not listing.more)

    # Serving.

    async def _serve(self, stream: RelayStream) -> None:
        peer = stream.peer
        if peer not in self._listed():
            await refuse(stream, wire.REFUSED)
            return
        with self._inbound.serving(stream):
            while peer in self._listed():
                frame = await read_frame(stream, wire.REQUEST_BYTES_MAX)
                payer = await self._paid_by(peer)
                answer = await self._work.wait_and_run(partial(self._answer, peer, frame))
                self._meter.settle(payer, price_of_bytes(len(answer)))
                with trio.fail_after(_ANSWER_S):
                    await stream.send_all(encode_frame(answer))

    def _answer(self, peer: PeerId, frame: bytes) -> bytes:
        try:
            return json.dumps(self._copies.answer(peer, parse_json(frame))).encode()
        except (*wire.MALFORMED, OverflowError) as error:
            raise FrameError("the frame is malformed", where="a request for a table") from error

    async def _paid_by(self, peer: PeerId) -> Payer:
        """Wait for a peer's CPU budget, and have a partner pay for the work of this task."""
        payer = peer_payer(peer, self._host.remote_host(peer))
        while wait_s := self._meter.take(payer, Price.CALL):  # noqa: ASYNC110  time refills it
            await trio.sleep(wait_s)
        PAYER.set(payer if self._membership.is_partner(peer) else None)
        return payer
