"""Whether a period is complete, from a relay's table; no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay._model.resolution import (
    Holder,
    MemberShare,
    PeriodState,
    PossibleLoss,
    Resolution,
    pattern_of,
)
from luxrelay._relay.resolved.sharing import changes, crossed, crosses, during, shared_parts
from luxrelay._relay.resolved.spans import merged
from luxrelay._relay.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    MarkSource,
    ResolvedTable,
    TopicCover,
    parsed,
)
from luxrelay.bus._patterns import TopicPattern

SILENCE_MIN_MS: Final = 30_000
"""A healthy link's marks take some seconds, which must be no loss for a short time to live."""


class PeriodQuery(NamedTuple):
    """A period of some topics."""

    ttls_ms: Mapping[TopicCover, int]
    """The topics, each with its longest time to live at this relay."""
    since_ms: int
    until_ms: int
    members: Collection[str] | None = None
    """Other members; None for all. The relay's own cluster always counts."""
    subjects: Collection[TopicCover] = ()
    """The topics as the reader named them, if its token has narrowed them."""


def resolve(table: ResolvedTable, question: PeriodQuery) -> Resolution:
    """Return the answer, without what has expired since."""
    carried = [_carried_since(table, each) for each in question.ttls_ms]
    if not carried or None in carried:
        return unknown(table, question, "this relay does not carry the topic in full")
    known_ms = max([table.since_ms, *filter(None, carried)])
    reason = "the period begins before this relay's records" * (question.since_ms < known_ms)
    shares = {source.name: _shared_with(table, source, question) for source in table.shared}
    untimed = _unshared(shares, question)
    times, losses = dict[MarkSource, int](), list[PossibleLoss]()
    for source in sorted({*table.rows, *table.losses}):
        if not _is_named(source, question):
            continue
        asked, spans = _asked_of(table, source, question), list(_recorded(table, source, question))
        if asked and (row := table.rows.get(source)) is not None:
            if row.unknown and min(map(row.at, asked)) < question.until_ms:
                untimed = untimed or _no_marks(source)
                losses += (_loss(source, each) for each in spans if each.reason.is_loss)
                continue
            silences = [_silence(table, source, each, question) for each in asked]
            times[source] = min(max(each.since_ms, each.until_ms) for each in silences)
            spans += (each for each in merged(silences) if _overlaps(each, question))
        if unrecorded_ms := _unrecorded_until(source, spans, question):
            known_ms = max(known_ms, unrecorded_ms)
            reason = reason or f"part of the period lies before the records of {source.name}"
        losses += (_loss(source, each) for each in spans if each.reason.is_loss)
    if untimed:
        return replace(unknown(table, question, untimed), losses=tuple(losses))
    behind = sorted((ms, x.name) for x, ms in times.items() if ms < question.until_ms)
    closed: PeriodState = "lost" if losses else "complete"
    return replace(
        unknown(table, question, reason),
        state="unknown" if reason else "open" if behind else closed,
        resolved_ms=min(times.values()),
        holders=tuple(Holder(name, ms) for ms, name in behind),
        losses=tuple(losses),
        known_since_ms=known_ms,
        members=tuple(share for _, share in sorted(shares.items()) if share),
    )


def unknown(table: ResolvedTable, question: PeriodQuery, reason: str) -> Resolution:
    """Return an answer without a time, which still names the relay and what it carries."""
    return Resolution(
        state="unknown",
        reason=reason,
        since_ms=question.since_ms,
        until_ms=question.until_ms,
        relay=table.own.name,
        cluster=tuple(sorted(each.name for each in table.rows if not each.is_member)),
        topics=tuple(sorted({x for each in question.ttls_ms for x in _carried(table, each)})),
    )


def confine(found: Resolution, asked: Collection[TopicCover]) -> Resolution:
    """Return an answer with the asked topics in place of all other names and patterns."""
    given = {_text(each): each for each in asked}

    def widened(parts: Iterable[str]) -> tuple[str, ...]:
        around = ([x] if x in given else [y for y in given if _has(given[y], x)] for x in parts)
        return tuple(sorted({text for texts in around for text in texts}))

    names = {each.name for each in asked}
    losses = (x if x.topic in names else replace(x, topic=ANY.pattern) for x in found.losses)
    return replace(
        found,
        losses=tuple(dict.fromkeys(losses)),
        topics=widened(found.topics),
        members=tuple(MemberShare(x.name, widened(x.topics)) for x in found.members),
    )


def _text(topics: TopicCover) -> str:
    return topics.name or topics.pattern or topics.id.hex()


def _has(topics: TopicCover, part: str) -> bool:
    """Return whether the text of a part is one of some topics, or lies within them."""
    if topics.id:
        return part == _text(topics)
    return parsed(topics.pattern).covers(pattern_of(part))


