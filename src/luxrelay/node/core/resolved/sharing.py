"""Which topics have crossed with a member, and when; no I/O.

A period is judged by what was shared then. Otherwise a new limit or a narrower share would make an
open or a lost period complete.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise, product
from typing import Final

from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Sharing,
    SharingTerms,
    TopicCover,
    parsed,
)

SHARINGS_MAX: Final = 64
"""Intervals for each member. A liar can make any number, so beyond it the oldest are merged."""
_PATTERNS_MAX: Final = 256
"""Patterns of a merged interval; with more, any topic counts as having crossed at times."""


def covers(wide: Sequence[str], narrow: Iterable[str]) -> bool:
    """Return whether each of some patterns lies within one of others."""
    return wide == narrow or all(x in wide or _is_within(parsed(x), wide) for x in narrow)


def _is_within(part: TopicPattern, patterns: Iterable[str]) -> bool:
    return any(parsed(each).covers(part) for each in patterns)


# One set of terms.


@lru_cache(4096)
def shared_parts(terms: SharingTerms, name: str, pattern: str) -> tuple[TopicPattern, ...]:
    """Return the parts of a name or a pattern that both firms share and no limit covers whole."""
    if not (name or pattern) or name.endswith(DEAD_LETTERS):
        return ()
    parts = [parsed(pattern) if pattern else TopicPattern.exactly(name)]
    for share in (x for x in (terms.ours, terms.theirs) if x is not None):
        parts = list(filter(None, (parsed(each).common(x) for x in parts for each in share)))
    return tuple(each for each in parts if not _is_within(each, terms.closed))


def crosses(terms: SharingTerms, topics: TopicCover) -> bool:
    """Return whether any of some topics crosses."""
    if not topics.id:
        return bool(shared_parts(terms, "", topics.pattern))
    return _name_crosses(terms, topics.name)


@lru_cache(4096)
def _name_crosses(terms: SharingTerms, name: str) -> bool:
    if not name or name.endswith(DEAD_LETTERS):
        return False
    shares = (each for each in (terms.ours, terms.theirs) if each is not None)
    return all(_index(x).match(name) for x in shares) and not _index(terms.closed).match(name)


@lru_cache(256)
def _index(patterns: tuple[str, ...]) -> PatternIndex[bool]:
    index = PatternIndex[bool]()
    for each in patterns:
        index.add(parsed(each), True)
    return index


def stops_crossing(before: SharingTerms, after: SharingTerms, topics: TopicCover = ANY) -> bool:
    """Return whether one of some topics may cross under ``before`` and not under ``after``."""
    if before == after:
        return False
    if topics.id:
        return crosses(before, topics) and not crosses(after, topics)
    return _pattern_stops(before, after, topics.pattern)


@lru_cache(1024)
def _pattern_stops(before: SharingTerms, after: SharingTerms, pattern: str) -> bool:
    limits = [parsed(each) for each in after.closed if not covers(before.closed, [each])]
    limited = (part.common(limit) for limit in limits for part in shared_parts(before, "", pattern))
    if any(each and not _is_within(each, before.closed) for each in limited):
        return True
    for one, other in (before, after), (_swapped(before), _swapped(after)):
        dropped = one._replace(ours=tuple(x for x in one.ours if not covers(other.ours, [x])))
        if any(not _is_within(x, other.ours) for x in shared_parts(dropped, "", pattern)):
            return True
    return False


def _swapped(terms: SharingTerms) -> SharingTerms:
    """Return the terms as the member sees them."""
    return SharingTerms(
        (ANY.pattern,) if terms.theirs is None else terms.theirs, terms.closed, terms.ours
    )


# The intervals of one member, the oldest first.


def during(history: Sequence[Sharing], since_ms: int, until_ms: int) -> Iterator[Sharing]:
    """Yield the intervals that overlap a period, the newest first."""
    for index in reversed(range(len(history))):
        if 0 < history[index].until_ms <= since_ms:
            return
        if not index or history[index - 1].until_ms < until_ms:
            yield history[index]


def crossed(history: Sequence[Sharing], topics: TopicCover, since_ms: int, until_ms: int) -> bool:
    """Return whether any of some topics may have crossed at some time of a period."""
    return any(_may_cross(each, topics) for each in during(history, since_ms, until_ms))


def _may_cross(sharing: Sharing, topics: TopicCover) -> bool:
    terms, partly = sharing.terms, sharing.partly
    # Only the limits of `before_joining` are sure to have held at all times and at all relays.
    limits = terms.closed if terms.theirs == () else ()
    return crosses(terms, topics) or (
        bool(partly) and crosses(SharingTerms(partly, limits), topics)
    )


def before_joining(histories: Iterable[Sequence[Sharing]], time_ms: int, until_ms: int) -> Sharing:
    """Return a new member's first interval, with what crossed with any other member at a time."""
    found = [x for history in histories for x in during(history, time_ms, time_ms + 1)]
    parts = {x.text for each in found for x in shared_parts(each.terms, "", ANY.pattern)}
    parts.update(x for each in found for x in each.partly)
    partly = tuple(sorted(parts)) if len(parts) <= _PATTERNS_MAX else (ANY.pattern,)
    limits = sorted({x for each in found for x in each.terms.closed})
    closed = (x for x in limits if not any(_may_cross(y, TopicCover(pattern=x)) for y in found))
    return Sharing(SharingTerms(closed=tuple(closed), theirs=()), until_ms, until_ms, partly)


