"""`Replication`: sends the progress of groups to the configured peers, and takes theirs.

Each relay pushes to each peer on one stream, in rounds. This file keeps the streams, and decides
when a round is due. `link` has the state of each peer, `rounds` sends, and `answers` receives.
"""

import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId
from luxrelay.node.core.groups.letters.retries import PeerCopy, Retries
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.absence import Absence
from luxrelay.node.core.groups.peers.answers import PeerAnswers
from luxrelay.node.core.groups.peers.calls import CALL_S, UnlistedError, receive_frame, send_frame
from luxrelay.node.core.groups.peers.exchange import Frame
from luxrelay.node.core.groups.peers.link import AGAIN_S, PeerLink, Replica, expect_return
from luxrelay.node.core.groups.peers.rounds import PeerRounds
from luxrelay.node.core.groups.peers.tips import PeerTips, Tips
from luxrelay.node.core.groups.values import (
    FinishedMessage,
    GroupKey,
    GroupRecord,
    JobFailure,
    RetriedRange,
)
from luxrelay.node.core.log import field_log
from luxrelay.node.core.parts import GroupPeers, RelayParts
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream

log = field_log(logging.getLogger("luxrelay.node.gateway"))

ROUND_S: Final = 0.2
"""The least time between two rounds."""
SILENT_S: Final = 3.0
"""After this time without a frame, the members that a peer has reported no longer count."""
_FLUSH_S: Final = 2.0
_PULL_S: Final = 2.0
_SPREAD_S: Final = 5.0
_IDLE_S: Final = 60.0


class Replication:
    """Sends the progress of groups to the configured peers, and merges theirs.

    It runs on the loop, but any thread may call `members`.
    """

    def __init__(self, groups: Replica, parts: RelayParts) -> None:
        self._groups, self._clock_ms = groups, parts.clock_ms
        self._peers = peers = parts.group_peers
        self._links = {
            x: PeerLink(PeerId(x), Absence(parts.store, x, parts.clock_ms))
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
        self._answers = PeerAnswers(groups, parts, self.add_retried)
        self._asks = parts.clock_ms()
        self._pulling = False
        self._now: Callable[[], float] = trio.current_time

    def changed(
        self,
        record: GroupRecord,
        handled: Sequence[FinishedMessage],
        lanes: Collection[NamespaceId],
    ) -> None:
        """Record that a group has changed, has finished messages, or has moved on in lanes."""
        entries = [0, *accumulate(each.entries for each in handled)] if self._links else []
        for link in self._links.values():
            if link.declines:
                continue
            link.add_finished(record, handled, entries)
            link.unsettle(record.key, lanes)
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
        return max((link.ran_until_ms(self._clock_ms()) for link in links), default=0)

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

    def _connected(self) -> list[PeerLink]:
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
        with trio.move_on_after(CALL_S):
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
                    expect_return(self._groups, link.members, link.heard_at)
                await link.absence.save(trio.current_time())
            await trio.sleep(AGAIN_S if self._links else math.inf)

    # Sending.

    async def _talk(self, link: PeerLink, stream: RelayStream) -> Obstacle | None:
        link.declines = False
        rounds = self._rounds(link, stream)
        with suppress(UnlistedError):
            while True:
                link.due = trio.Event()
                link.hurry = trio.Event()
                await rounds.send(leaving=False)
                with trio.move_on_after(ROUND_S):
                    await link.hurry.wait()
                waits = link.unsettled or link.failures.waits
                busy = waits or any(x.members for x in self._groups.runners.values())
                with trio.move_on_after(AGAIN_S if busy else _IDLE_S):
                    await link.due.wait()
        return Obstacle.REFUSED

    def _rounds(self, link: PeerLink, stream: RelayStream) -> PeerRounds:
        return PeerRounds(self._groups, link, stream, lambda: self._asks, self._clock_ms)

    def _ended(self, link: PeerLink, obstacle: Obstacle | None) -> None:
        link.declines = obstacle is not None
        if link.declines:
            link.everything = True
            link.journal.clear()
            link.journal_entries = 0
            link.failures.send_all()

    async def _send_last(self, peers: GroupPeers, link: PeerLink) -> None:
        if link.declines:
            return
        link.again_at = 0.0
        try:
            stream = await peers.host.open_stream(link.peer, exchange.GROUPS)
            try:
                await self._rounds(link, stream).send(leaving=True)
            finally:
                await stream.reset()
        except BROKEN:
            log(logging.WARNING, "a peer lacks progress of groups", peer=peer_text(link.peer))

    async def spread_retries(self, key: GroupKey, rows: Retries) -> dict[str, PeerCopy | None]:
        """Send a group's retries now; return each peer's answer, or None if it has given none."""
        version, began = rows.version, trio.current_time()

        def answer_of(link: PeerLink) -> PeerCopy | None:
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

    # Receiving.

    async def _serve(self, stream: RelayStream) -> None:
        if (link := self._links.get(stream.peer)) is None:
            await refuse(stream, exchange.encode(Frame(refused=True)))
            return
        self._outbound[link.peer].retry()  # its gateway starts later than its connections
        with self._inbound.serving(stream):
            while True:
                frame = await receive_frame(stream, self._clock_ms)
                with trio.CancelScope(shield=True):  # a merge must not end halfway
                    answer = await self._answers.answer(link, frame)
                with trio.fail_after(CALL_S):
                    await send_frame(stream, answer, self._clock_ms)