def _carried(table: ResolvedTable, topics: TopicCover) -> Iterator[str]:
    """Yield the parts of some topics that the relay carries."""
    if topics.id:
        if _carried_since(table, topics) is not None:
            yield _text(topics)
        return
    for each in filter(topics.overlaps, table.carried):
        common = each.pattern and parsed(each.pattern).common(parsed(topics.pattern))
        yield common.text if common else _text(each)


def _shared_with(
    table: ResolvedTable, member: MarkSource, question: PeriodQuery
) -> MemberShare | None:
    """Return what has crossed with a member that counts, at some time of the period."""
    history = table.shared[member] if _is_named(member, question) else ()
    parts, excluded = set[TopicPattern](), set[TopicPattern | None]()
    for sharing in during(history, question.since_ms, question.until_ms):
        found = {x for topics in question.ttls_ms for x in shared_parts(sharing, topics)}
        parts |= found
        excluded |= {x.common(parsed(limit)) for x in found for limit in sharing.closed}
    texts = (tuple(sorted(x.text for x in each if x)) for each in (parts, excluded))
    return MemberShare(member.name, *texts) if parts else None


def _unshared(shares: Mapping[str, MemberShare | None], question: PeriodQuery) -> str:
    """Return a sentence if a named member has shared no part of a topic or a pattern."""
    for name in sorted(question.members or ()):
        parts = share.topics if (share := shares.get(name)) else ()
        for subject in sorted(question.subjects or question.ttls_ms):
            if not any(_has(subject, each) for each in parts):
                return f"{_text(subject)} was not shared with {name} then"
    return ""


def _no_marks(source: MarkSource) -> str:
    cause = "a relay is of a release before 0.6.0, or those of a cluster do not all list each other"
    return f"{source.name} states no time: {cause}"


def _carried_since(table: ResolvedTable, topics: TopicCover) -> int | None:
    """Return since when the relay has carried a topic, or its part of a pattern."""
    if topics.id and not topics.name:
        return table.carried.get(ANY, table.carried.get(topics))
    found = {each: ms for each, ms in table.carried.items() if each.overlaps(topics)}
    covering = (
        ms
        for each, ms in found.items()
        if topics.id or (each.pattern and parsed(each.pattern).covers(parsed(topics.pattern)))
    )
    return min(covering, default=max(found.values(), default=None))


def _is_named(source: MarkSource, question: PeriodQuery) -> bool:
    return not source.is_member or question.members is None or source.name in question.members


def _asked_of(table: ResolvedTable, source: MarkSource, question: PeriodQuery) -> list[TopicCover]:
    """Return the topics that wait for a source's row."""
    history = table.shared.get(source)
    return [x for x in question.ttls_ms if history is None or crosses(history[-1], x)]


def _overlaps(span: LostSpan, question: PeriodQuery) -> bool:
    return span.since_ms < question.until_ms and question.since_ms < span.until_ms


def concerns(table: ResolvedTable, source: MarkSource, span: LostSpan, topics: TopicCover) -> bool:
    """Return whether a source's loss may be of some topics."""
    if not span.topics.overlaps(topics):
        return False
    history = table.shared.get(source)
    return history is None or crossed(history, topics, span.since_ms, span.until_ms)


def _recorded(
    table: ResolvedTable, source: MarkSource, question: PeriodQuery
) -> Iterator[LostSpan]:
    for span in table.losses.get(source, ()):
        asked = question.ttls_ms if _overlaps(span, question) else ()
        if any(concerns(table, source, span, each) for each in asked):
            yield span
    changed = (x for each in question.ttls_ms for x in changes(table.shared.get(source, ()), each))
    yield from merged(each for each in changed if _overlaps(each, question))


def _silence(
    table: ResolvedTable, source: MarkSource, topics: TopicCover, question: PeriodQuery
) -> LostSpan:
    """Return the period after a row whose messages would be too old to store; mostly empty.

    It is not recorded: if the source returns, its marks say what was lost, which may be nothing.
    """
    until_ms = table.rows[table.own].time_ms - max(question.ttls_ms[topics], SILENCE_MIN_MS)
    return LostSpan(topics, LossReason.SILENT, table.rows[source].at(topics), until_ms)


def _unrecorded_until(source: MarkSource, spans: Sequence[LostSpan], question: PeriodQuery) -> int:
    """Return the end of the last time of which nothing is known, not even a loss; 0 for none."""
    # A period stays complete when somebody joins later, unless the reader asks for that member.
    named = source.is_member and question.members is not None
    untold = {LossReason.UNRECORDED, *[LossReason.JOINED] * named}
    lost = [each for each in spans if each.reason.is_loss and each.topics == ANY]
    ends = (
        each.until_ms
        for each in spans
        if each.reason in untold
        and not any(x.since_ms <= each.since_ms and each.until_ms <= x.until_ms for x in lost)
    )
    return max(ends, default=0)


def _loss(source: MarkSource, span: LostSpan) -> PossibleLoss:
    topic = span.topics.name or span.topics.pattern or ANY.pattern
    return PossibleLoss(source.name, topic, span.since_ms, span.until_ms, span.reason.value)
