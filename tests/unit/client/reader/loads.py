"""Histories of a consumer under load: slow handlers, backlogs, dropped messages and ``owners``.

Each adds its draws to the plain history of its seed, keeps that one's promises, and has three more.
"""

import random
from collections import defaultdict
from functools import cache
from itertools import pairwise

import trio
from tests.unit.client.virtual import true_ms

from luxrelay.bus.policies.policy_chain import PolicyChain, Version
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode
from luxrelay.client import Refused, SubscriberConfig
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.senders import KnownSenders

from .histories import BUSY_S, PERIOD_S, START_S, History, Published
from .relays import TOPICS, HonestRelay, key_of, signed, signer

OWNER, REPLAYED, NEWCOMER, LAGGING, EVERYWHERE = range(10, 15)
"""The numbers of keys."""
BACKLOG = 36
OWNER_ADDRESS = signed(signer(OWNER, next(iter(TOPICS))), 1).header.sender_address


@cache
def policy_of(topic):
    """Return a policy that admits all senders, also the liar."""
    keys = sorted(key_of(each).public_field for each in (*range(1, EVERYWHERE + 1), 200))
    owner, *writers = (
        Identity(IdentityType.RAW_KEY, each) for each in (key_of(OWNER).public_field, *keys)
    )
    policy = NamespacePolicy(
        owner=owner, version=1, writers_mode=WritersMode.ALLOWLIST, writers=tuple(writers)
    )
    document = SignedPolicy(network="model", namespace_id=topic, policy=policy, activation_ms=1)
    return PolicyChain((Version.decode(document.signed_by(key_of(OWNER)).encode()),), 1)


