"""Random histories of three firms that make the changes which the manual describes.

Safety: no period is complete without a message whose topic was shared with the asker when it was
acknowledged. What a new relay or member acknowledges before the others know it is excepted, and so
is a retired relay's new store if it is removed while others still take it for retired. So is what
was dated ahead on the old disk of a firm's only relay, if that starts without the prescribed wait.
Precision: after planned work alone every period is complete, and was never anything but complete
again once it had been. In other histories the work meets outages and skips steps, and only safety
and progress must hold.
"""

from luxrelay.node.core.resolved.answer import PeriodQuery, crosses_elsewhere
from luxrelay.node.core.resolved.values import ANY, TopicCover
from luxrelay.node.store.routes import AcceptedBy

from .network import ADDED, BY_ID, NARROW, ORDERS, PRIVATE, QUOTES, SCANS, WIDE, Disk
from .world import TTL_MS, World

PERIOD_MS = 20_000
CHANGES = [
    "add_relay",
    "remove_relay",
    "replace_disk",
    "add_topic",
    "add_member",
    "add_absent_member",
    "remove_member",
    "change_own_share",
    "change_roster_share",
    "change_limit",
]
OUTAGES = ["cut", "isolate", "heal", "stop", "restart", "overflow"]
ASKED = [ORDERS, QUOTES, SCANS, PRIVATE, TopicCover(pattern="/f/**"), ANY]


