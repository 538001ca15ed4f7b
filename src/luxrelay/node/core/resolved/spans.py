"""Lists of possible losses that stay within a limit by growing coarser.

Does no I/O.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import EVERY_NAME, is_name
from luxrelay.node.core.resolved.values import (
    ANY,
    LostSpan,
    MarkSource,
    SourceRow,
    TopicCover,
    parsed,
)

SPANS_MAX: Final = 256
"""Spans for each source, so that a dishonest source cannot coarsen the losses of the others."""
_GAPS_MS: Final = (0, 1000, 60_000, 3_600_000)
_PRIVATE: Final = TopicCover(pattern="*"), TopicCover(pattern="*/**")
"""Together every name. Unlike `ANY`, a pattern that is wider than the share goes to no partner."""

Losses = Mapping[MarkSource, tuple[LostSpan, ...]]


def merged(spans: Iterable[LostSpan], divisions: Sequence[str] = ()) -> tuple[LostSpan, ...]:
    """Return at most `SPANS_MAX` spans that cover the given ones.

    ``divisions`` are the shared and the limited patterns, whose topics stay apart from others.
    """
    if len(found := [each for each in spans if each.since_ms < each.until_ms]) <= 1:
        return tuple(found)
    for gap_ms in _GAPS_MS:
        if len(found := _joined(found, gap_ms)) <= SPANS_MAX:
            return tuple(found)
    # Readers ask mostly about recent periods, so the oldest spans give up their topics first.
    found.sort(key=attrgetter("until_ms"))
    half = SPANS_MAX // 2
    old = found[:-half]
    for kept, gap in (divisions, _GAPS_MS[-1]), (divisions, math.inf), ((), math.inf):
        if len(old) > half:
            old = _joined((x._replace(topics=y) for x in old for y in _wider(x.topics, kept)), gap)
    return tuple(sorted([*old, *found[-half:]]))


def _wider(topics: TopicCover, divisions: Sequence[str]) -> Sequence[TopicCover]:
    if not divisions:
        return [ANY]
    if not topics.id:
        return [topics]
    matching = [each for each in map(parsed, divisions) if each.matches(topics.name)]
    if not matching or topics.name.endswith(DEAD_LETTERS):
        return [each for each in _PRIVATE if each.overlaps(topics)]
    common = EVERY_NAME
    for each in matching:
        common = common.common(each) or common
    return [TopicCover.matching(common) if is_name(common.text) else ANY]


def _joined(spans: Iterable[LostSpan], gap_ms: float) -> list[LostSpan]:
    found: list[LostSpan] = []
    # The widest and earliest span comes first, so a repeated one keeps its `learned_ms`.
    for each in sorted(spans, key=lambda x: (*x[:3], -x.until_ms, x.learned_ms)):
        if (
            not found
            or (last := found[-1])[:2] != each[:2]
            or each.since_ms > last.until_ms + gap_ms
        ):
            found.append(each)
        elif each.until_ms > last.until_ms:
            learned_ms = max(last.learned_ms, each.learned_ms)
            found[-1] = last._replace(until_ms=each.until_ms, learned_ms=learned_ms)
    return found


def ending_after(losses: Losses, time_ms: int) -> Losses:
    """Return the losses that end after a time; the same object if all do."""
    if all(each.until_ms > time_ms for spans in losses.values() for each in spans):
        return losses
    kept = {k: tuple(x for x in spans if x.until_ms > time_ms) for k, spans in losses.items()}
    return {source: spans for source, spans in kept.items() if spans}


def beyond(row: SourceRow, spans: Iterable[LostSpan], until_ms: int) -> Iterator[LostSpan]:
    """Yield the parts of some spans that a row has not passed, up to a time."""
    for span in spans:
        if span.topics.id:
            starts = {span.topics: row.at(span.topics)}
        else:
            starts = {k: v for k, v in row.held.items() if k.overlaps(span.topics)}
            starts[span.topics] = row.time_ms
        for topics, start_ms in starts.items():
            since_ms, end_ms = max(span.since_ms, start_ms), min(span.until_ms, until_ms)
            if since_ms < end_ms:
                yield LostSpan(topics, span.reason, since_ms, end_ms)
