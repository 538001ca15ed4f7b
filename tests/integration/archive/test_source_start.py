"""A read that begins while relays are away or catching up skips nothing; needs no JVM."""

import json
from unittest.mock import patch

import pytest
from planned_stream import PlannedStream, batch
from pyspark.sql.streaming.datasource import ReadMaxRows

from luxrelay.archive import resume
from luxrelay.archive.tables.account import late_starts, open_gaps
from luxrelay.archive.tables.commits import Run, Txn
from luxrelay.archive.tables.delta import prepare_tables
from luxrelay.archive.tables.entries import enter_batches
from luxrelay.archive.tables.folder import writing
from luxrelay.archive.tables.staging import StagingTask, notes_in, stage_of
from luxrelay.archive.upkeep.refetching import offered
from luxrelay.spark.rows.decode import checker
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning import batch_end
from luxrelay.spark.source.relays import arrivals
from luxrelay.spark.source.relays.survey import survey_of
from luxrelay.sync.rpc.client import RelaySyncClient

from .test_source_beside_liar import (  # noqa: F401  world is a fixture
    EXPIRED,
    TTL_MS,
    A,
    B,
    said,
    world,
)

# ruff: noqa: F811
pytestmark = pytest.mark.slow


def test_older_messages_of_a_relay_that_was_away_at_the_start_come_later(world):
    world.publish(A, 1, 2)
    world.honest.wait(TTL_MS + 60_000)
    world.publish(A, 3, at=[world.honest])
    world.lie("unavailable")
    stream = PlannedStream(world.options(subscribe=A))
    assert (stream.run(), stream.status.missing) == (said(A, 3), 2)

    world.lie()
    assert (stream.run(), stream.status.missing) == (said(A, 1, 2), 0)


@pytest.mark.parametrize("case", ["earliest", "a time", "added topic"])
def test_a_stream_that_begins_reads_the_messages_that_a_later_one_has_overtaken(world, case):
    world.publish(B, 1)
    world.publish(A, 1, at=world.relays if case == "a time" else [world.honest])
    world.wait(10 if case == "a time" else TTL_MS + 60_000)
    start = {"startingTimestamp": world.honest.now_ms} if case == "a time" else {}
    stream = PlannedStream(world.options(subscribe=B if case == "added topic" else A, **start))
    world.publish(A, 4, at=[world.honest])
    if case == "added topic":
        stream.run()
        stream.options["subscribe"] = f"{A},{B}"
    assert (stream.run(), stream.status.missing > 0) == (said(A, 4), True)

    world.publish(A, 3, at=[world.honest])
    assert stream.run() == said(A, 3)
    world.publish(A, 2, at=[world.honest])
    assert (stream.run(), stream.status.lost) == (said(A, 2), 0)


def test_a_start_that_turns_out_to_have_expired_is_no_loss(world):
    world.publish(A, 3)
    stream = PlannedStream(world.options(subscribe=A))
    assert stream.run() == said(A, 3)
    world.wait(TTL_MS + 60_000)

    assert (stream.run(), stream.status.missing, stream.status.lost) == ([], 0, 0)


def test_a_batch_read_warns_of_a_start_that_may_still_come_but_not_of_an_expired_one(world, caplog):
    world.publish(A, 1)
    world.wait(TTL_MS + 60_000)
    world.publish(A, 2)
    assert (batch(world.options(subscribe=A)), caplog.text) == (said(A, 2), "")

    world.publish(B, 3)
    assert batch(world.options(subscribe=B)) == said(B, 3)
    assert "the first being 1 to 2" in caplog.text


def test_a_late_start_does_not_overtake_the_backlog_of_another_lane(world):
    world.publish(B, 1, 2, 3, 4)
    world.wait(10)
    world.publish(A, 3)
    stream = PlannedStream(world.options(subscribe=f"{A},{B}", maxRowsPerTrigger=1))
    reader = stream.reader()
    reader.initialOffset()
    world.publish(A, 1, 2)

    assert stream.run(reader.getDefaultReadLimit(), reader) == said(B, 1, 2, 3, 4) + said(
        A, 1, 2, 3
    )
    assert stream.status.missing == 0


def test_a_hole_before_a_starting_time_is_not_waited_for(world, caplog):
    world.publish(A, 1, 3)
    world.wait(10)
    stream = PlannedStream(world.options(subscribe=A, startingTimestamp=world.honest.now_ms))
    world.publish(A, 4)

    assert (stream.run(), stream.status.missing, caplog.text) == (said(A, 4), 0, "")


def ingest_batch(folder, options, start=None):
    """Enter one batch of ``ingest`` into the account, and return its end."""
    reader, txn = PlannedStream(options | {"deliver": "tasks"}).reader(), Txn("stream", 0)
    reader.prepareForTriggerAvailableNow()
    start = start or reader.initialOffset()
    end = reader.latestOffset(start, reader.getDefaultReadLimit())
    fields = {"tasks": True, "barred": (), "now_ms": 7, "merged": False}
    task = StagingTask(folder=folder, txn=txn, check=checker(ArchiveRules()), **fields)
    list(task(each for part in reader.partitions(start, end) for each in reader.read(part)))
    enter_batches(Run(None, folder, "ingest", 7), [notes_in(stage_of(folder, txn))])
    return end


