"""Counters of the gossip driver, and the snapshot that contains them."""

from dataclasses import dataclass, field

from luxrelay.base.metrics import counter, gauge
from luxrelay.gossip import PeerId
from luxrelay.gossip.stats import GossipStats
from luxrelay.node.net.bans import Ban
from luxrelay.node.net.clashes import IdentityClash
from luxrelay.node.net.exchange import ExchangeCounters
from luxrelay.node.net.greeting import GreetingCounters
from luxrelay.node.net.host import HostStats
from luxrelay.node.net.peer_clocks import ClockOffset


@dataclass(slots=True, kw_only=True)
class BlobCounters:
    """Blobs on their way; the numbers only grow."""

    served: int = counter("luxrelay_blob_stream_served", "Blobs served to peers over libp2p.")
    served_bytes: int = counter(
        "luxrelay_blob_stream_served_bytes", "Blob bytes served to peers over libp2p."
    )
    cut_through: int = counter(
        "luxrelay_blob_stream_cut_through",
        "Blob responses that began while this relay was still receiving the blob.",
    )
    unknown: int = counter(
        "luxrelay_blob_stream_unknown", "Requests of peers for blobs that this relay does not have."
    )
    later: int = counter(
        "luxrelay_blob_stream_later",
        "Blob requests of peers deferred while the blob was being sent to another peer.",
    )
    busy: int = counter("luxrelay_blob_stream_busy", "Blob requests of peers refused at a limit.")
    malformed: int = counter(
        "luxrelay_blob_stream_malformed", "Blob streams whose request was malformed or timed out."
    )
    unfinished: int = counter(
        "luxrelay_blob_stream_unfinished",
        "Blob responses abandoned because the peer stopped reading or disconnected.",
    )
    crowded: int = counter(
        "luxrelay_blob_stream_crowded",
        "Slow blob responses evicted for a new request at the stream limit.",
    )
    told: int = counter(
        "luxrelay_blob_stream_told",
        "Notices to peers that a blob they had requested has since arrived.",
    )
    asked: int = counter("luxrelay_blob_stream_asked", "Blob requests sent to peers over libp2p.")
    fetched: int = counter(
        "luxrelay_blob_stream_fetched",
        "Complete blob responses received over libp2p, before verification.",
    )
    fetched_bytes: int = counter(
        "luxrelay_blob_stream_fetched_bytes",
        "Blob bytes received over libp2p, including interrupted responses.",
    )
    failed: int = counter(
        "luxrelay_blob_stream_failed", "Blob requests over libp2p that returned nothing."
    )
    broken: int = counter(
        "luxrelay_blob_stream_broken", "Blob responses of peers that violated the protocol."
    )


@dataclass(slots=True, kw_only=True)
class FinderCounters:
    """Counters of the distributed hash table's lookups and answers."""

    lookups: int = 0
    """Lookups that ran to their end."""
    found: int = 0
    """Signed records that they brought."""
    dialled: int = 0
    """Peers dialled to be asked."""
    answered: int = 0
    """Questions of others, answered."""
    refused: int = 0
    """Requests of other peers that were not FIND_NODE, or exceeded the rate."""


@dataclass(slots=True, kw_only=True)
class LinkCounters:
    """Gossip traffic of one peer since its connection began."""

    frames_in: int = 0
    """RPCs received."""
    bytes_in: int = 0
    """Bytes of these."""
    frames_out: int = 0
    """RPCs sent."""
    bytes_out: int = 0
    """Bytes of these, with their length prefixes."""
    frame_errors: int = 0
    """Streams reset because their bytes were no frames."""
    queued_frames: int = 0
    """RPCs waiting to be sent now."""
    queued_bytes: int = 0
    """Bytes of these."""
    pending: int = 0
    """Messages waiting for a verdict now."""
    given_up: int = 0
    """RPCs of messages not sent to it because too much waited; it may ask for the messages."""


