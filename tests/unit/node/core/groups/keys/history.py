"""One random history of a group that is ordered by key, and the laws that it has to keep.

Senders publish plain messages and packs that mix keys. Two relays acknowledge each, and the third
gets it later. Workers succeed and fail, an operator retries or skips dead letters or resets the
group, and the coordinator is killed or stopped. Workers come back after different times, and
some take several records of a key in one lease, of which they may give back the rest. A job
*precedes* another of its key if one process sent it first, or if it was acknowledged before the
other was sent.

1. No two jobs of a key run at once, whatever happens to the coordinator or the group.
2. A job begins only when all that precede it have succeeded, were skipped, or were refused.
3. A job that begins after a newer one of its key is late or no first attempt. Until a failover, no
   other is late.
4. A job that has succeeded before is no first attempt.
5. Every job ends, except behind a dead letter that nobody has dealt with.
6. Of jobs that wait, only so many are in memory.
7. After a reset, every job runs once more, and a retry from before it does not.
"""

import random
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import count
from unittest.mock import patch

import trio
import trio.testing

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, lane, sha3_commitment
from luxrelay.bus import topic_namespace as namespace_of
from luxrelay.bus.model.groups import JoinRequest, MemberReport, id_of_job
from luxrelay.bus.records.dead_letter import REFUSED_JOB, letter_of_line
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.index_sets import bits_of
from luxrelay.bus.records.order import record_order
from luxrelay.bus.records.pack import pack
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.groups.jobs import dispatch, records
from luxrelay.node.core.groups.jobs.records import BareLease
from luxrelay.node.core.groups.lanes import lane_reader
from luxrelay.node.core.groups.waiting import driver
from luxrelay.node.core.groups.waiting import jobs as waiting

from .relays import Relay, now_ms, until, without_threads

CALLER = Caller(key=b"operator", scopes=frozenset({Scope.READ, Scope.PUBLISH}), name="operator")
IN_MEMORY_MAX = 4
WINDOW = 8
END_S = 60


@dataclass(eq=False)
class Job:
    key: object
    sender: object = field(repr=False)
    sent: int
    order: bytes = field(repr=False)
    fails: int
    """How many of its attempts."""
    is_refused: bool = False
    is_apart: bool = False
    """It is a partner's late message, or has a delay, so it precedes and follows nothing."""
    acknowledged: float = float("inf")
    is_slow: bool = False
    has_ended: bool = False
    has_succeeded: bool = False


class Sender:
    def __init__(self, history):
        self.key = history.new_key()
        self.lane = lane(history.parent, self.key.public_field)
        self.seqs = count(1)

    def sign(self, blob, time_ms):
        fields = {"blob_commitment": sha3_commitment(blob), "blob_len": len(blob)}
        place = {"namespace_id": self.lane, "seq": next(self.seqs), "timestamp": time_ms}
        return self.key.sign_header(MsgHeader(policy_hash=b"p" * 32, **place, **fields))


