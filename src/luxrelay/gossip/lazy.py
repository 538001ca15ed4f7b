"""Lazy gossip: IHAVE to a few peers, IWANT for missed messages, IDONTWANT.

Source: LP-6420 §4.1, §4.2, §5.3, §7.2; gossipsub v1.1, v1.2; decisions G1, G14, G15, G16, G29,
G42.
"""

# Theory of operation
# Decides: to which peers recent ids are announced, from which peer an announced id is requested,
#   what is resent on request, and which peers get IDONTWANT for a large message (gossipsub 1.2).
# Does not know: whether a message is valid. It looks ids up among the accepted messages, those in
#   validation, and the message cache.
# States: each id on a topic is unknown, wanted, or known. A wanted id was requested from at least
#   one peer whose promise has not expired, and may have further holders to ask:
#     unknown -> wanted   an IHAVE names it
#     wanted  -> wanted   a heartbeat later the next holder is asked; later still if all peers are
#                         slow, because then our own link is slow and a second copy would make it
#                         slower
#     wanted  -> unknown  every promise is broken and no holder is left
#     wanted  -> known    a message with the id arrives; if it proves invalid, the id is unknown
#                         again and the next IHAVE causes a new request
# Inputs: `on_ihave` may request; `on_iwant` may send; `arrived` ends a want; `kept` ends one peer's
#   promise; `peer_left` and `topic_left` forget; `heartbeat` requests, counts broken promises and
#   announces. Peers below the gossip threshold are ignored and get no gossip.
# Timers: only `heartbeat(now)`. A peer's IDONTWANT is remembered for idontwant_heartbeats.
# Bounds, per peer and heartbeat: ihave_messages_max RPCs with IHAVE; ihave_ids_max ids each looked
#   up from those, requested from it and announced to it; iwant_ids_max ids in its IWANTs;
#   idontwant_ids_max in its IDONTWANTs. Overall: wanted_max wanted ids, half of them reserved in
#   equal shares for peers_max peers; wanted_peer_max requested from one peer; iwant_retransmit_max
#   sends of one message to one peer.
# Lazy push: a large message is forwarded as IDONTWANT and IHAVE of its id in one frame, to peers
#   that offered this in their hello. A peer that neither requests nor declines it within
#   lazy_push_heartbeats is sent the message, if it is still in the mesh and its queue has space.
# While our own link is slow nothing is requested, because catch-up fetches the messages.
# Deviations from the specification: an id is requested from one holder a heartbeat, not from all at
#   once, because copies are costly here; each peer that announces and never delivers delays it by
#   one heartbeat. Every id has a promise, not just one chosen id of a request. D_lazy is literal,
#   without gossipsub's factor of a quarter of all peers (LP-6420 §4.1). All promises broken in one
#   heartbeat count as one offence, or a slow link would look like an attack. IDONTWANT is sent when
#   a message is accepted, not when its first copy arrives: ids name slots (LP-6420 §4.3), so a
#   forged copy would keep the real one away. For the same reason a peer's IDONTWANT suppresses only
#   the first message of a slot; if two candidates exclude each other on two sides of the network,
#   sync brings the second. A broken promise is no offence while that peer's messages wait for our
#   verdicts, because then we are the slow side.
# Related code: `flow` uses the holders to avoid sending a message to peers that have it.

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from luxrelay.bus import MessageId
from luxrelay.gossip.mesh import Mesh
from luxrelay.gossip.message_keys import Slot
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.peers import PeerState, PeerTable
from luxrelay.gossip.resign import BatchedMessage, regroup
from luxrelay.gossip.rpc import Rpc, encode_ihave
from luxrelay.gossip.score import Scores
from luxrelay.gossip.seen import CachedMessage, Memory
from luxrelay.gossip.stats import GossipStats
from luxrelay.gossip.topics import TopicKind

if TYPE_CHECKING:
    from random import Random

ID_BYTES: Final = 32
_FOLLOWUPS_MAX: Final = 10
"""The longest extension of a promise, in `iwant_followup_s`, while the peer delivers other
messages."""
_RETRY_FACTOR: Final = 2
"""A second holder is asked after this multiple of the quickest peer's response time, which counts
as at most `iwant_followup_s`."""
_QUICK_S: Final = 30.0
"""A measured response time stays valid for this many seconds."""


