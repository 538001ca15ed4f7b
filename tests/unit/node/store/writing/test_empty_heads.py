"""Lanes come and go: what the store keeps of them, for how long, and what it tells readers."""

from dataclasses import replace

import pytest

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.node.store import PutOutcome, layout
from luxrelay.node.store.queues import Releasable
from luxrelay.node.store.topic_rules import TopicRule, TopicRules

STORED, FULL = PutOutcome.STORED, PutOutcome.FULL
TTL = 600_000
HORIZON = TTL + TTL // 2
"""The age at which a lane may be forgotten."""


def put(store, forge, senders, at, seq=1):
    return store.put_many([forge.in_lane(seq, each, at=at) for each in senders], at)


def listed(store):
    return {head.namespace_id for head in store.heads(None, b"", 0)[0]}


def rows(store):
    """Count the rows on disk that belong to lanes."""
    database, past = store._database, layout.PAST_PREFIX
    tables = layout.NAMESPACES, layout.LANES, layout.FORGOTTEN
    keys = [database.keys(each, b"", b"") for each in tables]
    keys.append(database.keys(layout.META, past, layout.after(past)))
    return sum(len(list(each)) for each in keys)


@pytest.mark.parametrize("when_full", ["evict", "refuse"])
def test_only_lanes_with_unexpired_messages_refuse_a_new_one(forge, open_store, now, when_full):
    store = open_store(namespaces_max=3, when_full=when_full)
    store.set_watermark(forge.lane(9), forge.lane(9), 0)

    assert put(store, forge, range(1, 5), now) == [STORED] * 3 + [FULL]
    assert put(store, forge, range(4, 8), now + TTL) == [STORED] * 3 + [FULL]
    assert put(store, forge, [1], now + TTL, seq=2) == [FULL]
    assert (store.stats().lanes, store.verify()) == (3, [])


@pytest.mark.parametrize("handoff", [False, True])
def test_the_tables_level_off_and_nobody_is_refused(forge, open_store, now, handoff):
    rules = TopicRules((TopicRule("/orders/**"),))
    store = open_store(namespaces_max=4, topic_rules=rules)
    sizes = []
    for wave in range(60):
        at = now + wave * TTL
        for number in range(4 * wave, 4 * wave + 4):
            topic, lane = (NamespaceId(bytes([kind, number]) * 10) for kind in (1, 2))
            message = forge.message(1, at=at, namespace=lane, parent=topic)
            assert store.put_many([message], at) == [STORED]
            if handoff:
                store.set_watermark(topic, topic, 0)
                store.set_watermark(lane, topic, 1)
        store.expire(at + TTL)
        sizes.append((store.stats().namespaces, store.stats().unlisted, rows(store)))

    assert max(sizes[40:]) <= max(sizes[20:40])
    assert all(heads <= 6 and unlisted <= 40 for heads, unlisted, _ in sizes[20:])
    assert store.verify() == []


def test_a_head_is_listed_until_its_horizon_and_then_found_by_its_id(
    forge, open_store, parent, now
):
    store, lane = open_store(namespaces_max=5), forge.lane(1)
    store.put_many([forge.in_lane(seq, 1) for seq in (1, 2, 5)], now)
    before = store.head(lane)

    store.expire(now + HORIZON - 1)
    assert listed(store) == {lane}
    assert store.horizon_ms(parent, now + HORIZON - 1) < now
    assert store.forgotten_ms(parent) < now

    store.expire(now + HORIZON)
    for _ in range(2):
        head = store.head(lane)
        assert (head.latest_seq, head.latest_header_hash) == (5, before.latest_header_hash)
        assert (head.parent, head.floor, head.contiguous_seq, head.floor_ms) == (parent, 5, 5, now)
        assert listed(store) == set()
        assert store.horizon_ms(parent, now + HORIZON) == now
        assert store.forgotten_ms(parent) == store.forgotten_ms(None) == now
        store.close()
        store = open_store(namespaces_max=5)

    assert put(store, forge, [1], now + HORIZON, seq=6) == [STORED]
    head = store.head(lane)
    assert (head.contiguous_seq, head.floor_ms, listed(store)) == (6, now, {lane})
    assert (store.stats().unlisted, store.verify()) == (0, [])


