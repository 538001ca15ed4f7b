"""`AnnouncementPacer`: keeps a relay's own announcements within the rates of its peers. Pure.

The operator's clients are exempt from the default rates, but a peer that does not list this relay
drops what exceeds them. Its limits are unknown here, so this relay's own stand for them, with half
the burst: the other half absorbs the bunching on the way.

*Order*: a message waits if it does not fit, or if an earlier one of its lane waits. Lanes take
turns, so one sender's burst does not delay another's message.

*Repair*: a message that peers would refuse as late is dropped, and so is one that finds the queue
full. It is stored all the same. `behind` names the topics that peers should fetch instead, which is
also faster than waiting for a long queue.

*Bounds*: `QUEUED_MAX` messages and `QUEUED_BYTES_MAX` bytes.

Does no I/O.
"""

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.rules.limits import (
    IMPACT_ACCEPTED,
    UNLIMITED,
    Layer,
    LimitConfig,
    Rate,
    RateLimiter,
)

QUEUED_MAX: Final = 32_768
QUEUED_BYTES_MAX: Final = 32 * 1024 * 1024
BURST_BYTES: Final = 2 * 1024 * 1024
"""The most bytes of one topic that are announced in a burst; well within a peer's queue."""
AGE_MAX_MS: Final = LIVE_TOLERANCE_MS - 10_000
"""The rest of the tolerance is for the way, and for the peers' clocks."""
BEHIND_S: Final = 1.0


class PacedMessage(NamedTuple):
    """A stored message that is to be announced."""

    header: MsgHeader
    topic: NamespaceId
    blob: bytes | None
    wire_bytes: int
    has_policy_rate: bool
    """Its policy's rate replaces that of the namespace, and has been applied to it already."""


class AnnouncementPacer:
    """Keeps a relay's own announcements within the rate limits of its peers.

    ``now`` is in monotonic seconds, ``now_ms`` in Unix milliseconds.

    Args:
        limits: The relay's rates of live messages.
        topic_bytes_per_s: The router's quota of a topic; 0 for none.
    """

    def __init__(self, limits: LimitConfig, topic_bytes_per_s: float) -> None:
        self._bytes = Rate(UNLIMITED)
        if topic_bytes_per_s:
            self._bytes = Rate(UNLIMITED, topic_bytes_per_s, burst_bytes=BURST_BYTES)
        self._lanes: OrderedDict[NamespaceId, deque[tuple[PacedMessage, float]]] = OrderedDict()
        """The lanes' messages with the times at which they were queued, in the order of the lanes'
        turns."""
        self._count = self._size = 0
        self._dropped: set[NamespaceId] = set()
        self.reconfigure(limits)

    def reconfigure(self, limits: LimitConfig) -> None:
        """Go on with other rates."""

        def halved(rate: Rate, base: Rate) -> Rate:
            burst = max(1.0, rate.sizes(limits.burst_factor, 1.0)[0] / 2)
            return replace(base, messages_per_s=rate.messages_per_s, burst_messages=burst)

        whole = min(limits.peer, limits.everything, key=lambda each: each.messages_per_s)
        self.limits = limits
        self._limiter = RateLimiter(
            replace(
                limits,
                everything=halved(whole, whole),
                namespace=halved(limits.namespace, self._bytes),
                sender=halved(limits.sender, limits.sender),
            )
        )

    def __bool__(self) -> bool:
        """Whether `take` has anything to do."""
        return bool(self._lanes or self._dropped)

    def passes(self, messages: Sequence[PacedMessage], now: float, *, paced: bool) -> bool:
        """Return True if a commit's messages of one topic may be sent now; otherwise queue them.

        They stay together, or the queued part could overtake the part that is still being signed.
        """
        if not any(each.header.namespace_id in self._lanes for each in messages):
            weighed = (
                (x.topic, x.header.sender_pub_key, x.wire_bytes, self._rate(x)) for x in messages
            )
            if not paced or self._limiter.charge_all(weighed, now):
                return True
        for each in messages:
            if self._count < QUEUED_MAX and self._size + _held_bytes(each) <= QUEUED_BYTES_MAX:
                self._count, self._size = self._count + 1, self._size + _held_bytes(each)
                self._lanes.setdefault(each.header.namespace_id, deque()).append((each, now))
            else:
                self._dropped.add(each.topic)
        return False

    def take(self, now: float, now_ms: int) -> list[PacedMessage]:
        """Return the messages that fit now; call it again only when those have been sent."""
        # An emptied lane has stayed until now, so that no new message could overtake its last.
        self._lanes = OrderedDict((name, lane) for name, lane in self._lanes.items() if lane)
        taken, turns, used_up = [], deque(self._lanes), set[NamespaceId]()
        while turns:
            lane = self._lanes[name := turns.popleft()]
            while lane and now_ms - lane[0][0].header.timestamp > AGE_MAX_MS:
                self._dropped.add(self._pop(lane).topic)
            if not lane or (first := lane[0][0]).topic in used_up:
                continue
            sender = first.header.sender_pub_key
            refusing = self._limiter.charge(
                first.topic, sender, first.wire_bytes, now, namespace_rate=self._rate(first)
            )
            if refusing is None:
                self._limiter.reputation.record(sender, IMPACT_ACCEPTED, now)  # as the peers do
                taken.append(self._pop(lane))
                self._lanes.move_to_end(name)
                turns.append(name)
            elif refusing is Layer.NAMESPACE:
                used_up.add(first.topic)
        return taken

    def behind(self, now: float) -> set[NamespaceId]:
        """Return the topics with a long wait, and those with a message dropped since last time."""
        oldest = (lane[0] for lane in self._lanes.values() if lane)
        topics, self._dropped = self._dropped, set()
        return topics | {each.topic for each, since in oldest if now - since >= BEHIND_S}

    def _rate(self, message: PacedMessage) -> Rate | None:
        return self._bytes if message.has_policy_rate else None

    def _pop(self, lane: deque[tuple[PacedMessage, float]]) -> PacedMessage:
        message = lane.popleft()[0]
        self._count, self._size = self._count - 1, self._size - _held_bytes(message)
        return message


def _held_bytes(message: PacedMessage) -> int:
    return len(message.header.encode()) + len(message.blob or b"")
