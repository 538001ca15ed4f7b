"""A group's file: what a save, a kill, a full disk, damage and an erasure leave in it."""

import os
import random
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import product
from pathlib import Path

import psutil
import pytest
from group_files import log_of, new_file, read_group, reopened, save, state_of

from luxrelay.bus.constants import MAX_U64
from luxrelay.errors import NodeError
from luxrelay.node.core.groups.storage import database
from luxrelay.node.core.groups.storage import file as file_module
from luxrelay.node.core.groups.storage.database import OpenFiles
from luxrelay.node.core.groups.storage.file import Finished
from luxrelay.node.core.groups.storage.folder import check_folder, load_folder
from luxrelay.node.core.groups.values import (
    Checkpoint,
    Counts,
    FinishedIds,
    Forgotten,
    JobId,
    LostJobs,
    LostPeriod,
    OnDisk,
    PackSum,
    Park,
    SavedJob,
    SavedLane,
    SavedPack,
    Totals,
    WaitingRow,
)

LANE, OTHER = b"a" * 20, b"b" * 20
CONTENT, KEY = b"c" * 32, b"k" * 16


def lane(seq, rows=0, **fields):
    on_disk = OnDisk(1, seq, rows) if rows else OnDisk()
    return SavedLane(Checkpoint(seq, CONTENT, 5), [(1, seq)], on_disk=on_disk, **fields)


def rows(*seqs, **fields):
    return [WaitingRow((LANE, seq), CONTENT, due_ms=10, **fields) for seq in seqs]


def waiting(file):
    return [seq for _, seq in file.table.slots(LANE, [(1, MAX_U64)], 10**6)]


@contextmanager
def after_kill(file):
    """Yield the file and the state that a start finds if the relay is killed now."""
    copy = shutil.copytree(file.path.parent, file.path.parent.with_name("killed"))
    ((found, state),) = load_folder(copy, OpenFiles()).groups
    with closing(found.database):
        yield found, state
    shutil.rmtree(copy)


@pytest.fixture
def file(tmp_path):
    made = new_file(tmp_path / "groups")
    with closing(made.database):
        yield made


def test_updates_add_up_to_the_whole_state(file):
    losses = [LostJobs(LANE, 5, 6, 7), LostJobs(LANE, 1, MAX_U64, 7, evicted=True)]
    park = Park(KEY, 1, CONTENT, 0, OTHER, b"p" * 68)
    dead = {1: SavedJob(0, False, "reject", "\0 \ud800 é")}
    first = {
        "lanes": {LANE: lane(1), OTHER: lane(MAX_U64, jobs=dead)},
        "reported": losses[:1],
        "told": losses,
        "holders": ["w"],
        "running": {CONTENT: (LANE, 3)},
        "told_periods": [LostPeriod("firm b", "expired", 1, 2)],
        "pack_sizes": {LANE: {1: 2}},
        "pack_sums": {LANE: [PackSum(1, 2, 3)]},
        "parks": [park],
    }
    second = {
        "counts": Counts(redelivered=1, dead_lettered=2, expired=3, elsewhere=Totals(4, 5)),
        "forgotten": Forgotten(1, 2),
        "losses_told": {"firm b": 9},
        "parks": [park._replace(released_ms=2)],
        "is_delivering": True,
    }
    save(file, **first)
    save(file, lanes={LANE: lane(2)}, reported=losses[1:], pack_sizes={LANE: {3: 4}}, **second)

    lanes, sizes = first["lanes"] | {LANE: lane(2)}, {LANE: {1: 2, 3: 4}}
    whole = state_of(**first | second)
    assert read_group(file.path) == replace(whole, lanes=lanes, reported=losses, pack_sizes=sizes)


def test_rows_that_are_only_added_make_a_whole_save_due(file, monkeypatch):
    monkeypatch.setattr(file_module, "_ROWS_MIN", 3)
    file.save(state_of(), Finished(), whole=True)
    due = []
    for seq in range(1, 4):
        save(file, lanes={LANE: lane(seq)}, pack_sizes={LANE: {seq: 2}})
        due.append(file.needs_whole)
    file.save(state_of(), Finished(), whole=True)
    assert (due, read_group(file.path)) == ([False, False, True], state_of())


