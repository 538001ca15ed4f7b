"""Every number that a metric is made from is the truth about the rows (LP-6421 §8; 21-46)."""

from collections.abc import Callable
from typing import Any

from luxrelay.node.store import Lack, PutOutcome, RelayStore, layout

Opener = Callable[..., RelayStore]
TTL = 600_000


def test_every_number_is_that_of_the_rows(
    forge: Any, open_store: Opener, parent: Any, now: int
) -> None:
    """After puts, duplicates, expiry, eviction, handoff and reads each field is exact."""
    store = open_store(namespace_quota_bytes=20_000, hot_ttl_ms=2 * TTL)
    store.set_watermark(parent, parent, 1)
    store.put_many([forge.message(seq) for seq in (1, 2, 2)], now)
    store.expire(now + TTL)
    late = [forge.message(seq, namespace=forge.lane(2), at=now + TTL) for seq in range(1, 61)]
    store.put_many([*late, forge.message(9)], now + TTL)
    ids = [late[-1].header.message_id, forge.message(77).header.message_id]
    store.get_messages(ids, now + TTL)
    stats = store.stats()
    stored = store._ledger.slices.scan(layout.HEADERS, b"", b"")
    rows = [layout.decode_row(value) for _, value in stored]

    assert stats.messages == len(rows)
    assert stats.size_bytes == sum(layout.charge_bytes(row) for row in rows)
    assert stats.oldest_timestamp == min(row.timestamp for row in rows)
    assert stats.namespaces == 2
    assert stats.outcomes == {
        PutOutcome.ERASED: 0,
        PutOutcome.STORED: 62,
        PutOutcome.DUPLICATE: 1,
        PutOutcome.LOST_SLOT: 0,
        PutOutcome.EXPIRED: 1,
        PutOutcome.FULL: 0,
        PutOutcome.TABLE_FULL: 0,
    }
    assert stats.removed == 1
    assert stats.evicted[Lack.ACCOUNT] == 62 - 1 - len(rows) > 0
    assert sum(stats.refused.values()) == 0
    assert (stats.held, stats.handoffs, stats.unread_evicted) == (1, 1, 0)
    assert (stats.hot_hits, stats.hot_misses, stats.hit_rate) == (1, 1, 0.5)
    assert stats.hot_messages == len(rows)
    assert stats.gc.messages_deleted == 1
    assert stats.gc.cutoff_ms == now


def test_the_search_for_the_oldest_skips_what_was_deleted(
    forge: Any, open_store: Opener, now: int, monkeypatch: Any
) -> None:
    """RocksDB steps over each tombstone, so a scan from the start costs as much as a deletion."""
    store, starts = open_store(), []
    store.put_many([forge.message(seq, at=now + seq) for seq in range(1, 11)], now + 10)
    store.expire(now + TTL + 7)
    slices = type(store._ledger.slices)
    keys = slices.keys
    monkeypatch.setattr(slices, "keys", lambda *args: starts.append(args[2]) or keys(*args))

    assert store.stats().oldest_timestamp == now + 8
    assert starts == [layout.u64(now + 8)]

    store.expire(now + TTL + 10)
    assert store.stats().oldest_timestamp == 0
    store.put_many([forge.message(1, namespace=forge.lane(2), at=now + 11)], now + TTL + 10)
    assert store.stats().oldest_timestamp == now + 11
