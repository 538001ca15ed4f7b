"""`RelayClocks`: the time that a client uses, corrected by its relays. No I/O.

The later timestamp wins in a table and orders a key's jobs, so a clock that is only a little behind
would lose acknowledged writes. An answer bounds a relay's time to within its round trip, and
contradicts a clock outside those bounds. The client corrects its clock by as much as most of its
relays contradict it, so one relay's clock moves nothing while the others can be reached.

If no majority of the relays agrees, it takes the relay's time that is nearest to its own. Its own
clock then decides between two relays, and a single relay that answers is followed.

Source: LP-6411 §2.3; decision G36.
"""

from collections.abc import Callable, Collection, Sequence
from statistics import median_high, median_low
from typing import Final, NamedTuple

from luxrelay.client.core.activity import LOG

CLOCK_ERROR_MAX_MS: Final = 5000
"""Clocks that are further apart than this are not both right; relays accept 30 s."""
LARGE_OFFSET_MS: Final = 1000
"""A larger correction is logged, and checked again sooner."""
STEP_MS: Final = 50
"""A clock that moves by more than this against the monotonic one was set, or the machine slept."""
RESOLUTION_MS = 2
"""Both sides truncate their clocks to milliseconds, so a smaller difference proves nothing."""
_AGREE_MS: Final = 10_000
"""Relays whose clocks are so near agree."""
_COMPARED_S: Final = 5.0
"""Seconds for which one comparison serves all lanes, if the relay in use shows a large offset."""
_READING_S: Final = 300.0
"""Seconds for which a reading serves; a crystal drifts by about 15 ms in that time."""
_MACHINE_IS_OFF: Final = (
    "this machine's clock is %(seconds).0f s %(side)s that of relay %(relay)s: using the relay's "
    "time"
)
_RELAY_IS_OFF: Final = (
    "the clock of relay %(relay)s is %(seconds).0f s %(side)s the others: its time is not used"
)


class _Reading(NamedTuple):
    """The bounds of a relay's clock, as its lead over the client's monotonic clock."""

    least_ms: float
    most_ms: float
    answered_at: float
    own_ms: float
    """The lead of the machine's wall clock at that moment."""

    def narrowed(self, earlier: _Reading) -> _Reading:
        """Return what both readings allow, so that a slow answer does not spoil a quick one."""
        least_ms = max(self.least_ms, earlier.least_ms)
        most_ms = min(self.most_ms, earlier.most_ms)
        return self._replace(least_ms=least_ms, most_ms=most_ms) if least_ms <= most_ms else self

    def offset_ms(self, own_ms: float) -> int:
        """Return what to add to a clock with that lead; 0 unless the reading contradicts it."""
        # A correction takes the earlier bound, since a slow answer must not date messages ahead.
        # That brings a clock that is ahead nearer only if it is off by more than the round trip.
        round_trip_ms = self.most_ms - self.least_ms
        if self.least_ms - RESOLUTION_MS <= own_ms <= self.most_ms + round_trip_ms + RESOLUTION_MS:
            return 0
        return round(self.least_ms - own_ms)


