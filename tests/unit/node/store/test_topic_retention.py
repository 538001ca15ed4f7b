"""Topics with their own time to live, and queues."""

from dataclasses import replace

import pytest

from luxrelay.node.store import Lack, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.queues import Releasable

STORED, FULL = PutOutcome.STORED, PutOutcome.FULL
HOUR_MS = 3_600_000


@pytest.fixture
def size(forge, open_store, now):
    probe = open_store("probe")
    probe.put_many([forge.in_lane(1, 1)], now)
    return probe.stats().size_bytes


def jobs(forge, first, last, **changes):
    return [replace(forge.in_lane(seq, 1), **changes) for seq in range(first, last + 1)]


def plain(forge, first, last, now):
    return [
        forge.message(x, sender=2, namespace=forge.lane(2), at=now + 1)
        for x in range(first, last + 1)
    ]


def test_a_topic_has_its_own_time_to_live_also_after_a_change(forge, tmp_path, parent, now):
    def left(ttls, hours, messages=()):
        config = replace(RelayStoreConfig.small(), namespace_ttls=ttls)
        with RelayStore.open(tmp_path, config, now_ms=now, apply_ttl=lambda _: None) as store:
            store.put_many(messages, now)
            store.expire(now + round(hours * HOUR_MS))
            assert store.verify() == []
            return [store.head(forge.lane(each)).messages for each in (1, 2)]

    mixed = [
        x for pair in zip(jobs(forge, 1, 5), plain(forge, 1, 5, now), strict=True) for x in pair
    ]
    assert left({parent: HOUR_MS}, 0.5, mixed) == [5, 0]
    assert left({parent: 9 * HOUR_MS}, 2) == [5, 0]
    assert left({}, 2) == [0, 0]


@pytest.mark.parametrize("when_full", ["evict", "refuse"])
def test_a_full_queue_deletes_only_finished_jobs(forge, open_store, parent, size, when_full):
    now = forge.in_lane(1, 1).received_at
    store = open_store(
        namespace_quotas={parent: 10 * size}, queues=frozenset({parent}), when_full=when_full
    )
    assert store.put_many(jobs(forge, 1, 12), now) == [STORED] * 10 + [FULL] * 2
    assert "the queue is full" in store.why_full(forge.in_lane(11, 1))
    store.queues.released = lambda _queue, _head: Releasable(3, now - 1)  # they came too late
    assert store.put_many(jobs(forge, 11, 11), now) == [FULL]
    store.queues.released = lambda _queue, _head: Releasable(3, now)
    assert store.put_many(jobs(forge, 11, 14), now) == [STORED] * 3 + [FULL]
    assert store.put_many(jobs(forge, 14, 30, replicated=True), now) == [STORED] * 17
    store.expire(now)
    head = store.head(forge.lane(1))
    assert (head.floor, head.earliest_seq, head.messages) == (3, 4, 27)
    assert (store.keeps_older(forge.lane(1), parent), store.evictions[0]) == (False, 0)
    assert store.verify() == []


def test_a_full_store_evicts_other_topics_before_a_queue(forge, open_store, parent, size, now):
    store = open_store(max_storage_bytes=20 * size, queues=frozenset({parent}), gc_chunk_size=4)
    store.put_many(jobs(forge, 1, 10), now)
    assert store.put_many(plain(forge, 1, 40, now), now + 1) == [STORED] * 40
    assert store.head(forge.lane(1)).messages == 10
    assert store.stats().evicted[Lack.STORE] >= 30