class Want:
    """An id that was requested with IWANT."""

    __slots__ = ("asked", "holders", "look_at", "retry_at", "since")

    def __init__(self, retry_at: float) -> None:
        self.holders: dict[PeerId, None] = {}
        """The peers that announced it and were not asked yet."""
        self.asked: dict[PeerId, float] = {}
        """The peers that were asked, each with the deadline of its promise."""
        self.since: dict[PeerId, float] = {}
        """When each of them was asked."""
        self.retry_at = retry_at
        """When a second holder may be asked; from then on one each heartbeat."""
        self.look_at = retry_at
        """Nothing is due before this time, so a heartbeat can skip most wants."""

    def plan(self) -> None:
        """Set `look_at` to the next promise deadline or retry."""
        due = min(self.asked.values(), default=self.retry_at)
        self.look_at = min(due, self.retry_at) if self.holders else due


class Lazy:
    """Announcements and requests of a router."""

    def __init__(
        self,
        params: GossipParams,
        rng: Random,
        *,
        peers: PeerTable,
        mesh: Mesh,
        memory: Memory,
        scores: Scores,
        stats: GossipStats,
    ) -> None:
        self._params = params
        self._scores = scores
        self._rng = rng
        self._peers = peers
        self._mesh = mesh
        self._memory = memory
        self._stats = stats
        self._wants: dict[Slot, Want] = {}
        self._beats = 0
        self._retry_delay_s = 0.0
        """No other holder is asked for an id within this many seconds of the last request."""

    def __len__(self) -> int:
        return len(self._wants)

    def hears(self, state: PeerState, rpc: Rpc) -> bool:
        """Count an RPC with IHAVE; return False if the peer's score or limit rules it out."""
        if state.score < self._scores.params.gossip_threshold:
            return False
        if rpc.idontwant:
            declined = set(rpc.idontwant[: self._params.idontwant_ids_max])
            if all(declined.issuperset(ids) for _, ids in rpc.ihave):
                # Lazy pushes come one by one, as messages do; the cap on IDONTWANT bounds them.
                state.lazy_pushes = True
                return not state.flooded
        state.ihave_rpcs += 1
        if state.ihave_rpcs > self._params.ihave_messages_max:
            self.flooded(state)
            return False
        return True

    def flooded(self, state: PeerState) -> None:
        """Penalise a peer for exceeding a limit, once a heartbeat (gossipsub's P7; 20-36)."""
        if not state.flooded:
            state.flooded = state.suspect = True
            state.stats.control_floods += 1
            self._stats.control_floods += 1
            self._scores.misbehaved(state.ledger, self._scores.params.control_flood)

    def on_ihave(self, topic: str, state: PeerState, ids: Sequence[bytes], now: float) -> None:
        """Request the ids that are not known, in validation or already requested (20-35)."""
        ask: list[MessageId] = []
        room = min(self._request_capacity(state), self._table_capacity(state))
        heard = ids[: max(0, self._params.ihave_ids_max - state.ihave_heard)]
        state.ihave_heard += len(heard)
        self._stats.ihave_refused += len(ids) - len(heard)
        has, pending = self._memory.has, self._memory.pending
        # Do not request a header on headers/global that has arrived on its namespace's topic.
        came = self._memory.delivered if topic.endswith(TopicKind.HEADERS_GLOBAL) else ()
        echoes = self._memory.echoes or None
        for raw in heard:
            slot: Slot = (topic, raw)  # type: ignore[assignment]  # its length is checked below
            if has(slot):
                if echoes is not None:
                    echoes.announced(slot, state.peer)
                continue
            if raw in came:
                continue
            if len(raw) != ID_BYTES or pending.note_holder(slot, state.peer):
                continue
            want = self._wants.get(slot)
            if want is not None:
                if state.peer not in want.asked:
                    want.holders[state.peer] = None
                    want.look_at = min(want.look_at, want.retry_at)
            elif len(ask) >= room:
                self._stats.ihave_refused += 1
            else:
                want = self._wants[slot] = Want(now + self._params.heartbeat_interval_s)
                self._promise(want, state, now)
                ask.append(slot[1])
        if ask:
            state.outbox.iwant(ask)

    def on_iwant(self, state: PeerState, ids: Sequence[bytes]) -> None:
        """Send what is still in the cache, on topics the peer follows (20-17, 20-36)."""
        if state.score < self._scores.params.gossip_threshold:
            return
        heard = ids[: max(0, self._params.iwant_ids_max - state.iwant_heard)]
        state.iwant_heard += len(heard)
        if len(heard) < len(ids):
            self._stats.iwant_refused += len(ids) - len(heard)
            self.flooded(state)
        batched: list[BatchedMessage] = []
        for message in self._servable(state, heard):
            if isinstance(message, BatchedMessage):
                message.count_sent(state.peer)  # sent or not, it may cost us a signature
                batched.append(message)
            elif state.outbox.message(message.wire(state.spell(message.topic))):
                message.count_sent(state.peer)
                state.lazy_pushed.pop(message.message_id, None)
                self._stats.iwant_served += 1
        for batch in regroup(batched):
            self._stats.iwant_served += batch.send(state, batch.messages)

    def _servable(self, state: PeerState, ids: Sequence[bytes]) -> Iterator[CachedMessage]:
        """Yield the cached messages of these ids that the peer may be sent."""
        for raw in ids:
            for message in self._memory.cache.get(MessageId(raw)):
                if message.topic not in state.topics or state.has_beside(message.beside):
                    continue
                if message.sent_to(state.peer) >= self._params.iwant_retransmit_max:
                    self._stats.iwant_refused += 1
                elif not state.takes(message.size, overdraw=self._params.rpc_max):
                    self._stats.slow_spared += 1
                else:
                    yield message

    def on_idontwant(self, state: PeerState, ids: Sequence[bytes]) -> None:
        """Remember the ids that a peer does not want to be sent (20-36)."""
        heard = ids[: max(0, self._params.idontwant_ids_max - state.declined_heard)]
        state.declined_heard += len(heard)
        if len(heard) < len(ids):
            self._stats.idontwant_refused += len(ids) - len(heard)
            self.flooded(state)
        for raw in heard:
            if len(raw) == ID_BYTES and raw not in state.declined:
                state.declined[raw] = self._beats
            state.lazy_pushed.pop(raw, None)

    def decline(self, state: PeerState, message_id: MessageId) -> None:
        """Send IDONTWANT for a message, if the peer speaks gossipsub 1.2."""
        if self._may_decline(state):
            state.outbox.idontwant(message_id)
            state.declined_sent += 1
            self._stats.idontwant_sent += 1

    def push(self, state: PeerState, message: CachedMessage) -> bool:
        """Forward a message as its id; return False if it must be sent in full."""
        if not (state.takes_lazy_push and self._may_decline(state)):
            return False
        if not state.outbox.lazy_push(state.spell(message.topic), message.message_id):
            return False
        state.lazy_pushed[message.message_id] = (message, self._beats)
        state.declined_sent += 1
        self._stats.idontwant_sent += 1
        self._stats.lazy_pushed += 1
        return True

    def _may_decline(self, state: PeerState) -> bool:
        # Use half the limit: two of our heartbeats may fall into one of the peer's.
        return state.declines and 2 * state.declined_sent < self._params.idontwant_ids_max

    def _push_overdue(self, state: PeerState) -> None:
        """Send what a mesh peer has neither asked for nor declined (G42)."""
        params = self._params
        before = self._beats - min(params.lazy_push_heartbeats, params.history_length - 1)
        for message_id, (message, beat) in list(state.lazy_pushed.items()):
            if beat > before:
                return
            del state.lazy_pushed[message_id]
            if state.peer in self._mesh.topics.get(message.topic, ()) and state.outbox.message(
                message.wire(state.spell(message.topic))
            ):
                self._stats.forwarded += 1
                self._stats.lazy_push_overdue += 1

    def arrived(
        self, slot: Slot, state: PeerState | None = None, now: float = 0.0
    ) -> dict[PeerId, None]:
        """Stop wanting an id; return the peers that announced it.

        Args:
            slot: The id on its topic.
            state: The peer that sent it; None if it is no longer wanted.
            now: Monotonic seconds.

        """
        want = self._wants.pop(slot, None)
        if want is None:
            return {}
        if state is not None and state.peer in want.asked:
            state.took(now - want.since[state.peer], now)
        for peer in want.asked:
            self._release(peer)
        return want.holders | dict.fromkeys(want.asked)

    def kept(self, slot: Slot, state: PeerState) -> None:
        """End one peer's promise: it sent the message, although we could not process it."""
        want = self._wants.get(slot)
        if want is not None and want.asked.pop(state.peer, None) is not None:
            self._release(state.peer)
            if not want.holders and not want.asked:
                del self._wants[slot]

    def topic_left(self, topic: str) -> None:
        """Drop the wants of a topic that we left, without counting broken promises."""
        for slot in [slot for slot in self._wants if slot[0] == topic]:
            self.arrived(slot)

    def peer_left(self, peer: PeerId) -> None:
        """Expect nothing more of a peer."""
        for slot, want in list(self._wants.items()):
            want.holders.pop(peer, None)
            want.asked.pop(peer, None)
            if not want.holders and not want.asked:
                del self._wants[slot]

    def postpone(self, seconds: float, now: float) -> None:
        """Extend every promise by ``seconds``, but not beyond that of a request made now."""
        latest = now + self._params.iwant_followup_s
        for want in self._wants.values():
            for peer, until in want.asked.items():
                want.asked[peer] = min(until + seconds, latest)
            want.plan()

    def heartbeat(self, now: float) -> None:
        """Count broken promises, ask the next holders, announce what is recent."""
        self._beats += 1
        for state in self._peers:
            if state.declined:
                state.forget_declined(self._beats - self._params.idontwant_heartbeats + 1)
            if state.lazy_pushed:
                self._push_overdue(state)
        if self._wants:
            took = [each.took_s for each in self._peers if each.took_at > now - _QUICK_S]
            quickest = min(took, default=0.0)
            self._retry_delay_s = _RETRY_FACTOR * min(quickest, self._params.iwant_followup_s)
            self._retry(now)
        self._announce()
        self._announce_to_slow()

    def _retry(self, now: float) -> None:
        asks: dict[PeerId, list[MessageId]] = {}
        unreliable: dict[PeerId, PeerState] = {}
        for slot, want in [(s, w) for s, w in self._wants.items() if w.look_at <= now]:
            self._expire(want, unreliable, now)
            if self._mesh.pulls:
                want.holders.clear()
            if want.holders and now >= want.retry_at and not self._asked_lately(want, now):
                self._ask_next(slot, want, asks, now)
            if want.holders or want.asked:
                want.plan()
            else:
                del self._wants[slot]
        for peer, ids in asks.items():
            state = self._peers.get(peer)
            if state is not None:
                state.outbox.iwant(ids)
        for peer, state in unreliable.items():
            if not self._memory.pending.of_peer(peer):
                state.suspect = True
                self._scores.misbehaved(state.ledger, self._scores.params.broken_promise)

    def _asked_lately(self, want: Want, now: float) -> bool:
        """Return True while a request is recent enough that its answer may still come."""
        return any(now - want.since[peer] < self._retry_delay_s for peer in want.asked)

    def _expire(self, want: Want, unreliable: dict[PeerId, PeerState], now: float) -> None:
        """Count an id's broken promises, and collect the peers at fault in ``unreliable``."""
        for peer in [peer for peer, until in want.asked.items() if until <= now]:
            if self._still_delivers(want, peer, now):
                continue
            del want.asked[peer]
            state = self._release(peer)
            if state is not None and state.heard_at <= want.since[peer]:
                self._stats.promises_stalled += 1  # it may be disconnected: no penalty
                continue
            self._stats.promises_broken += 1
            if state is not None:
                state.stats.promises_broken += 1
                unreliable[peer] = state

    def _still_delivers(self, want: Want, peer: PeerId, now: float) -> bool:
        """Return True, and extend the promise, if other messages keep arriving from the peer.

        Then its link is slow and the requested message is queued behind them. The extension is
        limited by `_FOLLOWUPS_MAX`.
        """
        state, params = self._peers.get(peer), self._params
        since = want.since[peer]
        if state is None or now - since >= _FOLLOWUPS_MAX * params.iwant_followup_s:
            return False
        if state.delivered_at <= max(since, now - params.iwant_followup_s):
            return False
        want.asked[peer] = state.delivered_at + params.iwant_followup_s
        return True

    def _ask_next(
        self, slot: Slot, want: Want, asks: dict[PeerId, list[MessageId]], now: float
    ) -> None:
        peer = next(iter(want.holders))
        del want.holders[peer]
        state = self._peers.get(peer)
        if state is None or state.score < self._scores.params.gossip_threshold:
            return
        ids = asks.setdefault(peer, [])
        if self._request_capacity(state) > 0 and len(ids) < state.outbox.ids_room():
            ids.append(slot[1])
            self._promise(want, state, now)
        else:
            self._stats.ihave_refused += 1

    def _announce(self) -> None:
        """Announce recent ids to ``d_lazy`` peers outside mesh and fan-out (LP-6420 §4.2)."""
        threshold = self._scores.params.gossip_threshold
        for (topic, beside), ids in self._memory.cache.recent().items():
            near = self._mesh.near(topic)
            others = [
                state
                for peer, state in self._peers.subscribers(topic).items()
                if peer not in near
                and not state.slow
                and not state.has_beside(beside)
                and state.score >= threshold
            ]
            # Encode once for each spelling of the topic: most peers get the same ids.
            whole: dict[str, list[bytes]] = {}
            for state in self._rng.sample(others, min(self._params.d_lazy, len(others))):
                room = self._params.ihave_ids_max - state.ihave_sent
                spelled = state.spell(topic)
                if len(ids) <= room:
                    count, bodies = len(ids), whole.get(spelled)
                    if bodies is None:
                        bodies = whole[spelled] = encode_ihave(spelled, ids, self._params.rpc_max)
                else:
                    part = self._rng.sample(ids, room)
                    count, bodies = len(part), encode_ihave(spelled, part, self._params.rpc_max)
                if count:
                    state.ihave_sent += count
                    state.outbox.ihave(count, bodies)

    def _announce_to_slow(self) -> None:
        """Announce to each slow peer the newest ids whose messages its link could carry.

        It requests those that it lacks, so its link carries each message once, however many
        announce it.
        """
        threshold = self._scores.params.gossip_threshold
        for state in self._peers:
            if not state.room or state.room < 0 or state.pulls_until or state.score < threshold:
                continue
            found: dict[str, dict[MessageId, None]] = {}
            left, count = state.room, self._params.ihave_ids_max - state.ihave_sent
            for message in self._memory.cache.newest():
                if left <= 0 or count <= 0:
                    break
                subscribed = state.peer in self._peers.subscribers(message.topic)
                if not subscribed or state.has_beside(message.beside):
                    continue
                left, count = left - message.size, count - 1
                found.setdefault(message.topic, {})[message.message_id] = None
            for topic, ids in found.items():
                state.ihave_sent += len(ids)
                bodies = encode_ihave(state.spell(topic), list(ids), self._params.rpc_max)
                state.outbox.ihave(len(ids), bodies)

    def _request_capacity(self, state: PeerState) -> int:
        """Return how many more ids this peer can be asked for now."""
        params = self._params
        return min(
            params.ihave_ids_max - state.iwant_asked,
            params.wanted_peer_max - state.wanted,
            state.outbox.ids_room(),
        )

    def _table_capacity(self, state: PeerState) -> int:
        """Return how many more ids of this peer fit among all that are wanted.

        Half of the table is reserved in equal shares, so that a few peers that announce and never
        deliver cannot crowd out the others.
        """
        params = self._params
        share = params.wanted_max // (2 * params.peers_max)
        common = params.wanted_max - share * params.peers_max - len(self._wants)
        own = max(0, share - state.wanted)
        return min(params.wanted_max - len(self._wants), own + max(0, common))

    def _promise(self, want: Want, state: PeerState, now: float) -> None:
        want.asked[state.peer] = now + self._params.iwant_followup_s
        want.since[state.peer] = now
        want.plan()
        state.wanted += 1
        state.iwant_asked += 1

    def _release(self, peer: PeerId) -> PeerState | None:
        state = self._peers.get(peer)
        if state is not None:
            state.wanted -= 1
        return state
