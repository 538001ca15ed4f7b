"""State of each peer in the router: its subscriptions, and its outbox until the next `drain`.

An outbox is bounded; it removes duplicate entries and combines announcements.

Source: LP-6420 §1, §8; decisions G5, G21, G25; LP-6420 §4.2; 20-58.
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final

from luxrelay.bus import MessageId
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.rpc import (
    MESSAGE_ID_WIRE_BYTES,
    RpcPacker,
    encode_graft,
    encode_idontwant,
    encode_ihave,
    encode_iwant,
    encode_prune,
    encode_subscription,
)
from luxrelay.gossip.score import PeerLedger
from luxrelay.gossip.seen import CachedMessage
from luxrelay.gossip.stats import GossipStats, PeerStats
from luxrelay.gossip.topics import TopicKind, fold_topic, parse_topic

_OF_HEADERS: Final = frozenset({TopicKind.NAMESPACE, TopicKind.HEADERS_GLOBAL})


class PeerOutbox:
    """The queue of one peer.

    Subscriptions, GRAFTs and PRUNEs are kept as state by topic, so a later one replaces an earlier
    one and their number is bounded by the topics. Messages and gossip share the limit
    ``queue_bytes_max``: a message may evict announcements, but nothing evicts a message.
    """

    __slots__ = (
        "_bytes",
        "_grafts",
        "_idontwant",
        "_ihave",
        "_iwant",
        "_lazy",
        "_messages",
        "_params",
        "_peer",
        "_prunes",
        "_stats",
        "_subscriptions",
        "_waiting",
    )

    def __init__(
        self,
        params: GossipParams,
        stats: GossipStats,
        *,
        peer: PeerId,
        waiting: dict[PeerId, None],
    ) -> None:
        self._params = params
        self._stats = stats
        self._peer = peer
        # The peers with queued output, shared by all outboxes so that `drain` need not scan them.
        self._waiting = waiting
        self._subscriptions: dict[str, bool] = {}
        self._grafts: dict[str, None] = {}
        self._prunes: dict[str, tuple[int, Sequence[tuple[PeerId, bytes]], bool]] = {}
        self._messages: list[bytes] = []
        self._idontwant: list[MessageId] = []
        self._lazy: dict[str, list[MessageId]] = {}
        self._iwant: list[bytes] = []
        self._ihave: list[tuple[int, list[bytes]]] = []
        self._bytes = 0

    @property
    def size_bytes(self) -> int:
        """Bytes of messages and gossip that wait."""
        return self._bytes

    def subscription(self, topic: str, *, subscribe: bool) -> None:
        """Queue a subscription or an unsubscription."""
        self._subscriptions[topic] = subscribe
        self._waiting[self._peer] = None

    def graft(self, topic: str) -> None:
        """Queue a GRAFT, replacing a queued PRUNE."""
        self._prunes.pop(topic, None)
        self._grafts[topic] = None
        self._waiting[self._peer] = None

    def prune(
        self,
        topic: str,
        backoff_s: float,
        suggested: Sequence[tuple[PeerId, bytes]] = (),
        *,
        pulls: bool = False,
    ) -> None:
        """Queue a PRUNE with its back-off, replacing a queued GRAFT.

        Args:
            topic: The peer's spelling.
            backoff_s: Seconds.
            suggested: Other subscribers and their signed records.
            pulls: Whether we fetch messages by catch-up meanwhile.

        """
        self._grafts.pop(topic, None)
        # Whole seconds, rounded up: a peer that asks early is refused and blamed.
        self._prunes[topic] = (int(-(-backoff_s // 1)), suggested, pulls)
        self._waiting[self._peer] = None

    def message(self, fragment: bytes) -> bool:
        """Queue an encoded message; if the queue is full, count it and return False."""
        size = len(fragment)
        if self._bytes + size > self._params.queue_bytes_max:
            self._drop_announcements()
            if self._bytes + size > self._params.queue_bytes_max:
                self._stats.dropped_messages += 1
                return False
        self._messages.append(fragment)
        self._waiting[self._peer] = None
        self._bytes += size
        return True

    def idontwant(self, message_id: MessageId) -> None:
        """Queue an IDONTWANT, unless the queue is full."""
        if self._bytes + MESSAGE_ID_WIRE_BYTES <= self._params.queue_bytes_max:
            self._idontwant.append(message_id)
            self._waiting[self._peer] = None
            self._bytes += MESSAGE_ID_WIRE_BYTES
        else:
            self._stats.dropped_gossip += 1

    def lazy_push(self, topic: str, message_id: MessageId) -> bool:
        """Queue IDONTWANT and IHAVE of a message for one frame; False if the queue is full."""
        if not self.ids_room():
            return False
        self.idontwant(message_id)
        self._lazy.setdefault(topic, []).append(message_id)
        return True

    def ids_room(self) -> int:
        """Return how many ids can be asked for before the queue is full."""
        return max(0, self._params.queue_bytes_max - self._bytes) // (MESSAGE_ID_WIRE_BYTES * 2)

    def iwant(self, ids: Sequence[MessageId]) -> None:
        """Queue an IWANT; the caller must have checked `ids_room`."""
        for body in encode_iwant(ids, self._params.rpc_max):
            self._iwant.append(body)
            self._waiting[self._peer] = None
            self._bytes += len(body)

    def ihave(self, count: int, bodies: list[bytes]) -> None:
        """Queue an IHAVE of ``count`` ids, or count them as dropped if the queue is full.

        Args:
            count: How many ids are in the bodies.
            bodies: What `encode_ihave` made of them; the same list may go to many peers.

        """
        size = sum(map(len, bodies))
        if self._bytes + size > self._params.queue_bytes_max:
            self._stats.dropped_gossip += count
            return
        self._ihave.append((count, bodies))
        self._waiting[self._peer] = None
        self._bytes += size

    def take_urgent(self) -> list[bytes]:
        """Remove and return the control frames that must precede the messages.

        The order is subscriptions, GRAFT and PRUNE, IDONTWANT with the lazy pushes, then IWANT. So
        a peer sees our subscription before the GRAFT that depends on it.
        """
        if not (self._idontwant or self._iwant or self._subscriptions or self._has_mesh_changes()):
            return []
        packer = RpcPacker(self._params.rpc_max)
        self._pack_mesh(packer)
        for body in encode_idontwant(self._idontwant, self._params.rpc_max):
            packer.add_control(body)
        for topic, ids in self._lazy.items():
            for body in encode_ihave(topic, ids, self._params.rpc_max):
                packer.add_control(body)
        for body in self._iwant:
            packer.add_control(body)
        self._bytes -= MESSAGE_ID_WIRE_BYTES * len(self._idontwant) + sum(map(len, self._iwant))
        self._subscriptions = {}
        self._grafts = {}
        self._prunes = {}
        self._idontwant = []
        self._lazy = {}
        self._iwant = []
        return packer.finish()

    def take_frames(self) -> list[bytes]:
        """Remove and return the queued messages, followed by the announcements, as frames."""
        if not self._ihave and len(self._messages) <= 1:
            # A message alone is a frame already.
            frames, self._messages = self._messages, []
            self._bytes -= sum(map(len, frames))
            return frames
        packer = RpcPacker(self._params.rpc_max)
        for fragment in self._messages:
            packer.add_fragment(fragment)
        self._bytes -= sum(map(len, self._messages))
        for _, bodies in self._ihave:
            for body in bodies:
                packer.add_control(body)
            self._bytes -= sum(map(len, bodies))
        self._messages = []
        self._ihave = []
        return packer.finish()

    def _has_mesh_changes(self) -> bool:
        """Return True if a GRAFT or PRUNE is queued."""
        return bool(self._grafts or self._prunes)

    def _pack_mesh(self, packer: RpcPacker) -> None:
        for topic, subscribe in self._subscriptions.items():
            packer.add_fragment(encode_subscription(topic, subscribe=subscribe))
        for topic in self._grafts:
            packer.add_control(encode_graft(topic))
        for topic, (backoff_s, suggested, pulls) in self._prunes.items():
            packer.add_control(
                encode_prune(topic, backoff_s, suggested, self._params.rpc_max, pulls=pulls)
            )

    def _drop_announcements(self) -> None:
        for count, bodies in self._ihave:
            self._stats.dropped_gossip += count
            self._bytes -= sum(map(len, bodies))
        self._ihave = []


_NO_PEERS: Final[Mapping[PeerId, PeerState]] = {}


class PeerState:
    """One connected peer."""

    __slots__ = (
        "declined",
        "declined_heard",
        "declined_sent",
        "declines",
        "delivered_at",
        "direct",
        "flooded",
        "heard_at",
        "ihave_heard",
        "ihave_rpcs",
        "ihave_sent",
        "iwant_asked",
        "iwant_heard",
        "lazy_pushed",
        "lazy_pushes",
        "ledger",
        "light",
        "outbound",
        "outbox",
        "passes_on",
        "peer",
        "protected",
        "protocol",
        "pulls_until",
        "record",
        "room",
        "score",
        "since",
        "stats",
        "suspect",
        "takes_batches",
        "takes_lazy_push",
        "throttled",
        "took_at",
        "took_s",
        "topics",
        "unmetered",
        "wanted",
    )

    def __init__(  # noqa: PLR0915  a statement for each attribute
        self, peer: PeerId, protocol: str, *, outbound: bool, outbox: PeerOutbox, ledger: PeerLedger
    ) -> None:
        self.peer = peer
        self.protocol = protocol
        self.outbound = outbound
        """True when we dialed it."""
        self.outbox = outbox
        self.topics: dict[str, str] = {}
        """Canonical names of what it subscribes to, each with the peer's own spelling."""
        self.stats = PeerStats()
        self.since = 0.0
        """When it connected."""
        self.ledger = ledger
        self.score = 0.0
        """The score at the last heartbeat or offence; higher is better."""
        self.suspect = False
        """It has committed an offence since its score was last computed."""
        self.throttled = False
        """A limit has dropped messages of it, and the driver has yet to learn of that."""
        self.protected = False
        """Chosen by the operator: not subject to rotation and diversity."""
        self.unmetered = False
        """Its messages are neither checked against a topic's byte quota nor charged to it."""
        self.direct = False
        """It gets headers in another way, and does not count as a subscriber of their topics."""
        self.light = False
        """A light node, which is in no mesh (G26)."""
        self.passes_on = False
        """It reported that it derives ``headers/global`` from the namespace topics."""
        self.record = b""
        """Its signed peer record; empty when it gave none."""
        self.room: int | None = None
        """The bytes of messages that a slow peer may be sent now; None if it is not slow."""
        self.pulls_until = 0.0
        """The time until which the peer fetches messages by catch-up, by its own report; 0 if it
        does not."""
        self.heard_at = self.delivered_at = 0.0
        """When it last sent any frame, and when it last sent a message."""
        self.took_s = 0.0
        """Its smoothed response time to IWANT, in seconds."""
        self.took_at = -inf
        """When it last delivered a requested message."""
        self.declined: OrderedDict[bytes, int] = OrderedDict()
        """The ids of its IDONTWANTs, each with its heartbeat; oldest first."""
        self.takes_batches = False
        """It reported that it accepts many headers in one envelope."""
        self.takes_lazy_push = False
        """It reported that it accepts ids in place of large messages."""
        self.lazy_pushes = False
        """It has pushed an id to us, so it needs our IDONTWANT for each large message that we
        have."""
        self.lazy_pushed: dict[bytes, tuple[CachedMessage, int]] = {}
        """The messages whose ids we pushed to it without an answer, each with its heartbeat; oldest
        first."""
        self.declines = False
        """It speaks gossipsub 1.2, and so honours IDONTWANT."""
        self.wanted = 0
        """Ids it was asked for and has not delivered."""
        self._reset_limits()

    @property
    def slow(self) -> bool:
        """Whether it is kept out of meshes and gets messages only on request."""
        return self.room is not None or self.pulls_until > 0

    def spell(self, topic: str) -> str:
        """Return the peer's own spelling of a canonical topic (G5)."""
        return self.topics.get(topic, topic)

    def took(self, seconds: float, now: float) -> None:
        """Record its response time for a requested message."""
        first = self.took_at == -inf
        self.took_s = seconds if first else self.took_s + (seconds - self.took_s) / 4
        self.took_at = now

    def takes(self, size: int, *, overdraw: int = 0) -> bool:
        """Return whether a message of ``size`` bytes may be sent to it; if so, charge it.

        Args:
            size: Bytes.
            overdraw: How far `room` may go below 0, for messages that we have announced to it.

        """
        if self.room is None:
            return True
        if self.room + overdraw <= 0:
            return False
        self.room -= size
        return True

    def bypasses(self, topic: str) -> bool:
        """Return True if it is direct, and the canonical topic is one of headers."""
        return self.direct and parse_topic(topic).kind in _OF_HEADERS

    def has_beside(self, topic: str) -> bool:
        """Return True if it gets headers on ``topic`` and needs no copy on ``headers/global``."""
        return self.passes_on and topic in self.topics

    def new_heartbeat(self, now: float) -> None:
        """Reset the limits per heartbeat, and clear an expired `pulls_until`."""
        if self.pulls_until <= now:
            self.pulls_until = 0.0
        self._reset_limits()

    def _reset_limits(self) -> None:
        self.ihave_rpcs = 0
        """RPCs with IHAVE since the last heartbeat; the next six count ids since then."""
        self.ihave_heard = 0
        self.ihave_sent = 0
        self.iwant_asked = 0
        self.iwant_heard = 0
        self.declined_heard = 0
        self.declined_sent = 0
        self.flooded = False
        """A cap on control messages was exceeded since the last heartbeat."""

    def forget_declined(self, before: int) -> None:
        """Forget the IDONTWANTs from before a heartbeat."""
        while self.declined:
            oldest = next(iter(self.declined))
            if self.declined[oldest] >= before:
                return
            del self.declined[oldest]


