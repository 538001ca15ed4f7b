"""`TcpSendWindow`: limits the bytes in flight on one TCP connection, without I/O.

*Decides* how many unacknowledged bytes the socket may have: twice the path's bandwidth-delay
product (its rate times its shortest round trip), measured from acknowledgements. More would queue
at the bottleneck, where it is dropped and resent, and where it delays urgent frames.

*Why*, beside the kernel's congestion control: some algorithms (BBR) keep their estimate from before
a pause for as long as a connection sends little, and then send a blob at that rate. A link that has
become slow meanwhile gets a whole blob at once, and drops most of it.

*Rounds*: a round ends when a byte that was sent after its start is acknowledged. The window then
follows that round's rate, and at most doubles. After a pause it restarts, and doubles each round
until data queues, however late the acknowledgements of a burst are noticed.

*The shortest round trip* is that of the shortest round since the last pause, or the kernel's value.
The kernel remembers it for minutes, so its value is ignored if the path must have changed. Every
`FRESH_S` one round uses the smallest window, to detect a longer path.

*Paths shorter than* `NEAR_S` are not limited: they have almost nothing in flight, and sampling
costs more than it gains. A busy receiver makes such a path look longer, because its kernel
acknowledges when it reads, or after `LATE_S`. That is not a queue, so there the shortest round trip
counts as at least `LATE_S`.

*Bounds*: `FLOOR`, `CROWDED_FLOOR` and `CEILING`. `transport.py` samples the socket and waits.

Source: LP-6421 §5.2.
"""

from dataclasses import dataclass
from math import inf
from typing import Final

FLOOR: Final = 16 * 1024
"""The initial window in bytes: about that of TCP (RFC 6928)."""
CROWDED_FLOOR: Final = 6 * 1024
"""The smallest window behind a queue: four segments, so that a few connections do not overflow
it."""
SPARE: Final = 4 * 1024
"""Extra bytes for a window below `FLOOR`. On a narrow link a few segments alone double the round
trip, so without them the window would stay at `CROWDED_FLOOR` although the link has capacity."""
CEILING: Final = 16 * 1024 * 1024
"""The largest window, in bytes."""
NEAR_S: Final = 0.004
"""Paths with a shorter round trip than this, in seconds, are not limited."""
LATE_S: Final = 0.04
"""How long a receiver's kernel may delay an acknowledgement, in seconds; Linux's usual value."""
NEAR_BYTES: Final = 1024 * 1024
"""Bytes that are sent over a path below `NEAR_S` before it is sampled again."""
SAMPLE_MIN_S: Final = 0.002
SAMPLE_MAX_S: Final = 0.05
"""The limits, in seconds, of the sampling interval of a full window: an eighth of a round trip."""
PAUSE_S: Final = 1.0
"""The window restarts after this many seconds with nothing to send."""
FRESH_S: Final = 10.0
"""How long a measured shortest round trip stays valid, in seconds."""
QUEUED: Final = 1.4
"""A smoothed round trip above this multiple of the shortest means that data is queueing."""
WAITED: Final = 2
"""A round that took this multiple of the smoothed round trip was stalled: it waited for data, for
credit, or for the next sample."""
CHANGED: Final = 16
"""The kernel's shortest round trip is ignored if the smoothed one is this many times as long."""


@dataclass(frozen=True, slots=True)
class SocketSample:
    """The kernel's statistics of a connection."""

    in_flight: int
    """Bytes written to the socket and not acknowledged, including unsent ones."""
    rtt_s: float
    """Round trip, smoothed, seconds."""
    shortest_s: float
    """Shortest round trip of the last minutes, seconds."""
    closed: bool = False
    """The connection has ended, so nothing more will be acknowledged."""
    segment: int = 1
    """Bytes of a full segment."""


class TcpSendWindow:
    """The send window of one connection; see the module docstring."""

    __slots__ = (
        "_acknowledged",
        "_began",
        "_doubling",
        "_draining",
        "_due",
        "_fresh_until",
        "_sampled_at",
        "_shortest_s",
        "crowded",
        "queued",
        "size",
    )

    def __init__(self) -> None:
        self.size = FLOOR
        """The bytes that may be in flight now."""
        self.crowded = False
        """Whether the last round's data queued, which means that the path is saturated."""
        self.queued = False
        """Whether data queued in the last sample alone; `crowded` needs a round that filled the
        window."""
        self._sampled_at = self._fresh_until = -inf
        self._draining = False
        self._doubling = True
        self._shortest_s = inf
        self._begin(0, 0, 0.0)

    def room(self, sent: int, sample: SocketSample, now: float) -> int:
        """Return how many bytes may be written to the socket now; may be 0.

        Args:
            sent: Bytes written to it since the connection began.
            sample: Its current statistics.
            now: Monotonic seconds.

        """
        if sample.closed or sample.rtt_s < NEAR_S:
            self.crowded = self.queued = False
            return NEAR_BYTES
        acknowledged = sent - sample.in_flight
        if now - self._sampled_at > PAUSE_S:
            self._restart(now)
            self._begin(sent, acknowledged, now)
        elif acknowledged >= self._due:
            self._end(acknowledged, sample, now)
            self._begin(sent, acknowledged, now)
        self._sampled_at = now
        # Less than a few segments get a delayed acknowledgement, which looks like a queue.
        self.queued = self.crowded or (
            sample.in_flight >= CROWDED_FLOOR
            and QUEUED * sample.shortest_s < sample.rtt_s < CHANGED * sample.shortest_s
        )
        return max(0, self.size - sample.in_flight)

    @staticmethod
    def pause_s(sample: SocketSample) -> float:
        """Return the seconds to wait before the next sample."""
        return min(max(sample.rtt_s / 8, SAMPLE_MIN_S), SAMPLE_MAX_S)

    def _restart(self, now: float) -> None:
        self.size, self._shortest_s, self._fresh_until = FLOOR, inf, now + FRESH_S
        self.crowded = False
        self._doubling = True

    def _begin(self, sent: int, acknowledged: int, now: float) -> None:
        """Begin a round, which ends when a byte sent from now on is acknowledged."""
        self._due, self._acknowledged, self._began = sent + 1, acknowledged, now

    def _end(self, acknowledged: int, sample: SocketSample, now: float) -> None:
        """Adapt the window to a finished round, unless that sent too little or was stalled."""
        count, took_s = acknowledged - self._acknowledged, now - self._began
        if 2 * count < self.size or took_s <= 0:
            return
        if took_s >= WAITED * sample.rtt_s:
            if count >= self.size and not self.crowded:  # the sample was late, not the path
                self.size = min(2 * self.size, CEILING)
            return
        if now >= self._fresh_until:
            self._restart(now)
            self._draining = True
            return
        if self._draining:  # this round began with the previous window in flight
            self._draining = False
            return
        known_s = sample.shortest_s if sample.rtt_s < CHANGED * sample.shortest_s else inf
        self._shortest_s = min(self._shortest_s, took_s)
        shortest_s = min(self._shortest_s, known_s)
        if sample.shortest_s < NEAR_S:
            shortest_s = max(shortest_s, LATE_S)
        self.crowded = sample.rtt_s > QUEUED * shortest_s
        self._doubling = self._doubling and not self.crowded
        holds = int(2 * count / took_s * shortest_s)
        holds = 2 * self.size if self._doubling else max(holds, min(holds + SPARE, FLOOR))
        self.size = max(
            FLOOR if self._doubling else CROWDED_FLOOR, min(holds, 2 * self.size, CEILING)
        )