def test_rows_and_ids_are_durable_only_with_their_lanes(file):
    file.table.add(rows(1, MAX_U64))
    save(file, lanes={LANE: lane(MAX_U64, rows=2)})
    assert file.table.take([(LANE, 1)])[1] == {LANE: (MAX_U64, MAX_U64)}
    file.table.add(rows(*range(2, 20_000), reason="more than SQLite keeps in memory"))
    assert file.table.seqs(LANE, 1, 2, 9) == [1, 2]  # a queue must keep the first until the save
    with after_kill(file) as (found, state):
        assert (waiting(found), state.lanes[LANE].on_disk.rows) == ([1, MAX_U64], 2)

    save(file, lanes={LANE: lane(MAX_U64, rows=19_999)}, ids=[FinishedIds(CONTENT, 1, [KEY])])
    with after_kill(file) as (found, state):
        assert (len(waiting(found)), found.ids.finished([KEY], 1, 9)) == (19_999, {KEY})


def test_a_torn_log_gives_an_earlier_state(file):
    for seq in (1, 2):
        save(file, lanes={LANE: lane(seq)})
    copy = shutil.copytree(file.path.parent, file.path.parent.with_name("copy")) / file.path.name
    os.truncate(log_of(copy), log_of(copy).stat().st_size - 9)
    assert read_group(copy).lanes == {LANE: lane(1)}


def test_a_log_of_another_time_than_its_file_hides_no_job(file, tmp_path, monkeypatch):
    """A backup of a running relay copies them one after the other. The number of rows stays."""
    monkeypatch.setattr(database, "_LOG_BYTES_MAX", 100_000)
    file.table.add(rows(1))
    copies, trusted = [], []
    for seq in range(2, 16):
        if seq % 3 == 0:
            file.table.take([(LANE, *waiting(file))])
            file.table.add(rows(seq))
        save(file, lanes={LANE: lane(*waiting(file), rows=1)})
        copies.append((file.path.read_bytes(), log_of(file.path).read_bytes()))

    for one, other in product(range(len(copies)), repeat=2):
        (path := tmp_path / f"{one} {other}" / file.path.name).parent.mkdir()
        path.write_bytes(copies[one][0])
        log_of(path).write_bytes(copies[other][1])
        load_folder(path.parent, OpenFiles())  # a start that ends before its first save
        for found, state in load_folder(path.parent, OpenFiles()).groups:
            with closing(found.database):
                if any(each.on_disk.rows for each in state.lanes.values()):
                    assert waiting(found) == [state.lanes[LANE].checkpoint.seq]
                    trusted.append((one, other))
    assert sum(one == other for one, other in trusted) == len(copies)


