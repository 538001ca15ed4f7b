"""`RelayClocks`: the time that a client uses, corrected by its relays. No I/O.

It keeps its own clock while the relay in use agrees with it, and asks nobody else. Otherwise it
takes the time on which most of the relays that answer agree, so one relay's clock moves nothing
while the others can be reached. Without a majority it takes the relay's time that is nearest to its
own: its own clock then decides between two relays, and a single relay that answers is followed.

Source: LP-6411 §2.3; decision G36.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from luxrelay.client.core.activity import LOG

CLOCK_ERROR_MAX_MS = 5000
"""A clock that is closer than this to a relay's is left as it is; relays accept 30 s."""
_AGREE_MS: Final = 10_000
"""Relays whose clocks are so near agree."""
_COMPARED_S: Final = 5.0
"""Seconds for which one comparison serves all lanes."""
_MACHINE_IS_OFF: Final = (
    "this machine's clock is %(seconds).0f s %(side)s that of relay %(relay)s: using the relay's "
    "time"
)
_RELAY_IS_OFF: Final = (
    "the clock of relay %(relay)s is %(seconds).0f s %(side)s the others: its time is not used"
)


class _Reading(NamedTuple):
    """A relay read its clock at some moment between the question and the answer."""

    time_ms: int
    asked_at: float
    answered_at: float

    def offset_ms(self, clock_ms: int, now: float) -> int:
        least_ms = self.time_ms + 1000 * (now - self.answered_at)
        most_ms = self.time_ms + 1000 * (now - self.asked_at)
        if least_ms - CLOCK_ERROR_MAX_MS <= clock_ms <= most_ms + CLOCK_ERROR_MAX_MS:
            return 0
        return round(least_ms - clock_ms)  # a slow answer must not date messages ahead


class RelayClocks:
    """The times that a client's relays have reported; a relay is named by its index.

    Args:
        now: Monotonic seconds.
        places: Their addresses, for the log.
    """

    def __init__(self, now: Callable[[], float], places: Sequence[str]) -> None:
        self._now, self._places = now, places
        self._readings: dict[int, _Reading] = {}
        self._compared: tuple[int, _Reading | None, float] = -1, None, 0.0
        """The relay with which the others were last compared, its reading, and when."""
        self._reported: set[tuple[str, int]] = set()

    def heard(self, index: int, time_ms: int | None, asked_at: float) -> None:
        """Note an answer that has just come; None if the relay offers no time."""
        if time_ms is None:
            self._readings.pop(index, None)
        else:
            self._readings[index] = _Reading(time_ms, asked_at, self._now())

    def differs(self, index: int, clock_ms: int) -> bool:
        """Return whether a relay's time differs from a clock that shows ``clock_ms`` now."""
        reading = self._readings.get(index)
        return reading is not None and reading.offset_ms(clock_ms, self._now()) != 0

    def needs_others(self, index: int, clock_ms: int) -> bool:
        """Return whether the other relays have to be asked before `offset_ms` is of use."""
        if len(self._places) == 1 or not self.differs(index, clock_ms):
            return False
        (compared, then, at), now = self._compared, self._now()
        if compared != index or then is None or now - at > _COMPARED_S:
            return True
        # Its clock has jumped since, or this machine has slept.
        moved_ms = then.offset_ms(clock_ms, now) - self._readings[index].offset_ms(clock_ms, now)
        return abs(moved_ms) > CLOCK_ERROR_MAX_MS

    def most_agree(self, index: int, began: float, clock_ms: int) -> bool:
        """Return whether no further answer can change a comparison that ``began`` then."""
        offsets = self._offsets(self._since(index, began), clock_ms)
        return _majority(offsets, len(self._places)) is not None

    def compared(self, index: int, began: float) -> None:
        """End a comparison; a relay that has not answered it has no say."""
        self._readings = self._since(index, began)
        self._compared = index, self._readings.get(index), self._now()

    def offset_ms(self, index: int, clock_ms: int) -> int:
        """Return what to add to a clock that shows ``clock_ms`` now, while a relay is in use."""
        if not self.differs(index, clock_ms):
            return 0
        offsets = self._offsets(self._readings, clock_ms)
        chosen = _majority(offsets, len(offsets))
        if chosen is None:
            chosen = min(offsets, key=lambda x: abs(offsets[x]))
        if abs(ahead_ms := offsets[index] - offsets[chosen]) > _AGREE_MS:
            self._report(_RELAY_IS_OFF, index, ahead_ms)
        elif offsets[chosen]:
            self._report(_MACHINE_IS_OFF, index, -offsets[chosen])
        return offsets[chosen]

    def _since(self, index: int, began: float) -> dict[int, _Reading]:
        return {x: y for x, y in self._readings.items() if x == index or y.answered_at >= began}

    def _offsets(self, readings: dict[int, _Reading], clock_ms: int) -> dict[int, int]:
        """Return those of the relays, the nearest first."""
        found = [(x, each.offset_ms(clock_ms, self._now())) for x, each in readings.items()]
        return dict(sorted(found, key=lambda each: abs(each[1])))

    def _report(self, words: str, index: int, ahead_ms: int) -> None:
        if (words, index) not in self._reported:
            self._reported.add((words, index))
            side = "ahead of" if ahead_ms > 0 else "behind"
            found = {"relay": self._places[index], "seconds": abs(ahead_ms) / 1000, "side": side}
            LOG.warning(words, found)


def _majority(offsets: dict[int, int], count: int) -> int | None:
    """Return the first relay with which more than half of ``count`` relays agree."""
    for index, offset in offsets.items():
        if 2 * sum(abs(each - offset) <= _AGREE_MS for each in offsets.values()) > count:
            return index
    return None
