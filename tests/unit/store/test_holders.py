"""A partner that floods a shared quota loses its own messages, however many keys it has."""

from dataclasses import replace

import pytest

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.store._quotas import OWN_LANES, LaneHolder

NOW, TOPIC, QUOTA = 1_700_000_000_000, topic_namespace("/freight/orders"), 200_000
CARRIER, LIAR = LaneHolder("carrier"), LaneHolder("liar")


@pytest.fixture
def opened(tmp_path):
    def opened(**limits):
        config = replace(RelayStoreConfig.small(), namespace_quota_bytes=QUOTA, **limits)
        return RelayStore.open(tmp_path, config, now_ms=NOW)

    return opened


class Sender:
    def __init__(self, number):
        key = SigningKey.from_seed(SignatureScheme.ED25519, number.to_bytes(32))
        self._signer = LaneSigner(key, TOPIC)
        self.sent = []

    def sign(self, count=1):
        for _ in range(count):
            header = MsgHeader.decode(self._signer.sign(bytes(1000), NOW).header)
            common = {"parent": TOPIC, "received_at": NOW, "replicated": True}
            self.sent.append(IncomingMessage(header=header, blob=bytes(1000), **common))
        return self.sent[-count:]

    def kept(self, store):
        return sum(store.has(each.header.content_id) for each in self.sent)


def flood(store, holder, *, at_once=1):
    messages = [Sender(1000 + number).sign()[0] for number in range(400)]
    outcomes = []
    for at in range(0, len(messages), at_once):
        outcomes += store._put_held(messages[at : at + at_once], NOW, holder)
    return outcomes


@pytest.mark.parametrize("at_once", [1, 400])
@pytest.mark.parametrize("through", [LIAR, CARRIER._replace(pushed=False)])
def test_a_flood_of_keys_evicts_only_itself(opened, through, at_once):
    own, honest = Sender(1), Sender(2)
    with opened() as store:
        store.put_many(own.sign(20), NOW)
        store._put_held(honest.sign(20), NOW, CARRIER)

        assert set(flood(store, through, at_once=at_once)) == {PutOutcome.STORED}

        assert (own.kept(store), honest.kept(store)) == (20, 20)
        assert store.stats().size_bytes <= QUOTA


def test_one_firm_may_use_the_whole_quota_and_never_waits(opened):
    honest = Sender(2)
    with opened() as store:
        assert set(store._put_held(honest.sign(400), NOW, CARRIER)) == {PutOutcome.STORED}
        assert store.stats().size_bytes > 0.8 * QUOTA
        assert store.has(honest.sent[-1].header.content_id)


def test_a_lane_is_not_taken_over_by_repeating_it_but_by_extending_it(opened):
    honest, refilled = Sender(2), Sender(3)
    with opened() as store:
        store._put_held(honest.sign(20), NOW, CARRIER)
        store._put_held(honest.sent, NOW, LIAR)
        store._put_held(refilled.sign(19), NOW, LIAR)
        store._put_held(refilled.sign(), NOW, OWN_LANES)

        flood(store, LIAR)

        assert (honest.kept(store), refilled.kept(store)) == (20, 20)


def test_a_partner_cannot_exceed_the_quota_of_a_queue_as_a_peer_of_the_cluster_can(opened):
    with opened(queues=frozenset({TOPIC})) as store:
        assert flood(store, LIAR)[-1] is PutOutcome.FULL
        assert store.stats().size_bytes <= QUOTA
        assert set(store.put_many(Sender(1).sign(5), NOW)) == {PutOutcome.STORED}


def test_lanes_remain_for_other_firms_and_are_given_back(opened):
    with opened(namespaces_max=80) as store:
        number = 0
        while store._spare_lanes_of(LIAR, 4):
            store._put_held(Sender(number := number + 1).sign(), NOW, LIAR)

        assert (number, store._spare_lanes_of(CARRIER, 4)) == (40, 5)
        store.expire(NOW + store.config.cold_store_ttl_ms + 1)
        assert store._spare_lanes_of(LIAR, 4) == 40
        assert not store._ledger.quotas.holders
        assert store._ledger.quotas.lanes_of(LIAR) == 0
