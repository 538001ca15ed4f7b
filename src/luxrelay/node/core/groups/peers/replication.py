"""`Replication`: sends the progress of groups to the configured peers, and takes theirs.

Each relay pushes to each peer on one stream, in rounds. A round first names the messages that were
finished since the last, from a journal in memory. Then, for lanes of which the peer may have missed
something, it sends the finished ranges; the peer answers with those that it lacks, and gets their
content ids from the store. The attempts that have failed follow, the dead letters that were put
back, and the losses that members have confirmed. A round's last frame says how many members each
group has, who they are, and how many jobs they have. A group's parked keys go before every frame
about it, or a peer could take over with a dead letter's job finished and its key free. Its retries
follow them, since the end of one that has failed frees a key that only its new letter parks.

A peer finishes only contents that are named to it. What a relay has finished and deleted it cannot
name, and may have dropped from its groups. It says so in its answer when a peer offers such a lane,
with the hash of the last header, and a peer that has that message finishes the lane up to it.
Otherwise the peer may repeat messages, and skips none. What a queue has deleted behind unfinished
jobs is named by ranges, each with its newest timestamp.
"""

import logging
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, batched
from typing import Final, Protocol

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, within
from luxrelay.errors import FrameError, GatewayError
from luxrelay.gossip import PeerId
from luxrelay.node.core.groups.jobs.returning import RETURN_WAIT_S
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.letters.retried import RetriedLetters
from luxrelay.node.core.groups.letters.retries import PeerCopy, Retries
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.absence import Absence
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer, LaneOffer
from luxrelay.node.core.groups.peers.failure_outbox import FailureOutbox
from luxrelay.node.core.groups.peers.tips import PeerTips, Tips
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import (
    FinishedMessage,
    Generation,
    GroupKey,
    GroupRecord,
    JobFailure,
    LostJobs,
    LostPeriod,
    RetriedRange,
)
from luxrelay.node.core.log import field_log
from luxrelay.node.core.parts import GroupPeers, RelayParts
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.peer_streams import (
    BROKEN,
    InboundStreams,
    Obstacle,
    OutboundStream,
    refuse,
)
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

log = field_log(logging.getLogger("luxrelay.node.gateway"))

ROUND_S: Final = 0.2
"""The least time between two rounds."""
AGAIN_S: Final = 1.0
"""Between two offers of what a peer could not confirm, and two signs of life."""
SILENT_S: Final = 3.0
"""After this time without a frame, the members that a peer has reported no longer count."""
JOURNAL_MAX: Final = 131_072
"""Entries of finished messages that wait for one peer; further ones are read from the store."""
UNSETTLED_MAX: Final = 131_072
"""Lanes that wait to be offered to one peer; beyond that, it is offered all lanes."""
_SPANS_PAUSE_FACTOR: Final = 10
"""An offer of what is finished among jobs that wait on disk reads all their rows, so it is followed
by a pause this many times as long."""
_CALL_S: Final = 30.0
_FLUSH_S: Final = 2.0
_PULL_S: Final = 2.0
_SPREAD_S: Final = 5.0
_IDLE_S: Final = 60.0

_Wanted = tuple[GroupKey, NamespaceId, SeqRanges]


class _UnlistedError(FrameError):
    """The peer does not list this relay."""


class Replica(Protocol):
    """The groups of this relay, as their replication to peers needs them."""

    @property
    def runners(self) -> Mapping[GroupKey, GroupRunner]:
        """Those that exist."""

    @property
    def deleted(self) -> Mapping[GroupKey, Generation]:
        """Those that were deleted."""

    @property
    def retried(self) -> RetriedLetters:
        """The dead letters that were put back."""

    def offer(self, key: GroupKey) -> GroupOffer | None:
        """Return a group without its lanes."""

    async def merge(self, offer: GroupOffer, peer: bytes) -> GroupOffer | None:
        """Take a peer's group; return the answer, or None if the group is not ours."""

    async def merge_deleted(self, answer: GroupOffer) -> None:
        """Take a peer's word on the finished messages that it has deleted."""


