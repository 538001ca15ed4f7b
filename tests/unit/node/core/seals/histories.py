"""Random histories of two firms, checked against the properties of seals.

Two relays of one firm and one of a partner store what senders publish, in any order and with
restarts, expiry, repeats and changes of what they share. A faulty history adds a sender that signs
twice, losses, erasure, wipes and lost records. A strained one has days with very many runs, a
sender that begins again at 1, a queue that deletes jobs and passes over those still under way, and
messages that are deleted before another with their sequence arrives. The first firm then exports
random periods, and signs changed ones with all its keys.
"""

import argparse
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random

from tests.support.sealed_exports import run

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.bus.seals.erased import DatedErasure
from luxrelay.bus.seals.seal import Seal, SealPeriod, read_seal

from . import world
from .world import (
    HOUR_MS,
    MIDNIGHT_MS,
    PRIVATE,
    SHARED,
    Archived,
    Holdings,
    seals_of,
    sent,
    verdict_of,
)

TWICE, RETRYING, SECRET, FORGER, PARTNERS = 5, 6, 7, 8, 9
"""Senders beside the ordinary 1 to 4."""
RETRY = MessageEnvelope(retry=True, groups=("workers",))


class SealHistory:
    def __init__(self, seed, folder, stack):
        self.rng, self.is_faulty = Random(seed), seed % 2 == 1
        self.began_ms = self.now_ms = MIDNIGHT_MS - self.rng.randrange(3 * HOUR_MS)
        ttl_ms = self.rng.choice((120_000, HOUR_MS, 72 * HOUR_MS))
        self.is_strained, limits = 4 <= seed % 10 <= 8, {"cold_store_ttl_ms": ttl_ms}
        if self.is_strained:
            queues = frozenset([topic_namespace(SHARED)] * self.rng.randrange(2))
            limits |= {"is_crowded": self.rng.random() < 0.7, "queues": queues}
            limits |= {"forgets_jobs": seed % 4 < 2}
        self.relays = [
            stack.enter_context(world.opened(folder, each, self, **limits)) for each in range(3)
        ]
        self.erased = set()
        """What the first relay has erased, or will erase when it arrives."""
        self.orders = []
        """Those of the first relay, which its archive has too."""
        self.first, self.second, self.partner = self.relays
        self.signers = (self.first, ""), (self.second, ""), (self.partner, "partner")
        self.first.cluster = self.second.cluster = self.first.id, self.second.id
        self.crossed, self.partners_retries = set(), []
        self.private = []
        """The dates of the messages that may have been accepted while the topic was not shared."""
        self.is_shared = True
        self.published, self.seqs, self.last_ms = [], {}, {}
        self.ttl_ms, self.has_doubts = ttl_ms, False
        self.earlier = []
        """Periods with the seals that were made before the end, and what the signers had."""

    # What happens.

    def publish(self, sender=None):
        rng = self.rng
        sender = sender or rng.choice((1, 2, 3, 4, RETRYING, SECRET, *[TWICE] * 2 * self.is_faulty))
        topic, at = PRIVATE if sender == SECRET else SHARED, rng.choice((self.first, self.second))
        # Sender 4 writes to the topic's own namespace, and each of the others has its lane.
        if self.now_ms - self.last_ms.get(sender, self.now_ms) > 2 * self.ttl_ms + 120_000:
            self.seqs[sender] *= rng.random() < 0.5  # its lane is forgotten, and begins again
        if sender == TWICE:
            self.seqs[sender] = max(0, self.seqs.get(sender, 0) - rng.randrange(4))
        batch, self.last_ms[sender] = [], self.now_ms
        for _ in range(rng.choice((1, 1, 3, 12))):
            self.seqs[sender] = seq = self.seqs.get(sender, 0) + 1
            blob = rng.randbytes(rng.choice((0, 8, 8, 8, 200)) or 8 * (sender == TWICE))
            blob = wrap(blob, RETRY) if sender == RETRYING and rng.random() < 0.5 else blob
            dated_ms = self.now_ms + rng.choice((0, 0, 0, rng.randint(-30_000, 30_000)))
            batch.append(sent(sender, seq, dated_ms, blob, topic, in_lane=sender != 4))
        self.accept(batch, at)

    def accept(self, batch, at):
        self.published += batch
        self.first.expected += batch
        self.second.expected += batch
        self.pass_on(batch if self.is_shared else [])
        at.offer(batch)

    def begin_again(self):
        """A sender twice begins at 1 in a forgotten lane, and its messages overtake each other."""
        for _ in range(2):
            self.settle()
            self.pass_time(2 * self.ttl_ms + 121_000)
            self.seqs[3] = 0
            self.publish(3)
            if self.is_faulty and self.rng.random() < 0.5:
                self.erase_unseen(self.rng.choice(self.first.expected or self.published))
            for relay in self.relays:
                relay.offer(self.rng.sample(relay.expected, len(relay.expected)))

    def erase_unseen(self, victim):
        """The first relay learns from the second that a hole is an erased message."""
        self.second.offer(self.second.expected)
        self.first.offer([each for each in self.first.expected if each != victim])
        for relay in self.second, self.first:
            self.erase_at(relay, victim)
        self.first.close_holes(self.second, victim.header.namespace_id)

    def delete_before_a_rival(self):
        """Two processes sign the same sequences, and relays delete the first ones too early."""
        rng, last = self.rng, self.seqs.get(TWICE, 0)
        self.seqs[TWICE], self.last_ms[TWICE] = last + 4, self.now_ms
        ones, others = (
            [
                sent(TWICE, last + x, self.now_ms + 10 * x + shift, rng.randbytes(8))
                for x in range(1, 5)
            ]
            for shift in (0, rng.randint(-25, 25))
        )
        self.accept(ones, self.first)
        self.settle()
        self.now_ms += 100
        for relay in rng.sample(self.relays, rng.randint(1, 3)):
            if relay.store.config.queues and rng.random() < 0.7:
                relay.finish_jobs()
            else:
                self.erase_many(relay, self.now_ms - rng.choice((0, 0, 75)))
        self.accept(rng.sample(others, rng.randint(1, 4)), self.second)

    def erase_many(self, relay, until_ms):
        sender = OrderScope.SENDER, world.sent(TWICE, 1, 0).header.sender_address
        order = Order(
            *self.rng.choice((sender, (OrderScope.TOPIC, topic_namespace(SHARED)))), until_ms
        )
        if relay is self.first:
            self.orders.append(order)
            self.erased.update(filter(relay.serves, self.covered([order])))
        relay.obey(order)

    def covered(self, orders):
        erasures = Erasures(orders)
        return [x for x in self.shared if erasures.covers(x.header, topic_namespace(SHARED))]

    def finish_jobs(self):
        self.rng.choice(self.relays).finish_jobs()

    def finish_elsewhere(self):
        relay = self.rng.choice(self.relays)
        relay.offer(relay.expected[-1:])
        for each in self.rng.sample(relay.expected, min(2, len(relay.expected))):
            relay.pass_finished(each)

    def pass_on(self, messages):
        new = [x for x in messages if x.topic == SHARED and not is_private_retry(x.blob)]
        self.partner.expected += (x for x in new if x not in self.crossed)
        self.crossed.update(new)

    def crosses(self, message):
        return message in self.crossed

    def retry_at_the_partner(self):
        retry = sent(PARTNERS, len(self.partners_retries) + 1, self.now_ms, wrap(b"", RETRY))
        self.partners_retries.append(retry)
        self.partner.offer([retry])

    def change_sharing(self, is_shared=None):
        """Most changes leave the topic as it is, and only begin another interval."""
        if is_shared is None:
            is_shared = self.is_shared != (self.rng.random() < 0.5)
        for relay in self.relays:
            relay.share(f"/other/{self.rng.randrange(9)}", *["/freight/**"] * is_shared)
        if self.is_shared and not is_shared:
            self.private.append(SealPeriod(self.now_ms - 30_000, 2**63))
        elif is_shared and not self.is_shared:
            self.private[-1] = self.private[-1]._replace(until_ms=self.now_ms)
            self.pass_on([x for x in self.published if x.header.timestamp >= self.now_ms])
        self.is_shared = is_shared

    def deliver(self):
        relay = self.rng.choice(self.relays)
        some = self.rng.sample(relay.expected, self.rng.randint(0, len(relay.expected)))
        if self.rng.random() < 0.6:
            some = relay.expected[: len(some)]
        if self.rng.random() < 0.2:
            relay.offer([each for each in some if each.blob], whole=False)
        else:
            relay.offer(some)

    def repeat(self):
        relay = self.rng.choice(self.relays)
        relay.offer([each for each in self.published[-20:] if each in relay.had])

    def settle(self):
        for relay in self.relays:
            relay.offer(relay.expected)

    def wait(self):
        if not self.is_faulty or self.rng.random() < 0.8:
            self.settle()
        self.pass_time(self.rng.choice((1, 500, 40_000, HOUR_MS // 3, 2 * HOUR_MS)))

    def pass_time(self, ms):
        self.now_ms += ms
        for relay in self.relays:
            relay.store.expire(self.now_ms)

    def restart(self):
        self.rng.choice(self.relays).restart()

    def accident(self):
        relay, self.has_doubts = self.rng.choice(self.relays), True
        relay.wipe() if self.rng.random() < 0.5 else relay.restart(without_records=True)

    def erase(self):
        for victim in self.rng.sample(self.published, min(1, len(self.published))):
            self.erase_at(self.rng.choice(self.relays), victim)

    def erase_one_of_two(self):
        slots = Counter(each.header.message_id for each in self.shared)
        twins = [each for each in self.shared[-30:] if slots[each.header.message_id] > 1]
        for victim in self.rng.sample(twins, min(1, len(twins))):
            for relay in self.relays[: self.rng.randint(1, 3)]:
                self.erase_at(relay, victim)

    def erase_at(self, relay, victim):
        content_id = victim.header.content_id
        is_stored = relay.serves(victim) or relay.store.keeps_loser(content_id, self.now_ms)
        if relay is self.first and (is_stored or victim in relay.expected):
            self.erased.add(victim)
        header = victim.header
        order = Order(OrderScope.MESSAGE, content_id, header.timestamp, slot=header.message_id)
        self.orders += [order] * (relay is self.first)
        relay.obey(order)

    def keep_seals(self):
        period = self.some_period()
        had = {relay: set(relay.had) for relay in self.relays}
        self.earlier.append((period, seals_of(period, *self.signers, is_exact=True), had))

    def some_period(self):
        times = [self.began_ms - 40_000, MIDNIGHT_MS, self.now_ms - 31_000]
        times += (each.header.timestamp + self.rng.randrange(2) for each in self.published[::7])
        since_ms, until_ms = sorted(self.rng.sample(times, 2))
        if self.rng.random() < 0.3:
            since_ms, until_ms = since_ms // HOUR_MS * HOUR_MS, until_ms // HOUR_MS * HOUR_MS
        return SealPeriod(since_ms, max(until_ms, since_ms + 1))

    def run(self):
        steps = {self.publish: 10, self.deliver: 8, self.wait: 4, self.repeat: 1, self.restart: 0.3}
        steps |= {self.keep_seals: 1.5}
        if self.rng.random() < 0.5:
            steps |= {self.change_sharing: 1.5}
        if self.rng.random() < 0.2:
            steps |= {self.retry_at_the_partner: 0.5}
        if self.is_faulty:
            steps |= {self.accident: 0.1, self.erase: 0.3}
        if self.is_strained:
            steps |= {self.finish_elsewhere: 2, self.erase_one_of_two: 2 * self.is_faulty}
            steps |= {self.finish_jobs: 0.5, self.delete_before_a_rival: 1.5 * self.is_faulty}
            steps |= {self.begin_again: 1.5 * (self.ttl_ms <= HOUR_MS)}
        for step in self.rng.choices([*steps], [*steps.values()], k=self.rng.randint(10, 70)):
            step()
        self.change_sharing(is_shared=True)
        self.settle()
        self.now_ms += 31_000
        self.check_recent()
        self.now_ms = max(self.now_ms, MIDNIGHT_MS) + 120_000
        for period, notes, had in self.earlier:
            self.check_sound(period, notes, had)
            self.check_whole(period, kept=notes)
            self.check_signing_again(period, notes)
        for period in SealPeriod(self.began_ms - 40_000, self.now_ms - 40_000), self.some_period():
            notes = seals_of(period, *self.signers)
            self.check_sound(period, notes, {relay: relay.had for relay in self.relays})
            if self.check_whole(period):
                self.check_tampering(period, notes)
                self.check_liar(period, notes)
            self.check_erased(period, notes)
            self.check_archived(period, notes)
            self.check_private(period)

    # The properties.

    @property
    def shared(self):
        return [each for each in self.published if each.topic == SHARED]

    @property
    def firms(self):
        return [self.first, self.second], [self.partner]

    def within(self, period, messages):
        return [x for x in messages if period.meets(x.header.timestamp, x.header.timestamp)]

    def is_private(self, since_ms, until_ms):
        """Return whether the topic was not shared at some time of a period."""
        return any(each.meets(since_ms, until_ms - 1) for each in self.private)

    def check_sound(self, period, notes, had):
        """Exit code 0 implies all that a required signer had, and that it expected no more."""
        inside = self.within(period, [*self.shared, *self.partners_retries])
        rest = [x for x in self.shared if not self.within(period, [x])]
        for relay in self.relays:
            theirs = [x for x in inside if x in had[relay]]
            due = [x for x in inside if self.crosses(x)]
            some = [x for x in theirs if self.rng.random() < 0.95]
            for held in theirs, some, list(filter(self.crosses, theirs)):
                verdict = verdict_of(period, Holdings(notes, [*held, *rest]), [[relay]])
                if verdict.state == "verified":
                    assert set(held) >= set(theirs), "an export lacks what its signer had"
                    assert set(held) >= set(due), "a signer still expected a message"

    def check_whole(self, period, kept=None):
        """A whole export verifies, also against earlier seals that their own check has passed."""
        notes = seals_of(period, *self.signers)
        if kept and self.has_doubts:  # an archive also has the seals from before a wipe
            notes = {day: [*kept[day], *each] for day, each in notes.items()}
        holdings = Holdings(notes, self.shared)
        verdict = verdict_of(period, holdings, self.firms, kept)
        has_lost = self.has_doubts or any(x.losses or x.has_erased_unlisted for x in self.relays)
        assert not verdict.faults, verdict.faults
        assert not verdict.unsealed
        if kept and world.verdict_of_seals(period, kept, self.firms[:1]).state != "verified":
            return False
        if not has_lost:
            own = verdict_of(period, holdings, self.firms[:1], kept)
            assert own.state == "verified", own
            assert own.messages == len(set(self.within(period, self.shared)))
            assert verdict.state in self.states_with_the_partner(period), verdict
        else:
            assert self.is_faulty, verdict
        return verdict.state == "verified"

    def check_erased(self, period, notes):
        """An export without what its relay has erased is neither a forgery nor verified."""
        if self.erased and not self.has_doubts:  # a wipe takes the record of erasures too
            held = [each for each in self.shared if each not in self.erased]
            holdings = Holdings(notes, held, self.first.erased(period))
            verdict = verdict_of(period, holdings, self.firms)
            assert not verdict.faults, verdict.faults
            assert verdict.state != "verified" or not self.within(
                period, self.erased & {*self.shared}
            )
            self.check_lost(period, holdings)

    def check_archived(self, period, notes):
        """Nor is that of an archive which has read nothing that its orders cover."""
        if gone := self.covered(self.orders):
            held = [each for each in self.shared if each not in gone]
            slots = {each.header.message_id for each in held}
            gaps = (x.header for x in gone if x.header.message_id not in slots)
            passed = [DatedErasure(x.namespace_id, *[x.seq] * 2, *[x.timestamp] * 2) for x in gaps]
            holdings = Archived(notes, held, passed, self.orders)
            verdict = verdict_of(period, holdings, self.firms)
            assert not verdict.faults, verdict.faults
            if period.until_ms >= self.now_ms - 40_000:  # an archive has the seals of later days
                self.check_lost(period, holdings)

    def check_lost(self, period, holdings):
        """A loss is a fault, whatever was erased of its sequence before or after a restart."""
        runs = [x for each in holdings.notes.values() for y in each for x in read_seal(y)[1].runs]
        gone = [each.header for each in self.covered(self.orders)]
        slots = {each.message_id for each in gone}
        reused = [x for x in self.within(period, holdings.held) if x.header.message_id in slots]
        for lost in reused[:4]:
            lane, seq, at_ms = lost.header.namespace_id, lost.header.seq, lost.header.timestamp
            own = [x for x in runs if x.lane == lane and x.first <= seq <= x.last]
            near = [x for x in gone if abs(x.timestamp - at_ms) <= 2 * self.ttl_ms]
            is_listed = any(x.oldest_ms <= at_ms <= x.newest_ms for x in own)
            if is_listed and all(each.namespace_id != lane for each in near):
                held = [each for each in holdings.held if each != lost]
                verdict = verdict_of(period, replace(holdings, held=held), self.firms)
                assert verdict.state == "failed", "a lost message counts as erased"

    def states_with_the_partner(self, period):
        """Return what the partner's seal can support; it cuts runs only while it has them."""
        if self.is_private(*period):
            return {"unknown"}
        states = {"partial" if self.within(period, self.partners_retries) else "verified"}
        had = (x for x in self.partner.had if x.header.timestamp >= period.since_ms)
        if self.is_faulty or not all(map(self.partner.serves, had)):
            states |= {"unknown"} if self.private else set()
            states |= {"partial"} if self.partners_retries else set()
        return states

    def check_recent(self):
        """A period that the relays still have verifies, whatever has gone before it."""
        gone = (x for x in self.shared if not (self.first.serves(x) and self.second.serves(x)))
        since_ms = max([self.began_ms - 40_000, *(x.header.timestamp + 1 for x in gone)])
        period = SealPeriod(since_ms, self.now_ms - world.CLOSING_MS)
        if not self.is_faulty and period.since_ms < period.until_ms:
            held = list(filter(self.first.serves, self.shared))
            # As in `prove`, which gets the seals of other relays with their runs cut.
            own, others = (
                seals_of(period, self.signers[0]),
                seals_of(period, *self.signers[1:], is_exact=True),
            )
            holdings = Holdings({day: own[day] + others[day] for day in own}, held)
            verdict = verdict_of(period, holdings, self.firms[:1])
            assert verdict.state == "verified", verdict

    def check_signing_again(self, period, kept):
        """Nothing that is signed later makes two different exports verify against kept seals.

        Nor does a further required signer turn a failure into exit code 0.
        """
        rng, inside = self.rng, self.within(period, self.shared)
        outside = [x for x in self.shared if x not in inside]
        dated_ms = rng.randrange(*period)
        changes = [
            [*inside, sent(FORGER, 1, dated_ms)],
            [*inside, sent(FORGER, 1, dated_ms, wrap(b"", RETRY))],
        ]
        had = [x for x in inside if x in self.first.had and x in self.second.had]
        changes += [[x for x in inside if x != victim] for victim in had[-1:]]
        first, second, partner = [self.first], [self.second], [self.partner]
        for changed in changes:
            notes = {}
            for day in period.days():
                listed = (rng.choice((changed, changed, inside)) for _ in range(4))
                forged = (self.forged(at, day, each) for at, each in enumerate(listed))
                notes[day.day] = [*forged, *kept[day.day] * rng.randrange(2)]
            holdings = Holdings(notes, [*changed, *outside])
            for required in [first], [first + second], [partner]:
                more = [*required, rng.choice((first, second, partner, second + partner))]
                fewer, all_of = (verdict_of(period, holdings, x).state for x in (required, more))
                assert (fewer, all_of) != ("failed", "verified")
                for each in required, more:
                    if verdict_of(period, holdings, each, kept).state == "verified":
                        assert set(changed) == self.listed_in(kept, inside), "a change verifies"

    def forged(self, number, day, messages):
        """Return a seal of some messages by a relay's key or a new one, with any claims."""
        runs = [run(x) for x in self.within(day, dict.fromkeys(messages))]
        return Seal(
            network="model",
            is_bound=False,
            topic=topic_namespace(SHARED),
            period=day,
            issued_ms=self.now_ms,
            has_retries=self.rng.random() < 0.5,
            omits_none=True,
            sources=("partner",) * self.rng.randrange(2),
            runs=tuple(runs),
        ).signed(world.key_of(1000 + number))

    @staticmethod
    def listed_in(notes, messages):
        runs = [x for each in notes.values() for note in each for x in read_seal(note)[1].runs]
        return {
            message
            for message in messages
            for x in runs
            if x.lane == message.header.namespace_id
            and x.first <= message.header.seq <= x.last
            and x.oldest_ms <= message.header.timestamp <= x.newest_ms
        }

    def check_tampering(self, period, notes):
        """Dropping, altering or adding a message never leaves exit code 0."""
        rng, held, inside = self.rng, self.shared, self.within(period, self.shared)
        dated_ms = rng.randrange(*period)
        changes = [
            [*held, sent(FORGER, 1, dated_ms)],
            [*held, sent(FORGER, 1, dated_ms, wrap(b"", RETRY))],
        ]
        for victim in rng.sample(inside, min(3, len(inside))):
            header, others = victim.header, [each for each in held if each != victim]
            sender = next(
                x for x in range(1, 8) if world.key_of(x).public_field == header.sender_pub_key
            )
            again = sent(sender, header.seq, header.timestamp, b"other", in_lane=sender != 4)
            changes += others, [*others, again], [*held, again]
            changes += [[*others, replace(victim, blob=bytes(len(victim.blob)))]] * bool(
                victim.blob
            )
            changes.append([x for x in held if x.header.sender_pub_key != header.sender_pub_key])
            erased = [DatedErasure(header.namespace_id, header.seq, header.seq, 0, 2**63)]
            state = verdict_of(period, Holdings(notes, others, erased), self.firms).state
            assert state == "partial", state
        for each in changes:
            assert verdict_of(period, Holdings(notes, each), self.firms).state == "failed"
        if inside:
            omitted = verdict_of(period, Holdings(notes, held), self.firms, payloads=False)
            assert omitted.state == ("partial" if any(x.blob for x in inside) else "verified")
        lacking = notes | {rng.choice(sorted(notes)): []}
        assert verdict_of(period, Holdings(lacking, held), self.firms).state == "failed"

    def check_liar(self, period, notes):
        """A firm that hides a message in its own seals is exposed by the other, and only so."""
        crossed = [x for x in self.within(period, self.shared) if self.crosses(x)]
        for victim in self.rng.sample(crossed, min(1, len(crossed))):
            lane = victim.header.namespace_id

            def hidden(note, lane=lane):
                signer, seal = read_seal(note)
                number = [each.id for each in self.relays].index(signer)
                seal = replace(seal, runs=tuple(x for x in seal.runs if x.lane != lane))
                return (
                    note if signer == self.partner.id else seal.signed(world.key_of(1000 + number))
                )

            lies = {day: list(map(hidden, each)) for day, each in notes.items()}
            holdings = Holdings(lies, [x for x in self.shared if x.header.namespace_id != lane])
            verdict = verdict_of(period, holdings, self.firms)
            assert {(x.kind, x.signer, x.lane) for x in verdict.faults} == {
                ("missing", self.partner.id, lane)
            }
            assert verdict_of(period, holdings, self.firms[:1], notes).state == "failed"
            honest = Holdings(lies, list(filter(self.crosses, self.shared)))
            assert verdict_of(period, honest, self.firms[1:]).state == "verified"

    def check_private(self, period):
        """A seal for a partner has only what has crossed, and nothing of private times."""
        crossed = {(x.header.namespace_id, x.header.seq) for x in self.crossed}
        for day in period.days():
            for _, seal in map(read_seal, self.first.seal(day, "partner")):
                for each in seal.runs:
                    assert {(each.lane, x) for x in range(each.first, each.last + 1)} <= crossed
                    assert not self.is_private(each.oldest_ms, each.newest_ms + 1)
                for _, since_ms, until_ms, cause in seal.doubts:
                    assert "not shared" in cause or not self.is_private(since_ms, until_ms)


def check(seed):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        SealHistory(seed, folder, stack).run()


def failure(seed):
    try:
        check(seed)
    except AssertionError as error:
        return f"seed {seed}: {error}"[:600]
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.count)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        failures = list(filter(None, pool.map(failure, seeds, chunksize=10)))
    print(*failures[:10], f"{len(failures)} of {len(seeds)} seeds failed", sep="\n")
    return bool(failures)


if __name__ == "__main__":
    raise SystemExit(main())