@dataclass(slots=True, kw_only=True)
class DriverCounters:
    """Counters of the gossip driver since its start."""

    frame_errors: int = counter(
        "luxrelay_net_frame_errors", "Streams reset because of a malformed frame."
    )
    streams_refused: int = 0
    """Gossip streams reset because the peer had `gossip_streams_max` already."""
    streams_lost: int = counter(
        "luxrelay_net_streams_lost",
        "Gossip streams that were reset on a live connection and reopened.",
    )
    streams_cut: int = counter(
        "luxrelay_net_streams_cut", "Inbound gossip streams that ended in the middle of a frame."
    )
    inbox_overflows: int = 0
    """Messages answered with IGNORE because `inbox_max` were waiting."""
    validate_errors: int = 0
    """Batches answered with IGNORE because `validate` failed."""
    batches: int = 0
    """Batches given to `validate`."""
    unsendable: int = 0
    """RPCs for peers without a stream, or whose queue was full."""
    dropped_stalled: int = counter(
        "luxrelay_net_stalled_peers", "Peers disconnected because they stopped reading."
    )
    dropped_overflow: int = counter(
        "luxrelay_net_overflowed_peers",
        "Peers disconnected because their queue of control messages overflowed.",
    )
    disconnects: int = 0
    """Peers that the router had disconnected."""
    delivered: int = 0
    """Accepted messages handed to `deliver`."""
    dials: int = counter("luxrelay_net_dials", "Successful dials.")
    dials_failed: int = counter("luxrelay_net_dials_failed", "Failed attempts to dial a peer.")
    provider_dials: int = counter(
        "luxrelay_blob_provider_dials",
        "Attempts to connect to a hinted provider of a missing blob.",
    )
    providers_unknown: int = counter(
        "luxrelay_blob_providers_unknown",
        "Hinted providers that were not dialled because no peer knew an address.",
    )


@dataclass(slots=True, kw_only=True)
class AddressUpdateCounters:
    """Records of new addresses on their way."""

    own: int = counter("luxrelay_net_address_changes", "Changes of this relay's own addresses.")
    told: int = counter(
        "luxrelay_net_news_told", "Address updates sent to peers, including this relay's own."
    )
    untold: int = counter(
        "luxrelay_net_news_untold",
        "Address updates not delivered because the peer was gone, unresponsive or without the "
        "protocol.",
    )
    followed: int = counter(
        "luxrelay_net_news_followed",
        "Address updates accepted: newer peer records with different addresses.",
    )
    refused: int = counter(
        "luxrelay_net_news_refused",
        "Address updates refused as invalid, outdated, about an unknown peer or too frequent.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class NetStats:
    """A snapshot of the driver, its host and its router."""

    host: HostStats
    """Connections and bytes on the wire."""
    router: GossipStats
    """The router's own counters."""
    greeting: GreetingCounters = field(default_factory=GreetingCounters)
    """The results of hellos."""
    exchange: ExchangeCounters = field(default_factory=ExchangeCounters)
    """Peer records given and taken."""
    news: AddressUpdateCounters = field(default_factory=AddressUpdateCounters)
    """Records of new addresses."""
    finder: FinderCounters = field(default_factory=FinderCounters)
    """The counters of the distributed hash table."""
    clock: ClockOffset = field(default_factory=ClockOffset)
    """How far our wall clock is from those of the peers."""
    clock_offsets: dict[bytes, int] = field(default_factory=dict)
    """How far our clock is from that of each peer that reported its clock, in milliseconds;
    positive if ours is ahead."""
    quiet_s: float | None = None
    """Seconds since the last byte of any peer; None without peers, now and in the configuration."""
    clashes: tuple[IdentityClash, ...] = ()
    """Identities and addresses that were lately seen to be shared."""
    known_peers: int = gauge("luxrelay_net_known_peers", "Peers with a known address.")
    bans: dict[PeerId, Ban] = field(default_factory=dict)
    """The peers that are banned now."""
    faults: dict[str, int] = counter(
        "luxrelay_net_faults",
        "Unexpected errors that ended one stream, connection or round, by kind.",
        labels=("kind",),
    )
    driver: DriverCounters
    """The driver's counters."""
    peers: dict[PeerId, LinkCounters]
    """Gossip traffic by peer."""
    roles: dict[PeerId, str] = field(default_factory=dict)
    """The role that each peer's hello claims; a peer without a hello has none."""