class History:
    sizes = 1, 1, 2, 5, 7
    retries_ms = 0, 300
    end_s = END_S
    slow_share = 0.02
    absences_s = (0, 0), (0, 0), (0, 6)

    def __init__(self, seed, stores, folder):
        self.rng = rng = random.Random(seed)
        self.topic = f"/feed/{seed}"
        self.parent = namespace_of(self.topic)
        self.cluster = {}
        for name, store in zip("abc"[: rng.choice([1, 3, 3, 3])], stores, strict=False):
            relay = Relay(
                name, store, folder, cluster=self.cluster, rng=rng, identity=self.new_key()
            )
            relay.on_letter = self.note_letter
            self.cluster[relay.peer_id] = relay
        self.relays = list(self.cluster.values())
        self.config = {"group_unacknowledged_max": WINDOW}
        self.per_sender = rng.random() < 0.2
        self.keys = ["hot"] * rng.choice([1, 6]) + [f"k{n}" for n in range(rng.choice([2, 8]))]
        self.failures = [0] * rng.choice([8, 40]) + [1, 2]
        self.jobs = {}
        self.of_key = {}
        self.running = {}
        """For each key, the runs that have begun and not ended."""
        self.newest = {}
        self.letters = {}
        self.retries = set()
        self.ticks = count()
        self.coordinator = self.nursery = self.serving = None
        self.failovers = self.resets = 0
        self.story = []

    def new_key(self):
        return SigningKey.from_seed(SignatureScheme.ED25519, self.rng.randbytes(32))

    def run(self):
        with ExitStack() as stack:
            stack.enter_context(without_threads(self.rng))
            stack.enter_context(patch.object(waiting, "IN_MEMORY_MAX", IN_MEMORY_MAX))
            stack.enter_context(patch.object(waiting, "HOLES_MAX", 2))
            read_max = self.rng.choice([2, 256])
            for module in (lane_reader, driver):
                stack.enter_context(patch.object(module, "READ_MAX", read_max))
            scheduler = trio._core._run
            stack.enter_context(patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True))
            stack.enter_context(patch.object(scheduler, "_r", random.Random(self.topic)))
            trio.run(self._run, clock=trio.testing.MockClock(autojump_threshold=0))

    async def _run(self):
        rng = self.rng
        async with trio.open_nursery() as self.nursery:
            for relay in self.relays:
                await self.nursery.start(relay.run, self.config)
            await trio.sleep(0.6)
            self.coordinator = rng.choice(self.relays)
            start_s = rng.choice([0, 0, 3])
            for number in range(rng.randint(1, 3)):
                self.nursery.start_soon(Worker(self, f"w{number}").run, start_s)
            async with trio.open_nursery() as events:
                for _ in range(3):
                    events.start_soon(self.send, Sender(self))
                events.start_soon(self.send_late, Sender(self))
                events.start_soon(self.send_as_outsider, Sender(self))
                events.start_soon(self.kill_coordinators, start_s)
            await self.wait_for_end(self.is_ended_or_parked)
            if rng.random() < 0.3:
                await self.kill_coordinator()
            self.nursery.start_soon(self.operate, Sender(self))
            await self.wait_for_end(lambda job: job.has_ended)
            await self.end()
            self.nursery.cancel_scope.cancel()

    async def end(self, reset_share=0.3):
        if self.rng.random() < reset_share:
            await self.reset()
            await self.wait_for_end(lambda job: job.has_ended)
            await trio.sleep(1)  # for what should not run

    async def wait_for_end(self, is_ended):
        with trio.move_on_after(self.end_s):
            await until(lambda: all(map(is_ended, self.jobs.values())), 0.2)
        left = [job for job in self.jobs.values() if not is_ended(job)]
        assert not left, f"law 5: {len(left)} jobs do not end, such as {left[0]}"

    def is_ended_or_parked(self, job):
        dead = {each for each in self.letters.values() if not each.has_ended}
        return job.has_ended or job in dead or any(job.key and x.key == job.key for x in dead)

    # Senders.

    async def send(self, sender):
        rng = self.rng
        pause_s = rng.choice([0.02, 0.3])
        for _ in range(rng.randint(4, 12)):
            await trio.sleep(0.002 + pause_s * rng.random())
            keys = [rng.choice([None, *self.keys]) for _ in range(rng.choice(self.sizes))]
            delay_ms = rng.choice([0] * 30 + [1500]) * (len(keys) == 1)
            await self.publish(sender, keys, delay_ms=delay_ms)

    async def send_late(self, sender):
        await trio.sleep(4 * self.rng.random())
        await self.publish(sender, [self.rng.choice(self.keys)], age_ms=5000)

    async def send_as_outsider(self, sender):
        await trio.sleep(self.rng.random())
        await self.publish(sender, [self.rng.choice(self.keys)], is_refused=True)

    async def publish(self, sender, keys, *, age_ms=0, delay_ms=0, is_refused=False, is_slow=False):
        rng = self.rng
        if len(keys) == 1:
            blob = wrap(rng.randbytes(8), MessageEnvelope(key=keys[0], delay_ms=delay_ms))
        else:
            cells = (MessageEnvelope(key=key).encode() for key in keys)
            start = len(MessageEnvelope().encode()) - 1
            blob = pack([(rng.randbytes(8), each[start:]) for each in cells])
        header = sender.sign(blob, now_ms() - age_ms)
        own = []
        for index, key in enumerate(keys):
            scoped = (sender.lane.hex()[:8], key) if key and self.per_sender else key
            order = (header.timestamp + delay_ms).to_bytes(8) + record_order(header, index)[8:]
            fails = rng.choice(self.failures)
            job = Job(scoped, sender, next(self.ticks), order, fails, is_refused)
            job.is_slow = is_slow or rng.random() < self.slow_share
            job.is_apart = bool(age_ms or delay_ms)
            self.jobs[id_of_job(header.content_id, index if len(keys) > 1 else None)] = job
            self.of_key.setdefault(scoped, []).append(job)
            own.append(job)
        await self.store(header, blob)
        for job in own:
            job.acknowledged = next(self.ticks)

    async def store(self, header, blob):
        """Return once two relays have a message, or the only one."""
        rng = self.rng
        await until(lambda: any(each.is_up for each in self.relays), 0.1)
        up = [each for each in self.relays if each.is_up]
        first = rng.sample(up, min(2, len(up)))
        for relay in self.relays:
            if relay in first:
                relay.take(header, blob, self.parent)
            else:
                self.nursery.start_soon(self.copy, relay, header, blob)
        await trio.sleep(0.002)

    async def copy(self, relay, header, blob):
        rng = self.rng
        if rng.random() < 0.1:
            relay.take(header, None, self.parent)
        await trio.sleep(rng.choice([0.01, 1, 1]) * rng.random())
        relay.take(header, blob, self.parent)

    # Faults, and the operator.

    async def kill_coordinators(self, start_s):
        await trio.sleep(start_s + 0.5)
        for _ in range(self.rng.choice([0, 1, 1, 2, 2])):
            await trio.sleep(1.5 * self.rng.random())
            await self.kill_coordinator()

    async def kill_coordinator(self, kill_share=0.7):
        await until(self.is_serving, 0.3)
        lost, self.coordinator = self.coordinator, None
        self.story.append(f"{trio.current_time():.3f} killed {lost.peer_id}")
        self.failovers += 1
        await (lost.kill() if self.rng.random() < kill_share else lost.stop())
        successor = self.rng.choice(self.relays)
        if successor is not lost:
            self.coordinator = successor
        await trio.sleep(self.rng.random())
        await self.nursery.start(lost.run, self.config)
        await trio.sleep(1.5)  # for its refill
        self.coordinator = successor

    def is_serving(self):
        """Return whether the coordinator has confirmed a join."""
        return self.coordinator.groups is self.serving

    async def reset(self):
        """Reset the group while the newest jobs of some keys run."""
        self.failures = [0]
        await self.publish(Sender(self), self.rng.sample(self.keys, 2), is_slow=True)
        await trio.sleep(2 * self.rng.random())
        await self.coordinator.groups.reset(self.topic, "g", "earliest")
        self.follow_reset()

    def follow_reset(self):
        """Begin the laws again if the group has been reset."""
        runner = self.coordinator.groups.runners[self.topic, "g"]
        if runner.record.generation.number > self.resets:
            self.resets += 1
            self.story.append(f"{trio.current_time():.3f} reset")
            self.newest = {}
            self.letters = {}
            for job in self.jobs.values():
                job.has_ended = job.has_succeeded = job.is_slow = False
                job.fails = 0

    def note_letter(self, header, blob):
        letter = letter_of_line(blob)
        job = self.jobs[id_of_job(letter.header.content_id, letter.index)]
        self.letters[header.content_id] = job

    async def operate(self, sender):
        source = self.topic + "/dead-letters"
        while True:
            await trio.sleep(0.3)
            relay = self.rng.choice(self.relays)
            parking = {park.letter_id for _, park in relay.groups.parked_in(source)}
            for letter_id, job in list(self.letters.items()):
                if job.key is None:
                    job.has_ended = True
                elif letter_id in parking and letter_id not in self.retries:
                    self.retries.add(letter_id)
                    if is_skipped := self.rng.random() < 0.3:
                        job.has_ended = True
                    else:
                        await self.retry(sender, letter_id, job)
                    await relay.groups.note_retried(
                        CALLER, source, [letter_id], is_skipped=is_skipped
                    )

    async def retry(self, sender, letter_id, job):
        key = job.key[1] if self.per_sender else job.key
        envelope = MessageEnvelope(retry=True, groups=("g",), key=key, letters=(letter_id.hex(),))
        header = sender.sign(blob := wrap(b"again", envelope), now_ms())
        self.jobs[header.content_id] = job
        await self.store(header, blob)

    # The laws.

    def begin(self, delivery, *, is_void):
        self.follow_reset()
        job = self.jobs[delivery.content_id]
        self.story.append(f"{trio.current_time():.3f} {job.key} {job.sent} {delivery[1:]}")
        is_first = delivery.attempt == 1
        runner = self.coordinator.groups.runners[self.topic, "g"]
        assert len(runner._state.jobs) <= WINDOW + 2 * IN_MEMORY_MAX, "law 6"
        if job.key is None:
            return job
        assert not self.running.get(job.key), f"law 1: {job}"
        self.running[job.key] = {job}
        if is_void:
            return job
        assert not (self.resets and job.has_succeeded), f"law 7: {job}"
        for other in () if job.is_apart else self.of_key[job.key]:
            is_own = other.sender is job.sender and other.sent < job.sent
            if (is_own or other.acknowledged < job.sent) and not other.is_apart:
                assert other.has_ended, f"law 2: {job} begins before {other}"
        is_overtaken = job.order < self.newest.get(job.key, b"")
        self.newest[job.key] = max(job.order, self.newest.get(job.key, b""))
        assert delivery.late or not (is_overtaken and is_first), f"law 3: {job} is not late"
        assert is_overtaken or self.failovers or not delivery.late, f"law 3: {job} is late"
        assert not (job.has_succeeded and is_first), f"law 4: {job}"
        return job


