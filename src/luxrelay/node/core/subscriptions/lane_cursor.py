"""`LaneCursor`: a subscriber's position in one namespace or lane."""

from bisect import bisect_right
from dataclasses import dataclass

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.node.core.subscriptions.gaps import ReportedGaps
from luxrelay.node.core.subscriptions.lane_table import LaneHead
from luxrelay.node.core.subscriptions.values import ReadPage
from luxrelay.node.store import NamespaceHead
from luxrelay.node.store.ranges import ReleasedRange


@dataclass(slots=True)
class LaneCursor:
    """How far a lane was sent, and what it is waiting for.

    A subscriber may have one for every lane of the store, so no field has a container by default.
    """

    namespace_id: NamespaceId
    parent: NamespaceId
    position: int
    """Every sequence up to this one was sent or reported as a gap."""
    newest_ms: int = 0
    """The newest timestamp up to the position; 0 if unknown."""
    forgotten_ms: int = 0
    """The subscriber may have had the lane and forgotten it, if it was not newer than this."""
    cursor: bytes = b""
    """The store's cursor for the next page."""
    partial: int = 0
    """A slot whose candidates were sent only in part, because its page ended among them."""
    waits_until: float | None = None
    """When the lane stops waiting for the gap above the position."""
    waits_since_ms: int = 0
    """When the message above that gap arrived."""
    gap_end: int | None = None
    """The last sequence of that gap; None during a read, which may get past it."""
    gaps: ReportedGaps | None = None
    beyond: bool = False
    """The position is above every stored message, and that needs no further report."""
    check: tuple[int, int] | None = None
    """`LaneRead.check` for the next read."""
    rewound_from: int = 0
    """The highest position from which the lane was rewound."""

    # Only an ordered view uses these.
    before_ms: int | None = None
    """The timestamp of the message at the position; None if unknown."""
    refused: tuple[ContentId, ...] = ()
    """The candidates that were reported as refused since the position last moved."""
    waiting: tuple[int, int] | None = None
    """The hole of the last `Waiting` event."""

    @property
    def has_timer(self) -> bool:
        """Whether it waits for a gap or for a catch-up."""
        settles = self.gaps is not None and self.gaps.settles_at is not None
        return settles or self.waits_until is not None

    @property
    def has_gaps(self) -> bool:
        """Whether a reported gap may still be filled."""
        return self.gaps is not None and bool(self.gaps.ranges)

    def equals(self, head: LaneHead | None) -> bool:
        """Whether a shared position can replace it without loss of state."""
        if head is None or head[:2] != (self.parent, self.position):
            return False
        pending = self.cursor or self.partial or self.check or self.refused or self.has_gaps
        # Only a lane of one sender is checked by its timestamp.
        covered = self.newest_ms <= head.newest_ms or self.namespace_id == self.parent
        return covered and not (pending or self.has_timer or self.rewound_from > self.position)

    def start_waiting(self, now: float, now_ms: int, received_at: int, wait_ms: int) -> float:
        """Return `waits_until`; if unset, set it to ``wait_ms`` after a message was received."""
        if self.waits_until is None:
            self.waits_until = now + (wait_ms - min(max(0, now_ms - received_at), wait_ms)) / 1000
            self.waits_since_ms = received_at
        return self.waits_until

    def skip_to(self, last: int, reason: str) -> Gap:
        """Move the position to the end of a gap; return the event that reports the gap."""
        gap = Gap(self.namespace_id, self.position + 1, last, reason, parent_id=self.parent)
        self.position, self.refused = last, ()
        self.before_ms = self.waiting = None
        return gap

    def skip_deleted(self, page: ReadPage, last: int) -> list[Gap]:
        """Move the position past what was deleted, to ``last`` at most; return the events."""
        gaps = self._skip_to_floor(page, last)
        span = self.next_released(page)
        if span is not None and span.first <= self.position + 1 <= last:
            after, gap = self.position, self.skip_to(min(span.last, last), "evicted")
            self.newest_ms = max(self.newest_ms, span.newest_ms)
            gaps += page.head.deleted(after, gap.last, span.newest_ms) if page.head else [gap]
        return gaps

    def next_released(self, page: ReadPage) -> ReleasedRange | None:
        """Return the first released range that ends above the position."""
        at = bisect_right(page.released, self.position, key=lambda span: span.last)
        return page.released[at] if at < len(page.released) else None

    def _skip_to_floor(self, page: ReadPage, last: int) -> list[Gap]:
        after, last, head = self.position, min(page.floor, last), page.head
        if last <= after:
            return []
        gap = self.skip_to(last, "unanswered" if page.unanswered else "expired")
        if head is None or page.unanswered:
            return [gap]
        self.newest_ms = max(self.newest_ms, head.floor_ms)
        return [] if self.has_forgotten(head) else head.deleted(after, last)

    def has_forgotten(self, head: NamespaceHead) -> bool:
        """Whether the subscriber has dropped the lane after the last of its deleted messages."""
        return 0 < head.floor_ms <= self.forgotten_ms

    def rewind(self, seq: int) -> None:
        """Move the position back to ``seq``, because the sender reused the sequences above it."""
        self.rewound_from = max(self.rewound_from, self.position)
        self.position, self.cursor, self.partial, self.beyond = seq, b"", 0, False
        self.check = self.waits_until = self.gap_end = self.before_ms = self.waiting = None
        if self.gaps is not None:
            self.gaps.truncate(seq)