def unstated_losses(history: Sequence[Sharing], topics: TopicCover) -> Iterator[LostSpan]:
    """Yield what a member that stated no terms may have owed when topics stopped crossing."""
    for before, after in pairwise(history):
        # Only a merged interval lacks the member's share; its topics may have stopped within it.
        within = SharingTerms(before.partly if before.terms.theirs is None else ()), before.terms
        if before.unstated_ms < before.until_ms and (
            stops_crossing(before.terms, after.terms, topics) or stops_crossing(*within, topics)
        ):
            yield LostSpan(topics, LossReason.REMOVED, before.unstated_ms, before.until_ms)


def with_unstated(history: Sequence[Sharing], row_ms: int, after_ms: int) -> tuple[Sharing, ...]:
    """Return the intervals, with a possible loss from ``row_ms`` in those that end after a time."""
    return tuple(
        x._replace(unstated_ms=min(x.unstated_ms, row_ms)) if x.until_ms > after_ms else x
        for x in history
    )


def continued(history: Sequence[Sharing], new: Sharing, now_ms: int) -> tuple[Sharing, ...]:
    """Return the intervals with a new one that begins now."""
    if not history:
        return (new,)
    *earlier, last = history
    # A member's first mark tells what it has shared all along, which is no change.
    if last not in {new, new._replace(terms=new.terms._replace(theirs=None))}:
        until_ms = max([now_ms, *(each.until_ms for each in earlier[-1:])])
        earlier.append(last._replace(until_ms=until_ms, unstated_ms=until_ms))
    if len(earlier) >= SHARINGS_MAX:
        earlier[:2] = [_merged(*earlier[:2])]
    return *earlier, new


def _merged(first: Sharing, second: Sharing) -> Sharing:
    """Return one interval with the topics that crossed throughout, and the rest in ``partly``."""
    one, other = (shared_parts(each.terms, "", ANY.pattern) for each in (first, second))
    pairs = product(one, other) if max(len(one), len(other)) <= _PATTERNS_MAX else ()
    always = {both.text for x, y in pairs if (both := x.common(y))}
    closed = {*first.terms.closed, *second.terms.closed}
    partly = {*first.partly, *second.partly, *(each.text for each in (*one, *other))}
    if max(len(always), len(closed), len(partly)) > _PATTERNS_MAX:
        always, closed, partly = set(), set(), {ANY.pattern}
    unstated = [x.unstated_ms for x in (first, second) if x.unstated_ms < x.until_ms]
    terms = SharingTerms(tuple(sorted(always)), tuple(sorted(closed)))
    unstated_ms = min(unstated, default=second.until_ms)
    return Sharing(terms, second.until_ms, unstated_ms, tuple(sorted(partly)))
