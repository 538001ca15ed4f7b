"""The mark that follows from a relay's table and from what its peer is owed; no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from luxrelay._relay.resolved.owed import Debt, OwedMessages
from luxrelay._relay.resolved.spans import merged
from luxrelay._relay.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    ResolvedTable,
    SourceRow,
    TopicCover,
)
from luxrelay.store._routes import AcceptedBy


class MarkReader(NamedTuple):
    """The peer that a mark is for."""

    relay: str
    is_partner: bool
    gets: Callable[[TopicCover], bool]
    """Whether the link carries any of these topics."""
    is_covered: bool = True
    """Whether this relay carries all that a peer of the cluster does, and so can pass rows on."""


def mark_for(reader: MarkReader, owed: OwedMessages, tables: Sequence[ResolvedTable]) -> Mark:
    """Return the next mark; ``tables`` are the last few, the one in force last."""
    table, (cursor, floors) = tables[-1], owed.position
    debts = owed.debts(max(row.time_ms for row in table.rows.values()), table.taken_ms)
    if reader.is_partner:  # or a liar could stall this firm's row, by what the relay passes on
        del debts[AcceptedBy.PARTNER]
    rows, losses = {}, {}
    deferred = _of_peers(table, min(floors.values(), default=0)) if reader.is_partner else []
    deferred = deferred if owed.defers(deferred, table.taken_ms) else []
    for source, floor_ms in floors.items():
        if parts := _sources_in(source, reader, table):
            own = [debt for by, debt in debts.items() if by <= _widest(source, table)]
            holds = [x for part in parts for x in _holds(part, own, tables)]
            holds += ((each.topics, each.since_ms) for each in deferred)
            unknown = any(table.rows[each].unknown for each in parts)
            row = SourceRow(table.taken_ms, unknown=unknown)
            rows[source] = row.holding(x for x in holds if not x[0].id or reader.gets(x[0]))
            spans = (x for x in _losses(source, reader, table, own) if x.until_ms > floor_ms)
            losses[source] = merged(_shown(set(spans).difference(deferred), reader), owed.divisions)
    if not reader.is_partner and _has_further_sources(table, reader, floors):
        rows[table.own] = SourceRow(0, unknown=True)
    # A restart forgets the link's losses, and must find their messages again.
    answered_ms = min(table.whole_ms, *(0 if x.losses else x.queued_ms for x in debts.values()))
    return Mark(
        MarkCursor(table.taken_ms, max(cursor.answered_ms, answered_ms)),
        rows,
        {source: spans for source, spans in losses.items() if spans},
        table.cursors.get(reader.relay, MarkCursor()).marked_ms,
        behind=any(each.behind for each in debts.values()),
    )


def _of_peers(table: ResolvedTable, floor_ms: int) -> list[LostSpan]:
    """Return what this relay has missed of its cluster, and a partner may have had from there."""
    peers = (each for each in table.rows if not each.is_member and each != table.own)
    local = {LossReason.DELETED, LossReason.REFUSED, LossReason.PAYLOAD}
    spans = (span for each in peers for span in table.losses.get(each, ()))
    return [each for each in spans if each.reason in local and each.until_ms > floor_ms]


def _sources_in(source: MarkSource, reader: MarkReader, table: ResolvedTable) -> list[MarkSource]:
    """Return the rows of which one row of the peer is the minimum."""
    if reader.is_partner:
        return [each for each in table.rows if not each.is_member]
    return [source] if source == table.own or (reader.is_covered and source in table.rows) else []


def _widest(source: MarkSource, table: ResolvedTable) -> AcceptedBy:
    """Return the last kind of messages that may be a source's; a relay cannot tell more exactly."""
    if source == table.own:
        return AcceptedBy.SELF
    return AcceptedBy.PARTNER if source.is_member else AcceptedBy.CLUSTER


def _holds(
    source: MarkSource, debts: Iterable[Debt], tables: Sequence[ResolvedTable]
) -> Iterator[tuple[TopicCover, int]]:
    row = tables[-1].rows[source]
    yield ANY, row.time_ms
    yield from row.held.items()
    for debt in (each for each in debts if each.holds):
        # A row never waits for what arrived after it, or backdated messages could stall it.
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
        return
    yield from table.losses.get(source, ())
    if source != table.own:
        later = (each for each in table.carried.items() if each[1])
        yield from (LostSpan(topics, LossReason.UNRECORDED, 0, ms) for topics, ms in later)


def _shown(spans: Iterable[LostSpan], reader: MarkReader) -> Iterator[LostSpan]:
    for span in spans:
        if span.topics == ANY or reader.gets(span.topics):
            yield span._replace(learned_ms=0)


def _has_further_sources(
    table: ResolvedTable, reader: MarkReader, known: Iterable[MarkSource]
) -> bool:
    """Return whether the peer gets messages through this relay from a source that it lacks."""
    theirs = {*known, MarkSource(reader.relay)}
    has_roster = any(each.is_member for each in theirs)  # a new version reaches it in a moment
    return any(not (each.is_member and has_roster) for each in table.rows.keys() - theirs)
