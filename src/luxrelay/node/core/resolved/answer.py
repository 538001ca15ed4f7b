"""Whether a period is complete, from a relay's table.

Does no I/O.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, NamedTuple

from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.bus.model.resolution import (
    NOT_CARRIED,
    Holder,
    MemberShare,
    PeriodState,
    PossibleLoss,
    Resolution,
    pattern_of,
)
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.resolved.carried import known_since
from luxrelay.node.core.resolved.sharing import (
    crossed,
    crosses,
    during,
    shared_parts,
    unstated_losses,
)
from luxrelay.node.core.resolved.spans import merged
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    ANY,
    LossReason,
    LostSpan,
    MarkSource,
    ResolvedTable,
    Sharing,
    SharingTerms,
    TopicCover,
    parsed,
)

SILENCE_MIN_MS: Final = 30_000
"""A healthy link's marks take some seconds, which must be no loss for a short time to live."""
PASSING_MS: Final = 600_000
"""For this long a change of the cluster leaves a period open, and then makes it unknown. The relays
disagree while they are restarted one after another."""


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
    carried = [known_since(table.carried, each) for each in question.ttls_ms]
    if not carried or None in carried:
        return unknown(table, question, NOT_CARRIED)
    known_ms = max([table.since_ms, table.vouches_from_ms, *filter(None, carried)])
    reason = "the period begins before this relay's records" * (question.since_ms < known_ms)
    shares = {source.name: _shared_with(table, source, question) for source in table.shared}
    untimed, passing = _unshared(table, question), ""
    times, oldest, losses = dict[MarkSource, int](), list[int](), list[PossibleLoss]()
    for source in sorted({*table.rows, *table.losses}):
        if not _is_named(source, question):
            continue
        asked, spans = _asked_of(table, source, question), list(_recorded(table, source, question))
        if asked and (row := table.rows.get(source)) is not None:
            if row.unknown and min(map(row.at, asked)) < question.until_ms:
                if _may_be_changing(table, source):
                    passing = passing or no_marks(source)
                else:
                    untimed = untimed or no_marks(source)
                losses += (_loss(source, each) for each in spans if each.reason.is_loss)
                continue
            silences = [_silence(table, source, each, question) for each in asked]
            times[source] = min(max(each.since_ms, each.until_ms) for each in silences)
            # The resolved time stays before a refused message, although later periods can close.
            oldest += (max(row.at(each.topics), each.until_ms) for each in silences)
            spans += (each for each in merged(silences) if _overlaps(each, question))
        if not spans:
            continue
        if unrecorded_ms := _unrecorded_until(source, spans, question):
            known_ms = max(known_ms, unrecorded_ms)
            reason = reason or f"part of the period lies before the records of {source.name}"
        losses += (_loss(source, each) for each in spans if each.reason.is_loss)
    if untimed or passing:
        found = replace(unknown(table, question, untimed or reason or passing), losses=(*losses,))
        return found if untimed or reason else replace(found, state="open")
    behind = sorted((ms, x.name) for x, ms in times.items() if ms < question.until_ms)
    closed: PeriodState = "lost" if losses else "complete"
    return Resolution(
        **_subject(table, question),
        state="unknown" if reason else "open" if behind else closed,
        reason=reason,
        resolved_ms=min(oldest) if behind else max(min(oldest), question.until_ms),
        holders=tuple(Holder(name, ms) for ms, name in behind),
        losses=tuple(losses),
        known_since_ms=known_ms,
        members=tuple(share for _, share in sorted(shares.items()) if share),
    )


def _may_be_changing(table: ResolvedTable, source: MarkSource) -> bool:
    """Return whether a source's unknown row may be due to a change that is under way."""
    time_ms = table.rows[source].time_ms
    # No mark moves a row in its first 30 s, so an answer to a mark counts too.
    has_marks = time_ms > table.joined_ms(source) or source in table.peer_floors
    return has_marks and time_ms > table.taken_ms - PASSING_MS


def unknown(table: ResolvedTable, question: PeriodQuery, reason: str) -> Resolution:
    """Return an answer without a time, which still names the relay and what it carries."""
    return Resolution(**_subject(table, question), state="unknown", reason=reason)


