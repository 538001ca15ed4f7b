"""Parameters of a channel: each number with unit, default and purpose.

Source: reliable-channel-api (type definitions); decisions C1 to C9.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

from dataclasses import dataclass, fields
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from luxrelay.base.settings.field import setting
from luxrelay.base.settings.units import DAY_MS
from luxrelay.errors import ChannelArgumentError

if TYPE_CHECKING:
    from luxrelay.channel.providers import ProofProvider, QuotaProvider
    from luxrelay.channel.state import Persistence


def _check(config: object, low: dict[str, float]) -> None:
    """Raise unless every number of ``config`` is at least its value in ``low``, or else 1."""
    for each in fields(config):  # type: ignore[arg-type]
        value = getattr(config, each.name)
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        least = low.get(each.name, 1)
        if value < least:
            raise ChannelArgumentError(
                f"{each.name} is {value}, at least {least} is needed",
                where=type(config).__name__,
            )


class SegmentRevision(Enum):
    """The revision of the segmentation specification on the wire; it is never guessed."""

    B = "B"
    """The one that is as old as the channel's API: no length field."""
    C = "C"
    """The newest: carries the length, bounds the serialised segment."""


class Counting(Enum):
    """Which transmissions count against the limit of messages in an epoch."""

    FIRST_SEGMENT = "first_segment"
    """The first segment of each message, first transmission only, as the API's text has it."""
    EVERY_SEGMENT = "every_segment"
    """Everything that goes to the network, as rate limit proofs require."""


class EncryptionPosition(Enum):
    """The layer at which the encryption hook is applied."""

    OUTER = "outer"
    """Encrypt the whole SDS message, so that identities and acknowledgements are hidden too."""
    INNER = "inner"
    """Encrypt only the segment, so that a participant without the key can still repair."""


