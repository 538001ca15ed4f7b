"""`PeerLinks`: keeps the link open to and from each peer that lists this relay too.

A relay subscribes at each peer in ``gossip.peers`` to the topics that it carries, and serves the
subscriptions of those peers. It passes on what it receives, so peers may form any connected graph.
While a link is open, gossip and catch-up leave its peer out.

Source: docs/development/link.md.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.backlog import WorkKind
from luxrelay.node.cluster.link.inbound import LinkReader, SharedWork
from luxrelay.node.cluster.link.outbound import LinkServer
from luxrelay.node.cluster.link.partner_links import PartnerLinks
from luxrelay.node.cluster.link.parts import StreamMetrics, StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.table import LinkTable, State
from luxrelay.node.cluster.refill import Attempt
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.behind import LASTING_MS
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import Obstacle, OutboundStream

_ATTEMPT_S: Final = 0.5
_OPENING_S: Final = 2.0
"""How long a connected peer's link may take to open before others fetch what it would bring."""
_LOOK_S: Final = 0.05
_SILENT_S: Final = 12.0
"""How long a silent peer may leave a mark unanswered and still be shown as live."""
_OBSTACLES: Final = {
    State.REFUSED: ("does not list this relay", "add this relay to that one's gossip.peers"),
    State.UNSUPPORTED: ("declines the link's protocol", "run LuxRelay there"),
}


