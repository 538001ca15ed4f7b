"""A subscription request, as every transport passes it to the relay."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import TopicPattern

SENDERS_MAX: Final = 1024
"""Senders that one subscription may name."""
PREFIX_BYTES_MAX: Final = 256
"""Longest ``payload_prefix``."""
RATE_MAX: Final = 1_000_000
"""Highest ``max_rate``, messages a second."""
GAP_WAIT_MS_MAX: Final = 600_000
"""Longest wait for a missing message, milliseconds."""
HANDLED_MAX: Final = 4096
"""Most entries of ``handled``."""
HANDLED_BYTES: Final = 8
"""How much of a content id names it in ``handled``."""
LAST_MAX: Final = 10_000
"""Highest ``last``."""
PATTERN_LANES_MAX: Final = 100_000
"""Lanes whose positions every relay keeps for a pattern subscription; see `positions_max`."""
BLOBS: Final = ("held", "later", "none")
"""The values of ``blobs``."""


def positions_max(listed_max: int) -> int:
    """Return how many positions a subscription keeps at a store that lists a number of lanes."""
    return max(PATTERN_LANES_MAX, listed_max)


class BulkPositions(dict[NamespaceId, int]):
    """Numbers for more lanes than one frame names; the subscription empties it once it is live."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscribeRequest:
    """What to subscribe to, and from where."""

    namespaces: Sequence[NamespaceId]
    """Namespaces, 20 bytes each."""
    after: int | None = 0
    """Start after this sequence in every lane; None for new messages only."""
    lanes: bool = True
    """Include the lanes of the namespaces."""
    positions: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Start after these sequences instead: where an earlier subscription stopped."""
    gap_wait_ms: int | None = None
    """How long to wait for a missing message, milliseconds; None lets the relay choose."""
    ordered: bool = False
    """Read as a validator does: one valid message for each sequence, and never past a gap."""
    senders: Sequence[bytes] = ()
    """Deliver only messages of these addresses (20 bytes) or key fields. Empty for all."""
    max_rate: int = 0
    """Messages a second; the excess is delayed. 0 for no limit."""
    blobs: str = "held"
    """``held``: the payloads that the relay has; ``later``: also resend a message when its payload
    arrives; ``none``: headers only."""
    timestamps: Mapping[NamespaceId, int] = field(default_factory=dict)
    """The newest timestamp received in each lane of ``positions``, Unix milliseconds. A newer
    message at or below the position was signed again, and is delivered."""
    displaced: bool = False
    """Whether the relay also sends `Displaced` events."""
    payload_prefix: bytes = b""
    """Deliver only messages whose payload the relay has and starts with these bytes."""
    handled: frozenset[bytes] | None = None
    """The client drops repeats by content id, and wants every content of a contested slot but
    these."""
    prefers_repeats: ClassVar[bool] = False
    """Whether to send, without ``handled``, both contents of a recent contest that a position has
    passed."""
    last: int = 0
    """Start with this many of the newest messages, in each topic that is not in ``positions``."""
    since_ms: int = 0
    """Start the lanes that are not in ``positions`` at this timestamp, Unix milliseconds."""
    resumed: bool = False
    """It continues an earlier subscription, even if ``positions`` lacks its topics."""
    patterns: Sequence[TopicPattern] = ()
    """Subscribes to every topic whose name matches one of these, in place of ``namespaces``."""
    progress: bool = False
    """The subscriber forgets lanes by the horizon: it gets `Progress`, and the start of every lane.
    """
    horizon_ms: int = 0
    """``positions`` lacks the lanes that the subscriber has forgotten by this horizon."""
    missed_since_ms: int = 0
    """Over gRPC, the relay also sends the partners' losses that are reported after this time, as
    `Missed`."""
