"""Lists of possible losses that stay within a limit by growing coarser; no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from luxrelay._relay.resolved.values import ANY, LostSpan, SourceRow

SPANS_MAX: Final = 256
"""Of each source, so that a liar's losses blur no others."""
_GAPS_MS: Final = (0, 1000, 60_000, 3_600_000)


def merged(spans: Iterable[LostSpan]) -> tuple[LostSpan, ...]:
    """Return at most `SPANS_MAX` spans that cover the given ones."""
    found = [each for each in spans if each.since_ms < each.until_ms]
    for gap_ms in _GAPS_MS:
        if len(found := _joined(found, gap_ms)) <= SPANS_MAX:
            return tuple(found)
    # Readers ask mostly about recent periods, so the oldest spans give up their topics first.
    found.sort(key=attrgetter("until_ms"))
    half = SPANS_MAX // 2
    old = _joined((each._replace(topics=ANY) for each in found[:-half]), _GAPS_MS[-1])
    return tuple(sorted([*(old if len(old) <= half else _joined(old, math.inf)), *found[-half:]]))


def _joined(spans: Iterable[LostSpan], gap_ms: float) -> list[LostSpan]:
    found: list[LostSpan] = []
    # The widest and earliest first: a span that is stated again is no news.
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
