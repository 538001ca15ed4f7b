"""Random histories of a cluster, a partner and a liar, and four properties of their answers.

Safety: every honest message that is dated before an answer's time, even one that is acknowledged
afterwards, was whole at that relay by then, or lies in the answer's losses.
Precision: without a deletion, a refusal for good, a wipe or a removal, no answer has a loss.
Progress: once the faults have ended, the time is within 40 s of the clock. While one relay stays
down, it or its firm is the holder, until its silence outlasts the time to live.
Isolation: beside a liar, all this holds for private topics and for the honest members.
"""

from dataclasses import replace

from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    SourceRow,
)

from .network import LIAR, LIAR_ID, ORDERS, PRIVATE, QUOTES, TOPICS, Message
from .world import World

TRAIL_MS_MAX, HONEST = 40_000, {"shipper", "carrier"}
DELAYS = ["cut", "cut", "isolate", "heal", "stop", "restart", "refuse", "overflow"]
LOSSES = ["delete", "delete", "decline", "wipe", "restore", "remove"]


class FaultHistory(World):
    def __init__(self, seed):
        super().__init__(seed)
        rng, self.has_liar, self.is_lossy = self.rng, seed % 4 < 2, seed % 3 > 0
        # A few kinds at a time, or a wide loss of one would hide the mistakes about another.
        self.faults = DELAYS + 3 * rng.sample(LOSSES, rng.choice([1, 1, 3])) * self.is_lossy
        self.list_relays("carrier", [self.new_relay("c", "carrier").id])
        first, *more = (
            self.new_relay(x, "shipper") for x in ("s1", "s2", "s3")[: rng.choice([2, 3])]
        )
        self.list_relays("shipper", [first.id, *(x.id for x in more if rng.random() < 0.6)])
        self.list_relays(LIAR, [LIAR_ID] * self.has_liar)
        self.links = [
            each
            for each in self.links
            if not each.to_partner or self.is_listed(each.sender, each.receiver)
        ]

    def is_listed(self, *relays):
        return all(each.id in self.roster.members[each.firm] for each in relays)

    def run(self):
        for relay in self.relays:
            relay.start()
            self.now_ms += self.rng.randrange(5000)
        self.calm(2, 10_000)
        self.backups = {each: each.disk.copy() for each in self.relays}
        self.calm(2, 10_000)
        # While one link stays cut, its rows and messages must take a detour.
        broken = self.rng.sample(self.links, self.rng.randrange(3))
        for _ in range(20):
            for fault in self.rng.choices(self.faults, k=self.rng.randrange(3)):
                self.now_ms += 10
                relay = self.rng.choice(self.relays)
                self.story.append((self.now_ms, fault, relay))
                getattr(self, fault)(relay)
            for relay in self.relays:  # a link's losses are in memory alone
                if relay.up and relay.has_lost and self.rng.random() < 0.4:
                    self.restart(relay)
            for link in broken:
                link.is_cut = True
            self.round(self.rng.choice([1000, 5000, 20_000]), self.rng.choice([0.2, 0.6, 0.9]))
        for relay in self.relays:
            self.heal(relay)
        self.check_progress()
        self.check_answers()

    def visit(self, relay):
        if self.has_liar and self.is_listed(relay):
            self.lie(relay)

    def answer(self, relay):
        topic = self.rng.choice(TOPICS)
        self.answers.append((relay, relay.disk, topic, self.ask(relay, topic)))
        # A period after a refused message may close before the resolved time has reached it.
        for row in relay.book.table.rows.values():
            for topic, (*_, (since_ms, until_ms)) in row.passed.items():
                if (found := self.ask(relay, topic, since_ms, until_ms)).complete:
                    found = replace(found, known_since_ms=since_ms, resolved_ms=until_ms)
                    self.answers.append((relay, relay.disk, topic, found))

    def ask(self, relay, topic, *period, **more):
        members = None if topic == PRIVATE else HONEST - {relay.firm}
        return super().ask(relay, topic, *period, members=members, **more)

    def remove(self, relay):
        if relay.label == "s3":
            self.drop_relay(relay)
            for each in self.relays:
                if each.firm == relay.firm:
                    self.restart(each)

    def lie(self, relay):
        """State any row and loss for any source, and send a backdated message."""
        rng, source = self.rng, self.rng.choice(sorted(relay.book.table.rows))
        time_ms = relay.now_ms + rng.randrange(-100_000, 100_000)
        span = LostSpan(rng.choice([ANY, PRIVATE]), rng.choice(list(LossReason)), 0, time_ms)
        row = SourceRow(time_ms, unknown=rng.random() < 0.2)
        mark = Mark(MarkCursor(time_ms, time_ms), {source: row}, {source: (span,)}, time_ms)
        relay.book.take(MarkSource(LIAR, True), LIAR, mark, relay.now_ms)
        if relay.label == "s1":
            relay.store(junk := Message(next(self.numbers), QUOTES.id, 1, LIAR, LIAR), LIAR)
            # The other firm's policy or retention may differ.
            rng.choice([set(), self.relays[0].refusing, self.relays[0].declining]).add(junk)

    # Properties.

    def trails_ms(self):
        return {x: x.now_ms - min(self.ask(x, y).resolved_ms for y in TOPICS) for x in self.relays}

    def check_progress(self):
        self.calm(6, 20_000)
        self.calm(8, 1000)
        # Two relays that have each missed messages of the other take turns in moving a partner's
        # row, a round for each loss. Only then does the 45 s wait before a common loss begin.
        is_deferred = any(x.owed is not None and x.owed._deferral for x in self.links)
        if is_deferred and max(self.trails_ms().values()) > TRAIL_MS_MAX:
            self.calm(3, 20_000), self.calm(8, 1000)
        for relay, trail_ms in self.trails_ms().items():
            assert trail_ms <= TRAIL_MS_MAX, f"progress: {relay} trails by {trail_ms} ms"
        (dead := self.rng.choice([x for x in self.relays if x.label != "s1"])).stop()
        since_ms = self.now_ms + 2000
        self.calm(4, 60_000)
        for relay in (each for each in self.relays if each.up):
            holder, period = relay.source_of(dead).name, (since_ms, since_ms + 1)
            found = self.ask(relay, ORDERS, *period)
            assert holder in {each.source for each in found.holders}, f"progress: {found}"
            # Its last payloads may be missing, and nobody can tell who has acknowledged those.
            assert len(found.holders) == 1 or any(x.lacking for x in self.relays), found
            found = self.ask(relay, ORDERS, *period, ttl_ms=60_000)
            silent = {each.source for each in found.losses if each.reason == "silent"}
            assert (found.state, holder in silent) == ("lost", True), f"progress: {found}"

    def check_answers(self):
        is_unnoticed = self.was_reset and not self.was_copied
        for number, (relay, disk, topic, found) in enumerate(self.answers):
            assert found.resolved_ms is not None, f"isolation: {relay} says {found}"
            assert self.is_lossy or not found.losses, f"precision: {relay} says {found}"
            for each in self.acknowledged:
                if (
                    each.parent == topic.id
                    and found.known_since_ms <= each.timestamp < found.resolved_ms
                    and disk.had.get(each, number + 1) > number
                    and (topic != PRIVATE or each.firm == relay.firm)
                    # A lone relay hears of its loss from partners, who cannot touch private topics.
                    and not (topic == PRIVATE and relay.label == "c" and is_unnoticed)
                ):
                    lost = any(x.since_ms <= each.timestamp < x.until_ms for x in found.losses)
                    assert lost, f"safety: {relay} lacks {each}, and says {found}"
