"""The door to RocksDB: batches are atomic, scans are bounded, errors are ours."""

import random
import re
from contextlib import closing
from pathlib import Path

import pytest

from luxrelay.errors import StoreError
from luxrelay.node.store.rocks import Database

FAMILIES = ("default", "a", "b")


def open_at(path: Path) -> Database:
    """Return a small database in ``path``."""
    return Database.open(
        path,
        FAMILIES,
        write_buffer_bytes=1 << 20,
        block_cache_bytes=1 << 20,
    )


def test_read_what_a_batch_wrote(tmp_path: Path) -> None:
    """Rows of a batch are there after `write`, in their families, later rows winning."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    batch.put("a", b"k", b"1")
    batch.put_rows(database.table("b"), [(b"k", b"2")])
    batch.put_rows(database.table("a"), [(b"k", b"3"), (b"gone", b"")])
    batch.delete("a", b"gone")

    assert len(batch) == 5
    assert database.get("a", b"k") is None
    database.write(batch)

    assert (database.get("a", b"k"), database.get("b", b"k")) == (b"3", b"2")
    assert database.get("a", b"gone") is None
    database.close()


def test_scan_from_start_to_below_stop(tmp_path: Path) -> None:
    """A scan includes its start, excludes its stop, and an empty stop means the end."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    batch.put_rows(database.table("a"), [(bytes([n]), bytes([n, n])) for n in range(1, 6)])
    database.write(batch)

    assert list(database.keys("a", b"\x02", b"\x04")) == [b"\x02", b"\x03"]
    assert list(database.scan("a", b"\x05", b"")) == [(b"\x05", b"\x05\x05")]
    assert list(database.keys("b", b"", b"")) == []
    database.close()


def test_a_scan_sees_the_moment_it_began(tmp_path: Path) -> None:
    """Rows written after the first row was read do not turn up in the scan."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    batch.put_rows(database.table("a"), [(b"1", b""), (b"2", b"")])
    database.write(batch)
    scan = database.keys("a", b"", b"")
    first = next(scan)
    later = database.batch()
    later.put("a", b"3", b"")
    later.delete("a", b"2")
    database.write(later)

    assert [first, *scan] == [b"1", b"2"]
    database.close()


def test_rows_outlive_a_close(tmp_path: Path) -> None:
    """A closed database can be opened again at once, with its rows."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    batch.put("a", b"k", b"v")
    database.write(batch)
    database.sync()
    database.close()
    again = open_at(tmp_path / "db")

    assert again.get("a", b"k") == b"v"
    again.close()


def test_refuse_a_second_open(tmp_path: Path) -> None:
    """A database that is open says so with our code."""
    database = open_at(tmp_path / "db")

    with pytest.raises(StoreError) as caught:
        open_at(tmp_path / "db")
    assert caught.value.code == "store.locked"
    database.close()


def test_refuse_a_path_that_cannot_hold_files(tmp_path: Path) -> None:
    """RocksDB's complaint becomes ours, with the path."""
    (tmp_path / "file").write_bytes(b"")

    with pytest.raises(StoreError) as caught:
        open_at(tmp_path / "file" / "db")
    assert caught.value.code == "store.io"
    assert str(tmp_path) in caught.value.where


