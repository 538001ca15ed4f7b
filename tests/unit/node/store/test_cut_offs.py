"""What a cut-off covers leaves the store, and enters it by no way again."""

from dataclasses import replace

import pytest

from luxrelay.node.store import NamespaceQuery, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.cut_offs import CutOff, CutOffs

DAY = 86_400_000


@pytest.fixture
def store(tmp_path, now):
    with RelayStore.open(
        tmp_path / "store", RelayStoreConfig.small(), now_ms=now, apply_ttl=lambda _: None
    ) as opened:
        yield opened


def cut(store, topic, until_ms):
    store._topics.cut(CutOffs(until_ms, lambda each: CutOff(until_ms * (each == topic))))


def served(store, topic, now):
    return [each.seq for each in store.query(NamespaceQuery(namespace_id=topic), now).messages]


def test_no_copy_and_no_restored_message_passes_a_cut_off(store, forge, parent, now):
    store.put_many([forge.message(1, at=now)], now)
    cut(store, parent, now - 1000)
    old = forge.message(2, at=now - 1000)
    for each in old, replace(old, replicated=True), replace(old, expires_at=now + DAY):
        assert store.put_many([each], now) == [PutOutcome.EXPIRED]
    assert store.keep_losers([forge.message(1, at=now - 1000, blob=b"rival")], now) == [False]
    assert store.put_many([forge.message(3, at=now - 999)], now) == [PutOutcome.STORED]


def test_a_longer_retention_revives_nothing_behind_a_cut_off(store, forge, parent, now):
    store.put_many([forge.message(seq, at=now - 3 + seq) for seq in (1, 2, 3)], now)
    later = now + store.config.cold_store_ttl_ms + 1
    cut(store, parent, now - 1)
    store._topics.take(replace(store.config, namespace_ttls={parent: DAY}))
    while store._topics.is_moving:
        store._topics.move_some(later)
    assert served(store, parent, later) == [3]


def test_a_displaced_message_goes_with_the_others(store, forge, parent, now):
    rivals = [forge.message(1, at=now - 5, blob=blob) for blob in (b"a", b"b")]
    store.put_many(sorted(rivals, key=lambda x: x.header.content_id, reverse=True), now)
    assert len(store.losers.entries(now)) == 1
    store._topics.expire_before({parent: now}, now)
    assert (store.losers.entries(now), served(store, parent, now)) == ([], [])
    assert not store.verify()
