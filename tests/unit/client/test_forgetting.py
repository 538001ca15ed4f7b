"""A subscriber beside a relay that forgets lanes: what it keeps, repeats and reports."""

import json
import logging
import shutil
from collections import deque
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest
import trio

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.model.events import EarlierLoss, Progress
from luxrelay.client import Beyond, Gap, Head, LaneSigner, Live, Message, Missed
from luxrelay.client.core.event_log import LINES_MAX, EventLog
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.reader.sweeps import Sweeps
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.client.core.subscriptions.start import StoredStart
from luxrelay.client.core.topics import Topics
from luxrelay.client.subscriber import _reader
from luxrelay.client.wire.events import Began, TopicNamed

from .test_core import take, virtual
from .virtual import EPOCH_MS, MemoryRelay, _Stream, opened

A, B = "/shop/1/a", "/shop/1/b"
T = EPOCH_MS
KEY = SigningKey.generate()
FLEETING = Began({}, now_ms=T, expired_ms=T)
"""Of a relay whose time to live allows any horizon."""


@dataclass(eq=False)
class ScriptedRelay(MemoryRelay):
    """Each stream begins with ``began``, and then has what a test puts into ``script``."""

    began: Began = field(default_factory=lambda: Began({}, now_ms=T, expired_ms=T - 100))
    script: deque = field(default_factory=deque)
    listed: list = field(default_factory=list)

    async def heads(self, _parent, _cursor, _limit):
        await self._call("heads")
        return self.listed, ""

    async def open_stream(self, request):
        await self._call("subscribe")
        self.frames.append(request)
        stream = _Stream(self, self.began)
        stream.news = lambda: [self.script.popleft() for _ in range(len(self.script))]
        return stream

    def has(self, *messages):
        for each in messages:
            lane, seq, time_ms = each.header.namespace_id, each.header.seq, each.header.timestamp
            known = {"latest_seq": seq, "latest_timestamp": time_ms, "messages": 1}
            self.listed.append(Head(namespace_id=lane, parent_id=each.parent, **known))


def message(seq, time_ms, topic=A, key=KEY):
    signer = LaneSigner(key, topic_namespace(topic), next_seq=seq)
    header = MsgHeader.decode(signer.sign(b"x", time_ms).header)
    times = {"received_at": time_ms, "expires_at": 2 * T}
    return Message(header=header, blob=b"x", parent=signer.parent, **times)


def gap(last, newest_ms, reason="expired", topic=A):
    lane = message(1, T, topic).header.namespace_id
    return Gap(lane, 1, last, reason, None, topic_namespace(topic), newest_ms)


LANE = message(1, T).header.namespace_id


class Run:
    def __init__(self, relay, reader, events):
        self.relay, self.reader, self.events = relay, reader, events

    async def gets(self, *script):
        """Return the sequences that are delivered of a script."""
        self.relay.script += script
        found = []
        while each := await take(self.reader, 1):
            found.append(each.header.seq)
        return found


@asynccontextmanager
async def run(relay, file=None, topics=A, **options):
    core, _ = await opened(relay)
    events, chosen = [], topics if isinstance(topics, Topics) else Topics(topics)
    options = {"latest": False, "position": file, "on_event": events.append} | options
    reader = _reader(core, chosen, **options)
    reader.load()
    try:
        await reader.open()
        yield Run(relay, reader, events)
        await reader.close(None)
    finally:
        await reader.stop()


@pytest.fixture
def file(tmp_path):
    return tmp_path / "position"


def lanes_in(file):
    saved = json.loads(file.read_text())
    topics = {saved["namespace"], *saved.get("otherNamespaces", ())}
    return {*saved["positions"], *saved["checkpoints"], *saved["origins"]} - topics


@virtual
async def test_all_tables_level_off_in_a_subscription_that_never_ends():
    patterns = Patterns("/shop/**")
    async with run(relay := ScriptedRelay(began=FLEETING), topics=patterns) as reading:
        for n in range(100):
            topic, now_ms = f"/shop/1/{n}", T + 10 * n
            notice = Progress(now_ms, now_ms - 50)
            assert await reading.gets(TopicNamed(topic), message(1, now_ms, topic), notice) == [1]
        assert len(reading.reader.position.lanes) == 1 + 5
        assert len(patterns._learnt) <= 2 * 5 + 1
        relay.up = False
        await trio.sleep(1)
        relay.up = True
        await trio.sleep(60)
    assert len(relay.frames[1]["positions"]) == len(relay.frames[1]["timestamps"]) == 5


