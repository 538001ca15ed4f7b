"""Flow control of one connection: the bytes in flight, and the order in which senders go.

Theory of operation
-------------------
Kernels and proxies accept megabytes that a slow link needs minutes for, and whatever is sent next
waits behind them. So a relay and a client each hold their backlogs back, and let out only what the
link carries in a round trip and a short while more.
*Only the far end can say what has arrived.* The sender puts a WebSocket ping behind its
bytes, and the answer confirms them. The shortest round trip is the link's own; the rest of a longer
one was spent in a queue. The window grows while that queue is short, and shrinks when it is not.
*A busy far end* answers late too, and smaller batches would only add to its work. So the time for
which a ping with nothing ahead of it was late is no reason to shrink for the pings behind it.
*Does not know* sockets or clocks. `clients/js/src/uplink.ts` follows the same rules.

Source: docs/reference/failover.md; the idea is that of LEDBAT (RFC 6817).
"""

import heapq
import math
from collections import deque
from itertools import count
from typing import Final, NamedTuple

MIN_BYTES_PER_S: Final = 8 * 1024
"""The slowest rate that counts as progress."""
FIRST_BYTES: Final = 32 * 1024
"""The window of a new connection: a second at 256 kbit/s, and more than TCP begins with."""
LEAST_BYTES: Final = 4 * 1024
MOST_BYTES: Final = 32 * 1024 * 1024
_QUEUE_S: Final = 0.5
"""The delay that a backlog may add; up to twice as much where the round trip is long."""
_GROWTH: Final = 4
"""Times what was confirmed. No more, since a shaper lets a first burst pass at any speed."""
_ROUND_TRIP_FRESH_S: Final = 10.0
SAMPLE_PART: Final = 16
"""The time for this part of a message predicts that of the whole."""


class _Ping(NamedTuple):
    number: int
    offset: int
    at: float
    ahead_bytes: int
    """Unconfirmed when it was sent."""
    since: float
    """None of those had arrived before."""


