"""`PeerClocks`: whether our wall clock is wrong, and what time it is then. Pure.

Its inputs are two clocks in milliseconds: the wall clock, which may be wrong, and a steady
(monotonic) one.

*Evidence*: one reading for each connected peer. It is the time in the peer's answer, assumed to be
from the middle of the round trip. Half of the round trip is its error, and the reading is moved
towards our own clock by that much. It is stored as the difference between the peer's wall clock and
our steady one, so a jump of our own wall clock shows at once.

*Which peers count*: the configured ones, while their reading is recent.

*Our clock is wrong* if some of them agree with each other, differ from us by more than the
tolerance for live messages, and outnumber us and the rest together. So a lone relay, either of two
relays and three that all disagree are never wrong. It stays wrong while one of those peers is left
and nobody agrees with us, so that a peer's restart changes nothing.

*While it is wrong*, `PeerClocks.time_ms` gives the time of those peers.

*Bounds*: one reading for each connected peer, so the limits on connections apply.

Source: LP-6411 §2.3; decisions G36, H14.
"""

import math
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from luxrelay.bus.constants import LIVE_TOLERANCE_MS

RECENT_MS: Final = 150_000
"""How long a reading stays valid; over a slow link a peer is asked every two minutes."""
ALONE_MS: Final = 60_000
"""How long our clock still counts as wrong after the last peer that showed it has left."""
DOUBT_MS: Final = 3_600_000
"""How long nothing is deleted after the peers have left, if our clock was ahead of them all."""
JUMP_SHOWN_MS: Final = 600_000
"""How long a jump of our clock is reported if no peer confirms the new time."""
_RIGHT_AGAIN_MS: Final = 25_000
"""A wrong clock has to come this near, so that one at the tolerance does not flap."""
_VAGUE_MS: Final = 2_500
"""A reading with a larger error replaces a better one only if it contradicts that."""
_STEP_MS: Final = 1_000
"""A verdict is reused for this long, unless the clock has moved by as much."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockOffset:
    """Our clock against those of the configured peers."""

    peers: int = 0
    """Peers whose clocks count."""
    known: bool = False
    """Whether enough peers have reported their time to judge our clock."""
    offset_ms: int = 0
    """How far our wall clock is ahead of their median, milliseconds; negative: behind."""
    spread_ms: int = 0
    """Median distance of their clocks from the median, milliseconds."""
    beyond: int = 0
    """Peers further away than the tolerance for live messages, on the median's side."""
    wrong: bool = False
    """Most relays agree on another time; ``offset_ms`` is the distance from that."""
    may_expire: bool = True
    """False if our clock is wrong, or is or lately was ahead of those of all peers."""
    jump_ms: int = 0
    """How far our clock has jumped lately, if no peer confirms the new time."""

    @property
    def text(self) -> str:
        """Describes the offset as text for users."""
        if not self.peers and not self.wrong:
            return "no peer has reported its clock"
        side = "ahead of" if self.offset_ms >= 0 else "behind"
        distance = f"{abs(self.offset_ms) / 1000:,.1f} s {side}"
        if not self.peers:
            return f"{distance} the time that its peers reported last"
        if self.beyond and abs(self.offset_ms) > LIVE_TOLERANCE_MS:
            return f"{distance} {self.beyond} of {self.peers} peers"
        return f"{distance} the median clock of {self.peers} peer{'s' * (self.peers > 1)}"


@dataclass(slots=True)
class _PeerTime:
    """One peer's reported time."""

    base_ms: int | None = None
    """Its wall clock minus our steady one."""
    error_ms: int = 0
    at_ms: int = 0
    """When it was taken, by the steady clock."""

    def offset_ms(self, ahead_ms: int) -> int | None:
        """Return our clock minus the peer's, as near to 0 as its error allows."""
        if self.base_ms is None:
            return None
        found = ahead_ms - self.base_ms
        nearer = max(0, abs(found) - self.error_ms)
        return nearer if found >= 0 else -nearer


