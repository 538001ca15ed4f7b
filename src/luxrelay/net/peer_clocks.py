"""`PeerClocks`: how far our wall clock is from those of the peers. Pure.

Its inputs are two clocks in milliseconds: the wall clock, which may be wrong, and a steady
(monotonic) one.

*Evidence*: one value for each connected peer. It is the time in the peer's hello, assumed to be
from the middle of the round trip. Half of the round trip is its error, and the value is moved
towards our own clock by that much. For an older peer whose hello has no time, the announcements
that it signed itself are used: the latest stamp relative to the steady clock, since delay only
makes a stamp look earlier. Announcements that it forwards for others do not count. A value is
stored as the difference between the peer's wall clock and our steady one, so a jump of our own wall
clock shows at once.

*Which peers count*: those that we dialled, if `dialled_min` of them report their time; otherwise
all. Inbound peers choose themselves, and an attacker could fill every slot with them.

*Result*: the median. For an even count it is the middle value nearer to our own clock, so that half
of the peers cannot move it. Below `peers_min` values the offset is unknown. The spread is the
median distance from the median. A minority cannot move either outside the honest peers' values.

*Bounds*: one value for each connected peer, so the limits on connections apply.

Source: LP-6411 §2.3; decisions G36, H14.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus.constants import LIVE_TOLERANCE_MS

ANNOUNCED_MS: Final = 60_000
"""How long a peer's best announcement stamp is kept before a worse one replaces it, in ms."""
DIALLED_MIN: Final = 3
"""With this many dialled peers that report their time, only dialled peers count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockOffset:
    """Our clock's offset from the peers' clocks."""

    peers: int = 0
    """Peers whose clocks count."""
    known: bool = False
    """Whether there are enough of them to trust the result."""
    offset_ms: int = 0
    """How far our wall clock is ahead of their median, milliseconds; negative: behind."""
    spread_ms: int = 0
    """Median distance of their clocks from the median, milliseconds."""
    beyond: int = field(default=0, compare=False)
    """Peers further away than the tolerance for live messages, on the median's side."""

    @property
    def text(self) -> str:
        """The same as text for users."""
        if not self.peers:
            return "no peer has reported its clock"
        side = "ahead of" if self.offset_ms >= 0 else "behind"
        if self.beyond and abs(self.offset_ms) > LIVE_TOLERANCE_MS:
            return f"{abs(self.offset_ms) / 1000:,.1f} s {side} {self.beyond} of {self.peers} peers"
        what = f"{abs(self.offset_ms) / 1000:,.1f} s {side} the median clock of {self.peers} "
        return what + ("peers" if self.peers > 1 else "peer")


@dataclass(slots=True)
class _Reading:
    """One peer's reported time."""

    dialled: bool
    base_ms: int | None = None
    """Its wall clock minus our steady one."""
    error_ms: int = 0
    by_hello: bool = False
    at_ms: int = 0
    """When it was taken, by the steady clock."""

    def offset_ms(self, ahead_ms: int) -> int | None:
        """Return our clock minus the peer's, as near to 0 as its error allows."""
        if self.base_ms is None:
            return None
        found = ahead_ms - self.base_ms
        nearer = max(0, abs(found) - self.error_ms)
        return nearer if found >= 0 else -nearer


class PeerClocks:
    """The clocks of the connected peers; thread-safe.

    Args:
        peers_min: The fewest peers whose median is trusted.
        dialled_min: See the module docstring.

    """

    def __init__(self, *, peers_min: int = 2, dialled_min: int = DIALLED_MIN) -> None:
        self._peers_min = peers_min
        self._dialled_min = dialled_min
        self._lock = threading.Lock()
        self._readings: dict[bytes, _Reading] = {}

    def connected(self, peer: bytes, *, dialled: bool) -> None:
        """Register a connected peer, whose reported times count from now on."""
        with self._lock:
            self._readings[peer] = _Reading(dialled)

    def gone(self, peer: bytes) -> None:
        """Forget a disconnected peer."""
        with self._lock:
            self._readings.pop(peer, None)

    def hello(self, peer: bytes, their_ms: int, asked_ms: int, answered_ms: int) -> None:
        """Record the time in a peer's hello.

        Args:
            peer: Its id.
            their_ms: Its wall clock, Unix milliseconds.
            asked_ms: When it was asked, by our steady clock.
            answered_ms: When the answer arrived, by the same clock.

        """
        with self._lock:
            reading = self._readings.get(peer)
            if reading is not None:
                reading.base_ms = their_ms - (asked_ms + answered_ms) // 2
                reading.error_ms = max(0, answered_ms - asked_ms + 1) // 2
                reading.by_hello, reading.at_ms = True, answered_ms

    def announced(self, peer: bytes, stamp_ms: int, steady_ms: int) -> None:
        """Record the timestamp of an announcement that the peer signed itself."""
        with self._lock:
            reading = self._readings.get(peer)
            if reading is None or reading.by_hello:
                return
            base = stamp_ms - steady_ms
            old = steady_ms - reading.at_ms >= ANNOUNCED_MS
            if reading.base_ms is None or base >= reading.base_ms or old:
                reading.base_ms, reading.at_ms = base, steady_ms

    def tellers(self) -> list[bytes]:
        """Return the peers whose hello includes their time, and so can be asked again."""
        with self._lock:
            return [peer for peer, reading in self._readings.items() if reading.by_hello]

    def offsets(self, wall_ms: int, steady_ms: int) -> dict[bytes, int]:
        """Return how far our clock is ahead of each peer's known clock, in milliseconds."""
        with self._lock:
            found = {
                p: reading.offset_ms(wall_ms - steady_ms) for p, reading in self._readings.items()
            }
        return {peer: offset for peer, offset in found.items() if offset is not None}

    def view(self, wall_ms: int, steady_ms: int) -> ClockOffset:
        """Return our clock's current offset from the peers'."""
        ahead_ms = wall_ms - steady_ms
        dialled: list[int] = []
        others: list[int] = []
        with self._lock:
            for reading in self._readings.values():
                offset = reading.offset_ms(ahead_ms)
                if offset is not None:
                    (dialled if reading.dialled else others).append(offset)
        counting = dialled if len(dialled) >= self._dialled_min else dialled + others
        if not counting:
            return ClockOffset()
        middle = median_near_zero(counting)
        return ClockOffset(
            peers=len(counting),
            known=len(counting) >= self._peers_min,
            offset_ms=middle,
            spread_ms=median_near_zero([abs(each - middle) for each in counting]),
            beyond=sum(abs(each) > LIVE_TOLERANCE_MS and each * middle > 0 for each in counting),
        )


def median_near_zero(values: list[int]) -> int:
    """Return the median of one value or more; of an even number the middle one nearer to 0."""
    ordered = sorted(values)
    low, high = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    return min(low, high, key=abs)
