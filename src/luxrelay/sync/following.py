"""The request and the events of `RelaySyncClient.subscribe`, under the names of their frames.

Source: docs/reference/relay-sync.md.
"""

from dataclasses import dataclass
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import (
    Beyond,
    Displaced,
    Dropped,
    Live,
    Missed,
    Notice,
    Refused,
    Waiting,
)
from luxrelay.bus.model.requests import (
    BLOBS,
    GAP_WAIT_MS_MAX,
    RATE_MAX,
    SENDERS_MAX,
    SubscribeRequest,
)
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.messages import WireMessage

NAMESPACES_MAX: Final = 64
"""Namespaces in one subscription over gRPC."""
POSITIONS_MAX: Final = 4096
"""Positions that such a subscription may start from."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscribeWanted(SubscribeRequest):
    """A subscription request within the limits of gRPC.

    Raises:
        SyncArgumentError: a value is out of range.

    """

    def __post_init__(self) -> None:  # noqa: C901  a check for each field
        """Reject what no relay accepts."""
        if not 0 < len(self.namespaces) <= NAMESPACES_MAX:
            raise _invalid("namespaces", f"give 1 to {NAMESPACES_MAX}")
        if len(self.positions) > POSITIONS_MAX:
            raise _invalid("positions", f"give {POSITIONS_MAX} at most")
        if any(len(each) != c.NAMESPACE_BYTES for each in (*self.namespaces, *self.positions)):
            raise _invalid("namespaces", f"an id has {c.NAMESPACE_BYTES} bytes")
        for seq in (self.after or 0, *self.positions.values(), *self.timestamps.values()):
            if not 0 <= seq <= c.MAX_U64:
                raise _invalid("after", "a sequence has 64 bits")
        if not 0 <= self.missed_since_ms <= c.MAX_U64:
            raise _invalid("missed_since_ms", "give Unix milliseconds")
        if len(self.senders) > SENDERS_MAX:
            raise _invalid("senders", f"give {SENDERS_MAX} at most")
        if not 0 <= self.max_rate <= RATE_MAX:
            raise _invalid("max_rate", f"0 to {RATE_MAX}")
        if self.blobs not in BLOBS:
            raise _invalid("blobs", f"one of {', '.join(BLOBS)}")
        if self.gap_wait_ms is not None and not 0 <= self.gap_wait_ms <= GAP_WAIT_MS_MAX:
            raise _invalid("gap_wait_ms", f"0 to {GAP_WAIT_MS_MAX}")


@dataclass(frozen=True, slots=True)
class Followed:
    """A message as it crosses the wire; nothing in it has been verified."""

    message: WireMessage
    parent: NamespaceId
    """The namespace that the header's is a lane of, or the header's own."""
    late: bool = False
    """It is out of order: it fills a reported gap, or is another candidate of a slot."""
    regressed: bool = False
    """Its timestamp is before that of its predecessor (LP-6411 §2.3)."""
    completes: bool = False
    """It was delivered before without its blob."""


FollowedGap = Gap
FollowedLive = Live
FollowedDropped = Dropped
FollowedBeyond = Beyond
FollowedRefused = Refused
FollowedWaiting = Waiting
FollowedDisplaced = Displaced
FollowEvent = Followed | Notice | Missed


def _invalid(where: str, hint: str) -> SyncArgumentError:
    return SyncArgumentError("an invalid subscription", where=where, hint=hint)
