"""`World`: some firms in virtual time, the faults that can hit them, and the check of safety."""

import random
from itertools import count

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.resolved.answer import PeriodQuery, resolve

from .network import NARROW, TOPICS, Disk, Link, Message, Relay, Roster

TTL_MS = 3_600_000


class World:
    def __init__(self, seed):
        self.rng, self.now_ms, self.numbers = random.Random(seed), 1_800_000_000_000, count()
        self.relays, self.links, self.topics = [], [], TOPICS
        self.roster = Roster(0, {}, NARROW, {})
        self.acknowledged = {}
        """Each message, with the relays that it was shared with at that moment."""
        self.answers, self.story, self.backups = [], [], {}
        self.was_reset = self.was_copied = False

    def new_relay(self, label, firm):
        """Write its configuration, and name it in those of its cluster."""
        relay = Relay(self, label, firm)
        for other in self.relays:
            self.links += Link(relay, other), Link(other, relay)
            if other.firm == firm:
                relay.peers.add(other.id), other.peers.add(relay.id)
        self.relays.append(relay)
        return relay

    def drop_relay(self, relay):
        relay.stop(), self.relays.remove(relay)
        self.links = [x for x in self.links if relay not in (x.sender, x.receiver)]
        for other in self.relays:
            other.peers.discard(relay.id)

    def sign(self, **changes):
        self.roster = self.roster._replace(version=self.roster.version + 1, **changes)

    def list_relays(self, firm, ids):
        """Sign a version with these relays of a firm; none removes the member."""
        members = self.roster.members | {firm: set(ids)}
        self.sign(members={name: each for name, each in members.items() if each})

    def calm(self, rounds, step_ms):
        for _ in range(rounds):
            self.round(step_ms, 1)

    def round(self, step_ms, share):
        self.now_ms += step_ms
        rng, running = self.rng, [each for each in self.relays if each.up]
        for link in (links := rng.sample(self.links, len(self.links))):
            link.spread_roster()
        for link in (links := [each for each in links if each.connect()]):
            link.work(share)
        for relay in running:
            if rng.random() < 0.5:
                self.publish(relay)
            self.visit(relay)
            if rng.random() < share + 0.5:
                relay.commit()
            if rng.random() < share:
                relay.fetch()
            if relay.tick():
                self.answer(relay)
        for link in links:
            link.mark()

    def visit(self, relay):
        """Do something more at a running relay."""

    def answer(self, relay):
        """Ask a relay that has a new table."""
        raise NotImplementedError

    def publish(self, relay):
        ahead_ms = self.rng.choice([-1, -1, 0, 0, 1]) * LIVE_TOLERANCE_MS
        if (topic := self.rng.choice(self.topics)) in relay.topics and not relay.disk.is_retired:
            place = next(self.numbers), topic.id, relay.now_ms + ahead_ms
            relay.validated.append(
                Message(*place, relay.firm, relay.label, self.rng.random() < 0.3)
            )

    def ask(self, relay, topic, since_ms=0, until_ms=2**62, *, members=None, ttl_ms=TTL_MS):
        return resolve(relay.book.table, PeriodQuery({topic: ttl_ms}, since_ms, until_ms, members))

    # Faults.

    def cut(self, relay):
        self.rng.choice([each for each in self.links if each.sender is relay]).is_cut = True

    def isolate(self, relay, *, is_cut=True):
        for link in self.links:
            if relay in (link.sender, link.receiver):
                link.is_cut = is_cut

    def heal(self, relay):
        self.isolate(relay, is_cut=False)
        relay.refusing -= {each.id for each in TOPICS}
        relay.declining -= {each.id for each in TOPICS}
        if not relay.up:
            relay.start()

    def stop(self, relay):
        relay.stop()

    def restart(self, relay):
        relay.stop(), relay.start()

    def refuse(self, relay):
        relay.refusing.add(self.rng.choice(TOPICS).id)

    def decline(self, relay):
        relay.declining ^= {self.rng.choice(TOPICS).id}

    def overflow(self, relay):
        for link in self.links:
            if link.sender is relay and link.owed is not None:
                link.overflow()

    def delete(self, relay):
        for message in [each for each in [*relay.disk.copies][-8:] if self.rng.random() < 0.5]:
            for each in self.relays if self.rng.random() < 0.5 else [relay]:
                if message in each.disk.copies:
                    each.delete(message)
        if self.rng.random() < 0.3:
            self.restart(relay)

    def wipe(self, relay, disk=None):
        # Only a peer that has one of its later marks can tell a relay of its loss.
        if not self.was_reset:
            self.was_reset, relay.disk = True, disk or Disk()
            self.restart(relay)

    def restore(self, relay):
        if not self.was_reset:  # from a copy of the files, or from a snapshot of the disk
            self.was_copied = self.backups[relay].is_copy = self.now_ms % 2 == 0
        self.wipe(relay, self.backups[relay])
