"""The mark that follows from a relay's table and from what its peer is owed."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from luxrelay.bus.constants import MAX_U64
from luxrelay.node.core.resolved.owed import Debt, OwedMessages
from luxrelay.node.core.resolved.periods import without
from luxrelay.node.core.resolved.spans import Losses, merged
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    Pause,
    ResolvedTable,
    SourceRow,
    TopicCover,
)
from luxrelay.node.store.routes import AcceptedBy

_LOCAL: Final = frozenset({LossReason.DELETED, LossReason.REFUSED, LossReason.PAYLOAD})
"""The losses of one relay, which the other relays of its cluster need not have."""


class MarkReader(NamedTuple):
    """The peer that a mark is for."""

    relay: str
    member: str
    """The name of a partner's firm; empty for a peer of the cluster."""
    gets: Callable[[TopicCover], bool]
    """Whether the link carries any of these topics."""
    is_covered: bool = True
    """Whether this relay carries all that a peer of the cluster does, and so can pass rows on."""
    headers_only: Sequence[TopicCover] = ()
    """The topics of a partner's link whose payloads only other relays of the cluster keep."""
    is_overdue: bool = False
    """Whether a partner has had enough time to confirm the roster's limits."""

    @property
    def is_partner(self) -> bool:
        """Whether the peer is another firm's."""
        return bool(self.member)


def mark_for(reader: MarkReader, owed: OwedMessages, tables: Sequence[ResolvedTable]) -> Mark:
    """Return the next mark; ``tables`` are the last few, the one in force last."""
    table, (cursor, floors, _) = tables[-1], owed.position
    debts = owed.debts(max(row.time_ms for row in table.rows.values()), table.taken_ms)
    if reader.is_partner:  # a third firm's messages must not let a liar stall this firm's row
        del debts[AcceptedBy.PARTNER]
    rows, losses, lowest_ms = {}, {}, min(floors.values(), default=0)
    pauses = {} if reader.is_partner else _known_pauses(table, reader, floors)
    deferred = _of_peers(table, lowest_ms) if reader.is_partner else []
    deferred = deferred if owed.defers(deferred, table.taken_ms) else []
    waits = [(each.topics, each.since_ms) for each in deferred]
    undelivered = table.undelivered.get(MarkSource(reader.member, is_member=True), ())
    for source, floor_ms in floors.items():
        if parts := _sources_in(source, reader, table):
            widest = _widest(source, table)
            own = [debt for by, debt in debts.items() if by <= widest]
            holds, known = [*waits], [table.rows[each] for each in parts]
            for part in parts:
                holds += _holds(part, own, tables)
            row = SourceRow(table.taken_ms, unknown=any(each.unknown for each in known))
            row = row.holding([x for x in holds if not x[0].id or reader.gets(x[0])])
            rows[source] = _with_passed(row, known, own, deferred) if row.held else row
            spans = {x for x in _losses(source, reader, table, own) if x.until_ms > floor_ms}
            if spans or undelivered:
                shown = [*_shown(spans.difference(deferred), reader)]
                shown += (x._replace(learned_ms=0) for x in undelivered if x.until_ms > floor_ms)
                losses[source] = merged(shown, owed.divisions)
            if not deferred and _has_delivered(table, parts, own):
                pauses[source] = max(table.pauses[each] for each in parts)
    if not reader.is_partner and _has_further_sources(table, reader, floors):
        rows[table.own] = SourceRow(0, unknown=True)
    # A link's losses are in memory. The cursor stays before them, so a restart finds them again.
    answered_ms = min(table.whole_ms, *(0 if x.losses else x.queued_ms for x in debts.values()))
    return Mark(
        MarkCursor(table.taken_ms, max(cursor.answered_ms, answered_ms)),
        rows,
        {source: spans for source, spans in losses.items() if spans},
        table.cursors.get(reader.relay, MarkCursor()).marked_ms,
        behind=any(each.behind for each in debts.values()),
        pauses=pauses,
        undelivered={} if reader.is_partner else _news(table, lowest_ms),
        running=_running(table, debts.values(), floors) if reader.is_partner else table.running,
        records_ms=0 if reader.is_partner else table.since_ms,
    )


def _running(
    table: ResolvedTable, debts: Iterable[Debt], firms: Iterable[MarkSource]
) -> dict[MarkSource, int]:
    """Return `Mark.running` for a partner, under its name for this firm."""
    cluster = [each for each in table.rows if not each.is_member]
    if not any(map(table.owes_nothing, cluster)):
        return {}
    times = [table.rows[each].floor_ms for each in cluster if not table.owes_nothing(each)]
    times += (ms for debt in debts for ms in debt.holds.values())
    return dict.fromkeys(firms, min(times, default=0))


def _with_passed(
    row: SourceRow, parts: Sequence[SourceRow], debts: Sequence[Debt], deferred: Sequence[LostSpan]
) -> SourceRow:
    """Return a mark's row with the periods of its held topics in which nothing is owed."""
    passed = {}
    for topic in row.held:
        if any(topic in x.passed for x in parts) or any(topic in x.periods for x in debts):
            owed = [period for part in parts for period in part.open_periods(topic)]
            owed += ((x.since_ms, MAX_U64) for x in deferred if x.topics.overlaps(topic))
            for debt in debts:
                starts = (ms for topics, ms in debt.holds.items() if topics.overlaps(topic))
                owed += debt.periods.get(topic) or [(ms, MAX_U64) for ms in starts]
            passed[topic] = without([(0, row.time_ms)], owed)
    return row.passing(passed) if passed else row


