"""Relays and links around the real cores of the resolved time, in virtual time.

A store is a dictionary. A link delivers its queue in any order, and may lose any answer.
"""

from collections import deque
from dataclasses import dataclass, field, replace
from functools import cache
from typing import NamedTuple

from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.core.membership import Firm, PeerMembership, unkept
from luxrelay.node.core.resolved.book import ResolvedBook
from luxrelay.node.core.resolved.exchange import MarkExchange
from luxrelay.node.core.resolved.marking import MarkReader
from luxrelay.node.core.resolved.owed import OwedMessages
from luxrelay.node.core.resolved.sharing import crosses
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    MarkSource,
    SharingTerms,
    TopicCover,
)
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.store.routes import AcceptedBy

ORDERS, QUOTES, PRIVATE = TOPICS = [*map(TopicCover.named, ("/f/orders", "/f/quotes", "/own"))]
SCANS, ADDED = TopicCover.named("/g/scans"), TopicCover.named("/added")
BY_ID = {each.id: each for each in (*TOPICS, SCANS, ADDED)}
LIAR, LIAR_ID = "liar", peer_id_of(bytes(32))
NARROW, WIDE = ("/f/**",), ("/f/**", "/g/**")


class Roster(NamedTuple):
    version: int
    members: dict
    """The ids of each member's relays."""
    share: tuple
    limits: dict


class Message(NamedTuple):
    number: int
    parent: bytes
    timestamp: int
    firm: str
    relay: str
    large: bool = False


class Copy(NamedTuple):
    by: AcceptedBy
    arrived_ms: int
    whole: bool = True


@dataclass
class Disk:
    copies: dict = field(default_factory=dict)
    deleted: list = field(default_factory=list)
    had: dict = field(default_factory=dict)
    """For the oracle: how many answers had been given when each message was first whole."""
    table: object = None
    is_copy: bool = False
    is_retired: bool = False

    def copy(self):
        return replace(self, copies={**self.copies}, deleted=[*self.deleted], had={**self.had})


class Membership(PeerMembership):
    """Remembers its answers until the roster or a confirmation changes."""

    def update(self, *roster, **limits):
        self._forget()
        super().update(*roster, **limits)

    def confirm(self, peer, limits):
        if self._confirmed.get(peer) != limits:
            self._forget()
            super().confirm(peer, limits)

    def _forget(self):
        for name in "shares_with", "may_have", "closed_to", "crossing_with":
            setattr(self, name, cache(getattr(super(), name)))


