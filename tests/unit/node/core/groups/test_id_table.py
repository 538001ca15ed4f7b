"""The finished ids in a group's table, and the room that groups share for them."""

import random
import sqlite3

import pytest

from luxrelay.node.core.groups.values import FinishedIds, TableVersion
from luxrelay.node.core.groups.waiting import id_table
from luxrelay.node.core.groups.waiting.id_room import ROOM_BYTES_MIN, IdRoom
from luxrelay.node.core.groups.waiting.table import WaitingTable

KEY, OTHER = b"k" * 16, b"o" * 16


def opened(tmp_path, *, exists=False):
    return WaitingTable(tmp_path / "table", TableVersion(7), exists=exists)


def fill(table, rng, times, ids_each):
    runs = [
        FinishedIds(rng.randbytes(32), sent_ms, [rng.randbytes(16) for _ in range(ids_each)])
        for sent_ms in times
    ]
    table.sync(runs, 0)
    return runs


def known(table, run):
    return len(table.ids.look_up(run.keys, run.sent_ms, 100)[0])


@pytest.mark.parametrize("reopened", [False, True])
@pytest.mark.parametrize("indexed", [False, True])
def test_an_id_counts_within_its_window_until_it_expires(tmp_path, indexed, reopened):
    table = opened(tmp_path)
    table.sync([FinishedIds(b"c", 1000, [KEY]), FinishedIds(b"d", 5000, [KEY])], 0, (), 6000)
    if indexed:
        table.ids.index()
    if reopened:
        table.close()
        table = opened(tmp_path, exists=True)

    def finished(*times):
        return [table.ids.look_up([OTHER, KEY], each, 100)[0] == {KEY} for each in times]

    assert finished(900, 901, 1099, 1100, 5000) == [False, True, True, False, True]
    assert table.ids.of_message(b"c") == [FinishedIds(b"c", 1000, [KEY])]
    table.ids.index()
    table.ids.expire([(0, 999)], 6000)
    table.ids.expire([(0, 1000)], 5999)
    assert finished(1000) == [True]
    table.ids.expire([(0, 1000)], 6000)
    assert (finished(1000, 5000), table.ids.evicted_ms) == ([False, True], 0)
    table.close()


def test_the_oldest_are_evicted_and_that_is_remembered(tmp_path):
    table = opened(tmp_path)
    runs = fill(table, random.Random(1), [3000, 1000, 2000], 50)
    table.ids.index()
    table.ids.evict(table.ids.size_bytes // 2)
    table.close()
    table = opened(tmp_path, exists=True)
    assert ([known(table, each) for each in runs], table.ids.evicted_ms) == ([50, 0, 0], 2000)
    assert table.ids.size_bytes == id_table.RUN_BYTES + 50 * id_table.ID_BYTES
    table.close()


@pytest.mark.parametrize(("ids_each", "count"), [(1, 2000), (130, 40), (1400, 4)])
def test_the_file_is_no_larger_than_its_ids_count_as(tmp_path, ids_each, count):
    table, rng, now_ms = opened(tmp_path), random.Random(1), 1_800_000_000_000
    table.sync([], 0)
    table.close()
    empty_bytes = table.path.stat().st_size
    table = opened(tmp_path, exists=True)
    for turn in range(5):
        fill(table, rng, range(now_ms + turn * count, now_ms + (turn + 1) * count), ids_each)
        table.ids.index()
        table.ids.expire([(0, now_ms + (turn - 2) * count)], now_ms)
    table.close()
    assert 0.5 < (table.path.stat().st_size - empty_bytes) / table.ids.size_bytes <= 1


def test_the_work_for_some_ids_does_not_grow_with_the_table(tmp_path):
    table, rng, steps = opened(tmp_path), random.Random(1), []
    fill(table, rng, range(2000, 2020), 1000)
    table.ids.index()
    table._database.set_progress_handler(lambda: steps.append(1), 100)
    (run,) = fill(table, rng, [1000], 100)
    table.ids.index()
    assert known(table, run) == 100
    table.ids.expire([(0, 1000)], 0)
    assert known(table, run) == 0
    assert len(steps) < 200  # a scan would take over 600
    table.close()


def test_the_ids_of_the_last_release_are_kept_and_expire(tmp_path):
    table = opened(tmp_path)
    table.sync([], 0)
    table.close()
    with sqlite3.connect(table.path) as database:
        database.executescript("DROP TABLE id_runs; DROP TABLE id_state")
        database.execute("INSERT INTO ids VALUES (?, 1000, ?)", (KEY, b"c"))
    database.close()
    table = opened(tmp_path, exists=True)
    (run,) = table.ids.of_message(b"c")
    assert (run.keys, known(table, run)) == ([KEY], 1)
    table.ids.expire([(0, 1000)], 1000)
    assert (known(table, run), table.ids.size_bytes) == (0, 0)
    table.close()


def test_a_group_may_take_what_the_others_leave_and_an_equal_share_of_the_rest():
    room = IdRoom(8 * (all_bytes := 6 * ROOM_BYTES_MIN), 8)
    assert room.share_of("large", all_bytes) == all_bytes
    assert room.share_of("small", 1000) == all_bytes // 2
    assert room.share_of("large", all_bytes) == all_bytes - 1000
    assert room.share_of("second", all_bytes) == (all_bytes - 1000) // 2
    room.leave("large")
    assert room.share_of("second", all_bytes) == all_bytes - 1000