def _subject(table: ResolvedTable, question: PeriodQuery) -> dict[str, Any]:
    """Return the fields of an answer that name the period, the relay and the topics."""
    topics = {x for each in question.ttls_ms for x in _carried(table, each, question)}
    return {
        "since_ms": question.since_ms,
        "until_ms": question.until_ms,
        "relay": table.own.name,
        "cluster": tuple(sorted([each.name for each in table.rows if not each.is_member])),
        "topics": tuple(sorted(topics)),
        "added_ms": _added(table, question),
    }


def _added(table: ResolvedTable, question: PeriodQuery) -> tuple[tuple[str, int], ...]:
    """Return the parts of the patterns that the relay began to carry after the period's start."""
    starts = dict[str, int]()
    for asked in (each for each in question.ttls_ms if not each.id):
        for each, ms in table.carried.items():
            if asked.overlaps(each):
                part = _common_text(each.pattern, asked.pattern) if each.pattern else _text(each)
                starts[part] = min(starts.get(part, MAX_U64), max(ms, table.since_ms))
    return tuple(sorted(each for each in starts.items() if each[1] > question.since_ms))


def crosses_elsewhere(table: ResolvedTable, question: PeriodQuery) -> bool:
    """Return whether partners' messages of the period come here without their marks.

    That is so while only another relay of the cluster shares a topic.
    """
    for source, history in table.shared.items():
        if source in table.rows and _is_named(source, question) and history[-1].partly:
            # A period that could have closed before the other relay shared the topic stays closed.
            since_ms = question.until_ms + LIVE_TOLERANCE_MS - 1
            # So does one that could close since, while no other relay shared the topic.
            later, ours = during(history, since_ms, MAX_U64), history[-1].terms.ours
            elsewhere = (SharingTerms(each.partly, closed=ours) for each in later)
            if all(any(crosses(each, x) for x in question.ttls_ms) for each in elsewhere):
                return True
    return False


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
        added_ms=(),
        members=tuple(MemberShare(x.name, widened(x.topics)) for x in found.members),
    )


def _text(topics: TopicCover) -> str:
    return topics.name or topics.pattern or topics.id.hex()


def _has(topics: TopicCover, part: str) -> bool:
    """Return whether the text of a part is one of some topics, or lies within them."""
    if topics.id:
        return part == _text(topics)
    return parsed(topics.pattern).covers(pattern_of(part))


def _carried(table: ResolvedTable, topics: TopicCover, question: PeriodQuery) -> Iterator[str]:
    """Yield the parts of some topics that the relay has carried since the period began."""
    if topics.id:
        if known_since(table.carried, topics) is not None:
            yield _text(topics)
        return
    parts = {each: ms for each, ms in table.carried.items() if topics.overlaps(each)}
    for each in [x for x, ms in parts.items() if ms <= question.since_ms] or parts:
        yield _common_text(each.pattern, topics.pattern) if each.pattern else _text(each)


@lru_cache(1024)
def _common_text(pattern: str, other: str) -> str:
    return common.text if (common := parsed(pattern).common(parsed(other))) else pattern


def _shared_with(
    table: ResolvedTable, member: MarkSource, question: PeriodQuery
) -> MemberShare | None:
    """Return what has crossed with a member that counts, at some time of the period."""
    history = table.shared[member] if _is_named(member, question) else ()
    terms = frozenset(x.terms for x in during(history, question.since_ms, question.until_ms))
    return _member_share(member.name, terms, tuple((x.name, x.pattern) for x in question.ttls_ms))


@lru_cache(256)
def _member_share(
    name: str, terms: frozenset[SharingTerms], topics: tuple[tuple[str, str], ...]
) -> MemberShare | None:
    parts, excluded = set[TopicPattern](), set[TopicPattern | None]()
    for each in terms:
        found = {part for topic in topics for part in shared_parts(each, *topic)}
        parts |= found
        excluded |= {x.common(parsed(limit)) for x in found for limit in each.closed}
    texts = (tuple(sorted(x.text for x in each if x)) for each in (parts, excluded))
    return MemberShare(name, *texts) if parts else None


