"""The figures of a store: its statistics, and the capacity that a message rate needs.

A message of ``b`` bytes (header and blob) costs ``b + INDEX_BYTES`` logical bytes and stays for the
shorter of TTL and retention window, so a rate of ``r`` messages a second needs
``r × (b + INDEX_BYTES) × seconds``. One GiB for ten minutes allows about 2,200 messages a second
with Ed25519 headers and 200 bytes of payload.

Source: LP-6421 §8; retention document, "Metrics"; 21-46, 21-55; decisions P15, P31, P45.

Does no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from luxrelay.base.metrics import counter, gauge
from luxrelay.bus import NamespaceId
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.messages import PutOutcome
from luxrelay.node.store.quotas import Lack, QuotaAccounts


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredRate:
    """The most traffic that a namespace's policy allows."""

    namespace_id: NamespaceId
    """The namespace; its lanes share the rate as they share the quota."""
    messages_per_s: int
    """Messages a second."""
    bytes_per_s: int
    """Header and blob bytes a second."""

    def needed_bytes(self, config: RelayStoreConfig) -> int:
        """Return the logical bytes that stand when the rate is used fully."""
        incoming = self.bytes_per_s + self.messages_per_s * layout.INDEX_BYTES
        return incoming * window_ms(config) // 1000


def window_ms(config: RelayStoreConfig) -> int:
    """Return how long a message stays when nothing presses, milliseconds (J2)."""
    return min(config.cold_store_ttl_ms, config.retention_window_ms)


def capacity_warnings(config: RelayStoreConfig, rates: Iterable[DeclaredRate]) -> list[str]:
    """Return one line for each bound that the declared rates exceed; empty when all fit."""
    found: list[str] = []
    accounts = QuotaAccounts(config)
    total = 0
    for rate in rates:
        needed = rate.needed_bytes(config)
        total += needed
        quota = accounts.quota(rate.namespace_id)
        if needed > quota:
            found.append(
                f"namespace {rate.namespace_id.hex()} may bring {needed} bytes in "
                f"{window_ms(config)} ms, its quota is {quota}; it will be full"
            )
    if total > config.max_storage_bytes:
        found.append(
            f"all namespaces may bring {total} bytes in {window_ms(config)} ms, "
            f"max_storage_bytes is {config.max_storage_bytes}; the store will be full"
        )
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class GcStats:
    """What the deletion cycles have done since the store was opened."""

    cycles: int
    """Cycles run."""
    running: bool = gauge("luxrelay_gc_running", "1 while a deletion cycle runs.", default=False)
    messages_deleted: int = counter(
        "luxrelay_gc_messages_deleted", "Messages that deletion cycles removed."
    )
    namespaces_processed: int = counter(
        "luxrelay_gc_namespaces_processed",
        "Namespaces from which messages were deleted, counted once per cycle.",
    )
    cutoff_ms: int = gauge(
        "luxrelay_retention_cutoff_ts_ms",
        "Every message with a timestamp up to this one had expired at the last deletion cycle, in "
        "Unix milliseconds. Where topics differ, the longest time to live counts.",
    )
    duration_buckets: tuple[tuple[float, int], ...]
    """(seconds, cycles that took at most as long), cumulative; the last is infinity."""
    duration_sum_s: float
    """Seconds that all cycles took together."""
    clock_moved_ms: int = gauge(
        "luxrelay_clock_moved_ms",
        "Milliseconds by which the wall clock has jumped; deletion by age pauses while this is "
        "not 0.",
    )
    clock_alarms: int = counter(
        "luxrelay_clock_alarms", "Jumps of the wall clock that were detected."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreStats:
    """What the store holds, and what it has done since it was opened."""

    messages: int = gauge(
        "relay_store_messages",
        "Signed messages stored, including expired ones that await deletion; a pack is one.",
    )
    records: int = gauge("luxrelay_store_records", "Records in the stored messages.")
    namespaces: int = gauge("luxrelay_store_namespaces", "Listed namespaces, empty ones too.")
    size_bytes: int = gauge(
        "relay_store_size_bytes", "Logical bytes of stored messages, including their index rows."
    )
    max_storage_bytes: int
    """The bound on ``size_bytes``."""
    wal_bytes: int = gauge("luxrelay_store_wal_bytes", "Bytes of the store's write-ahead log.")
    disk_bytes: int = gauge(
        "luxrelay_store_disk_bytes", "Bytes of the store's files, including the write-ahead log."
    )
    oldest_timestamp: int
    """Timestamp of the oldest message, milliseconds; 0 without one (P15)."""
    opened_at: int
    """``now_ms`` of `open`."""
    outcomes: dict[PutOutcome, int]
    """Messages put, by outcome."""
    equivocations: int = counter(
        "luxrelay_store_equivocations",
        "Times a sender signed a second, different message for one slot.",
    )
    removed: int
    """Messages removed because their time had passed."""
    evicted: dict[Lack, int] = counter(
        "luxrelay_store_evicted",
        "Messages evicted to free space, by the limit that was reached.",
        labels=("lack",),
    )
    refused: dict[Lack, int] = counter(
        "luxrelay_store_refused",
        "Messages refused for lack of space, by the limit that was reached.",
        labels=("lack",),
    )
    unread_evicted: int = counter(
        "luxrelay_store_unread_evicted", "Messages deleted before an archive had read them."
    )
    thinned: int = counter("luxrelay_store_thinned", "Messages deleted early by thinning.")
    superseded: int = counter(
        "luxrelay_store_superseded",
        "Messages deleted because another message was finalized in their slot.",
    )
    blobs_dropped: int = counter(
        "luxrelay_store_blobs_dropped",
        "Blobs deleted before their messages, because of age or lack of space.",
    )
    blob_bytes: int = gauge("luxda_blobs_stored_bytes", "Bytes of stored blobs.")
    held: int
    """Messages past their TTL that wait for the archive (J8)."""
    handoffs: int = gauge("luxrelay_store_handoffs", "Watermarks and holds of archives.")
    hot_messages: int
    """Slots in the hot cache."""
    hot_bytes: int
    """Bytes of the hot cache."""
    hot_hits: int = counter(
        "luxrelay_store_hits", "Messages that subscriptions and reads by id found in the hot cache."
    )
    hot_misses: int = counter(
        "luxrelay_store_misses",
        "Messages that subscriptions and reads by id looked for in the hot cache in vain.",
    )
    hit_rate: float = gauge(
        "relay_store_hit_rate",
        "Share of hits among the hot cache's lookups in the five minutes up to the last one, 0 to "
        "1; NaN before the first.",
    )
    gc: GcStats
    """The deletion cycles (retention document, "Metrics")."""
    batches: int
    """Atomic batches written."""
    syncs: int = counter("luxrelay_store_syncs", "Syncs of the write-ahead log to disk.")
    recovered: int
    """Times the database was opened again after its disk had refused a write."""
    lanes: int = gauge("luxrelay_store_lanes", "Lanes that have messages.")
    lanes_max: int = gauge("luxrelay_store_lanes_max", "The setting store.lanes_max.")
    fullest_ratio: float = gauge(
        "luxrelay_store_fullest_ratio",
        "Used part of the fullest quota, or of the store, that will refuse; 0 up to 0.7.",
    )
    unlisted: int = gauge(
        "luxrelay_store_unlisted_heads", "Heads of empty lanes that are kept on disk only."
    )