class _Verdict(NamedTuple):
    offset: ClockOffset
    ahead_ms: int
    """Our wall clock minus our steady one when it was reached."""
    until_ms: float
    base_ms: int | None
    """While our clock is wrong, this is the peers' time minus our steady clock."""


class PeerClocks:
    """The clocks of the connected peers; thread-safe.

    Args:
        configured: The peers that count.
        peers_min: The fewest that can show our clock to be wrong.

    """

    def __init__(self, configured: Collection[bytes] = (), *, peers_min: int = 2) -> None:
        self._configured = configured
        self.is_alone = not configured
        """No peer can ever show that our clock is wrong."""
        self._peers_min = peers_min
        self._lock = threading.Lock()
        self._readings: dict[bytes, _PeerTime] = {}
        self._verdict: _Verdict | None = None
        self._confirmed_ms = 0
        """When a peer last confirmed that our clock is wrong, by the steady clock."""
        self._expires_from_ms = -math.inf
        self._jump = 0, 0
        """Says by how much our clock has jumped, and when."""

    def connected(self, peer: bytes) -> None:
        """Register a connected peer, whose reported times are kept from now on."""
        with self._lock:
            self._readings[peer] = _PeerTime()

    def gone(self, peer: bytes) -> None:
        """Forget a disconnected peer."""
        with self._lock:
            self._readings.pop(peer, None)
            self._outdate()

    def hello(self, peer: bytes, their_ms: int, asked_ms: int, answered_ms: int) -> None:
        """Record the time in a peer's answer.

        Args:
            peer: The peer's id.
            their_ms: Its wall clock, Unix milliseconds.
            asked_ms: When it was asked, by our steady clock.
            answered_ms: When the answer arrived, by the same clock.

        """
        base_ms = their_ms - (asked_ms + answered_ms) // 2
        error_ms = max(0, answered_ms - asked_ms + 1) // 2
        with self._lock:
            known = self._readings.get(peer)
            if known is None:
                return
            # An answer that a pause has delayed agrees with almost any clock.
            vague = known.base_ms is not None and error_ms > max(_VAGUE_MS, known.error_ms)
            if not vague or abs(base_ms - (known.base_ms or 0)) > error_ms + known.error_ms:
                known.base_ms, known.error_ms = base_ms, error_ms
            known.at_ms = answered_ms
            self._outdate()

    def tellers(self) -> list[bytes]:
        """Return the peers whose hello includes their time, and so can be asked again."""
        with self._lock:
            return [peer for peer, each in self._readings.items() if each.base_ms is not None]

    def offsets(self, wall_ms: int, steady_ms: int) -> dict[bytes, int]:
        """Return how far our clock is ahead of each peer's known clock, in milliseconds."""
        with self._lock:
            found = {
                p: reading.offset_ms(wall_ms - steady_ms) for p, reading in self._readings.items()
            }
        return {peer: offset for peer, offset in found.items() if offset is not None}

    def view(self, wall_ms: int, steady_ms: int) -> ClockOffset:
        """Return our clock's offset from those of the configured peers."""
        return self._current(wall_ms - steady_ms, steady_ms).offset

    def time_ms(self, wall_ms: int, steady_ms: int) -> int:
        """Return the wall clock, or the peers' time while that is wrong."""
        base_ms = self._current(wall_ms - steady_ms, steady_ms).base_ms
        return wall_ms if base_ms is None else base_ms + steady_ms

    def _outdate(self) -> None:
        if self._verdict is not None:
            self._verdict = self._verdict._replace(until_ms=-math.inf)

    def _current(self, ahead_ms: int, steady_ms: int) -> _Verdict:
        last = self._verdict
        if last and steady_ms < last.until_ms and abs(ahead_ms - last.ahead_ms) < _STEP_MS:
            return last
        with self._lock:
            last = self._verdict or _Verdict(ClockOffset(), ahead_ms, 0, None)
            self._verdict = verdict = self._judge(last, ahead_ms, steady_ms)
        return verdict

    def _judge(self, last: _Verdict, ahead_ms: int, steady_ms: int) -> _Verdict:
        measured = [
            offset
            for peer, reading in self._readings.items()
            if peer in self._configured
            and steady_ms - reading.at_ms <= RECENT_MS
            and (offset := reading.offset_ms(ahead_ms)) is not None
        ]
        base_ms = self._other_base_ms(measured, last.base_ms, ahead_ms, steady_ms)
        jumped = abs(ahead_ms - last.ahead_ms) > LIVE_TOLERANCE_MS
        if jumped:
            self._jump = self._jump[0] + ahead_ms - last.ahead_ms, steady_ms
        confirmed = any(abs(each) <= LIVE_TOLERANCE_MS for each in measured)
        undone = abs(self._jump[0]) <= LIVE_TOLERANCE_MS
        if confirmed or undone or steady_ms - self._jump[1] > JUMP_SHOWN_MS:
            self._jump = 0, 0
        # Deleting cannot be undone, so it also waits while only one peer objects, or has objected.
        if measured and min(measured) > LIVE_TOLERANCE_MS:
            self._expires_from_ms = steady_ms + DOUBT_MS
        elif measured or jumped:
            self._expires_from_ms = -math.inf
        view = replace(
            _summary(measured, self._peers_min),
            may_expire=steady_ms >= self._expires_from_ms,
            jump_ms=self._jump[0],
        )
        if base_ms is not None:
            view = replace(view, wrong=True, may_expire=False, offset_ms=ahead_ms - base_ms)
        return _Verdict(view, ahead_ms, steady_ms + _STEP_MS, base_ms)

    def _other_base_ms(
        self, offsets: Sequence[int], before_ms: int | None, ahead_ms: int, steady_ms: int
    ) -> int | None:
        """Return the peers' time minus our steady clock; None unless our own clock is wrong."""
        limit_ms = LIVE_TOLERANCE_MS if before_ms is None else _RIGHT_AGAIN_MS
        against = [each for each in offsets if abs(each) > limit_ms]
        groups = ([x for x in against if 0 <= x - low <= LIVE_TOLERANCE_MS] for low in against)
        agreeing = max(groups, key=len, default=[])
        rest = len(offsets) - len(agreeing)
        if len(agreeing) >= self._peers_min and (not rest or len(agreeing) > rest + 1):
            self._confirmed_ms, base_ms = steady_ms, ahead_ms - median_near_zero(agreeing)
            # The time must not go back and forth with each round trip.
            steady = before_ms is not None and abs(base_ms - before_ms) < _STEP_MS
            return before_ms if steady else base_ms
        if before_ms is None or abs(ahead_ms - before_ms) <= limit_ms or against != offsets:
            return None
        if any(abs(ahead_ms - before_ms - each) <= LIVE_TOLERANCE_MS for each in against):
            self._confirmed_ms = steady_ms
        return before_ms if steady_ms - self._confirmed_ms <= ALONE_MS else None


def _summary(offsets: list[int], peers_min: int) -> ClockOffset:
    if not offsets:
        return ClockOffset()
    middle = median_near_zero(offsets)
    return ClockOffset(
        peers=len(offsets),
        known=len(offsets) >= peers_min,
        offset_ms=middle,
        spread_ms=median_near_zero([abs(each - middle) for each in offsets]),
        beyond=sum(abs(each) > LIVE_TOLERANCE_MS and each * middle > 0 for each in offsets),
    )


def median_near_zero(values: list[int]) -> int:
    """Return the median of one value or more; of an even number the middle one nearer to 0."""
    ordered = sorted(values)
    low, high = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    return min(low, high, key=abs)
