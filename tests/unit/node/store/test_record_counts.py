"""A store knows how many records a topic has, without reading a message."""

from dataclasses import replace

import pytest

from luxrelay.bus.records.pack import pack
from luxrelay.node.store import layout
from luxrelay.node.store.maintenance import pack_rows
from luxrelay.node.store.rocks import Database, RocksTable

from .test_erased_records import order_for, packed  # noqa: F401  a fixture
from .test_erasure import ROOMY


@pytest.fixture(params=[1, 5000], ids=["inline", "apart"])
def message(forge, now, request):
    def make(seq, records, at=now):
        blob = pack([(b"x" * request.param, b"")] * records) if records > 1 else b"plain"
        return forge.in_lane(seq, 1, blob=blob, at=at)

    return make


@pytest.fixture
def count(parent, monkeypatch):
    def of(store):
        assert store.verify() == []
        heads, _ = store.heads(parent, b"", 10)
        with monkeypatch.context() as patch:
            patch.delattr(RocksTable, "rows")
            return store._records_in(heads)

    return of


def test_the_count_follows_new_late_completed_and_expired_packs(open_store, message, count, now):
    store = open_store(**ROOMY)
    ttl_ms = store.config.cold_store_ttl_ms
    later = now + ttl_ms // 2
    store.put_many([message(1, 10), message(2, 1)], now)
    store.put_many([message(3, 2)], now)
    store.put_many([message(5, 20, later), message(4, 5, later)], later)
    assert count(store) == 38

    whole = message(6, 7, later)
    store.put_many([replace(whole, blob=None)], later)
    assert count(store) == 39
    store.put_many([whole, whole], later)
    assert count(store) == 45

    store.expire(now + ttl_ms + 1)
    assert count(store) == 32
    store.close()
    assert count(open_store(**ROOMY)) == 32


def test_the_count_follows_eviction(open_store, message, count, forge, now):
    store = open_store(**ROOMY | {"namespace_quota_bytes": 40_000, "when_full": "evict"})
    for seq in range(1, 80):
        store.put_many([message(seq, 3)], now)
    head = store.head(forge.lane(1))
    assert head.earliest_seq > 1
    assert count(store) == 3 * head.messages


def test_the_count_follows_erasure(open_store, packed, count, now):  # noqa: F811
    store, whole = open_store(**ROOMY), packed(1, b"a" * 5000, b"b", b"c")
    store.put_many([whole], now)
    for index in range(3):
        assert count(store) == 3 - index
        store.eraser.enforce([order_for(whole, index)])
        store.eraser.sweep([order_for(whole, index)])
    assert count(store) == 0


def test_a_store_without_counts_is_counted_while_it_changes(
    open_store, message, count, now, monkeypatch
):
    store = open_store(**ROOMY)
    store.put_many([message(seq, 3) for seq in range(2, 201)], now)
    store._database.drop(layout.COUNTED)
    store.close()
    monkeypatch.setattr(pack_rows, "ROWS_MAX", 1)

    store = open_store(**ROOMY)
    assert count(store) == 199 + 2 * pack_rows.STEPS_AT_OPENING
    store.put_many([message(1, 3)], now)
    store.put_many([message(201, 3)], now)
    store.close()

    store = open_store(**ROOMY)
    assert count(store) == 201 + 2 * (1 + 2 * pack_rows.STEPS_AT_OPENING)
    while store._count_records():
        pass
    assert count(store) == 603


@pytest.mark.parametrize("failing", ["write", "sync", "create"])
def test_a_store_without_counts_opens_on_a_full_disk_and_is_counted_later(
    open_store, message, count, now, failing
):
    def fail(database, *_):
        raise database._write_failed(OSError("IO error: No space left on device"))

    store = open_store(**ROOMY)
    store.put_many([message(1, 3)], now)
    store._database.drop(layout.COUNTED)
    store.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, failing, fail)
        store = open_store(**ROOMY)
        assert store.head(message(1, 3).header.namespace_id).messages == 1

    store.put_many([message(2, 5)], now)
    while store._count_records():
        pass
    assert (count(store), layout.COUNTED in store._database.names) == (8, True)
