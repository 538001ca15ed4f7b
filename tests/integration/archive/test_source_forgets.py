"""A stream beside lanes that come, go and begin again, against real stores; needs no JVM."""

import json
import time
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest
from bare_relay import bare_relay, lane_of
from planned_stream import PlannedStream, batch, rows
from pyspark.sql.streaming.datasource import ReadMaxRows

from luxrelay.archive.handoff import announce, hand_off
from luxrelay.errors import ArchiveError, SyncRemoteError
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger import forgetting
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning import stream_reader
from luxrelay.spark.source.relays import survey
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync import RelaySyncClient

pytestmark = pytest.mark.slow
TTL_MS = 600_000
EXPIRED, OVER = TTL_MS + 60_000, 2 * TTL_MS
"""Waits after which a message is deleted, and after which it is beyond the horizon too."""
CONFIG = RelayStoreConfig(cold_store_ttl_ms=TTL_MS, namespaces_max=30)
A, B = "/fleet/a", "/fleet/b"


@pytest.fixture
def relays(tmp_path):
    with ExitStack() as stack:
        yield [stack.enter_context(bare_relay(tmp_path / name, CONFIG)) for name in "ab"]


@pytest.fixture
def relay(tmp_path):
    # A stream reads the wall clock, and a long run reaches this more than TTL_MS after the import.
    with bare_relay(tmp_path / "relay", CONFIG, time.time_ns() // 10**6) as made:
        yield made


@pytest.fixture
def holes_are_due(relay, monkeypatch):
    clock = SimpleNamespace(time_ns=lambda: (relay.now_ms + 10) * 10**6, monotonic=lambda: 0.0)
    monkeypatch.setattr(stream_reader, "time", clock)


def options_of(*relays, **more):
    named = {"relays": ",".join(each.address for each in relays), "subscribePattern": "/fleet/*"}
    return {key: value for key, value in (named | more).items() if value is not None}


class Stream(PlannedStream):
    def __init__(self, *relays, **options):
        super().__init__(options_of(*relays, rows="messages", holePatienceMs="1") | options)


def said(text, *seqs):
    return [(seq, text) for seq in seqs]


def begun(*relays, seqs=(1, 2, 3), **options):
    """Return a stream that has read the first messages of topic A."""
    for relay in relays:
        relay.publish([A], *seqs, payload=b"old")
    stream = Stream(*relays, **options)
    assert stream.run() == said("old", *seqs)
    return stream


def wait(time_ms, *relays):
    for relay in relays:
        relay.wait(time_ms)


@pytest.mark.parametrize("options", [{}, {"subscribePattern": None}], ids=["pattern", "all"])
def test_the_offset_and_the_names_follow_the_lanes_that_are_alive(relay, options, monkeypatch):
    monkeypatch.setattr(survey, "NAMES_SLACK", 5)
    stream, sizes = Stream(relay, **options), []
    reader = stream.reader()
    for wave in range(12):
        relay.publish([f"/fleet/{wave}-{number}" for number in range(20)], 1)
        assert len(stream.run(reader=reader)) == 20
        sizes.append((len(stream.position.lasts), len(reader._view.surveyor.survey().topics)))
        relay.wait(EXPIRED)

    assert [lanes for lanes, _ in sizes] == [20, *[40] * 11]
    assert max(names for _, names in sizes) < 120
    assert not {"lost", "missed"} & {key.partition(":")[0] for key in stream.offset}


def test_an_idle_stream_drops_its_lanes_and_then_rests(relay):
    stream = begun(relay)
    relay.wait(OVER)

    assert (stream.run(), stream.position.lasts) == ([], {})
    batches = len(stream.batches)
    assert (stream.run(), len(stream.batches)) == ([], batches)


def test_a_lane_stays_while_a_relay_is_down_or_has_a_message_of_it(relays):
    a, b = relays
    stream = begun(a, b, outageTimeoutMs="0")
    a.wait(OVER)
    assert (stream.run(), len(stream.position.lasts)) == ([], 1)

    b.stop()
    b.wait(OVER)
    wait(OVER, a, b)
    assert (stream.run(), len(stream.position.lasts)) == ([], 1)

    b.start()
    wait(OVER, a, b)
    assert (stream.run(), stream.position.lasts) == ([], {})


@pytest.mark.parametrize("told", [True, False], ids=["horizon", "relay down"])
def test_a_checkpoint_without_dates_goes_on_and_shrinks(relays, told, monkeypatch):
    """Beyond the limit it shrinks even without the word of all relays."""
    monkeypatch.setattr(forgetting, "NAMESPACES_MAX", 100)
    relays[0].publish([A], 1, 2)
    stream = Stream(*relays)
    stream.offset = {f"{number:040x}": 1 for number in range(200)}
    stream.offset |= {lane_of(A).hex(): 1, "pattern:/fleet/*": 0}
    if not told:
        relays[1].stop()

    assert stream.run() == said("hello", 2)
    assert len(stream.position.lasts) == (1 if told else 90)
    assert [*stream.position.dates] == [lane_of(A).hex()]


def test_an_entry_without_a_date_is_repeated_when_all_relays_are_behind_it(relay):
    relay.publish([A], 1, 2)
    stream = Stream(relay)
    stream.offset = {lane_of(A).hex(): 5, "pattern:/fleet/*": 0}

    assert (stream.run(), stream.run()) == (said("hello", 1, 2), [])


def test_ingest_merges_all_that_a_refill_brings_back_of_a_dropped_lane(relay):
    """The checkpoint has no dates, and its relay is empty at first."""
    relay.now_ms += 10
    stream = Stream(relay, deliver="tasks", rows="raw")
    reader, start = stream.reader(), {lane_of(A).hex(): 4, "pattern:/fleet/*": 0}

    def merges():
        nonlocal start
        before, start = start, reader.latestOffset(start, None)
        return Position.parse(start).may_repeat(Position.parse(before))

    assert (merges(), Position.parse(start).lasts) == (False, {})
    for seq in (1, 2, 3, 4):
        relay.publish([A], seq)
        assert merges()
    relay.wait(10)
    relay.publish([A], 5)
    assert merges()
    relay.publish([A], 6)
    assert (merges(), Position.parse(start).restarts) == (False, {})


@pytest.mark.parametrize("seqs", [(1,), (1, 2, 3), (1, 2, 3, 4, 5)])
@pytest.mark.parametrize("how", ["expired", "dropped", "wiped"])
@pytest.mark.parametrize("heads", ["contiguous", "latest"])
def test_a_lane_that_begins_again_is_read(relay, seqs, how, heads):
    stream = begun(relay, heads=heads)
    relay.wait({"expired": EXPIRED, "dropped": OVER, "wiped": 10}[how])
    if how == "wiped":
        relay.reopen(wiped=True)
    assert stream.run() == []
    assert bool(stream.position.lasts) == (how != "dropped")

    relay.publish([A], *seqs, payload=b"new")
    assert stream.run(ReadMaxRows(2)) == said("new", *seqs)
    relay.publish([A], seqs[-1] + 1, payload=b"new")
    assert stream.run() == said("new", seqs[-1] + 1)
    assert stream.position.lost == 0


@pytest.mark.parametrize("other", ["empty", "stored"])
@pytest.mark.parametrize("mode", ["all", "any"])
def test_a_relay_that_has_not_heard_of_the_restart_neither_hides_nor_repeats(relays, other, mode):
    a, b = relays
    stream = begun(a, b, seqs=(1, 2, 3, 4), readMode=mode)
    wait(EXPIRED, *(relays if other == "empty" else [a]))

    for seq in range(1, 7):
        a.publish([A], seq, payload=b"new")
        assert stream.run() == said("new", seq)
    assert stream.position.lost == 0


def test_earlier_messages_are_read_before_the_restart(relays):
    a, b = relays
    stream = begun(a, b)
    b.publish([A], 4, 5, payload=b"old")
    a.wait(EXPIRED)
    a.publish([A], 1, payload=b"new")

    assert stream.run() == [*said("old", 4, 5), (1, "new")]


@pytest.mark.parametrize("away", [False, True])
@pytest.mark.usefixtures("holes_are_due")
def test_new_messages_below_old_ones_are_read(relay, away):
    stream = begun(relay)
    relay.wait(TTL_MS // 2)
    relay.publish([A], 4, 5, payload=b"old")
    assert stream.run() == said("old", 4, 5)
    relay.wait(TTL_MS // 2 + 60_000)

    found = []
    for seq in (1, 2, 6):
        relay.publish([A], seq, payload=b"new")
        found += [] if away else stream.run()

    assert found + stream.run() == said("new", 1, 2, 6)


def test_a_lane_goes_on_from_where_a_restored_store_ends(relay):
    stream = begun(relay, seqs=(1, 2, 3, 4))
    relay.reopen(wiped=True)
    relay.publish([A], 1, 2, payload=b"old")
    relay.wait(10)
    relay.publish([A], 3, 4, 5, payload=b"new")

    assert stream.run() == said("new", 3, 4, 5)


def test_a_later_message_for_a_stored_sequence_is_no_restart(relay):
    stream = begun(relay, seqs=(1,))
    for number in range(8):
        relay.wait(1)
        relay.publish([A], 1, payload=b"rival %d" % number)
        assert stream.run() == [(1, f"rival {number}")]
        if stream.position.dates[lane_of(A).hex()] == relay.signed_ms:
            break  # it has won the slot
    assert not stream.position.restarts


@pytest.mark.usefixtures("holes_are_due")
def test_a_hole_that_is_signed_late_is_no_restart(relay):
    stream = begun(relay, seqs=(1, 3))
    relay.wait(2_000)
    relay.publish([A], 2, payload=b"late")

    assert (stream.run(), stream.position.restarts) == ([(2, "late")], {})


def test_the_loss_of_a_restarted_lane_stops_the_query(relay):
    stream = begun(relay)
    relay.wait(EXPIRED)
    relay.publish([A], 1, 2)
    relay.wait(EXPIRED)

    with pytest.raises(ArchiveError, match="sequences 1 to 2") as caught:
        stream.run()
    assert A in caught.value.where


@pytest.mark.parametrize("again", [True, False], ids=["begun again", "continued"])
def test_a_restart_that_has_expired_just_up_to_the_entry_is_a_loss(relay, again):
    stream = begun(relay, failOnDataLoss="false")
    relay.wait(EXPIRED)
    relay.publish([A], *((1, 2, 3) if again else ()), payload=b"new")
    relay.wait(TTL_MS // 2)
    relay.publish([A], 4, payload=b"new")
    relay.wait(TTL_MS // 2 + 60_000)

    assert (stream.run(), stream.position.lost) == (said("new", 4), 3 if again else 0)


def test_a_batch_that_is_read_again_has_the_same_rows(relays):
    a, b = relays
    stream = begun(a, b, seqs=(1, 2))
    first = stream.batches[-1]
    a.wait(EXPIRED)
    a.publish([A], 1, 2, 3, payload=b"new")
    assert stream.run() == said("new", 1, 2, 3)

    reader = stream.reader()
    assert rows(reader, reader.partitions(*first)) == said("old", 1, 2)
    assert rows(reader, reader.partitions(*stream.batches[-1])) == said("new", 1, 2, 3)
    b.wait(EXPIRED)
    with pytest.raises(ArchiveError, match="sequences 1 to 2"):
        reader.partitions(*first)


@pytest.mark.parametrize("wiped", [False, True], ids=["remembered", "forgotten"])
@pytest.mark.parametrize("options", [{}, {"subscribePattern": None, "subscribe": A}])
@pytest.mark.usefixtures("holes_are_due")
def test_a_dropped_lane_goes_on_without_a_loss(relay, wiped, options):
    stream = begun(relay, **options)
    relay.wait(OVER)
    assert (stream.run(), stream.position.lasts) == ([], {})
    if wiped:
        relay.reopen(wiped=True)

    relay.publish([A], 4, payload=b"new")
    assert stream.run() == said("new", 4)
    if wiped:
        relay.publish([A], 3, payload=b"late")
        assert stream.run() == said("late", 3)
    for _ in range(2):
        relay.wait(OVER)
        assert stream.run() == []
    assert (stream.position.lasts, stream.position.owed, stream.position.lost) == ({}, (), 0)


def test_the_horizon_does_not_pass_lanes_that_wait_for_their_turn(relay):
    stream = begun(relay, failOnDataLoss="false")
    relay.wait(10)
    relay.publish(["/fleet/1", "/fleet/2"], 1)
    relay.wait(OVER)

    stream.run(ReadMaxRows(1))

    assert stream.position.lost == 2


def unseen(relay, prefix="/fleet"):
    """Let more lanes come and go than the relay keeps listed."""
    relay.wait(10)
    relay.publish([f"{prefix}/{number}" for number in range(20)], 1)
    relay.wait(OVER)


def test_a_stream_that_was_away_counts_the_lanes_that_came_and_went(relay):
    stream = begun(relay, failOnDataLoss="false")
    unseen(relay)

    stream.run()
    stream.run()

    assert (stream.status.lost, stream.status.missed) == (20, None)


def test_beside_a_relay_that_cannot_name_them_it_says_that_it_may_have_missed_lanes(
    relay, caplog, monkeypatch
):
    monkeypatch.setattr(Surveyor, "recall", lambda *_: False)
    stream = begun(relay, failOnDataLoss="false")
    away_ms = relay.now_ms
    unseen(relay)

    stream.run()
    stream.run()

    assert stream.status.missed == (away_ms, away_ms + 11)
    assert caplog.text.count("may have been missed") == 1


def test_a_stream_that_runs_or_pauses_briefly_is_not_warned_of_other_topics(relay):
    stream = begun(relay)
    for _ in range(12):
        relay.publish([f"/other/{relay.now_ms}-{number}" for number in range(5)], 1)
        relay.wait(TTL_MS // 2)
        stream.run()

    assert relay.store.forgotten_ms(None) > stream.batches[0][1]["complete"]
    assert stream.position.missed is None


def test_a_loss_names_its_topic_and_says_evicted(tmp_path):
    small = replace(CONFIG, max_storage_bytes=20_000)
    with bare_relay(tmp_path / "small", small) as relay:
        stream = begun(relay)
        for seq in range(4, 60):
            relay.wait(1)
            relay.publish([A], seq)

        with pytest.raises(ArchiveError, match="were evicted") as caught:
            stream.run()
    assert repr(A) in caught.value.where


def test_an_offset_that_is_copied_into_options_keeps_working(relay):
    """One of its lanes is gone, and the other has begun again."""
    relay.publish([B], 1, 2, 3, payload=b"old")
    stream = Stream(relay)
    relay.publish([A], 1, 2, 3, payload=b"old")
    stream.run()
    relay.wait(10)
    relay.reopen(wiped=True)
    relay.publish([A], 1, payload=b"new")
    copied = {"startingOffsets": json.dumps(stream.offset), "subscribePattern": None}

    options = options_of(relay, rows="messages", **copied)

    # A batch read has no status in which to say that the relay has lost its store.
    with pytest.raises(ArchiveError, match="may have been missed"):
        batch(options)
    assert (
        batch(options | {"failOnDataLoss": "false"})
        == Stream(relay, **copied).run()
        == said("new", 1)
    )


@pytest.mark.parametrize("options", [{}, {"subscribePattern": None}], ids=["pattern", "all"])
def test_a_hold_keeps_topics_that_appear_later_and_outlasts_a_restart(relay, options):
    announce(Surveyor(SourceOptions.parse(options_of(relay, **options))))
    stream = Stream(relay, handoff="true", **options)
    stream.run()
    assert relay.store.stats().namespaces == 0

    relay.publish([A], 1)
    relay.reopen()
    relay.publish([B], 1)
    if not options:
        unseen(relay, "/other")
    relay.wait(OVER)

    assert (stream.run(), stream.position.missed) == (said("hello", 1, 1), None)


def test_holds_are_listed_and_dropped_with_their_watermarks(relay):
    surveyor = Surveyor(SourceOptions.parse(options_of(relay)))
    relay.publish([A, B], 1, 2)
    hand_off(surveyor, {lane_of(A).hex(): 1}, [], {})
    relay.wait(EXPIRED)
    assert relay.store.stats().messages == 3

    with RelaySyncClient(relay.address) as client:
        assert client.set_holds() == ["pattern:/fleet/*"]
        with pytest.raises(SyncRemoteError, match="not a hold"):
            client.set_holds(["pattern:/a*"])
        assert client.set_holds(drop=["pattern:/fleet/*"]) == []
    relay.reopen()
    relay.wait(1)

    assert (relay.store.stats().messages, relay.store.holds()) == (0, [])


def test_the_watermark_of_earlier_messages_does_not_release_those_after_a_restart(relay):
    stream = begun(relay)
    relay.wait(EXPIRED)
    surveyor = Surveyor(SourceOptions.parse(options_of(relay)))
    relay.publish([A], 1, 2, 3, 4)

    hand_off(surveyor, stream.position.lasts, [], {}, stream.position)
    assert relay.store.watermark(lane_of(A)) == 0

    stream.run()
    hand_off(surveyor, stream.position.lasts, [], {}, stream.position)
    assert relay.store.watermark(lane_of(A)) == 4


NAMED = {"subscribePattern": None, "subscribe": A}


def lose(relay, *seqs):
    """Let messages of topic A expire, and so many other lanes that theirs is no longer listed."""
    relay.wait(10)
    relay.publish([A], *seqs)
    unseen(relay, "/other")
    unseen(relay, "/later")  # of lanes that expire in one cycle, any may stay listed
    assert lane_of(A) not in {head.namespace_id for head in relay.store.heads(None, b"", 0)[0]}


def as_of_0_2_0(stream):
    stream.offset = {x: y for x, y in stream.offset.items() if len(x) == 40 or "scope:" in x}


@pytest.mark.parametrize("shape", ["known lane", "dropped lane", "undated checkpoint"])
def test_a_loss_in_a_named_topic_fails_every_start_until_it_is_accepted(relay, shape):
    stream = begun(relay, **NAMED)
    if shape == "dropped lane":
        relay.wait(OVER)
        assert (stream.run(), stream.position.lasts) == ([], {})
    if shape == "undated checkpoint":
        as_of_0_2_0(stream)
    lose(relay, 4, 5)

    for _ in range(2):
        with pytest.raises(ArchiveError, match=r"sequences 4 to 5") as caught:
            stream.run()
        assert (caught.value.code, A in caught.value.where) == ("archive.data_loss", True)
        relay.reopen()

    stream.options["failOnDataLoss"] = "false"
    assert (stream.run(), stream.status.lost) == ([], 2)
    del stream.options["failOnDataLoss"]
    relay.publish([A], 6)
    assert stream.run() == said("hello", 6)


@pytest.mark.parametrize("late_copy", [False, True])
def test_a_quiet_topic_beside_busy_ones_never_fails(relays, late_copy):
    a, b = relays
    a.publish([A], 1)
    stream = Stream(a, b, **NAMED)
    assert stream.run() == said("hello", 1)
    if late_copy:  # it arrives after the checkpoint, and was read all the same
        b.now_ms += 5_000
        b.publish([A], 1)
    for relay in relays:
        unseen(relay, "/other")

    assert (stream.run(), stream.position.lost) == ([], 0)


def test_what_a_topic_lost_before_it_was_added_fails_no_stream(relay):
    relay.publish([B], 1)
    stream = Stream(relay, subscribePattern=None, subscribe=B)
    stream.run()
    lose(relay, 1)
    stream.options["subscribe"] = f"{A},{B}"

    assert stream.run() == []


@pytest.mark.parametrize("time_ms", [0, EXPIRED, None], ids=["stored", "listed", "forgotten"])
def test_a_checkpoint_of_0_2_0_warns_only_when_its_lanes_are_forgotten(relay, time_ms, caplog):
    unseen(relay)
    stream = begun(relay, failOnDataLoss="false")
    as_of_0_2_0(stream)
    stream.offset["pattern:/fleet/*"] = 0
    relay.wait(EXPIRED if time_ms is None else time_ms)
    if time_ms is None:
        unseen(relay, "/other")
        relay.reopen()  # its log of changed heads outlasts the listing

    stream.run()

    assert bool(stream.position.missed) == (time_ms is None)
    assert ("arrived before 20" in caplog.text) == (time_ms is None)
