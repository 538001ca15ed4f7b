"""The finished ids in a group's file, and the room that groups share for them."""

import random
import tempfile
from contextlib import closing

import numpy as np
import pytest
from group_files import new_file, reopened, save, state_of

from luxrelay.base.proto.relay_node_pb2 import GroupExchange
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer, LaneOffer
from luxrelay.node.core.groups.values import FinishedIds, FinishedMessage
from luxrelay.node.core.groups.waiting import id_index, id_table
from luxrelay.node.core.groups.waiting.id_index import IdIndex
from luxrelay.node.core.groups.waiting.id_room import ROOM_BYTES_MIN, IdRoom

KEY, OTHER = b"k" * 16, b"o" * 16
ONE, TWO = b"c" * 32, b"d" * 32


def fill(file, rng, times, ids_each):
    runs = [
        FinishedIds(rng.randbytes(32), sent_ms, [rng.randbytes(16) for _ in range(ids_each)])
        for sent_ms in times
    ]
    save(file, ids=runs)
    return runs


def known(file, run):
    return len(file.ids.finished(run.keys, run.sent_ms, 100))


@pytest.mark.parametrize("restarts", [False, True])
def test_an_id_counts_within_its_window_until_it_expires(tmp_path, restarts):
    file = new_file(tmp_path)
    save(file, ids=[FinishedIds(ONE, 1000, [KEY]), FinishedIds(TWO, 5000, [KEY])], now_ms=6000)
    file = reopened(file) if restarts else file

    def finished(*times):
        return [file.ids.finished([OTHER, KEY], each, 100) == {KEY} for each in times]

    with closing(file.database):
        assert finished(900, 901, 1099, 1100, 5000) == [False, True, True, False, True]
        assert file.ids.of_message(ONE) == [FinishedIds(ONE, 1000, [KEY])]
        file.ids.expire([(0, 999)], 6000)
        file.ids.expire([(0, 1000)], 5999)
        assert finished(1000) == [True]
        file.ids.expire([(0, 1000)], 6000)
        assert (finished(1000, 5000), file.ids.totals.evicted_ms) == ([False, True], 0)