@dataclass(slots=True, eq=False)
class _ReplicationPeer:
    """What is due to one peer, and what it has said."""

    peer: PeerId
    absence: Absence
    journal: deque[tuple[GroupRecord, FinishedMessage]] = field(default_factory=deque)
    journal_entries: int = 0
    failures: FailureOutbox = field(default_factory=FailureOutbox)
    retried: frozenset[RetriedRange] = frozenset()
    """What it has got of them."""
    told: dict[GroupKey, frozenset[LostJobs]] = field(default_factory=dict)
    told_periods: dict[GroupKey, frozenset[LostPeriod]] = field(default_factory=dict)
    """The confirmed losses that it has got."""
    parks: dict[GroupKey, tuple[ParkedKeys, int]] = field(default_factory=dict)
    """The version of each group's parked keys that it has got."""
    retries: dict[GroupKey, tuple[Retries, int]] = field(default_factory=dict)
    """The same for the retries."""
    copies: dict[GroupKey, PeerCopy] = field(default_factory=dict)
    """What it has done with the last of them."""
    changed: set[GroupKey] = field(default_factory=set)
    """The groups whose record or members have changed."""
    unsettled: set[tuple[GroupKey, NamespaceId]] = field(default_factory=set)
    everything: bool = True
    again_at: float = 0.0
    spans_at: float = 0.0
    due: trio.Event = field(default_factory=trio.Event)
    hurry: trio.Event = field(default_factory=trio.Event)
    """Ends the pause between two rounds."""
    begun: int = 0
    ended: int = 0
    """The numbers of the last round that was begun, and of the last that the peer has answered."""
    has_ended: trio.Event = field(default_factory=trio.Event)
    declines: bool = False
    asks: int = 0
    """Its last request for everything."""
    answers: int = 0
    """Our last such request that it has served."""
    offered: int = 0
    """Our last such request since which it has answered an offer of everything."""
    members: dict[GroupKey, tuple[int, int]] = field(default_factory=dict)
    """Its members of each group, and their jobs."""
    heard_at: float = -math.inf
    answered_at: float = -math.inf

    def unsettle(self, key: GroupKey, lanes: Iterable[NamespaceId]) -> None:
        """Have some lanes of a group offered to it."""
        if not self.everything:
            self.unsettled.update((key, name) for name in lanes)
        if len(self.unsettled) > UNSETTLED_MAX:
            self.everything = True
            self.unsettled = set()
            self.due.set()