@pytest.mark.parametrize("is_away", [True, False], ids=["away", "refilling"])
@pytest.mark.parametrize("case", ["first run", "one row", "added topics", "latest"])
def test_ingest_asks_for_older_messages_that_a_relay_has_later(world, tmp_path, case, is_away):
    world.publish("/fleet/c", 1)
    for topic in (A, B):
        world.publish(topic, *[1, 2] * is_away, at=[world.behind])
        world.publish(topic, 3)
    world.lie(*["unavailable"] * is_away)
    more = {"one row": {"maxRowsPerTrigger": 1}, "latest": {"startingOffsets": "latest"}}
    given, start = world.options(subscribe=f"{A},{B}", rows="raw", **more.get(case, {})), None
    with writing(tmp_path / "archive") as folder:
        prepare_tables(folder)
        if case == "added topics":
            start = ingest_batch(folder, given | {"subscribe": "/fleet/c"})
        ingest_batch(folder, given, start)

    world.lie()
    for topic in () if is_away else (A, B):
        world.publish(topic, 1, 2, at=[world.behind])
    options = SourceOptions.parse(given)
    offers = offered(options, survey_of(options), folder, late_starts(folder))
    assert [x[1:] for x in offers[world.liar.address]] == ([] if case == "latest" else [(1, 2)] * 2)
    assert open_gaps(folder) == late_starts(folder, certain=True) == []


@pytest.mark.parametrize("was_read", [False, True], ids=["new", "read before"])
def test_an_added_topic_gets_what_lies_between_deleted_and_newer_messages(world, was_read):
    world.publish(A, 1, 2)
    stream = PlannedStream(world.options(subscribe=f"{A},{B}" if was_read else B))
    if was_read:
        world.publish(B, 1)
        assert sorted(stream.run()) == sorted(said(A, 1, 2) + said(B, 1))
        stream.options["subscribe"] = B
    world.wait(EXPIRED)
    world.publish(B, 2)
    world.publish(A, 6)
    assert stream.run() == said(B, 2)
    stream.options["subscribe"] = f"{A},{B}"
    assert stream.run() == said(A, 6)

    world.publish(A, 3, 4, 5)
    assert (stream.run(), stream.status.lost) == (said(A, 3, 4, 5), 0)


@pytest.mark.parametrize("has_floor", [False, True])
def test_ingest_without_its_checkpoint_asks_for_the_start_of_a_new_lane(world, tmp_path, has_floor):
    world.publish(A, *[1, 2] * has_floor)
    world.wait(EXPIRED)
    world.publish(A, 6)
    world.publish(B, 1)
    given = world.options(subscribe=f"{A},{B}", rows="raw")
    with writing(tmp_path / "archive") as folder:
        prepare_tables(folder)
        offsets = resume._start(folder, SourceOptions.parse(given)).offset()
        ingest_batch(folder, given | {"startingOffsets": json.dumps(offsets)})

    world.publish(A, 3, 4, 5)
    options = SourceOptions.parse(given)
    offers = offered(options, survey_of(options), folder, late_starts(folder))
    assert [x[1:] for x in offers[world.honest.address]] == [(3, 5)]


@pytest.mark.parametrize("case", ["a relay was cut off", "a time"])
def test_what_may_have_expired_before_the_start_is_no_loss_but_a_later_gap_is(world, case):
    world.publish(A, 1, 2)
    if case == "a time":
        world.wait(10)
    else:
        world.publish(A, 3, 4, 5, at=[world.honest])
        world.wait(EXPIRED)
    start = {"startingTimestamp": world.honest.now_ms} if case == "a time" else {}
    world.publish(A, 6)
    stream = PlannedStream(world.options(subscribe=A, **start))
    assert (stream.run(), stream.status.missing) == (said(A, 6), 3)
    world.publish(A, 8)
    world.wait(2_000)
    assert (stream.run(), stream.status.missing) == (said(A, 8), 4)

    world.wait(EXPIRED)
    assert (stream.run(), stream.status.missing, stream.status.lost) == ([], 0, 1)
    assert not stream.position.began


@pytest.fixture
def listed(monkeypatch):
    """The number of messages in each page that a relay has answered with."""
    sizes, ask = [], RelaySyncClient.sync_page

    def counted(*arguments, **more):
        page = ask(*arguments, **more)
        sizes.append(len(page.messages))
        return page

    monkeypatch.setattr(RelaySyncClient, "sync_page", counted)
    return sizes


def test_a_start_that_does_not_come_leaves_the_stream_idle(world, listed):
    world.publish(A, 3)
    stream = PlannedStream(world.options(subscribePattern="/fleet/*", relays=world.honest.address))
    reader = stream.reader()
    assert stream.run(reader=reader) == said(A, 3)
    listed.clear()
    with patch.object(batch_end.BatchEnd, "propose", side_effect=AssertionError):
        assert stream.run(reader=reader) == []

    world.publish(A, 4)
    assert stream.run(reader=reader) == said(A, 4)
    assert 0 not in listed
    world.publish(A, 2)
    assert stream.run(reader=reader) == said(A, 2)


@pytest.mark.parametrize("has_read", [False, True], ids=["in turn", "late"])
def test_a_batch_lists_no_more_of_a_large_late_start_than_it_needs(
    world, listed, monkeypatch, has_read
):
    monkeypatch.setattr(arrivals, "CHUNK_ALONE", 10)
    world.publish(A, 201)
    stream = PlannedStream(world.options(subscribe=A))
    reader = stream.reader()
    read = stream.run(reader=reader) if has_read else reader.initialOffset() and []
    world.publish(A, *range(1, 201))

    read += stream.run(ReadMaxRows(10), reader)
    assert (sorted(read), stream.status.lost) == (said(A, *range(1, 202)), 0)
    assert 200 <= sum(listed) < 10 * 200