class PeerLinks:
    """Keeps the links to the peers. Create it on the loop; any thread may call what reports."""

    def __init__(
        self,
        parts: StreamParts,
        host: RelayHost,
        table: LinkTable,
        server: LinkServer,
        barrier: StartupBarrier,
        *,
        partners: PartnerLinks,
        may_lack_topics: bool = False,
    ) -> None:
        self.partners = partners
        self._parts, self._host = parts, host
        self.table, self._links, self.server = table, table.inbound, server
        shared = SharedWork()
        self._readers = {
            peer: LinkReader(parts, table, LinkPeer(peer), shared, partial(self._enter, peer))
            for peer in self._links
        }
        self._progress = LoopWakeup()
        self._attempted_at = time.monotonic()
        self.awaited = bool(self._links and (parts.hosted.patterns or may_lack_topics))
        """Whether the relay may lack messages until a peer has compared with it."""
        self.changed: Observers[()] = Observers()
        """Notified when a link has opened or ended, or its peer has brought what was missed."""
        self._open_barrier = barrier.require("patterns") if self.awaited else lambda: None
        parts.names.learnt.subscribe(lambda _: server.changed(WorkKind.NAME))
        parts.policies.changed.subscribe(partial(server.changed, WorkKind.NAME))
        parts.hosted.changed.subscribe(lambda *_: self._tell_peers())
        parts.hosted.patterns_changed.subscribe(self._tell_peers)
        parts.store.reopened.subscribe(self._store_reopened)
        partners.changed.subscribe(self._tell_peers)
        host.handle(wire.LINK, server.serve, partners=True)

    async def keep(self) -> None:
        """Subscribe at each peer whenever it is connected, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.partners.keep)
            nursery.start_soon(self._keep_reclaiming)
            for peer, reader in self._readers.items():
                ended = partial(self._ended, peer)
                stream = OutboundStream(self._host, peer, [wire.LINK], reader.talk, ended=ended)
                nursery.start_soon(stream.keep)

    async def _keep_reclaiming(self) -> None:
        """Call `OwedMessages.reclaim` for links that are down, as each mark does for an open one.

        It cannot wait for the link: when a lane's messages expire, the store forgets whose it was.
        """
        while self._parts.membership.closed:
            await self._parts.resolved.published.wait()
            for backlog in (each for each in self.table.backlogs.values() if not each.attached):
                backlog.owed.reclaim(self._parts.store._deliveries.is_own)  # noqa: SLF001

    def _ended(self, peer: PeerId, obstacle: Obstacle | None) -> None:
        self._enter(peer, State.AWAY if obstacle is None else State(obstacle.value))

    def _enter(self, peer: PeerId, state: State) -> None:
        self._links[peer].state = state
        if state in _OBSTACLES:
            self._parts.resolved.unmarked(peer)
        self._progress.tell()
        self._tell_peers()
        self.changed.notify()
        links = self._links.values()
        under_way = any(x.state is State.COMPARING and not x.compared for x in links)
        if (any(x.compared for x in links) and not under_way) or not self._silent():
            self._open_barrier()

    def compare_again(self) -> None:
        """Have every peer compare, because messages that were too old may now be kept."""
        for reader in self._readers.values():
            reader.store_reopened()

    def _store_reopened(self) -> None:
        """Compare both ways: an unsynced write may be lost, and a failed one may be there."""
        for reader in (self._readers | self.partners.readers).values():
            reader.store_reopened()
        for backlog in self.table.backlogs.values():
            backlog.compare_again(0, time.monotonic())

    def _tell_peers(self) -> None:
        for reader in (self._readers | self.partners.readers).values():
            reader.changed.tell()

    def _silent(self) -> list[PeerId]:
        """Return the peers that may have what this relay has missed before its start."""
        links = self._links.items()
        return [peer for peer, x in links if not x.compared and x.state not in _OBSTACLES]

    async def first_comparisons(self) -> None:
        """Wait while the link of a connected peer opens, or compares for the first time."""
        until = time.monotonic() + _OPENING_S

        def is_pending(peer: PeerId) -> bool:
            opening = time.monotonic() < until and self._host.is_connected(peer)
            return opening or (self._links[peer].linked and self._links[peer].is_advancing())

        while any(map(is_pending, self._silent())):  # noqa: ASYNC110  no event says that it stalls
            await trio.sleep(_LOOK_S)

    # Reporting.

    async def attempt(self) -> Attempt:
        """Be the step of a refill: wait a moment for the first comparison with each peer."""
        with trio.move_on_after(_ATTEMPT_S):
            while self._silent():
                await self._progress.wait(_ATTEMPT_S)
        since, self._attempted_at = self._attempted_at, time.monotonic()
        # On a slow link or a busy machine, one frame may take longer than a refill waits.
        progressed = any(x.worked_at >= since or x.is_advancing() for x in self._links.values())
        if silent := ", ".join(map(peer_text, self._silent())):
            missing = f"no complete answer on the topics of patterns from {silent}"
            unserved = not any(each.compared for each in self._links.values())
            return Attempt(missing, progressed, unserved=unserved)
        if lacking := max((each.lacking for each in self._links.values()), default=0):
            return Attempt(f"{lacking:,} messages of the topics of patterns cannot be stored yet")
        return Attempt()

    def awaits_policies(self) -> bool:
        """Return whether no peer has sent its signed policies yet, and one may still do so."""
        return not any(x.has_policies for x in self._readers.values()) and bool(self._silent())

    def problems(self, loaded: Callable[[], bool]) -> Iterator[Problem]:
        """Report links that cannot open or keep up; the latter only warn while ``loaded``."""
        yield from self._parts.declined.problems()
        yield from self.partners.exchange.problems()
        for peer, link in self._links.items():
            if self._parts.hosted.patterns and link.state in _OBSTACLES:
                why, remedy = _OBSTACLES[link.state]
                text = f"{peer_text(peer)} {why}, so it sends no topics that patterns carry"
                yield Problem("patterns", text, remedy, failing=False)
            behind_s = link.brought_at - link.bringing_since
            if link.is_bringing() and 1000 * behind_s >= LASTING_MS:
                text = (
                    f"this relay has been behind its peers for {behind_s:,.0f} s: "
                    f"{peer_text(peer)} is sending messages that it has missed"
                )
                remedy = "check the connection to that peer, and this machine's CPU and disk"
                yield Problem("behind-peers", text, remedy, failing=not loaded())

    def state(self, peer: bytes) -> State:
        """Return how far the subscription at a peer of the cluster, or a partner, has come.

        A live peer that neither answers a mark nor sends anything counts as away. The absence of
        its own marks would prove nothing: a relay whose store fails sends none.
        """
        link, backlog = self.table.link(peer), self.table.backlogs.get(PeerId(peer))
        if link.state is State.LIVE and backlog is not None:
            silent_since = max(backlog.mark_sent_at, link.heard_at, link.part_at)
            if time.monotonic() - silent_since >= _SILENT_S:
                return State.AWAY
        return link.state

    def lag(self, peer: bytes) -> tuple[int, float] | None:
        """Return how many messages wait for a peer, and the age of the oldest in seconds.

        None before it has subscribed and been compared with, because it may lack anything.
        """
        backlog, now_ms = self.table.backlogs.get(PeerId(peer)), self._parts.clock_ms()
        if backlog is None or (lag := backlog.lag(now_ms)) is None:
            return None
        count, oldest_ms = lag
        return count, round(max(0, now_ms - (oldest_ms or now_ms)) / 1000, 1)

    def resolved_ms(self, peer: bytes) -> tuple[int | None, int | None]:
        """Return until when this relay has all messages of a peer, and that peer has ours.

        A partner stands for its firm. None is for a time that is not known.
        """
        resolved, backlog = self._parts.resolved, self.table.backlogs.get(PeerId(peer))
        table, link = resolved.book.table, resolved.links.get(peer)
        if link is None or (row := table.rows.get(link[0])) is None or row.unknown:
            return None, None
        floors = {} if backlog is None else backlog.owed.position.floors
        ours = (ms for source, ms in floors.items() if link[0].is_member or source == table.own)
        return row.floor_ms, min((min(ms, table.taken_ms) for ms in ours), default=None)

    def view(self) -> dict[str, Any]:
        """Return the state for the status page."""
        return {peer_text(peer): link.state.value for peer, link in self._links.items()}

    def metrics(self) -> StreamMetrics:
        """Return the counters, and the current backlog."""
        backlog = sum(map(len, self.table.backlogs.values()))
        links = sum(each.linked for each in self._links.values())
        return replace(self._parts.metrics, backlog=backlog, links=links)
