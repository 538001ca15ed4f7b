"""Turns a relay's resolved time into the doubts of a seal; no I/O.

Does no I/O.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.seals.seal import DOUBTS_MAX, SealDoubt, SealPeriod
from luxrelay.node.core.resolved.periods import Period, without
from luxrelay.node.core.resolved.sharing import crosses
from luxrelay.node.core.resolved.values import Sharing, TopicCover

_QUESTIONS_MAX: Final = 4


def resolved_doubts(
    ask: Callable[[SealPeriod], Resolution], period: SealPeriod
) -> tuple[list[SealDoubt], set[str]]:
    """Return the doubts about a period, and the sources that the relay has waited for.

    A time is without doubt only if it lies in a period that ``ask`` has called closed. So the
    unknown beginning and the open end are cut off, and the rest is asked again. For example, the
    seal of a relay's first day proves the hours after its start.
    """
    doubts, sources, (since_ms, until_ms) = list[SealDoubt](), set[str](), period
    for _ in range(_QUESTIONS_MAX):
        found = ask(SealPeriod(since_ms, until_ms))
        sources.update(found.cluster, (each.name for each in found.members))
        doubts += (
            SealDoubt("lost", x.since_ms, x.until_ms, f"possible loss ({x.reason}) from {x.source}")
            for x in found.losses
        )
        if found.state == "unknown":
            cut_ms = found.known_since_ms if found.known_since_ms > since_ms else until_ms
            doubts.append(SealDoubt("unknown", since_ms, cut_ms, found.reason or "it cannot tell"))
            since_ms = cut_ms
        elif found.state == "open":
            cut_ms = min((each.resolved_ms for each in found.holders), default=since_ms)
            waiting = f"waiting for {' '.join(each.source for each in found.holders)}"
            doubts.append(SealDoubt("open", cut_ms, until_ms, found.reason or waiting))
            until_ms = cut_ms
        if found.state in {"complete", "lost"} or since_ms >= until_ms:
            return doubts, sources
    return [*doubts, SealDoubt("unknown", since_ms, until_ms, "its answer keeps changing")], sources


def unshared_times(history: Sequence[Sharing], topic: TopicCover) -> Iterator[SealPeriod]:
    """Yield the dates of the messages that were accepted while a member could not have a topic."""
    since_ms = 0
    for each in history:
        if not crosses(each.terms, topic):
            yield SealPeriod(max(0, since_ms - LIVE_TOLERANCE_MS), each.until_ms or MAX_U64)
        since_ms = each.until_ms
    if not history:
        yield SealPeriod(0, MAX_U64)


def outside(times: Sequence[Period], doubts: Iterable[SealDoubt]) -> list[SealDoubt]:
    """Return the parts of some doubts that say nothing of some times."""
    return [
        SealDoubt(kind, *part, cause)
        for kind, since_ms, until_ms, cause in doubts
        for part in without([(since_ms, until_ms)], times)
    ]


def within(period: SealPeriod, doubts: Iterable[SealDoubt]) -> tuple[SealDoubt, ...]:
    """Return the doubts as a seal of a period can have them; too many become one of each kind."""
    cut = (
        SealDoubt(kind, max(since_ms, period.since_ms), min(until_ms, period.until_ms), cause)
        for kind, since_ms, until_ms, cause in doubts
    )
    found = sorted({each for each in cut if each.since_ms < each.until_ms})
    if len(found) <= DOUBTS_MAX:
        return tuple(found)
    widest: dict[str, SealDoubt] = {}
    for each in found:
        first = widest.setdefault(each.kind, each)
        widest[each.kind] = first._replace(until_ms=max(first.until_ms, each.until_ms))
    return tuple(widest.values())
