"""A partner that floods a shared quota loses its own messages, however many keys it has."""

from dataclasses import replace

import pytest

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.routes import OWN, UNKNOWN, Provenance

NOW, TOPIC, QUOTA = 1_700_000_000_000, topic_namespace("/freight/orders"), 200_000
CARRIER, LIAR = ("carrier",), ("liar",)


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


def lanes(messages, route):
    return {each.header.namespace_id: route for each in messages}


def put(store, messages, route, firms=3):
    return store._put_routed(messages, NOW, Provenance(lanes(messages, route), firms))


def flood(store, route, *, at_once=1):
    messages = [Sender(1000 + number).sign()[0] for number in range(400)]
    outcomes = []
    for at in range(0, len(messages), at_once):
        outcomes += put(store, messages[at : at + at_once], route)
    return outcomes


@pytest.mark.parametrize("at_once", [1, 400])
@pytest.mark.parametrize("through", [LIAR, CARRIER + LIAR, ("carrier", "harbour", "liar")])
@pytest.mark.parametrize("route", [CARRIER, ("carrier", "harbour")])
def test_a_flood_of_keys_evicts_only_itself(opened, route, through, at_once):
    own, honest = Sender(1), Sender(2)
    with opened() as store:
        store.put_many(own.sign(20), NOW)
        put(store, honest.sign(20), route)

        assert set(flood(store, through, at_once=at_once)) == {PutOutcome.STORED}

        assert (own.kept(store), honest.kept(store)) == (20, 20)
        assert store.stats().size_bytes <= QUOTA


def test_one_firm_may_use_the_whole_quota_and_never_waits(opened):
    honest = Sender(2)
    with opened() as store:
        assert set(put(store, honest.sign(400), CARRIER)) == {PutOutcome.STORED}
        assert store.stats().size_bytes > 0.8 * QUOTA
        assert store.has(honest.sent[-1].header.content_id)


def test_a_lane_is_not_taken_over_by_repeating_it_but_by_extending_it(opened):
    honest, refilled = Sender(2), Sender(3)
    with opened() as store:
        put(store, honest.sign(20), CARRIER)
        put(store, honest.sent, LIAR)
        put(store, refilled.sign(19), LIAR)
        put(store, refilled.sign(), OWN)

        flood(store, LIAR)

        assert (honest.kept(store), refilled.kept(store)) == (20, 20)


def test_invented_routes_gain_nothing(opened):
    honest = Sender(2)
    with opened() as store:
        put(store, honest.sign(20), CARRIER)
        for number in range(400):
            put(store, Sender(1000 + number).sign(), ("liar", "carrier", str(number % 50)))
        assert honest.kept(store) == 20


def test_a_lane_that_a_liar_has_brought_first_outlasts_its_flood_and_a_restart(opened):
    own, honest = Sender(1), Sender(2)
    with opened() as store:
        store.put_many(own.sign(20), NOW)
        put(store, honest.sign(20), LIAR)
        store._note_routes(lanes(honest.sent, CARRIER))
        put(store, [Sender(100 + number).sign()[0] for number in range(60)], LIAR)
    with opened() as store:
        flood(store, LIAR)
        assert (own.kept(store), honest.kept(store)) == (20, 20)


def test_a_lane_of_a_catch_up_takes_the_route_that_a_link_states_later(opened):
    own = Sender(1)
    with opened() as store:
        put(store, own.sign(20), UNKNOWN, firms=0)
        store._note_routes(lanes(own.sent, OWN))
        flood(store, UNKNOWN)
        assert own.kept(store) == 20


def test_a_partner_leaves_room_in_a_queue_by_whatever_route(opened):
    with opened(queues=frozenset({TOPIC})) as store:
        for route in (LIAR, CARRIER + LIAR, LIAR + CARRIER):
            assert flood(store, route, at_once=50)[-1] is PutOutcome.FULL
        assert 0.45 * QUOTA < store.stats().size_bytes < 0.6 * QUOTA
        assert set(put(store, Sender(2).sign(3), CARRIER)) == {PutOutcome.STORED}
        clients = [replace(each, replicated=False) for each in Sender(1).sign(30)]
        assert set(store.put_many(clients, NOW)) == {PutOutcome.STORED}


def test_only_a_peer_of_the_cluster_may_exceed_the_quota_of_a_queue(opened):
    with opened(queues=frozenset({TOPIC})) as store:
        assert set(put(store, Sender(1).sign(200), OWN, firms=0)) == {PutOutcome.STORED}
        assert put(store, Sender(2).sign(), CARRIER) == [PutOutcome.FULL]
        assert put(store, Sender(2).sign(), CARRIER, firms=0) == [PutOutcome.STORED]


def test_lanes_remain_for_other_firms_and_are_given_back(opened):
    messages = [Sender(number).sign()[0] for number in range(100)]

    def spare(route):
        return 60 - len(store._lanes_beyond_share(lanes(messages[40:], route), 2))

    with opened(namespaces_max=80) as store:
        assert spare(LIAR) == 40
        put(store, messages[:40], LIAR)
        assert (spare(LIAR), spare(LIAR + CARRIER), spare(CARRIER)) == (0, 0, 5)
        store.expire(NOW + store.config.cold_store_ttl_ms + 1)
        assert spare(LIAR) == 40
        assert not store._ledger.quotas.routes
        assert not store._ledger.quotas.lanes_by_route
