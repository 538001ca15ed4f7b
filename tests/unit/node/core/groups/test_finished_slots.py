"""Which finished contents a queue's group remembers, and for how long."""

import pytest
from group_files import new_file, save

from luxrelay.node.core.groups.values import FinishedMessage
from luxrelay.node.core.groups.waiting import table as table_module
from luxrelay.node.core.groups.waiting.finished_slots import KEEP_MS, FinishedSlots

LANE, ALL, START_MS = b"a" * 20, [(1, 2**63)], 10**12


def finished(*seqs):
    return [FinishedMessage(LANE, seq, seq.to_bytes(32)) for seq in seqs]


@pytest.fixture
def file(tmp_path):
    opened = new_file(tmp_path)
    yield opened
    opened.database.close()


def test_at_the_limit_the_earliest_and_the_latest_stay_until_they_are_forgotten(file, monkeypatch):
    monkeypatch.setattr(table_module, "FINISHED_MAX", 3)
    monkeypatch.setattr(table_module, "LATEST_FINISHED_MAX", 2)
    save(file, slots=finished(1, 2, 1), now_ms=START_MS)
    save(file, slots=finished(3, 4, 5, 6), now_ms=START_MS + 1)
    assert list(file.table.finished(LANE, ALL, 9)) == [1, 2, 3, 5, 6]
    assert file.table.forget_finished(START_MS + 1, 9) == 2
    assert list(file.table.finished(LANE, ALL, 9)) == [3, 5, 6]


def test_a_dropped_slot_may_have_another_job_until_it_would_be_forgotten(file, monkeypatch):
    monkeypatch.setattr(table_module, "FINISHED_MAX", 1)
    monkeypatch.setattr(table_module, "LATEST_FINISHED_MAX", 1)
    slots = FinishedSlots(lambda: file.table, START_MS)
    save(file, slots=finished(1), now_ms=START_MS)
    save(file, slots=finished(2, 3), now_ms=START_MS + 1)
    assert [slots.is_other(LANE, x, x.to_bytes(32)) for x in (1, 2, 3)] == [False, True, False]
    file.table.forget_finished(START_MS + 1, 9)
    assert slots.is_other(LANE, 2, bytes(32))
    file.table.forget_finished(START_MS + 2, 9)
    assert not slots.is_other(LANE, 2, bytes(32))


def test_only_the_span_of_a_lanes_dropped_slots_is_doubted(file, monkeypatch):
    monkeypatch.setattr(table_module, "FINISHED_MAX", 1)
    monkeypatch.setattr(table_module, "LATEST_FINISHED_MAX", 1)
    slots = FinishedSlots(lambda: file.table, START_MS)
    for seq in (254, 256, 255, 257, 258):
        save(file, slots=finished(seq), now_ms=START_MS)
    doubted = [x for x in range(1, 300) if slots.is_other(LANE, x, x.to_bytes(32))]
    assert doubted == [255, 256, 257]
    assert not slots.is_other(b"b" * 20, 256, bytes(32))


def test_beyond_the_limit_of_spans_every_unknown_slot_is_doubted(file, monkeypatch):
    monkeypatch.setattr(table_module, "FINISHED_MAX", 1)
    monkeypatch.setattr(table_module, "LATEST_FINISHED_MAX", 1)
    monkeypatch.setattr(table_module, "DROPPED_LANES_MAX", 1)
    slots = FinishedSlots(lambda: file.table, START_MS)
    save(
        file,
        slots=[FinishedMessage(bytes([x]) * 20, 1, bytes(32)) for x in range(4)],
        now_ms=START_MS,
    )
    assert slots.is_other(LANE, 9, bytes(32))
    file.table.forget_finished(START_MS + 1, 9)
    assert not slots.is_other(LANE, 9, bytes(32))


def test_only_an_unknown_content_of_a_known_slot_is_another_job(file):
    slots = FinishedSlots(lambda: file.table, START_MS)
    save(file, slots=[*finished(1), FinishedMessage(LANE, 1, (2).to_bytes(32))], now_ms=START_MS)
    assert [slots.is_other(LANE, 1, x.to_bytes(32)) for x in (1, 2, 3)] == [False, False, True]
    assert not slots.is_other(LANE, 2, bytes(32))


def test_they_are_needed_until_a_peer_that_was_away_has_had_time_to_compare(file):
    slots, horizon_ms = FinishedSlots(lambda: file.table, START_MS), 7
    steps = [(KEEP_MS - 1, True), (9 * KEEP_MS, False), (10 * KEEP_MS - 1, True)]
    for after_ms, connected in steps:
        assert slots.needed_from_ms(START_MS + after_ms, horizon_ms, all_connected=connected) == 7
    now_ms = START_MS + 10 * KEEP_MS
    assert slots.needed_from_ms(now_ms, horizon_ms, all_connected=True) == now_ms - KEEP_MS
