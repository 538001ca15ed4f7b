"""Several processes write with one key, in virtual time, through real commit paths and stores."""

import random
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
import trio
from ingest import IngestPaths, plain_validator  # in tests/support

from luxrelay._relay.core.commit import shared_lanes
from luxrelay._relay.core.commit.batch import Batch
from luxrelay._relay.core.commit.shared_lanes import ContestedLanes
from luxrelay._relay.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.bus import Code, MsgHeader, SigningKey, topic_namespace
from luxrelay.bus._model.publishing import PublishItem
from luxrelay.bus.policy import default_policy_hash
from luxrelay.client import LaneSigner, Message, PublisherConfig
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.lanes.backlog import PublishBacklog
from luxrelay.client._core.lanes.table import PublishLaneTable
from luxrelay.client._core.relay_choice import RelayChoice
from luxrelay.client._sender import make_sender
from luxrelay.errors import ClientUnreachableError
from luxrelay.store import RelayStore, RelayStoreConfig
from luxrelay.sync.messages import WireMessage

from .virtual import EPOCH_MS, MemoryRelay, VirtualRuntime, in_virtual_time, true_ms

TOPIC = "/shop/1/orders"
PARENT = topic_namespace(TOPIC)


class Relay(MemoryRelay):
    """Judges as a relay does; what it stores reaches its ``peers`` after ``lag_s``."""

    def __init__(self, store, stack, *, yields=False, rng=None, loss=0.0):
        super().__init__(document={"defaultReplicas": 1})
        self.store, self.rng, self.loss = store, rng or random.Random(0), loss
        self.peers, self.lag_s, self.nursery, self.acknowledged = [], 0.05, None, []
        policies = {PARENT: frozenset({default_policy_hash(PARENT)})}
        config = ValidatorConfig(ttl_ms=3_600_000)
        validator = plain_validator(StoreKnowledge(store), policies, config, true_ms)
        stack.enter_context(closing(validator))
        shared = ContestedLanes(store, lambda: yields, true_ms)
        self.paths = IngestPaths(store, validator, true_ms, shared=shared)

    def lane(self, lane):
        held = (each for each in super().lane(lane) if self.store.has(each.header.content_id))
        return sorted(held, key=lambda each: each.header.seq)

    async def _call(self, _name):
        await trio.sleep(self.rng.uniform(0.002, 0.02))

    async def submit(self, messages, _replicas):
        await self._call("submit")
        lost = self.rng.choice(["request", "answer"]) if self.rng.random() < self.loss else ""
        receipts = [] if lost == "request" else self.publish(messages)
        await self._call("answer")
        if lost:
            raise ClientUnreachableError("the connection ended", where="memory")
        return receipts

    def publish(self, messages):
        receipts = self.paths.client_ingest.publish(list(map(item, messages)))
        new = [x for x, got in zip(messages, receipts, strict=True) if got.code == Code.OK]
        self.acknowledged += new
        self._note(new)
        for peer in self.peers if new else ():
            self.nursery.start_soon(peer.bring, new, self.lag_s)
        return receipts

    async def bring(self, messages, lag_s=0.0):
        await trio.sleep(lag_s)
        self.paths.ingest.history(PARENT, [WireMessage(x.header, x.blob) for x in messages])
        self._note(messages)

    def _note(self, messages):
        times = {"received_at": true_ms(), "expires_at": true_ms() + 10**9, "parent": PARENT}
        self.log += [
            Message(header=MsgHeader.decode(x.header), blob=x.blob, **times) for x in messages
        ]


def item(message):
    return PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def stores(stack, tmp_path):
    room = {"max_storage_bytes": 2**30, "namespace_quota_bytes": 2**30, "namespaces_max": 10**5}
    config = replace(RelayStoreConfig.small(), **room)
    return [
        stack.enter_context(RelayStore.open(tmp_path / name, config, now_ms=EPOCH_MS))
        for name in "ab"
    ]


