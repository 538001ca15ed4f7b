"""The account, from what tasks stage and from the tables of an earlier release; without Spark."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake

from luxrelay.archive.rows.schema import RUNS
from luxrelay.archive.tables import account, delta, staging
from luxrelay.archive.tables.account import (
    _inferred,
    dropped_spans,
    extents_of,
    note_causes,
    note_dropped,
    open_gaps,
    restarts_of,
    settle_account,
)
from luxrelay.archive.tables.commits import Run, Txn
from luxrelay.archive.tables.delta import prepare_tables
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.entries import enter_batches
from luxrelay.archive.tables.folder import writing
from luxrelay.archive.tables.staging import Note, StagingTask, notes_in, stage_of, staged
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.decode import checker
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.offsets import Span

A, B, C, D = (letter * 20 for letter in (b"a", b"b", b"c", b"d"))
T0 = 1_704_067_200_000
TXN = Txn("stream", 0)


@pytest.fixture
def run(tmp_path):
    with writing(tmp_path / "archive") as folder:
        prepare_tables(folder)
        yield Run(None, folder, "ingest", 7)


def missing(run):
    return [gap.span for gap in open_gaps(run.folder)]


def stage(run, *batches, **changed):
    """Return the rows that a task hands to ``messages``."""
    fields = {"tasks": False, "barred": (), "now_ms": 7, "merged": False}
    task = StagingTask(
        folder=run.folder, txn=TXN, check=checker(ArchiveRules()), **fields | changed
    )
    served = (
        [
            {"relay": "a:1", "namespace": x.namespace_id, "seq": x.seq, "header": x.header}
            | {"blob": blob, "received_at": 5, "expires_at": 9}
            for x, blob in rows
        ]
        for rows in batches
    )
    raw = (pa.RecordBatch.from_pylist(rows, schema=RAW.arrow()) for rows in served)
    return [(row["seq"], row["blob"]) for rows in task(raw) for row in rows.to_pylist()]


def test_a_task_hands_on_each_message_once_and_stages_the_rest(run, forge, monkeypatch):
    monkeypatch.setattr(staging, "FILE_BYTES", 1)
    monkeypatch.setattr(staging, "COPIES_WITHIN", 2)
    one, two, three = (forge(A, seq) for seq in (1, 2, 3))

    rows = stage(run, [(one, b"hello"), (two, None)], [(one, b"hello"), (three, b"jello")])

    (note,) = notes_in(place := stage_of(run.folder, TXN))
    assert (rows, note.messages) == ([(1, b"hello"), (2, None)], 2)
    assert (note.valid, note.whole, note.rejected) == ([(A, 1, 2)], [(A, 1, 1)], [(A, 3, 3)])
    assert note.times == {A.hex(): [1, T0 + 1, T0 + 2]}
    counts = {x: [len(pq.read_table(place / y)) for y in names] for x, names in note.files.items()}
    assert counts == {"raw": [2, 2], "rejects": [1]}


def test_a_batch_that_delta_has_skipped_fills_no_gap(run, forge):
    stage(run, [(forge(A, 1), b"hello")], replayed=True)

    assert notes_in(stage_of(run.folder, TXN))[0].whole == []


def test_what_was_staged_for_a_commit_that_never_came_is_removed(run, forge):
    stage(run, [(forge(A, 1), b"hello")])
    assert staged(run.folder) == [TXN]

    drain(run)

    assert (staged(run.folder), extents_of(run.folder)) == ([], {})


def test_a_damaged_note_is_named(run, forge):
    stage(run, [(forge(A, 1), b"hello")])
    (stage_of(run.folder, TXN) / "0.json").write_text("{")

    with pytest.raises(ArchiveError, match=r"0\.json.*--refetch"):
        notes_in(stage_of(run.folder, TXN))


def test_missing_is_what_was_planned_less_the_whole_messages(run):
    """Also at the end of a namespace; entering a batch twice changes nothing."""
    for _ in range(2):
        settle_account(run, [Span(A, 4, 9)], whole=[Span(A, 4, 5), Span(A, 7, 7)])
        assert missing(run) == [(A, 6, 6), (A, 8, 9)]

    settle_account(run, [Span(A, 10, 11)], whole=[Span(A, 6, 6), Span(A, 11, 11)])

    assert missing(run) == [(A, 8, 9), (A, 10, 10)]
    assert extents_of(run.folder) == {A: (A, 4, 11)}


def test_dropped_displaced_messages_stay_on_record(run):
    settle_account(run, [Span(A, 4, 9)], whole=[Span(A, 4, 9)])
    note_dropped(run, [Span(A, 1, 5), Span(B, 1, 5)])
    settle_account(run, [Span(A, 10, 10)], whole=[Span(A, 10, 10)])

    assert dropped_spans(run.folder) == [(A, 4, 5)]


def batch(first, last, whole, at_ms, *, merged=False):
    """Return the notes of a batch of lane A with timestamps of ``at_ms + seq``."""
    times = {A.hex(): (whole[0], at_ms + whole[0], at_ms + whole[-1])} if whole else {}
    found = [Span(A, seq, seq) for seq in whole]
    dates = {A.hex(): (0, at_ms + last)}
    planned = [Span(A, first, last)]
    fields = {"planned": planned, "valid": found, "whole": found, "times": times, "dates": dates}
    return [Note(at_ms=7, merged=merged, **fields)]


@pytest.mark.parametrize("together", [False, True])
def test_a_lane_that_begins_again_has_its_own_gaps_and_keeps_the_earlier_ones(run, together):
    """Entering the same batches again, as after a crash, changes nothing."""
    batches = [batch(1, 5, [1, 2, 4, 5], 100), batch(1, 3, [1, 3], 200)]
    for some in [batches] * 2 if together else [batches[:1], batches[1:], batches]:
        enter_batches(run, some)

    assert [(x.span, x.fillable) for x in open_gaps(run.folder)] == [
        ((A, 2, 2), True),
        ((A, 3, 3), False),
    ]
    assert (extents_of(run.folder), restarts_of(run.folder)) == ({A: (A, 1, 3)}, {A: [105]})


def test_messages_that_reach_a_forged_sequence_are_no_restart(run):
    enter_batches(run, [batch(1, 1, [1], 100)])
    settle_account(run, rejected=[Span(A, 3, 3)])
    enter_batches(run, [batch(2, 4, [2, 3, 4], 200)])

    assert (missing(run), restarts_of(run.folder)) == ([], {})


def test_a_restart_whose_messages_have_all_expired_is_a_gap(run):
    enter_batches(run, [batch(1, 5, [1, 2, 3, 4, 5], 100), batch(1, 2, [], 200)])

    assert missing(run) == [(A, 1, 2)]


@pytest.mark.parametrize(
    "later",
    [batch(1, 4, [4], 200), batch(1, 3, [1, 2, 3], 100, merged=True)],
    ids=["continued", "repeated"],
)
def test_a_dropped_lane_that_comes_back_has_not_begun_again(run, later):
    enter_batches(run, [batch(1, 3, [1, 2, 3], 100)])
    enter_batches(run, [later])

    assert (missing(run), restarts_of(run.folder)) == ([], {})


def test_a_gap_keeps_its_topic_and_cause_when_part_of_it_is_filled(run):
    settle_account(run, [Span(A, 1, 9), Span(B, 1, 1)], whole=[Span(A, 9, 9)])
    note_causes(run, {A: "/fleet/a"}, [Span(A, 1, 3)])
    settle_account(run, whole=[Span(A, 7, 8)])

    assert [(x.span, x.topic, x.evicted) for x in open_gaps(run.folder)] == [
        ((A, 1, 6), "/fleet/a", True),
        ((B, 1, 1), None, None),
    ]


def test_a_run_loads_only_the_rows_of_its_lanes(run, monkeypatch):
    past = [Span(number.to_bytes(20, "big"), 1, 1) for number in range(500)]
    settle_account(run, past, whole=past)
    loaded, all_rows = [], delta.all_rows

    def counting(*arguments):
        loaded.extend(rows := all_rows(*arguments))
        return rows

    for module in (delta, account):
        monkeypatch.setattr(module, "all_rows", counting)
    for seq in (1, 2):
        enter_batches(run, [batch(seq, seq, [seq], 100)])

    assert 0 < len(loaded) < 10


def test_an_earlier_archive_is_owed_what_came_after_its_first_run(run):
    """A and B had history then; C came later; D has expired wholly since it was first read."""
    receipts = [{A: [0, 9], B: [0, 4], D: [0, 2]}, {C: [0, 6], B: [4, 8], D: [2, 5]}]
    rows = [
        {"run_id": str(number), "kind": "ingest", "began_at": number, "code_version": "0.1.0"}
        | {"details": json.dumps({"offsets": {x.hex(): y for x, y in moved.items()}})}
        for number, moved in enumerate(receipts)
    ]
    write_deltalake(run.folder.table(RUNS), pa.Table.from_pylist(rows, RUNS.arrow()), mode="append")
    held = [Span(A, 7, 9), Span(B, 7, 8), Span(C, 3, 6)]

    extents = _inferred(run.folder, held, {A: 9, B: 8, C: 6, D: 5})

    assert sorted(extents.values()) == [(A, 7, 9), (B, 5, 8), (C, 1, 6), (D, 3, 5)]
