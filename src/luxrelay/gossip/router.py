"""`GossipRouter`: takes network events and returns actions for the driver.

Source: LP-6420 §1.2, §4, §5, §6, §7.2, §8.2; decisions G1, G2, G5, G13, G14, G16, G21, G25, G26,
G29.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

# Theory of operation
# Decides: which bytes are a valid frame, whose frames are processed, and when a heartbeat is due.
#   `peer_admission` admits peers, `flow` handles messages, and `Control` passes the rest of a frame
#   to `mesh` and `lazy`. The router collects what they put into the peers' outboxes. `score` counts
#   the peers' behaviour.
# Does not know: sockets, streams, clocks, stores. It asks the driver to `Validate` each message.
#   Batches go through `batch_flow`, which signs new envelopes with the given `EnvelopeSigner`.
# States:
#   a peer     unknown -> connected -> unknown; what it sends while unknown is counted and dropped.
#   a message  unknown -> in validation -> accepted | failed -> unknown. An accepted message is in
#              the seen set and the cache, forwarded and delivered. A failed one is in the failure
#              cache, keyed by its bytes. Copies that arrive during validation share its verdict.
#   `mesh` and `lazy` describe theirs.
# Inputs and the actions that they may cause:
#   peer_connected      Send (our subscriptions) or Disconnect (too many, foreign protocol, refused)
#   peer_disconnected, peer_record   nothing
#   app_score           Disconnect (score)
#   peer_role           Send (PRUNE to a light node)
#   received            Validate, Send (GRAFT, PRUNE, IWANT, messages), Dial, Disconnect (score),
#                       Echo
#   subscribe, unsubscribe   Send (subscription, GRAFT or PRUNE)
#   publish             Send, Echo
#   validated           Send (forward), Deliver, Disconnect (score)
#   wake                Send (GRAFT, PRUNE, IWANT, IHAVE), Disconnect (score, rotation), Discover
# Timers: the heartbeat, and `mesh.hurry_at`. A late `wake` runs one heartbeat, not the missed ones.
#   All other deadlines (back-off, fan-out, seen, promises, validation) are checked in the
#   heartbeat. If a whole heartbeat was missed, the process was stalled, and what arrived meanwhile
#   is still unread. So the deadlines of verdicts and promised messages are extended by that time.
# Bounds: all in `GossipParams`: peers, topics a peer, entries a frame, frame size, messages in
#   validation, known ids, failures, cache, wanted ids, back-offs, bytes queued for a peer. At a
#   limit the oldest record or the newest work is dropped and counted.
# Deviations from the specification: an id enters the seen set only after ACCEPT, and up to
#   digests_max envelopes may share an id (G1); the seen key includes the topic (G2); the `0x`
#   spelling of a namespace topic is the same topic, and a peer is answered in its own spelling
#   (G5); control messages use libp2p's format, not the codes of LP-6420 §7.2 (G6, G29). A score is
#   recomputed at each heartbeat and after each offence; credit counts from the next heartbeat.
# Related code: `luxrelay.node.net.driver` and `luxrelay.sim` drive it;
#   tests/property/test_router.py checks the invariants.
from collections.abc import Container, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from luxrelay.base.location import PlaceResolver
from luxrelay.bus import VerdictKind
from luxrelay.errors import RpcError
from luxrelay.gossip.actions import Action, Send
from luxrelay.gossip.batch_flow import BatchFlow
from luxrelay.gossip.diversity import DiversityParams
from luxrelay.gossip.flow import Flow
from luxrelay.gossip.lazy import Lazy
from luxrelay.gossip.mesh import Mesh
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_admission import Guards, NewPeer, PeerAdmission
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.peers import PeerState, PeerTable
from luxrelay.gossip.resign import EnvelopeSigner
from luxrelay.gossip.roles import NodeRole
from luxrelay.gossip.rpc import Rpc, check_rpc, decode_rpc
from luxrelay.gossip.score import Scores, ScoreTerms
from luxrelay.gossip.score_params import ScoreParams
from luxrelay.gossip.seen import Memory
from luxrelay.gossip.stats import GossipStats
from luxrelay.gossip.topics import fold_topic, parse_topic

if TYPE_CHECKING:
    from random import Random
from luxrelay.gossip.actions import Dial
from luxrelay.gossip.peer_ids import PEER_ID_MAX


class Control:
    """Dispatches the subscriptions and control messages of a frame to `Mesh` and `Lazy`."""

    def __init__(
        self,
        params: GossipParams,
        *,
        own_id: PeerId,
        peers: PeerTable,
        mesh: Mesh,
        lazy: Lazy,
        scores: Scores,
        stats: GossipStats,
        actions: list[Action],
    ) -> None:
        self._params = params
        self._own_id = own_id
        self._peers = peers
        self._mesh = mesh
        self._lazy = lazy
        self._scores = scores
        self._stats = stats
        self._actions = actions
        self._dials = 0

    def subscriptions(self, state: PeerState, rpc: Rpc, now: float) -> None:
        """Handle a peer's subscriptions and unsubscriptions."""
        for subscribe, spelled in rpc.subscriptions:
            if subscribe:
                topic = self._peers.subscribe(state, spelled)
                if topic is not None:
                    self._mesh.peer_subscribed(topic, now)
            else:
                topic = self._peers.unsubscribe(state, spelled)
                if topic is not None:
                    self._mesh.peer_unsubscribed(topic, state, now)

    def hear(self, state: PeerState, rpc: Rpc, now: float) -> None:
        """Handle the control messages of a frame."""
        for spelled in rpc.graft:
            topic = fold_topic(spelled)
            if topic is not None:
                state.pulls_until = 0.0  # a GRAFT means that it has stopped pulling
                self._mesh.on_graft(topic, state, now)
        if rpc.pulls_s:
            until = now + min(rpc.pulls_s, self._params.backoff_max_s)
            self._mesh.peer_pulls(state, until, now)
        for spelled, backoff_s in rpc.prune:
            topic = fold_topic(spelled)
            if topic is not None:
                self._mesh.on_prune(topic, state, backoff_s, now)
        if rpc.suggested and self._params.peer_exchange:
            self._exchange(state, rpc, now)
        if rpc.idontwant:
            self._lazy.on_idontwant(state, rpc.idontwant)
        if rpc.iwant:
            self._lazy.on_iwant(state, rpc.iwant)
        if rpc.ihave:
            self._ihave(state, rpc, now)

    def heartbeat(self) -> None:
        """Reset the limit on dials."""
        self._dials = 0

    def _ihave(self, state: PeerState, rpc: Rpc, now: float) -> None:
        if self._mesh.pulls:
            # Catch-up fetches these. IHAVEs queued on our slow link come in bursts, which is no
            # flood.
            self._stats.ihave_left += sum(len(ids) for _, ids in rpc.ihave)
        elif self._lazy.hears(state, rpc):
            for spelled, ids in rpc.ihave:
                topic = fold_topic(spelled)
                if topic in self._mesh.topics:
                    self._lazy.on_ihave(topic, state, ids, now)

    def _exchange(self, state: PeerState, rpc: Rpc, now: float) -> None:
        """Ask the driver to dial the peers that a trusted peer suggests (20-03)."""
        trusted = state.protected or state.score >= self._scores.params.px_threshold
        for spelled, peer, record in rpc.suggested:
            suggested = PeerId(peer)
            if (
                trusted
                and fold_topic(spelled) in self._mesh.topics
                and 0 < len(peer) <= PEER_ID_MAX
                and 0 < len(record) <= self._params.px_record_max
                and self._dials < self._params.px_dials_max
                and suggested != self._own_id
                and self._peers.get(suggested) is None
                and not self._peers.full()
                and not self._scores.refused_s(suggested, now)
            ):
                self._dials += 1
                self._stats.px_dials += 1
                self._actions.append(Dial(peer=suggested, record=record, by=state.peer))
            else:
                self._stats.px_refused += 1