def test_forgetting_a_topic_alarms_only_readers_that_may_have_missed_it(
    forge, open_store, parent, now
):
    rules = TopicRules((TopicRule("/**"),), exempt=frozenset({parent}))
    store, name = open_store(namespaces_max=5, topic_rules=rules), "/shop/carts/1"
    topic = topic_namespace(name)
    store.topic_rows.write({topic: name})
    store.put_many([forge.message(1, namespace=topic, parent=topic)], now)
    store.expire(now + HORIZON)

    beginnings = "", "/", "/sh", "/shop/", "/shop/carts/", "/shop/orders/", "/chat/"
    assert [store.forgotten_ms(None, x) == now for x in beginnings] == [True] * 5 + [False] * 2
    assert store.forgotten_ms(parent) < store.forgotten_ms(topic) == now

    restored = open_store("restored", topic_rules=rules)
    restored.resume(store.states())
    assert restored.forgotten_ms(None, "/shop/carts/") == now


def test_heads_stay_listed_for_an_archive_behind_the_gateway(forge, open_store, now):
    store = open_store(namespaces_max=5, lasting_heads_max=5)
    put(store, forge, range(1, 6), now)

    store.expire(now + 1000 * TTL)

    assert len(listed(store)) == 5


def test_of_many_similar_lanes_the_oldest_are_evicted(forge, open_store, parent, now):
    quotas = {parent: 60 * layout.INDEX_BYTES}
    store = open_store(namespace_quotas=quotas)
    for sender in range(1, 81):
        if sender == 30:
            store.close()
            store = open_store(namespace_quotas=quotas)
        at = now + sender
        store.put_many([forge.in_lane(1, sender, at=at, blob=bytes(1 + sender))], at)

    kept = [each for each in range(1, 81) if store.head(forge.lane(each)).messages]

    assert kept == list(range(kept[0], 81))
    assert 30 < kept[0] < 65


def test_a_few_heads_stay_listed_for_ever(forge, open_store, now):
    store = open_store(namespaces_max=30)
    for sender in range(1, 9):
        put(store, forge, [sender], now + sender)
        store.expire(now + sender + TTL)

    store.expire(now + 1000 * TTL)

    assert listed(store) == {forge.lane(each) for each in (6, 7, 8)}


def test_an_evicted_lane_is_remembered_while_a_peer_may_have_it(forge, open_store, parent, now):
    size = 3 * layout.INDEX_BYTES
    store = open_store(namespaces_max=2, forgotten_max=5, namespace_quotas={parent: size})
    for sender in range(1, 41):
        assert put(store, forge, [sender], now + sender) == [STORED]
        assert store.stats().namespaces <= 5

    store.expire(now + TTL - 1)
    heads = [store.head(forge.lane(each)) for each in range(1, 41)]
    assert all(head.latest_seq == 1 for head in heads)
    assert sum(head.evicted_seq for head in heads) == 40 - store.stats().lanes
    assert store.forgotten_ms(parent) > now

    store.expire(now + HORIZON + 40)
    assert store.stats().unlisted == 5
    assert store.verify() == []


def test_heads_that_cannot_expire_have_a_limit_too(forge, open_store, parent, now):
    size = 3 * layout.INDEX_BYTES
    store = open_store(namespaces_max=2, forgotten_max=1, namespace_quotas={parent: size})
    for sender in range(1, 41):
        put(store, forge, [sender], now + sender)

    store.expire(now + 50)

    assert store.stats().unlisted <= 10


