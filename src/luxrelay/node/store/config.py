"""`RelayStoreConfig`: the limits and options of the store, validated on construction.

Source: LP-6421 §1.1; retention document, "Parameters"; decisions J2, P1, P2, P8, P14, P18, P22.

Does no I/O.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from typing import Final

from luxrelay.base.settings.field import setting
from luxrelay.base.settings.units import YEAR_MS
from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store.cut_offs import CutOffs
from luxrelay.node.store.topic_rules import TopicRule, TopicRules
from luxrelay.node.store.topic_rules import WhenFull as WhenFull  # noqa: PLC0414
from luxrelay.node.store.topic_settings import RuledTopics, TopicSettings, settings_of

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB
MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * 60 * MINUTE_MS
OFFSET_MAX: Final = 10_000
"""The most matches that a query may skip."""

BATCH_FLOOR_BYTES: Final = c.MAX_BLOB_BYTES + c.MAX_HEADER_BYTES
"""The largest single message; no byte limit of a batch or a page may be lower."""


DEFAULT_QUOTA_PERCENT: Final = 10
CLOSED_QUOTA_PERCENT: Final = 25
DEFAULT_QUOTA_BYTES_MIN: Final = 16 * MIB
"""The default quota of a namespace is a percentage of the store, and at least this size."""


class Durability(StrEnum):
    """When a message counts as durable; `RelayStore.put_many` waits for it, receipts report it."""

    FSYNC = "fsync"
    """The write-ahead log is on disk, so the message survives a power cut."""
    GROUP = "group"
    """As safe as `FSYNC`, but writes that no caller waits for share one sync every
    group_interval_ms."""
    OS = "os"
    """The operating system has the bytes: the message survives a crash, but not a power cut."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayStoreConfig:
    """Limits and options of a store; every number is positive, except that a quota may be 0.

    Raises:
        StoreArgumentError: a value is out of range; ``where`` names the field.

    """

    hot_messages_max: int = setting(
        100_000, key="store.hot_messages_max", unit="messages", low=1, high=100_000_000
    )
    """Maximum messages in the memory cache (LP-6421 §1.1)."""
    hot_bytes_max: int = setting(
        128 * MIB, key="store.hot_bytes_max", unit="bytes", low=1, high=2**50
    )
    """Maximum size of the memory cache. By default at most a sixteenth of the relay's memory."""
    hot_ttl_ms: int = setting(
        MINUTE_MS, key="store.hot_ttl_ms", unit="milliseconds", low=1, high=YEAR_MS
    )
    """Time for which a message stays in the memory cache after it last arrived."""
    cold_store_ttl_ms: int = setting(
        10 * MINUTE_MS, key="store.ttl_ms", unit="milliseconds", low=1000, high=365 * DAY_MS
    )
    """Time to live of a message, from the earlier of its arrival and its timestamp. On the open
    network the default is ten minutes (LP-6421 §1.1). A change applies to stored messages at the
    next start, which rewrites them once."""
    retention_window_ms: int = 30 * DAY_MS
    """A message is always deleted this many milliseconds after its timestamp."""
    max_storage_bytes: int = GIB
    """Maximum size of all stored messages, including their index rows (LP-6421 §1.1)."""
    when_full: WhenFull = setting(WhenFull.EVICT, key="store.when_full")
    """What a full quota or store does: `evict` the oldest messages, or `refuse` new ones.
    On the open network and at a light node the default is `evict`. A topic may choose otherwise."""
    namespace_quota_bytes: int | None = setting(
        None, key="store.namespace_quota_bytes", unit="bytes", high=2**50
    )
    """Maximum size of one namespace with its lanes. If unset (0 in a file), a quarter of
    max_storage_bytes, on the open network a tenth, and at least 16 MiB."""
    namespace_quotas: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Logical bytes by namespace; 0 denies it. A lane listed here does not share its quota."""
    durability: Durability = setting(Durability.FSYNC, key="store.durability")
    """When a message counts as stored. `fsync`: after an fsync of its batch. `group`: after an
    fsync that all waiting writers share. `os`: once the operating system has it."""
    group_interval_ms: int = 50
    """The interval between syncs with durability ``group`` while no caller waits for one."""
    high_water_interval_ms: int = 1_000
    """The interval between high-water marks. With durability ``os``, a power cut loses at most one
    interval, and lost rows that a mark had recorded are reported at the next start."""
    namespaces_max: int = setting(
        100_000, key="store.lanes_max", unit="lanes", low=1, high=10_000_000
    )
    """Maximum lanes with messages, one for each sender in each topic; a message of a further one
    is refused. Outside the open network, no topic and no pattern's new topics take more than seven
    eighths of what the others leave. End users open no lane of a pattern in the last quarter.
    With less than 2 GiB of memory, the default is at most one for each 16 KiB above 256 MiB."""
    forgotten_max: int = 1_000_000
    """The most heads of empty lanes that are cached on disk (about 200 bytes each) when their
    messages have expired everywhere; never more than ten times namespaces_max."""
    batch_messages_max: int = 1_024
    """Messages in one atomic batch; `put_many` splits longer lists."""
    batch_bytes_max: int = 8 * MIB
    """Header and blob bytes in one atomic batch; at least one message of any size."""
    inline_blob_bytes_max: int = 4 * KIB
    """A blob up to this size is stored in its header's row; a larger one has its own row."""
    blobs_enabled: bool = setting(True, key="store.blobs_enabled")
    """Store blobs. If false, the node serves only headers (LP-6421 §5.1)."""
    blob_bytes_max: int = setting(
        c.MAX_BLOB_BYTES, key="store.blob_bytes_max", unit="bytes", low=1, high=c.MAX_BLOB_BYTES
    )
    """Largest blob that is stored; of a peer's larger one only the header is. A client's is
    refused unless gossip passes it to a peer. Blobs that are already stored stay."""
    blob_cache_bytes: int | None = setting(
        None, key="store.blob_cache_bytes", unit="bytes", high=2**50
    )
    """Maximum size of all blobs; above it the oldest are deleted and their headers stay. If set,
    startup reads every header. If unset (0 in a file), only max_storage_bytes applies. In a
    consortium it covers only the firm's own messages."""
    blob_ttl_ms: int | None = setting(
        None, key="store.blob_ttl_ms", unit="milliseconds", high=YEAR_MS
    )
    """Time after its message's timestamp at which a blob is deleted; the header stays. If unset (0
    in a file), a blob lives as long as its message."""
    thin_ratios: Mapping[NamespaceId, int] = field(default_factory=dict)
    """For these namespaces and their lanes, only every Nth message is kept once it is older than
    thin_after_ms; N is 2 or more. Use it only for Ephemeral namespaces, which are not archived."""
    thin_after_ms: int = setting(
        5 * MINUTE_MS, key="store.thin_after_ms", unit="milliseconds", low=1, high=YEAR_MS
    )
    """Age, by timestamp, from which the messages of a namespace with a thin_ratio are thinned."""
    page_messages_default: int = 1_000
    """Messages in a page when a query names no limit (P18)."""
    page_messages_max: int = 10_000
    """Messages in a page whatever a query asks for (P18)."""
    page_bytes_max: int = 16 * MIB
    """Header and blob bytes in a page or a `get_messages` answer (P18)."""
    page_rows_max: int = 100_000
    """The most rows that a page scans, so that a narrow filter cannot occupy a reader for long; the
    page then ends early with ``has_more`` and a cursor."""
    offset_max: int = OFFSET_MAX
    """Matches a query may skip (P19); a cursor has no such bound."""
    ids_max: int = 1_000
    """Message ids in one `get_messages` call (P22)."""
    bucket_ids_max: int = 10_000
    """Rows of a Merkle bucket in one `bucket_ids` answer."""
    heads_max: int = 1_000
    """Heads in one `heads` answer."""
    gaps_max: int = 10_000
    """Gaps listed in one answer; the lowest are kept."""
    gc_interval_ms: int = HOUR_MS
    """The interval between deletion cycles (GC_INTERVAL); the caller may run them more often."""
    gc_short_interval_ms: int = setting(
        MINUTE_MS, key="store.gc_short_interval_ms", unit="milliseconds", low=100, high=YEAR_MS
    )
    """Delay until the next deletion cycle after one that reached its limit."""
    gc_batch_limit: int = 100_000
    """Messages one deletion cycle removes (retention document, GC_BATCH_LIMIT)."""
    gc_chunk_size: int = 1_000
    """Messages removed each time the writer's lock is taken (GC_CHUNK_SIZE)."""
    slice_ms: int | None = None
    """Messages that expire within the same span of this length are forgotten together; None for a
    tenth of the shorter of TTL and window, from a minute to a day. Each slice costs about 4 MB of
    memory."""
    slices_max: int = 64
    """The most slices; beyond that, a message outside all spans widens a neighbouring slice."""
    clock_jump_ms: int = 5 * MINUTE_MS
    """A wall clock that moves further than this against the monotonic one pauses deletion by age
    and raises the alarm (P43)."""
    clock_settle_ms: int = HOUR_MS
    """After a jump, the wall clock is trusted again once it has been stable for this long."""
    equivocations_max: int = 64
    """The number of recent equivocations that are remembered with both headers."""
    findings_max: int = 1_000
    """Findings `verify` lists before it stops."""
    write_buffer_bytes: int = 64 * MIB
    """Memory for rows not yet in table files, all families together."""
    block_cache_bytes: int = 64 * MIB
    """Memory for blocks of table files."""
    wal_bytes_max: int | None = setting(None, key="store.wal_bytes_max", unit="bytes", high=2**50)
    """Size at which the write-ahead log is flushed; it takes disk space in addition to
    max_storage_bytes. If unset (0 in a file), a quarter of that, between 4 and 256 MiB."""
    namespace_ttls: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Milliseconds by namespace, for it and its lanes, in place of ``cold_store_ttl_ms``."""
    queues: frozenset[NamespaceId] = frozenset()
    """Namespaces whose quota evicts only what `QueueReleases` allows, and limits only clients."""
    topic_rules: TopicRules = field(default_factory=TopicRules)
    """Times to live and quotas by name. An open store's own configuration has what follows from
    them, for each name that it knows, in ``namespace_ttls`` and ``topic_accounts``."""
    topic_accounts: Mapping[NamespaceId, tuple[NamespaceId, int]] = field(default_factory=dict)
    """The account that a topic is charged to, and its quota."""
    topic_choices: Mapping[NamespaceId, WhenFull] = field(default_factory=dict)
    """What some accounts do in place of ``when_full``; an open store adds those of its rules."""
    topic_families: Mapping[NamespaceId, str] = field(default_factory=dict)
    """The topics that a pattern carries, by a name for those that share their part of the lanes."""
    cut_offs: CutOffs = field(default=CutOffs(), compare=False)
    """What an operator has deleted; `TopicChanges.cut` replaces them in an open store."""
    needed_letters: Mapping[NamespaceId, int] = field(default_factory=dict, compare=False)
    """The sequence from which each lane of dead letters stays past its expiry, for retries."""
    closed_network: bool = False
    """Only known relays send copies. These are stored beyond a limit that refuses, and the last of
    the room and of the lanes is kept for small senders and topics; see `room`."""
    lasting_heads_max: int | None = None
    """Empty heads that stay listed after their messages have expired everywhere; None for a tenth
    of namespaces_max, and 1,000 at most."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            value = getattr(self, each.name)
            if each.name in _NO_BOUNDS or (each.name in _OPTIONAL and value is None):
                continue
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise _out_of_range(each.name, value, "a positive integer")
        if not isinstance(self.blobs_enabled, bool):
            raise _out_of_range("blobs_enabled", self.blobs_enabled, "True or False")
        _check_quotas(self.namespace_quotas)
        object.__setattr__(self, "namespace_quotas", dict(self.namespace_quotas))
        _check_ttls(self.namespace_ttls)
        _check_ratios(self.thin_ratios)
        object.__setattr__(self, "thin_ratios", dict(self.thin_ratios))
        for name, choices in (("durability", Durability), ("when_full", WhenFull)):
            value = getattr(self, name)
            if value not in tuple(choices):
                raise _out_of_range(name, value, " or ".join(repr(str(each)) for each in choices))
            object.__setattr__(self, name, choices(value))
        for name in ("batch_bytes_max", "page_bytes_max"):
            if getattr(self, name) < BATCH_FLOOR_BYTES:
                raise _out_of_range(
                    name, getattr(self, name), f"{BATCH_FLOOR_BYTES} or more: one largest message"
                )
        if self.page_messages_default > self.page_messages_max:
            raise _out_of_range(
                "page_messages_default", self.page_messages_default, "at most page_messages_max"
            )

    @classmethod
    def small(cls) -> RelayStoreConfig:
        """Return a configuration with little memory, for tests and demonstrations."""
        return cls(
            durability=Durability.OS,
            max_storage_bytes=64 * MIB,
            namespace_quota_bytes=64 * MIB,
            namespaces_max=1_000,
            hot_messages_max=1_000,
            write_buffer_bytes=4 * MIB,
            block_cache_bytes=4 * MIB,
        )

    def cycle_interval_ms(self, *, hit_limit: bool) -> int:
        """Return how long to wait for the next deletion cycle.

        Source: retention document, "Parameters".
        """
        return self.gc_short_interval_ms if hit_limit else self.gc_interval_ms

    def listed_heads_max(self) -> int:
        """Return how many heads a store lists at most, empty ones included.

        Each lane with messages may keep its topic's row listed, and empty lanes need room too.
        """
        return 5 * self.namespaces_max // 2

    def topic_defaults(self) -> TopicRule:
        """Return the settings of a topic to which no rule applies."""
        return TopicRule("", self.cold_store_ttl_ms, self.default_quota_bytes(), self.when_full)

    def settings_of(self, topic: NamespaceId, name: str) -> TopicSettings:
        """Return a topic's effective settings, also of one that the store does not know yet."""
        return settings_of(self.topic_rules, self.topic_defaults(), topic, name)

    def evicts(self, account: NamespaceId) -> bool:
        """Return whether an account's messages may be evicted to make room."""
        choice = self.topic_choices.get(account, self.when_full)
        return choice is WhenFull.EVICT and account not in self.queues

    def ttl_ms_of(self, parent: NamespaceId, name: str = "") -> int:
        """Return the time to live of a namespace and its lanes; nothing else decides it.

        The caller may know a ``name`` that the store does not.
        """
        if name and parent not in self.namespace_ttls:
            return self.settings_of(parent, name).ttl_ms
        return self.namespace_ttls.get(parent) or self.unnamed_ttl_ms()

    def unnamed_ttl_ms(self) -> int:
        """Return the time to live of the namespaces that are not in ``namespace_ttls``.

        If patterns give times to live, an open store lists every topic whose name it knows. Any
        other may turn out to match, so its messages and heads get the longest time.
        """
        return max(self.cold_store_ttl_ms, self.topic_rules.longest_ttl_ms)

    def ttls_ms(self) -> tuple[int, ...]:
        """Return the times to live that a message may get."""
        return self.cold_store_ttl_ms, *self.namespace_ttls.values(), *self.topic_rules.ttls_ms

    def slice_width_ms(self, stay_ms: int = 0) -> int:
        """Return the span of expiry times that one slice of messages covers.

        ``stay_ms`` is the time to live of a message that brings its own expiry.

        Source: ADR 0006 §1.
        """
        if self.slice_ms is not None:
            return self.slice_ms
        # By the longest: narrow slices would soon all be held by a few long-lived messages.
        stay_ms = min(stay_ms or max(self.ttls_ms()), self.retention_window_ms)
        return min(max(stay_ms // 10, MINUTE_MS), DAY_MS)

    def wal_bound(self, held_bytes: int | None = None) -> int:
        """Return the bytes that the write-ahead log may have.

        Args:
            held_bytes: The store's logical size after a deletion cycle; None for the limit that
                applies at any time.

        """
        most = self.wal_bytes_max or min(max(self.max_storage_bytes // 4, _WAL_LEAST), _WAL_MOST)
        return most if held_bytes is None else min(most, max(2 * held_bytes, _WAL_LEAST))

    def blob_bound(self) -> int | None:
        """Return the bytes that all blobs may have; None for no bound of their own.

        Source: LP-6421 §5.1.
        """
        return self.blob_cache_bytes if self.blobs_enabled else 0

    def bounds_blobs(self) -> bool:
        """Return True if a blob may be refused, or deleted before its message."""
        small = self.blob_bytes_max < c.MAX_BLOB_BYTES
        return small or self.blob_ttl_ms is not None or self.blob_bound() is not None

    def cutoff_ms(self, now_ms: int) -> int:
        """Return the retention cut-off: a timestamp up to it has aged out.

        It is never stored and never sent.

        Source: retention document, "Rule"; J1.
        """
        return max(0, now_ms - self.retention_window_ms)

    def expires_at(self, received_at: int, timestamp: int) -> int:
        """Return when a message expires: at the end of its TTL or of the retention window."""
        return min(
            min(received_at, timestamp) + self.cold_store_ttl_ms,
            timestamp + self.retention_window_ms,
        )

    def network_differences(self) -> list[str]:
        """Return one line for each parameter that differs from the retention document's.

        A node may run with them, but it deletes sooner or later than its peers, so sync converges
        less well.

        Source: retention document, "Clock Skew and Divergence".
        """
        return [
            f"{name} is {getattr(self, name)}, the network's is {value}"
            for name, value in _NETWORK.items()
            if getattr(self, name) != value
        ]

    def compacted_files(self) -> int:
        """Return how many flushed files are compacted together.

        Blobs have random keys, so a compaction rewrites all of the next level. With 8 files in
        place of 4, a byte of 1.2 GB was written 3.1 times in place of 4.3. But that takes up to a
        GiB of free space, which the volume of a small store may lack.
        """
        return 8 if self.max_storage_bytes >= 8 * GIB else 4

    def default_quota_bytes(self) -> int:
        """Return the quota of a namespace that has none of its own.

        Source: P1.
        """
        if self.namespace_quota_bytes is not None:
            return self.namespace_quota_bytes
        percent = CLOSED_QUOTA_PERCENT if self.closed_network else DEFAULT_QUOTA_PERCENT
        share = self.max_storage_bytes * percent // 100
        return max(share, DEFAULT_QUOTA_BYTES_MIN)


class CurrentTtls(Mapping[NamespaceId, int]):
    """The time to live of any namespace, also after a change; it lists those with their own."""

    def __init__(self, config: RelayStoreConfig) -> None:
        self._config = config

    def __getitem__(self, namespace: NamespaceId) -> int:
        return self._config.ttl_ms_of(namespace)

    def __iter__(self) -> Iterator[NamespaceId]:
        return iter(self._config.namespace_ttls)

    def __len__(self) -> int:
        return len(self._config.namespace_ttls)


_OF_TOPICS: Final = (
    "retention_window_ms",
    "namespace_ttls",
    "namespace_quotas",
    "thin_ratios",
    "queues",
    "topic_rules",
    "topic_accounts",
    "topic_choices",
    "topic_families",
)


def take_topics(config: RelayStoreConfig, new: RelayStoreConfig) -> None:
    """Change the settings of topics in place, since all parts of a relay share the one object.

    Only the open store may, for its own copy.
    """
    for name in _OF_TOPICS:
        object.__setattr__(config, name, getattr(new, name))


def take_cut_offs(config: RelayStoreConfig, cut_offs: CutOffs) -> None:
    """Change the cut-offs in place, as `take_topics` changes the settings."""
    object.__setattr__(config, "cut_offs", cut_offs)


def keep_letters(config: RelayStoreConfig, firsts: Mapping[NamespaceId, int]) -> None:
    """Change `RelayStoreConfig.needed_letters` in place."""
    object.__setattr__(config, "needed_letters", firsts)


def with_names(
    config: RelayStoreConfig, names: Callable[[], Mapping[NamespaceId, str]]
) -> tuple[RelayStoreConfig, RuledTopics]:
    """Return a configuration with what its rules give some topics, and what keeps that current."""
    ruled = RuledTopics(
        config.topic_rules, config.topic_defaults(), config.namespace_ttls, config.topic_choices
    )
    ruled.update(names())
    named = replace(
        config,
        namespace_ttls=ruled.ttls,
        topic_accounts=ruled.accounts,
        topic_choices=ruled.choices,
        topic_families=ruled.families,
    )
    return named, ruled


def tool_config() -> RelayStoreConfig:
    """Return the configuration of a command that writes to a store without knowing its relay's.

    It refuses and evicts nothing, deletes a message only at the expiry that is stored with it, and
    keeps a head as long as any relay would.
    """
    return RelayStoreConfig(
        max_storage_bytes=_BOUNDLESS,
        namespace_quota_bytes=_BOUNDLESS,
        namespaces_max=_BOUNDLESS,
        cold_store_ttl_ms=YEAR_MS,
        retention_window_ms=_BOUNDLESS,
    )


_BOUNDLESS: Final = 2**62
_WAL_LEAST: Final = 4 * MIB
_WAL_MOST: Final = 256 * MIB
_NETWORK: Final = {
    "retention_window_ms": 30 * DAY_MS,
    "gc_batch_limit": 100_000,
    "gc_chunk_size": 1_000,
}
"""The retention document's parameters that affect peers; each node may schedule its own cycles."""
_NO_BOUNDS: Final = frozenset(
    {
        "blobs_enabled",
        "durability",
        "when_full",
        "namespace_quotas",
        "thin_ratios",
        "namespace_ttls",
        "queues",
        "topic_rules",
        "topic_accounts",
        "topic_choices",
        "topic_families",
        "cut_offs",
        "needed_letters",
        "closed_network",
    }
)
_OPTIONAL: Final = frozenset(
    {
        "blob_cache_bytes",
        "blob_ttl_ms",
        "lasting_heads_max",
        "namespace_quota_bytes",
        "slice_ms",
        "wal_bytes_max",
    }
)


def _check_quotas(quotas: Mapping[NamespaceId, object]) -> None:
    for namespace, quota in quotas.items():
        if len(namespace) != c.NAMESPACE_BYTES:
            raise _out_of_range("namespace_quotas", namespace, "ids of 20 bytes")
        if isinstance(quota, bool) or not isinstance(quota, int) or quota < 0:
            raise _out_of_range("namespace_quotas", quota, "0 or a positive number of bytes")


def _check_ttls(ttls: Mapping[NamespaceId, object]) -> None:
    for ttl_ms in ttls.values():
        if type(ttl_ms) is not int or ttl_ms < 1:
            raise _out_of_range("namespace_ttls", ttl_ms, "positive integers")


def _check_ratios(ratios: Mapping[NamespaceId, object]) -> None:
    for namespace, ratio in ratios.items():
        if len(namespace) != c.NAMESPACE_BYTES:
            raise _out_of_range("thin_ratios", namespace, "ids of 20 bytes")
        if isinstance(ratio, bool) or not isinstance(ratio, int) or ratio < 2:
            raise _out_of_range("thin_ratios", ratio, "2 or more")


def _out_of_range(name: str, value: object, wanted: str) -> StoreArgumentError:
    return StoreArgumentError(
        f"{name} is {value!r}, expected {wanted}", where=f"RelayStoreConfig.{name}"
    )
