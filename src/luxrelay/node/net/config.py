"""Every limit of the `net` package, declared once, with its unit and its reason."""

from dataclasses import dataclass, fields
from typing import Final

from luxrelay.base.settings.field import SECONDS, setting, setting_of
from luxrelay.base.settings.units import DAY_MS, HOUR_MS, KIB, MIB, MINUTE_MS
from luxrelay.bus import constants as c
from luxrelay.errors import ConfigError
from luxrelay.gossip import DiversityParams
from luxrelay.gossip.rpc import PROTOCOLS

DEFAULT_PORT: Final = 9640
"""TCP port of the gossip host, apart from any other Lux network (G29, 20-56)."""
MESHSUB: Final = PROTOCOLS
"""The pubsub protocols we offer and accept, best first (G29)."""
COALESCED_BYTES: Final = 65_507
"""64 KiB less the framing: one write becomes one Yamux frame inside one Noise message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetConfig:
    """The limits of the host and the gossip driver; each is enforced and tested.

    Source: G21, G29, G32; requirements 20-56, 20-58.
    """

    listen: tuple[str, ...] = (f"/ip4/0.0.0.0/tcp/{DEFAULT_PORT}",)
    """Multiaddresses to listen on; port 0 lets the system choose."""
    peers: tuple[str, ...] = ()
    """Multiaddresses ending in ``/p2p/<peer id>`` that are kept connected."""
    peers_max: int = 256
    """Addresses `peers` may hold."""

    network: str = "devnet"
    """Name of the network; a peer whose hello names another is disconnected (G32)."""
    roles: tuple[str, ...] = ("relay",)
    """The roles in our hello: validator, relay, light, da-operator (LP-6420 §1.1)."""
    validator_proof: bytes = b""
    """The proof that a validator vouches for us, sent in hello."""
    agent: str = "luxrelay"
    """The agent name in our hello."""
    inline_blob_max: int = setting(
        48 * 1024, key="gossip.inline_blob_max", unit="bytes", high=60 * 1024
    )
    """Largest blob that is sent inside its announcement; 0 disables inline blobs. Those of peers
    are accepted up to this size or the default, whichever is larger."""
    verifies_kzg: bool = False
    """Whether the hello says that KZG commitments are accepted."""
    pack_format: int = 1
    """The newest format of packs that the hello accepts."""
    checks_blocks: bool = False
    """Whether the hello says that only known validators' blocks are forwarded."""
    announce: tuple[str, ...] = ()
    """Multiaddresses at which others can dial us, without peer id; empty: those we listen on, and
    for ``0.0.0.0`` the addresses of this machine that connections come from."""
    require_hello: bool = setting(False, key="gossip.require_hello")
    """Disconnect peers that do not support the hello protocol, such as plain libp2p peers."""

    bootstrap: tuple[str, ...] = ()
    """Multiaddresses of peers to begin with; unlike `peers` they are not kept connected once there
    are others."""
    peers_min: int = setting_of(DiversityParams, "peers_min")
    outbound_target: int = setting(16, key="gossip.outbound_target", unit="connections", high=1000)
    """Outbound connections to maintain, limited to a third of connections_max; 0 dials only the
    configured peers."""
    upkeep_interval_s: float = 1.0
    """Seconds between two checks of the number of peers."""
    exchange: bool = setting(True, key="gossip.exchange")
    """Exchange signed peer records with other nodes."""
    dht: bool = setting(False, key="gossip.dht")
    """Whether to discover peers through a distributed hash table, and answer its queries (LP-6420
    §1.2)."""
    dht_interval_s: float = setting(
        60.0,
        key="gossip.dht_interval_ms",
        unit="milliseconds",
        low=1000,
        high=24 * HOUR_MS,
        scale=SECONDS,
    )
    """Interval between DHT lookups while more peers are needed; varies by up to a quarter."""
    address_connections_max: int = setting(
        8, key="gossip.address_connections_max", unit="connections", low=1, high=1000
    )
    """Maximum connections with one IPv4 address or IPv6 /64."""
    subnet_connections_max: int = setting(
        16, key="gossip.subnet_connections_max", unit="connections", low=1, high=1000
    )
    """Maximum connections with one IPv4 /24 or IPv6 /56."""
    private_address_connections_max: int = setting(
        24, key="gossip.private_address_connections_max", unit="connections", low=1, high=1000
    )
    """Maximum connections with one private or loopback address."""
    private_subnet_connections_max: int = setting(
        48, key="gossip.private_subnet_connections_max", unit="connections", low=1, high=1000
    )
    """Maximum connections with one private /24 or /56."""
    loopback_exempt: bool = setting(False, key="gossip.exempt_loopback")
    """Exempt this machine's own addresses from the per-address limits; for development networks on
    one machine."""
    bans_save_s: float = 1.0
    """Seconds between two writes of the list of bans."""

    inbound_max: int = 34
    """Most inbound connections that have completed their handshake (G21)."""
    handshakes_max: int = setting(
        64, key="gossip.handshakes_max", unit="connections", low=8, high=4096
    )
    """Maximum inbound handshakes in progress, in addition to connections_max. One /16 (IPv6: /32)
    may use a quarter, a private one half; at the limit the oldest is closed."""
    handshakes_per_s: float = setting(
        8.0, key="gossip.handshakes_per_s", unit="handshakes/s", low=1, high=10_000
    )
    """Handshakes per second from one address; further ones wait."""
    outbound_max: int = 16
    """Outbound connections at one time (G21)."""
    connection_unread_max: int = setting(
        2 * 1024 * 1024, key="gossip.connection_unread_max", unit="bytes", low=MIB, high=64 * MIB
    )
    """Maximum unread bytes of one connection. Above it, its fullest stream is reset."""
    unread_max: int = setting(
        32 * 1024 * 1024, key="gossip.unread_max", unit="bytes", low=4 * MIB, high=4096 * MIB
    )
    """Maximum unread bytes of all connections. Above it, the connection with the most loses its
    fullest stream."""

    close_timeout_s: float = 3.0
    """Seconds an orderly shutdown may take before sockets are cut."""

    frame_max: int = 1024 * 1024
    """Bytes of one length-delimited frame; a longer one resets the stream."""
    frame_batch_max: int = 256
    """Frames handed over at once, so that small frames cannot hold the loop."""

    inbox_max: int = 4096
    """Messages waiting for a verdict; over it the verdict is IGNORE."""
    batch_max: int = 256
    """Messages handed to `validate` at once."""
    publish_batch_max: int = 64
    """Messages of one publish call sent before queues are looked at."""
    patience_s: float = 1.0
    """Seconds for which publishing and forwarding wait for a peer whose queue is half full."""

    steady_s: float = 10.0
    """Seconds a connection must hold before the next loss starts again at `redial_min_s`."""
    stream_attempts_max: int = 4
    """Consecutive refusals of the gossip stream after which a peer may be disconnected."""
    stream_pause_max_s: float = 5.0
    """The longest pause before a broken gossip stream is reopened on a live connection."""

    # Handshakes.
    first_byte_timeout_s: float = setting(
        3.0, key="gossip.first_byte_ms", unit="milliseconds", low=50, high=MINUTE_MS, scale=SECONDS
    )
    """Timeout for the first byte of an inbound connection; counts towards handshake_ms."""
    handshake_timeout_s: float = setting(
        5.0, key="gossip.handshake_ms", unit="milliseconds", low=100, high=MINUTE_MS, scale=SECONDS
    )
    """Timeout for the Noise and Yamux handshake of a connection, and for negotiating the protocol
    of a stream."""
    speak_timeout_s: float = setting(
        15.0,
        key="gossip.speak_ms",
        unit="milliseconds",
        low=100,
        high=10 * MINUTE_MS,
        scale=SECONDS,
    )
    """An inbound connection is closed if neither side opens a stream of a supported protocol within
    this time after the handshake."""
    hello_timeout_s: float = setting(
        5.0, key="gossip.hello_ms", unit="milliseconds", low=100, high=MINUTE_MS, scale=SECONDS
    )
    """Timeout for a hello and its response, and for a response with peer records."""
    hello_attempts_max: int = setting(
        3, key="gossip.hello_attempts_max", unit="streams", low=1, high=100
    )
    """Failed hello streams after which a peer is disconnected."""
    foreign_ban_s: float = setting(
        60.0,
        key="gossip.foreign_ban_ms",
        unit="milliseconds",
        low=1_000,
        high=DAY_MS,
        scale=SECONDS,
    )
    """Ban duration for a peer of another network, or one whose hello is malformed."""

    # Dials.
    dial_timeout_s: float = setting(
        10.0, key="gossip.dial_ms", unit="milliseconds", low=100, high=10 * MINUTE_MS, scale=SECONDS
    )
    """Timeout for dialling one address, from name resolution to the end of the handshake."""
    dial_addresses_max: int = setting(
        16, key="gossip.dial_addresses_max", unit="addresses", low=1, high=256
    )
    """Maximum addresses that one dial of a peer tries, one after another."""
    lookups_max: int = setting(8, key="gossip.lookups_max", unit="names", low=1, high=64)
    """Maximum concurrent DNS lookups, each in its own thread."""
    name_addresses_max: int = setting(
        16, key="gossip.name_addresses_max", unit="addresses", low=1, high=256
    )
    """Maximum addresses that are tried for one DNS name."""
    dials_max: int = setting(4, key="gossip.dials_max", unit="dials", low=1, high=256)
    """Maximum concurrent dials to reach outbound_target."""
    redial_min_s: float = setting(
        0.5,
        key="gossip.redial_min_ms",
        unit="milliseconds",
        low=10,
        high=60 * MINUTE_MS,
        scale=SECONDS,
    )
    """Delay before a lost configured peer is first dialled again; doubles with each failure."""
    redial_max_s: float = setting(
        60.0, key="gossip.redial_max_ms", unit="milliseconds", low=10, high=DAY_MS, scale=SECONDS
    )
    """Longest delay between dials of a peer that drops every connection, or of a discovered peer
    that is unreachable."""
    redial_down_s: float = setting(
        5.0, key="gossip.redial_down_ms", unit="milliseconds", low=10, high=DAY_MS, scale=SECONDS
    )
    """Longest delay between dials of an unreachable configured peer, or of an earlier peer soon
    after its loss. Keep it below that peer's sync.start_wait_ms."""

    # Connections of one peer.
    peer_connections_max: int = setting(
        2, key="gossip.peer_connections_max", unit="connections", low=1, high=16
    )
    """Maximum connections with one peer; two nodes that dial each other at the same time have
    two."""
    probe_timeout_s: float = setting(
        2.0, key="gossip.probe_ms", unit="milliseconds", low=100, high=MINUTE_MS, scale=SECONDS
    )
    """When a connected peer connects again, time for its older connections to respond. A silent one
    is replaced by the newest."""
    keepalive_interval_s: float = setting(
        15.0,
        key="gossip.keepalive_ms",
        unit="milliseconds",
        low=100,
        high=60 * MINUTE_MS,
        scale=SECONDS,
    )
    """Interval between pings on a connection."""
    keepalive_misses_max: int = setting(
        3, key="gossip.keepalive_misses_max", unit="pings", low=1, high=100
    )
    """Unanswered pings after which a connection is closed."""
    write_timeout_s: float = setting(
        30.0,
        key="gossip.write_ms",
        unit="milliseconds",
        low=100,
        high=10 * MINUTE_MS,
        scale=SECONDS,
    )
    """Timeout for writing one frame of up to 64 KiB to the socket; then the connection is
    closed."""
    write_stall_s: float = setting(
        30.0,
        key="gossip.write_stall_ms",
        unit="milliseconds",
        low=100,
        high=10 * MINUTE_MS,
        scale=SECONDS,
    )
    """Timeout for one gossip write of up to 16 KiB to a slow peer; then the peer is disconnected.
    Must exceed slow_after_ms."""
    slow_after_s: float = setting(
        2.0, key="gossip.slow_after_ms", unit="milliseconds", low=50, high=MINUTE_MS, scale=SECONDS
    )
    """A peer is slow once a frame has been queued for it this long. It leaves the meshes and gets
    message ids instead of messages."""
    slow_hold_s: float = setting(
        10.0,
        key="gossip.slow_hold_ms",
        unit="milliseconds",
        low=100,
        high=10 * MINUTE_MS,
        scale=SECONDS,
    )
    """Time for which a slow peer's queue must stay empty before it no longer counts as slow."""
    pull_after_s: float = setting(
        0.5, key="gossip.pull_after_ms", unit="milliseconds", low=50, high=MINUTE_MS, scale=SECONDS
    )
    """This node's own link is slow once most connections have this queueing delay and at least half
    of the traffic is gossip. Peers then stop pushing messages, and the node catches up from
    sync.peers."""
    pull_hold_s: float = setting(
        10.0,
        key="gossip.pull_hold_ms",
        unit="milliseconds",
        low=100,
        high=10 * MINUTE_MS,
        scale=SECONDS,
    )
    """Peers push messages again after catch-up has been complete, or the queueing delay at most
    half of pull_after_ms, for this long. Doubles, up to 16 times this value, if that was too
    early."""
    idle_s: float = setting(
        60.0, key="gossip.quiet_ms", unit="milliseconds", low=100, high=DAY_MS, scale=SECONDS
    )
    """Time after which a peer that does not take part in gossip may be evicted for a new
    connection."""

    # Streams and frames of one connection.
    connection_streams_max: int = setting(
        24, key="gossip.connection_streams_max", unit="streams", low=4, high=1_024
    )
    """Maximum open streams on one connection, opened by either side."""
    gossip_streams_max: int = setting(
        2, key="gossip.gossip_streams_max", unit="streams", low=1, high=16
    )
    """Maximum gossip streams that one peer may open to this node; further ones are reset."""
    streams_per_s: int = setting(
        100, key="gossip.streams_per_s", unit="streams/s", low=1, high=100_000
    )
    """Streams that a peer may open per second on one connection; further ones are refused."""
    refusals_per_s: int = setting(
        100, key="gossip.refusals_per_s", unit="streams/s", low=1, high=100_000
    )
    """Refused streams per second above which a connection is closed."""
    abandoned_s: float = setting(
        15.0,
        key="gossip.abandoned_ms",
        unit="milliseconds",
        low=100,
        high=60 * MINUTE_MS,
        scale=SECONDS,
    )
    """Time for a peer to close a stream that this node has finished with; then it is reset."""
    pings_per_s: int = setting(10, key="gossip.pings_per_s", unit="pings/s", low=1, high=100_000)
    """Pings answered per second on one connection; further ones are ignored."""
    idle_frames_per_s: int = setting(
        1000, key="gossip.idle_frames_per_s", unit="frames/s", low=10, high=1_000_000
    )
    """Frames with less than 64 bytes of data that are read per second from one connection; above
    it, reading pauses until the next second."""
    empty_frames_max: int = setting(
        16, key="gossip.empty_frames_max", unit="frames", low=1, high=10_000
    )
    """Empty frames on one gossip stream above which it is reset."""
    negotiation_lines_max: int = setting(
        64, key="gossip.negotiation_lines_max", unit="lines", low=4, high=10_000
    )
    """Maximum multistream-select lines that a peer may send before a protocol is agreed."""

    # Buffers and queues.
    negotiation_unread_max: int = setting(
        64 * 1024, key="gossip.negotiation_unread_max", unit="bytes", low=4 * KIB, high=512 * KIB
    )
    """Maximum bytes buffered for a stream before its protocol is agreed."""
    receive_window_max: int = setting(
        512 * 1024, key="gossip.receive_window_max", unit="bytes", low=512 * KIB, high=16 * MIB
    )
    """Maximum unread bytes that a peer may send on one stream; at most connection_unread_max."""
    queue_bytes_max: int = setting(
        8 * 1024 * 1024, key="gossip.queue_bytes_max", unit="bytes", low=MIB, high=1_024 * MIB
    )
    """Maximum bytes of messages queued for one peer; further ones are dropped, and the peer can
    request them. Control messages have the same limit, above which the peer is disconnected."""
    slow_bytes: int = setting(
        128 * 1024, key="gossip.slow_bytes", unit="bytes", low=1_024, high=64 * MIB
    )
    """Maximum bytes of messages queued for a slow peer."""
    queue_frames_max: int = setting(
        8192, key="gossip.queue_frames_max", unit="frames", low=16, high=1_000_000
    )
    """Maximum frames queued for one peer; enforced like queue_bytes_max."""
    peer_pending_max: int = setting(
        512, key="gossip.peer_pending_max", unit="messages", low=16, high=1_000_000
    )
    """Maximum messages of one peer waiting for validation. Above it, or above the peer's share of
    half of inbox_max, reading from the peer pauses."""

    # Bans, clocks and discovery.
    bans_max: int = setting(4096, key="gossip.bans_max", unit="peers", low=1, high=1_000_000)
    """Maximum bans remembered; above it the one that expires first is removed."""
    clash_interval_s: float = setting(
        10.0,
        key="gossip.clash_interval_ms",
        unit="milliseconds",
        low=50,
        high=DAY_MS,
        scale=SECONDS,
    )
    """Interval between checks for nodes that share an identity or an address."""
    clash_hold_s: float = setting(
        120.0, key="gossip.clash_hold_ms", unit="milliseconds", low=100, high=DAY_MS, scale=SECONDS
    )
    """Time for which a clash is reported after it was last seen, and for which an address without a
    clash is not probed again. Keep it well above clash_interval_ms."""
    clashes_max: int = setting(16, key="gossip.clashes_max", unit="clashes", low=1, high=256)
    """Maximum clashes of one kind that are reported (the newest), and addresses probed in one
    check."""
    clock_interval_s: float = setting(
        20.0,
        key="gossip.clock_interval_ms",
        unit="milliseconds",
        low=100,
        high=DAY_MS,
        scale=SECONDS,
    )
    """Interval between requests for a peer's clock."""
    silence_max_s: float = setting(
        15.0, key="gossip.silence_max_ms", unit="milliseconds", high=DAY_MS, scale=SECONDS
    )
    """A node with connected or configured peers is not ready after this long without a byte from
    any of them. After a third of it every connection is pinged. 0 disables the check."""
    book_max: int = setting(1024, key="gossip.book_max", unit="peers", low=16, high=1_000_000)
    """Maximum peers in the address book."""
    dial_failures_max: int = setting(
        4, key="gossip.dial_failures_max", unit="dials", low=1, high=1_000
    )
    """Failed dials after which a discovered peer is forgotten, unless it has been a peer."""
    exchange_interval_s: float = setting(
        10.0,
        key="gossip.exchange_interval_ms",
        unit="milliseconds",
        low=100,
        high=DAY_MS,
        scale=SECONDS,
    )
    """Shortest interval between peer record exchanges with one peer, in each direction."""
    exchange_records_max: int = setting(
        16, key="gossip.exchange_records_max", unit="records", low=1, high=256
    )
    """Maximum peer records in one response, sent or received."""
    dht_peers_max: int = setting(
        1024, key="gossip.dht_peers_max", unit="peers", low=1, high=1_000_000
    )
    """Maximum peers whose signed records are served to DHT queries or taken from one lookup."""
    dht_dials_max: int = setting(4, key="gossip.dht_dials_max", unit="peers", low=1, high=256)
    """Maximum peers that one lookup dials only to query them."""
    dht_requests_per_s: float = setting(
        10.0, key="gossip.dht_requests_per_s", unit="queries/s", low=1, high=10_000
    )
    """DHT queries answered per second for one peer, with bursts of three seconds' worth."""

    def __post_init__(self) -> None:
        """Hold only bounds that make sense together."""
        for name in self.__slots__:
            value = getattr(self, name)
            may_be_zero = name in (
                "inline_blob_max",
                "outbound_target",
                "peers_min",
                "silence_max_s",
            )
            low = isinstance(value, int | float) and not isinstance(value, bool) and value <= 0
            if low and not (may_be_zero and value == 0):
                raise ConfigError(
                    f"{name} must be above zero", where="NetConfig", hint="see its docstring"
                )
        if len(self.peers) > self.peers_max:
            raise ConfigError(
                f"{len(self.peers)} peers are more than peers_max = {self.peers_max}",
                where="NetConfig.peers",
                hint="name fewer peers or raise peers_max",
            )
        if self.receive_window_max < 2 * 256 * 1024:
            raise ConfigError(
                "receive_window_max is below 512 KiB",
                where="NetConfig",
                hint="Yamux grants 256 KiB at once and may double it; use 524288 or more",
            )
        if self.receive_window_max > self.connection_unread_max:
            raise ConfigError(
                "receive_window_max is above connection_unread_max",
                where="NetConfig",
                hint="a connection must hold at least one full stream",
            )
        if self.redial_min_s > self.redial_max_s:
            raise ConfigError(
                "redial_min_s is above redial_max_s",
                where="NetConfig",
                hint="pauses grow from the one to the other",
            )
        if self.slow_after_s >= self.write_stall_s:
            raise ConfigError(
                "slow_after_s is not below write_stall_s",
                where="NetConfig",
                hint="a peer is spared full messages before it is dropped",
            )
        if self.queue_bytes_max < self.frame_max:
            raise ConfigError(
                "queue_bytes_max is below frame_max",
                where="NetConfig",
                hint="a queue must hold at least one frame",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobConfig:
    """How much is served and asked; every number is positive."""

    streams_max: int = 16
    """Questions served at once; with 2 MiB each the memory they may take."""
    peer_streams_max: int = 4
    """Questions of one peer served at once."""
    peer_requests_per_s: float = setting(
        20.0, key="gossip.blob_requests_per_s", unit="requests per second", low=1, high=100_000
    )
    """Rate of blob requests accepted from one peer over libp2p streams. One request may name up to
    128 small blobs."""
    peer_bytes_per_s: float = setting(
        32.0 * 1024 * 1024,
        key="gossip.blob_bytes_per_s",
        unit="bytes per second",
        low=1024 * 1024,
        high=2**40,
    )
    """Rate at which blobs are served to one peer over libp2p streams. Unless this or
    blob_requests_per_s is set, neither applies to configured peers."""
    burst_s: float = 3.0
    """Seconds' worth of both rates that may be used at once; a largest blob at least."""
    peers_max: int = 1024
    """Peers whose use is remembered; further ones share what is left."""
    request_timeout_s: float = 10.0
    """Seconds for a question to arrive; it waits behind what else is on its link."""
    stall_s: float = setting(
        15.0, key="gossip.blob_silence_ms", unit="ms", low=1_000, high=600_000, scale=SECONDS
    )
    """A blob request or response is aborted after this long without progress."""
    grace_s: float = 20.0
    """Seconds for which an answer keeps its place although all are taken."""
    told_max: int = 1_024
    """Questions for what we are fetching ourselves that are remembered, and as many for what we
    have not heard of; the oldest is forgotten."""
    tell_s: float = 5.0
    """Seconds in which a peer takes the news of a blob."""
    tells_max: int = 16
    """The most peers that are notified of an arrived blob at once."""
    lookups_max: int = 4
    """Looks into the store at once."""
    asks_max: int = 32
    """Questions to others under way at once; further ones fail."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        for each in fields(self):
            if not getattr(self, each.name) > 0:
                raise ConfigError(
                    f"{each.name} must be above zero", where="BlobConfig", hint="see its docstring"
                )
        if self.peer_bytes_per_s * self.burst_s < c.MAX_BLOB_BYTES:
            raise ConfigError(
                "peer_bytes_per_s lets no blob of 2 MiB pass",
                where="BlobConfig",
                hint="raise it or burst_s",
            )