def _unshared(table: ResolvedTable, question: PeriodQuery) -> str:
    """Return a sentence if a named member shared no part of a topic or a pattern at some time."""
    for name in sorted(question.members or ()):
        subjects = sorted(question.subjects or question.ttls_ms)
        history = table.shared.get(MarkSource(name, is_member=True)) or [Sharing(SharingTerms())]
        for each in during(history, question.since_ms, question.until_ms):
            shared = [topics for topics in question.ttls_ms if crosses(each.terms, topics)]
            if rest := [x for x in subjects if not any(map(x.overlaps, shared))]:
                return f"{_text(rest[0])} was not shared with {name} then"
    return ""


def no_marks(source: MarkSource) -> str:
    """Return the sentence for a source whose row is unknown."""
    cause = "the relays of a cluster do not all list each other, or a limit is not confirmed"
    return f"{source.name} states no time: {cause}"


def _is_named(source: MarkSource, question: PeriodQuery) -> bool:
    return not source.is_member or question.members is None or source.name in question.members


def _asked_of(table: ResolvedTable, source: MarkSource, question: PeriodQuery) -> list[TopicCover]:
    """Return the topics that wait for a source's row."""
    history = table.shared.get(source)
    if history is None or (row := table.rows.get(source)) is None:
        return list(question.ttls_ms)
    # A topic that has stopped crossing waits until the row has passed its last message.
    since_ms = max(question.since_ms, row.floor_ms) - AHEAD_MS
    # A topic that began to cross after a period could have closed does not reopen it.
    until_ms = max(since_ms, question.until_ms) + LIVE_TOLERANCE_MS
    since_ms = max(since_ms, table.settled_ms)
    return [each for each in question.ttls_ms if crossed(history, each, since_ms, until_ms)]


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
    asked = question.ttls_ms
    for span in table.losses.get(source, ()):
        if _overlaps(span, question) and any(concerns(table, source, span, x) for x in asked):
            yield span
    if len(history := table.shared.get(source, ())) > 1:
        unstated = (x for each in asked for x in unstated_losses(history, each))
        yield from merged(each for each in unstated if _overlaps(each, question))


def _silence(
    table: ResolvedTable, source: MarkSource, topics: TopicCover, question: PeriodQuery
) -> LostSpan:
    """Return the period after a row whose messages would be too old to store; mostly empty.

    The span is not recorded: if the source returns, its marks say what was lost, if anything.
    """
    until_ms = table.rows[table.own].time_ms - max(question.ttls_ms[topics], SILENCE_MIN_MS)
    since_ms = table.rows[source].reached(topics, question.since_ms)
    if table.owes_nothing(source) or table.running.get(source, 0) >= until_ms:
        until_ms = 0  # it has no messages that could expire
    if table.taken_ms - table.runs[-1][0] < SILENCE_MIN_MS:  # this relay itself was away
        until_ms = 0
    return LostSpan(topics, LossReason.SILENT, since_ms, until_ms)


def _unrecorded_until(source: MarkSource, spans: Sequence[LostSpan], question: PeriodQuery) -> int:
    """Return the end of the last span in which a source has no records, and no loss; or 0."""
    # A period stays complete when somebody joins later, unless the reader asks for that member.
    named = source.is_member and question.members is not None
    untold = {LossReason.UNRECORDED, *[LossReason.JOINED] * named}
    lost = [each for each in spans if each.reason.is_loss and each.topics == ANY]
    ends = (
        each.until_ms
        for each in spans
        if each.reason in untold
        and (each.reason is LossReason.UNRECORDED or each.topics == ANY)
        and not any(x.since_ms <= each.since_ms and each.until_ms <= x.until_ms for x in lost)
    )
    return max(ends, default=0)


def _loss(source: MarkSource, span: LostSpan) -> PossibleLoss:
    topic = span.topics.name or span.topics.pattern or ANY.pattern
    return PossibleLoss(source.name, topic, span.since_ms, span.until_ms, span.reason.value)
