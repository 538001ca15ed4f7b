"""A relay that is away, and messages that are gone, never look like "no data"; needs no JVM."""

import json
import os
from argparse import ArgumentParser
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from planned_stream import PlannedStream, batch, rows
from pyspark.sql.streaming.datasource import ReadAllAvailable

from luxrelay.archive import stream_status
from luxrelay.bus import SignatureScheme, SigningKey, topic_namespace
from luxrelay.cli.archive.ingest import _input_of, register_ingest
from luxrelay.errors import ArchiveArgumentError, ArchiveError, SyncUnreachableError
from luxrelay.spark.source import outage
from luxrelay.spark.source.ledger.replay import UncheckedRows
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.planning import corrections as _corrections
from luxrelay.spark.source.planning import stream_reader

from .test_source_beside_liar import (  # noqa: F401  world is a fixture
    EXPIRED,
    SELECTIONS,
    TTL_MS,
    A,
    B,
    said,
    world,
)

# ruff: noqa: F811
pytestmark = pytest.mark.slow
LENIENT = {"failOnDataLoss": "false"}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The clock of outages; each pause takes 100 s, and then calls ``meanwhile``."""

    def sleep(_):
        made.now += 100
        made.meanwhile()

    made = SimpleNamespace(now=0, monotonic=lambda: made.now, sleep=sleep, meanwhile=lambda: None)
    monkeypatch.setattr(outage, "time", made)
    return made


def with_partner(world, **options):
    """Return a stream that has read one topic at its own relay, and one at a partner's."""
    world.publish(A, 1, at=[world.honest])
    world.publish(B, 1, at=[world.behind])
    stream = PlannedStream(world.options(**options))
    assert len(stream.run()) == 2
    world.publish(A, 2, at=[world.honest])
    world.publish(B, 2, at=[world.behind])
    return stream


def available_now(stream):
    reader = stream.reader()
    reader.prepareForTriggerAvailableNow()
    return stream.run(reader=reader)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_a_topic_that_no_relay_serves_fails_the_stream_after_the_timeout(world, clock, selection):
    stream, partner = with_partner(world, **selection), world.liar.address
    world.lie("refuses the token")
    reader = stream.reader()
    assert stream.run(reader=reader) == said(A, 2)
    assert stream.status.away == {partner: world.honest.now_ms}
    assert stream.status.refused == {partner}

    clock.now = 300
    with pytest.raises(SyncUnreachableError, match=r"serves the topic.*UNAUTHENTICATED"):
        stream.run(reader=reader)
    assert available_now(PlannedStream(stream.options | LENIENT, stream.offset)) == []
    world.lie()
    assert (stream.run(), stream.status.away) == (said(B, 2), {})


def test_a_run_that_is_to_end_reads_the_rest_and_waits_for_that_topic(world, clock):
    stream = with_partner(world, subscribePattern="/fleet/*")
    world.lie("unavailable")
    with pytest.raises(SyncUnreachableError, match="retried for 300 s"):
        available_now(stream)
    with pytest.raises(SyncUnreachableError, match="retried for 300 s"):
        stream.reader().latestOffset(stream.offset, ReadAllAvailable())  # the trigger once

    clock.meanwhile = world.lie
    assert available_now(stream) == said(B, 2)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_a_dead_relay_of_a_cluster_fails_nothing_however_quiet_the_topics(world, selection):
    stream = world.begun(outageTimeoutMs=0, **selection)
    world.lie("unavailable")
    stream.run()
    since_ms = world.honest.now_ms

    world.wait(30 * 86_400_000)

    assert available_now(stream) == []
    assert (stream.status.away, stream.status.refused) == ({world.liar.address: since_ms}, set())


def test_a_refusal_that_no_new_token_can_end_fails_at_once(world, clock):
    stream = world.begun(relays=world.liar.address)
    stream.run(reader=(reader := stream.reader()))
    world.lie("refuses the token")

    with pytest.raises(SyncUnreachableError, match="UNAUTHENTICATED"):
        stream.run(reader=reader)
    assert clock.now == 0