@virtual
async def test_a_name_stays_for_a_queued_message_and_for_the_current_topic():
    async with run(ScriptedRelay(), topics=Patterns("/shop/**")) as reading:
        notices = [Progress(T + n, T + n) for n in range(3)]
        script = [TopicNamed(A), message(1, T + 9), TopicNamed(B), message(1, T + 9, B)]
        assert await reading.gets(*notices, *script, *notices) == [1, 1]
        assert await reading.gets(*[Progress(T + n, T + n) for n in (3, 4, 5)]) == []
        assert await reading.gets(message(2, T + 9, B)) == [2]


@virtual
async def test_a_lane_stays_until_the_application_has_handled_all_before_the_notice(file):
    async with run(relay := ScriptedRelay(), file) as reading:
        relay.script += [message(1, T), message(2, T), Progress(T + 9, T + 5)]
        await take(reading.reader)
        await take(reading.reader)
    assert json.loads(file.read_text())["positions"][LANE.hex()] == 1


@pytest.mark.parametrize("start", [{"latest": True}, {"start": StoredStart(since_ms=T)}])
@virtual
async def test_a_dropped_lane_is_read_from_its_beginning_whatever_the_start(start):
    relay = ScriptedRelay(began=Began({LANE: 7}, {LANE: T}, now_ms=T))
    async with run(relay, **start) as reading:
        await reading.gets(Progress(T + 9, T + 5))
        relay.up, relay.began = False, Began({}, now_ms=T + 9)
        await trio.sleep(1)
        relay.up = True
        await trio.sleep(60)
        assert await reading.gets(message(1, T + 10)) == [1]
    resumed = relay.frames[-1]
    assert (resumed["after"], resumed.get("since")) == (0, None)
    assert LANE.hex() not in resumed["positions"]


@pytest.mark.parametrize("told", [[], [Beyond(LANE, 0, 5, anew=True)]])
@virtual
async def test_a_newer_message_is_delivered_whatever_its_sequence(file, tmp_path, told):
    """It costs no snapshot, and a killed run goes on in the lane as it is now."""
    async with run(relay := ScriptedRelay(), file) as reading:
        first = gap(3, T - 100), message(4, T), message(5, T)
        snapshot, again = file.read_text(), message(1, T + 1)
        assert await reading.gets(*first, message(4, T), *told, again) == [4, 5, 1]
        killed = shutil.copy(file, tmp_path / "killed")
        assert file.read_text().startswith(snapshot)
    relay.has(again)
    async with run(relay, killed) as reading:
        assert await reading.gets(again, message(2, T + 2)) == [2]
    assert (relay.frames[-1]["positions"][LANE.hex()], reading.events) == (1, [])


@virtual
async def test_a_lane_that_began_again_and_expired_is_a_gap(file):
    async with run(relay := ScriptedRelay(), file) as reading:
        await reading.gets(message(1, T))
    relay.has(message(1, T + 5))
    relay.listed = [replace(relay.listed[0], floor_seq=1, messages=0)]
    async with run(relay, file) as reading:
        await reading.gets(gap(1, T + 5))
    assert gap(1, T + 5) in reading.events


@virtual
async def test_only_what_was_deleted_unread_is_a_gap_and_it_names_its_topic(file):
    async with run(relay := ScriptedRelay(), file, [A, B]) as reading:
        await reading.gets(gap(3, T - 100), gap(4, T - 99, "evicted", B))
        assert [(x.topic, x.reason) for x in reading.events] == [(B, "evicted")]
        await reading.gets(message(4, T), Progress(T + 105, T + 5))
    assert not lanes_in(file)
    async with run(relay, file, [A, B]) as reading:
        await reading.gets(gap(4, T), gap(5, T + 6, topic=B))
    assert [(x.topic, x.last) for x in reading.events] == [(B, 5)]


@virtual
async def test_an_undated_expiry_is_passed_only_by_a_new_reader():
    async with run(ScriptedRelay()) as reading:
        await reading.gets(gap(1, 0), Progress(T, T - 150), replace(gap(2, 0), first=2))
    assert [each.last for each in reading.events] == [2]