def test_a_closed_database_says_so(tmp_path: Path) -> None:
    """Every call after `close` raises ``store.closed``."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    database.close()

    for call in (
        lambda: database.get("a", b"k"),
        lambda: list(database.scan("a", b"", b"")),
        lambda: list(database.keys("a", b"", b"")),
        lambda: database.write(batch),
        database.sync,
        database.close,
    ):
        with pytest.raises(StoreError) as caught:
            call()
        assert caught.value.code == "store.closed"


@pytest.mark.parametrize("position", [0.1, 0.5, 0.9])
def test_a_flipped_byte_is_corruption_not_the_end(tmp_path: Path, position: float) -> None:
    """A damaged block raises ``store.corrupt``; a scan never just ends before it."""
    database = open_at(tmp_path / "db")
    batch = database.batch()
    rng = random.Random(1)
    rows = [(n.to_bytes(4, "big"), rng.randbytes(100)) for n in range(500)]
    batch.put_rows(database.table("a"), rows)
    database.write(batch)
    database.close()
    (table,) = (tmp_path / "db").glob("*.sst")
    data = bytearray(table.read_bytes())
    data[int(len(data) * position)] ^= 0xFF
    table.write_bytes(data)
    damaged = open_at(tmp_path / "db")

    for read in (damaged.scan, damaged.keys):
        with pytest.raises(StoreError) as caught:
            list(read("a", b"", b""))
        assert caught.value.code == "store.corrupt"
    with pytest.raises(StoreError) as checked:
        damaged.read_through("a", b"", 1_000, 1_000_000)
    damaged.close()

    open_at(tmp_path / "db").close()  # the errors that are still held do not keep it locked
    assert checked.value.code == caught.value.code


def test_a_scan_of_a_kind_sees_no_other(tmp_path: Path) -> None:
    """Rows whose keys begin with another byte are not there, and the byte is not yielded."""
    database = open_at(tmp_path / "db")
    table, batch = database.table("a"), database.batch()
    batch.put_rows(table, [(b"g9", b""), (b"h1", b"1"), (b"h2", b"2"), (b"h3", b"3"), (b"i0", b"")])
    database.write(batch)

    assert list(table.scan(b"", b"", b"h")) == [(b"1", b"1"), (b"2", b"2"), (b"3", b"3")]
    assert list(table.keys(b"2", b"", b"h")) == [b"2", b"3"]
    assert list(table.keys(b"1", b"3", b"h")) == [b"1", b"2"]
    assert table.last_key(b"", b"", b"h") == b"3"
    assert table.last_key(b"", b"3", b"h") == b"2"
    assert table.last_key(b"4", b"", b"h") is None
    assert table.last_key(b"", b"", b"f") is None
    database.close()


def test_the_end_of_a_scan_lives_as_long_as_the_scan(tmp_path: Path) -> None:
    """Rocksdict keeps no copy of a bound: one that is freed early would end a scan anywhere."""
    database = open_at(tmp_path / "db")
    table, batch = database.table("a"), database.batch()
    batch.put_rows(table, [(b"k" + n.to_bytes(32, "big"), b"") for n in range(100)])
    database.write(batch)

    for _ in range(50):
        scan = table.keys(bytes(32), b"\x01" + bytes(31), b"k")
        rubbish = [bytes([n]) * 33 for n in range(100)]
        assert len(list(scan)) == len(rubbish)
    database.close()


def test_a_table_comes_and_goes(tmp_path: Path) -> None:
    """A new table is there after a restart; a dropped one is gone, but its reader reads on."""
    database = open_at(tmp_path / "db")
    table, batch = database.create("new"), database.batch()
    batch.put_rows(table, [(bytes([n]), b"") for n in range(5)])
    database.write(batch)
    database.close()
    database = open_at(tmp_path / "db")
    table = database.table("new")
    scan = table.keys(b"", b"")
    first = next(scan)

    database.drop("new")

    assert "new" not in database.names
    assert len([first, *scan]) == 5
    with pytest.raises(StoreError, match="no table new"):
        database.table("new")
    del table
    database.close()
    open_at(tmp_path / "db").close()


def put(database, key):
    batch = database.batch()
    batch.put("a", key, b"v")
    database.write(batch)


def read_at(path):
    sizes = {"write_buffer_bytes": 1 << 20, "block_cache_bytes": 1 << 20}
    return Database.open(path, FAMILIES, **sizes, read_only=True)


def test_a_reader_writes_nothing_and_deletes_none_of_the_writers_files(tmp_path):
    def files():
        return {
            each.name: each.stat().st_mtime_ns for each in tmp_path.iterdir() if each.name != "LOG"
        }

    writer = open_at(tmp_path)
    put(writer, b"1")
    writer.table("a").rows.flush(wait=True)
    put(writer, b"2")
    before = files()
    reader = read_at(tmp_path)
    assert files() == before

    put(writer, b"3")
    writer.compact(writer.table("a"))
    assert [*reader.keys("a", b"", b"")] == [b"1", b"2"]
    reader.close()
    writer.close()
    with closing(open_at(tmp_path)) as again:
        assert [*again.keys("a", b"", b"")] == [b"1", b"2", b"3"]


def test_a_compaction_of_level_0_may_exceed_rocksdbs_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("luxrelay.node.store.rocks._COMPACTION_BYTES_MAX", 1)
    with closing(open_at(tmp_path)) as database:
        table = database.table("a")
        database.pause_compaction(frozenset("a"))
        put(database, b"1")
        assert database.compact(table)
        assert table.compaction_bytes() == 1
        for _ in range(3):
            put(database, b"1")
            table.rows.flush(wait=True)
        assert table.compaction_bytes() == table.file_bytes()


def test_a_store_larger_than_the_free_space_compacts_the_tables_that_fit(tmp_path, monkeypatch):
    with closing(open_at(tmp_path)) as database:
        batch = database.batch()
        batch.put("b", b"large", random.Random(0).randbytes(4 << 20))
        database.write(batch), put(database, b"small")
        database.compact(database.table("b"))
    monkeypatch.setattr("luxrelay.node.store.rocks._free_bytes", lambda _: 3 << 20)

    with closing(open_at(tmp_path)):
        options = max(tmp_path.glob("OPTIONS-*")).read_text()

    pattern = r'(?s)CFOptions "(\w+)".*?disable_auto_compactions=(\w+)'
    assert dict(re.findall(pattern, options)) == {"default": "false", "a": "false", "b": "true"}


def test_compaction_resumes_without_stopping_writes(tmp_path):
    with closing(open_at(tmp_path)) as database:
        database.pause_compaction(frozenset("a"))
        for number in range(40):
            put(database, b"%d" % (number % 2))
            database.table("a").rows.flush(wait=True)
        database.pause_compaction(frozenset())
    # RocksDB logs it when it delays or stops writes, whether or not one comes.
    assert not re.search("St(all|opp)ing writes", (tmp_path / "LOG").read_text())


@pytest.mark.parametrize("step", ["create", "drop", "pause_compaction"])
def test_a_stalled_disk_is_waited_for_outside_the_binding(tmp_path, monkeypatch, step):
    def manifest_and_options():
        return {x.name: x.stat().st_size for x in tmp_path.iterdir() if x.name[0] in "MO"}

    with closing(open_at(tmp_path)) as database:
        before, during = manifest_and_options(), []
        monkeypatch.setattr("os.fsync", lambda _: during.append(manifest_and_options()))
        getattr(database, step)({"create": "c", "drop": "a"}.get(step, frozenset("a")))
        assert during == [before] != [manifest_and_options()]


def test_the_indexes_and_filters_of_files_stay_out_of_memory(tmp_path: Path) -> None:
    """Otherwise a row would take more than a byte beside the block cache, whatever its size."""
    rng = random.Random(1)
    keys = [rng.randbytes(32) for _ in range(100_000)]
    with closing(open_at(tmp_path / "db")) as database:
        batch = database.batch()
        batch.put_rows(database.table("a"), [(key, key) for key in sorted(keys)])
        database.write(batch)
    with closing(open_at(tmp_path / "db")) as database:
        table = database.table("a")

        assert all(table.get(key) == key for key in keys[::100])
        assert table.file_bytes() > 32 * len(keys)
        assert table.rows.property_int_value("rocksdb.estimate-table-readers-mem") < len(keys) // 5


@pytest.mark.parametrize(("gibibytes", "files"), [(1, 4), (8, 8)])
def test_only_a_large_store_compacts_more_files_together(open_store, tmp_path, gibibytes, files):
    open_store(max_storage_bytes=gibibytes << 30)

    lines = max((tmp_path / "store").rglob("OPTIONS-*")).read_text().split()

    assert f"level0_file_num_compaction_trigger={files}" in lines
    assert f"max_bytes_for_level_base={files << 26}" in lines
