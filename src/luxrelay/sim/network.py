"""Nodes and links, stepped in order: the driver of many routers at once.

Theory of operation
  Contract: each router is driven as the libp2p driver does it: feed inputs; `drain()`
    and do the actions in order; `wake(now)` at `wake_at()`. What arrives at a node within one tick
    is fed before one `drain()`, as the frames of one read are.
  Decides: nothing of the protocol. It carries frames, gives verdicts after the time a verdict
    takes, dials where a node has too few connections, and reports connections and disconnections to
    the routers.
  Order: ticks, and within a tick the order in which events were scheduled; then the nodes that
    were touched, in the order of the first touch. All randomness comes from seeded generators, so a
    scenario and a seed are one run, bit for bit.
  Dialing stands in for discovery: a node knows a book of others and keeps `dials` connections out
    of it. A connection takes three latencies; a peer whose connection breaks is told after one.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.bus import MessageId, VerdictKind
from luxrelay.gossip import Deliver, Disconnect, GossipParams, PeerId, Send, Validate
from luxrelay.gossip.actions import Action, Dial, Echo
from luxrelay.gossip.rpc import PROTOCOLS
from luxrelay.sim.event_queue import EventQueue
from luxrelay.sim.links import FRAME_OVERHEAD, Weather
from luxrelay.sim.node import Life, SimLink, SimNode
from luxrelay.sim.plans import Environment
from luxrelay.sim.traffic import TOPIC, TrafficJudge
from luxrelay.sync.report import Outcome


class Conduct:
    """A mute peer: it joins meshes and forwards nothing."""

    def verdict(self, network: Network, node: SimNode, action: Validate) -> VerdictKind:
        """Return the verdict that it gives its own router."""
        del network, node, action
        return VerdictKind.IGNORE


@dataclass(frozen=True, slots=True)
class Violation:
    """Something that must hold and did not."""

    at_s: float
    """When, virtual seconds."""
    node: int
    """The node at which it happened; -1 for the network."""
    what: str
    """Describes the violation in one sentence."""


PING_TIMEOUT_S: Final = 45.0
"""Three pings of 15 s go unanswered before a silent peer is given up."""
VIOLATIONS_MAX: Final = 100
"""Violations that are kept; the count is always complete."""

_FRAME, _VERDICT, _WAKE, _CALL = range(4)


class Network:
    """The nodes of a run and everything between them.

    Args:
        scenario: What to build.
        params: Parameters of every router.
        catch_up: Begins the catch-ups of a node that has started, if the scenario has any.

    """

    def __init__(
        self,
        scenario: Environment,
        params: GossipParams,
        catch_up: Callable[[Network, SimNode, Life], None],
    ) -> None:
        self._catch_up = catch_up
        self.scenario = scenario
        self.params = params
        self.rng = random.Random(f"{scenario.seed}/network")
        self.clock = EventQueue(tick_s=scenario.network.tick_ms / 1000)
        self.weather = Weather(scenario.links, random.Random(f"{scenario.seed}/weather"))
        self.judge = TrafficJudge()
        self.nodes: list[SimNode] = []
        self.by_peer: dict[PeerId, SimNode] = {}
        """The node that currently has each peer id."""
        self.conducts: dict[SimNode, Conduct] = {}
        """The behaviour of each hostile node."""
        self.recorders: dict[int, Callable[[str], None]] = {}
        """Maps each node index to the callback that records its router's inputs."""
        self.ended: list[Life] = []
        """Lives that are over."""
        self.numbers: dict[MessageId, int] = {}
        """Message id to number, of every message of the traffic."""
        self.violations: list[Violation] = []
        self.violation_count = 0
        self.events = 0
        """Events dealt with."""
        self.frames = 0
        """Frames that arrived."""
        self.bytes_sent = 0
        """Bytes that nodes sent, framing included."""
        self.invalid_delivered = 0
        """Messages delivered that were no part of the traffic."""
        self.synced = 0
        """Messages that came by catching up."""
        self.catch_ups = 0
        """Catch-ups that ended."""
        self.skipped = 0
        """Ranges that a catch-up skipped because no peer had them any more."""
        self.router_disconnects = 0
        """Disconnections that routers asked for."""
        self.forged = 0
        """Forged messages that flooders made; each goes to all peers of one."""
        self.suggested = 0
        """Dials that a suggestion of another peer caused."""
        self.refusals = 0
        """Connections that were refused."""
        self.sides_met: list[int] | None = None
        """Which side each node was on, from the end of a partition on."""
        self.contact_at: float | None = None
        """When the first connection across was made after that."""
        self._cost_s = scenario.validation.cost_us / 1e6
        self._delay_s = scenario.validation.delay_ms / 1e3
        self._touched: dict[int, SimNode] = {}
        self._effects: dict[type[Action], Callable[[SimNode, Any], None]] = {
            Validate: self._do_validate,
            Deliver: self._do_deliver,
            Disconnect: self._do_disconnect,
            Dial: self._do_dial,
            Echo: lambda _node, _action: None,  # no simulated node keeps receipts
        }

    # Time.

    def run(self, until_s: float) -> None:
        """Run all events up to a virtual time."""
        while events := self.clock.next_tick(until_s):
            self._step(events)

    def call_at(self, at_s: float, call: Callable[..., None], *about: object) -> None:
        """Call ``call(*about)`` at a virtual time."""
        self.clock.add(at_s, (_CALL, call, about))

    def touch(self, node: SimNode) -> None:
        """Mark a node, so that its router is drained at the end of this tick."""
        self._touched[node.index] = node

    def _step(self, events: list[Any]) -> None:
        now, touched, weather = self.clock.now, self._touched, self.weather
        plain = weather.plain
        self.events += len(events)
        for event in events:
            kind = event[0]
            if kind == _FRAME:
                link = event[1]
                node = link.target
                if not link.open or node.side != link.source.side:
                    weather.lost += 1
                    continue
                self.frames += 1
                data = event[2] if plain else weather.through(event[2])
                node.router.received(link.source_peer, data, now)
                touched[node.index] = node
            elif kind == _VERDICT:
                _, node, life, token, verdict = event
                if node.life is life and node.router is not None:
                    node.router.validated(token, verdict, now)
                    touched[node.index] = node
            elif kind == _WAKE:
                _, node, life = event
                if node.life is life and node.router is not None:
                    node.router.wake(now)
                    touched[node.index] = node
            else:
                event[1](*event[2])
        # Draining a node may disconnect others, which are then touched and drained in turn.
        while touched:
            batch = list(touched.values())
            touched.clear()
            for node in batch:
                self._act(node)

    # The table from action to effect.

    def _act(self, node: SimNode) -> None:
        router = node.router
        if router is None:
            return
        effects, links = self._effects, node.links
        for action in router.drain():
            if type(action) is Send:  # nearly all are
                found = links.get(action.peer)
                if found is not None:
                    self.send_raw(found[0], action.data)
            else:
                effects[type(action)](node, action)
        wake_at, due = router.wake_at(), node.wake_due
        if wake_at is not None and (due is None or wake_at < due or due <= self.clock.now):
            node.wake_due = wake_at
            self.clock.add(wake_at, (_WAKE, node, node.life))

    def send_raw(self, link: SimLink, data: bytes) -> None:
        """Put a frame on its way."""
        size, clock = len(data) + FRAME_OVERHEAD, self.clock
        self.bytes_sent += size
        arrive = self.weather.arrival(link, size, clock.now)
        if arrive is not None:
            clock.add(arrive, (_FRAME, link, data))

    def uplink(self, node: SimNode, size: int) -> float:
        """Return when ``size`` bytes that a node sends outside gossip have left it."""
        rate, now = self.weather.plan.bandwidth_bytes_s, self.clock.now
        self.bytes_sent += size
        if not rate:
            return now
        node.uplink_free_at = max(now, node.uplink_free_at) + size / rate
        return node.uplink_free_at

    def _do_validate(self, node: SimNode, action: Validate) -> None:
        conduct = self.conducts.get(node)
        if conduct is None:
            verdict = self.judge.verdict(action.data)
        else:
            verdict = conduct.verdict(self, node, action)
        node.cpu_free_at = max(self.clock.now, node.cpu_free_at) + self._cost_s
        done_at = node.cpu_free_at + self._delay_s
        self.clock.add(done_at, (_VERDICT, node, node.life, action.token, verdict))

    def _do_deliver(self, node: SimNode, action: Deliver) -> None:
        number = self.numbers.get(action.message_id)
        if number is None:
            self.invalid_delivered += 1
            return
        if number in node.life.got:
            self.violated(node, f"message {number} was delivered twice")
        node.life.got[number] = self.clock.now
        self.keep(node, action.data)

    def _do_disconnect(self, node: SimNode, action: Disconnect) -> None:
        self.router_disconnects += 1
        found = node.links.get(action.peer)
        if found is not None:
            # A peer that was refused for lack of room may return, but is not redialled at once.
            pause = max(action.refuse_s, self.scenario.network.redial_s)
            node.refused[action.peer] = self.clock.now + pause
            self.disconnect(found[0])

    def _do_dial(self, node: SimNode, action: Dial) -> None:
        other = self.by_peer.get(action.peer)
        if other is not None and self._may_dial(node, other, self.clock.now):
            self.suggested += 1
            self.dial(node, other)

    def keep(self, node: SimNode, data: bytes) -> Outcome:
        """Store a message at a node."""
        kind, namespace_id, seq = self.judge.examine(data)
        if kind is not VerdictKind.ACCEPT:
            return Outcome.REJECTED
        return Outcome.STORED if node.store.put(namespace_id, seq, data) else Outcome.DUPLICATE

    def violated(self, node: SimNode | None, what: str) -> None:
        """Note that something does not hold that must hold always."""
        self.violation_count += 1
        if len(self.violations) < VIOLATIONS_MAX:
            index = -1 if node is None else node.index
            self.violations.append(Violation(self.clock.now, index, what))

    # Starting, stopping and connecting nodes.

    def start(self, node: SimNode, *, fresh: bool = False) -> None:
        """Start a node: it follows the topic and begins to dial."""
        now = self.clock.now
        # A recording is of a node's first life.
        record = self.recorders.pop(node.index, None)
        router = node.begin(self.scenario, self.params, now, fresh=fresh, record=record)
        self.by_peer[node.peer] = node
        router.subscribe(TOPIC, now)
        self.touch(node)
        self._upkeep(node, node.life)
        interval = self.scenario.sync.interval_s
        if interval and not node.hostile:
            # A started node asks soon; then all of them at their own pace.
            self.call_at(now + min(1.0, interval), self._catch_up, self, node, node.life)

    def crash(self, node: SimNode, *, silent: bool = False) -> None:
        """End a node at once; its peers notice after a latency, or by their pings if ``silent``."""
        if node.router is None:
            return
        life = node.life
        life.died_at, life.stats = self.clock.now, node.router.stats()
        self.ended.append(life)
        node.router = None
        del self.by_peer[node.peer]
        for link, _ in node.links.values():
            after = PING_TIMEOUT_S if silent else link.latency_s
            self._end(link, after)
        node.links = {}

    def reachable(self, node: SimNode, other: SimNode) -> bool:
        """Return True when two nodes run and no partition is between them."""
        return node.alive and other.alive and node.side == other.side

    def dial(self, node: SimNode, other: SimNode) -> None:
        """Let a node dial another; the answer takes three latencies."""
        node.dialling[other.index] = None
        latency = self.weather.base_latency_s()
        self.call_at(self.clock.now + 3 * latency, self._dialled, node, node.life, other, latency)

    def _dialled(self, node: SimNode, life: Life, other: SimNode, latency: float) -> None:
        if node.life is not life or not node.alive:
            return
        node.dialling.pop(other.index, None)
        now = self.clock.now
        if not self.reachable(node, other) or other.peer in node.links or node.peer in other.links:
            return
        assert node.router is not None
        assert other.router is not None
        if (
            other.refused.get(node.peer, 0) > now
            or node.refused.get(other.peer, 0) > now
            or other.router.refuses(node.address, outbound=False)
            or node.router.refuses(other.address, outbound=True)
        ):
            self.refusals += 1
            node.refused[other.peer] = now + self.scenario.network.redial_s
            return
        there, back = SimLink(node, other, latency), SimLink(other, node, latency)
        there.back, back.back = back, there
        node.links[other.peer] = there, True
        other.links[node.peer] = back, False
        sides = self.sides_met
        if sides and self.contact_at is None and sides[node.index] != sides[other.index]:
            self.contact_at = now
        for own, peer, dialed in ((node, other, True), (other, node, False)):
            assert own.router is not None
            own.router.peer_connected(peer.peer, PROTOCOLS[0], dialed, now, address=peer.address)
            # Stands for the signed peer record that its hello brings.
            own.router.peer_record(peer.peer, peer.peer)
            self.touch(own)

    def disconnect(self, link: SimLink) -> None:
        """End a connection from one side; the other one notices after a latency."""
        self._forget(link)
        self._end(link, link.latency_s)

    def sever(self, link: SimLink) -> None:
        """End a connection at both sides at once."""
        self._forget(link)
        self._end(link, 0.0)

    def _end(self, link: SimLink, after_s: float) -> None:
        assert link.back is not None
        link.open = link.back.open = False
        self.call_at(self.clock.now + after_s, self._forget, link.back)

    def _forget(self, link: SimLink) -> None:
        """Report a link's end to its source node, unless it already knows."""
        node = link.source
        found = node.links.get(link.peer)
        if found is None or found[0] is not link:
            return
        del node.links[link.peer]
        if node.router is not None:
            node.router.peer_disconnected(link.peer, self.clock.now)
            self.touch(node)

    # What a node does by the clock.

    def _upkeep(self, node: SimNode, life: Life) -> None:
        """Dial the kept peers that are missing, then others while connections are too few."""
        if node.life is not life or node.router is None:
            return
        now = self.clock.now
        absent = [other for other in node.kept if self._may_dial(node, other, now)]
        lacking = node.dials - node.outbound() - len(node.dialling)
        if lacking > len(absent):
            others = [
                other
                for other in node.book
                if other not in absent and self._may_dial(node, other, now)
            ]
            absent += node.rng.sample(others, min(lacking - len(absent), len(others)))
        router = node.router
        for other in absent:
            if not router.refuses(other.address, outbound=True):
                self.dial(node, other)
        pause = self.scenario.network.redial_s * (0.5 + node.rng.random())
        self.call_at(now + pause, self._upkeep, node, life)

    def _may_dial(self, node: SimNode, other: SimNode, now: float) -> bool:
        return (
            other.peer not in node.links
            and other.index not in node.dialling
            and node.refused.get(other.peer, 0) <= now
        )
