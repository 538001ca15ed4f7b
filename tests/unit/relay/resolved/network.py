"""Relays and links around the real cores of the resolved time, in virtual time.

A store is a dictionary. A link delivers its queue in any order, and may lose any answer.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from luxrelay._relay.resolved.book import ResolvedBook
from luxrelay._relay.resolved.marking import MarkReader, mark_for
from luxrelay._relay.resolved.owed import OwedMessages
from luxrelay._relay.resolved.values import ANY, LossReason, LostSpan, MarkSource, TopicCover
from luxrelay.store._routes import AcceptedBy

ORDERS, QUOTES, PRIVATE = TOPICS = [*map(TopicCover.named, ("/f/orders", "/f/quotes", "/own"))]
BY_ID = {each.id: each for each in TOPICS}
LIAR = "liar"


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

    def copy(self):
        return replace(self, copies={**self.copies}, deleted=[*self.deleted], had={**self.had})


class Relay:
    def __init__(self, world, name, firm, *, listed=True):
        self.world, self.name, self.firm, self.listed = world, name, firm, listed
        self.skew_ms, self.disk, self.up = world.rng.randrange(-1000, 1000), Disk(), False
        self.refusing, self.declining = set(), set()

    @property
    def now_ms(self):
        return self.world.now_ms + self.skew_ms

    def source_of(self, other):
        return MarkSource(other.name) if other.firm == self.firm else MarkSource(other.firm, True)

    def is_linked(self, other):
        return other is not self and (other.firm == self.firm or (self.listed and other.listed))

    def start(self):
        self.book = ResolvedBook(MarkSource(self.name), self.disk.table, self.now_ms)
        self.follow()
        self.has_lost = False
        if self.disk.is_copy:
            self.book.restored(self.now_ms)
        self.book.carry([ANY], self.now_ms)
        self.book.publish(self.book.seal(self.book.draft(self.now_ms), {}))
        self.up, self.tables, self.draft, self.validated = True, deque(maxlen=16), None, []
        self.lacking = {x: copy.by for x, copy in self.disk.copies.items() if not copy.whole}

    def follow(self):
        others = [each for each in self.world.relays if each is not self]
        links = {x.name: self.source_of(x) for x in others if self.is_linked(x)}
        liars = {LIAR: MarkSource(LIAR, True)} if self.world.has_liar else {}
        sources = {*map(self.source_of, others), *liars.values()}
        self.book.follow(sources, links | (liars if self.listed else {}), self.now_ms)
        for member in (each for each in sources if each.is_member):
            self.book.share(member, ("/f/**",), (), self.now_ms)

    def stop(self):
        self.up = False
        for link in self.world.links:
            if self in (link.sender, link.receiver):
                link.owed, link.is_open = None, False

    def commit(self):
        while self.validated:
            self.world.acknowledged.append(message := self.validated.pop())
            self.store(message, None)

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
        is_own, is_shared = message.firm == self.firm, message.parent != PRIVATE.id
        sources = self.book.table.rows.keys() - {self.book.table.own}
        return [each for each in sources if (is_shared if each.is_member else is_own)]

    def delete(self, message):
        self.disk.deleted.append((message, self.disk.copies.pop(message)))

    def tick(self):
        """Return whether it has published a table."""
        self.draft = self.draft or self.book.draft(self.now_ms)
        if self.validated:
            return False
        holds = {}
        for message in self.lacking:
            for source in self.suspects(message):
                holds.setdefault(source, []).append((BY_ID[message.parent], message.timestamp))
        self.disk.table, self.draft = self.book.seal(self.draft, holds), None
        self.disk.is_copy = False
        self.book.publish(self.disk.table)
        self.tables.append(self.disk.table)
        return True


class Link:
    def __init__(self, sender, receiver):
        self.sender, self.receiver, self.rng = sender, receiver, sender.world.rng
        self.to_partner = sender.firm != receiver.firm
        self.names = receiver.source_of(sender), sender.name
        self.owed, self.is_open, self.is_cut = None, False, False

    def gets(self, topics):
        return not (self.to_partner and topics == PRIVATE)

    def connect(self):
        """Return whether it is open."""
        sender, was_open = self.sender, self.is_open
        self.is_open = sender.up and self.receiver.up and not self.is_cut
        if self.is_open and not was_open:
            if self.owed is None:
                self.owed, self.queue = OwedMessages(lambda topic: BY_ID[topic].name), {}
                self.must_compare, self.differing = True, None
            self.owed.moved(position := self.receiver.book.position(*self.names), sender.now_ms)
            self.owed.report(sender.book.table.reset(marked_ms := position.cursor.marked_ms))
            sender.book.check_own(sender.source_of(self.receiver), marked_ms, sender.now_ms)
            self.last_table = sender.book.table
        return self.is_open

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
        if message in receiver.disk.copies or (copy and self.to_partner and not copy.whole):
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
            reader = MarkReader(receiver.name, self.to_partner, self.gets)
            mark = mark_for(reader, self.owed, sender.tables)
            named = [x for row in mark.rows.values() for x in row.held]
            named += [x.topics for spans in mark.losses.values() for x in spans]
            assert all(map(self.gets, named)), "isolation: a partner has learnt a private topic"
            receiver.book.take(*self.names, mark, receiver.now_ms)
            self.owed.moved(receiver.book.position(*self.names), sender.now_ms)
