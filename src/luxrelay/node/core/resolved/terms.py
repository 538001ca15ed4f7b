"""`FirmTerms`: what a firm exchanges with each member, as its relays agree on it; no I/O.

The firm shares whatever one of its relays in the roster does. A relay's mark holds only for its own
part of that, and the receiver takes the time of each pattern from a relay that passes it on.

When a topic stops crossing, by a limit or by either firm's share, each relay looks for messages of
its firm that the member has not confirmed. Only those are a loss, which the cluster tells the
member. The relays learn of the change at different times. So a mark to the member waits while a
relay of the cluster has wider terms than its sender, and the member ignores a mark whose terms are
wider than its own.

A relay that the roster leaves out has no link on which a member could confirm anything. It looks
only for the messages that its listed peers had not stored while the topic still crossed there.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.book import ResolvedBook
from luxrelay.node.core.resolved.sharing import covers, during, stops_crossing
from luxrelay.node.core.resolved.spans import ending_after, merged
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkPosition,
    MarkSource,
    PartnerProgress,
    PeerTerms,
    ResolvedTable,
    Sharing,
    SharingTerms,
    SourceRow,
    TopicCover,
    parsed,
)
from luxrelay.node.net.addresses import peer_text

_SHARES_CHARS_MAX: Final = 4096
"""A partner whose patterns are longer together counts as sharing everything."""
_HANDOVER_MS: Final = 600_000
"""How long a member's own marks are ignored after this relay has left a topic to its peers. After
that they count again, and the topic is reported as possibly lost."""
_SEARCH_PAUSE_MS: Final = 5000
"""The least time between two searches of the store for one member. If the member narrows its share
again within that time, all that it has not confirmed counts as possibly lost."""

Arrivals = Callable[[int, int, Callable[[TopicCover], bool]], Iterable[tuple[TopicCover, int]]]
"""Takes a time of arrival, a date and a filter of topics. Of the firm's own messages that have
arrived since that time and are dated from that date on, it returns each topic's newest date."""