class Replication:
    """Sends the progress of groups to the configured peers, and merges theirs.

    It implements both sides of the exchange. It runs on the loop, but any thread may call
    `members`.
    """

    def __init__(self, groups: Replica, parts: RelayParts) -> None:
        self._groups, self._clock_ms = groups, parts.clock_ms
        self._peers = peers = parts.group_peers
        self._links = {
            x: _ReplicationPeer(PeerId(x), Absence(parts.store, x, parts.clock_ms))
            for x in (peers.listed if peers else ())
        }
        self._outbound = {
            link.peer: OutboundStream(
                peers.host,
                link.peer,
                [exchange.GROUPS],
                partial(self._talk, link),
                ended=partial(self._ended, link),
            )
            for link in self._links.values()
            if peers is not None
        }
        self._inbound = InboundStreams()
        self._tips = PeerTips(parts)
        self._carries = parts.hosted.carries_name
        self._asks = parts.clock_ms()
        self._pulling = False
        self._now: Callable[[], float] = trio.current_time

    def changed(
        self,
        record: GroupRecord,
        handled: Sequence[FinishedMessage],
        lanes: Collection[NamespaceId],
    ) -> None:
        """Learn that a group has changed, has finished messages, or has moved on in lanes."""
        entries = [0, *accumulate(each.entries for each in handled)] if self._links else []
        for link in self._links.values():
            if link.declines:
                continue
            room = bisect_right(entries, JOURNAL_MAX - link.journal_entries) - 1
            link.journal_entries += entries[room]
            link.journal.extend((record, each) for each in handled[:room])
            link.unsettle(record.key, {*lanes, *(each.namespace_id for each in handled[room:])})
            if not link.everything:
                link.changed.add(record.key)
            link.due.set()

    def moved(self, record: GroupRecord, lanes: Collection[NamespaceId]) -> None:
        """Learn of a peer's progress in lanes, which the others may lack; it is not urgent."""
        for link in self._links.values():
            if not link.declines:
                if not link.unsettled:  # otherwise a round follows within `AGAIN_S`
                    link.due.set()
                link.unsettle(record.key, lanes)

    def failed(
        self, record: GroupRecord, failures: Sequence[JobFailure], *, source: bytes = b""
    ) -> None:
        """Learn of failed attempts; ``source`` is the peer that has sent them, if one has."""
        for link in self._links.values():
            if failures and not link.declines and link.peer != source:
                link.failures.add(record, failures)
                link.due.set()

    async def add_retried(self, runs: Sequence[RetriedRange]) -> None:
        """Remember retried dead letters, and pass the new ones on; raises `GatewayError`."""
        if runs and await self._groups.retried.add(runs):
            for link in self._links.values():
                link.due.set()

    def members(self, key: GroupKey) -> int:
        """Return how many members of a group the peers that are up serve."""
        return sum(members for members, _ in self._members(key))

    def running(self, key: GroupKey) -> int:
        """Return how many jobs those members have."""
        return sum(jobs for _, jobs in self._members(key))

    def lost_until_ms(self, key: GroupKey) -> int:
        """Return until when a peer may have run jobs that it has not told of; 0 if none may."""
        links = (link for link in self._links.values() if key in link.members)
        return max(map(self._ran_until_ms, links), default=0)

    def _ran_until_ms(self, link: _ReplicationPeer) -> int:
        # A peer that has run for longer than that without a word was the other side of a split.
        ago_s = max(0.0, trio.current_time() - link.heard_at - RETURN_WAIT_S)
        return self._clock_ms() - round(1000 * ago_s)

    async def tips(self, key: GroupKey, deadline: float) -> Tips:
        """Return `PeerTips.ask`."""
        return await self._tips.ask(key, deadline)

    def relays_serving(self, key: GroupKey) -> int:
        """Return how many of those peers serve members of a group."""
        return len(self._members(key))

    def _members(self, key: GroupKey) -> list[tuple[int, int]]:
        counts = [(x.members.get(key), x.heard_at) for x in self._links.values()]
        return [count for count, at in counts if count and self._now() - at < SILENT_S]

    def connected(self) -> tuple[int, int]:
        """Return how many of the configured peers are connected, and how many there are."""
        return len(self._connected()), len(self._links)

    def _connected(self) -> list[_ReplicationPeer]:
        peers = self._peers
        return [x for x in self._links.values() if peers and peers.host.is_connected(x.peer)]

    async def pull(self) -> str:
        """Exchange everything with the peers; return what is still missing once they are silent."""
        if not self._pulling:
            self._pulling = True
            self._asks += 1
            for link in self._links.values():
                link.everything = True
                link.due.set()
        began = trio.current_time()
        with trio.move_on_after(_CALL_S):
            while links := self._connected():
                behind = (x for x in links if not x.answers == x.offered == self._asks)
                heard = [max(x.heard_at, x.answered_at) for x in behind if not x.declines]
                if not heard:
                    self._pulling = False
                    return ""
                # A peer that still sends may have much to say; the refill would give up too early.
                if trio.current_time() > max(began, *heard) + _PULL_S:
                    break
                await trio.sleep(ROUND_S / 10)
        return "a peer has not sent the progress of its groups" if self._links else ""

    async def flush(self, peer: bytes) -> None:
        """Return once a peer has what is finished here by now; the caller sets the deadline."""
        link = self._links[peer]
        wanted, link.again_at = link.begun + 1, 0.0
        link.due.set()
        link.hurry.set()
        while link.ended < wanted and not link.declines:
            await link.has_ended.wait()

    async def flush_all(self) -> None:
        """Do as `flush` does for each peer that is neither away nor silent."""
        async with trio.open_nursery() as nursery:
            for link in self._connected():
                if self._peers and self._peers.host.silent_s(link.peer) < SILENT_S:
                    nursery.start_soon(self.flush, link.peer)

    async def run(self, faults: Faults) -> None:
        """Exchange until cancelled, and then send what is left."""
        if (peers := self._peers) is None:
            return
        self._now = trio.lowlevel.current_clock().current_time
        peers.host.handle(exchange.GROUPS, self._serve)
        try:
            async with trio.open_nursery() as nursery:
                for outbound in self._outbound.values():
                    nursery.start_soon(faults.keep, "group", outbound.keep)
                nursery.start_soon(self._tips.run, faults)
                await self._watch_absences(peers)
        finally:
            peers.host.unhandle(exchange.GROUPS)
            self._inbound.close()
            with trio.CancelScope(shield=True), trio.move_on_after(_FLUSH_S):
                async with trio.open_nursery() as nursery:
                    for link in self._connected():
                        nursery.start_soon(self._send_last, peers, link)

    async def _watch_absences(self, peers: GroupPeers) -> None:
        while True:
            for link in self._links.values():
                if link.absence.look(peers.host.silent_s(link.peer), trio.current_time()):
                    link.due.set()
                if trio.current_time() - link.heard_at >= SILENT_S - AGAIN_S:  # before it is over
                    self._expect_return(link.members, link.heard_at)
                await link.absence.save(trio.current_time())
            await trio.sleep(AGAIN_S if self._links else math.inf)

    def _expect_return(self, keys: Iterable[GroupKey], since: float) -> None:
        for runner in filter(None, map(self._groups.runners.get, keys)):
            runner.expect_return(since)

    # Sending.

    async def _talk(self, link: _ReplicationPeer, stream: RelayStream) -> Obstacle | None:
        link.declines = False
        with suppress(_UnlistedError):
            while True:
                link.due = trio.Event()
                link.hurry = trio.Event()
                await self._round(link, stream, leaving=False)
                with trio.move_on_after(ROUND_S):
                    await link.hurry.wait()
                waits = link.unsettled or link.failures.waits
                busy = waits or any(x.members for x in self._groups.runners.values())
                with trio.move_on_after(AGAIN_S if busy else _IDLE_S):
                    await link.due.wait()
        return Obstacle.REFUSED

    def _ended(self, link: _ReplicationPeer, obstacle: Obstacle | None) -> None:
        link.declines = obstacle is not None
        if link.declines:
            link.everything = True
            link.journal.clear()
            link.journal_entries = 0
            link.failures.send_all()

    async def _send_last(self, peers: GroupPeers, link: _ReplicationPeer) -> None:
        if link.declines:
            return
        link.again_at = 0.0
        try:
            stream = await peers.host.open_stream(link.peer, exchange.GROUPS)
            try:
                await self._round(link, stream, leaving=True)
            finally:
                await stream.reset()
        except BROKEN:
            log(logging.WARNING, "a peer lacks progress of groups", peer=peer_text(link.peer))

    async def _round(self, link: _ReplicationPeer, stream: RelayStream, *, leaving: bool) -> None:
        link.begun += 1
        try:
            await self._send_due(link, stream, leaving=leaving)
        except BaseException:
            link.everything = True  # what the round had taken is unknown to the peer
            raise
        link.ended = link.begun
        link.has_ended.set()
        link.has_ended = trio.Event()

    async def _send_due(
        self, link: _ReplicationPeer, stream: RelayStream, *, leaving: bool
    ) -> None:
        runners, answers, lanes = self._groups.runners, link.asks, []
        changed, link.changed, offered = link.changed, set(), link.offered
        if link.everything:
            link.everything, link.unsettled, offered = False, set(), self._asks
            changed = {*runners, *self._groups.deleted}
            link.failures.send_all()
            link.retried, link.told, link.told_periods = frozenset(), {}, {}
            link.parks = {}
            link.retries = {}
            for key, runner in list(runners.items()):
                lanes += [(key, name) for name in await runner.progress.lanes()]
        elif link.again_at <= trio.current_time():
            link.again_at = trio.current_time() + AGAIN_S
            lanes, link.unsettled = sorted(link.unsettled), set()
            link.failures.repeat()
        # Counted first: whoever has left by now has all its acknowledgements in the journal.
        changed |= {key for key, runner in runners.items() if leaving or runner.members}
        heads = [self._with_holders(x) for x in map(self._groups.offer, changed) if x is not None]
        await self._send_journal(link, stream)
        for at in range(0, len(lanes), exchange.LANES_MAX):
            await self._settle(link, stream, lanes[at : at + exchange.LANES_MAX])
            link.answered_at = trio.current_time()
        await link.failures.send(runners, partial(self._offer_failures, link, stream))
        await self._send_retried(link, stream)
        await self._send_told(link, stream, changed)
        await link.absence.send(
            runners.values(), partial(self._call, link, stream), trio.current_time()
        )
        link.offered = offered
        while True:
            count = _fitting(heads)
            part, heads = heads[:count], heads[count:]
            part = [each._replace(members=0) if leaving else each for each in part]
            await self._call(link, stream, Frame(part, last=True, answers=0 if heads else answers))
            if not heads:
                return

    def _with_holders(self, offer: GroupOffer) -> GroupOffer:
        if (runner := self._groups.runners.get(offer.record.key)) is None:
            return offer
        return offer._replace(holders=runner.holders.names()[: exchange.HOLDERS_MAX])

    async def _send_journal(self, link: _ReplicationPeer, stream: RelayStream) -> None:
        left = len(link.journal)
        while left > 0 and link.journal:
            lanes: dict[tuple[GroupKey, NamespaceId], list[FinishedMessage]] = {}
            taken = entries = 0
            for record, each in link.journal:
                runner, lane = self._groups.runners.get(record.key), (record.key, each.namespace_id)
                is_full = entries >= exchange.CONTENTS_MAX
                if is_full or (lane not in lanes and len(lanes) == exchange.LANES_MAX):
                    break
                taken += 1
                entries += each.entries
                if runner is not None and runner.record.generation == record.generation:
                    lanes.setdefault(lane, []).append(each)
            wanted = await self._offer(link, stream, lanes)
            for _ in range(taken):  # only now, so that a lost connection loses none
                link.journal.popleft()
            link.journal_entries -= entries
            left -= taken
            link.unsettled.update((key, name) for key, name, _ in wanted)

    async def _send_retried(self, link: _ReplicationPeer, stream: RelayStream) -> None:
        if (runs := self._groups.retried.runs) is not link.retried:
            new = list(runs - link.retried)
            for at in range(0, len(new), exchange.RETRIED_MAX):
                await self._call(link, stream, Frame(retried=new[at : at + exchange.RETRIED_MAX]))
            link.retried = runs

    async def _send_told(
        self, link: _ReplicationPeer, stream: RelayStream, keys: Collection[GroupKey]
    ) -> None:
        for key in keys:
            before = link.told.pop(key, frozenset())
            periods_before = link.told_periods.pop(key, frozenset())
            if (runner := self._groups.runners.get(key)) is None:
                continue
            told, periods = runner.told, runner.partner_losses.confirmed
            new = [] if told is before else sorted(told - before)
            new_periods = [] if periods is periods_before else sorted(periods - periods_before)
            if new or new_periods:
                offer = runner.offer()._replace(told=new, told_periods=new_periods)
                await self._call(link, stream, Frame([offer]))
            if told or periods:
                link.told[key], link.told_periods[key] = told, periods

    async def _offer_failures(
        self, link: _ReplicationPeer, stream: RelayStream, offer: GroupOffer
    ) -> Sequence[GroupOffer]:
        answer = await self._call(link, stream, Frame([offer]))
        link.answered_at = trio.current_time()
        return answer.groups

    async def _settle(
        self,
        link: _ReplicationPeer,
        stream: RelayStream,
        lanes: Sequence[tuple[GroupKey, NamespaceId]],
    ) -> None:
        """Send the finished ranges of some lanes, and then the contents that the peer wants."""
        await self._name(link, stream, await self._offer(link, stream, dict.fromkeys(lanes, ())))
        runners, began = self._groups.runners, trio.current_time()
        spans = [x for x in lanes if x[0] in runners and runners[x[0]].progress.has_rows(x[1])]
        if began < link.spans_at:
            link.unsettled.update(spans)
            return
        for key, name in spans:
            after = 0
            while (runner := runners.get(key)) is not None:
                record = runner.record
                offer, after = await runner.progress.behind_waiting(name, after)
                if offer is not None:
                    answer = await self._call(link, stream, Frame([GroupOffer(record, [offer])]))
                    lacking = (lane.ranges for x in answer.groups for lane in x.lanes)
                    await self._name(link, stream, [(key, name, x) for x in lacking])
                if not after:
                    break
        link.spans_at = began + _SPANS_PAUSE_FACTOR * (trio.current_time() - began)

    async def _name(
        self, link: _ReplicationPeer, stream: RelayStream, wanted: list[_Wanted]
    ) -> None:
        """Send the finished contents that the peer wants."""
        while wanted:
            found: dict[tuple[GroupKey, NamespaceId], Sequence[FinishedMessage]] = {}
            records, room = dict[GroupKey, Generation](), exchange.CONTENTS_MAX
            while wanted and room > 0:
                key, name, ranges = wanted.pop()
                if (runner := self._groups.runners.get(key)) is not None:
                    records.setdefault(key, runner.record.generation)
                    found[key, name], last = await runner.progress.contents(name, ranges, room)
                    room -= sum(each.entries for each in found[key, name])
                    if last:
                        wanted.append((key, name, within(ranges, last + 1, MAX_U64)))
                        break
            runners = self._groups.runners
            current = {
                x for x in records if x in runners and runners[x].record.generation == records[x]
            }
            named = {lane: each for lane, each in found.items() if each and lane[0] in current}
            # The peer may lack these messages yet. What this relay lacks too is not offered again.
            link.unsettled.update(each[:2] for each in await self._offer(link, stream, named))

    async def _offer(
        self,
        link: _ReplicationPeer,
        stream: RelayStream,
        lanes: Mapping[tuple[GroupKey, NamespaceId], Sequence[FinishedMessage]],
    ) -> list[_Wanted]:
        """Send one frame about these lanes; return what the peer still lacks of them."""
        groups: dict[GroupKey, list[LaneOffer]] = {}
        for (key, name), contents in lanes.items():
            if (runner := self._groups.runners.get(key)) is not None:
                groups.setdefault(key, []).append(runner.progress.offer(name, contents))
        # The totals go with the finished messages, or a kill between the two would lose some.
        runners = ((self._groups.runners[key], each) for key, each in groups.items())
        offers = [x.offer()._replace(lanes=each) for x, each in runners]
        answer = await self._call(link, stream, Frame(offers)) if offers else Frame()
        for group in answer.groups:
            key = group.record.key
            if gone := [
                x for x in group.lanes if _tells_of_deletions(x) and (key, x.namespace_id) in lanes
            ]:
                await self._groups.merge_deleted(group._replace(lanes=gone))
        wanted = [(x.record.key, *lane[:2]) for x in answer.groups for lane in x.lanes]
        return [each for each in wanted if each[:2] in lanes]

    async def _call(self, link: _ReplicationPeer, stream: RelayStream, frame: Frame) -> Frame:
        for offer in frame.groups:
            key = offer.record.key
            # Taken first: the parks must be at least as new as the retries that follow them.
            retries = self._new_retries(link, key)
            await self._send_parks(link, stream, key)
            if retries is not None:
                await self._send_retries(link, stream, *retries)
        return await self._exchange(link, stream, frame)

    async def _send_parks(self, link: _ReplicationPeer, stream: RelayStream, key: GroupKey) -> None:
        if (runner := self._groups.runners.get(key)) is None or not runner.keys.parks.version:
            link.parks.pop(key, None)
            return
        parks = runner.keys.parks
        group = runner.offer()
        sent, version = link.parks.get(key, (None, 0))
        news = parks.since(version if sent is parks else 0)
        link.parks[key] = parks, parks.version  # a round that fails is followed by everything
        for some in batched(news, exchange.PARKS_SENT_MAX, strict=False):
            await self._exchange(link, stream, Frame([group._replace(parks=some)]))

    def _new_retries(
        self, link: _ReplicationPeer, key: GroupKey
    ) -> tuple[GroupOffer, Retries, int] | None:
        """Return an offer of the retries that a peer lacks, with their table and its version."""
        if (runner := self._groups.runners.get(key)) is None or not runner.retries.rows.version:
            link.retries.pop(key, None)
            link.copies.pop(key, None)
            return None
        rows = runner.retries.rows
        sent, version = link.retries.get(key, (None, 0))
        news = rows.since(version if sent is rows else 0)
        return (runner.offer()._replace(retries=news), rows, rows.version) if news else None

    async def _send_retries(
        self,
        link: _ReplicationPeer,
        stream: RelayStream,
        offer: GroupOffer,
        rows: Retries,
        version: int,
    ) -> None:
        copy = PeerCopy.SAVED
        for some in batched(offer.retries, exchange.PARKS_SENT_MAX, strict=False):
            answer = await self._exchange(link, stream, Frame([offer._replace(retries=some)]))
            if not answer.groups:
                copy = PeerCopy.IGNORED
            elif not answer.groups[0].retries:
                copy = PeerCopy.NOT_CARRIED
        link.retries[offer.record.key] = rows, version
        link.copies[offer.record.key] = copy

    async def spread_retries(self, key: GroupKey, rows: Retries) -> dict[str, PeerCopy | None]:
        """Send a group's retries now; return each peer's answer, or None if it has given none."""
        version, began = rows.version, trio.current_time()

        def answer_of(link: _ReplicationPeer) -> PeerCopy | None:
            sent, sent_version = link.retries.get(key, (None, 0))
            return link.copies[key] if sent is rows and sent_version >= version else None

        for link in self._links.values():
            if link.copies.get(key) is not PeerCopy.SAVED:  # it may have been upgraded since
                link.retries.pop(key, None)
            link.changed.add(key)
            link.due.set()
            link.hurry.set()
        with trio.move_on_after(_SPREAD_S):
            while not all(map(answer_of, self._links.values())):
                # One peer is enough, but another's answer may show that it would not run them.
                is_over = trio.current_time() > began + AGAIN_S
                is_saved = PeerCopy.SAVED in map(answer_of, self._links.values())
                if is_saved and (is_over or all(map(answer_of, self._connected()))):
                    break
                await trio.sleep(ROUND_S / 20)
        return {peer_text(x.peer): answer_of(x) for x in self._links.values()}

    async def _exchange(self, link: _ReplicationPeer, stream: RelayStream, frame: Frame) -> Frame:
        with trio.fail_after(_CALL_S):
            await self._write(stream, frame._replace(asks=self._asks))
            answer = await self._read(stream)
        if answer.refused:
            raise _UnlistedError("the peer does not list this relay", where=peer_text(link.peer))
        return answer

    async def _write(self, stream: RelayStream, frame: Frame) -> None:
        await stream.send_all(encode_frame(exchange.encode(frame, self._clock_ms())))

    async def _read(self, stream: RelayStream) -> Frame:
        data = await read_frame(stream, exchange.FRAME_BYTES_MAX)
        return exchange.decode(data, self._clock_ms())

    # Receiving.

    async def _serve(self, stream: RelayStream) -> None:
        if (link := self._links.get(stream.peer)) is None:
            await refuse(stream, exchange.encode(Frame(refused=True)))
            return
        self._outbound[link.peer].retry()  # its gateway starts later than its connections
        with self._inbound.serving(stream):
            while True:
                frame = await self._read(stream)
                with trio.CancelScope(shield=True):  # a merge must not end halfway
                    answer = await self._answer(link, frame)
                with trio.fail_after(_CALL_S):
                    await self._write(stream, answer)

    def _to_answer(self, offer: GroupOffer, answer: GroupOffer | None) -> list[GroupOffer]:
        """Return an answer only if it says something."""
        if answer is not None:
            return [answer] if answer.lanes or answer.failures or answer.retries else []
        is_foreign = offer.retries and not self._carries(offer.record.topic)
        return [GroupOffer(offer.record)] if is_foreign else []

    async def _answer(self, link: _ReplicationPeer, frame: Frame) -> Frame:
        ran_until_ms = self._ran_until_ms(link) if link.members else 0
        link.heard_at, answers = trio.current_time(), []
        if frame.asks != (asked := link.asks):
            link.asks, link.everything, link.declines = frame.asks, True, False
            if frame.asks > asked + 1:  # it has restarted
                self._expect_return(link.members, link.heard_at)
                for runner in filter(None, map(self._groups.runners.get, link.members)):
                    runner.keys.hear((), ran_until_ms)
                link.members.clear()
            link.due.set()
        for offer in frame.groups:
            believed, key = link.absence.believed(offer, trio.current_time()), offer.record.key
            answer = await self._groups.merge(believed, link.peer)
            answers += self._to_answer(offer, answer)
            if frame.last and answer is not None:
                self._groups.runners[key].expect(link.peer, offer)
            if frame.last and answer is not None and offer.members:
                link.members[key] = offer.members, offer.running
            elif frame.last and key in link.members:
                del link.members[key]
                self._expect_return([key], link.heard_at)
        with suppress(GatewayError):  # a full disk must not hold up the progress that frees it
            await self.add_retried(frame.retried)
        link.answers = frame.answers or link.answers
        if not frame.missed_ms:
            return Frame(answers)
        marks = await link.absence.answer(frame.missed_ms)
        link.due.set()
        return Frame(answers, marks=marks)


def _fitting(offers: Sequence[GroupOffer]) -> int:
    """Return how many of the first offers one frame has room for."""
    names = accumulate(len(each.holders) for each in offers[: exchange.LANES_MAX])
    return sum(count <= exchange.HOLDERS_MAX for count in names)


def _tells_of_deletions(answer: LaneOffer) -> bool:
    return bool(answer.deleted or answer.deleted_jobs)
