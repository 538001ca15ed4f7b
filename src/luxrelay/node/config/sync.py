"""The settings of ``[sync]`` that `NodeConfig` holds as a group."""

from dataclasses import dataclass
from pathlib import Path

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.fairness import LIMITS, FairnessConfig
from luxrelay.base.settings.checks import list_of, match
from luxrelay.base.settings.field import setting, setting_of
from luxrelay.base.settings.paths import path_text
from luxrelay.base.settings.units import DAY_MS, MINUTE_MS
from luxrelay.node.config.addresses import KEY_FIELD
from luxrelay.node.sync.reconcile_driver import ROUND_IDS
from luxrelay.sync.handover import HandoverConfig
from luxrelay.sync.postponed import DECLINED_MS
from luxrelay.sync.rpc.config import WITHOUT_MAX, SyncServerConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncLimits:
    """Catch-up, and the limits and certificates of the sync port."""

    postponed_max: int = setting(
        65_536, key="sync.postponed_max", unit="messages", low=1, high=10_000_000
    )
    """Maximum messages remembered as dated in the future, counted once per relay; they are not
    requested again until their time. Above it the oldest is forgotten."""
    reconcile_interval_ms: int = setting(
        MINUTE_MS, key="sync.reconcile_interval_ms", unit="milliseconds", high=DAY_MS
    )
    """Approximate interval between reconciliations with one sync or gossip peer, which find forked
    slots and differences that heads do not show; 0 disables them, and repair from gossip peers."""
    start_wait_ms: int = setting(10_000, key="sync.start_wait_ms", unit="milliseconds", high=DAY_MS)
    """Longest time after startup that publishing, and requests for heads to sign on, wait for the
    first catch-up. With 0, a sender may reuse sequence numbers that peers already have."""
    start_hold_ms: int = setting(10_000, key="sync.start_hold_ms", unit="milliseconds", high=60_000)
    """Longest time that one call waits during start_wait_ms before the client is asked to retry."""
    start_held_max: int = setting(16, key="sync.start_held_max", unit="callers", high=32)
    """Maximum calls waiting during start_wait_ms, each in a thread; further clients are asked to
    retry at once."""
    refill_wait_ms: int = setting(
        10_000, key="sync.refill_wait_ms", unit="milliseconds", high=DAY_MS
    )
    """Time without progress after which a starting relay stops waiting for a peer or a payload, and
    becomes ready with a warning."""
    declined_ms: int = setting(
        DECLINED_MS, key="sync.declined_ms", unit="milliseconds", low=1, high=30 * 86_400_000
    )
    """Longest time for which messages that this node declined (store full, too old, or against
    policy) are not requested from that peer again."""
    drain_ms: int = setting_of(HandoverConfig, "drain_ms")
    reconcile_without_max: int = setting(
        WITHOUT_MAX, key="sync.reconcile_without_max", unit="ranges", low=1, high=16_384
    )
    """Maximum declined ranges that one reconciliation excludes; no relay accepts more than the
    default. The rest are fetched again and counted as reconcile_unnamed."""
    reconcile_ids_max: int = setting(
        ROUND_IDS, key="sync.reconcile_ids_max", unit="messages", low=1, high=2_000_000
    )
    """Maximum stored messages whose contents one round compares; the next round continues after
    them. Missing sequences are always searched in the whole window. The peer reads at least as
    many, and refuses a caller that exceeds its CPU budget."""
    stall_ms: int = setting(
        2 * MINUTE_MS, key="sync.stall_ms", unit="milliseconds", low=1_000, high=DAY_MS
    )
    """Time without progress after which a catch-up, reconciliation or blob search is aborted and
    the next round begins."""
    reconcile_stream: bool = setting(True, key="sync.reconcile_stream")
    """Let gossip peers reconcile with this store, and read from it, over libp2p. With
    tls_client_ca, only relays that gossip.peers and sync.peers both name with the same host may.
    It does not restrict the link to a relay in gossip.peers."""
    tls_certificate: Path | None = setting(
        None, key="sync.tls_certificate", unit="path", check=path_text()
    )
    """PEM certificate chain of the sync port; without it the port is unencrypted."""
    tls_key: Path | None = setting(None, key="sync.tls_key", unit="path", check=path_text())
    """PEM private key of that certificate, without a passphrase. The pair is also the client
    certificate for sync peers."""
    tls_client_ca: Path | None = setting(
        None, key="sync.tls_client_ca", unit="path", check=path_text()
    )
    """PEM certificate authorities for mutual TLS; without them every client is admitted."""
    tls_peer_ca: Path | None = setting(None, key="sync.tls_peer_ca", unit="path", check=path_text())
    """PEM certificate authorities of the relays in `peers`; if set, they are dialled over TLS."""
    validators: frozenset[str] = setting_of(SyncServerConfig, "validators")
    validator_proof: bytes = setting(
        b"",
        key="sync.validator_proof",
        unit="hex",
        check=match(r"|(0x)?([0-9a-fA-F]{2}){1,2048}", "hex digits of at most 2,048 bytes"),
    )
    """Proof that a validator vouches for the key of tls_certificate, sent to the relays in `peers`;
    see `luxrelay keys vouch --tls-certificate`."""
    validator_weight: int = setting_of(FairnessConfig, "validator_weight")
    out_bytes_per_s: int = setting_of(FairnessConfig, "out_bytes_per_s")
    in_bytes_per_s: int = setting_of(FairnessConfig, "in_bytes_per_s")
    peer_bytes_per_s: int = setting_of(FairnessConfig, "peer_bytes_per_s")
    peer_requests_per_s: int = setting_of(FairnessConfig, "peer_requests_per_s")
    peer_streams_max: int = setting_of(FairnessConfig, "peer_streams_max")
    exempt_loopback: bool = setting(True, key="sync.exempt_loopback")
    """Exempt programs on this machine from peer_bytes_per_s and peer_requests_per_s. The total
    rates still apply."""
    known_exempt: frozenset[str] = LIMITS
    """The limits that do not apply to known callers: those that the file does not set."""
    connections_max: int = setting_of(SyncServerConfig, "connections_max")
    address_connections_per_s: int = setting_of(SyncServerConfig, "address_connections_per_s")
    address_connections_burst: int = setting_of(SyncServerConfig, "address_connections_burst")
    accepts_per_s: int = setting_of(SyncServerConfig, "accepts_per_s")
    publishers_max: int = setting_of(SyncServerConfig, "publishers_max")
    peer_publishers_max: int = setting_of(SyncServerConfig, "peer_publishers_max")
    publisher_silent_ms: int = setting_of(SyncServerConfig, "publisher_silent_s")
    subscribers_max: int = setting_of(SyncServerConfig, "subscribers_max")
    peer_subscribers_max: int = setting_of(SyncServerConfig, "peer_subscribers_max")
    stranger_ms_per_s: int = setting_of(CostConfig, "stranger_us_per_s")
    stranger_burst_ms: int = setting_of(CostConfig, "stranger_burst_us")
    known_hosts: tuple[str, ...] = setting(
        (),
        key="sync.known_hosts",
        check=list_of(match(r"[0-9a-fA-F.:]{2,45}", "an IP address"), 1024),
    )
    """IP addresses that count as known without a token, such as Spark's or a relay's that catches
    up: they get known_ms_per_s, and the default rates spare them. The addresses in gossip.peers and
    sync.peers always do."""
    known_ms_per_s: int = setting_of(CostConfig, "known_us_per_s")
    reconcile_ranges_max: int = setting_of(SyncServerConfig, "reconcile_ranges_max")
    validator_keys: frozenset[bytes] = setting(
        frozenset(), key="validators.keys", unit="hex", check=list_of(KEY_FIELD, 64)
    )
    """Public key fields of validators. A relay that one vouches for is trusted more in gossip, a
    sync client that one vouches for gets sync.validator_weight, and their finality statements are
    accepted. gossip.validators and finality.signers each replace this list for their purpose."""
