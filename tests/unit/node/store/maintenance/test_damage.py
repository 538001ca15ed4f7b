"""A flipped bit is found, remembered and repaired, in whichever file it is."""

import random
import shutil

import pytest
from relay_pages import PARENT, flip, largest, messages, now_ms

from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, RelayStore, RelayStoreConfig
from luxrelay.node.store.maintenance.in_place import damaged_copy, finish_swap, repair_in_place
from luxrelay.node.store.maintenance.scrub import ROWS_MAX

CONFIG = RelayStoreConfig()


@pytest.fixture
def stored(tmp_path):
    """A closed store whose rows are in table files, and its messages."""
    rng = random.Random(1)
    some = messages([rng.randbytes(500) for _ in range(500)])
    with opened(tmp_path / "store") as store:
        store.put_many(some, now_ms())
    return tmp_path / "store", some


def opened(path):
    return RelayStore.open(path, CONFIG, now_ms=now_ms())


def scrub(store):
    steps = 1
    while store.scrub.step():
        steps += 1
    return steps


def read(store, some):
    return store.query(NamespaceQuery(namespace_id=some[0].header.namespace_id), now_ms())


def test_the_check_of_a_sound_store_finds_nothing_in_bounded_steps(stored):
    path, some = stored
    with opened(path) as store:
        assert len(some) * 5 > ROWS_MAX
        assert scrub(store) > len(store._database.names)
        assert (store.damage, store.scrub.passes) == ("", 1)


def test_the_check_reads_the_disk_although_a_block_is_cached(stored):
    path, some = stored
    with opened(path) as store:
        read(store, some)
        flip(largest(path))
        read(store, some)
        with pytest.raises(StoreError, match="checksum"):
            scrub(store)
        assert "checksum" in store.damage


def test_damage_that_a_reader_meets_is_remembered_until_the_repair(stored):
    path, some = stored
    with opened(path) as store:
        flip(largest(path))
        with pytest.raises(StoreError):
            read(store, some)
    assert "checksum" in (path / "luxrelay-damage").read_text()

    found = repair_in_place(path, CONFIG, or_empty=False)
    with opened(path) as store:
        assert 0 < found.messages == len(read(store, some).messages) < len(some)
        assert store.expected(some[0].header.namespace_id), "peers are asked for the rest"
        assert not store.damage


def test_damage_that_a_compaction_meets_is_reported_by_the_next_write(stored):
    path, _ = stored
    with opened(path) as store:
        store.put_many(messages([b"overlaps"] * 3), now_ms())
        flip(largest(path))
        for name in store._database.names:
            store._database.table(name).rows.compact_range(None, None)
        with pytest.raises(StoreError):
            store.put_many(messages([b"next"]), now_ms())
        assert "checksum" in store.damage
    assert repair_in_place(path, CONFIG, or_empty=False).messages > 3
    with opened(path) as store:
        store.put_many(messages([b"next"]), now_ms())


def test_a_restart_does_not_hide_damage(stored):
    path, _ = stored
    (path / "luxrelay-damage").write_text("a block")
    with opened(path) as store:
        assert store.damage == "a block"


@pytest.mark.slow
def test_a_store_that_does_not_open_is_repaired_with_its_topics(stored, tmp_path):
    """The manifest, the marker, and each small table: one of them has the lanes' parents."""
    path, some = stored
    small = set(path.glob("db/*.sst")) - {largest(path)}
    for file in (*path.glob("db/MANIFEST*"), path / "db/CURRENT", path / "luxrelay-store", *small):
        copy = shutil.copytree(path, tmp_path / f"with-{file.name}" / "store")
        flip(copy / file.relative_to(path), 10)
        with pytest.raises(StoreError), opened(copy) as store:
            scrub(store)

        repair_in_place(copy, CONFIG, or_empty=False)
        with opened(copy) as store:
            (head,), _ = store.heads(PARENT, b"", 0)
            assert (head.contiguous_seq, store.verify()) == (len(some), []), file.name


def test_a_store_in_use_is_not_touched(stored):
    path, _ = stored
    with opened(path), pytest.raises(StoreError) as raised:
        repair_in_place(path, CONFIG, or_empty=True)
    assert (raised.value.code, damaged_copy(path).exists()) == ("store.locked", False)


def test_a_crash_between_the_renames_loses_nothing(stored):
    path, some = stored
    repair_in_place(path, CONFIG, or_empty=False)
    path.rename(path.with_name("store.repaired"))
    finish_swap(path)
    with opened(path) as store:
        assert store.stats().messages == len(some)