class OutageHistory(History):
    """Many plain jobs wait long for their retry, so the followers move them to disk too."""

    sizes = (1,)
    retries_ms = (5000,)

    def __init__(self, seed, stores, folder):
        super().__init__(seed, stores, folder)
        self.keys = [f"k{n}" for n in range(12)]
        self.failures = [0, 1]


class FastWorkersHistory(History):
    """Most workers count as fast, so the records of a pack go to one of them."""

    sizes = 1, 2, 5, 7, 7

    def run(self):
        with patch.object(records, "LEASE_WINDOW_MAX", 2), patch.object(dispatch, "WINDOW_MAX", 2):
            super().run()


class LateWorkersHistory(History):
    """Many jobs are slow, and a lost coordinator is running again before its workers return."""

    sizes = 1, 2
    end_s = 3 * END_S  # the slow jobs of one key add up
    slow_share = 0.1
    absences_s = ((2, 6),)

    async def end(self):
        """A failover some time after a reset repeats nothing."""
        await super().end(reset_share=1)
        await trio.sleep(5)
        await self.publish(Sender(self), self.rng.sample(self.keys, 2), is_slow=True)
        await trio.sleep(4)
        await self.kill_coordinator(kill_share=0)
        await self.wait_for_end(lambda job: job.has_ended)
        await trio.sleep(8)