class SendWindow:
    """The bytes that may be unconfirmed; times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self.size_bytes = FIRST_BYTES
        self._round_trip_s, self._round_trip_at = 0.0, -math.inf
        self._queued = True
        """The last measurement was slow, which may also mean that the route has changed."""
        self._sample = 0, 0.0
        """Its bytes, and their time beyond the round trip."""
        self._sent = self._pinged = self._confirmed = 0
        self._since = 0.0
        self._held_until = -math.inf
        """Until this time, a ping would have been late without any bytes ahead of it."""
        self._pings: deque[_Ping] = deque()
        self.last_ping = self.last_answered = 0

    @property
    def unconfirmed_bytes(self) -> int:
        """The bytes sent after the last ping that was answered."""
        return self._sent - self._confirmed

    @property
    def wants_ping(self) -> bool:
        """Whether one is due behind what was sent."""
        # A trickle needs few. A backlog needs them often, or the link idles between two answers.
        step = self.size_bytes // (8 if self._pings else 2)
        return self._sent - self._pinged >= max(step, LEAST_BYTES)

    @property
    def is_idle(self) -> bool:
        """Whether nothing that was sent could delay a ping."""
        return not self._pings and self.unconfirmed_bytes < LEAST_BYTES

    def wants_round_trip(self, now: float) -> bool:
        """Return whether one is due ahead of the next bytes, while nothing can delay it."""
        return self.is_idle and self._doubts_round_trip(now)

    def sent(self, size_bytes: int, now: float) -> int:
        """Count bytes that are handed to the connection; return the offset of their end."""
        if not self.unconfirmed_bytes:
            self._since = now
        self._sent += size_bytes
        return self._sent

    def arrived(self, offset: int, now: float) -> None:
        """Record that the bytes up to an offset have arrived, as from the answer to a request."""
        if self._confirmed < offset <= self._sent:
            self._confirmed = offset
            self._since = now

    def ping(self, now: float) -> int:
        """Return the number of a ping that is sent now."""
        self.last_ping += 1
        self._pinged = self._sent
        ahead = self.unconfirmed_bytes
        self._pings.append(_Ping(self.last_ping, self._sent, now, ahead, self._since))
        return self.last_ping

    def answered(self, number: int, now: float) -> None:
        """Handle the answer to a ping, which covers the earlier ones too (RFC 6455 §5.5.3)."""
        while self._pings and self._pings[0].number <= number:
            ping = self._pings.popleft()
            self.arrived(ping.offset, now)
            self.last_answered = ping.number
            self.measured(ping.ahead_bytes, now - ping.at, now, span_s=now - ping.since)
            if ping.ahead_bytes < LEAST_BYTES:
                self._held_until = now - self._round_trip_s

    def measured(self, size_bytes: int, took_s: float, now: float, span_s: float = 0.0) -> None:
        """Record that an answer took so long behind bytes, which were sent within ``span_s``."""
        small = size_bytes <= LEAST_BYTES
        if small and self._doubts_round_trip(now):
            self._round_trip_s, self._round_trip_at = took_s, now
        self.round_trip_within(took_s)
        own_s = self._round_trip_s
        # A lane waits a round trip after each batch, so its batches must be longer than that.
        allowed_s = own_s + min(max(_QUEUE_S, 2 * own_s), 2 * _QUEUE_S)
        link_s = min(took_s, now - self._held_until)
        if not small:  # whose time is mostly the relay's
            self._queued = link_s > allowed_s
            self._sample = size_bytes, took_s - own_s
        if self._queued and not small:
            size = min(self.size_bytes, size_bytes * allowed_s / link_s)
        else:
            spent_s = max(took_s, span_s)
            hardly_queued = 8 * (spent_s - own_s) <= allowed_s - own_s
            growth = _GROWTH if hardly_queued else min(allowed_s / spent_s, _GROWTH)
            size = max(self.size_bytes, size_bytes * growth)
        self.size_bytes = int(min(max(size, LEAST_BYTES), MOST_BYTES))

    def round_trip_within(self, seconds: float) -> None:
        """Record that some answer took no longer."""
        self._round_trip_s = min(self._round_trip_s, seconds)

    def expected_s(self, size_bytes: int) -> float | None:
        """Return about how long a number of bytes take; None if too few were measured to say."""
        if size_bytes <= 2 * _GROWTH * self.size_bytes:
            return size_bytes / self.size_bytes * _QUEUE_S
        sample_bytes, sample_s = self._sample
        known = SAMPLE_PART * sample_bytes >= size_bytes
        return size_bytes / sample_bytes * sample_s if known else None

    def restart(self) -> None:
        """Begin a new connection, which may take another route."""
        self._pings.clear()
        self._sent = self._pinged = self._confirmed = 0
        self._queued, self._round_trip_at = True, -math.inf
        self.size_bytes = min(self.size_bytes, FIRST_BYTES)

    def timed_out(self) -> None:
        """Shrink, because what was sent got no answer."""
        self.size_bytes = max(min(self.size_bytes, FIRST_BYTES) // 2, LEAST_BYTES)

    def _doubts_round_trip(self, now: float) -> bool:
        return self._queued and now - self._round_trip_at > _ROUND_TRIP_FRESH_S


class FairOrder[Item]:
    """Items in the order in which they would end if all shared the link (fair queueing).

    So a small one passes the large ones, and none waits for ever. The caller bounds their number.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, int, Item]] = []
        self._numbers = count()
        self._served_bytes = 0.0
        """What an item would have been sent by now, had it always been waiting."""

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, item: Item, size_bytes: int) -> None:
        """Queue an item."""
        entry = self._served_bytes + size_bytes, next(self._numbers), size_bytes, item
        heapq.heappush(self._heap, entry)

    def pop(self) -> Item:
        """Remove and return the next."""
        _, _, size_bytes, item = heapq.heappop(self._heap)
        self._served_bytes += size_bytes / (len(self._heap) + 1)
        return item

    def discard(self, item: Item) -> None:
        """Remove an item if it is queued."""
        self._heap = [each for each in self._heap if each[-1] is not item]
        heapq.heapify(self._heap)