def _has_delivered(
    table: ResolvedTable, sources: Sequence[MarkSource], debts: Iterable[Debt]
) -> bool:
    """Return whether some sources are retired, and the peer has answered all their messages."""
    if not all(map(table.is_retired, sources)):
        return False
    arrived_ms = max(table.pauses[each].learned_ms for each in sources)
    return all(each.queued_ms > arrived_ms for each in debts)


def _known_pauses(
    table: ResolvedTable, reader: MarkReader, sources: Collection[MarkSource]
) -> dict[MarkSource, Pause]:
    """Return the pauses that a peer of the cluster gets even while messages are owed to it.

    Those are the closed ones, the peer's own, and those of relays that have left the cluster.
    """
    return {
        source: pause
        for source, pause in table.pauses.items()
        if pause.until_ms or source.name == reader.relay or source not in {*sources, *table.rows}
    }


def _news(table: ResolvedTable, floor_ms: int) -> Losses:
    """Return what was found undelivered after the time that a peer's rows have reached."""
    found = ((k, [x for x in v if x.learned_ms > floor_ms]) for k, v in table.undelivered.items())
    return {member: tuple(spans) for member, spans in found if spans}


def _of_peers(table: ResolvedTable, floor_ms: int) -> list[LostSpan]:
    """Return this relay's losses of its peers' messages; a partner may have got those directly."""
    peers = (each for each in table.rows if not each.is_member and each != table.own)
    spans = (span for each in peers for span in table.losses.get(each, ()))
    return [each for each in spans if each.reason in _LOCAL and each.until_ms > floor_ms]


def _sources_in(source: MarkSource, reader: MarkReader, table: ResolvedTable) -> list[MarkSource]:
    """Return the sources whose oldest row becomes the peer's row for ``source``."""
    if reader.is_partner:
        return [each for each in table.rows if not each.is_member]
    return [source] if source == table.own or (reader.is_covered and source in table.rows) else []


def _widest(source: MarkSource, table: ResolvedTable) -> AcceptedBy:
    """Return the last `AcceptedBy`, in its order, that a source's messages can have here."""
    if source == table.own:
        return AcceptedBy.SELF
    return AcceptedBy.PARTNER if source.is_member else AcceptedBy.CLUSTER


def _holds(
    source: MarkSource, debts: Iterable[Debt], tables: Sequence[ResolvedTable]
) -> Iterator[tuple[TopicCover, int]]:
    row = tables[-1].rows[source]
    yield ANY, row.time_ms
    yield from row.held.items()
    for debt in filter(attrgetter("holds"), debts):
        # A message cannot hold a row before the time that the row had when the message arrived.
        # Otherwise a stream of backdated messages would stall the row.
        earlier = (x.rows.get(source) for x in reversed(tables) if x.taken_ms < debt.queued_ms)
        passed = next(earlier, None) or SourceRow(0)
        yield from ((topics, max(ms, passed.at(topics))) for topics, ms in debt.holds.items())


def _losses(
    source: MarkSource, reader: MarkReader, table: ResolvedTable, debts: Iterable[Debt]
) -> Iterator[LostSpan]:
    yield LostSpan(ANY, LossReason.UNRECORDED, 0, table.since_ms)
    for debt in debts:
        yield from debt.losses
    if reader.is_partner:  # also of the relays that have left the cluster
        spans = (x for each, own in table.losses.items() if not each.is_member for x in own)
        yield from (each for each in spans if each.reason is not LossReason.JOINED)
        ended = ((topic, ms) for topic, ms in table.headers_only.items() if ms < MAX_U64)
        yield from (LostSpan(topic, LossReason.UNRECORDED, 0, ms) for topic, ms in ended)
        return
    yield from table.losses.get(source, ())
    if source != table.own:
        # This relay's row of another source says nothing of a topic before this relay carried it.
        # For a member that is no gap: the topic was not shared through this relay then.
        reason = LossReason.JOINED if source.is_member else LossReason.UNRECORDED
        yield from (LostSpan(topics, reason, 0, ms) for topics, ms in table.carried.items() if ms)


def _shown(spans: Iterable[LostSpan], reader: MarkReader) -> Iterator[LostSpan]:
    for span in spans:
        if span.topics == ANY or reader.gets(span.topics):
            yield span._replace(learned_ms=0)


def _has_further_sources(
    table: ResolvedTable, reader: MarkReader, known: Collection[MarkSource]
) -> bool:
    """Return whether the peer gets messages through this relay from a source that it lacks."""
    theirs = {*known, MarkSource(reader.relay), *filter(table.is_retired, table.rows)}
    has_roster = any(each.is_member for each in known)  # a new version reaches it in a moment
    return any(not (each.is_member and has_roster) for each in table.rows.keys() - theirs)
