"""Counters of the router; `GossipRouter.stats` returns copies.

Source: LP-6420 §9; decisions G31.
"""

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Final

from luxrelay.base.metrics import counter, gauge
from luxrelay.gossip.peer_ids import PeerId

FORWARD_BOUNDS_MS: Final = (1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 5000.0)
"""Upper bounds of the classes of `GossipStats.forward_ms`."""
DURATION_BOUNDS_S: Final = (1.0, 10.0, 60.0, 300.0, 900.0, 3600.0, 14_400.0, 86_400.0)
"""Upper bounds of the classes of `GossipStats.durations_s`."""


@dataclass(slots=True)
class Histogram:
    """Numbers counted by class; the last class is above all bounds."""

    bounds: tuple[float, ...]
    """Upper bounds, each inclusive."""
    counts: list[int]
    """How many fell into each class."""
    total: float = 0.0
    """Their sum."""

    @classmethod
    def of(cls, bounds: tuple[float, ...]) -> Histogram:
        """Return an empty histogram."""
        return cls(bounds, [0] * (len(bounds) + 1))

    def observe(self, value: float, times: int = 1) -> None:
        """Count a number."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.total += value * times

    def copy(self) -> Histogram:
        """Return a copy."""
        return Histogram(self.bounds, list(self.counts), self.total)


@dataclass(slots=True, kw_only=True)
class TopicStats:
    """Counters of one topic since we follow it or publish to it (LP-6420 §9.1)."""

    received: int = counter("relay_messages_received", "Messages received from peers, by topic.")
    duplicates: int = 0
    """Received messages that were already known."""
    accepted: int = 0
    """Messages accepted."""
    ignored: int = 0
    """Messages ignored by verdict."""
    rejected: int = 0
    """Messages rejected, once for each peer that brought the bytes; malformed ones too."""
    published: int = counter(
        "relay_messages_published", "Messages that this relay published, by topic."
    )


@dataclass(slots=True, kw_only=True)
class PeerStats:
    """Counters of one connection of a peer."""

    received: int = 0
    """Messages it sent us, whatever became of them."""
    duplicates: int = 0
    """Received messages that were already known."""
    accepted: int = 0
    """Messages it brought first that were accepted."""
    ignored: int = 0
    """Messages it brought that were ignored, busy ones included."""
    rejected: int = 0
    """Messages it brought that were rejected; each peer that brought the bytes is counted."""
    malformed: int = 0
    """Frames and messages it sent that could not be read."""
    unheard: int = 0
    """Frames that were ignored, whole or their control messages, because of the peer's score."""
    grafts_refused: int = 0
    """GRAFTs it sent during its back-off."""
    promises_broken: int = 0
    """Messages it announced, was asked for and did not deliver in time."""
    control_floods: int = 0
    """Heartbeats in which it exceeded a cap on control messages."""
    score: float = 0.0
    """Its score as of the last heartbeat or offence."""
    since: float = 0.0
    """When it connected, the router's ``now``."""
    slow: bool = False
    """Whether its link takes less than is offered, so that it is in no mesh (G39)."""


