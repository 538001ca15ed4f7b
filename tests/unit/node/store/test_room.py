"""A store of a closed network: who is refused when it is full, and what is never evicted."""

import random
from collections import Counter
from functools import partial

import pytest

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, PutOutcome, WhenFull
from luxrelay.node.store.messages import ClientMessage, OwnMessage
from luxrelay.node.store.routes import Provenance
from luxrelay.node.store.topic_rules import TopicRule, TopicRules

STORED, FULL = PutOutcome.STORED, PutOutcome.FULL
TOPIC, OTHER, REPLIES = "/shop/1/orders", "/shop/1/stock", "/shop/1/orders/replies"
DEAD = "/shop/1/failed"
KIB = 1024
RELAY = 10**6


def key_of(sender):
    return SigningKey.from_seed(SignatureScheme.ED25519, sender.to_bytes(32))


class Senders:
    """Publishes to a store as a relay does: the name first, and a refused sequence again."""

    def __init__(self, store, now):
        self.store, self.now = store, now
        self._signers, self._refused = {}, {}
        store.eraser.name_relays([key_of(RELAY).public_field])

    def put(self, topic, sender=0, kind=ClientMessage):
        parent = topic_namespace(topic)
        sender = RELAY if kind is OwnMessage else sender
        if (topic, sender) not in self._signers:
            self.store.topic_rows.write({parent: topic})
            self._signers[topic, sender] = LaneSigner(key_of(sender), parent)
        signed = self._refused.pop((topic, sender), None)
        signed = signed or self._signers[topic, sender].sign(bytes(300), self.now)
        self.last = kind(
            header=MsgHeader.decode(signed.header),
            blob=signed.blob,
            parent=parent,
            received_at=self.now,
            replicated=kind is IncomingMessage,
        )
        (outcome,) = self.store.put_many([self.last], self.now)
        if outcome is FULL:
            self._refused[topic, sender] = signed
        return outcome is STORED

    def fill(self, topic, sender=0, kind=ClientMessage, most=1000):
        """Return how many messages were stored before the first refusal."""
        return next((n for n in range(most) if not self.put(topic, sender, kind)), most)

    def why(self):
        return self.store.why_full(self.last)

    def size(self, topic):
        return self.store._size_of(topic_namespace(topic))


@pytest.fixture
def closed(open_store, now):
    def opened(**changes):
        limits = {"closed_network": True, "when_full": "refuse", "namespace_quota_bytes": 100 * KIB}
        return Senders(open_store(**limits | changes), now)

    return opened


@pytest.mark.parametrize(
    ("limits", "remedy"),
    [
        ({}, "raise the topic's quota_bytes"),
        ({"max_storage_bytes": 100 * KIB, "namespace_quota_bytes": 2**20}, "max_storage_bytes"),
    ],
)
def test_the_largest_sender_is_refused_first(closed, limits, remedy):
    senders = closed(**limits)
    senders.fill(TOPIC)
    assert 94 * KIB < senders.size(TOPIC) < 97 * KIB
    assert remedy in senders.why()
    assert "the rest is for smaller senders" in senders.why()
    assert senders.put(TOPIC, 1)
    assert not senders.put(TOPIC)
    assert senders.store.evictions[0] == 0


@pytest.mark.parametrize("queues", [(), (topic_namespace(TOPIC),)], ids=["topic", "queue"])
def test_what_has_a_receipt_exceeds_the_quota_and_the_store_by_half(closed, queues):
    senders = closed(max_storage_bytes=120 * KIB, queues=frozenset(queues))
    senders.fill(TOPIC)
    senders.fill(TOPIC, 1, IncomingMessage)
    assert 178 * KIB < senders.size(TOPIC) <= 180 * KIB
    senders.store.expire(senders.now)
    assert (senders.store.evictions[0], senders.store.verify()) == (0, [])


@pytest.mark.parametrize("rules", [(), (TopicRule("/shop/**", quota_bytes=60 * KIB),)])
@pytest.mark.parametrize("first", [TOPIC, DEAD])
def test_a_backlog_and_its_dead_letters_leave_each_other_their_room(closed, rules, first):
    limits = {"namespace_quota_bytes": 60 * KIB, "max_storage_bytes": 800 * KIB}
    senders = closed(topic_rules=TopicRules(rules), **limits)
    counts = [
        senders.fill(topic, kind=OwnMessage if topic == DEAD else ClientMessage)
        for topic in (first, *{TOPIC, DEAD} - {first})
    ]
    assert all(50 < each < 100 for each in counts)


def test_the_dead_letters_of_all_topics_have_a_quarter_on_top_of_the_store(closed):
    empty = closed(max_storage_bytes=200 * KIB, namespace_quota_bytes=2**20)
    room = empty.fill(OTHER)
    empty.store.close()
    senders = closed(max_storage_bytes=200 * KIB, namespace_quota_bytes=2**20, name="second")
    senders.fill(DEAD, kind=OwnMessage)
    assert "the room for its dead letters is full" in senders.why()
    for number in range(3):  # each leaves a part to the next
        assert senders.fill(f"/jobs/{number}/dead-letters", kind=OwnMessage)
    assert 40 * KIB < senders.store.stats().size_bytes <= 50 * KIB
    assert senders.fill(OTHER) == room


def test_a_full_store_takes_dead_letters(closed):
    senders = closed(max_storage_bytes=100 * KIB)
    for sender in range(8):
        senders.fill(TOPIC, sender)
    assert not senders.put(OTHER)
    assert senders.fill(DEAD, kind=OwnMessage) > 10


