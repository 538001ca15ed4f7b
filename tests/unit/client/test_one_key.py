"""Several processes write with one key: the model's histories, and each rule by itself."""

import random
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trio

from luxrelay.bus import Code, SignatureScheme, SigningKey
from luxrelay.client import LaneSigner
from luxrelay.client.core.lanes import backlog
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.node.core.commit import shared_lanes
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.shared_lanes import ContestedLanes
from luxrelay.node.store import RelayStore

from .one_key import PARENT, History, Link, Plan, Relay, item, open_stores, payloads_of, process
from .virtual import in_virtual_time, true_ms


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def stores(stack, tmp_path):
    return open_stores(stack, tmp_path)


@pytest.mark.parametrize("count", [40, pytest.param(10_000, marks=pytest.mark.long)])
def test_every_acknowledged_message_stays_once_and_in_order(stores, count):
    for seed in range(count):
        History(stores, seed).run().check()


@pytest.mark.regression
def test_equal_messages_of_one_millisecond_at_different_relays_stay_two(stores):
    for seed in range(6):
        history = History(stores, seed)
        history.plan = Plan(2 + seed % 2, 2 + seed % 2, 3, equal=True)
        history.run().check()


@pytest.mark.regression
def test_an_equal_message_is_not_taken_for_one_that_another_relay_has_refused(stores):
    history = History(stores, 218)
    history.plan = Plan(2, 3, 6, equal=True)
    history.run().check()


@pytest.mark.regression
@pytest.mark.parametrize("seed", [941, 4402])
def test_a_date_before_another_process_s_message_is_corrected_at_the_same_relay(stores, seed):
    History(stores, seed).run().check()


def put_each_by_itself(store, messages, now_ms, put=RelayStore.put_many):
    return put(store, [replace(each, request=0) for each in messages], now_ms)


RULES = {
    "nothing is stored behind a lost slot": (RelayStore, "put_many", put_each_by_itself),
    "nor behind an early date": (ContestedLanes, "_keep_order", lambda *_: None),
    "all are signed again in order": (PublishBacklog, "_moves_in_order", lambda *_: False),
    "a rival of any date is proof": (backlog, "LIVE_TOLERANCE_MS", 0),
    "one relay takes the lane": (shared_lanes, "CONTESTED_MS", 0),
    "peers get the earlier messages first": (shared_lanes, "_HAND_OVER_MS", 0),
    "a displaced message counts as stored": (RelayStore, "keeps_loser", lambda *_: False),
    "another's equal message does not": (PublishBacklog, "_is_twin", lambda *_: False),
}
"""Where each is, and what stands in its place when it is taken out."""


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_the_histories_notice_a_missing_rule(stores, monkeypatch, rule):
    monkeypatch.setattr(*RULES[rule])
    with pytest.raises(AssertionError, match="in history"):
        test_every_acknowledged_message_stays_once_and_in_order(stores, 1000)


@pytest.mark.slow
def test_without_the_rules_the_histories_find_disorder_and_loss(stores, monkeypatch):
    for rule in list(RULES.values())[:6]:
        monkeypatch.setattr(*rule)
    faults = set()
    for seed in range(300):
        try:
            (history := History(stores, seed)).run().check()
        except AssertionError as error:
            if not history.plan.has_failover:
                faults.add((str(error).split()[0], history.plan.relays))
        if faults >= {("order", 1), ("loss", 2)}:
            return
    pytest.fail(f"only {faults}")


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize("turns", [True, False])
def test_a_busy_process_starves_no_other(stores, stack, monkeypatch, turns, packs):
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
                await process(key, [relay], random.Random(1), [b"a"], packs=packs)
            nursery.cancel_scope.cancel()
        return [b"a"] in [payloads_of(each.blob) for each in relay.acknowledged]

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


@pytest.mark.parametrize("payloads", [(b"a", b"b"), (b"b", b"a")], ids=["a first", "b first"])
@pytest.mark.parametrize("yields", [False, True])
def test_after_a_contest_one_relay_takes_the_lane_for_a_while(stores, stack, yields, payloads):
    async def run():
        relay = Relay(stores[0], stack, yields=yields)
        key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))  # so one order displaces
        relay.publish(first := signed(key, 1, payloads[0]))
        relay.bring(signed(key, 1, payloads[1]))
        assert relay.publish(first)[0].stored
        assert codes(relay.publish(signed(SigningKey.generate(), 1, b"other"))) == [Code.OK]
        during = relay.publish(signed(key, 2, b"next"))
        # A displacement is dated a millisecond after the arrival of its loser.
        await trio.sleep((shared_lanes.CONTESTED_MS + 2) / 1000)
        return codes(during + relay.publish(signed(key, 2 if yields else 3, b"later")))

    assert in_virtual_time(run) == [Code.CATCHING_UP if yields else Code.OK, Code.OK]


def test_a_peer_that_gets_nothing_delays_the_move_only_briefly(stores, stack):
    async def run():
        relay, key = Relay(stores[0], stack, yields=True), SigningKey.generate()
        relay.publish(first := signed(key, 1, b"here"))
        relay.links = [Link(None, 0)]
        relay.links[0].queue.append(first)
        relay.bring(signed(key, 1, b"there"))
        during = relay.publish(signed(key, 2, b"next"))
        await trio.sleep(2.01)  # a displacement is dated after the arrival of its loser
        return codes(during + relay.publish(signed(key, 2, b"next")))

    assert in_virtual_time(run) == [Code.RATE_LIMITED, Code.CATCHING_UP]
