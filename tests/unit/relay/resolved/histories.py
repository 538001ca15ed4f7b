"""Random histories of a cluster, a partner and a liar, and four properties of their answers.

Safety: every honest message that is dated before an answer's time, even one that is acknowledged
afterwards, was whole at that relay by then, or lies in the answer's losses.
Precision: without a deletion, a refusal for good, a wipe or a removal, no answer has a loss.
Progress: once the faults have ended, the time is within 40 s of the clock. While one relay stays
down, it or its firm is the holder, until its silence outlasts the time to live.
Isolation: beside a liar, all this holds for private topics and for the honest members.
"""

from __future__ import annotations

import argparse
import random
from concurrent.futures import ProcessPoolExecutor
from itertools import count, permutations

from luxrelay._relay.resolved.answer import PeriodQuery, resolve
from luxrelay._relay.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    SourceRow,
)
from luxrelay.bus.constants import LIVE_TOLERANCE_MS

from .network import LIAR, ORDERS, PRIVATE, QUOTES, TOPICS, Disk, Link, Message, Relay

TRAIL_MS_MAX, TTL_MS, HONEST = 40_000, 3_600_000, ("shipper", "carrier")
DELAYS = ["cut", "cut", "isolate", "heal", "stop", "restart", "refuse", "overflow"]
LOSSES = ["delete", "delete", "decline", "wipe", "restore", "remove"]


class History:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.now_ms, self.numbers = 1_800_000_000_000, count()
        self.has_liar, self.is_lossy = seed % 4 < 2, seed % 3 > 0
        # A few kinds at a time, or a wide loss of one would hide the mistakes about another.
        self.faults = DELAYS + 3 * rng.sample(LOSSES, rng.choice([1, 1, 3])) * self.is_lossy
        self.relays = [Relay(self, "c", "carrier"), Relay(self, "s1", "shipper")]
        for name in ("s2", "s3")[: rng.choice([1, 2])]:
            self.relays.append(Relay(self, name, "shipper", listed=rng.random() < 0.6))
        self.links = [Link(*x) for x in permutations(self.relays, 2) if Relay.is_linked(*x)]
        self.acknowledged, self.answers, self.backups, self.was_reset = [], [], {}, False
        self.story, self.was_copied = [], False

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
                self.story.append((self.now_ms, fault, relay.name))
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

    def calm(self, rounds, step_ms):
        for _ in range(rounds):
            self.round(step_ms, 1)

    def round(self, step_ms, share):
        self.now_ms += step_ms
        rng, running = self.rng, [each for each in self.relays if each.up]
        links = [each for each in rng.sample(self.links, len(self.links)) if each.connect()]
        for link in links:
            link.work(share)
        for relay in running:
            if rng.random() < 0.5:
                self.publish(relay)
            if self.has_liar and relay.listed:
                self.lie(relay)
            if rng.random() < share + 0.5:
                relay.commit()
            if rng.random() < share:
                relay.fetch()
            if relay.tick():
                topic = rng.choice(TOPICS)
                self.answers.append((relay, relay.disk, topic, self.ask(relay, topic)))
        for link in links:
            link.mark()

    def publish(self, relay):
        ahead_ms = self.rng.choice([-1, -1, 0, 0, 1]) * LIVE_TOLERANCE_MS
        place = next(self.numbers), self.rng.choice(TOPICS).id, relay.now_ms + ahead_ms
        relay.validated.append(Message(*place, relay.firm, relay.name, self.rng.random() < 0.3))

    def ask(self, relay, topic, since_ms=0, until_ms=2**62, ttl_ms=TTL_MS):
        question = PeriodQuery(
            {topic: ttl_ms},
            since_ms,
            until_ms,
            None if topic == PRIVATE else {*HONEST} - {relay.firm},
        )
        return resolve(relay.book.table, question)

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

    def remove(self, relay):
        if relay.name == "s3":
            relay.stop(), self.relays.remove(relay)
            self.links = [x for x in self.links if relay not in (x.sender, x.receiver)]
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
        if relay.name == "s1":
            relay.store(junk := Message(next(self.numbers), QUOTES.id, 1, LIAR, LIAR), LIAR)
            # The other firm's policy or retention may differ.
            rng.choice([set(), self.relays[0].refusing, self.relays[0].declining]).add(junk)

    # Properties.

    def check_progress(self):
        self.calm(6, 20_000)
        self.calm(8, 1000)
        for relay in self.relays:
            for topic in TOPICS:
                trail_ms = relay.now_ms - self.ask(relay, topic).resolved_ms
                assert trail_ms <= TRAIL_MS_MAX, f"progress: {relay.name} trails by {trail_ms} ms"
        (dead := self.rng.choice([x for x in self.relays if x.name != "s1"])).stop()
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
            assert found.resolved_ms is not None, f"isolation: {relay.name} says {found}"
            assert self.is_lossy or not found.losses, f"precision: {relay.name} says {found}"
            for each in self.acknowledged:
                if (
                    each.parent == topic.id
                    and found.known_since_ms <= each.timestamp < found.resolved_ms
                    and disk.had.get(each, number + 1) > number
                    and (topic != PRIVATE or each.firm == relay.firm)
                    # A lone relay hears of its loss from partners, who cannot touch private topics.
                    and not (topic == PRIVATE and relay.name == "c" and is_unnoticed)
                ):
                    lost = any(x.since_ms <= each.timestamp < x.until_ms for x in found.losses)
                    assert lost, f"safety: {relay.name} lacks {each}, and says {found}"


def failure(seed):
    """Return what is wrong with one history; empty for nothing."""
    history = History(seed)
    try:
        history.run()
    except AssertionError as error:
        return f"seed {seed}: {error}\n  after {history.story}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=0, help="of the first history")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        failures = list(filter(None, pool.map(failure, seeds, chunksize=20)))
    print(*failures[:10], f"{len(failures)} of {len(seeds)} histories failed", sep="\n")
    return bool(failures)


if __name__ == "__main__":
    raise SystemExit(main())
