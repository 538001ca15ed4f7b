"""`Repairer`: turns events into `RepairNeeds`, and runs the comparisons that those call for.

A comparison here lists the peer's sequences and fetches the missing ones, which costs both sides
little. Two messages in one slot are left to the periodic comparison of contents, apart from those
of a cut that has just ended.
"""

import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay.base.location import locate
from luxrelay.bus import MsgHeader, NamespaceId, Verdict
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.errors import HeaderError
from luxrelay.gossip import PeerId
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.topics.hosted import HostedNamespace, HostedNamespaces
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.repair.needs import DueComparison, Topic
from luxrelay.node.mesh.repair.notices import RepairNotices
from luxrelay.node.mesh.repair.state import RepairState
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.stream_kinds import PREFIX

LISTINGS_MAX: Final = 16
"""Above this many topics, one listing of all that the peer has is cheaper than one for each."""
_LOOK_S: Final = 0.1
_DECLINED_LOOK_S: Final = 1.0
_LEFT_MAX: Final = 256


class Repairer:
    """Repairs what gossip missed. Create it on the loop; unless noted, any thread may report.

    Args:
        state: Holds the needs.
        catch_up: Has the store, and compares.
        notices: To and from the peers.
        host: Has the connections.
        streams: Makes clients of gossip peers.
        hosted: The topics that the relay follows.
        listed: The peers in ``gossip.peers``.
        waits: Returns whether another way of catching up would bring the same messages now.
        exchange_policies: Fetches the policy versions and closures that a peer has.

    """

    def __init__(
        self,
        state: RepairState,
        catch_up: CatchUpSide,
        notices: RepairNotices,
        *,
        host: RelayHost,
        streams: ReconcileStreams,
        hosted: HostedNamespaces,
        listed: Container[bytes],
        waits: Callable[[], bool],
        exchange_policies: Callable[[PeerId], Awaitable[None]],
    ) -> None:
        self._state, self._needs = state, state.needs
        self._context, self._reconciler = catch_up.context, catch_up.reconciler
        self.notices = notices
        self._host, self._streams, self._hosted = host, streams, hosted
        self._listed = listed
        self._waits = waits
        self._exchange_policies = exchange_policies
        self._due, self._declined = LoopWakeup(), LoopWakeup()
        self._running: dict[PeerId, trio.CancelScope] = {}
        self._left_ms: OrderedDict[PeerId, int] = OrderedDict()
        """When peers left whose contents have not been compared since, Unix milliseconds."""
        self.pages = 0
        """Pages with new messages that gossip peers have served."""
        self.served_by_any = self.served_by_chosen = False
        """Whether such a peer has been compared with to the end, or declines comparisons."""

    # Events.

    def connected(self, peer: PeerId, *, dialled: bool) -> None:
        """Compare everything with a peer that has just begun to gossip; on the loop."""
        place = locate(self._host.remote_host(peer))
        network = "" if place is None else place.host if place.private else place.group
        with self._state.locked() as now:
            self._needs.connected(peer, network, now, chosen=dialled or peer in self._listed)
        self._due.tell()

    def disconnected(self, peer: PeerId) -> None:
        """End the comparison with a peer that has left; on the loop."""
        with self._state.locked() as now:
            self._needs.disconnected(peer, now)
        if peer in self._running:
            self._running[peer].cancel()
        self._left_ms.setdefault(peer, self._context.clock_ms())
        if len(self._left_ms) > _LEFT_MAX:
            self._left_ms.popitem(last=False)

    def dropped(self, peer: PeerId, topic: Topic = None) -> None:
        """Fetch what a peer has gossiped too fast or too late."""
        self._add([peer], topic, certain=True)

    def noticed(self, peer: PeerId, topic: Topic) -> None:
        """Check a peer's claim to have more than it has gossiped."""
        self._add([peer], topic, certain=False)

    def followed(self, entry: HostedNamespace, begins: bool) -> None:
        """Fetch the past of a topic that the relay has begun to follow."""
        if begins:
            self._add(None, entry.namespace_id, certain=True)

    def stored(self, address: str, topic: NamespaceId) -> None:
        """Pass the news on that a peer has served missing messages."""
        if (peer := _peer_at(address)) is not None:
            with self._state.locked() as now:
                self.pages += 1
                self._needs.stored(peer, topic, now)
        if not self._hosted.by_pattern(topic):
            self.notices.tell_all(topic, without=peer)

    def declined(
        self, address: str, topic: NamespaceId, message: WireMessage, verdict: Verdict
    ) -> None:
        """Mark a topic of which a chosen peer has served a message that was not admitted."""
        peer, terms = _peer_at(address), self._context.sink.policy_terms(topic)
        with self._state.locked() as now, suppress(HeaderError):
            if peer is None or peer in self._listed or self._needs.is_chosen(peer):
                header = MsgHeader.decode(message.header)
                self._state.declined.note(topic, header, verdict.reason, terms, now)
        self._declined.tell()

    def _add(self, peers: list[PeerId] | None, topic: Topic, *, certain: bool) -> None:
        if topic is None or self._follows(topic):
            with self._state.locked() as now:
                self._needs.add(peers, topic, now, certain=certain)
            self._due.tell()

    def _follows(self, topic: NamespaceId) -> bool:
        return self._hosted.carries(topic) and not self._hosted.by_pattern(topic)

    def is_fetching(self) -> bool:
        """Return whether another comparison would bring the same messages now."""
        with self._state.locked() as now:
            return self._needs.is_fetching(now)

    def is_level(self) -> bool:
        """Return whether a chosen peer has served the relay, and none is known to have more."""
        with self._state.locked() as now:
            return self.served_by_chosen and not self._needs.marked(now)

    # Comparisons.

    async def keep(self) -> None:
        """Run the comparisons that are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.notices.keep)
            nursery.start_soon(self._keep_declined)
            while True:
                waits = self._waits()
                with self._state.locked() as now:
                    comparison = None if waits else self._needs.begin(now)
                    waiting = self._needs.is_waiting()
                if comparison is None:
                    await self._due.wait(_LOOK_S if waiting else float("inf"))
                else:
                    self._host.faults.start(nursery, "repair", self._run, comparison)

    async def _run(self, comparison: DueComparison) -> None:
        peer, left, cpu_s = comparison.peer, list(comparison.topics), 0.0
        scope = self._running[peer] = trio.CancelScope()
        try:
            with scope, self._streams.client(peer) as client:
                await self._exchange_policies(peer)
                compare = partial(self._compare, client, comparison, self._left_ms.pop(peer, None))
                left, cpu_s = await abandoned_on_cancel(compare)
                if left and not comparison.is_retry and await self._streams.is_declined_by(peer):
                    left = []
        finally:
            if self._running.get(peer) is scope:
                del self._running[peer]
            with self._state.locked() as now:
                # After a disconnection the needs are those of the next connection.
                if not scope.cancel_called:
                    self._needs.ended(peer, left, cpu_s, now)
                self.served_by_any |= not left
                self.served_by_chosen |= not left and self._needs.is_chosen(peer)
            self._due.tell()

    def _compare(
        self, client: RelaySyncClient, comparison: DueComparison, left_ms: int | None
    ) -> tuple[list[Topic], float]:
        """Return the topics that are not finished, and the CPU time; blocks."""
        began_s, fetch = time.thread_time(), partial(self._reconciler.fetch_missing, client)
        topics = list(self._context.parents() if None in comparison.topics else comparison.topics)
        left: list[Topic] = []
        if len(topics) > LISTINGS_MAX and not comparison.is_retry:
            report = fetch(None, among=frozenset(topics))
            left = topics if report is None or report.cut else []
        else:
            # A dead connection is noticed late, and a sender's clock may be behind.
            since_ms = None if left_ms is None else left_ms - 2 * LIVE_TOLERANCE_MS
            for index, topic in enumerate(topics):
                if (report := fetch(topic, contents_from_ms=since_ms)) is None:
                    left += topics[index:]
                    break
                left += [topic] * report.cut
        return left, time.thread_time() - began_s

    # Declined history.

    async def _keep_declined(self) -> None:
        while True:
            await self._declined.wait(float("inf"))
            while await abandoned_on_cancel(self._review_declined):  # noqa: ASYNC110  no event
                await trio.sleep(_DECLINED_LOOK_S)

    def _review_declined(self) -> bool:
        """Settle what has come or expired, and ask again where policies have changed; blocks."""
        store, now_ms = self._context.store, self._context.clock_ms()
        with self._state.locked():
            lacking = self._state.declined.lacking()
        for topic, (terms, samples) in lacking.items():
            settled = samples
            if terms != self._context.sink.policy_terms(topic):
                self._add(None, topic, certain=True)
            else:
                horizon_ms = store.horizon_ms(topic, now_ms)
                settled = [
                    x for x in samples if x.timestamp < horizon_ms or store.has(x.content_id)
                ]
            with self._state.locked():
                self._state.declined.settle(topic, terms, settled)
        return bool(lacking)


def _peer_at(address: str) -> PeerId | None:
    """Return the gossip peer that a sync client reads; None for a relay in ``sync.peers``."""
    return peer_id_from_text(address.removeprefix(PREFIX)) if address.startswith(PREFIX) else None