@pytest.mark.parametrize(("said", "named"), [(A, A), (B, None), ("/other", None)])
@virtual
async def test_a_relay_cannot_give_a_gap_another_name(said, named):
    async with run(ScriptedRelay(), topics=Patterns("/shop/**")) as reading:
        await reading.gets(replace(gap(1, T), topic=said))
    assert [each.topic for each in reading.events] == [named]


@virtual
async def test_a_partners_loss_that_a_relay_repeats_is_reported_once_until_another_follows(file):
    async with run(ScriptedRelay(), file) as reading:
        await reading.gets(Progress(T, 0))
    heard = []
    for digit in "112":
        loss = EarlierLoss("shipper", T - 5, T + 9, digit * 16)
        async with run(ScriptedRelay(began=replace(FLEETING, losses=[loss])), file) as reading:
            await reading.gets(Missed(T - 5, "shipper", loss.loss_id))
        heard.append(reading.events.count(Missed(T - 5, "shipper")))
    assert heard == [1, 0, 1]


@virtual
async def test_a_run_that_ends_while_it_reports_a_partners_loss_hears_of_it_again(file):
    def fail(_):
        raise SystemError

    missed = Missed(T, "shipper", "1" * 16)
    async with run(ScriptedRelay(), file, on_event=fail) as first:
        with pytest.raises(SystemError):
            await first.gets(missed)
    async with run(ScriptedRelay(), file) as second:
        await second.gets(missed)
    assert second.events == [missed]


@pytest.mark.parametrize(("forgotten_ms", "missed"), [(T + 9, []), (T + 10, [Missed(T + 9)])])
@virtual
async def test_an_absence_beyond_the_horizon_is_one_event(file, tmp_path, forgotten_ms, missed):
    """Also after a kill, and with a stream for each topic."""
    relay = ScriptedRelay(began=Began({}, now_ms=T, forgotten_ms=T - 1))
    async with run(relay, file, [A, B]) as reading:
        await reading.gets(Progress(T + 9, T + 5))
        killed = shutil.copy(file, tmp_path / "killed")
    assert not reading.events
    relay.began = Began({}, now_ms=T + 99, forgotten_ms=forgotten_ms)
    relay.document = {"subscriptionNamespacesMax": 1}
    for expected in (missed, []):
        async with run(relay, killed, [A, B]) as reading:
            await reading.gets()
        assert reading.events == expected


@pytest.mark.parametrize(("forgotten_ms", "missed"), [(T - 100, []), (T - 99, [Missed(T - 100)])])
@virtual
async def test_a_reader_that_never_caught_up_misses_only_what_was_there(file, forgotten_ms, missed):
    async with run(relay := ScriptedRelay(), file):
        relay.began = Began({}, now_ms=T + 99, forgotten_ms=forgotten_ms)
    async with run(relay, file) as reading:
        await reading.gets()
    assert reading.events == missed


@pytest.mark.parametrize(("forgotten_ms", "is_missed"), [(T - 70_000, False), (T - 50_000, True)])
@virtual
async def test_a_restart_during_the_first_backlog_is_no_loss(file, forgotten_ms, is_missed):
    relay = ScriptedRelay(began=Began({}, now_ms=T, expired_ms=T - 86_400_000))
    async with run(relay, file) as reading:
        await reading.gets(message(1, T))
    relay.began = replace(relay.began, forgotten_ms=forgotten_ms)
    async with run(relay, file) as reading:
        await reading.gets()
    assert any(isinstance(each, Missed) for each in reading.events) == is_missed


@virtual
async def test_a_topic_that_is_left_out_keeps_its_lanes_and_no_others(file):
    async with run(relay := ScriptedRelay(began=FLEETING), file, [A, B]) as reading:
        await reading.gets(message(1, T), kept := message(1, T, B), Progress(T, T - 5))
    async with run(relay, file, A) as reading:
        await reading.gets(Progress(T + 9, T + 5))
    assert lanes_in(file) == {kept.header.namespace_id.hex()}


@virtual
async def test_lanes_without_a_timestamp_are_dated_and_then_go(file):
    old = {"namespace": topic_namespace(A).hex(), "positions": {LANE.hex(): 3}, "gaps": []}
    file.write_text(json.dumps(old))
    for horizon_ms, left in ((T - 1, 1), (T - 1, 1), (T, 0)):
        async with run(ScriptedRelay(began=FLEETING), file) as reading:
            await reading.gets(Progress(horizon_ms + 1, horizon_ms))
        assert len(lanes_in(file)) == left