def test_any_refusal_of_a_token_in_a_file_is_waited_for(world, clock, tmp_path):
    (file := tmp_path / "token").write_text("half-written")
    stream = world.begun(relays=world.liar.address, tokenFile=file)
    stream.run(reader=(reader := stream.reader()))
    world.publish(A, 3)
    world.lie("refuses the token")
    clock.meanwhile = world.lie

    assert stream.run(reader=reader) == said(A, 3)


def test_a_relay_that_lists_messages_and_does_not_show_them_is_away(world):
    stream = world.begun(relays=world.liar.address)
    world.publish("/fleet/c", 1, 2)
    world.lie("refuses pages")

    assert stream.run() == []
    assert (stream.status.lag, [*stream.status.away]) == (2, [world.liar.address])
    world.lie()
    assert (len(stream.run()), stream.status.away) == (2, {})


def test_a_repeated_batch_commits_nothing_that_only_a_later_one_could_correct(world, clock):
    stream = world.begun(subscribePattern="/fleet/*")
    world.publish("/fleet/c", 1, at=[world.behind])
    world.publish("/fleet/c", 2)
    end, reader = stream.plan(), stream.reader()
    world.lie("unavailable")
    clock.meanwhile = world.lie

    assert rows(reader, reader.partitions(stream.offset, end)) == said("/fleet/c", 1, 2)


def replay_and_end(stream, end):
    """Commit an interrupted batch in a run that has no further one."""
    reader = stream.reader()
    found = rows(reader, reader.partitions(stream.offset or reader.initialOffset(), end))
    stream.offset = end
    return found


