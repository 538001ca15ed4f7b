"""Catching up in a simulation: the real `CatchUp` machine over virtual calls.

What is simulated is the store and the transport: a store is a dictionary of lanes, a call takes
two latencies and the uplink of the relay that answers. Paging, holes, several peers and give-ups
are the product's own.

Source: LP-6421 §2.3; decisions P24, P25, J6.
"""

from collections.abc import Callable, Sequence
from typing import Final

from luxrelay.sim.network import Network
from luxrelay.sim.node import Life, SimNode
from luxrelay.sim.traffic import NAMESPACE
from luxrelay.sync.actions import AskHeads, AskPage, Fault, SkipTo
from luxrelay.sync.catchup import CatchUp
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import SyncStatus
from luxrelay.sync.report import AcceptResult, Outcome

HEAD_BYTES: Final = 150
"""The size of a lane's head in an answer, in bytes."""
TIMEOUT_S: Final = 5.0
"""Seconds after which an unanswered call fails."""


class SimRecovery:
    """One catch-up of one node: a table from the machine's actions to virtual calls."""

    def __init__(self, network: Network, node: SimNode, relays: Sequence[SimNode]) -> None:
        self._network = network
        self._node = node
        self._life = node.life
        self._relays = {str(relay.index): relay for relay in relays}
        self._machine = CatchUp(list(self._relays), parent=NAMESPACE)
        self._ended = False

    def start(self) -> None:
        """Begin."""
        store = self._node.store
        self._node.syncing = True
        self._machine.start(store.heads(), store.gaps(), self._network.clock.now)
        self._act()

    def _act(self) -> None:
        now = self._network.clock.now
        for action in self._machine.drain():
            match action:
                case AskHeads():
                    self._call(action.request, action.peer, self._list_at)
                case AskPage():
                    self._call(action.request, action.peer, self._page_at, action)
                case SkipTo():
                    self._network.skipped += 1
        if self._machine.finished:
            if not self._ended:
                self._ended = True
                self._node.syncing = False
                self._network.catch_ups += 1
            return
        wake_at = self._machine.wake_at()
        if wake_at is not None:
            self._network.call_at(max(wake_at, now), self._wake)

    def _wake(self) -> None:
        if self._current():
            self._machine.wake(self._network.clock.now)
            self._act()

    def _current(self) -> bool:
        return self._node.life is self._life and self._node.alive and not self._machine.finished

    # Calls: one latency there, one back behind the bytes of the answer.

    def _call(self, request: int, peer: str, serve: Callable[..., None], *about: object) -> None:
        relay, network = self._relays[peer], self._network
        latency = network.weather.base_latency_s()
        if not network.reachable(self._node, relay):
            network.call_at(network.clock.now + TIMEOUT_S, self._failed, request)
            return
        network.call_at(network.clock.now + latency, serve, request, relay, latency, *about)

    def _list_at(self, request: int, relay: SimNode, latency: float) -> None:
        if not self._network.reachable(self._node, relay):
            self._failed(request)
            return
        heads = relay.store.heads()
        self._answer(relay, latency, HEAD_BYTES * len(heads), self._listed, request, heads)

    def _page_at(self, request: int, relay: SimNode, latency: float, ask: AskPage) -> None:
        if not self._network.reachable(self._node, relay):
            self._failed(request)
            return
        messages, status = relay.store.page(ask)
        size = sum(len(data) for _, data in messages)
        self._answer(relay, latency, size, self._stored, request, messages, status)

    def _answer(
        self, relay: SimNode, latency: float, size: int, take: Callable[..., None], *about: object
    ) -> None:
        depart = self._network.uplink(relay, size)
        self._network.call_at(depart + latency, take, *about)

    def _listed(self, request: int, heads: list[PeerHead]) -> None:
        if self._current():
            self._machine.heads_received(request, heads, self._network.clock.now)
            self._act()

    def _stored(self, request: int, messages: list[tuple[int, bytes]], status: SyncStatus) -> None:
        if not self._current():
            return
        outcomes, contiguous = [], 0
        for _, data in messages:
            outcomes.append(self._network.keep(self._node, data))
        if messages:
            _, namespace_id, _ = self._network.judge.examine(messages[0][1])
            lane = self._node.store.lanes.get(namespace_id)
            contiguous = lane.contiguous if lane is not None else 0
        result = AcceptResult(outcomes=tuple(outcomes), contiguous_seq=contiguous)
        seqs = [seq for seq, _ in messages]
        self._network.synced += result.count(Outcome.STORED)
        self._machine.page_stored(request, seqs, status, result, self._network.clock.now)
        self._act()

    def _failed(self, request: int) -> None:
        if self._current():
            self._machine.failed(request, Fault.UNREACHABLE, self._network.clock.now)
            self._act()


def catch_up(network: Network, node: SimNode, life: Life) -> None:
    """Ask other relays for what is missing, and again after the interval."""
    if node.life is not life or not node.alive:
        return
    plan = network.scenario.sync
    if not node.syncing:
        relays = node.rng.sample(node.book, min(plan.peers, len(node.book)))
        SimRecovery(network, node, relays).start()
    pause = plan.interval_s * (0.75 + node.rng.random() / 2)
    network.call_at(network.clock.now + pause, catch_up, network, node, life)
