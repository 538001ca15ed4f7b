"""Which days of which topics need seals, and when a service asks again. Pure.

Days are counted from 1970-01-01.

Does no I/O.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import inf
from typing import Final, NamedTuple

from luxrelay.archive.rows.days import RECORDED_DAYS
from luxrelay.bus.seals.seal import DAY_MS, SealPeriod

PAUSE_MIN_MS: Final = 60_000
PAUSE_MAX_MS: Final = 3_600_000


class TopicDay(NamedTuple):
    """The topic and the day that one seal covers."""

    day: int
    topic: bytes

    @property
    def period(self) -> SealPeriod:
        """The whole day."""
        return SealPeriod(self.day * DAY_MS, (self.day + 1) * DAY_MS)


def unrecorded(
    today: int,
    topics: Iterable[bytes],
    recorded: Mapping[bytes, tuple[int, int]],
    active: Iterable[TopicDay],
) -> Iterator[TopicDay]:
    """Yield the past days that have no row yet, so that each topic's days have no hole.

    Args:
        today: The running day.
        topics: Those that the archive reads.
        recorded: The first and the last day on which each topic has a row.
        active: Days of which messages were archived. A topic's seals begin with the first.

    """
    firsts: dict[bytes, int] = {}
    for day, topic in active:
        firsts[topic] = min(day, firsts.get(topic, day))
    for topic in topics:
        first, last = recorded.get(topic, (today, today))
        earlier = range(max(firsts.get(topic, first), today - RECORDED_DAYS), first)
        later = range(max(last + 1, today - RECORDED_DAYS), today)
        yield from (TopicDay(day, topic) for day in (*earlier, *later))


def unneeded(
    today: int,
    sealed: Iterable[TopicDay],
    messages: Iterable[tuple[TopicDay, int | None, bool]],
    default_days: int | None,
) -> set[TopicDay]:
    """Return the days whose seals go with `retain`.

    Those are the days that lose all their messages. An idle day goes when it is as old as its
    topic's messages get, and no earlier message remains.

    Args:
        today: The running day.
        sealed: The days with seals.
        messages: For each day and retention class with messages: how many days that class is kept,
            None for ever; and whether all of them are about to be deleted.
        default_days: How long the seals of a topic without any message are kept.

    """
    going, staying = set[TopicDay](), set[TopicDay]()
    oldest, longest = dict[bytes, int](), dict[bytes, float]()
    for subject, keep_days, goes in messages:
        (going if goes else staying).add(subject)
        longest[subject.topic] = max(keep_days or inf, longest.get(subject.topic, 0))
        if not goes:
            oldest[subject.topic] = min(subject.day, oldest.get(subject.topic, today))

    def is_past(day: int, topic: bytes) -> bool:
        return day < min(oldest.get(topic, today), today - longest.get(topic, default_days or inf))

    return {x for x in sealed if x not in staying and (x in going or is_past(*x))}


def is_outdated(newest_ms: int, closed_ms: int, age_ms: int, *, is_eager: bool) -> bool:
    """Return whether a seal of the running day is worth replacing.

    Args:
        newest_ms: The timestamp of the topic's newest message.
        closed_ms: Up to when the seal has no open time.
        age_ms: How long ago it was asked for.
        is_eager: The ingest may end with this run, so a later time is worth a commit by itself.

    """
    return newest_ms >= closed_ms or (is_eager and age_ms >= PAUSE_MIN_MS)


class Backoff:
    """Doubles the pause before each further question about a day of a topic."""

    def __init__(self) -> None:
        self._pauses: dict[TopicDay, tuple[int, int]] = {}
        """When each was last asked about, and its pause."""

    def due(self, wanted: Collection[TopicDay], now_ms: int) -> list[TopicDay]:
        """Return those whose pause is over, the longest waiting first."""
        oldest_ms = now_ms - 2 * PAUSE_MAX_MS
        pauses = self._pauses = {x: y for x, y in self._pauses.items() if y[0] > oldest_ms}
        waits = {each: pauses.get(each, (0, 0)) for each in wanted}
        return sorted(
            (x for x, (at_ms, pause_ms) in waits.items() if not 0 <= now_ms - at_ms < pause_ms),
            key=lambda x: waits[x][0],
        )

    def asked(self, subjects: Iterable[TopicDay], now_ms: int) -> None:
        """Begin their next pause."""
        for each in subjects:
            pause_ms = 2 * self._pauses.get(each, (0, 0))[1]
            self._pauses[each] = now_ms, min(max(pause_ms, PAUSE_MIN_MS), PAUSE_MAX_MS)