class ChangeHistory(World):
    def __init__(self, seed):
        super().__init__(seed)
        rng, self.is_planned = self.rng, seed % 2 == 0
        self.topics, self.chores, self.complete = [*BY_ID.values()], [], set()
        self.sign(share=rng.choice([NARROW, WIDE, WIDE]))
        for firm, size in ("shipper", rng.choice([2, 3])), ("north", rng.choice([1, 2])):
            self.found(firm, size)

    def found(self, firm, size):
        share = self.rng.choice([NARROW, WIDE, WIDE])
        relays = [self.configured(firm, share) for _ in range(size)]
        self.list_relays(firm, [each.id for each in relays])
        return relays

    def configured(self, firm, share, carried=None):
        relay = self.new_relay(f"{firm}-{next(self.numbers)}", firm)
        relay.share = share
        relay.carried = carried or [*(TopicCover(pattern=x) for x in WIDE), PRIVATE]
        return relay

    def run(self):
        self.begin()
        self.began_ms = self.now_ms
        for change, firm in self.changes():
            self.story.append((self.now_ms, change, firm))
            getattr(self, change)(firm)
            self.wait()
            if self.rng.random() < 0.5:  # otherwise the steward acts only after the next change
                self.finish_chores()
        ended_ms = self.now_ms + 60_000
        for relay in self.relays:
            self.heal(relay)
        self.calm(5, 1000), self.calm(8, 20_000), self.calm(3, 1000)
        self.check_end(ended_ms)
        self.check_answers()

    def begin(self):
        for relay in self.relays:
            relay.start()
        self.calm(6, 1000), self.calm(3, 15_000)

    def changes(self):
        for change in self.rng.choices(CHANGES, k=3):
            yield change, self.rng.choice(self.firms())

    def step_ms(self):
        return self.rng.choice([1000, 1000, 15_000])

    def firms(self):
        return sorted({each.firm for each in self.relays})

    def cluster(self, firm):
        return [each for each in self.relays if each.firm == firm]

    # The operator's and the steward's steps.

    def wait(self, rounds=3):
        """Let some seconds pass, as between two steps."""
        for _ in range(rounds):
            if not self.is_planned and self.rng.random() < 0.3:
                fault, relay = self.rng.choice(OUTAGES), self.rng.choice(self.relays)
                self.story.append((self.now_ms, fault, relay))
                getattr(self, fault)(relay)
            self.round(self.step_ms(), 1 if self.is_planned else 0.7)

    def wait_until(self, condition):
        for _ in range(40 if self.is_planned else 6):
            if condition():
                return
            self.wait(1)
        assert not self.is_planned, "progress: a step does not end"

    def restart_each(self, relays):
        for relay in relays:
            relay.stop()
            self.wait(self.rng.randrange(2))
            self.restart(relay)
            self.wait()

    def pass_roster_on(self):
        running = [each for each in self.relays if each.up and not each.is_new]
        for relay in self.rng.sample(running, min(1, len(running))):
            relay.take_roster(self.roster)
        self.wait_until(lambda: all(each.roster is self.roster for each in running))

    def finish_chores(self):
        while self.chores:
            self.chores.pop(0)()
            self.pass_roster_on()
            self.wait()

    def welcome(self, relays):
        """End the exception for newcomers, once every other relay waits for them."""

        def is_known():
            return all(
                other.up and other.book.table.rows.get(other.source_of(each))
                for each in relays
                for other in self.relays
                if other is not each
            )

        self.wait_until(is_known)
        self.wait()
        for relay in relays:
            relay.is_new = not (self.is_planned and is_known())

    def retire(self, *relays):
        if self.is_planned or self.rng.random() < 0.7:
            for relay in relays:
                relay.disk.is_retired = True
                if relay.up and relay.exchange.is_only_listed():  # as the command asks
                    self.finish_chores()
                self.wait_until(lambda x=relay: x.up and self.has_drained(x))

    def has_drained(self, relay):
        # The command also waits until the peers have fetched the large payloads.
        lacking = (x for each in self.cluster(relay.firm) for x in each.lacking)
        is_confirmed = relay.exchange.unconfirmed() == [] and not relay.exchange.is_only_listed()
        return is_confirmed and all(x.relay != relay.label for x in lacking)

    def drop_relay(self, relay):
        """Except the messages of a new store that leaves before a peer has heard of it."""
        began_ms = relay.disk.table.since_ms if relay.disk.table else 0
        tables = ((x.disk.table, x.source_of(relay)) for x in self.relays if x.disk.table)
        if any(x.is_retired(y) and x.pauses[y].since_ms < began_ms for x, y in tables):
            own = (x for x, copy in relay.disk.copies.items() if copy.by is AcceptedBy.SELF)
            self.acknowledged |= dict.fromkeys(own, ())
        super().drop_relay(relay)

    def without_traffic(self, topic, change, *, is_brief=False):
        """Make a change while nobody publishes to a topic; a brief pause is a roster's drain."""
        if topic and (self.is_planned or self.rng.random() < 0.3):
            self.topics = [each for each in self.topics if each != topic]
            self.calm(0 if is_brief else 3, 20_000), self.calm(5 if is_brief else 4, 1000)
        change()
        self.wait()
        self.topics = [*BY_ID.values()]

    # The changes.

    def add_relay(self, firm):
        others = self.cluster(firm)
        new = self.configured(firm, others[0].share, others[0].carried)
        new.is_new = True
        new.start()
        self.wait()
        self.restart_each(others)
        self.welcome([new])
        self.chores.append(lambda: self.list_cluster(firm))

    def list_cluster(self, firm):
        if firm in self.roster.members:
            self.list_relays(firm, [each.id for each in self.cluster(firm)])

    def replaceable(self, firm):
        """Return a relay without which the firm still has one in the roster, if there is any."""
        listed = self.roster.members[firm] & {each.id for each in self.cluster(firm)}
        return self.rng.choice([x for x in self.cluster(firm) if listed - {x.id}] or [None])

    def remove_relay(self, firm):
        if len(self.cluster(firm)) > 2 and (relay := self.replaceable(firm)):  # as the command asks
            self.retire(relay)
            self.drop_relay(relay)
            self.wait()
            self.restart_each(self.cluster(firm))
            self.chores.append(lambda: self.list_cluster(firm))

    def replace_disk(self, firm):
        relay = self.rng.choice(self.cluster(firm))
        # Only a peer that has one of its marks can tell a relay of its loss.
        if self.is_planned or not self.was_reset:
            self.was_reset = True
            self.retire(relay)
            relay.stop()
            old, relay.disk, self.now_ms = relay.disk, Disk(), self.now_ms + 10
            self.wait(self.rng.randrange(4))
            if len(self.cluster(firm)) == 1:  # nobody refills the messages that are dated ahead
                self.calm(2, 20_000)
                if table := relay.disk.table:  # the end of an outage has started it early
                    for each in (x for x in old.had if x.timestamp >= table.since_ms):
                        self.acknowledged[each] = [x for x in self.acknowledged[each] if x != relay]
            self.restart(relay)
            self.wait()

    def add_topic(self, firm):
        wider = self.rng.choice([[ANY], [ADDED, *self.cluster(firm)[0].carried]])
        for relay in self.cluster(firm):
            relay.carried = wider
        self.restart_each(self.cluster(firm))

    def add_member(self, _):
        if "south" not in self.roster.members:
            relays = self.found("south", 1)
            for relay in relays:
                relay.is_new, relay.roster = True, self.roster
            self.pass_roster_on()
            self.wait(self.rng.randrange(6))
            for relay in relays:
                self.restart(relay)
            self.welcome(relays)

    def add_absent_member(self, _):
        name = f"absent-{next(self.numbers)}"
        self.list_relays(name, [self.configured(name, NARROW).id])
        self.drop_relay(self.relays[-1])
        self.pass_roster_on()
        self.wait(self.rng.randrange(8))
        self.list_relays(name, [])
        self.pass_roster_on()

    def remove_member(self, firm):
        if firm != "shipper" and len(self.firms()) > 2:
            self.retire(*self.cluster(firm))
            self.wait()
            for relay in self.cluster(firm):
                self.drop_relay(relay)
            self.list_relays(firm, [])
            self.pass_roster_on()

    def change_own_share(self, firm):
        share = WIDE if self.cluster(firm)[0].share == NARROW else NARROW

        def change():
            for relay in self.cluster(firm):
                relay.share = share
            self.restart_each(self.cluster(firm))

        self.without_traffic(SCANS if share == NARROW else None, change)

    def change_roster_share(self, _):
        self.sign(share=(share := WIDE if self.roster.share == NARROW else NARROW))
        self.restrict(SCANS if share == NARROW else None)

    def change_limit(self, firm):
        to = frozenset({"shipper", firm})
        limits = {} if self.roster.limits.get(QUOTES.name) == to else {QUOTES.name: to}
        self.sign(limits=limits)
        self.restrict(QUOTES if limits else None)

    def restrict(self, topic):
        self.without_traffic(topic, self.pass_roster_on, is_brief=self.rng.random() < 0.7)

    # Properties.

    def state(self, relay, topic, since_ms):
        question = PeriodQuery({topic: TTL_MS}, since_ms, since_ms + PERIOD_MS)
        if crosses_elsewhere(relay.book.table, question):
            return "unknown", "another relay shares it"
        found = self.ask(relay, topic, since_ms, since_ms + PERIOD_MS)
        return found.state, found

    def answer(self, relay):
        for age in self.rng.randrange(2, 5), self.rng.randrange(2, 12):
            since_ms = (self.now_ms // PERIOD_MS - age) * PERIOD_MS
            topic = self.rng.choice(ASKED)
            state, found = self.state(relay, topic, since_ms)
            key = relay, relay.book.table.since_ms, topic, since_ms
            if state == "complete":
                self.complete.add(key)
                self.answers.append((relay, relay.disk, topic, since_ms))
            elif self.is_planned:
                assert key not in self.complete, f"stability: {relay} now says {found}"
                assert state != "lost", f"precision: {relay} says {found}"

    def check_end(self, ended_ms):
        is_current = all(each.roster is self.roster for each in self.relays)
        for relay in self.relays:
            first_ms = max(self.began_ms, relay.book.table.since_ms)
            for since_ms in range(first_ms, ended_ms, PERIOD_MS):
                state, found = self.state(relay, ANY, since_ms)
                assert state == "complete" or not self.is_planned, f"precision: {relay} {found}"
                assert state != "open" or not is_current, f"progress: {relay} says {found}"
                if state == "complete":
                    self.answers.append((relay, relay.disk, ANY, since_ms))

    def check_answers(self):
        for number, (relay, disk, topic, since_ms) in enumerate(self.answers):
            for each, readers in self.acknowledged.items():
                if since_ms <= each.timestamp < since_ms + PERIOD_MS and relay in readers:
                    is_asked = topic.overlaps(BY_ID[each.parent])
                    has = disk.had.get(each, number + 1) <= number
                    assert has or not is_asked, (
                        f"safety: {relay} lacks {each} of {BY_ID[each.parent].name}"
                    )


class EarlyChangeHistory(ChangeHistory):
    """The changes follow each other closely, and begin before a mark can have moved any row."""

    def begin(self):
        for relay in self.rng.sample(self.relays, len(self.relays)):
            relay.start()
            self.now_ms += self.rng.randrange(1000)
        self.calm(4, 1000)

    def step_ms(self):
        return 1000 if self.now_ms < self.began_ms + 40_000 else super().step_ms()
