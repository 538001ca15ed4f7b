"""Each message is delivered, or its loss fails the stream or shows in the status; needs no JVM."""

from dataclasses import replace

import pytest
from planned_stream import PlannedStream, rows
from pyspark.sql.streaming.datasource import ReadAllAvailable

from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.ledger import steps
from luxrelay.spark.source.planning import stream_reader

from .test_source_absent_relays import LENIENT, available_now, publish_as_new_sender
from .test_source_beside_liar import (  # noqa: F401  world is a fixture
    EXPIRED,
    PATIENCE_MS,
    TTL_MS,
    A,
    B,
    said,
    world,
)

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.regression]


def planned(stream):
    """Return the reader and the tasks of the next batch, whose end the stream has saved."""
    reader, start = stream.reader(), stream.offset
    stream.offset = reader.latestOffset(start, None)
    return reader, reader.partitions(start, stream.offset)


@pytest.mark.parametrize("options", [{}, LENIENT], ids=str)
def test_a_task_fails_if_its_relay_no_longer_shows_a_lane(world, options):
    """That is how a token without the topic looks to an executor."""
    alone = {"relays": world.liar.address, "outageTimeoutMs": 0} | options
    stream = world.begun(**alone)
    world.publish(A, 3)
    reader, tasks = planned(stream)
    source = LuxRelaySource(stream.options)
    whole = source.reader(source.schema())
    parts = whole.partitions()
    world.lie("no rows")
    world.liar.lies.append(lambda call: [head.Clear() for head in call.heads()])

    for read in ((reader, tasks), (whole, parts)):
        with pytest.raises(SyncUnreachableError, match=world.liar.address):
            rows(*read)


@pytest.mark.parametrize("options", [{}, LENIENT], ids=str)
def test_rows_that_expire_before_their_task_fail_it_or_show_as_missed(world, options, monkeypatch):
    monkeypatch.setattr("luxrelay.spark.source.relays.arrivals.COPIES_BYTES", 0)
    world.publish(A, 1, at=[world.honest])
    world.publish(B, 1, at=[world.behind])
    stream = PlannedStream(world.options(holePatienceMs=1, **options))
    stream.run()
    world.publish(A, 2, at=[world.honest])
    published_ms = world.honest.now_ms
    reader, tasks = planned(stream)
    world.wait(EXPIRED)

    if not options:
        with pytest.raises(ArchiveError, match="sequences 2 to 2"):
            rows(reader, tasks)
        return
    assert rows(reader, tasks) == stream.run(reader=reader) == []
    assert stream.status.missed[0] <= published_ms <= stream.status.missed[1]