class Relay:
    """``peers``, ``share`` and ``carried`` are its configuration, which a start reads."""

    def __init__(self, world, label, firm):
        self.world, self.label, self.firm = world, label, firm
        self.id = peer_id_of(label.encode().ljust(32))
        self.name = peer_text(self.id)
        self.skew_ms, self.disk, self.up = world.rng.randrange(-1000, 1000), Disk(), False
        self.refusing, self.declining = set(), set()
        self.peers, self.share, self.carried = set(), NARROW, [ANY]
        self.roster, self.membership, self.is_new = None, None, False

    def __repr__(self):
        return self.label

    @property
    def now_ms(self):
        return self.world.now_ms + self.skew_ms

    def source_of(self, other):
        return MarkSource(other.name) if other.firm == self.firm else MarkSource(other.firm, True)

    def start(self):
        self.membership = known = Membership(self.id, self.peers, self.share)
        self.take_roster(self.roster or self.world.roster)
        self.book = ResolvedBook(MarkSource(self.name), self.disk.table, self.now_ms)
        self.exchange = MarkExchange(self.book, known, self.id, self.arrivals, lambda: self.now_ms)
        known.changed.subscribe(self.exchange.follow)
        known.changed.subscribe(self.drop_backlogs)
        self.has_lost = False
        if self.disk.is_copy:
            self.book.restored(self.now_ms)
        self.book.carry(self.carried, self.now_ms)
        self.topics = {x for x in BY_ID.values() if any(map(x.overlaps, self.carried))}
        self.book.publish(self.book.seal(self.new_draft(), {}, None))
        self.up, self.tables, self.draft, self.validated = True, deque(maxlen=16), None, []
        self.lacking = {x: copy.by for x, copy in self.disk.copies.items() if not copy.whole}

    def take_roster(self, roster):
        self.roster = roster
        firms = [Firm(name, (), frozenset(ids)) for name, ids in roster.members.items()]
        self.membership.update(firms, roster.share, limits=roster.limits)

    def drop_backlogs(self):
        """New terms end a partner's backlog at once, even while its link is down."""
        for link in self.world.links:
            if link.sender is self and link.terms and link.terms[0] != link.own_terms():
                link.terms = None, *link.terms[1:]

    def new_draft(self):
        return self.exchange.terms.added_to(self.book.draft(self.now_ms))

    def arrivals(self, arrived_ms, from_ms, wanted):
        return [
            (BY_ID[message.parent], message.timestamp)
            for message, copy in [*self.disk.copies.items(), *self.disk.deleted]
            if copy.by is not AcceptedBy.PARTNER
            and copy.arrived_ms >= arrived_ms
            and message.timestamp >= from_ms
            and wanted(BY_ID[message.parent])
        ]

    def stop(self):
        for link in self.world.links:
            if self in (link.sender, link.receiver):
                link.close()
                link.owed = None
        self.up = False

    def commit(self):
        while self.validated:
            message = self.validated.pop()
            readers = [x for x in self.world.relays if self.shares(x, BY_ID[message.parent])]
            self.world.acknowledged[message] = () if self.is_new else readers
            self.store(message, None)

    def shares(self, other, topic):
        """Return whether both relays count on a topic's messages getting from here to there."""
        if other.membership is None or other.is_new or topic not in other.topics:
            return False
        return other.firm == self.firm or (self.takes(other, topic) and other.takes(self, topic))

    def takes(self, other, topic):
        """Return whether a topic crosses by the roster, its own share and the other's last word."""
        history = self.book.history(self.source_of(other))
        is_theirs = history and crosses(history[-1].terms, topic)
        return is_theirs and self.membership.shares_with(other.firm, topic.name)

    def store(self, message, peer, *, whole=True):
        by = AcceptedBy.SELF if peer is None else AcceptedBy.CLUSTER
        by = by if message.firm == self.firm else AcceptedBy.PARTNER
        self.disk.copies[message] = Copy(by, self.now_ms, whole)
        if whole:
            self.disk.had.setdefault(message, len(self.world.answers))
        else:
            self.lacking[message] = by
        for link in self.outbound(message):
            if link.receiver is not peer and (whole or not link.to_partner):
                link.owed.owe([message], by, self.now_ms)
                link.queue[message] = None

    def outbound(self, message):
        links = (x for x in self.world.links if x.sender is self and x.owed is not None)
        return [each for each in links if each.gets(BY_ID[message.parent])]

    def fetch(self):
        """Get the missing payloads from the cluster, and give up those that nobody has."""
        links = [x for x in self.world.links if x.receiver is self and not x.to_partner]
        links = [each for each in links if each.sender.id in self.membership.cluster]
        for message, by in list(self.lacking.items()):
            copies = [x.sender.disk.copies.get(message) for x in links if x.is_open]
            if message in self.disk.copies and any(each and each.whole for each in copies):
                self.disk.copies[message] = self.disk.copies[message]._replace(whole=True)
                self.disk.had.setdefault(message, len(self.world.answers))
                del self.lacking[message]
                for link in (each for each in self.outbound(message) if each.to_partner):
                    link.owed.owe_again([message], by)
                    link.queue[message] = None
            elif len(copies) == len(links):
                period = message.timestamp, message.timestamp + 1
                span = LostSpan(BY_ID[message.parent], LossReason.PAYLOAD, *period)
                for source in self.suspects(message):
                    self.book.lose(source, [span], self.now_ms)
                del self.lacking[message]

    def suspects(self, message):
        is_own, topic = message.firm == self.firm, BY_ID[message.parent]
        sources = sorted(self.book.table.rows.keys() - {self.book.table.own})
        return [x for x in sources if (self.exchange.crosses(x.name, topic) if x[1] else is_own)]

    def delete(self, message):
        self.disk.deleted.append((message, self.disk.copies.pop(message)))

    def tick(self):
        """Return whether it has published a table."""
        self.draft = self.draft or self.new_draft()
        if self.validated:
            return False
        if self.disk.is_retired:
            self.book.retire(self.now_ms)
        holds = {}
        for message in self.lacking:
            for source in self.suspects(message):
                holds.setdefault(source, []).append((BY_ID[message.parent], message.timestamp))
        self.disk.table, self.draft = self.book.seal(self.draft, holds, {*self.lacking}), None
        self.disk.is_copy = False
        self.book.publish(self.disk.table)
        self.tables.append(self.disk.table)
        return True


