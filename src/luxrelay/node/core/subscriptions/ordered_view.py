"""`OrderedView`: delivers a lane as a validator needs it, valid and without holes.

A lane continues only with the next sequence, no earlier in time and within the policy, and with one
message for each sequence: the first valid candidate by content id. It never skips a hole, except
for expired messages, which are reported as a gap. A hole is reported once, after ``gap_wait_ms``.
Each invalid message is reported once too, with its code.
"""

from typing import Final

from luxrelay.bus import Code
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.events import Refused, Waiting
from luxrelay.node.core.subscriptions.lane_cursor import LaneCursor
from luxrelay.node.core.subscriptions.outbox import SubscriberOutbox
from luxrelay.node.core.subscriptions.values import InOrder, ReadPage
from luxrelay.node.store import StoredMessage, layout

EXPIRY_POLL_S: Final = 30.0
"""The interval between checks of whether the messages of a hole have expired, in seconds."""
REFUSED_MAX: Final = 64
"""The most refused candidates that are reported for one sequence; a slot stores four at a time."""


class OrderedView:
    """Turns the pages of an ordered subscription into events."""

    def __init__(self, in_order: InOrder, outbox: SubscriberOutbox, gap_wait_ms: int) -> None:
        self._in_order = in_order
        self._outbox = outbox
        self._gap_wait_ms = gap_wait_ms

    def send(
        self, lane: LaneCursor, message: StoredMessage, page: ReadPage, now: float, now_ms: int
    ) -> bool:
        """Send a message of a page if it is valid; return False if the lane stops at a hole."""
        outbox = self._outbox
        if lane.before_ms is None and page.before is not None and page.before[0] == lane.position:
            lane.before_ms = page.before[1]
        outbox.events += lane.skip_deleted(page, message.seq - 1)
        if message.seq > lane.position + 1:
            self._wait(lane, message, now, now_ms)
            return False
        if message.seq <= lane.position:
            self._refuse(lane, message, too_late(message))
            return True
        before_ms = lane.before_ms
        if before_ms is not None and before_ms > message.received_at + LIVE_TOLERANCE_MS:
            before_ms = None  # it was from the future when this one arrived, so it set no bound
        verdict = self._in_order(message.header, lane.parent, lane.position, before_ms)
        if not verdict.accepted:
            self._refuse(lane, message, _refused(message, verdict.code, verdict.reason))
            # Or a page that ends here would be read again and again.
            lane.cursor = layout.u64(message.seq) + message.header.content_id
            return True
        outbox.add_message(message, lane.parent)
        outbox.recent.add(message.header)
        lane.position, lane.before_ms = message.seq, message.timestamp
        lane.newest_ms, lane.refused = max(lane.newest_ms, message.timestamp), ()
        lane.waiting, lane.waits_until, lane.cursor = None, None, b""
        return True

    def _refuse(self, lane: LaneCursor, message: StoredMessage, event: Refused) -> None:
        content = message.header.content_id
        if content in lane.refused or len(lane.refused) >= REFUSED_MAX:
            return
        lane.refused += (content,)
        self._outbox.recent.add(message.header)
        self._outbox.events.append(event)

    def _wait(self, lane: LaneCursor, above: StoredMessage, now: float, now_ms: int) -> None:
        """Set the timer for the hole below a message; report the hole after ``gap_wait_ms``."""
        hole = (lane.position + 1, above.seq - 1)
        if lane.waiting is not None and lane.waiting[0] == hole[0]:
            lane.waits_until = now + EXPIRY_POLL_S
        elif lane.start_waiting(now, now_ms, above.received_at, self._gap_wait_ms) <= now:
            lane.waits_until, lane.waiting = now + EXPIRY_POLL_S, hole
            self._outbox.events.append(Waiting(lane.namespace_id, *hole))


def too_late(message: StoredMessage) -> Refused:
    """Return the event for a candidate of a sequence that the view has already passed."""
    return _refused(message, Code.CONTENTION, "the view has passed the sequence")


def _refused(message: StoredMessage, code: Code, reason: str) -> Refused:
    header = message.header
    return Refused(header.namespace_id, header.seq, header.content_id, int(code), reason)