class EventProfile(Enum):
    """The set of events that ends a send request."""

    SEED = "seed"
    """`sent` when every segment is acknowledged, else `send-error`."""
    CURRENT = "current"
    """`sent` when every segment is dispatched, then `delivered`, `delivery-error`, or
    `send-error`."""
    SENT_WHEN_ACKNOWLEDGED = SEED
    """Another name for ``SEED``."""
    SENT_WHEN_DISPATCHED = CURRENT
    """Another name for ``CURRENT``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentationConfig:
    """How payloads are cut and put together again."""

    enable_reed_solomon: bool = False
    """Add parity segments, so that some may be lost."""
    segment_size_bytes: int = setting(
        102_400, key="channel.segment_size_bytes", unit="bytes", low=192, high=204_800
    )
    """Largest segment as serialised (revision C), or largest segment payload (revision B). With its
    framing it must fit into one message of the transport."""
    persistence: Persistence | None = None
    """Storage for partial messages; None uses the persistence of `SdsConfig`."""
    revision: SegmentRevision = SegmentRevision.C
    """The wire format; all participants must use the same."""
    parity_rate: float = 0.125
    """Parity segments for each data segment when they are enabled, 0 to 1."""
    segments_max: int = 256
    """Data and parity segments of one message together; a message above it is refused."""
    sets_max: int = 1_000
    """Messages partly received at once; beyond it, the sender that has begun the most loses one."""
    buffered_bytes_max: int = 32 * 1024 * 1024
    """Bytes of partly received messages besides the largest; further segments are fetched from a
    store later, or wait."""
    set_timeout_ms: int = 1_800_000
    """Time without a new segment after which a partial message is given up; three epochs, because
    a paced sender may pause for one between two segments."""
    completed_max: int = 10_000
    """Finished messages remembered, so that late segments do not begin them again."""
    stall_timeout_ms: int = 15_000
    """Without a store, the largest partial message is given up after this long without a new
    segment, if others wait for its room."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        _check(self, {"parity_rate": 0.0, "segment_size_bytes": 192})
        if self.parity_rate > 1 or self.segments_max > 256:
            raise ChannelArgumentError(
                "parity_rate is above 1 or segments_max above 256", where="SegmentationConfig"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairConfig:
    """SDS-R: which participants request and resend a missing message, and when."""

    enabled: bool = True
    """Ask and answer at all."""
    t_min_ms: int = 30_000
    """Earliest request after a message is missed."""
    t_max_ms: int = 120_000
    """Latest request, and latest answer."""
    response_groups: int = 1
    """Groups of which one answers; participants div 128, at least 1."""
    requests_per_message: int = 3
    """Requests attached to one message."""
    buffer_max: int = 1_000
    """The most pending requests, and the most pending answers; the one due last is evicted."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        _check(self, {"t_min_ms": 0})
        if self.t_max_ms <= self.t_min_ms:
            raise ChannelArgumentError("t_max_ms is not above t_min_ms", where="RepairConfig")


@dataclass(frozen=True, slots=True, kw_only=True)
class SdsConfig:
    """Scalable data sync: acknowledgement, order, memory."""

    persistence: Persistence | None = None
    """Storage for the state; None keeps it in memory, so a restart loses it."""
    acknowledgement_timeout_ms: int = setting(
        5_000, key="channel.acknowledgement_timeout_ms", unit="milliseconds", low=1, high=DAY_MS
    )
    """Time without an acknowledgement or progress before retransmitting. For a stored message, a
    reminder with its retrieval hint is sent in its place."""
    max_retransmissions: int = setting(
        5, key="channel.max_retransmissions", unit="transmissions", high=10_000
    )
    """Retransmissions without progress after which a delivery counts as failed; may be 0."""
    causal_history_size: int = setting(
        2, key="channel.causal_history_size", unit="messages", low=1, high=64
    )
    """Number of most recent log entries that each message references."""
    causal_history_max: int = 64
    """Entries of a causal history in all: the newest, those that no message refers to yet, and
    those whose senders wait for an acknowledgement. Equal to `causal_history_size` for the bare
    protocol."""
    possible_acks_threshold: int = 2
    """Participants whose Bloom filters must show a message before it counts as acknowledged."""
    bloom_capacity: int = 10_000
    """Messages a Bloom filter is made for; all participants must use the same. 0 sends none. One
    is sent only where it saves more retransmitted bytes than it has."""
    bloom_error_rate: float = 0.001
    """Share of false positives at that capacity."""
    acknowledge_after_ms: int = 1_000
    """Longest time until a received message is acknowledged by a sync message, when no message
    of our own goes first; a random half of it is waited. Keep it well below the timeout."""
    sync_interval_ms: int = 30_000
    """Shortest time between sync messages that acknowledge nothing new."""
    sync_interval_max_ms: int = 300_000
    """Longest time between sync messages while nothing happens."""
    lost_timeout_ms: int = 600_000
    """Time a message waits for a missing one; then it is delivered and the loss is reported."""
    retrieval_interval_ms: int = 10_000
    """Time between two tries to fetch a missing message from a store."""
    retrievals_max: int = 16
    """Fetches from a store under way at once."""
    clock_ahead_max_ms: int = 600_000
    """How far ahead of our own a received clock may move ours, unless most others are further."""
    clock_behind_max_ms: int = 86_400_000
    """How slow our wall clock may be for the clocks of most others to be followed; a century
    when it was never set (before 2020). 0 never follows them beyond `clock_ahead_max_ms`."""
    clock_witnesses_max: int = 32
    """How many of the most recently heard participants form the majority of clocks."""
    close_timeout_ms: int = setting(
        2_000, key="channel.close_timeout_ms", unit="milliseconds", high=DAY_MS
    )
    """Longest time that closing a channel waits to send its last acknowledgements; 0 sends none."""
    outgoing_max: int = 10_000
    """Messages without an acknowledgement; `send` waits beyond."""
    outgoing_bytes_max: int = 64 * 1024 * 1024
    """Bytes without an acknowledgement; `send` waits beyond."""
    incoming_max: int = 1_000
    """Messages that wait for missing ones; beyond it new ones are not taken, and come again."""
    incoming_bytes_max: int = 64 * 1024 * 1024
    """Bytes that wait for missing ones."""
    log_max: int = 10_000
    """Messages remembered as delivered, newest first. One that is no newer than a forgotten one
    of its sender is not delivered."""
    repairable_bytes_max: int = 64 * 1024 * 1024
    """Bytes of delivered messages kept to answer repair requests, newest first."""
    recent_max: int = 4_096
    """Ids remembered of ephemeral messages, of stale ones, of our sync messages and of the senders
    of forgotten messages, each."""
    repair: RepairConfig = RepairConfig()
    """Repair among participants."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        _check(
            self,
            {
                "max_retransmissions": 0,
                "bloom_capacity": 0,
                "bloom_error_rate": 1e-9,
                "clock_behind_max_ms": 0,
                "close_timeout_ms": 0,
            },
        )
        if self.causal_history_max < self.causal_history_size:
            raise ChannelArgumentError(
                "causal_history_max is below causal_history_size", where="SdsConfig"
            )
        if self.bloom_error_rate >= 1 or self.sync_interval_max_ms < self.sync_interval_ms:
            raise ChannelArgumentError(
                "bloom_error_rate is not below 1, or sync_interval_max_ms below sync_interval_ms",
                where="SdsConfig",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimitConfig:
    """Messages an epoch; epochs are fixed windows of the wall clock, the same everywhere."""

    enabled: bool = setting(False, key="channel.rate_limit_enabled")
    """Delay messages above an epoch's limit until the next epoch. Only participants apply this
    limit; relays check no RLN proofs."""
    epoch_size_ms: int = setting(
        600_000, key="channel.epoch_size_ms", unit="milliseconds", low=1, high=366 * DAY_MS
    )
    """Length of an epoch; must be the same for all participants that check rate limit proofs."""
    messages_per_epoch: int = setting(
        100, key="channel.messages_per_epoch", unit="messages", high=2**31
    )
    """Messages that a channel sends per epoch while the rate limit is enabled; the rest wait in
    order."""
    counting: Counting = setting(Counting.FIRST_SEGMENT, key="channel.counting")
    """What counts against the limit: the first segment of each message, or everything that is
    sent."""
    ephemeral_share: float = 0.9
    """Share of the limit above which ephemeral messages are dropped, 0 to 1."""
    quota_provider: QuotaProvider | None = None
    """Says the limit of an epoch instead; None for the numbers above."""
    proof_provider: ProofProvider | None = None
    """Makes and checks a proof for each message; None for none. `ProofProvider` warns of repeated
    nonces."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        _check(self, {"ephemeral_share": 0.0, "messages_per_epoch": 0})
        if self.proof_provider is not None and (
            not self.enabled or self.counting is not Counting.EVERY_SEGMENT
        ):
            raise ChannelArgumentError(
                "proofs require the rate limit to be enabled and to count every segment",
                where="RateLimitConfig",
                hint="a proof covers exactly one transport message",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelConfig:
    """Event and encryption profiles, and the limits of one open channel."""

    event_profile: EventProfile = EventProfile.SEED
    """Which events end a request."""
    encryption_position: EncryptionPosition = EncryptionPosition.OUTER
    """The layer at which the encryption hook is applied."""
    events_max: int = 10_000
    """Events not yet taken by the application; beyond it nothing more is received until it
    takes some."""
    event_bytes_max: int = 64 * 1024 * 1024
    """Bytes of received messages not yet taken; beyond it nothing more is received."""
    inbox_max: int = 1_024
    """Payloads taken from the layer below and not yet processed."""
    batch_max: int = 64
    """Inputs processed in one step, with one commit."""
    dispatches_max: int = 16
    """Payloads that the layer below is handed at once, in their order; an adapter may send those
    that wait together."""
    segments_remembered_max: int = 4_096
    """How many segments of ended requests `ReliableChannel.requests_of` remembers."""
    fetch_overlap_ms: int = 60_000
    """How far before the last activity missed messages are fetched from, at the start."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        _check(self, {"fetch_overlap_ms": 0})


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelDefaults:
    """A transport's defaults for the settings that the caller of a channel leaves out."""

    sds_config: SdsConfig = SdsConfig()
    """Synchronisation."""
    segmentation_config: SegmentationConfig = SegmentationConfig()
    """Segments."""
    rate_limit_config: RateLimitConfig = RateLimitConfig()
    """The default rate limit."""
    folder: Path | None = None
    """The folder for saved state, with a subfolder for each content topic; None saves nothing."""
    encryption_key: bytes | None = None
    """32 bytes that all participants share (`SharedKeyEncryption`); None sends in the clear."""