class Link:
    def __init__(self, sender, receiver):
        self.sender, self.receiver, self.rng = sender, receiver, sender.world.rng
        self.to_partner = sender.firm != receiver.firm
        self.owed, self.is_open, self.is_cut, self.terms = None, False, False, None

    def gets(self, topics):
        sender, receiver = self.sender, self.receiver
        if not topics.id:
            return not self.to_partner or sender.exchange.may_tell(receiver.firm, topics)
        if not self.to_partner:
            return topics in receiver.topics
        asked = crosses(SharingTerms(self.terms[-1]), topics)
        return asked and sender.membership.may_have(receiver.id, topics.name)

    def own_terms(self):
        ours, receiver = self.sender.membership, self.receiver
        return ours.crossing, ours.withheld(receiver.id), ours.closed_to(receiver.firm)

    def close(self):
        if self.is_open:
            self.receiver.exchange.closed(self.sender.id)
        self.is_open = False

    def is_admitted(self):
        pairs = (self.sender, self.receiver), (self.receiver, self.sender)
        return all(
            other.id in (one.membership.partners if self.to_partner else one.membership.cluster)
            for one, other in pairs
        )

    def spread_roster(self):
        sender, receiver = self.sender, self.receiver
        if sender.up and receiver.up and not self.is_cut:
            is_newer = sender.roster.version > receiver.roster.version
            if is_newer and receiver.membership.admits(sender.id) and self.rng.random() < 0.7:
                receiver.take_roster(sender.roster)

    def connect(self):
        """Return whether it is open."""
        sender, receiver = self.sender, self.receiver
        if not (sender.up and receiver.up and not self.is_cut and self.is_admitted()):
            self.close()
            return False
        ours, theirs = sender.membership, receiver.membership
        if self.to_partner:  # new terms end the stream and its backlog
            ours.confirm(receiver.id, theirs.limits)
            closed, asked = theirs.closed_to(sender.firm), theirs.crossing_with(sender.firm)
            if self.terms != (terms := (self.own_terms(), closed, asked)):
                self.close()
                self.owed, self.terms = None, terms
        elif unkept(ours.limits, theirs.limits):
            return False
        if not self.is_open:
            if self.owed is None:
                self.owed, self.queue = OwedMessages(lambda topic: BY_ID[topic].name), {}
                self.must_compare, self.differing = True, None
            self.is_open, self.last_table = True, sender.book.table
            self.exchange(None)
        return True

    def exchange(self, mark):
        position = self.receiver.exchange.take(self.sender.id, mark)
        self.sender.exchange.answered(self.receiver.id, position, self.owed)

    def work(self, share):
        """Send about this share of what waits."""
        for message in [each for each in self.queue if self.rng.random() < share]:
            self.send(message, is_answered=share == 1 or self.rng.random() < 0.9)
        if self.differing is not None and self.rng.random() < share:
            self.end_comparison()
        elif self.must_compare and self.differing is None and self.rng.random() < share:
            self.owed.begin_comparison()
            ours = (x for x in self.sender.disk.copies if self.gets(BY_ID[x.parent]))
            self.differing = [each for each in ours if each not in self.receiver.disk.copies]
            self.must_compare = False

    def end_comparison(self):
        disk, since_ms = self.sender.disk, self.owed.position.cursor.answered_ms
        self.owed.found((x, *disk.copies[x][:2]) for x in self.differing if x in disk.copies)
        for message in self.differing:
            self.send(message)
        gone = ((BY_ID[x.parent], y.by, x.timestamp) for x, y in disk.deleted if y[1] >= since_ms)
        self.owed.end_comparison([each for each in gone if self.gets(each[0])])
        self.differing = None

    def overflow(self):
        for message in self.queue:
            self.owed.leave_to_comparison(message)
        self.queue, self.must_compare = {}, True

    def send(self, message, *, is_answered=True):
        receiver, copy, reason = self.receiver, self.sender.disk.copies.get(message), None
        name = BY_ID[message.parent].name
        is_unwanted = self.to_partner and not receiver.membership.shares_with(
            self.sender.firm, name
        )
        is_bare = copy and self.to_partner and not copy.whole
        if message in receiver.disk.copies or is_bare or is_unwanted:
            pass
        elif copy is None:
            reason = LossReason.DELETED
        elif not receiver.refusing.isdisjoint({message.parent, message}):
            self.owed.postpone(message)
            self.queue[message] = None
            return
        elif message in receiver.disk.had or receiver.declining & {message.parent, message}:
            reason = LossReason.REFUSED
        else:
            receiver.store(message, self.sender, whole=self.to_partner or not message.large)
        if is_answered:
            self.queue.pop(message, None)
            self.sender.has_lost |= reason is not None and message.firm != LIAR
            self.owed.lose([message], reason) if reason else self.owed.settle([message])

    def mark(self):
        sender, receiver = self.sender, self.receiver
        if self.last_table is not sender.book.table:
            self.last_table = sender.book.table
            is_covered = receiver.topics <= sender.topics
            member = receiver.firm if self.to_partner else ""
            reader = MarkReader(receiver.name, member, self.gets, is_covered)
            mark = sender.exchange.mark(receiver.id, reader, self.owed, sender.tables)
            named = [x for row in mark.rows.values() for x in row.held]
            named += [x.topics for spans in mark.losses.values() for x in spans]
            is_secret = self.to_partner and not {PRIVATE, ADDED}.isdisjoint(named)
            assert not is_secret, "isolation: a partner has learnt a private topic"
            self.exchange(mark)