class PeerTable:
    """The connected peers, at most ``peers_max``, and the subscribers of each topic.

    Dictionaries are used in place of sets because they keep their order, so that the router behaves
    the same in every process for a given seed.
    """

    __slots__ = ("_params", "_peers", "_stats", "_subscribers", "_waiting")

    def __init__(self, params: GossipParams, stats: GossipStats) -> None:
        self._params = params
        self._stats = stats
        self._peers: dict[PeerId, PeerState] = {}
        self._subscribers: dict[str, dict[PeerId, PeerState]] = {}
        self._waiting: dict[PeerId, None] = {}

    def __len__(self) -> int:
        return len(self._peers)

    def __iter__(self) -> Iterator[PeerState]:
        return iter(self._peers.values())

    def get(self, peer: PeerId) -> PeerState | None:
        """Return the state of a connected peer."""
        return self._peers.get(peer)

    def take_waiting(self) -> list[PeerState]:
        """Return the peers with queued output, the one that has waited longest first."""
        if not self._waiting:
            return []
        states = [self._peers[peer] for peer in self._waiting]
        self._waiting.clear()
        return states

    def full(self) -> bool:
        """Return True when no further peer may connect."""
        return len(self._peers) >= self._params.peers_max

    def add(self, peer: PeerId, protocol: str, *, outbound: bool, ledger: PeerLedger) -> PeerState:
        """Remember a connected peer and return its fresh state."""
        outbox = PeerOutbox(self._params, self._stats, peer=peer, waiting=self._waiting)
        state = PeerState(peer, protocol, outbound=outbound, outbox=outbox, ledger=ledger)
        self._peers[peer] = state
        self._stats.departed.pop(peer, None)
        return state

    def remove(self, peer: PeerId) -> PeerState | None:
        """Forget a peer and its subscriptions; return what was known."""
        state = self._peers.pop(peer, None)
        self._waiting.pop(peer, None)
        if state is not None:
            for topic in list(state.topics):
                self._leave(state, topic)
            self._remember(state)
        return state

    def _remember(self, state: PeerState) -> None:
        """Keep a departed peer's statistics; beyond ``peers_max`` the oldest are dropped."""
        departed = self._stats.departed
        departed[state.peer] = replace(state.stats, score=state.score, since=state.since)
        while len(departed) > self._params.peers_max:
            del departed[next(iter(departed))]

    def subscribe(self, state: PeerState, spelled: str) -> str | None:
        """Note a subscription; return the canonical topic when it is new, else None.

        A name that is no valid topic is ignored; a topic beyond ``topics_max`` is refused and
        counted. A peer that uses both spellings is written to in the canonical one.
        """
        topic = fold_topic(spelled)
        if topic is None:
            return None
        if topic in state.topics:
            if spelled == topic:
                state.topics[topic] = spelled
            return None
        if len(state.topics) >= self._params.topics_max:
            self._stats.subscriptions_refused += 1
            return None
        state.topics[topic] = spelled
        if not state.bypasses(topic):
            self._subscribers.setdefault(topic, {})[state.peer] = state
        return topic

    def set_direct(self, state: PeerState, *, direct: bool) -> list[str]:
        """Change `PeerState.direct`; return the topics whose subscribers have changed."""
        state.direct = direct
        topics = [each for each in state.topics if parse_topic(each).kind in _OF_HEADERS]
        for topic in topics:
            if direct:
                self._unlist(state, topic)
            else:
                self._subscribers.setdefault(topic, {})[state.peer] = state
        return topics

    def unsubscribe(self, state: PeerState, spelled: str) -> str | None:
        """Note the end of a subscription; return the canonical topic when there was one."""
        topic = fold_topic(spelled)
        if topic is None or state.topics.get(topic) != spelled:
            return None
        self._leave(state, topic)
        return topic

    def subscribers(self, topic: str) -> Mapping[PeerId, PeerState]:
        """Return the connected subscribers of a canonical topic."""
        return self._subscribers.get(topic, _NO_PEERS)

    def _leave(self, state: PeerState, topic: str) -> None:
        del state.topics[topic]
        if not state.bypasses(topic):
            self._unlist(state, topic)

    def _unlist(self, state: PeerState, topic: str) -> None:
        subscribers = self._subscribers[topic]
        del subscribers[state.peer]
        if not subscribers:
            del self._subscribers[topic]
