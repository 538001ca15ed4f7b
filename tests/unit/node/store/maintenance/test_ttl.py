"""A changed time to live reaches the messages that are stored."""

from dataclasses import replace
from itertools import count

import pytest

from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, RelayStore, RelayStoreConfig
from luxrelay.node.store.rocks import Database

MINUTE, DAY = 60_000, 86_400_000
LARGE = bytes(range(256)) * 20


@pytest.fixture
def opened(tmp_path, now):
    """Open the one store as a node does, with batches of two messages."""

    def open_with(ttl_ms, *, apply_ttl=True, **changes):
        config = replace(
            RelayStoreConfig.small(), cold_store_ttl_ms=ttl_ms, batch_messages_max=2, **changes
        )
        report = open_with.reports.append if apply_ttl else None
        return RelayStore.open(tmp_path / "store", config, now_ms=now, apply_ttl=report)

    open_with.reports = []
    return open_with


@pytest.fixture
def messages(forge, now):
    """One of every shape, a minute apart, the first seven minutes old."""
    shapes = [
        {},
        {"blob": LARGE},
        {"blob": LARGE},
        {"ciphertext": LARGE},
        {"with_blob": False},
        {"source": b"peer"},
    ]
    line = [
        forge.message(seq, at=now - (8 - seq) * MINUTE, **shape)
        for seq, shape in enumerate(shapes, start=1)
    ]
    return [*line, forge.message(6, sender=2, at=now - 2 * MINUTE)]


def read(store, parent, at):
    """Return the messages of a sound store."""
    assert store.verify() == []
    return list(store.query(NamespaceQuery(namespace_id=parent), at).messages)


def lives(found):
    """Return the times to live that occur."""
    return {each.expires_at - each.received_at for each in found}


def contents(found):
    """Return everything of the messages but their expiry."""
    return [(each.header, each.blob, each.received_at, each.source) for each in found]


@pytest.mark.parametrize("ttl_ms", [10 * MINUTE + 1, 11 * MINUTE, 7 * DAY])
def test_a_longer_ttl_keeps_stored_messages(opened, messages, parent, now, ttl_ms):
    """Whole, in a store of a release that recorded no TTL; then they expire."""
    with opened(10 * MINUTE, apply_ttl=False) as store:
        store.put_many(messages, now)
        before, root = read(store, parent, now), store.tree_root()
    last_moment = now - 7 * MINUTE + ttl_ms - 1
    with opened(ttl_ms) as store:
        store.expire(last_moment)
        after = read(store, parent, last_moment)
        assert len(after) == len(messages)
        assert (contents(after), lives(after), store.tree_root()) == (
            contents(before), {ttl_ms}, root
        )  # fmt: skip
        sidecar = messages[3].header.tfhe_sidecar.commitment
        assert store.get_blob(sidecar, last_moment) == messages[3].sidecar
        store.expire(now + ttl_ms)
        assert (store.stats().messages, store.verify()) == (0, [])


def test_a_shorter_ttl_expires_what_is_older(opened, messages, parent, now):
    """The rest has the new one."""
    with opened(7 * DAY) as store:
        store.put_many(messages, now)
    with opened(4 * MINUTE) as store:
        store.expire(now)
        found = read(store, parent, now)
        assert ([each.header.seq for each in found], lives(found)) == ([5, 6, 6], {4 * MINUTE})
        assert store.stats().messages == 3


def test_restored_messages_keep_their_longer_life(opened, messages, parent, now):
    """No node shortens it, at the first start or a later change; they are counted."""
    with opened(7 * DAY, apply_ttl=False) as store:
        store.put_many(messages, now)
    for ttl_ms in (10 * MINUTE, MINUTE):
        with opened(ttl_ms) as store:
            assert lives(read(store, parent, now)) == {7 * DAY}
        assert opened.reports[-1] == (7, 0, 7, True)


def test_an_unchanged_ttl_costs_no_pass_over_the_messages(opened, messages, now):
    """Only the first start reports anything."""
    for _ in range(2):
        with opened(DAY) as store:
            store.put_many(messages, now)
    assert opened.reports == [(0, 0, 0, True)]


def test_a_tool_changes_no_expiry(opened, messages, parent, now):
    """Commands open a store with the default TTL."""
    with opened(7 * DAY) as store:
        store.put_many(messages, now)
    with opened(MINUTE, apply_ttl=False) as store:
        assert lives(read(store, parent, now)) == {7 * DAY}


def test_thinned_slots_stay_thinned(opened, forge, parent, now):
    """They do not turn into gaps, nor hide messages, when their old expiry passes."""
    line = [forge.message(seq, at=now - 8 * MINUTE + seq * 20_000) for seq in range(1, 9)]
    with opened(10 * MINUTE, thin_ratios={parent: 2}) as store:
        store.put_many(line, now)
        store.expire(now)
        before = store.head(parent), store.states()[0].floor
    with opened(DAY) as store:
        store.expire(now + 60 * MINUTE)
        assert [each.header.seq for each in read(store, parent, now)] == [2, 4, 6, 8]
        assert (store.head(parent), store.states()[0].floor) == before
        store.put_many(line, now)
        assert store.stats().messages == 4


@pytest.mark.slow
@pytest.mark.parametrize("final_ms", [DAY, 10 * MINUTE])
def test_an_interrupted_change_is_finished_or_undone(opened, messages, parent, now, final_ms):
    """Each start gets one write further; the store is sound after every failure."""
    with opened(10 * MINUTE) as store:
        store.put_many(messages, now)
        before = read(store, parent, now)
    write = Database.write
    for allowed in range(1, 4):
        writes = count()

        def failing(database, batch, writes=writes, allowed=allowed):
            if next(writes) > allowed:
                raise StoreError("the disk is full", code="store.io")
            write(database, batch)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(StoreError):  # noqa: PT012
            patch.setattr(Database, "write", failing)
            opened(DAY)
        with opened(DAY, apply_ttl=False) as store:
            found = read(store, parent, now)
            assert contents(found) == contents(before)
    assert lives(found) == {10 * MINUTE, DAY}
    with opened(final_ms) as store:
        assert lives(read(store, parent, now)) == {final_ms}


def test_an_open_store_takes_other_settings_while_it_is_written(
    opened, messages, forge, parent, now
):
    """Each step leaves a sound store, and nothing is deleted until the last."""
    with opened(10 * MINUTE) as store:
        store.put_many(messages, now)
        before = contents(read(store, parent, now))
        own = {"namespace_ttls": {parent: DAY}, "namespace_quotas": {parent: 2**20}}
        assert store._topics.take(replace(store.config, **own))
        assert store.quota_of(parent) == 2**20
        assert store.expire(now + 20 * MINUTE).removed_count == 0
        for seq in count(7):
            if not store._topics.is_moving:
                break
            store._topics.move_some(now)
            store.put_many([forge.message(seq, at=now)], now)
            assert contents(read(store, parent, now))[:7] == before
        assert seq > 9
        assert lives(read(store, parent, now + 20 * MINUTE)) == {DAY}

        store._topics.expire_before({parent: now}, now)
        assert len(read(store, parent, now)) == seq - 7
        store._remove_expired_of([parent], now)
        assert store.stats().messages == seq - 7
        store._topics.expire_before({parent: now + 1}, now)
        assert read(store, parent, now) == []
        assert store.expire(now).removed_count == seq - 7
    opened.reports.clear()
    opened(10 * MINUTE, **own).close()
    assert not opened.reports