@contextmanager
def full_disk(file):
    """The system refuses every write beyond the present end of the log."""
    resource = pytest.importorskip("resource")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (log_of(file.path).stat().st_size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_changes_outlast_saves_that_the_disk_refuses(file, monkeypatch):
    monkeypatch.setattr(database, "UNSAVED_MAX", 3)
    ids = [FinishedIds(CONTENT, 1, [KEY])]
    file.table.add(rows(1, 2))
    save(file, lanes={LANE: lane(2, rows=2)})
    with full_disk(file):
        file.table.take([(LANE, 1)])
        for seq in (3, 4):
            file.table.add(rows(seq))
            with pytest.raises(OSError, match="disk"):
                save(file, ids=ids)
        with pytest.raises(OSError, match="refuses its saves"):
            file.table.add(rows(5))
        assert (waiting(file), file.needs_whole) == ([2, 3, 4], True)
    with after_kill(file) as (found, _):
        assert waiting(found) == [1, 2]

    file.save(state_of(lanes={LANE: lane(4, rows=3)}), Finished(ids), whole=True)
    with after_kill(file) as (found, _):
        assert (waiting(found), found.ids.of_message(CONTENT)) == ([2, 3, 4], ids)


def test_a_reset_is_one_transaction(file):
    file.table.add(rows(1))
    save(file, lanes={LANE: lane(1, rows=1)}, ids=[FinishedIds(CONTENT, 1, [KEY])])
    file.clear()
    file.table.add(rows(2))
    with after_kill(file) as (found, _):
        assert (waiting(found), found.ids.finished([KEY], 1, 9)) == ([1], {KEY})

    file.save(state_of(), Finished(), whole=True)
    with after_kill(file) as (found, state):
        assert (waiting(found), found.ids.finished([KEY], 1, 9), state.lanes) == ([2], set(), {})


def test_the_end_of_an_id_wakes_its_copies(file):
    file.table.add(rows(1, job_id=JobId(KEY, 5)) + rows(2, job_id=JobId(KEY, 6), is_copy=True))
    asked = [bytes(16), KEY]
    assert [file.table.firsts(asked, time_ms, 9) for time_ms in (13, 14)] == [{KEY: 10}, {}]
    save(file, ids=[FinishedIds(CONTENT, 5, asked)])
    assert (file.table.next_due_ms, file.table.due(9, 9)) == (0, [(LANE, 2)])


@pytest.mark.parametrize("seed", range(3))
def test_an_erasure_leaves_no_byte_of_a_text(tmp_path, seed):
    """Texts of all sizes move between pages, and some have left the file before."""
    rng, file = random.Random(seed), new_file(tmp_path)

    def text(seq):
        return ("Ann Smith " if seq % 2 else "Bob Jones ") * rng.choice([1, 20, 100, 900])

    def pack(seq):
        return SavedPack(seq, CONTENT, 1, {0: 1}, {0: SavedJob(0, False, "nak", text(seq))})

    def cleared(row):
        return row._replace(error="", pack=None) if row.slot[1] % 2 else row

    for seq in range(1, 300):
        file.table.add(rows(seq, error=text(seq)) if seq % 3 else rows(seq, pack=pack(seq)))
        file.table.take([(LANE, rng.randrange(seq + 50))])
        if not seq % 5:
            save(file, lanes={bytes([seq % 17]) * 20: lane(seq, packs=[pack(seq)])})
    file = reopened(file) if seed else file
    kept = [file.table.rows((LANE, seq)) for seq in range(2, 300, 2)]
    assert file.has_errors
    file.save(state_of(), Finished(), whole=True, cleared=cleared)

    data = b"".join(each.read_bytes() for each in tmp_path.iterdir())
    assert (b"Ann" in data, b"Smith" in data, b"Bob Jones" in data) == (False, False, True)
    assert [file.table.rows((LANE, seq)) for seq in range(2, 300, 2)] == kept
    file.database.close()


def test_many_groups_keep_few_files_open(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "OPEN_MAX", 3)
    open_files = OpenFiles()
    first = new_file(tmp_path, "first", open_files)
    first.table.add(rows(1))
    files = [new_file(tmp_path, str(number), open_files) for number in range(8)]
    for file in 2 * files:
        save(file, lanes={LANE: lane(1)})
    used = [x for x in psutil.Process().open_files() if Path(x.path).parent == tmp_path]
    assert len(used) <= 2 * (3 + 1)  # the one with an unsaved row stays open
    assert waiting(first) == [1]
    for file in (first, *files):
        file.database.close()
    assert all(read_group(file.path).lanes == {LANE: lane(1)} for file in files)


def test_no_wrong_byte_gives_a_wrong_position(file):
    save(file, lanes={LANE: lane(1234)})
    file.database.close()
    file.path.write_bytes(file.path.read_bytes().replace(b"[[1234,", b"[[9234,"))
    assert load_folder(file.path.parent, OpenFiles()).groups == []
    assert [each.suffix for each in file.path.parent.iterdir()] == [".unreadable"]


def test_a_file_that_was_never_saved_is_removed(file):
    file.database.close()
    file.path.write_bytes(b"")
    assert load_folder(file.path.parent, OpenFiles()).groups == []
    assert not any(file.path.parent.iterdir())


def test_the_check_before_a_start_reads_a_file_in_use_and_refuses_a_later_one(file):
    check_folder(file.path.parent)
    file.database.save(lambda connection: connection.execute("PRAGMA user_version = 3"))
    file.database.close()
    with pytest.raises(NodeError, match="format version 3"):
        check_folder(file.path.parent)
    assert list(file.path.parent.iterdir()) == [file.path]


FILL = """
import os, sys
from itertools import product
from pathlib import Path
from group_files import new_file, save
from luxrelay.node.core.groups.values import JobId, WaitingRow

def peak():
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])

def row(seq):
    key, due_ms = os.urandom(16), seq * 7919 % 1_000_003 + 1
    return WaitingRow((b"a" * 20, seq), 2 * key, due_ms, due_ms, 1, job_id=JobId(key, seq))

file = new_file(Path(sys.argv[1]))
table = file.table
for number in range(1, 101):
    table.add(list(map(row, range(10_000 * number, 10_000 * (number + 1)))))
    save(file)
    if number == 5:
        early = peak()
rows, _ = table.take(table.due(10**7, 256))
print(peak() - early, len(rows), table.oldest_due(2**53).due_ms > max(x.due_ms for x in rows))
"""


@pytest.mark.slow
@pytest.mark.long
def test_a_million_rows_cost_disk_and_not_memory(tmp_path):
    """In a process of its own, whose peak includes what SQLite allocates."""
    line = [sys.executable, "-c", FILL, str(tmp_path)]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    printed = subprocess.check_output(line, text=True, timeout=900, env=variables)
    growth_kib, *first_due = printed.split()

    assert first_due == ["256", "True"]
    assert sum(each.stat().st_size for each in tmp_path.iterdir()) > 100 * 1_000_000
    assert int(growth_kib) < 4096, "between the first 50,000 rows and all"