async def process(name, key, relays, rng, count, *, pause_s=0.03):
    """Send numbered payloads in bursts, and return when all are stored."""
    places = [f"relay-{n}" for n in range(len(relays))]
    probes = relays if len(relays) > 1 else ()
    choice = RelayChoice(relays, places, probes, 5.0, clock=trio.current_time)
    core = ClientCore(VirtualRuntime(rng.random()), choice, connect_s=5.0)
    await core.open()
    ahead_ms = rng.randint(-200, 200)
    config = PublisherConfig(clock_ms=lambda: true_ms() + ahead_ms)
    lanes = PublishLaneTable(core, make_sender(key, config))
    try:
        for number in range(count):
            await lanes.lane(TOPIC).send(b"%s %04d" % (name, number))
            if rng.random() < 0.3:
                await trio.sleep(rng.uniform(0, pause_s))
        await lanes.flush()
    finally:
        with trio.CancelScope(shield=True):
            await lanes.stop()


def history(stores, seed, *, relays=1):
    """Run one; return the payloads that relays have accepted, and those of the lane in order."""
    rng = random.Random(seed)
    key, names = SigningKey.generate(), [b"a", b"b", b"c", b"d"][: rng.randint(2, 4)]
    loss = rng.choice([0.0, 0.1]) if relays == 1 else 0.0

    async def run():
        with ExitStack() as stack:
            cluster = [
                Relay(stores[n], stack, yields=n > 0, rng=rng, loss=loss) for n in range(relays)
            ]
            async with trio.open_nursery() as nursery:
                for relay in cluster:
                    relay.peers, relay.nursery = [x for x in cluster if x is not relay], nursery
                for n, name in enumerate(names):
                    own = cluster[n % relays :] + cluster[: n % relays]
                    nursery.start_soon(process, name, key, own, rng, 30)
            lane = cluster[0].lane(LaneSigner(key, PARENT).namespace_id)
            return [x.blob for each in cluster for x in each.acknowledged], [x.blob for x in lane]

    accepted, lane = in_virtual_time(run)
    assert sorted(accepted) == [b"%s %04d" % (x, n) for x in names for n in range(30)], seed
    return accepted, lane


def is_in_order(payloads):
    by_process = sorted(payloads, key=lambda each: each[:1])  # stable
    return by_process == sorted(payloads)


@pytest.mark.parametrize("count", [20, pytest.param(8000, marks=pytest.mark.long)])
def test_at_one_relay_each_message_is_stored_once_and_in_order(stores, count):
    for seed in range(count):
        accepted, lane = history(stores, seed)
        assert Counter(lane) == Counter(accepted), seed
        assert is_in_order(lane), seed


@pytest.mark.parametrize("count", [10, pytest.param(2000, marks=pytest.mark.long)])
def test_at_two_relays_each_message_is_kept_once_and_all_but_the_displaced_in_order(stores, count):
    for seed in range(count):
        before = len(stores[0].losers.entries(EPOCH_MS))
        accepted, lane = history(stores, seed, relays=2)
        assert len(lane) + len(stores[0].losers.entries(EPOCH_MS)) - before == len(accepted), seed
        assert is_in_order(lane), seed


@pytest.mark.parametrize("rule", ["store", "client"])
def test_the_histories_notice_a_missing_rule(stores, monkeypatch, rule):
    if rule == "store":
        put = RelayStore.put_many
        monkeypatch.setattr(
            RelayStore,
            "put_many",
            lambda store, messages, now: put(store, [replace(x, request=0) for x in messages], now),
        )
    else:
        monkeypatch.setattr(PublishBacklog, "_moves_in_order", lambda *_: False)
    with pytest.raises(AssertionError):
        test_at_one_relay_each_message_is_stored_once_and_in_order(stores, 20)