def test_a_client_cannot_take_the_room_of_dead_letters(closed):
    senders = closed(max_storage_bytes=400 * KIB)
    for sender in range(3):
        senders.fill(DEAD, sender)
    assert senders.fill(DEAD, kind=OwnMessage) > 50


def test_a_dead_letter_gets_a_lane_that_its_topics_senders_do_not(closed):
    senders = closed(namespaces_max=16, topic_rules=TopicRules((TopicRule("/shop/**"),)))
    assert not all(senders.put(TOPIC, sender) for sender in range(16))
    assert not senders.put(DEAD)
    assert senders.put(DEAD, kind=OwnMessage)


def test_retried_letters_go_only_when_their_room_runs_out(closed):
    senders = closed(max_storage_bytes=2**20)
    senders.fill(DEAD, kind=OwnMessage, most=20)
    lane = senders.last.header.namespace_id
    senders.store.drop_retried(lane, lambda *_: True)
    assert senders.store.head(lane).messages == 20
    senders.fill(DEAD, kind=OwnMessage)
    senders.store.drop_retried(lane, lambda seq, _: seq != 11)
    assert senders.store.head(lane).earliest_seq == 11
    senders.store.drop_retried(lane, lambda seq, _: seq < 100)
    assert not senders.store.keeps_older(lane, senders.last.parent)
    assert senders.fill(DEAD, kind=OwnMessage) >= 9
    assert senders.store.verify() == []


def test_on_the_open_network_a_copy_exceeds_no_limit(closed):
    senders = closed(closed_network=False)
    senders.fill(TOPIC, 1, IncomingMessage)
    assert senders.size(TOPIC) <= 100 * KIB


def test_replies_and_the_topics_that_choose_it_evict(closed):
    rules = TopicRules((TopicRule("/logs/**", when_full=WhenFull.EVICT),))
    senders = closed(topic_rules=rules, topic_choices={topic_namespace(OTHER): WhenFull.EVICT})
    for topic in (REPLIES, OTHER, "/logs/1"):
        assert senders.fill(topic, most=150) == 150
        assert senders.size(topic) <= 100 * KIB
    assert senders.fill(TOPIC, most=150) < 150
    assert [each[0] for each in senders.store.fullest()] == [topic_namespace(TOPIC)]


def test_a_full_store_takes_room_from_replies_but_not_the_newest(closed):
    senders = closed(max_storage_bytes=200 * KIB, namespace_quota_bytes=200 * KIB)
    senders.fill(REPLIES, most=100)
    senders.fill(TOPIC)
    assert senders.size(TOPIC) > 180 * KIB
    assert 0 < senders.size(REPLIES) <= 2 * KIB
    assert senders.fill(REPLIES, most=30) == 30


@pytest.mark.parametrize("when_full", WhenFull)
@pytest.mark.parametrize("seed", range(3))
def test_a_topic_that_refuses_never_loses_a_message(closed, when_full, seed):
    kept = {topic_namespace(each): WhenFull.REFUSE for each in (TOPIC, OTHER)}
    senders = closed(
        max_storage_bytes=60 * KIB,
        namespace_quota_bytes=25 * KIB,
        when_full=when_full,
        topic_choices=kept,
    )
    rng, stored = random.Random(seed), Counter()
    for turn in range(300):
        topic = rng.choice([TOPIC, OTHER, REPLIES, "/any/1/topic"])
        kind = rng.choice([ClientMessage, ClientMessage, IncomingMessage])
        stored[topic_namespace(topic)] += senders.put(topic, rng.randrange(3), kind)
        if turn % 50 == 49:
            senders.store.expire(senders.now)
    store = senders.store
    for topic in kept:
        assert sum(store.head(lane).messages for lane in store.lanes_of(topic)) == stored[topic]
    assert store.verify() == []


@pytest.mark.parametrize("pattern", ["/state/**", "**"])
def test_a_topic_for_each_order_leaves_lanes_to_others(closed, pattern):
    senders = closed(namespaces_max=40, topic_rules=TopicRules((TopicRule(pattern),)))
    assert sum(senders.put(f"/state/order-{number}") for number in range(40)) == 36
    assert "the rest is for other topics" in senders.why()
    assert sum(senders.put(f"/state/order-{number}", 1) for number in range(36)) == 3
    assert senders.put(TOPIC)


def test_short_lived_senders_leave_lanes_to_others(closed):
    senders = closed(namespaces_max=40)
    assert sum(senders.put(TOPIC, number) for number in range(40)) == 36
    assert senders.put(OTHER)
    assert senders.put(TOPIC, 50, IncomingMessage)


def test_a_key_that_publishes_at_two_firms_has_a_partners_share_and_loses_nothing(closed):
    senders = closed(max_storage_bytes=100 * KIB)
    store, own = senders.store, senders.fill(TOPIC, most=10)
    lane, put_many = senders.last.header.namespace_id, store.put_many
    store.put_many = partial(store._put_routed, provenance=Provenance({lane: ("carrier",)}, 1))
    brought = senders.fill(TOPIC, kind=IncomingMessage)
    assert 20 * KIB < senders.size(TOPIC) <= 60 * KIB
    store.put_many = put_many
    senders.fill(TOPIC, 1)
    store.expire(senders.now)
    assert store.head(lane).messages == own + brought