def test_the_start_of_a_new_sender_is_lost_when_the_absent_relay_confirms_it(world):
    stream = world.begun()
    for seq in (1, 2):
        for relay in world.relays:
            publish_as_new_sender(relay, seq)
        world.wait(TTL_MS // 2 + 30_000)
    world.lie("unavailable")
    assert (stream.run(), stream.status.missing) == (said(A, 2), 1)

    world.lie()
    with pytest.raises(ArchiveError, match="sequences 1 to 1"):
        stream.run()


def test_a_skipped_number_fails_nothing_however_long_the_stream_is_away(world):
    stream = world.begun()
    world.publish(A, 4)
    world.wait(PATIENCE_MS)
    assert stream.run() == said(A, 4)
    world.wait(EXPIRED)

    assert (stream.run(), stream.status.missing, stream.status.lost) == ([], 0, 1)


@pytest.mark.parametrize("has_waited", [True, False])
def test_numbers_below_a_senders_first_are_no_loss(world, has_waited):
    """Until a minute has passed they may still be sent, so a stream that left earlier is unsure."""
    stream = world.begun()
    for relay in world.relays:
        publish_as_new_sender(relay, 1_000)
    world.wait(61_000 if has_waited else PATIENCE_MS)
    assert stream.run() == said(A, 1_000)
    world.wait(EXPIRED)
    stream.run()

    assert (stream.status.missing, stream.status.lost) == (0, 0)
    assert (stream.status.missed is None) == has_waited


def test_a_contradicted_deletion_shows_its_relay_until_it_is_withdrawn(world):
    stream = world.begun()
    world.lie("all expired")
    assert (stream.run(), stream.status.disputed_losses) == ([], {world.liar.address: 2_000})

    world.lie()
    assert (stream.run(), stream.status.disputed_losses, stream.status.lost) == ([], {}, 0)


@pytest.mark.parametrize("has_returned", [False, True])
def test_an_added_relay_with_a_longer_retention_repeats_nothing(world, has_returned):
    stream = world.begun(relays=world.honest.address)
    world.honest.wait(2 * TTL_MS)
    assert (stream.run(), stream.position.lasts) == ([], {})
    world.behind.now_ms = world.behind.signed_ms = world.honest.now_ms  # it deletes nothing
    world.publish(A, *[3] * has_returned)
    stream.options = world.options()

    assert (stream.run(), stream.status.lost) == (said(A, *[3] * has_returned), 0)


def test_what_an_added_relay_has_deleted_earlier_is_no_loss(world):
    world.publish(B, 1, 2, at=[world.behind])
    world.publish(A, 1, at=[world.honest])
    stream = PlannedStream(world.options(relays=world.honest.address, subscribePattern="/fleet/*"))
    stream.run()
    world.wait(EXPIRED)
    world.publish(B, 3, at=[world.behind])
    stream.options = world.options(subscribePattern="/fleet/*")

    assert (stream.run(), stream.status.lost, stream.status.missing) == (said(B, 3), 0, 0)


def test_sources_that_change_places_fail(world, caplog):
    streams = [PlannedStream(world.options(subscribe=topic)) for topic in (A, B)]
    for topic, stream in zip((A, B), streams, strict=True):
        world.publish(topic, 1)
        stream.run()
    assert not caplog.text

    streams[0].offset = streams[1].offset
    with pytest.raises(ArchiveError, match=r"checkpoint is of other topics.*changed places"):
        streams[0].run()
    streams[0].options["failOnDataLoss"] = "false"
    streams[0].run()

    assert "have changed places" in caplog.text


@pytest.mark.parametrize("is_refilled", [False, True])
def test_new_stores_without_the_old_messages_are_a_missed_period(world, is_refilled):
    stream, stopped_ms = world.begun(), world.honest.now_ms
    world.wait(120_000)
    for relay in world.relays:
        relay.reopen(wiped=True)
        relay.signed_ms = stopped_ms - 20
    world.publish(A, *[1, 2] * is_refilled)

    stream.run()

    assert (stream.status.missed is None) == is_refilled


def test_a_run_that_ends_before_a_gap_says_what_it_leaves(world, caplog):
    stream = world.begun()
    world.publish(A, 4)

    assert (available_now(stream), stream.status.lag) == ([], 2)
    assert "may end with 2 messages unread" in caplog.text


def test_a_run_of_one_batch_fails_without_a_topics_only_relay(world):
    world.publish(A, 1, at=[world.honest])
    world.publish(B, 1, at=[world.behind])
    stream = PlannedStream(world.options(subscribe=f"{A},{B}", outageTimeoutMs=1))
    stream.run()
    world.lie("unavailable")

    with pytest.raises(SyncUnreachableError, match="serves the topic"):
        stream.reader().latestOffset(stream.offset, ReadAllAvailable())


@pytest.mark.parametrize(("took_s", "lag"), [(0.1, 0), (30, 3)])
def test_the_lag_counts_what_arrives_during_a_slow_batch(world, took_s, lag):
    stream = world.begun()
    world.publish(A, 3)
    reader, _ = planned(stream)
    world.publish(A, 4, 5, 6)
    stream_reader.time.monotonic = lambda: took_s  # the world's clock

    assert stream.run(reader=reader) == said(A, 4, 5, 6)
    assert (PlannedStream({}, stream.batches[1][1]).status.lag, stream.status.lag) == (lag, 0)


@pytest.mark.parametrize("fault", ["owed", "lost"])
def test_a_plan_that_does_not_add_up_is_refused(world, monkeypatch, fault):
    stream, right = world.begun(), steps._with_owed
    wrong = {"owed": ()} if fault == "owed" else {"lost": 7}
    monkeypatch.setattr(steps, "_with_owed", lambda *given: replace(right(*given), **wrong))
    world.publish(A, 4)
    world.wait(PATIENCE_MS)

    with pytest.raises(ArchiveError, match="does not add up"):
        stream.run()


def test_the_unread_end_of_a_lane_shows_although_its_sender_has_begun_again(world):
    stream = world.begun()
    world.publish(A, 3)
    world.wait(EXPIRED)
    world.publish(A, 1)

    assert (stream.run(), bool(stream.status.missed)) == (said(A, 1), True)


def test_a_new_pattern_excuses_no_loss_in_a_topic_that_was_read_before(world):
    stream = world.begun(subscribePattern="/fleet/*")
    world.wait(120_000)
    for relay in world.relays:
        publish_as_new_sender(relay, 1)
    world.wait(EXPIRED)
    stream.options["subscribePattern"] = "/**"

    with pytest.raises(ArchiveError, match="sequences 1 to 1"):
        stream.run()


def test_a_relay_that_deletes_later_does_not_make_a_loss_a_repeat(world):
    stream = world.begun()
    for seq in (1, 2, 3):
        for relay in world.relays:
            publish_as_new_sender(relay, seq)
        world.wait(TTL_MS // 2 - 1_000)
    world.honest.wait(60_000)

    with pytest.raises(ArchiveError, match="sequences 1 to 1"):
        stream.run()


def test_a_claim_from_the_future_makes_one_batch(world):
    stream = world.begun()
    world.lie("all expired")
    stream.run()
    world.wait(1_000)

    assert stream.plan() == stream.offset


def test_a_topic_that_is_removed_during_a_batch_is_counted_and_fails_nothing(world):
    stream = world.begun(subscribe=f"{A},{B}")
    for topic in (A, B):
        world.publish(topic, 3)
    end = stream.plan()
    stream.options["subscribe"] = A

    assert (stream.replay(end), stream.status.lost) == (said(A, 3), 1)