@pytest.mark.parametrize("turns", [True, False])
def test_a_busy_process_starves_no_other(stores, stack, monkeypatch, turns):
    if not turns:
        monkeypatch.setattr(shared_lanes, "TURN_MS", 10**6)
    key = SigningKey.generate()

    async def busy(relay):
        signer = LaneSigner(key, PARENT)
        while True:  # it always knows the end of the lane
            head = relay.store.head(signer.namespace_id)
            signer.next_seq = head.latest_seq + 1
            relay.publish([signer.sign(b"busy", max(true_ms(), head.latest_timestamp))])
            await trio.sleep(0.005)

    async def run():
        relay = Relay(stores[0], stack)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(busy, relay)
            with trio.move_on_after(2):
                await process(b"a", key, [relay], random.Random(1), 1)
            nursery.cancel_scope.cancel()
        return b"a 0000" in [each.blob for each in relay.acknowledged]

    assert in_virtual_time(run) == turns


def signed(key, first, *payloads, later_ms=0):
    signer = LaneSigner(key, PARENT, next_seq=first)
    return [signer.sign(each, true_ms() + later_ms) for each in payloads]


def codes(receipts):
    return [each.code for each in receipts]


def test_a_lost_slot_stops_its_own_request_and_lane_only(stores, stack):
    async def run():
        ingest = Relay(stores[0], stack).paths.client_ingest
        key, other = SigningKey.generate(), SigningKey.generate()
        requests = [
            signed(key, 1, b"a1"),
            signed(key, 1, b"b1", b"b2", b"b3") + signed(other, 1, b"c1"),
            signed(key, 2, b"a2"),
        ]
        parts = [ingest.check(Batch.from_items(map(item, each))) for each in requests]
        return codes(ingest.prepare(ingest.commit(parts)).receipts)

    taken, gap = Code.CONTENTION, Code.SEQUENCE_GAP
    assert in_virtual_time(run) == [Code.OK, taken, taken, gap, Code.OK, Code.OK]


def test_nothing_is_stored_behind_a_message_that_is_dated_too_early(stores, stack):
    async def run():
        relay, key = Relay(stores[0], stack), SigningKey.generate()
        relay.publish(signed(key, 1, b"a1", later_ms=5))
        return codes(relay.publish(signed(key, 2, b"b2") + signed(key, 3, b"b3", later_ms=9)))

    assert in_virtual_time(run) == [Code.TIMESTAMP_INVALID, Code.SEQUENCE_GAP]


def test_a_process_that_does_not_use_its_turn_loses_it(stores, stack):
    async def run():
        relay, key = Relay(stores[0], stack), SigningKey.generate()
        relay.publish(signed(key, 1, b"a1"))
        loser, seen = signed(key, 1, b"b1"), []
        for _ in range(20):
            relay.publish(loser)
            seq = len(relay.acknowledged) + 1
            seen += codes(relay.publish(signed(key, seq, b"a%d" % seq)))
            await trio.sleep(0.125)
        return seen

    assert in_virtual_time(run) == [Code.OK] * 4 + [Code.RATE_LIMITED] * 12 + [Code.OK] * 4


@pytest.mark.parametrize("yields", [False, True])
def test_after_a_contest_one_relay_takes_the_lane_for_a_while(stores, stack, yields):
    async def run():
        relay, key = Relay(stores[0], stack, yields=yields), SigningKey.generate()
        relay.publish(first := signed(key, 1, b"here"))
        await relay.bring(signed(key, 1, b"there"))
        assert relay.publish(first)[0].stored
        assert codes(relay.publish(signed(SigningKey.generate(), 1, b"other"))) == [Code.OK]
        during = relay.publish(signed(key, 2, b"next"))
        await trio.sleep(shared_lanes.CONTESTED_MS / 1000)
        return codes(during + relay.publish(signed(key, 2 if yields else 3, b"later")))

    assert in_virtual_time(run) == [Code.CATCHING_UP if yields else Code.OK, Code.OK]
