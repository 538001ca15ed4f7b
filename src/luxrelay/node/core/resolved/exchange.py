"""`MarkExchange`: the marks that one relay sends and takes, as its roster has it; no I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final

from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.answer import PASSING_MS
from luxrelay.node.core.resolved.book import ResolvedBook
from luxrelay.node.core.resolved.marking import MarkReader, mark_for
from luxrelay.node.core.resolved.owed import OwedMessages
from luxrelay.node.core.resolved.sharing import covers, crossed, crosses
from luxrelay.node.core.resolved.terms import Arrivals, FirmTerms
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    Mark,
    MarkPosition,
    MarkSource,
    PartnerProgress,
    ResolvedTable,
    SharingTerms,
    SourceRow,
    TopicCover,
)
from luxrelay.node.net.addresses import peer_text

_CLOSING_MS: Final = 48 * 3_600_000
"""Within this time a daily job has closed the day of some moment, in any time zone."""
_RECORDS_WAIT_MS: Final = 2 * AHEAD_MS
"""A partner that is down delays a retirement for no longer."""
_peer_text: Final = lru_cache(256)(peer_text)
"""Each mark looks at the relays that only the roster lists, and base58 is slow."""


class MarkExchange:
    """Sends and applies a relay's resolved-time marks, as its roster allows.

    It is not thread-safe, but any thread may read `links`, `ignored` and `crosses`.
    """

    def __init__(
        self,
        book: ResolvedBook,
        membership: PeerMembership,
        own: bytes,
        arrivals: Arrivals,
        clock_ms: Callable[[], int],
    ) -> None:
        self._book, self._membership, self._own, self._clock_ms = book, membership, own, clock_ms
        self.terms = FirmTerms(book, membership, own, arrivals)
        self.links: Mapping[bytes, tuple[MarkSource, str]] = {}
        """The source and the id as text of each relay that may have a link to this one."""
        self.ignored: frozenset[MarkSource] = frozenset()
        """The sources whose last mark was of another roster, and so moved no row."""
        self._former: frozenset[bytes] = frozenset()
        """The relays that have left the cluster, and that the roster still lists."""
        self._last_marks: dict[bytes, bool] = {}
        """The peers that were sent this relay's last mark, and whether each has saved it."""
        self._records_ms: dict[bytes, int] = {}
        """When the records of each peer of the cluster begin."""
        self.follow()
        self._believers = frozenset(self.successors() if book.is_retired(book.table.own) else ())
        """The peers of the cluster that may still have this relay recorded as retired."""

    # The roster.

    def follow(self) -> None:
        """Apply the current cluster and roster."""
        known, book, now_ms = self._membership, self._book, self._clock_ms()
        links = {peer: MarkSource(peer_text(peer)) for peer in known.cluster - {self._own}}
        self._former = self._former_relays()
        links |= {peer: MarkSource(x.name, is_member=True) for peer, x in known.partners.items()}
        sources = {source for peer, source in links.items() if peer not in self._former}
        # A relay that the roster leaves out still gets the members' messages from its cluster.
        if known.own_firm:
            inside = known.cluster | self._former | {self._own}
            sources |= {
                MarkSource(x.name, is_member=True) for x in known.members if x.peers - inside
            }
        self.links = {peer: (source, peer_text(peer)) for peer, source in links.items()}
        by_text = {text: source for source, text in self.links.values()}
        # The own firm is a source while the roster lists a relay that gossip.peers does not.
        renamed = [self._own_firm] if book.table.cursors.keys() <= by_text.keys() else []
        book.follow(sources, by_text, now_ms, renamed)
        self.terms.follow(by_text, sorted(x.name for x in sources if x.is_member), now_ms)
        self.ignored &= sources
        self._records_ms = {k: v for k, v in self._records_ms.items() if k in links}

    @property
    def _own_firm(self) -> MarkSource:
        return MarkSource(self._membership.own_firm, is_member=True)

    def _former_relays(self) -> frozenset[bytes]:
        known, book = self._membership, self._book
        own = {peer for firm in known.members if firm.name == known.own_firm for peer in firm.peers}
        named = ((x, MarkSource(_peer_text(x))) for x in own - known.cluster - {self._own})
        return frozenset(x for x, name in named if book.is_retired(name) or book.has_row(name))

    def crosses(self, member: str, topics: TopicCover) -> bool:
        """Return whether this relay exchanges any of some topics with a member now."""
        known = self._membership
        return crosses(SharingTerms(known.crossing, known.closed_to(member)), topics)

    def may_tell(self, member: str, topics: TopicCover) -> bool:
        """Return whether a member may see a pattern's loss; one beyond the share is private."""
        history = self._book.table.shared.get(MarkSource(member, is_member=True), ())
        shared = [*self._membership.crossing, *(x for each in history for x in each.terms.ours)]
        return covers(shared, [topics.pattern]) and self.crosses(member, topics)

    # Marks that arrive.

    def take(self, peer: bytes, mark: Mark | None) -> MarkPosition | None:
        """Apply a mark, or None at the start of a stream. Return the answer; None if unlisted."""
        if (link := self.links.get(peer)) is None:
            return None
        if mark is not None:
            self._records_ms[peer] = mark.records_ms
            if peer not in self._former:
                self._take(*link, mark)
            elif mark.heard is None or not mark.is_retired:
                self._book.resume(MarkSource(link[1]), self._clock_ms())
            if self._former != self._former_relays():
                self.follow()
            if peer in self._last_marks:
                self._last_marks[peer] = not mark.yours_ms
            pause = self._book.pauses.get(self._book.table.own)
            if pause is not None and 0 < pause.until_ms <= mark.yours_ms:
                self._believers -= {peer}
        position = self._book.position(*link)
        if self._membership.member_of(peer) is None and self.terms.forwards_for(link[1]):
            return position._replace(forwards=True)
        return position

    def _take(self, sender: MarkSource, relay: str, mark: Mark) -> None:
        book, now_ms = self._book, self._clock_ms()
        listed = (MarkSource(name, is_member=True) for name in mark.members)
        heard = (*listed, *mark.rows) if mark.heard is None else mark.heard
        book.hear([sender, *(x for x in heard if x.is_member or not sender.is_member)])
        if not sender.is_member:
            self.terms.take_of_peer(relay, mark, now_ms)
        elif sender in mark.rows:
            self.terms.take_of_partner(relay, mark, now_ms)
        # The rosters differ: the sender's has a further member, or shares a topic that this relay
        # has dropped. The newer version spreads in a moment, and no period may close meanwhile.
        names = {each.name for each in self._membership.members}
        lacks_member = bool(names) and not names.issuperset(mark.members)
        if lacks_member or (sender.is_member and self.terms.is_outdated(sender.name, mark, now_ms)):
            self.ignored |= {sender}
            return
        self.ignored -= {sender}
        believed = self._of_partner(sender, mark) if sender.is_member else self.terms.narrowed(mark)
        book.take(sender, relay, believed, now_ms, self.terms.unstated(sender, mark))

    def _of_partner(self, sender: MarkSource, mark: Mark) -> Mark:
        """Return a partner's mark without what it says of topics that have not crossed with it."""
        if (row := mark.rows.get(sender)) is None or not (row.held or mark.losses):
            return mark
        history = self._book.history(sender)
        held = {k: v for k, v in row.held.items() if self.crosses(sender.name, k)}
        losses = tuple(
            each
            for each in mark.losses.get(sender, ())
            if self.crosses(sender.name, each.topics)
            or crossed(history, each.topics, each.since_ms, each.until_ms)
        )
        return mark._replace(rows={sender: row._replace(held=held)}, losses={sender: losses})

    def unmarked(self, peer: bytes) -> None:
        """Note that a peer sends no marks."""
        if (link := self.links.get(peer)) is not None:
            self._book.unmarked(link[0])

    def closed(self, peer: bytes) -> None:
        """Note that the link from a peer has ended."""
        if (link := self.links.get(peer)) is not None:
            self.terms.closed(link[1], self._clock_ms())

    # Marks that leave.

    def answered(self, peer: bytes, position: MarkPosition, owed: OwedMessages) -> None:
        """Record the position with which a peer has answered a mark, or the start of a stream."""
        book, now_ms = self._book, self._clock_ms()
        owed.moved(position, now_ms)
        owed.divisions = book.divisions
        if (link := self.links.get(peer)) is None:
            return
        (source, relay), floors = link, position.floors
        if source.is_member:  # its own name for this firm may be any text, and is not saved
            floors = {book.table.own: min(floors.values(), default=0)}
            owed.report(self.terms.confirmed(relay, owed.position))
        elif position.forwards:
            self.terms.forwarded(relay, owed.position.cursor.answered_ms)
        book.peer_floors[source] = floors
        owed.report(book.reset(source, position.cursor.marked_ms) or ())
        book.check_own(source, position.cursor.marked_ms, now_ms)

    def mark(
        self, peer: bytes, reader: MarkReader, owed: OwedMessages, tables: Sequence[ResolvedTable]
    ) -> Mark:
        """Return the next mark for a peer; ``tables`` are the last few, the one in force last."""
        table, member = tables[-1], self._membership.firm_of(peer)
        source = MarkSource(member or reader.relay, bool(member))
        reset = self._book.reset(source, owed.position.cursor.marked_ms)
        owed.report(reset or ())
        heard = table.rows.keys() - table.unheard
        mark = mark_for(reader, owed, tables)._replace(
            members=tuple(each.name for each in self._membership.members),
            heard=tuple(sorted(x for x in heard if x.is_member or not member)),
            is_retired=table.is_retired(table.own),
        )
        if not member:
            mark = mark._replace(shares=self._membership.crossing, cluster_terms=table.terms)
        elif reset is None:  # the partner's cursor is the only evidence of a wipe, so keep it
            mark = _held(self.terms.for_partner(member, mark), owed)
            mark = mark._replace(cursor=owed.position.cursor)
        else:
            mark = self._for_partner(peer, member, reader, mark, owed)
        subjects = mark.rows if member else [table.own]
        if any(x in mark.pauses and not mark.pauses[x].until_ms for x in subjects):
            self._last_marks.setdefault(peer, False)
            self._believers |= set() if member else {peer}
        else:
            self._last_marks.pop(peer, None)
        return mark

    def _for_partner(
        self, peer: bytes, member: str, reader: MarkReader, mark: Mark, owed: OwedMessages
    ) -> Mark:
        """Narrow a mark to what this relay passes on of its firm's messages."""
        mark, withholds = self.terms.for_partner(member, mark), self._membership.withheld(peer)
        # The roster lists a relay of this firm that gossip.peers lacks. The partner would take
        # this mark for the whole firm, although it says nothing of that relay's messages.
        if self._book.has_row(self._own_firm):
            return _held(mark, owed, unknown=True)
        if withholds or not self.terms.is_agreed(member):
            return _held(mark, owed, unknown=bool(withholds) and reader.is_overdue)
        if not (holds := [(x, 0) for x in reader.headers_only]) and mark.passes is None:
            return mark
        rows = {key: row.holding(holds) for key, row in mark.rows.items()}
        return _held(mark, owed)._replace(rows=rows)

    def successors(self) -> dict[bytes, str]:
        """Return the other relays of the cluster that are not retired."""
        links, table = self.links.items(), self._book.table
        return {peer: x.name for peer, (x, _) in links if not (x.is_member or table.is_retired(x))}

    def is_only_listed(self) -> bool:
        """Return whether the relay has successors, and the roster lists none of them.

        Their messages reach the partners only through this relay, and a new store here could not
        vouch for the time before its start.
        """
        known, peers = self._membership, self.successors()
        return bool(known.partners and peers) and not any(map(known.member_of, peers))

    def sole_records_until_ms(self) -> int:
        """Return the end of a recent time for which no successor can answer a reader; or 0."""
        began_ms, table = self._records_begin_ms(self.successors()), self._book.table
        is_needed = table.since_ms + PASSING_MS < began_ms > table.taken_ms - _CLOSING_MS
        return began_ms if is_needed else 0

    def _records_begin_ms(self, peers: Iterable[bytes]) -> int:
        return min((self._records_ms.get(each, 0) for each in peers), default=0)

    def is_believed_retired(self) -> bool:
        """Return whether a peer of the cluster would report no loss if this relay vanished."""
        return bool(self._believers) and not self._believers.isdisjoint(self.successors())

    def unconfirmed(self) -> list[str] | None:
        """Return the peers that have not saved this relay's last mark; None unless it is retired.

        A relay waits for its cluster. A firm's last relay waits for the partners instead.
        """
        table = self._book.table
        if not table.is_retired(table.own):
            return None
        peers = self.successors() or dict(self._active_partners(table))
        waiting = {name for peer, name in peers.items() if not self._last_marks.get(peer)}
        return sorted(waiting.union(self._needing_records(table)))

    def _needing_records(self, table: ResolvedTable) -> Iterator[str]:
        """Yield the partners' relays that have yet to pass a time which only this store records.

        That is so for about 35 s after the firm's other listed relays were added or wiped.
        """
        began_ms = self._records_begin_ms(filter(self._membership.member_of, self.successors()))
        if table.since_ms < began_ms and table.taken_ms < began_ms + _RECORDS_WAIT_MS:
            for peer, name in self._active_partners(table):
                if table.deliveries.get(self.links[peer][1], PartnerProgress()).floor_ms < began_ms:
                    yield name

    def _active_partners(self, table: ResolvedTable) -> Iterator[tuple[bytes, str]]:
        """Yield the relays that have sent each member's latest marks; a roster may list others."""
        links = [(peer, *x) for peer, x in self.links.items() if x[1] in table.cursors]
        for peer, member, relay in links:
            times = (table.cursors[each].marked_ms for _, source, each in links if source == member)
            if member.is_member and table.cursors[relay].marked_ms > max(0, max(times) - AHEAD_MS):
                yield peer, f"{relay} of {member.name}"


def _held(mark: Mark, owed: OwedMessages, *, unknown: bool = False) -> Mark:
    """Return a mark that moves no row."""
    rows = {key: SourceRow(0, unknown=unknown or x.unknown) for key, x in mark.rows.items()}
    # The peer has not answered what was left out, which this relay may have to send later.
    cursor = mark.cursor._replace(answered_ms=owed.position.cursor.answered_ms)
    return mark._replace(cursor=cursor, rows=rows, pauses={})
