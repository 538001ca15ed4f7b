"""Since when a relay has carried each topic, however its configuration spells that; no I/O."""

from collections.abc import Iterable, Mapping

from luxrelay.node.core.resolved.values import ANY, TopicCover, parsed


def carried_since(
    topics: Iterable[TopicCover], before: Mapping[TopicCover, int], now_ms: int, since_ms: int
) -> dict[TopicCover, int]:
    """Return a start for each topic and pattern; 0 for the whole of the records from ``since_ms``.

    A part keeps its earlier start: if ``/a/**`` replaces ``/a/x/**``, the result has both.
    """
    patterns, found = [each for each in before if not each.id], dict[TopicCover, int]()
    for new in topics:
        found[new] = min(found.get(new, now_ms), before.get(new, now_ms))
        for old in patterns if new.id else before:
            if (part := _common(new, old)) is not None and before[old] < before.get(new, now_ms):
                found[part] = min(found.get(part, now_ms), before[old])
    return {each: ms if ms > since_ms else 0 for each, ms in found.items()}


def _common(one: TopicCover, other: TopicCover) -> TopicCover | None:
    if one.id or other.id:
        topic, pattern = (one, other) if one.id else (other, one)
        return topic if (topic.name or pattern == ANY) and pattern.overlaps(topic) else None
    common = parsed(one.pattern).common(parsed(other.pattern))
    return None if common is None else TopicCover.matching(common)


def known_since(carried: Mapping[TopicCover, int], topics: TopicCover) -> int | None:
    """Return since when a topic, or some part of a pattern, has been carried; None if it is not."""
    if topics.id and not topics.name:
        return min((carried[each] for each in (ANY, topics) if each in carried), default=None)
    return min((ms for each, ms in carried.items() if each.overlaps(topics)), default=None)