class Worker:
    """Keeps its jobs when its relay is lost, and then joins the next coordinator with them."""

    def __init__(self, history, name):
        self._history = history
        self._name = name
        self._window = history.rng.choice([1, 4])
        self._chained = history.rng.choice([0, 2, 5])
        self._holding = set()
        self._unsent = []
        self._due = trio.Event()

    async def run(self, start_s):
        history = self._history
        await trio.sleep(start_s)
        while True:
            await until(lambda: history.coordinator, 0.05)
            await self._serve(history.coordinator)
            await trio.sleep(history.rng.uniform(*history.rng.choice(history.absences_s)))

    async def _serve(self, relay):
        history = self._history
        request = JoinRequest(
            topic=history.topic,
            group="g",
            ordered=False,
            by_key=True,
            ids_per_sender=history.per_sender,
            max_attempts=2,
            member=self._name,
            holding=list(self._holding),
            job_timers=True,
        )
        groups = relay.groups
        async with groups._changing:
            runner = await groups._admit(CALLER, request)
        runner.letters.tokens.add(CALLER)
        member = runner.join(request, lambda: self._due.set())  # noqa: PLW0108
        await runner.holders.announce()
        history.serving = groups
        self._unsent.append(
            MemberReport(window=self._window + self._chained, records=True, chained=self._chained)
        )

        def is_connected():
            return history.coordinator is relay and relay.groups is groups

        while is_connected():
            self._due = trio.Event()
            reports, self._unsent = self._unsent, []
            for report in reports:
                self._holding -= {*report.ack, *report.nak, *report.reject}
                runner.report(member, report)
            for delivery in member.drain().deliveries:
                for first, *rest in self._chains_in(delivery):
                    run = self._begin(first, member)
                    history.nursery.start_soon(self._run_chain, run, rest, member, is_connected)
            with trio.move_on_after(0.5):
                await self._due.wait()

    def _chains_in(self, delivery):
        chains = {}
        for each in delivery.singles():
            key = self._history.jobs[each.content_id].key if delivery.chained_by else None
            chains.setdefault(key or each.content_id, []).append(each)
        assert sum(len(each) - 1 for each in chains.values()) <= self._chained
        return chains.values()

    def _begin(self, delivery, member):
        history = self._history
        self._holding.add(delivery.content_id)
        is_void = isinstance(member.jobs.get(delivery.content_id), BareLease)
        return delivery, history.begin(delivery, is_void=is_void), history.resets - is_void

    async def _run_chain(self, run, rest, member, is_connected):
        """Run the records of one key in order; a lost connection drops those that are left."""
        while (report := await self._work(*run)).ack and rest and is_connected():
            if self._history.rng.random() < 0.1:
                break
            self._send(report)
            run = self._begin(rest.pop(0), member)
        if rest and is_connected():
            pack_id = rest[0].message.header.content_id
            report = replace(report, release_records={pack_id: bits_of(x.record for x in rest)})
        self._send(report)

    def _send(self, report):
        self._unsent.append(report)
        self._due.set()

    async def _work(self, delivery, job, resets):
        history = self._history
        running = history.running.get(job.key, set())
        is_slow, job.is_slow = job.is_slow, False
        await trio.sleep(8 if is_slow else history.rng.choice([0.005, 0.005, 0.05, 0.2]))
        running.discard(job)
        name = delivery.content_id
        if resets < history.resets:
            report = MemberReport(ack=[name])
        elif job.is_refused:
            job.has_ended = True
            report = MemberReport(reject=[name], errors={name: REFUSED_JOB + "no writer"})
        elif job.fails:
            job.fails -= 1
            report = MemberReport(nak={name: history.rng.choice(history.retries_ms)})
        else:
            job.has_ended = job.has_succeeded = True
            report = MemberReport(ack=[name])
        return report
