"""A model of the publisher: processes with one key at real commit paths, in virtual time.

A history is a `Plan` drawn from a seed. Its laws are in `check`.
"""

import random
from collections import Counter, defaultdict, deque
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from unittest.mock import patch

import trio
from ingest import IngestPaths, plain_validator  # in tests/support

from luxrelay.bus import Code, MsgHeader, SignatureScheme, SigningKey, VerdictKind, topic_namespace
from luxrelay.bus.model.publishing import PublishItem
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.records.pack import rows_of
from luxrelay.bus.verdict import Receipt
from luxrelay.client import Message, PublisherConfig
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes import courier, signing_queue
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.sender import make_sender
from luxrelay.errors import ClientUnreachableError, PublishError
from luxrelay.node.core.commit.shared_lanes import ContestedLanes
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.displaced import limits
from luxrelay.sync.messages import WireMessage

from .virtual import EPOCH_MS, MemoryRelay, VirtualRuntime, in_virtual_time, true_ms

TOPIC = "/shop/1/orders"
PARENT = topic_namespace(TOPIC)
DISPLACED_MAX = 24
"""The limit of the stores, scaled to the longest history, which has twice as many rivals."""


@dataclass(frozen=True)
class Plan:
    """What goes wrong in a history."""

    relays: int
    processes: int
    messages: int
    skew_ms: int = 200
    pace_s: float = 0.0
    """Between two messages, for longer than the relays need to hear of each other; 0 for bursts."""
    equal: bool = False
    """They send the same payloads, by the same clock."""
    loss: float = 0.0
    """Of requests and answers."""
    refusals: float = 0.0
    outage: bool = False
    restart: bool = False
    """A process is killed, and another starts without its state."""

    @classmethod
    def drawn(cls, rng):
        kind = rng.random()
        if kind < 0.04:
            return cls(2, 2, 2 * DISPLACED_MAX, pace_s=0.03)
        if kind < 0.1:
            return cls(2, 2, 16, skew_ms=15, pace_s=0.01)
        if kind < 0.16:
            relays = rng.randint(1, 3)
            return cls(relays, max(2, relays), 3, equal=True)
        plan = cls(
            rng.randint(1, 3), rng.choice([2, 2, 3]), rng.randint(3, 7), rng.choice([15, 200])
        )
        if kind < 0.45:
            return plan
        return replace(
            plan,
            loss=rng.choice([0.0, 0.15]),
            refusals=rng.choice([0.0, 0.15]),
            outage=rng.random() < 0.3,
            restart=rng.random() < 0.4,
        )

    @property
    def has_failover(self):
        return self.relays > 1 and bool(self.loss or self.refusals or self.outage)