def test_gaps_say_what_was_evicted_also_after_a_restart(forge, open_store, parent, now):
    quotas = {parent: 6 * layout.INDEX_BYTES}
    store, lane = open_store(namespace_quotas=quotas), forge.lane(1)
    for seq in range(1, 9):
        put(store, forge, [1], now + seq, seq)
    evicted = store.head(lane).floor
    store.expire(now + 8 + TTL)
    store.close()

    gaps = open_store(namespace_quotas=quotas).head(lane).deleted(1, 8)

    assert [(x.first, x.last, x.reason) for x in gaps] == [
        (2, evicted, "evicted"),
        (evicted + 1, 8, "expired"),
    ]
    assert {(x.parent_id, x.newest_ms) for x in gaps} == {(parent, now + 8)}


@pytest.mark.parametrize("past_ms", [0, TTL // 2], ids=["swept", "with its slice"])
def test_a_lasting_senders_gap_is_dated_by_what_it_lost(forge, open_store, now, past_ms):
    store = open_store()
    put(store, forge, [1], now)
    put(store, forge, [1], now + TTL - 1, seq=2)

    store.expire(now + TTL + past_ms)

    assert [gap.newest_ms for gap in store.head(forge.lane(1)).deleted(0, 1)] == [now]


def test_the_horizon_waits_for_messages_that_the_archive_holds(forge, open_store, parent, now):
    store = open_store(namespaces_max=5)
    store.set_watermark(parent, parent, 0)
    put(store, forge, [1], now)
    later = now + 10 * TTL

    store.expire(later)
    assert store.horizon_ms(parent, later) == store.horizon_ms(None, later) == now - 1

    store.set_watermark(forge.lane(1), parent, 1)
    store.expire(later)
    assert store.horizon_ms(parent, later) == later - HORIZON
    assert listed(store) == {parent}


def test_a_clock_that_has_jumped_gives_no_horizon(open_store, parent, now):
    assert open_store(now=0.0).horizon_ms(parent, now + 10_000 * TTL) == 0


def test_a_store_knows_nothing_of_what_had_expired_at_its_start(open_store, parent, now):
    assert open_store().forgotten_ms(parent) == now - TTL


def test_a_topic_that_returns_is_still_held_for_the_archive(forge, open_store, parent, now):
    store = open_store(namespaces_max=5, topic_rules=TopicRules((TopicRule("/orders/**"),)))
    store.set_watermark(parent, parent, 0)
    store.expire(now)
    assert listed(store) == set()

    put(store, forge, [1], now)
    store.expire(now + 10 * TTL)

    assert (store.stats().held, store.verify()) == (1, [])


@pytest.mark.parametrize("age", [TTL, HORIZON])
def test_an_empty_lane_begins_again(forge, open_store, parent, now, age):
    store, lane = open_store(namespaces_max=5), forge.lane(1)
    store.put_many([forge.in_lane(seq, 1) for seq in (1, 2, 3)], now)
    store.set_watermark(lane, parent, 3)
    store.expire(now + age)

    assert put(store, forge, [1], now + age, seq=2) == [STORED]

    for _ in range(2):
        head = store.head(lane)
        assert (head.floor, head.contiguous_seq, head.latest_seq) == (0, 0, 2)
        assert (head.latest_timestamp, store.expected(lane)) == (now + age, [(1, 1)])
        assert (store.watermark(lane), store.forgotten_ms(parent)) == (0, now)
        assert store.verify() == []
        store.close()
        store = open_store(namespaces_max=5)


def test_a_lane_begins_again_below_messages_that_are_still_stored(forge, open_store, now):
    store, lane = open_store(), forge.lane(1)
    store.put_many([forge.in_lane(1, 1), forge.in_lane(2, 1)], now)
    put(store, forge, [1], now + 1000, seq=3)
    store.expire(now + TTL)

    put(store, forge, [1], now + TTL)
    store.close()

    head = (store := open_store()).head(lane)
    assert (head.floor, head.earliest_seq, head.latest_seq) == (0, 1, 3)
    assert (head.contiguous_seq, store.expected(lane)) == (1, [(2, 2)])
    assert head.answer(None).newest_ms == now + TTL > head.latest_timestamp
    assert store.verify() == []


@pytest.mark.parametrize("seq", [1, 3])
def test_a_lane_that_begins_again_expects_no_deleted_end(forge, open_store, now, seq):
    store, lane = open_store(), forge.lane(1)
    put(store, forge, [1], now + 1000, seq=2)
    store.put_many([forge.in_lane(5, 1)], now)
    store.expire(now + TTL)

    assert put(store, forge, [1], now + TTL, seq=seq) == [STORED]

    for _ in range(2):
        head, ends_ms = store.head(lane), now + (TTL if seq == 3 else 1000)
        assert head.contiguous_seq == head.latest_seq == max(2, seq)
        assert (head.latest_timestamp, store.expected(lane)) == (ends_ms, [])
        assert store.verify() == []
        store.close()
        store = open_store()


def test_a_message_from_the_future_that_comes_back_does_not_begin_its_lane_again(
    forge, open_store, now
):
    """It has expired by its arrival, with a higher sequence that is dated earlier."""
    store, lane, later_ms = open_store(), forge.lane(1), now + TTL * 3 // 2
    ahead = replace(forge.in_lane(1, 1, at=now + TTL), received_at=now)
    store.put_many([ahead, forge.in_lane(2, 1)], now)
    put(store, forge, [1], now + TTL, seq=3)
    store.expire(later_ms)
    assert store.head(lane).floor_ms == ahead.header.timestamp

    assert store.put_many([replace(ahead, received_at=later_ms)], later_ms) == [STORED]

    assert (store.head(lane).floor, store.expected(lane)) == (2, [])


def test_an_evicted_message_that_comes_back_does_not_begin_its_lane_again(
    forge, open_store, parent, now
):
    store, lane = open_store(namespace_quotas={parent: 3 * layout.INDEX_BYTES}), forge.lane(1)
    first = forge.in_lane(1, 1, at=now + 5)
    store.put_many([first, forge.in_lane(2, 1, at=now)], now + 5)
    for sender in range(2, 6):
        put(store, forge, [sender], now + 10)
    floor = store.head(lane).floor

    store.put_many([first], now + 20)

    assert store.head(lane).floor >= floor > 0
    assert store.head(lane).latest_seq == 2


def test_a_message_of_a_forgotten_lane_cannot_be_replayed(forge, open_store, now):
    store = open_store(namespaces_max=1, forgotten_max=1)
    for sender in range(1, 5):
        put(store, forge, [sender], now + sender * HORIZON)
        store.expire(now + (sender + 1) * HORIZON)
    assert store.head(forge.lane(1)).latest_seq == 0

    again = forge.in_lane(1, 1, at=now + HORIZON, received_at=now + 5 * HORIZON)

    assert store.put_many([again], now + 5 * HORIZON) == [PutOutcome.EXPIRED]


def test_a_queue_lets_finished_lanes_go_when_lanes_get_short(forge, open_store, parent, now):
    store = open_store(namespaces_max=10, queues=frozenset({parent}))
    finished = {forge.lane(each) for each in range(3, 30)}
    store.queues.released = lambda _queue, head: Releasable(int(head.namespace_id in finished), now)
    put(store, forge, range(1, 7), now)
    store.set_watermark(forge.lane(3), parent, 0)
    store.expire(now)
    assert store.stats().lanes == 6

    put(store, forge, range(7, 10), now)
    store.expire(now)
    assert store.stats().lanes == 6
    assert put(store, forge, range(10, 37), now) == [STORED] * 27
    assert put(store, forge, [37], now) == [FULL]

    kept = {each for each in range(1, 37) if store.head(forge.lane(each)).messages}
    assert kept == {1, 2, 3, *range(30, 37)}
    assert store.verify() == []
