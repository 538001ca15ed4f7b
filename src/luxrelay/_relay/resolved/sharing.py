"""Which topics have crossed with a member, and when; no I/O.

A period is judged by what was shared then. Otherwise a new limit or a narrower share would make an
open or a lost period complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise

from luxrelay._model.groups import DEAD_LETTERS
from luxrelay._relay.resolved.values import ANY, LossReason, LostSpan, Sharing, TopicCover, parsed
from luxrelay.bus._patterns import TopicPattern


def covers(wide: Sequence[str], narrow: Iterable[str]) -> bool:
    """Return whether each of some patterns lies within one of others."""
    return all(x in wide or _is_within(parsed(x), wide) for x in narrow)


def _is_within(part: TopicPattern, patterns: Iterable[str]) -> bool:
    return any(parsed(each).covers(part) for each in patterns)


@lru_cache(1024)
def _parts(sharing: Sharing, name: str, pattern: str) -> tuple[TopicPattern, ...]:
    """Return the parts of a name or a pattern that cross."""
    if not (name or pattern) or name.endswith(DEAD_LETTERS):
        return ()
    asked = parsed(pattern) if pattern else TopicPattern.exactly(name)
    ours = filter(None, (parsed(each).common(asked) for each in sharing.ours))
    return tuple(
        each
        for each in ours
        if not _is_within(each, sharing.closed)
        and (sharing.theirs is None or any(map(each.overlaps, map(parsed, sharing.theirs))))
    )


def crosses(sharing: Sharing, topics: TopicCover) -> bool:
    """Return whether any of some topics crosses."""
    return bool(_parts(sharing, topics.name, topics.pattern))


def crossed(history: Sequence[Sharing], topics: TopicCover, since_ms: int, until_ms: int) -> bool:
    """Return whether any of some topics has crossed at some time of a period."""
    return any(crosses(each, topics) for each in during(history, since_ms, until_ms))


def during(history: Sequence[Sharing], since_ms: int, until_ms: int) -> Iterator[Sharing]:
    """Yield what was in force at some time of a period."""
    starts = (0, *(each.until_ms for each in history))
    for start_ms, each in zip(starts, history, strict=False):
        if start_ms < until_ms and not 0 < each.until_ms <= since_ms:
            yield each


def shared_parts(sharing: Sharing, topics: TopicCover) -> Iterator[TopicPattern]:
    """Yield the parts of some topics that both firms share and no limit covers whole."""
    for part in _parts(sharing, topics.name, topics.pattern):
        theirs = (ANY.pattern,) if sharing.theirs is None else sharing.theirs
        common = filter(None, (part.common(parsed(each)) for each in theirs))
        yield from (each for each in common if not _is_within(each, sharing.closed))


def changes(history: Sequence[Sharing], topics: TopicCover) -> Iterator[LostSpan]:
    """Yield what was owed when topics stopped crossing, and the time before they began to."""
    for before, after in pairwise(history):
        if _has_more(before, after, topics) and before.row_ms < before.until_ms:
            yield LostSpan(topics, LossReason.REMOVED, before.row_ms, before.until_ms)
    for start_ms, (before, after) in zip(
        (0, *(each.until_ms for each in history)), pairwise(history), strict=False
    ):
        if _has_more(after, before, topics):
            yield LostSpan(topics, LossReason.JOINED, start_ms, before.until_ms)


def _has_more(one: Sharing, other: Sharing, topics: TopicCover) -> bool:
    """Return whether one of some topics may cross under ``one`` and not under ``other``."""
    if topics.id:
        return crosses(one, topics) and not crosses(other, topics)
    dropped = [x for x in one.ours if not covers(other.ours, [x])]
    dropped += (x for x in other.closed if not covers(one.closed, [x]))
    if other.theirs is not None:
        dropped += (x for x in one.theirs or () if not covers(other.theirs, [x]))
    parts = (x.common(parsed(y)) for x in _parts(one, "", topics.pattern) for y in dropped)
    return any(not _keeps(other, each) for each in parts if each)


def _keeps(sharing: Sharing, part: TopicPattern) -> bool:
    shared = (each for each in (sharing.ours, sharing.theirs) if each is not None)
    is_closed = any(map(part.overlaps, map(parsed, sharing.closed)))
    return not is_closed and all(_is_within(part, each) for each in shared)