def test_the_oldest_are_evicted_and_that_is_remembered(tmp_path):
    file = new_file(tmp_path)
    runs = fill(file, random.Random(1), [3000, 1000, 2000], 50)
    file.ids.evict(file.ids.totals.size_bytes // 2)
    save(file)
    file = reopened(file)
    with closing(file.database):
        assert [known(file, each) for each in runs] == [50, 0, 0]
        assert file.ids.totals.evicted_ms == 2000
        assert file.ids.totals.size_bytes == id_table.ROW_BYTES + 50 * id_table.ID_BYTES


@pytest.mark.parametrize("seed", range(4))
def test_the_answers_are_those_of_a_plain_list(tmp_path, monkeypatch, seed):
    """The limits are tiny, and with an odd seed all ids have one of a few entries."""
    monkeypatch.setattr(id_table, "BATCH_MAX", 5)
    monkeypatch.setattr(id_index, "IN_MEMORY_MAX", 40)
    monkeypatch.setattr(id_index, "SEGMENT_MAX", 600)
    if seed % 2:
        prefixes = IdIndex._prefixes
        monkeypatch.setattr(IdIndex, "_prefixes", lambda *x: prefixes(*x) & np.uint64(15 << 60))
    rng, file, saved = random.Random(seed), new_file(tmp_path), []
    # The numbers of the rows will pass the most that an entry has room for.
    file.ids.totals = file.ids.totals._replace(last_row=id_index.ROWS_MAX - 40)
    keys = [rng.randbytes(16) for _ in range(600)]
    for now_ms in range(100, 4000, 50):
        some = rng.sample(keys, rng.choice([1, 5, 130]))
        saved.append(ids := FinishedIds(rng.randbytes(32), now_ms - rng.randrange(99), some))
        save(file, ids=[ids])
        if rng.random() < 0.3:
            first = rng.randrange(now_ms)
            while file.ids.expire([(first, first + 500)], now_ms):
                pass
            saved = [each for each in saved if not first <= each.sent_ms <= first + 500]
            save(file)
        file = reopened(file) if rng.random() < 0.05 else file
        asked, time_ms = rng.sample(keys, 50), rng.randrange(now_ms)
        near = {key for each in saved if abs(each.sent_ms - time_ms) < 300 for key in each.keys}
        assert file.ids.finished(asked, time_ms, 300) == near.intersection(asked)
    file.database.close()


def test_the_index_shrinks_with_its_rows_and_needs_no_disk(tmp_path, monkeypatch):
    def refuse(**_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(id_index, "IN_MEMORY_MAX", 10)
    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    index, keys = IdIndex(tmp_path), random.Random(1).randbytes(16 * 1000)
    index.add(range(1, 101), [10] * 100, keys)
    index.remove((row, 10) for row in range(1, 100))
    assert sorted(index.candidates(keys)) == [(at, 100) for at in range(990, 1000)]


@pytest.mark.parametrize(("ids_each", "count"), [(1, 2000), (130, 40), (1400, 4)])
def test_the_file_is_no_larger_than_its_ids_count_as(tmp_path, ids_each, count):
    file, rng, now_ms = reopened(new_file(tmp_path)), random.Random(1), 1_800_000_000_000
    empty_bytes = file.path.stat().st_size
    for turn in range(5):
        fill(file, rng, range(now_ms + turn * count, now_ms + (turn + 1) * count), ids_each)
        file.ids.expire([(0, now_ms + (turn - 2) * count - 1)], now_ms)
    save(file)
    file.database.close()
    index_bytes = 8 * 3 * count * ids_each
    used_bytes = file.path.stat().st_size - empty_bytes + index_bytes
    assert 0.5 < used_bytes / file.ids.totals.size_bytes <= 1


def test_sqlite_does_no_work_for_each_id(tmp_path):
    file, rng, steps = new_file(tmp_path), random.Random(1), []
    fill(file, rng, range(2000, 2020), 1000)
    file.ids.index()
    with file.database.using() as connection:
        connection.set_progress_handler(lambda: steps.append(1), 1)
    (run,) = fill(file, rng, [1000], 6000)
    assert not file.ids.finished([rng.randbytes(16) for _ in range(6000)], 1000, 100)
    file.ids.expire([(0, 1000)], 0)
    assert len(steps) < 3 * 6000  # about a hundred for each row
    assert known(file, run) == 0
    file.database.close()


@pytest.mark.parametrize("count", [1, 16, 17, 2500])
def test_the_ids_of_a_pack_count_as_the_entries_that_they_take_in_a_frame(count):
    keys, lane = [number.to_bytes(16) for number in range(count)], b"a" * 20
    parts = FinishedMessage.of_records((lane, 1), FinishedIds(ONE, 5, keys))
    offer = GroupOffer(state_of().record, [LaneOffer(lane, (), records=parts)])
    data = exchange.encode(Frame([offer]))

    entries = GroupExchange.FromString(data).groups[0].lanes[0].record_ids
    (whole,) = exchange.decode(data).groups[0].lanes[0].records
    assert sum(each.entries for each in parts) == len(entries)
    assert (whole.content_id, whole.records) == (ONE, (b"".join(keys), 5))


def test_a_group_may_take_what_the_others_leave_and_an_equal_share_of_the_rest():
    room = IdRoom(8 * (all_bytes := 6 * ROOM_BYTES_MIN), 8)
    assert room.share_of("large", all_bytes) == all_bytes
    assert room.share_of("small", 1000) == all_bytes // 2
    assert room.share_of("large", all_bytes) == all_bytes - 1000
    assert room.share_of("second", all_bytes) == (all_bytes - 1000) // 2
    room.leave("large")
    assert room.share_of("second", all_bytes) == all_bytes - 1000