class FirmTerms:
    """Continues from the table of ``book``; call `follow` after `ResolvedBook.follow`."""

    def __init__(
        self, book: ResolvedBook, membership: PeerMembership, own: bytes, arrivals: Arrivals
    ) -> None:
        self._book, self._membership, self._own, self._arrivals = book, membership, own, arrivals
        table = book.table
        self._terms, self._peer_terms = table.terms, table.peer_terms
        self._peer_shares, self._undelivered = table.peer_shares, table.undelivered
        self._deliveries = dict(table.deliveries)
        self._links: Mapping[str, MarkSource] = {}
        self._stated: dict[str, tuple[str, ...]] = {}
        """What each partner's relay with an open link says that its firm shares."""
        self._closed: dict[str, tuple[tuple[str, ...], int]] = {}
        """The last such statement of each link that has just ended, and when it ended."""
        self._searched_ms: dict[str, int] = {}
        self._of_peers: tuple[str, ...] = ()
        self.shares: tuple[str, ...] = ()
        """The patterns of the whole firm."""
        self.further: tuple[str, ...] = ()
        """The patterns of `shares` that cross only at other relays, whole or in part."""
        self.is_known = False
        """Whether every other relay of the firm in the roster has stated its share."""
        self.reshared_ms = 0
        """When a relay of the cluster last changed its share, in this run."""

    def follow(self, links: Mapping[str, MarkSource], members: Iterable[str], now_ms: int) -> None:
        """Apply a version of the roster."""
        self._links = links
        cluster = {relay for relay, source in links.items() if not source.is_member}
        self._peer_shares = {k: v for k, v in self._peer_shares.items() if k in cluster}
        self._peer_terms = {k: v for k, v in self._peer_terms.items() if k in cluster}
        self._deliveries = {k: v for k, v in self._deliveries.items() if k in links}
        self._stated = {k: v for k, v in self._stated.items() if k in links}
        self._closed = {k: v for k, v in self._closed.items() if k in links}
        self._searched_ms = {}
        for name in self._terms:
            history = self._book.history(MarkSource(name, is_member=True))
            if history and history[-1].terms.ours != self._membership.crossing:
                self.reshared_ms = now_ms
        self._terms = {name: self._terms.get(name) or self._first_terms(name) for name in members}
        self._update(now_ms)

    def _first_terms(self, name: str) -> PeerTerms:
        """Return the terms of a new member, or of a member in a table that has no terms."""
        history = self._book.history(MarkSource(name, is_member=True))
        return PeerTerms(history[-1].terms if history else SharingTerms())

    def _update(self, now_ms: int, peer_ms: int | None = None) -> None:
        """Derive the terms again; a peer's new share counts from ``peer_ms`` on."""
        known = self._membership
        listed = [peer_text(x) for x in known.cluster - {self._own} if known.member_of(x)]
        self.is_known = all(each in self._peer_shares for each in listed)
        # A peer with a later roster may share a pattern whose limit is not known here yet.
        stated = {x for each in listed for x in self._peer_shares.get(each, ())}
        shares = {each for each in stated if covers(known.shared, [each])}
        self._of_peers, is_listed = tuple(sorted(shares)), known.member_of(self._own)
        self.further = tuple(x for x in self._of_peers if not covers(known.crossing, [x]))
        self.shares = tuple(sorted(shares.union(known.crossing if is_listed else ())))
        self._book.divisions = *known.crossing, *self.further, *known.limits
        for name in self._terms:
            member = MarkSource(name, is_member=True)
            history = self._book.history(member)
            if peer_ms and history and not covers(history[-1].partly, self.further):
                self._book.share(member, Sharing(history[-1].terms, partly=self.further), peer_ms)
            self._update_member(name, now_ms)

    def _update_member(self, name: str, now_ms: int) -> None:
        old, member = self._terms[name], MarkSource(name, is_member=True)
        stated = [x for relay, x in self._stated.items() if self._links[relay] == member]
        told = (each.get(name) for each in self._peer_terms.values())
        # A relay without a link to the member learns the member's share from its cluster.
        heard = stated or [x.terms.theirs or () for x in told if x and x.is_linked]
        recent = [x for relay, (x, _) in self._closed.items() if self._links[relay] == member]
        theirs = tuple(sorted(set().union(*heard, *recent))) if heard else old.terms.theirs
        terms = SharingTerms(self.shares, self._membership.closed_to(name), theirs)
        if stops_crossing(before := _completed(old.terms, terms), terms):
            self._note_undelivered(member, self._find_undelivered(member, before, terms, now_ms))
        self._set(name, old._replace(terms=terms, is_linked=bool(stated)))
        own = terms._replace(ours=self._membership.crossing)
        self._book.share(member, Sharing(own, partly=self.further), now_ms)

    def _set(self, name: str, terms: PeerTerms) -> None:
        if terms != self._terms[name]:
            self._terms = {**self._terms, name: terms}

    # What a member lacks when a topic stops crossing.

    def confirmed(self, relay: str, position: MarkPosition) -> list[LostSpan]:
        """Record the position with which a partner's relay has answered a mark.

        Return what it may lack, if it has left as a retired relay and is back with the same store.
        """
        floor_ms = min(position.floors.values(), default=0)
        *_, retired_ms, omitted_ms = self._deliveries.get(relay, PartnerProgress())
        omitted_ms = omitted_ms if any(position.cursor) and floor_ms < omitted_ms else 0
        answered_ms = position.cursor.answered_ms
        self._deliveries[relay] = PartnerProgress(floor_ms, answered_ms, retired_ms, omitted_ms)
        for peer in self._forwarders():  # the roster has come to list this relay
            del self._deliveries[peer]
        return [LostSpan(ANY, LossReason.REMOVED, floor_ms, omitted_ms)] if omitted_ms else []

    def forwarded(self, peer: str, answered_ms: int) -> None:
        """Record that a peer of the cluster answers for the messages that arrived before a time."""
        if not self._membership.partners:
            self._deliveries[peer] = PartnerProgress(0, answered_ms)

    def _forwarders(self) -> list[str]:
        return [each for each in self._deliveries if not self._links[each].is_member]

    def forwards_for(self, peer: str) -> bool:
        """Return whether all that crosses by the terms of a peer of the cluster crosses here."""
        # Two relays must never count on each other.
        if not self._membership.partners or self._forwarders() or peer not in self._peer_terms:
            return False
        # The saved terms too, because only those cause a search after a restart.
        for own in self._terms, self._book.table.terms:
            for name, stated in self._peer_terms[peer].items():
                if name not in own or stops_crossing(
                    _completed(stated.terms, own[name].terms), own[name].terms
                ):
                    return False
        return not self.further

    def _find_undelivered(
        self, member: MarkSource, before: SharingTerms, after: SharingTerms, now_ms: int
    ) -> list[LostSpan]:
        known = {k: v for k, v in self._deliveries.items() if self._links[k] == member}
        # A relay that is away counts, because marks may reach it before its cluster's backlog does.
        # A retired one may stay in the roster for days after its removal.
        left = {k: v for k, v in known.items() if v.retired_ms and k not in self._stated}
        if relays := [v for k, v in known.items() if k not in left]:
            omitted_ms = now_ms + AHEAD_MS
            self._deliveries |= {k: v._replace(omitted_ms=omitted_ms) for k, v in left.items()}
        relays = relays or [self._deliveries[each] for each in known or self._forwarders()]
        answered_ms = min((each.answered_ms for each in relays), default=0)
        floor_ms = min((each.floor_ms for each in relays), default=0)
        if before[:2] == after[:2]:  # the member has narrowed its share, which a liar can repeat
            if 0 <= now_ms - self._searched_ms.get(member.name, 0) < _SEARCH_PAUSE_MS:
                return [LostSpan(ANY, LossReason.REMOVED, floor_ms, now_ms + AHEAD_MS, now_ms)]
            self._searched_ms[member.name] = now_ms
        found = self._arrivals(answered_ms, floor_ms, lambda x: stops_crossing(before, after, x))
        # A pattern from the store's record of deletions may be a private one.
        return [
            LostSpan(topics if topics.id else ANY, LossReason.REMOVED, floor_ms, ms + 1, now_ms)
            for topics, ms in found
        ]

    def _note_undelivered(self, member: MarkSource, spans: Sequence[LostSpan]) -> None:
        old = self._undelivered.get(member, ())
        if spans and (joined := merged([*old, *spans])) != old:
            self._undelivered = {**self._undelivered, member: joined}

    # Marks that arrive.

    def take_of_peer(self, peer: str, mark: Mark, now_ms: int) -> None:
        """Record what a relay of the cluster shares, and what it has found undelivered."""
        self._forget_closed(now_ms)
        shares, known = mark.shares or (), (self._peer_shares, self._peer_terms)
        if self._peer_shares.get(peer) != shares:
            self.reshared_ms = now_ms if peer in self._peer_shares else self.reshared_ms
            self._peer_shares = {**self._peer_shares, peer: shares}
        if mark.heard is None and peer in self._peer_terms:  # its terms did not fit into the mark
            self._peer_terms = {k: v for k, v in self._peer_terms.items() if k != peer}
        elif mark.cluster_terms is not None and mark.cluster_terms != self._peer_terms.get(peer):
            self._peer_terms = {**self._peer_terms, peer: mark.cluster_terms}
        for member, spans in mark.undelivered.items():
            self._note_undelivered(member, spans)
        if known[0] is not self._peer_shares or known[1] is not self._peer_terms:
            # The peer may have had that share ever since its last mark.
            row = self._book.table.rows.get(MarkSource(peer), SourceRow(now_ms))
            self._update(now_ms, min(now_ms, row.time_ms + LIVE_TOLERANCE_MS))

    def take_of_partner(self, relay: str, mark: Mark, now_ms: int) -> None:
        """Record the patterns that a partner's relay states for its firm."""
        if (name := self._links[relay].name) not in self._terms or mark.shares is None:
            return
        if (progress := self._deliveries.get(relay)) is not None:
            self._deliveries[relay] = progress._replace(retired_ms=now_ms * mark.is_retired)
        if self._terms[name].is_stated != (is_stated := mark.terms is not None):
            self._set(name, self._terms[name]._replace(is_stated=is_stated))
        if self._stated.get(relay) != (shares := _fitted(mark.shares)):
            self._stated[relay] = shares
            self._closed.pop(relay, None)
            self._update_member(name, now_ms)
        self._forget_closed(now_ms)

    def closed(self, relay: str, now_ms: int) -> None:
        """Note that a partner's link has ended; the share that it stated counts for 30 s more.

        A wider roster restarts the links. Meanwhile a relay of the member that still has the old
        version may be the only one linked, and its share must not be taken for a narrowing.
        """
        shares = self._stated.pop(relay, None)
        if shares is not None and self._links[relay].name in self._terms:
            self._closed[relay] = shares, now_ms
            self._update_member(self._links[relay].name, now_ms)

    def _forget_closed(self, now_ms: int) -> None:
        for relay, (_, closed_ms) in list(self._closed.items()):
            if not 0 <= now_ms - closed_ms < LIVE_TOLERANCE_MS:
                del self._closed[relay]
                if (name := self._links[relay].name) in self._terms:
                    self._update_member(name, now_ms)

    def _handed_over_ms(self, member: MarkSource) -> int:
        """Return when this relay left a topic to its peers, if the row has yet to pass that; or 0.

        The member's last messages of that topic come through those peers, and so must its marks.
        """
        if not self.further or (row := self._book.table.rows.get(member)) is None:
            return 0
        now = SharingTerms(self._membership.crossing)
        for each in during(self._book.history(member), row.floor_ms - AHEAD_MS, MAX_U64):
            before, patterns = SharingTerms(each.terms.ours), self.further
            if any(stops_crossing(before, now, TopicCover(pattern=x)) for x in patterns):
                return each.until_ms
        return 0

    def is_outdated(self, member: str, mark: Mark, now_ms: int) -> bool:
        """Return whether a partner's mark counts on a topic that this relay no longer takes."""
        if mark.terms is None or member not in self._terms:
            return False
        if self._handed_over_ms(MarkSource(member, is_member=True)) > now_ms - _HANDOVER_MS:
            return True
        if not covers(_fitted(self._shown_to(member)), _fitted(mark.terms.theirs or ())):
            return True
        limits = set(self._terms[member].terms.closed).difference(mark.terms.closed)
        return any(parsed(limit).overlaps(parsed(x)) for limit in limits for x in self.shares)

    def unstated(self, sender: MarkSource, mark: Mark) -> list[MarkSource]:
        """Return the members whose rows in a mark may leave out topics that stopped crossing."""
        if sender.is_member:
            return [sender] if mark.terms is None or self._handed_over_ms(sender) else []
        told = self._peer_terms.get(sender.name, {})
        members = (each for each in mark.rows if each.is_member)
        return [x for x in members if x.name not in told or not told[x.name].is_stated]

    def narrowed(self, mark: Mark) -> Mark:
        """Return a cluster peer's mark, with the patterns that its rows of members hold for.

        A peer that shares only ``/a/**`` knows nothing of a member's ``/b/**``.
        """
        if covers(stated := mark.shares or (), own := self._membership.crossing):
            return mark
        needed = self._of_peers if self.is_known else own
        return mark._replace(shares=needed, passes=tuple(x for x in needed if covers(stated, [x])))

    # Marks that leave.

    def _shown_to(self, member: str) -> tuple[str, ...]:
        if not (closed := self._membership.closed_to(member)):
            return self.shares
        return tuple(each for each in self.shares if not covers(closed, [each]))

    def for_partner(self, member: str, mark: Mark) -> Mark:
        """Return a mark with the terms, and the patterns that its row holds for."""
        shares = self._shown_to(member)
        passes = tuple(each for each in shares if each not in self.further)
        known = self._terms[member].terms if member in self._terms else SharingTerms()
        terms = SharingTerms(shares, known.closed, known.theirs)
        states_losses = self._peer_terms.keys() >= self._peer_shares.keys()
        return mark._replace(
            shares=shares,
            passes=None if len(passes) == len(shares) else passes,
            terms=terms if states_losses else None,
        )

    def is_agreed(self, member: str) -> bool:
        """Return whether the saved table has all that the cluster has not delivered to a member.

        It does not while a relay of the cluster has wider terms than this one, because that relay
        has yet to search its store.
        """
        table = self._book.table
        if not self.is_known or member not in self._terms or member not in table.terms:
            return False
        now, others = self._terms[member].terms, (table.terms, *table.peer_terms.values())
        saved = {each[member].terms for each in others if member in each} - {now}
        return not any(stops_crossing(_completed(each, now), now) for each in saved)

    def added_to(self, draft: ResolvedTable) -> ResolvedTable:
        """Return a draft of the book with the terms as they are now."""
        self._undelivered = ending_after(self._undelivered, draft.since_ms)
        return draft._replace(
            terms=self._terms,
            peer_terms=self._peer_terms,
            peer_shares=self._peer_shares,
            deliveries=dict(self._deliveries),
            undelivered=self._undelivered,
        )


def _completed(terms: SharingTerms, later: SharingTerms) -> SharingTerms:
    """Return terms with the member's share; its first mark tells what it has shared all along."""
    return terms._replace(theirs=later.theirs) if terms.theirs is None else terms


def _fitted(shares: tuple[str, ...]) -> tuple[str, ...]:
    chars = sum(map(len, shares)) + 16 * len(shares)
    return shares if chars <= _SHARES_CHARS_MAX else (ANY.pattern,)
