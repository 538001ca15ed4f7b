"""`LaneCursor`: a subscriber's position in one namespace or lane."""

from __future__ import annotations

from dataclasses import dataclass, field

from luxrelay._relay.subscriptions.gaps import ReportedGaps
from luxrelay._relay.subscriptions.lane_table import LaneHead
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap


@dataclass(slots=True)
class LaneCursor:
    """How far a lane was sent, and what it is waiting for."""

    namespace_id: NamespaceId
    parent: NamespaceId
    position: int
    """Every sequence up to this one was sent or reported as a gap."""
    cursor: bytes = b""
    """The store's cursor for the next page."""
    partial: int = 0
    """A slot whose candidates were sent only in part, because its page ended among them."""
    waits_until: float | None = None
    """When the lane stops waiting for the gap above the position."""
    gap_end: int | None = None
    """The last sequence of that gap; None during a read, which may get past it."""
    gaps: ReportedGaps = field(default_factory=ReportedGaps)
    beyond: bool = False
    """`Beyond` was reported: the position is above every stored message."""
    newest_ms: int = 0
    """The newest timestamp up to the position; 0 if unknown."""
    check: tuple[int, int] | None = None
    """`Read.check` for the next read."""
    rewound_from: int = 0
    """The highest position from which the lane was rewound."""

    # Only an ordered view uses these.
    before_ms: int | None = None
    """The timestamp of the message at the position; None if unknown."""
    refused: set[ContentId] = field(default_factory=set)
    """The candidates that were reported as refused since the position last moved."""
    waiting: tuple[int, int] | None = None
    """The hole of the last `Waiting` event."""

    @property
    def has_timer(self) -> bool:
        """Whether it waits for a gap or for a catch-up."""
        return self.waits_until is not None or self.gaps.settles_at is not None

    def equals(self, head: LaneHead | None) -> bool:
        """Whether a shared position can replace it without loss of state."""
        if head is None or head[:2] != (self.parent, self.position):
            return False
        pending = self.cursor or self.partial or self.check or self.gaps.ranges or self.gaps.coming
        # Only a lane of one sender is checked by its timestamp.
        same_time = self.newest_ms == head.newest_ms or self.namespace_id == self.parent
        return same_time and not (pending or self.has_timer or self.rewound_from > self.position)

    def start_waiting(self, now: float, age_ms: int, wait_ms: int) -> float:
        """Return `waits_until`; if unset, set it to ``wait_ms`` after a message was received."""
        if self.waits_until is None:
            self.waits_until = now + (wait_ms - min(max(0, age_ms), wait_ms)) / 1000
        return self.waits_until

    def skip_to(self, last: int, reason: str) -> Gap:
        """Move the position to the end of a gap; return the event that reports the gap."""
        gap = Gap(self.namespace_id, self.position + 1, last, reason)
        self.position = last
        self.before_ms = self.waiting = None
        self.refused.clear()
        return gap

    def rewind(self, seq: int) -> None:
        """Move the position back to ``seq``, because the sender reused the sequences above it."""
        self.rewound_from = max(self.rewound_from, self.position)
        self.position, self.cursor, self.partial, self.beyond = seq, b"", 0, False
        self.check = self.waits_until = self.gap_end = None
        self.gaps.truncate(seq)