@dataclass(slots=True, kw_only=True)
class GossipStats:
    """Counters since the router was made, and what it holds now."""

    received: int = 0
    """Messages received, whatever became of them."""
    duplicates: int = counter(
        "luxrelay_gossip_duplicates", "Messages received that were already known."
    )
    accepted: int = 0
    """Messages accepted."""
    ignored: int = counter(
        "luxrelay_gossip_ignored",
        "Messages ignored by verdict or because validation timed out, and later copies of them.",
    )
    rejected: int = counter(
        "luxrelay_gossip_rejected", "Messages rejected, counted once for each peer that sent them."
    )
    malformed: int = counter("luxrelay_gossip_malformed", "Malformed frames and messages.")
    busy: int = counter(
        "luxrelay_gossip_busy", "Messages ignored because too many were in validation."
    )
    contended: int = 0
    """Messages ignored because their id has ``digests_max`` accepted messages already, or because
    we published the same bytes while they were in validation."""
    throttled: int = counter(
        "luxrelay_gossip_throttled", "Messages ignored because their topic was over its byte quota."
    )
    unwanted: int = counter(
        "luxrelay_gossip_unwanted", "Messages on topics that this relay does not subscribe to."
    )
    strangers: int = 0
    """Frames from peers that are not connected, and verdicts on unknown tokens."""
    published: int = 0
    """Messages we published."""
    forwarded: int = counter(
        "luxrelay_gossip_forwarded", "Messages forwarded to mesh peers, counted once per peer."
    )
    passed_on: int = counter(
        "luxrelay_gossip_passed_on",
        "Headers of namespaces forwarded to peers that subscribe only to headers/global.",
    )
    batches: int = counter(
        "luxrelay_gossip_batches", "Envelopes with a batch of messages that were validated."
    )
    resigned: int = counter(
        "luxrelay_gossip_resigned",
        "Signatures made to send part of a batch, or its messages in single envelopes.",
    )
    delivered: int = 0
    """Messages handed to the application."""
    subscriptions_refused: int = 0
    """Subscriptions beyond ``topics_max``."""
    grafts_refused: int = 0
    """GRAFTs answered with a PRUNE."""
    ihave_refused: int = 0
    """Ids in IHAVEs beyond a cap."""
    iwant_served: int = 0
    """Messages sent on request."""
    iwant_refused: int = 0
    """Ids in IWANTs beyond a cap, and messages asked for too often."""
    idontwant_sent: int = 0
    """Messages declined to peers, once a peer."""
    idontwant_heeded: int = counter(
        "luxrelay_gossip_declined", "Messages not forwarded because the peer had sent IDONTWANT."
    )
    idontwant_refused: int = 0
    """Ids that peers declined beyond a cap."""
    lazy_pushed: int = counter(
        "luxrelay_gossip_lazy_pushed",
        "Large messages announced by id instead of being forwarded, counted once per peer.",
    )
    lazy_push_overdue: int = counter(
        "luxrelay_gossip_lazy_push_overdue",
        "Announced large messages that were then sent because the peer neither requested nor "
        "declined them.",
    )
    promises_broken: int = counter(
        "luxrelay_gossip_promises_broken",
        "Messages that a peer announced and did not deliver in time on request.",
    )
    promises_stalled: int = counter(
        "luxrelay_gossip_promises_stalled",
        "Announced messages not delivered by a peer that sent nothing at all meanwhile; it is not"
        " penalised.",
    )
    slowed: int = counter(
        "luxrelay_gossip_slowed",
        "Removals of a peer from the meshes because its link was too slow.",
    )
    slow_spared: int = counter(
        "luxrelay_gossip_slow_spared",
        "Messages not sent to slow peers, which get announcements instead.",
    )
    pulled: int = counter(
        "luxrelay_gossip_pulled",
        "Switches from gossip to catch-up because this relay's link was too slow.",
    )
    ihave_left: int = counter(
        "luxrelay_gossip_ihave_left",
        "Announced ids not requested while this relay's link was too slow.",
    )
    dropped_messages: int = counter(
        "luxrelay_gossip_dropped", "Messages dropped because a peer's send queue was full."
    )
    dropped_gossip: int = 0
    """IHAVE and IWANT entries that were not queued, or were evicted for messages."""
    disconnected: int = counter(
        "luxrelay_gossip_disconnected", "Peers disconnected because of their low score."
    )
    refused: int = counter(
        "luxrelay_gossip_refused",
        "Connections refused by the router: too many peers, another protocol, or a peer that was "
        "recently disconnected.",
    )
    rotated: int = counter("luxrelay_gossip_rotated", "Peers disconnected by peer rotation.")
    unheard: int = counter(
        "luxrelay_gossip_unheard",
        "Frames dropped, whole or their control messages, because of the sender's low score.",
    )
    control_floods: int = counter(
        "luxrelay_gossip_control_floods",
        "Heartbeats in which a peer exceeded a limit on control messages, counted once per peer.",
    )
    grafts_opportunistic: int = 0
    """Peers grafted because a mesh was poor."""
    px_suggested: int = 0
    """Peers we suggested to others."""
    px_dials: int = 0
    """Peers suggested to us that the driver was asked to dial."""
    px_refused: int = 0
    """Suggested peers passed over: no record, known, too many, or from a peer of low score."""

    pending: int = gauge("luxrelay_gossip_pending", "Messages waiting for a verdict.")
    seen: int = 0
    """Message ids known now."""
    failures: int = 0
    """Digests of failed messages known now."""
    cached: int = 0
    """Messages that can be asked for now."""
    cached_bytes: int = 0
    """Bytes of these."""
    wanted: int = 0
    """Ids asked for and not yet received now."""
    slow: int = gauge(
        "luxrelay_gossip_slow_peers", "Peers whose link is currently too slow for gossip."
    )
    pulling: bool = gauge(
        "luxrelay_gossip_pulling",
        "1 while this relay's link is too slow for gossip and it fetches messages by catch-up.",
        default=False,
    )
    pulling_peers: int = gauge(
        "luxrelay_gossip_pulling_peers",
        "Peers that report fetching messages by catch-up instead of gossip.",
    )
    forward_ms: Histogram = field(default_factory=lambda: Histogram.of(FORWARD_BOUNDS_MS))
    """The times from receiving a message to forwarding it, milliseconds of our own clock (G31)."""
    durations_s: Histogram = field(default_factory=lambda: Histogram.of(DURATION_BOUNDS_S))
    """How long the connections lasted that have ended, seconds (LP-6420 §9.2)."""
    topics: dict[str, TopicStats] = field(default_factory=dict)
    """Counters of each topic that we follow, and of those we only publish to while there are
    fewer than ``topics_max``; so at most twice as many."""
    mesh: dict[str, int] = gauge("relay_mesh_size", "Mesh peers by topic.", labels=("topic",))
    peers: dict[PeerId, PeerStats] = field(default_factory=dict)
    """Counters of each connected peer."""
    departed: dict[PeerId, PeerStats] = field(default_factory=dict)
    """Counters of the last ``peers_max`` peers that left and did not come back, as they left; what
    a peer was disconnected for can be read after it was."""

    def follow(self, topic: str, topics_max: int) -> TopicStats:
        """Return the counters of a topic, lost ones when there are ``topics_max`` others."""
        if topic not in self.topics and len(self.topics) < topics_max:
            self.topics[topic] = TopicStats()
        return self.of_topic(topic)

    def of_topic(self, topic: str) -> TopicStats:
        """Return the counters of a topic; what is counted for another one is lost."""
        found = self.topics.get(topic)
        return TopicStats() if found is None else found