@virtual
async def test_the_hole_below_a_continued_lane_ends_at_the_horizon(file):
    relay = ScriptedRelay(began=FLEETING, document={"archive": ""})
    async with run(relay, file) as reading:
        await reading.gets(gap(9, 0, "missing"), message(10, T), Progress(T + 1, T - 1))
        await trio.sleep(60)
        await reading.gets()
        assert reading.reader.position.lanes[LANE].gaps
        await reading.gets(Progress(T + 9, T))
        await trio.sleep(60)
        await reading.gets()
    assert [(x.reason, x.topic) for x in reading.events] == [("missing", A), ("expired", A)]
    assert not lanes_in(file)


@pytest.mark.parametrize(("limits", "named"), [({}, 4096), ({"positionsMax": 200_000}, 9001)])
@virtual
async def test_all_lanes_are_kept_and_named_where_the_relay_takes_them(file, limits, named):
    starts = {n.to_bytes(20): 1 for n in range(1, 9001)}
    relay = ScriptedRelay(began=Began(starts), document=limits)
    for _ in range(2):
        async with run(relay, file, latest=True):
            pass
    assert (len(lanes_in(file)), len(relay.frames[-1]["positions"])) == (9000, named)


@virtual
async def test_a_few_gaps_among_many_senders_list_no_heads():
    starts = {n.to_bytes(20): 1 for n in range(1, 9001)}
    relay = ScriptedRelay(began=Began(starts), document={"archive": ""})
    async with run(relay, start=StoredStart(last=1)) as reading:
        await reading.gets(*(Gap(n.to_bytes(20), 2, 2, "missing") for n in range(1, 101)))
        await trio.sleep(20)
    calls = [name for name, _ in relay.calls]
    assert (calls.count("head") >= 100, calls.count("heads")) == (True, 0)


def test_sweeps_read_a_bounded_number_of_rows_for_each_notice():
    sweeps = Sweeps()
    due = sum(sweeps.is_due(50_000) for _ in range(1000))
    assert 1 < due <= 1 + 1000 * 1024 // 50_000


def test_a_place_drops_lanes_and_reports_no_gap_for_them():
    place = Place()
    assert place.take(message(3, T))
    place.take(Progress(T + 9, T))
    assert (place.positions, place.timestamps, place._slot) == ({}, {}, {})
    assert not place.take(gap(3, T))
    assert place.take(gap(4, T + 1))


def test_an_archive_repeats_no_dropped_lane_and_no_stored_message_is_skipped():
    place, stored = Place(complete_ms=T + 9, horizon_ms=T), message(1, T)
    archived = replace(stored, expires_at=T + 5)
    place.take(Began({}, now_ms=T + 9))
    assert (place.take(archived), place.take(stored)) == (False, True)
    place.named([topic_namespace(B)])
    assert place.take(replace(message(1, T, B), expires_at=T + 5))


@pytest.mark.parametrize("now_ms", [T + 1, 0], ids=["current", "older"])
def test_a_relay_whose_clock_was_ahead_makes_no_message_of_the_next_one_look_archived(now_ms):
    place = Place()
    place.take(Progress(T + 9_000, T + 7_000))
    place.take(Began({}, now_ms=now_ms))
    assert place.take(replace(message(1, T), expires_at=T + 1_000))


def test_thousands_of_gaps_give_a_few_lines(caplog):
    log = EventLog("/shop/**")
    with caplog.at_level(logging.WARNING):
        for n in range(3000):
            log(Gap(LANE, 1, 1, "evicted", "/shop/1/\x1b[2J" if n < 1000 else f"/shop/1/{n}"))
        log(Live())
    first, second, *_, last = caplog.messages
    assert len(caplog.messages) == LINES_MAX + 1
    assert ("quota" in first, first.endswith(r"(/shop/1/\x1b[2J)")) == (True, True)
    assert second.endswith("(/shop/1/1000)")
    assert "2,990 more gaps (evicted)" in last


def test_erasures_are_counted_apart_and_hide_no_eviction(caplog):
    log = EventLog(B)
    with caplog.at_level(logging.WARNING):
        for seq in range(1, 5):
            log(Gap(LANE, seq, seq, "evicted", B, erased=seq < 4))
        log(Live())
    erasure, eviction, counts = caplog.messages
    assert ("erased by" in erasure, "quota" in eviction) == (True, True)
    assert counts == f"not shown: 2 more gaps (erased) ({B})"