@pytest.fixture
def corrections(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "luxrelay/spark"


@pytest.mark.parametrize("is_first", [True, False])
def test_what_a_replay_goes_without_comes_in_a_later_run(world, corrections, is_first):
    stream = PlannedStream(world.options(**LENIENT))
    if not is_first:
        stream.run()
    world.publish(A, 2, 4)
    world.publish(A, 1, 3, 5, at=[world.behind])
    world.publish(B, 1, at=[world.behind])
    end = stream.plan()
    world.lie("unavailable")
    assert replay_and_end(PlannedStream(stream.options, stream.offset), end) == said(A, 2, 4)
    world.lie()  # a sink may have kept that attempt, and ignores the next
    assert replay_and_end(stream, end) == said(A, 2, 4)

    assert stream.run() == sorted(said(A, 1, 3, 5) + said(B, 1))
    assert (stream.status.missing, stream.status.lost, [*corrections.iterdir()]) == (0, 0, [])


def test_runs_of_one_batch_each_go_on_after_a_replay(world):
    def one_batch():
        (reader := stream.reader()).partitions(start := stream.offset, start)
        stream.offset = reader.latestOffset(start, ReadAllAvailable())
        return rows(reader, reader.partitions(start, stream.offset))

    stream = with_partner(world, **LENIENT)
    end = stream.plan()
    world.lie("unavailable")
    assert replay_and_end(stream, end) == said(A, 2)
    world.lie()
    world.publish(A, 3)

    assert (one_batch(), stream.status.missing) == (said(A, 3), 1)
    assert (one_batch(), stream.status.missing) == (said(B, 2), 0)


@pytest.mark.parametrize("folder", ["unusable", "crowded"])
def test_the_state_folder_stops_no_replay(world, corrections, monkeypatch, caplog, folder):
    monkeypatch.setattr(_corrections, "FILES_MAX", 1)
    file = corrections / "abandoned" if folder == "crowded" else corrections
    file.parent.mkdir(parents=True)
    file.touch()
    os.utime(file, (0, 0))
    stream = with_partner(world, **LENIENT)
    end = stream.plan()
    world.lie("unavailable")

    assert (stream.replay(end), stream.status.missing) == (said(A, 2), 1)
    assert file.exists() == ("XDG_STATE_HOME" in caplog.text) == (folder == "unusable")


def test_a_run_warns_once_of_the_state_folder_and_uses_it_when_it_works(corrections, caplog):
    caplog.set_level("WARNING")
    corrections.parent.mkdir()
    corrections.touch()
    file, unchecked = _corrections.UncheckedFile(), UncheckedRows([Span(bytes(20), 1, 2)])
    for time_ms in (1, 2):
        file.save({"complete": time_ms}, unchecked)
    corrections.unlink()
    file.save({"complete": 3}, unchecked)

    assert caplog.text.count("XDG_STATE_HOME") == 1
    assert _corrections.UncheckedFile().load({"complete": 3}).spans == unchecked.spans


def test_a_stream_still_waits_for_a_first_message_when_a_relay_dies(world):
    stream = PlannedStream(world.options(subscribe=A, failOnUnknown="false", outageTimeoutMs=0))
    stream.run()
    world.lie("unavailable")

    assert stream.run() == []


@pytest.mark.parametrize(
    "selection", [{"subscribe": B}, {"subscribePattern": "/fleet/*"}, {}], ids=str
)
def test_a_batch_read_is_not_empty_because_a_relay_is_away(world, clock, selection):
    world.publish(A, 1, at=[world.honest])
    world.wait(TTL_MS + 60_000)
    world.publish(B, 1, at=[world.behind])
    world.lie("unavailable")

    with pytest.raises(SyncUnreachableError, match="no relay that can be read serves"):
        batch(world.options(**selection))
    assert batch(world.options(**selection, **LENIENT)) == []
    clock.meanwhile = world.lie
    assert batch(world.options(**selection, outageTimeoutMs=200_000)) == said(B, 1)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
@pytest.mark.parametrize("has_moved", [True, False])
def test_a_topic_that_has_moved_needs_its_new_relay(world, selection, has_moved):
    stream = world.begun(outageTimeoutMs=0, **selection)
    world.wait(30 * 86_400_000)
    stream.run()
    world.publish(A, 3, at=[world.behind])
    world.wait(60_000)  # the stream has dropped the lane, and waits for its start
    assert stream.run() == said(A, 3)
    if not has_moved:  # the other relay was only slow
        world.publish(A, 3, at=[world.honest])
        stream.run()
        world.wait(30 * 86_400_000)
    world.lie("unavailable")

    if has_moved:
        with pytest.raises(SyncUnreachableError, match="no relay that can be read serves"):
            available_now(stream)
    else:
        assert available_now(stream) == []


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_a_relay_with_only_the_older_messages_of_a_sender_is_no_substitute(world, selection):
    stream = world.begun(outageTimeoutMs=0, **selection)
    world.wait(TTL_MS // 2)
    world.publish(A, 3, at=[world.behind])
    assert stream.run() == said(A, 3)
    world.lie("unavailable")

    with pytest.raises(SyncUnreachableError, match="serves the topic '/fleet/a'"):
        available_now(stream)
    world.publish(A, 3, at=[world.honest])
    assert available_now(stream) == []


def publish_as_new_sender(relay, seq):
    with patch("bare_relay.KEY", SigningKey.from_seed(SignatureScheme.ED25519, b"n" * 32)):
        relay.publish([A], seq, payload=f"{A}{seq}".encode())


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
@pytest.mark.parametrize("case", ["quiet", "busy", "earlier offset"])
def test_a_topic_that_has_moved_with_new_senders_needs_its_new_relay(world, selection, case):
    stream = world.begun(outageTimeoutMs=0, **selection)
    world.wait(120_000)
    publish_as_new_sender(world.behind, 1)
    assert stream.run() == said(A, 1)
    world.wait(61_000)
    if case == "busy":
        publish_as_new_sender(world.behind, 2)
    elif case == "earlier offset":
        stream.offset = {x: 0 if x.startswith("served:") else y for x, y in stream.offset.items()}
    stream.run()
    world.lie("unavailable")

    for wait_ms in (0, EXPIRED):
        world.wait(wait_ms)
        with pytest.raises(SyncUnreachableError, match="serves the topic"):
            available_now(stream)
    world.publish(A, 3, at=[world.honest])
    assert available_now(stream) == said(A, 3)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
def test_a_relay_that_dies_with_a_new_senders_first_message_only_warns(world, selection, caplog):
    stream = world.begun(outageTimeoutMs=0, **selection)
    world.wait(120_000)
    publish_as_new_sender(world.behind, 1)
    assert stream.run() == said(A, 1)
    world.lie("unavailable")

    for wait_ms in (0, 61_000, EXPIRED, 30 * 86_400_000):
        world.wait(wait_ms)
        assert available_now(stream) == []
    assert f"relay {world.liar.address} cannot be read" in caplog.text


@pytest.mark.parametrize("world", [{"lasting_heads_max": 1}], indirect=True)
def test_that_death_fails_nothing_when_the_other_relay_forgets_the_topic(world):
    stream = world.begun(outageTimeoutMs=0)
    world.wait(120_000)
    publish_as_new_sender(world.behind, 1)
    assert stream.run() == said(A, 1)
    world.lie("unavailable")
    world.wait(EXPIRED)
    world.publish(B, 3, at=[world.honest])
    assert stream.run() == said(B, 3)

    world.wait(30 * 86_400_000)
    world.honest.reopen()

    assert topic_namespace(A) not in world.honest.store.topics_with_heads()
    assert available_now(stream) == []


def test_a_running_stream_notices_a_move_while_no_head_changes(world):
    # The liar's port lists all heads anew at each call, which looks like a change.
    stream = world.begun(outageTimeoutMs=0, relays=",".join(x.address for x in world.relays))
    world.wait(120_000)
    publish_as_new_sender(world.behind, 1)
    reader = stream.reader()
    assert stream.run(reader=reader) == said(A, 1)
    world.wait(61_000)
    stream.run(reader=reader)

    world.behind.stop()

    with pytest.raises(SyncUnreachableError, match="serves the topic"):
        available_now(stream)


def test_a_relay_with_a_stopped_clock_does_not_hide_a_move(world):
    stream = world.begun(outageTimeoutMs=0)
    world.lie("clock behind")
    world.wait(120_000)
    publish_as_new_sender(world.behind, 1)
    assert stream.run() == said(A, 1)
    world.wait(61_000)
    stream.run()

    world.lie("unavailable")

    with pytest.raises(SyncUnreachableError, match="serves the topic"):
        available_now(stream)


def test_a_relay_that_has_caught_up_serves_the_topic_again(world):
    stream = world.begun(outageTimeoutMs=0)
    world.wait(120_000)
    signed_ms = world.behind.signed_ms
    publish_as_new_sender(world.behind, 1)
    world.wait(61_000)
    assert stream.run() == said(A, 1)
    assert stream.position.status.servers

    world.honest.signed_ms = signed_ms
    publish_as_new_sender(world.honest, 1)
    stream.run()
    assert not stream.position.status.servers
    world.lie("unavailable")
    assert available_now(stream) == []


@pytest.mark.parametrize("start", [{}, {"startingTimestamp": "2020-01-01T00:00:00Z"}], ids=str)
def test_expired_lanes_do_not_make_a_batch_read_empty(world, caplog, start):
    world.publish(A, 1)
    world.wait(EXPIRED)
    world.publish(A, 2, at=[world.behind])
    world.publish(B, 1)
    world.lie("unavailable")

    with pytest.raises(SyncUnreachableError, match="no relay that can be read serves"):
        batch(world.options(subscribe=A, **start))
    assert batch(world.options(subscribe=A, **LENIENT)) == []
    caplog.clear()  # beside a topic with messages, A looks like a quiet topic of a cluster
    assert batch(world.options(subscribe=f"{A},{B}")) == said(B, 1)
    assert f"relay {world.liar.address} cannot be read" in caplog.text


@pytest.mark.parametrize("pattern", [None, "/fleet/*"])
def test_ingest_names_a_topic_for_as_long_as_its_only_relay_is_away(world, pattern):
    world.publish(A, 1)
    world.publish(B, 1, at=[world.behind])
    register_ingest((parser := ArgumentParser()).add_subparsers())
    words = [f"--relay={x.address}" for x in (world.honest, world.liar)]
    source = _input_of(
        parser.parse_args(["ingest", *words, *["--pattern", pattern] * bool(pattern)])
    )
    stream = PlannedStream(source._options())
    stream.offset = stream.plan()

    def unserved():
        stream.offset = stream.plan()
        source._recorded = stream.position, 1
        source.require_reachable()
        return source.unserved()

    assert unserved() == ()
    world.lie("unavailable")
    assert unserved() == (topic_namespace(B),)
    world.wait(30 * 86_400_000)
    assert unserved() == (topic_namespace(B),)
    world.honest.stop()
    assert source.unserved() == (topic_namespace(B),)


def test_an_interrupted_first_batch_waits_for_the_relay_with_its_start(world, clock):
    world.publish(A, 1, 2, at=[world.behind])
    world.publish(A, 3)
    stream = PlannedStream(world.options(subscribe=A))
    end = stream.plan()
    world.lie("unavailable")
    clock.meanwhile = world.lie

    assert stream.replay(end) == said(A, 1, 2, 3)


@pytest.mark.parametrize("case", ["later batch", "first batch", "partly counted", "only carrier"])
def test_what_expires_from_an_interrupted_batch_fails_or_is_counted_once(world, case):
    at = [world.behind] if case == "only carrier" else None
    stream = PlannedStream(world.options(subscribe=A))
    world.publish(A, 1, at=at)
    read = [] if case == "first batch" else stream.run()
    world.publish(A, 2, at=at)
    world.wait(TTL_MS + 60_000 if case == "partly counted" else 1)
    world.publish(A, 3, 4, at=at)
    world.wait(TTL_MS // 2)
    world.publish(A, 5, at=at)
    end = PlannedStream(stream.options | LENIENT, stream.offset).plan()
    world.wait(TTL_MS // 2 + 60_000)

    with pytest.raises(ArchiveError, match="were deleted from the relays"):
        stream.replay(end)
    accepting = PlannedStream(stream.options | LENIENT, stream.offset)
    assert replay_and_end(PlannedStream(accepting.options, stream.offset), end) == said(A, 5)
    assert replay_and_end(accepting, end) == said(A, 5)
    stream.offset = accepting.offset
    assert (stream.run(), stream.status.lost) == ([], 4 - len(read))


def test_a_hole_stays_owed_when_the_limit_in_bytes_cuts_another_lane(world):
    stream = world.begun(maxBytesPerTrigger=600)
    world.publish(A, 4)
    world.wait(60_000)
    world.publish(B, 3, 4, 5, 6)
    stream.run(stream.reader().getDefaultReadLimit())
    assert stream.status.missing == 1

    world.publish(A, 3)
    assert stream.run() == said(A, 3)


@pytest.mark.parametrize("selection", [{"subscribePattern": "/fleet/*"}, {}], ids=str)
def test_a_liar_cannot_take_over_a_lane_while_the_honest_relay_is_away(world, selection):
    stream = world.begun(**selection)
    world.publish(A, 3)
    world.honest.stop()
    world.lie("no parent")
    assert stream.run() == []

    world.honest.start()
    assert stream.run() == said(A, 3)


def test_a_topic_that_a_liar_has_made_up_needs_no_relay(world):
    stream = world.begun(outageTimeoutMs=0)
    world.lie("other parent")
    world.publish(A, 3)
    assert stream.run() == said(A, 3)
    world.lie("unavailable")

    assert stream.run() == []


def test_the_lag_falls_with_each_batch_and_rises_while_a_lane_waits(world):
    world.publish(A, *range(1, 6))
    stream = PlannedStream(world.options(maxRowsPerTrigger=2, holePatienceMs=60_000))
    reader = stream.reader()
    stream.run(reader.getDefaultReadLimit(), reader)
    assert [PlannedStream({}, end).status.lag for _, end in stream.batches] == [3, 1, 0]

    world.publish(A, 7, 8)
    stream_reader.time.monotonic = lambda: 10.0  # the world's clock
    assert (stream.run(reader=reader), stream.status.lag) == ([], 3)


def test_the_status_sums_our_sources_and_ignores_others():
    ours = [{"behind": 2, "away:[::1]:9641": 9}, {"behind": 3, "refused:[::1]:9641": 5, "lost": 1}]
    others = [{"orders": {"0": 7}}, 12, None, {"logOffset": 3}]
    text = json.dumps(
        {
            "timestamp": "1970-01-01T00:00:01.500Z",
            "sources": [{"endOffset": each} for each in ours + others],
        }
    )

    status = stream_status(SimpleNamespace(json=text))

    assert (status.lag, status.lost, status.away) == (5, 1, {"[::1]:9641": 5})
    assert status.time_ms == 1_500
    assert stream_status(None) is stream_status({"sources": [{"endOffset": 12}]}) is None
    with pytest.raises(ArchiveArgumentError, match="lastProgress"):
        stream_status(object())