class LoadedHistory(History):
    def __init__(self, seed):
        super().__init__(seed)
        self.load_rng = rng = random.Random(f"load {seed}")
        self.load = rng.choice(
            [self._replay, self._return, self._blocked, self._dropped, self._frozen_spare]
        )
        self.queue_max, self.handler_s = rng.choice([1, 4, 8]), rng.choice([0, 0, 0.5])
        self.has_owners = rng.random() < 0.2 or self.load == self._frozen_spare
        self.is_healthy = rng.random() < 0.5
        """All relays are honest and equal, and lose nothing; only then is the order certain."""
        if self.is_healthy:
            ttl_s = 120 if self.load == self._return else 600
            self.relays = self.honest = [HonestRelay(ttl_s) for _ in self.relays]
            self.faults = [each for each in self.faults if each in {"cut", "restart"}]
            self.liar = self.episode = None
        if self.load == self._frozen_spare and self.is_pattern:
            self.topics = list(TOPICS)
        for relay in self.relays:
            relay.merges, relay.drops_late = True, rng.random() < 0.7
            relay.policies = {each: policy_of(each) for each in TOPICS}
        self.end_s += 120 * (self.load == self._return)
        self.refused, self.prompt = [], []
        self._block_s, self._away_until = 0, 0.0

    def _begin(self):
        super()._begin()
        self.tell(self.load.__name__, "queue", self.queue_max, "owners" * self.has_owners)
        self._tasks.start_soon(self.load)

    def _sender(self, number, topic=None):
        return signer(number, topic or self.topics[0])

    async def _store(self, lane, count=1, lagging=None):
        """Give messages to all relays at once, except one; return the last."""
        for _ in range(count):
            await trio.sleep(1 / 64)
            entry = Published(message := signed(lane, true_ms()), trio.current_time(), 0)
            self.published[message.header], entry.lagged_at = entry, lagging
            is_hidden = bool(self.liar) and self.load_rng.random() < 0.3 / count
            self.tell("publish", entry, "hidden" * is_hidden)
            if self.liar:
                self.liar.hidden |= {message.header} if is_hidden else set()
                self.liar.store(message)
            for relay in self.honest:
                if relay is not lagging:
                    self._keep(relay, entry)
        return entry

    def _keep(self, relay, entry):
        relay.store(entry.message)
        entry.kept[relay] = [trio.current_time(), entry.at + relay.ttl_ms / 1000]

    # The loads.

    async def _replay(self):
        """A backlog takes the handler over a turn, and another sender's answers follow it."""
        self.start, self.handler_s = "earliest", 3
        await trio.sleep_until(START_S - 8)
        await self._store(questions := self._sender(REPLAYED), BACKLOG)
        await self._store(self._sender(NEWCOMER), 2)
        if self.load_rng.random() < 0.5:
            await self._store(questions, 2)
        for topic in self.topics[1:]:
            await self._store(self._sender(REPLAYED, topic), BACKLOG // 2)

    async def _return(self):
        """The reader is away while the first messages of a new sender expire."""
        await trio.sleep_until(START_S + 15)
        self._away_until, self.handler_s = START_S + 150, 3
        self._stop.set()
        await trio.sleep(5)
        await self._store(newcomer := self._sender(NEWCOMER), 2)
        await trio.sleep_until(self._away_until - 3)
        await self._store(self._sender(REPLAYED), self.load_rng.choice([2, BACKLOG]))
        await self._store(newcomer, 2, self.load_rng.choice([None, *self.honest[:1]]))

    async def _blocked(self):
        """The handler blocks on a burst that about fills its queue; later a new sender comes."""
        await trio.sleep_until(self.load_rng.uniform(START_S + 10, BUSY_S - 60))
        self._block_s = self.load_rng.choice([50, 100])
        await self._store(self._sender(REPLAYED), self.queue_max + self.load_rng.choice([0, 1, 2]))
        await trio.sleep(22)
        await self._store(self._sender(NEWCOMER))

    async def _dropped(self):
        """A message comes late into a gap, and the relay may drop it from the stream."""
        await trio.sleep_until(self.load_rng.uniform(START_S, BUSY_S - 30))
        lane, relay = self._sender(LAGGING), next(iter(self.honest), None)
        await self._store(lane)
        entry = await self._store(lane, 1, relay)
        await self._store(lane)
        await trio.sleep(self.load_rng.choice([2, 15]))
        if relay:
            self._keep(relay, entry)

    async def _frozen_spare(self):
        """After all else, a relay that is not in use freezes, and each topic gets a message."""
        await trio.sleep_until(BUSY_S + 50)
        self.handler_s = 0
        await trio.sleep(4 * PERIOD_S)
        spare = next((x for x in self.honest if x is not self._core.relays.current), None)
        if spare is not None:
            spare.is_frozen = True
            self._tasks.start_soon(self._outage, spare)
            self.prompt = [await self._store(self._sender(EVERYWHERE, x)) for x in self.topics]
            await trio.sleep(30)
            spare.is_frozen = False

    # The application.

    async def _one_run(self, away):
        await trio.sleep_until(self._away_until)
        await super()._one_run(away)

    def _options(self, core):
        self._core, options = core, {"config": SubscriberConfig(queue_max=self.queue_max)}
        if self.has_owners:
            core.owners |= {x: PolicyWatch(core, TOPICS[x], OWNER_ADDRESS) for x in self.topics}
            options["senders"] = KnownSenders((), OwnerCheck(core))
        return options

    async def _handle(self, _entry):
        seconds, self._block_s = self._block_s or self.handler_s, 0
        # Behind a backlog, a liar gains up to a turn.
        now, gained_s = trio.current_time(), 12 * PERIOD_S * bool(self.liar)
        self.disturbed += [[now, now + seconds + gained_s]] * bool(seconds)
        await trio.sleep(seconds)

    async def _receive(self, reader):
        try:
            await super()._receive(reader)
        finally:  # a restart lets the handler finish, so that no repeat is allowed
            reader.handled()

    def _note(self, event):
        super()._note(event)
        self.refused += [event] * isinstance(event, Refused)

    # The promises.

    def broken(self):
        more = *self._unreported(), *self._overtaken(), *self._held_up()
        return [*super().broken(), *more, *(f"refused: {each}" for each in self.refused)]

    def _unreported(self):
        """With honest relays, a lane's lost beginning is reported like a hole."""
        reached = defaultdict(int)
        for header in (each.message.header for each in self.delivered):
            reached[header.namespace_id] = max(reached[header.namespace_id], header.seq)
        for header, entry in () if self.liar else self.published.items():
            lane, seq = header.namespace_id, header.seq
            is_owed = entry.at > self.started_at and seq < reached[lane] and not self.eras[lane]
            is_gap = any(x.namespace_id == lane and x.first <= seq <= x.last for x in self.gaps)
            if is_owed and not (entry in self.delivered or is_gap):
                yield f"lost without an event: {entry}"

    def _overtaken(self):
        topics = defaultdict(list)
        for entry in self.delivered if self.is_healthy else ():
            if all(since < START_S for since, _ in entry.kept.values()):
                topics[entry.message.parent].append(entry)
        for first, second in (pair for each in topics.values() for pair in pairwise(each)):
            if first.message.header.timestamp > second.message.header.timestamp:
                yield f"{first} has overtaken {second}"

    def _held_up(self):
        for entry in self.prompt if self.is_healthy else ():
            (at, _), *_ = self.delivered.get(entry, [(self.end_s, False)])
            if at > entry.at + PERIOD_S + 1.5:
                yield f"a frozen spare relay has cost {at - entry.at:.0f} s: {entry}"