class RelayClocks:
    """The times that a client's relays have reported; a relay is named by its index.

    Args:
        now: Monotonic seconds.
        wall_ms: The machine's clock.
        places: The addresses of the relays, for the log.
    """

    def __init__(
        self, now: Callable[[], float], wall_ms: Callable[[], int], places: Sequence[str]
    ) -> None:
        self._now = now
        self._wall_ms = wall_ms
        self._places = places
        self._readings: dict[int, _Reading] = {}
        self._compared: tuple[int, _Reading | None, float] = -1, None, 0.0
        """The relay with which the others were last compared, its reading, and when."""
        self._reported: set[tuple[str, int]] = set()

    def heard(self, index: int, time_ms: int | None, asked_at: float) -> None:
        """Note an answer that has just come; ``time_ms`` is None if the relay offers no time."""
        earlier = self._readings.pop(index, None)
        if time_ms is not None:
            now = self._now()
            own_ms = self._lead_ms(self._wall_ms)
            reading = _Reading(time_ms - 1000 * now, time_ms - 1000 * asked_at, now, own_ms)
            self._readings[index] = reading if earlier is None else reading.narrowed(earlier)

    def is_outdated(self, index: int) -> bool:
        """Return whether a relay has to be asked for its time again.

        After a step only the relay can tell a clock that was set from a machine that has slept.
        """
        if (reading := self._readings.get(index)) is None:
            return False
        has_stepped = abs(self._lead_ms(self._wall_ms) - reading.own_ms) > STEP_MS
        return has_stepped or self._now() - reading.answered_at > _READING_S

    def needs_others(self, index: int, clock_ms: Callable[[], int]) -> bool:
        """Return whether the other relays have to be asked before `offset_ms` is of use."""
        if len(self._places) == 1 or (reading := self._readings.get(index)) is None:
            return False
        offsets = self._offsets(self._readings, clock_ms)
        if not (offsets[index] or _correction(offsets, index)):
            return False
        compared, then, at = self._compared
        serves_s = _COMPARED_S if abs(offsets[index]) > LARGE_OFFSET_MS else _READING_S
        if compared != index or then is None or self._now() - at > serves_s:
            return True
        # Its clock has jumped since, or this machine has slept.
        return max(then.least_ms - reading.most_ms, reading.least_ms - then.most_ms) > STEP_MS

    def most_agree(self, index: int, began: float, clock_ms: Callable[[], int]) -> bool:
        """Return whether no further answer can change a comparison that ``began`` then."""
        offsets = self._offsets(self._since(index, began), clock_ms).values()
        return bool(_majority(offsets, len(self._places), within_ms=STEP_MS))

    def compared(self, index: int, began: float) -> None:
        """End a comparison; a relay that has not answered it has no say."""
        self._readings = self._since(index, began)
        self._compared = index, self._readings.get(index), self._now()

    def offset_ms(self, index: int, clock_ms: Callable[[], int]) -> int:
        """Return what to add to a clock while a relay is in use."""
        if index not in self._readings:
            return 0
        offsets = self._offsets(self._readings, clock_ms)
        return _correction(offsets, index) if any(offsets.values()) else 0

    def report(self, index: int, clock_ms: Callable[[], int]) -> None:
        """Log once that a clock, or that of the relay in use, is far off."""
        if index not in self._readings:
            return
        offsets = self._offsets(self._readings, clock_ms)
        offset_ms = _correction(offsets, index)
        if abs(ahead_ms := offsets[index] - offset_ms) > _AGREE_MS:
            self._report(_RELAY_IS_OFF, index, ahead_ms)
        elif abs(offset_ms) > LARGE_OFFSET_MS:
            nearest = min(offsets, key=lambda each: abs(offsets[each] - offset_ms))
            self._report(_MACHINE_IS_OFF, index if offsets[index] else nearest, -offset_ms)

    def _lead_ms(self, clock_ms: Callable[[], int]) -> float:
        """Return how far a clock is ahead of the monotonic one."""
        # A thread that is suspended between two of these calls would see a step.
        for _ in range(3):
            before = self._now()
            lead_ms = clock_ms() - 1000 * before
            if 1000 * (self._now() - before) < 1:
                break
        return lead_ms

    def _since(self, index: int, began: float) -> dict[int, _Reading]:
        return {x: y for x, y in self._readings.items() if x == index or y.answered_at >= began}

    def _offsets(
        self, readings: dict[int, _Reading], clock_ms: Callable[[], int]
    ) -> dict[int, int]:
        own_ms = self._lead_ms(clock_ms)
        return {index: each.offset_ms(own_ms) for index, each in readings.items()}

    def _report(self, words: str, index: int, ahead_ms: int) -> None:
        if (words, index) not in self._reported:
            self._reported.add((words, index))
            side = "ahead of" if ahead_ms > 0 else "behind"
            found = {"relay": self._places[index], "seconds": abs(ahead_ms) / 1000, "side": side}
            LOG.warning(words, found)


def _correction(offsets: dict[int, int], index: int) -> int:
    """Return the offset that most relays ask for at least, while the one at ``index`` is in use."""
    if not (agreeing := _majority(offsets.values(), len(offsets))):
        return min(offsets.values(), key=abs)
    offset_ms = max(median_low(agreeing), min(median_high(agreeing), 0))
    # The relay in use accepts the client's own clock, and might refuse the time of the others.
    return 0 if not offsets[index] and abs(offset_ms) > _AGREE_MS else offset_ms


def _majority(offsets: Collection[int], count: int, within_ms: int = _AGREE_MS) -> list[int]:
    """Return the offsets of more than half of ``count`` relays that agree; else none."""
    for offset in sorted(offsets, key=abs):
        agreeing = [each for each in offsets if abs(each - offset) <= within_ms]
        if 2 * len(agreeing) > count:
            return agreeing
    return []
