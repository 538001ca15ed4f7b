"""`GatewayConfig`: the settings of the HTTP, WebSocket and gRPC listeners for applications."""

from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from luxrelay.base.gate import is_loopback
from luxrelay.base.settings.checks import list_of, match, one_of, text
from luxrelay.base.settings.field import setting
from luxrelay.base.settings.paths import path_text
from luxrelay.base.settings.units import KIB, MIB
from luxrelay.errors import ConfigError

_ADDRESS: Final = match(
    r"|(\[[0-9a-fA-F:]+\]|[A-Za-z0-9._-]+):([0-9]{1,4}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}"
    r"|655[0-2][0-9]|6553[0-5])",
    "an address such as 127.0.0.1:9643, or nothing",
)
_ORIGIN: Final = match(
    r"https?://(\[[0-9a-f:]{2,39}\]|[A-Za-z0-9.-]{1,253})(:[0-9]{1,5}|:\*)?",
    "an origin such as https://chat.example.org or http://localhost:*",
)
_NETWORK: Final = match(
    r"[0-9a-fA-F.:]{2,45}(/[0-9]{1,3})?", "an address or network such as 10.0.0.0/8"
)
HOST_NAME: Final = match(r"[A-Za-z0-9.-]{1,253}", "a host name such as relay.example.org")
_ID_CHARS_PER_LANE: Final = 49


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """The ``[gateway]`` section, checked.

    Raises:
        ConfigError: the fields contradict each other; ``where`` is the name of one.

    """

    listen: str = setting("", key="gateway.listen", unit="host:port", check=_ADDRESS)
    """Address of the gateway and the dashboard; empty disables both, port 0 picks a free port."""
    admin_listen: str = setting(
        "127.0.0.1:9644", key="gateway.admin_listen", unit="host:port", check=_ADDRESS
    )
    """Address of the admin API while the gateway is enabled; empty disables it."""
    grpc_listen: str = setting("", key="gateway.grpc_listen", unit="host:port", check=_ADDRESS)
    """Address of the gateway's gRPC API, which uses the same tokens; empty disables it. The usual
    port is 9645."""
    grpc_admin_listen: str = setting(
        "", key="gateway.grpc_admin_listen", unit="host:port", check=_ADDRESS
    )
    """Address of the admin API over gRPC; empty disables it. The usual port is 9646."""
    archive: str = setting("", key="gateway.archive", unit="host:port", check=_ADDRESS)
    """Sync port of an archive (`luxrelay archive serve`) to query for messages and blobs that this
    node no longer has; empty for none. Uses the same TLS settings as sync.peers."""
    archive_calls_max: int = setting(
        4, key="gateway.archive_calls_max", unit="queries", low=1, high=8
    )
    """Maximum concurrent archive queries, not counting subscriptions."""
    archive_waiting_max: int = setting(
        12, key="gateway.archive_waiting_max", unit="queries", low=1, high=12
    )
    """Maximum queries waiting for the archive; further ones are refused."""
    archive_replays_max: int = setting(
        2, key="gateway.archive_replays_max", unit="queries", low=1, high=8
    )
    """Maximum concurrent archive queries for subscriptions that start before this node's window;
    further subscriptions wait."""
    anonymous: str = setting(
        "nobody", key="gateway.anonymous", check=one_of("nobody", "loopback", "anybody")
    )
    """Who may read without a token: `nobody`, `anybody`, or with `loopback` the clients of a
    gateway that listens on loopback. Under `luxrelay dev` the default is `loopback`."""
    tls_certificate: str = setting(
        "", key="gateway.tls_certificate", unit="path", check=path_text()
    )
    """PEM certificate chain; if set, both listeners accept only TLS. A relative path starts at the
    configuration file's folder."""
    tls_key: str = setting("", key="gateway.tls_key", unit="path", check=path_text())
    """PEM private key of that certificate."""
    behind_proxy: bool = setting(False, key="gateway.behind_proxy")
    """Whether a reverse proxy terminates TLS. Without this or a certificate, the gateway may listen
    only on loopback."""
    trusted_proxies: tuple[str, ...] = setting(
        (), key="gateway.trusted_proxies", check=list_of(_NETWORK, 64)
    )
    """Addresses or networks of reverse proxies, such as 10.0.0.0/8. For their requests, the client
    is the last hop in X-Forwarded-For or Forwarded that is not such a proxy; if the two headers
    disagree, it is the proxy."""
    hosts: tuple[str, ...] = setting((), key="gateway.hosts", check=list_of(HOST_NAME, 64))
    """Host names accepted besides localhost, IP addresses and the host in `listen`. Others are
    refused, with or without a token, to prevent DNS rebinding."""
    cors_origins: tuple[str, ...] = setting(
        (), key="gateway.cors_origins", check=list_of(_ORIGIN, 64)
    )
    """Origins whose pages may call the gateway from a browser; others are refused and logged. The
    port `*`, as in `http://localhost:*`, stands for every port."""
    connections_max: int = setting(
        0, key="gateway.connections_max", unit="connections", high=65_536
    )
    """Maximum connections of one listener; 0 for 512 besides the subscriptions with a token. A
    further one evicts an idle or unauthenticated connection, or gets 503."""
    connections_per_address_max: int = setting(
        64, key="gateway.connections_per_address_max", unit="connections", low=1, high=65_536
    )
    """Maximum connections from one address (IPv6: /64), not counting subscriptions with a token;
    enforced like connections_max."""
    accepts_per_s: int = setting(
        75, key="gateway.accepts_per_s", unit="connections/s", low=1, high=1_000_000
    )
    """Connections per second that a listener accepts from each of its 64 queues, which the kernel
    fills by source address; this bounds the cost of a flood from one address. Lower on a slow
    machine (`luxrelay_cost_pace`)."""
    newcomers_max: int = setting(
        128, key="gateway.newcomers_max", unit="connections", low=1, high=65_536
    )
    """Maximum connections that have not yet sent request headers. One /16 (IPv6: /32) may use a
    quarter, a private one half; at the limit the oldest is closed."""
    first_byte_ms: int = setting(
        5_000, key="gateway.first_byte_ms", unit="milliseconds", low=100, high=600_000
    )
    """Timeout for the first byte of a new connection."""
    head_bytes_max: int = setting(
        16 * KIB, key="gateway.head_bytes_max", unit="bytes", low=KIB, high=MIB
    )
    """Maximum size of a request line and its headers."""
    body_bytes_max: int = setting(
        8 * MIB, key="gateway.body_bytes_max", unit="bytes", low=4 * KIB, high=64 * MIB
    )
    """Maximum size of a request body, and of a WebSocket message from a client that may publish."""
    asking_bytes_max: int = setting(
        512 * KIB, key="gateway.asking_bytes_max", unit="bytes", low=4 * KIB, high=64 * MIB
    )
    """Maximum size of a subscription request, and of a WebSocket message from a client that may not
    publish."""
    bodies_bytes_max: int = setting(
        64 * MIB, key="gateway.bodies_bytes_max", unit="bytes", low=4 * KIB, high=4096 * MIB
    )
    """Memory for all request bodies and WebSocket messages, of which clients without a token may
    use a quarter. Above it, requests get 503 and WebSockets are closed."""
    answers_bytes_max: int = setting(
        512 * MIB, key="gateway.answers_bytes_max", unit="bytes", low=64 * KIB, high=4096 * MIB
    )
    """Memory for all that is read, expanded and buffered for readers; by default at most an eighth
    of the relay's. Callers without an operator's token may use a quarter. As it fills, pages
    shrink, reads wait, and the slow readers that hold most are disconnected."""
    pages_max: int = setting(4, key="gateway.pages_max", unit="pages", low=1, high=256)
    """Maximum pages of messages that are read and encoded concurrently; further ones wait."""
    publish_items_max: int = setting(
        256, key="gateway.publish_items_max", unit="messages", low=1, high=4096
    )
    """Maximum messages in one publish call."""
    page_messages_max: int = setting(
        1000, key="gateway.page_messages_max", unit="messages", low=1, high=10_000
    )
    """Maximum messages in one response."""
    page_bytes_max: int = setting(
        4 * MIB, key="gateway.page_bytes_max", unit="bytes", low=KIB, high=16 * MIB
    )
    """Maximum header and blob bytes in one response; one message always fits."""
    heads_max: int = setting(1000, key="gateway.heads_max", unit="namespaces", low=1, high=1000)
    """Maximum namespaces in one response."""
    request_ms: int = setting(
        10_000, key="gateway.request_ms", unit="milliseconds", low=100, high=600_000
    )
    """Timeout for sending a request or a WebSocket message, and for the TLS handshake. With a
    token, a body or a message has it from its last progress, at 8 KiB/s or more."""
    idle_ms: int = setting(
        60_000, key="gateway.idle_ms", unit="milliseconds", low=100, high=3_600_000
    )
    """Idle time between requests after which a connection is closed."""
    stall_ms: int = setting(
        10_000, key="gateway.stall_ms", unit="milliseconds", low=100, high=600_000
    )
    """A connection is closed if the client reads nothing of a response for this long; over HTTP
    and WebSocket with a token, for six times as long."""
    work_max: int = setting(32, key="gateway.work_max", unit="requests", low=1, high=1024)
    """Maximum requests that use the store concurrently; further ones wait."""
    work_waiting_max: int = setting(
        256, key="gateway.work_waiting_max", unit="requests", low=1, high=65_536
    )
    """Maximum reads waiting for the store; further ones get 503."""
    requests_per_s: int = setting(
        100_000, key="gateway.requests_per_s", unit="requests/s", low=1, high=1_000_000
    )
    """Rate of requests and WebSocket messages of one token, with bursts of three seconds' worth."""
    anonymous_requests_per_s: int = setting(
        100, key="gateway.anonymous_requests_per_s", unit="requests/s", low=1, high=1_000_000
    )
    """Rate of requests and WebSocket messages of one address without a valid token, and of one end
    user; at most requests_per_s."""
    publish_bytes_per_s: int = setting(
        1024 * MIB, key="gateway.publish_bytes_per_s", unit="bytes/s", low=KIB, high=2**40
    )
    """Rate at which one token may publish, with bursts of three seconds' worth."""
    rate_keys_max: int = setting(
        4096, key="gateway.rate_keys_max", unit="callers", low=1, high=1_000_000
    )
    """Maximum clients with a rate limit of their own; further ones share buckets."""
    tokens_max: int = setting(1000, key="gateway.tokens_max", unit="tokens", low=1, high=100_000)
    """Maximum tokens in the token file."""
    token_lock_ms: int = setting(
        5_000, key="gateway.token_lock_ms", unit="milliseconds", low=1, high=600_000
    )
    """Timeout of a command that waits for the lock on the token file."""
    jwt_issuer: str = setting("", key="gateway.jwt_issuer", check=text(0, 1024))
    """The `iss` of the JWTs that are accepted as end users' tokens; empty accepts none. Needs
    jwt_audience and jwt_key_file."""
    jwt_audience: str = setting("", key="gateway.jwt_audience", check=text(0, 1024))
    """The `aud` that a JWT must have; the same at every relay that is to accept it."""
    jwt_algorithm: str = setting(
        "EdDSA", key="gateway.jwt_algorithm", check=one_of("EdDSA", "ES256", "RS256", "HS256")
    )
    """The only algorithm that a JWT may have: `EdDSA` (Ed25519), `ES256`, `RS256` or `HS256`."""
    jwt_key_file: str = setting("", key="gateway.jwt_key_file", unit="path", check=path_text())
    """The issuer's public keys: PEM keys or certificates, or a JWK Set; for HS256, one secret on
    each line. A change applies within a second."""
    jwt_lifetime_max_ms: int = setting(
        86_400_000, key="gateway.jwt_lifetime_max_ms", unit="milliseconds", low=1_000
    )
    """A JWT that expires later than this from now is refused."""
    jwt_subject_claim: str = setting("sub", key="gateway.jwt_subject_claim", check=text(1, 256))
    """The claim that names the user. A claim inside another is written as a path with dots."""
    jwt_scope_claim: str = setting("scope", key="gateway.jwt_scope_claim", check=text(1, 256))
    """The claim with `read` and `publish`, as a list or separated by spaces."""
    jwt_topics_claim: str = setting("topics", key="gateway.jwt_topics_claim", check=text(1, 256))
    """The claim that lists the user's topics."""
    jwt_topic_prefixes_claim: str = setting(
        "topic_prefixes", key="gateway.jwt_topic_prefixes_claim", check=text(1, 256)
    )
    """The claim that lists the prefixes of the user's topics."""
    jwt_read_topics_claim: str = setting(
        "read_topics", key="gateway.jwt_read_topics_claim", check=text(1, 256)
    )
    """The claim that lists the topics that the user may only read."""
    jwt_read_topic_prefixes_claim: str = setting(
        "read_topic_prefixes", key="gateway.jwt_read_topic_prefixes_claim", check=text(1, 256)
    )
    """The claim that lists the prefixes of the topics that the user may only read."""
    jwt_senders_claim: str = setting("senders", key="gateway.jwt_senders_claim", check=text(1, 256))
    """The claim that lists the addresses of the keys whose messages the user may publish. A token
    without it may publish those of any key."""
    subscribers_max: int = setting(
        0, key="gateway.subscribers_max", unit="connections", high=65_536
    )
    """Maximum WebSockets and event streams together; 0 for 10,000, or as many as the limit on open
    files has room for."""
    anonymous_subscribers_max: int = setting(
        0, key="gateway.anonymous_subscribers_max", unit="connections", high=65_536
    )
    """Maximum WebSockets and event streams without a token; 0 for subscribers_max if that is set,
    otherwise 256."""
    user_subscribers_max: int = setting(
        32, key="gateway.user_subscribers_max", unit="connections", low=1, high=65_536
    )
    """Maximum WebSockets and event streams of one end user: a JWT's subject, or a token that is
    limited to topics."""
    user_storage_percent: int = setting(
        10, key="gateway.user_storage_percent", unit="percent", low=1, high=100
    )
    """Share of each quota, and of store.max_storage_bytes, that the stored messages of one end user
    may take; 100 for no limit."""
    user_lanes_percent: int = setting(
        5, key="gateway.user_lanes_percent", unit="percent", low=1, high=100
    )
    """Share of store.lanes_max in which one end user may have messages, and at least 16 lanes; 100
    for no limit."""
    streams_max: int = setting(32_768, key="gateway.streams_max", unit="streams", high=1_000_000)
    """Maximum subscriptions and group members on multiplexed WebSockets, beyond one on each. End
    users may have half of them, and clients without a token a sixteenth."""
    user_streams_max: int = setting(
        256, key="gateway.user_streams_max", unit="streams", high=65_536
    )
    """Maximum of those for one end user, or for one address without a token."""
    socket_requests_max: int = setting(
        64, key="gateway.socket_requests_max", unit="requests", low=1, high=4096
    )
    """Maximum unanswered requests, such as publishes, on one multiplexed WebSocket."""
    event_id_lanes_max: int = setting(
        128, key="gateway.event_id_lanes_max", unit="lanes", low=1, high=4096
    )
    """Maximum lanes whose positions an event id records, as far as they fit into half of
    head_bytes_max. Messages of further lanes are repeated when a client resumes from that id."""
    guest_ms: int = setting(
        10_000, key="gateway.guest_ms", unit="milliseconds", low=100, high=600_000
    )
    """Time after which a WebSocket that has neither a token nor a subscription is closed. Such
    connections from one /16 (IPv6: /32) may use a quarter of anonymous_subscribers_max, and are
    evicted for clients with a token."""
    subscription_namespaces_max: int = setting(
        64, key="gateway.subscription_namespaces_max", unit="namespaces", low=1, high=4096
    )
    """Maximum topics or lanes that one subscription request names."""
    subscription_lanes_max: int = setting(
        4096, key="gateway.subscription_lanes_max", unit="namespaces", low=1, high=100_000
    )
    """Positions that one request may name; a value below 4096 counts as 4096. A subscription
    follows every lane of the store, whatever this says."""
    pattern_positions_max: int = setting(
        2_000_000, key="gateway.pattern_positions_max", unit="lanes", low=1024, high=1_000_000_000
    )
    """Maximum positions that all subscriptions together keep: one for each lane of a pattern, and
    for each lane of a topic in which the subscriber is behind. Callers without an operator's token
    may have half of them, and one such caller an eighth, or one subscription of any size."""
    subscription_page: int = setting(
        256, key="gateway.subscription_page", unit="messages", low=8, high=4096
    )
    """Messages that are read for a subscriber at a time; up to four times as many if they are of
    many senders."""
    gap_wait_ms: int = setting(3000, key="gateway.gap_wait_ms", unit="milliseconds", high=600_000)
    """Time that a subscription waits for a missing message before it reports a gap and
    continues."""
    groups_max: int = setting(256, key="gateway.groups_max", unit="groups", high=65_536)
    """Maximum consumer groups; tokens that are read-only or limited to topics may create half of
    them. JWTs may create half as many besides. 0 allows none."""
    user_groups_max: int = setting(8, key="gateway.user_groups_max", unit="groups", high=65_536)
    """Maximum consumer groups of one token name or JWT subject that is read-only or limited to
    topics."""
    group_members_max: int = setting(
        256, key="gateway.group_members_max", unit="connections", low=1, high=4096
    )
    """Maximum members of one consumer group."""
    group_unacknowledged_max: int = setting(
        4096, key="gateway.group_unacknowledged_max", unit="messages", low=1, high=65_536
    )
    """Maximum messages of one consumer group that members have or may get now; those that wait for
    a retry or a delay do not count. Each is kept in memory with a payload of up to 4 KiB; larger
    payloads take up to 8 MiB together."""
    group_id_window_ms: int = setting(
        3_600_000, key="gateway.group_id_window_ms", unit="ms", low=1000, high=2_592_000_000
    )
    """Messages with one id are one job for a consumer group if their timestamps are less than this
    apart. Set it alike at all relays."""
    group_lanes_max: int = setting(
        4096, key="gateway.group_lanes_max", unit="lanes", low=1, high=1_000_000
    )
    """Maximum lanes without stored messages that one consumer group remembers, and no more than
    ``store.lanes_max``. It follows every lane that has messages."""
    ping_ms: int = setting(
        20_000, key="gateway.ping_ms", unit="milliseconds", low=100, high=600_000
    )
    """Interval between pings; a subscriber that misses two is disconnected."""
    publish_wait_ms: int = setting(
        1500, key="gateway.publish_wait_ms", unit="milliseconds", low=10, high=600_000
    )
    """Time for which a publish request waits behind others; it then gets 503 with a time to retry.
    Keep it well below the clients' timeout, which is 5 s with several relays."""

    def __post_init__(self) -> None:
        """Reject settings that would leave the gateway open, or closed, by accident."""
        if bool(self.tls_certificate) != bool(self.tls_key):
            raise ConfigError(
                "tls_certificate and tls_key belong together",
                where="tls_certificate",
                hint="give both or neither",
            )
        self._check_jwt()
        for each in self.trusted_proxies:
            try:
                ip_network(each, strict=False)
            except ValueError as error:
                raise ConfigError(
                    f"{each!r} is no address and no network", where="trusted_proxies"
                ) from error
        for where in ("listen", "grpc_listen"):
            if self._open_air(where) and not self.behind_proxy:
                raise ConfigError(
                    "tokens would travel in the clear",
                    where=where,
                    hint="give a certificate, listen on 127.0.0.1, or set behind_proxy = true",
                )
        for where in ("admin_listen", "grpc_admin_listen"):
            if self._open_air(where):
                raise ConfigError(
                    "admin calls beyond this machine need TLS",
                    where=where,
                    hint="give a certificate or listen on 127.0.0.1",
                )
        for where in ("grpc_listen", "grpc_admin_listen"):
            if getattr(self, where) and not self.listen:
                raise ConfigError(
                    "nothing would answer there: the gateway is off",
                    where=where,
                    hint="give [gateway] listen as well",
                )

    def _check_jwt(self) -> None:
        jwt = {name: getattr(self, name) for name in ("jwt_issuer", "jwt_audience", "jwt_key_file")}
        if any(jwt.values()) and not all(jwt.values()):
            raise ConfigError(
                "jwt_issuer, jwt_audience and jwt_key_file belong together",
                where=next(name for name, value in jwt.items() if value),
                hint="give all three or none",
            )

    def _open_air(self, name: str) -> bool:
        """Return whether others than this machine reach a listener that speaks in the clear."""
        listen: str = getattr(self, name)
        host = listen.rpartition(":")[0]
        return bool(listen) and not is_loopback(host) and not self.tls_certificate

    def reads_without_token(self, listen: str) -> bool:
        """Return whether a listener answers reading calls without a token."""
        loopback = self.anonymous == "loopback" and is_loopback(listen.rpartition(":")[0])
        return self.anonymous == "anybody" or (loopback and not self.behind_proxy)

    @property
    def event_id_lanes_fitting(self) -> int:
        """Lanes that an event's id can name and still come back in half of a request's head."""
        return self.head_bytes_max // 2 // _ID_CHARS_PER_LANE

    @property
    def anonymous_read(self) -> bool:
        """True when the gateway answers reading calls without a token."""
        return self.reads_without_token(self.listen)