class Relay(MemoryRelay):
    """Judges as a relay does, and sends what it stores to its peers in order."""

    def __init__(self, store, stack, *, yields=False, rng=None, plan=None):
        super().__init__(document={"defaultReplicas": 1})
        self.store, self.rng, self.plan = store, rng or random.Random(0), plan or Plan(1, 1, 1)
        self.links, self.nursery, self.acknowledged = [], None, []
        self.beaten = []
        """The headers that it has refused for their slots, as often as they came."""
        policies = {PARENT: frozenset({default_policy_hash(PARENT)})}
        config = ValidatorConfig(ttl_ms=3_600_000)
        validator = plain_validator(StoreKnowledge(store), policies, config, true_ms)
        stack.enter_context(closing(validator))
        shared = ContestedLanes(store, lambda: yields, true_ms, self._owes)
        self.paths = IngestPaths(store, validator, true_ms, shared=shared)
        announcer = self.paths.client_ingest._announcer
        announcer.audience = replace(announcer.audience, is_there=lambda: False)  # as in a cluster
        self._winners = {}

    def _owes(self, up_to_ms):
        owed = (x for link in self.links for batch in link.queue for x in batch)
        return any(MsgHeader.decode(each.header).timestamp <= up_to_ms for each in owed)

    def lane(self, lane):
        return [x for _, x in sorted(self._winners.items()) if x.header.namespace_id == lane]

    def readable(self):
        """Return what readers get, in the order of its arrival."""
        keeps = self.store.losers.entry
        return [
            each
            for each in self.log
            if self.store.has(each.header.content_id) or keeps(each.header.content_id, true_ms())
        ]

    async def _call(self, _name):
        await trio.sleep(self.rng.uniform(0.002, 0.02))
        if not self.up:
            error = ClientUnreachableError("it is down", where="memory")
            error.unsent = True
            raise error

    async def submit(self, messages, _replicas):
        await self._call("submit")
        rng = self.rng
        lost = rng.choice(["request", "answer"]) if rng.random() < self.plan.loss else ""
        if rng.random() < self.plan.refusals:
            code, wait_ms = rng.choice([(Code.RATE_LIMITED, 30), (Code.CATCHING_UP, 250)])
            refusal = Receipt(verdict=VerdictKind.IGNORE, code=code, retry_after_ms=wait_ms)
            receipts = [refusal] * len(messages)
        else:
            receipts = [] if lost == "request" else self.publish(messages)
        await trio.sleep(rng.uniform(0.002, 0.02))
        if lost or not self.up:
            raise ClientUnreachableError("the connection ended", where="memory")
        return receipts

    def publish(self, messages):
        receipts = self.paths.client_ingest.publish(list(map(item, messages)))
        answers = list(zip(messages, receipts, strict=True))
        self.beaten += [x.header for x, got in answers if got.code == Code.CONTENTION]
        new = [x for x, got in answers if got.code == Code.OK and self._note(x)]
        self.acknowledged += new
        for link in self.links if new else ():
            link.send(new, self.nursery)
        return receipts

    def bring(self, messages):
        self.paths.ingest.history(PARENT, [WireMessage(x.header, x.blob) for x in messages])
        for each in messages:
            self._note(each)

    def _note(self, message):
        header = MsgHeader.decode(message.header)
        if any(each.header.content_id == header.content_id for each in self.log):
            return False
        times = {"received_at": true_ms(), "expires_at": true_ms() + 10**9, "parent": PARENT}
        self.log.append(Message(header=header, blob=message.blob, **times))
        if self.store.has(header.content_id):
            self._winners[header.seq, header.namespace_id] = self.log[-1]
        return True


class Link:
    """From one relay to another."""

    def __init__(self, peer, lag_s):
        self.peer, self.lag_s, self.queue = peer, lag_s, deque()

    def send(self, messages, nursery):
        self.queue.append(messages)
        nursery.start_soon(self._deliver_next)

    async def _deliver_next(self):
        await trio.sleep(self.lag_s)
        while not self.peer.up:  # noqa: ASYNC110
            await trio.sleep(0.1)
        self.peer.bring(self.queue.popleft())


def item(message):
    return PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)


def open_stores(stack, folder):
    room = {"max_storage_bytes": 2**30, "namespace_quota_bytes": 2**30, "namespaces_max": 10**5}
    config = replace(RelayStoreConfig.small(), **room)
    return [
        stack.enter_context(RelayStore.open(folder / name, config, now_ms=EPOCH_MS))
        for name in "abc"
    ]