class GossipRouter:
    """The gossip protocol of LP-6420, as a state machine without I/O.

    The driver must call `drain()` after each input and run the actions in order, then sleep until
    `wake_at()` and call `wake(now)`. An action must never call back into the router.

    Args:
        params: Degrees, timers, bounds.
        rng: The only source of randomness; with a seeded one the router is deterministic.
        own_id: Our peer id; a connection to ourselves is refused.
        scores: The weights and thresholds of peer scoring; None for the defaults.
        diversity: The limits on peers per network, and peer rotation; None turns both off.
        resolver: Maps addresses to autonomous systems and regions, for ``diversity``.
        validators: The validators' key fields, against which a peer's proof is checked.
        signer: Enables batches. It signs new envelopes when a peer needs part of a batch, or single
            envelopes.

    """

    def __init__(
        self,
        params: GossipParams,
        *,
        rng: Random,
        own_id: PeerId,
        scores: ScoreParams | None = None,
        diversity: DiversityParams | None = None,
        resolver: PlaceResolver | None = None,
        validators: Container[bytes] = frozenset(),
        signer: EnvelopeSigner | None = None,
    ) -> None:
        self._params = params
        stats = self._stats = GossipStats()
        actions = self._actions = list[Action]()
        peers = self._peers = PeerTable(params, stats)
        memory = self._memory = Memory(params)
        self._score_params = scores or ScoreParams()
        beat_s, topics_max = params.heartbeat_interval_s, params.topics_max
        ledgers = Scores(self._score_params, heartbeat_s=beat_s, topics_max=topics_max)
        self._scores = ledgers
        mesh = self._mesh = Mesh(params, rng, peers=peers, scores=ledgers, stats=stats)
        lazy = self._lazy = Lazy(
            params, rng, peers=peers, mesh=mesh, memory=memory, scores=ledgers, stats=stats
        )
        self._signer = signer
        flow = Flow if signer is None else partial(BatchFlow, signer=signer)
        self._flow: Flow = flow(
            params,
            peers=peers,
            mesh=mesh,
            lazy=lazy,
            memory=memory,
            scores=ledgers,
            stats=stats,
            actions=actions,
        )
        self._control = Control(
            params,
            own_id=own_id,
            peers=peers,
            mesh=mesh,
            lazy=lazy,
            scores=ledgers,
            stats=stats,
            actions=actions,
        )
        self._admission = PeerAdmission(
            params,
            rng,
            own_id=own_id,
            peers=peers,
            mesh=mesh,
            lazy=lazy,
            scores=ledgers,
            stats=stats,
            actions=actions,
            guards=Guards(diversity, resolver, validators),
        )
        self._heartbeat_at: float | None = None

    # Inputs.

    def peer_connected(
        self,
        peer: PeerId,
        protocol: str,
        outbound: bool,
        now: float,
        *,
        address: str = "",
        protected: bool = False,
    ) -> None:
        """Send a new peer our subscriptions, or ask the driver to disconnect it.

        Args:
            peer: Its id. A second call for a connected peer updates it, and resends our
                subscriptions and the GRAFTs of its meshes.
            protocol: The negotiated stream protocol, one of `PROTOCOLS`.
            outbound: True when we dialed.
            now: Monotonic seconds.
            address: Its IP address, for the limits per host and network; empty if unknown.
            protected: True for a peer that the operator chose: it is admitted from any address,
                never rotated, and its suggestions are dialled.

        """
        self._start(now)
        arrival = NewPeer(protocol, address, outbound=outbound, protected=protected)
        state = self._admission.admit(peer, arrival, now)
        if state is not None:
            for topic, mesh in self._mesh.topics.items():
                state.outbox.subscription(topic, subscribe=True)
                if peer in mesh:  # a second call: it may have lost its state
                    state.outbox.graft(topic)

    def peer_disconnected(self, peer: PeerId, now: float) -> None:
        """Forget a peer; its back-offs, its penalties and the messages it brought stay."""
        self._start(now)
        self._admission.see_off(peer, now)

    def peer_record(self, peer: PeerId, record: bytes) -> bool:
        """Remember the signed peer record of a connected peer, to suggest it to others (20-03).

        Args:
            peer: The record's subject.
            record: As the peer signed it; the driver has checked signature and peer id, and that
                the peer can be reached at its addresses.

        Returns:
            False when the peer is not connected or the record is above ``px_record_max``.

        """
        state = self._peers.get(peer)
        if state is None or len(record) > self._params.px_record_max:
            return False
        state.record = record
        return True

    def peer_role(self, peer: PeerId, role: NodeRole, now: float, *, proof: bytes = b"") -> bool:
        """Record the role that a connected peer claims (20-48).

        Args:
            peer: Its id, as proven by its connection.
            role: What it claims; a light node leaves every mesh, other claims alone change nothing.
            now: Monotonic seconds.
            proof: A validator's proof from `validator_proof`; untrusted bytes.

        Returns:
            True when the peer has proven to be a validator.

        """
        state = self._peers.get(peer)
        if state is None:
            return False
        if role is NodeRole.LIGHT:
            self.peer_is_light(peer, now)
        elif proof:  # whatever its role: a validator's relay need not follow blocks itself
            self._admission.check_validator_proof(state, proof, now)
        return state.ledger.validator

    def peer_passes_on(self, peer: PeerId) -> None:
        """Record that a connected peer derives ``headers/global`` from the namespace topics."""
        state = self._peers.get(peer)
        if state is not None:
            state.passes_on = True

    @property
    def takes_lazy_push(self) -> bool:
        """Whether peers may forward large messages to us as ids only.

        False if mesh deliveries are scored: an id is not a delivery, so honest peers would be
        penalised.
        """
        return not self._scores.watches_mesh

    def peer_takes_lazy_push(self, peer: PeerId) -> None:
        """Record that a connected peer accepts ids in place of large messages."""
        state = self._peers.get(peer)
        if state is not None:
            state.takes_lazy_push = True

    @property
    def takes_batches(self) -> bool:
        """Whether peers may send us many headers in one envelope (G43)."""
        return self._signer is not None

    def peer_takes_batches(self, peer: PeerId, *, takes: bool = True) -> None:
        """Record whether a connected peer accepts many headers in one envelope."""
        state = self._peers.get(peer)
        if state is not None:
            state.takes_batches = takes

    def peer_is_unmetered(self, peer: PeerId) -> None:
        """Exempt a connected peer from `GossipParams.topic_bytes_per_s`."""
        state = self._peers.get(peer)
        if state is not None:
            state.unmetered = True

    def peer_is_direct(self, peer: PeerId, now: float, *, direct: bool) -> None:
        """Record whether a connected peer gets headers in another way.

        Like a direct peer of gossipsub it is then in no mesh, without a PRUNE or a back-off. It is
        neither sent nor offered anything on the topics of headers, and what it sends still counts.
        """
        state = self._peers.get(peer)
        if state is not None and state.direct != direct:
            for topic in self._peers.set_direct(state, direct=direct):
                if direct:
                    self._mesh.peer_is_direct(topic, state, now)
                else:
                    self._mesh.peer_subscribed(topic, now)

    def peer_room(self, peer: PeerId, room: int | None, now: float) -> None:
        """Record how many bytes a connected peer's link can take.

        A peer that becomes slow leaves every mesh and fan-out. It gets ids in place of messages, as
        many as its link could carry, and is sent the messages that it requests.

        Args:
            peer: The peer's id.
            room: Bytes of messages that it may be sent now, 0 or more; None when it is not slow.
            now: Monotonic seconds.

        """
        state = self._peers.get(peer)
        if state is None:
            return
        became_slow = state.room is None and room is not None
        state.room = room
        if became_slow:
            self._stats.slowed += 1
            self._mesh.peer_is_slow(state, now)

    def pull(self, *, pulls: bool, now: float) -> None:
        """Record whether our own link is slow, so that catch-up must fetch the messages.

        While it is, we are in no mesh, ignore announcements, and notify every peer.
        """
        if pulls == self._mesh.pulls:
            return
        self._stats.pulled += pulls
        self._mesh.pull(pulls=pulls, now=now)

    def peer_pulls(self, peer: PeerId) -> bool:
        """Return True while a connected peer reports that it fetches messages by catch-up."""
        state = self._peers.get(peer)
        return state is not None and state.pulls_until > 0

    def app_score(self, peer: PeerId, score: float, now: float) -> None:
        """Set the application's score of a connected peer (gossipsub's P5); initially 0."""
        state = self._peers.get(peer)
        if state is not None:
            state.ledger.app = score
            self._admission.judge(state, now)

    def peer_is_light(self, peer: PeerId, now: float) -> None:
        """Remove a peer that has declared itself a light node from every mesh (G26)."""
        state = self._peers.get(peer)
        if state is not None and not state.light:
            state.light = True
            self._mesh.peer_is_light(state, now)

    def received(self, peer: PeerId, rpc_bytes: bytes, now: float) -> None:
        """Handle one RPC; malformed input never raises.

        Args:
            peer: A connected peer; frames of others are counted and dropped.
            rpc_bytes: One RPC without its length prefix.
            now: Monotonic seconds.

        """
        self._start(now)
        state = self._peers.get(peer)
        if state is None:
            self._stats.strangers += 1
            return
        state.heard_at = now
        rpc = None
        try:
            if state.score >= self._score_params.accept_threshold:
                rpc = decode_rpc(rpc_bytes, self._params)
            else:
                check_rpc(rpc_bytes, self._params)
                self._count_ignored_frame(state)
        except RpcError:
            self._flow.malformed(state)
        if rpc is not None:
            self._handle_frame(state, rpc, now)
        if state.suspect:
            self._admission.judge(state, now)

    def subscribe(self, topic: str, now: float) -> None:
        """Subscribe to a topic; does nothing if already subscribed (20-41).

        Raises:
            TopicError: it is no topic of LP-6420 §2.
            GossipArgumentError: we follow ``topics_max`` topics already.

        """
        self._start(now)
        name = parse_topic(topic).name
        if self._mesh.join(name, now):
            self._stats.follow(name, 2 * self._params.topics_max)
            for state in self._peers:
                state.outbox.subscription(name, subscribe=True)

    def unsubscribe(self, topic: str, now: float) -> None:
        """Unsubscribe from a topic; does nothing if not subscribed (20-41)."""
        self._start(now)
        name = fold_topic(topic)
        if name is not None and self._mesh.leave(name, now):
            self._lazy.topic_left(name)
            self._flow.quota.forget(name)
            self._stats.topics.pop(name, None)
            for state in self._peers:
                state.outbox.subscription(name, subscribe=False)

    def follows(self, topic: str) -> bool:
        """Return True when we follow a topic, in whatever spelling."""
        return fold_topic(topic) in self._mesh.topics

    def publish(self, topic: str, data: bytes, now: float) -> int:
        """Publish a message, and return the number of peers it is sent to.

        The message counts as accepted, because the caller has validated it (LP-6420 §4.2). Returns
        0 if exactly these bytes were published or received before.

        Args:
            topic: The topic, ours or not.
            data: An encoded `RelayMessage` that names this topic.
            now: Monotonic seconds.

        Raises:
            TopicError: it is no topic of LP-6420 §2.
            GossipArgumentError: ``data`` is no envelope for this topic.

        """
        self._start(now)
        return self._flow.publish(fold_topic(topic) or parse_topic(topic).name, data, now)

    def needs_global(self, topic: str) -> bool:
        """Return whether our header on a namespace topic must also go to ``headers/global``.

        Any thread may call it. Source: G34.
        """
        return self._flow.needs_global(topic)

    def has_subscribers(self, topic: str) -> bool:
        """Return whether a connected peer follows a topic; any thread may call it."""
        return bool(self._peers.subscribers(topic))

    def _subscribers(self, topic: str) -> list[PeerId]:
        """Return the connected peers that follow a topic; any thread may call it."""
        return list(self._peers.subscribers(topic))

    def _take_throttled(self, peer: PeerId) -> bool:
        """Return whether a limit has dropped messages of a peer since the last call."""
        state = self._peers.get(peer)
        if state is None or not state.throttled:
            return False
        state.throttled = False
        return True

    def validated(self, token: int, kind: VerdictKind, now: float) -> None:
        """Apply the verdict on a `Validate`; an unknown token is only counted."""
        self._start(now)
        for state in self._flow.on_verdict(token, kind, now):
            self._admission.judge(state, now)

    def validated_each(self, token: int, kinds: Sequence[VerdictKind], now: float) -> None:
        """Do as `validated` does, given verdicts for all `Validate.count` messages, in order."""
        self._start(now)
        for state in self._flow.on_verdicts(token, kinds, now):
            self._admission.judge(state, now)

    def wake(self, now: float) -> None:
        """Run the heartbeat and the mesh's early grafting when they are due."""
        self._start(now)
        if self._mesh.hurry_at is not None and now >= self._mesh.hurry_at:
            self._mesh.hurry(now)
        if self._heartbeat_at is None or now < self._heartbeat_at:
            return
        interval = self._params.heartbeat_interval_s
        late = now - self._heartbeat_at
        self._heartbeat_at += interval
        if self._heartbeat_at <= now:
            self._heartbeat_at = now + interval
            self._memory.pending.postpone(late, now)
            self._lazy.postpone(late, now)
        self._memory.expire(now)
        for token in self._memory.pending.overdue(now):
            self._flow.on_verdict(token, VerdictKind.IGNORE, now)
        self._control.heartbeat()
        self._scores.decay(now)
        for state in list(self._peers):
            state.new_heartbeat(now)
            self._admission.judge(state, now)
        self._admission.rotate(now)
        self._mesh.heartbeat(now)
        self._lazy.heartbeat(now)
        self._memory.cache.shift()

    # Outputs.

    def wake_at(self) -> float | None:
        """Return when to call `wake`; None before the first input."""
        if self._heartbeat_at is None or self._mesh.hurry_at is None:
            return self._heartbeat_at
        return min(self._heartbeat_at, self._mesh.hurry_at)

    def drain(self) -> list[Action]:
        """Return what is to be done since the last call, in order.

        A peer's queued output is packed into as few `Send` actions as ``rpc_max`` allows. These
        come last, so that the driver starts validations first.
        """
        actions = self._actions.copy()
        self._actions.clear()
        actions += self._memory.echoes.take()
        for state in self._peers.take_waiting():
            for frame in state.outbox.take_urgent():
                actions.append(Send(peer=state.peer, data=frame, urgent=True))
            for frame in state.outbox.take_frames():
                actions.append(Send(peer=state.peer, data=frame))
        return actions

    def mesh_peers(self, topic: str) -> tuple[PeerId, ...]:
        """Return the mesh peers of a canonical topic; empty when we do not follow it."""
        return tuple(self._mesh.topics.get(topic, ()))

    def accepted(self) -> int:
        """Return how many messages were accepted so far; cheap, any thread may call it."""
        return self._stats.accepted

    def stats(self) -> GossipStats:
        """Return a copy of all counters and sizes; cost grows with peers and topics."""
        memory, direct = self._memory, [state for state in self._peers if state.direct]
        return replace(
            self._stats,
            resigned=0 if self._signer is None else self._signer.signatures,
            pending=len(memory.pending),
            seen=len(memory.seen) + len(memory.hints),
            failures=len(memory.failures),
            cached=len(memory.cache),
            cached_bytes=memory.cache.size_bytes,
            wanted=len(self._lazy),
            slow=sum(state.room is not None for state in self._peers),
            pulling=self._mesh.pulls,
            pulling_peers=sum(state.pulls_until > 0 for state in self._peers),
            mesh={topic: self._neighbours(topic, direct) for topic in self._mesh.topics},
            forward_ms=self._stats.forward_ms.copy(),
            durations_s=self._stats.durations_s.copy(),
            topics={topic: replace(found) for topic, found in self._stats.topics.items()},
            peers={
                state.peer: replace(
                    state.stats,
                    score=state.score,
                    since=state.since,
                    slow=state.slow,
                )
                for state in self._peers
            },
            departed=dict(self._stats.departed),
        )

    def explain(self, peer: PeerId, now: float) -> ScoreTerms | None:
        """Return a connected peer's score with each of its terms; None if it is not connected."""
        state = self._peers.get(peer)
        return None if state is None else self._scores.explain(state.ledger, now)

    def refuses(self, address: str, *, outbound: bool) -> str:
        """Return why a peer at an IP address would be refused now; empty if it would not.

        The driver asks before it dials or accepts; a protected peer is always admitted.
        """
        return self._admission.refuses(address, outbound=outbound)

    # Helpers.

    def _neighbours(self, topic: str, direct: Sequence[PeerState]) -> int:
        """Return how many peers get a topic's messages at once: its mesh, and the direct ones."""
        linked = sum(topic in state.topics and state.bypasses(topic) for state in direct)
        return len(self._mesh.topics[topic]) + linked

    def _start(self, now: float) -> None:
        if self._heartbeat_at is None:
            self._heartbeat_at = now + self._params.heartbeat_initial_s

    def _handle_frame(self, state: PeerState, rpc: Rpc, now: float) -> None:
        """Handle a decoded frame; ignore its control messages if the peer is graylisted."""
        if rpc.malformed:
            self._flow.malformed(state, rpc.malformed)
        self._control.subscriptions(state, rpc, now)
        self._flow.on_messages(state, rpc.messages, now)
        if state.score >= self._score_params.graylist_threshold:
            self._control.hear(state, rpc, now)
        elif rpc.has_control():
            self._count_ignored_frame(state)

    def _count_ignored_frame(self, state: PeerState) -> None:
        self._stats.unheard += 1
        state.stats.unheard += 1