async def process(key, relays, rng, payloads, *, packs=False, pace_s=0.0, skew_ms=200, tick_ms=1):
    """Send payloads in bursts, and return when all are acknowledged."""
    places = [f"relay-{n}" for n in range(len(relays))]
    probes = relays if len(relays) > 1 else ()
    choice = RelayChoice(relays, places, probes, 5.0, clock=trio.current_time)
    core = ClientCore(VirtualRuntime(rng.random()), choice, connect_s=5.0)
    ahead_ms = rng.randint(-skew_ms, skew_ms)
    config = PublisherConfig(clock_ms=lambda: true_ms() // tick_ms * tick_ms + ahead_ms)
    while not core.is_open:
        with suppress(ClientUnreachableError):
            await core.open()
    lanes = PublishLaneTable(core, make_sender(key, config))
    try:
        for each in payloads:
            await lanes.lane(TOPIC).send((each, b"") if packs else each)
            if pace_s or rng.random() < 0.4:
                await trio.sleep(pace_s or rng.uniform(0, 0.08))
        await lanes.flush()
    finally:
        with trio.CancelScope(shield=True):
            await lanes.stop()


class History:
    """One run."""

    def __init__(self, stores, seed):
        self.stores, self.seed, self.rng = stores, seed, random.Random(seed)
        self.plan = Plan.drawn(self.rng)
        self.key = SigningKey.from_seed(SignatureScheme.ED25519, seed.to_bytes(32))
        self.acknowledged, self.sent, self.errors = Counter(), Counter(), []
        self.beaten, self.read = Counter(), []
        """For each relay, the sequences and payloads in the order of their arrival."""

    def run(self):
        rng = self.rng
        with ExitStack() as stack:
            for where, name, value in (
                (trio._core._run, "_r", random.Random(self.seed)),
                (trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
                (signing_queue, "secrets", SimpleNamespace(token_bytes=rng.randbytes)),
                (courier, "reserve", lambda _: True),  # they stand for separate processes
                (limits, "MESSAGES_MAX", DISPLACED_MAX),
            ):
                stack.enter_context(patch.object(where, name, value))
            in_virtual_time(lambda: self._run(stack))
        for store in self.stores:
            if losers := store.losers.entries(EPOCH_MS):
                store._writer.erase_displaced([each.content_id for each in losers])
        return self

    async def _run(self, stack):
        plan, rng = self.plan, self.rng
        cluster = [
            Relay(self.stores[n], stack, yields=n > 0, rng=rng, plan=plan)
            for n in range(plan.relays)
        ]
        async with trio.open_nursery() as nursery:
            ids = [f"relay{n}" for n in range(plan.relays)]
            for relay, own in zip(cluster, ids, strict=True):
                relay.document |= {"peerId": own, "replicaRelays": [own, *sorted({*ids} - {own})]}
                lags = [4 / 3 * plan.pace_s] if plan.pace_s else [0.005, 0.04, 0.3]
                relay.links = [Link(x, rng.choice(lags)) for x in cluster if x is not relay]
                relay.nursery = nursery
            for n in range(plan.processes):
                own = cluster[n % plan.relays :] + cluster[: n % plan.relays]
                nursery.start_soon(self._service, b"abcd"[n : n + 1], own, plan.restart and not n)
            if plan.outage:
                relay = rng.choice(cluster)
                await trio.sleep(rng.uniform(0, 0.3))
                relay.up = False
                await trio.sleep(rng.uniform(0.1, 3))
                relay.up = True
        self.beaten = Counter(each for relay in cluster for each in relay.beaten)
        self.read = [
            [(x.header.seq, y) for x in relay.readable() for y in payloads_of(x.blob)]
            for relay in cluster
        ]

    async def _service(self, name, relays, is_killed):
        if is_killed:
            with trio.move_on_after(self.rng.uniform(0.05, 0.3)):
                await self._process(name.upper(), relays)
            relays = self.rng.sample(relays, len(relays))
        await self._process(name, relays)

    async def _process(self, name, relays):
        plan, rng = self.plan, self.rng
        payloads = [b"=" if plan.equal else b"%s %04d" % (name, n) for n in range(plan.messages)]
        options = {"pace_s": plan.pace_s, "packs": not plan.pace_s and rng.random() < 0.4}
        options["skew_ms"] = plan.skew_ms
        if plan.equal:
            options = {"skew_ms": 0, "tick_ms": 200}
        self.sent.update(payloads)
        try:
            await process(self.key, relays, rng, payloads, **options)
        except PublishError as error:
            # After its second twin a sender reports the doubt, as it suspects a proxy.
            if not (plan.equal and "reported a duplicate again" in str(error)):
                self.errors.append(str(error))
        else:
            self.acknowledged.update(payloads)

    def check(self):
        """Raise an `AssertionError` that begins with the law that is broken."""
        where = f"in history {self.seed}, {self.plan}"
        assert not self.errors, f"progress {where}: {self.errors}"
        if not (self.plan.loss or self.plan.outage or self.plan.refusals or self.plan.equal):
            # An honest relay shows the rival, so nothing is left to ask the others.
            assert set(self.beaten.values()) <= {1}, f"proof {where}"
        for read in self.read:
            found = Counter(payload for _, payload in read)
            assert not self.acknowledged - found, f"loss {where}: {read}"
            assert not found - self.sent, f"duplicate {where}: {read}"
            by_seq = sorted(read, key=lambda each: each[0])
            assert is_in_order(by_seq), f"order {where}: {by_seq}"
            # After a failover a relay may get a process's next message before its last.
            assert self.plan.has_failover or is_in_order(read), f"arrival {where}: {read}"


def payloads_of(blob):
    return [payload for payload, _ in rows_of(blob) or [(blob, b"")]]


def is_in_order(read):
    by_process = defaultdict(list)
    for _, payload in read:
        by_process[payload[:1]].append(payload)
    return all(each == sorted(each) for each in by_process.values())
