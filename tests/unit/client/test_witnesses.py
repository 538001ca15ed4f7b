"""A reader checks its relay against the others, in virtual time.

`vectors/lies` has the lies that real relays can be made to tell in seconds. These take minutes, or
need a count of requests.
"""

from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from unittest.mock import AsyncMock

import pytest
import trio

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.model.events import Progress, Waiting
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.tokens import REVOKED_USER
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client import LaneSigner, Message, SubscriberConfig, Withheld
from luxrelay.client.core.history import read_history
from luxrelay.client.core.subscriptions.start import StoredStart
from luxrelay.client.core.topics import Topics
from luxrelay.client.subscriber import _reader
from luxrelay.client.wire.events import Began, GroupEvent, HeadsReported
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

from .test_core import TOPIC, take, virtual
from .test_forgetting import ScriptedRelay
from .virtual import MemoryRelay, opened, true_ms

PERIOD_S, TURN_S = 5.0, 60.0


class Sender:
    def __init__(self, topic=TOPIC, key=None):
        self.signer = LaneSigner(key or SigningKey.generate(), topic_namespace(topic))
        self.lane = self.signer.namespace_id

    def signs(self, count=1, time_ms=None):
        found = []
        for _ in range(count):
            signed = self.signer.sign(b"x", time_ms or true_ms())
            header, times = MsgHeader.decode(signed.header), {"received_at": 1, "expires_at": 2**60}
            found.append(Message(header=header, blob=b"x", parent=signed.parent, **times))
        return found


class Reading:
    def __init__(self, reader, events):
        self.reader, self.events = reader, events

    async def gets(self, seconds):
        """Return the sequences that come within a time."""
        found, until = [], trio.current_time() + seconds
        while each := await take(self.reader, max(0.0, until - trio.current_time())):
            found.append(each.header.seq)
        return found

    def of(self, kind):
        return [each for each in self.events if isinstance(each, kind)]


@asynccontextmanager
async def reading(core, topic=TOPIC, **options):
    events = []
    reader = _reader(core, Topics(topic), latest=False, on_event=events.append, **options)
    if "position" in options:
        reader.load()
    try:
        await reader.open()
        yield Reading(reader, events)
    finally:
        await reader.stop()


def cluster(count=3, first=MemoryRelay, **options):
    """Return relays with one log, and without an archive."""
    options = {"log": [], "pushes_heads": True, "document": {"archive": ""}} | options
    return [first(**options), *(MemoryRelay(**options) for _ in range(count - 1))]


def names(relays, since=0.0):
    return [name for x in relays for name, at in x.calls if at >= since and name != "impairments"]


def nothing(_):
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("pushes", "asked"), [(True, ["watch"] * 11), (False, ["changes"] * 42)])
@virtual
async def test_five_idle_rooms_cost_one_comparison(pushes, asked):
    relays = cluster(pushes_heads=pushes)
    core, _ = await opened(*relays)
    rooms = [_reader(core, Topics(f"/chat/1/{n}"), latest=False) for n in range(5)]
    for each in rooms:
        await each.open()
        await trio.sleep(7)
    await trio.sleep(3 * TURN_S)
    since = trio.current_time()
    await trio.sleep(10 * TURN_S)
    assert names(relays, since) == asked[: len(names(relays, since))]
    assert all(names([each], since) for each in relays[1:])
    assert sum(not x.closed for each in relays for x in each.watches) == pushes
    for each in rooms:
        await each.stop()
    await trio.sleep(1)
    assert all(x.closed for each in relays for x in each.watches)


@pytest.mark.parametrize(
    ("first_witness", "bound_s"), [("honest", 16), ("down", 21), ("silent", TURN_S + 16)]
)
@virtual
async def test_one_honest_relay_is_enough(first_witness, bound_s):
    a, b, _ = relays = cluster()
    a.shows, b.up = nothing, first_witness != "down"
    b.claims = lambda ends: ends * (first_witness == "honest")
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        a.log += (sender := Sender()).signs(3)
        assert await reader.gets(bound_s) == [1, 2, 3]
        a.log += sender.signs()
        assert await reader.gets(1) == [4]
    witness = "relay-1" if first_witness == "honest" else "relay-2"
    assert reader.of(Withheld) == [Withheld("relay-0", witness, sender.lane, 1, 3, TOPIC)]


@virtual
async def test_all_subscriptions_leave_a_relay_that_has_failed_one():
    a, b = relays = cluster(2)
    a.shows = nothing
    core, _ = await opened(*relays)
    async with reading(core) as reader, reading(core, "/core/1/other") as other:
        a.log += Sender().signs()
        assert await reader.gets(25) == [1]
        a.log += Sender("/core/1/other").signs()
        assert await other.gets(1) == [1]
    assert names([b]).count("subscribe") == 2


@virtual
async def test_a_relay_cannot_stall_a_reader_by_its_rate_limit():
    def refuse():
        error = ClientRefusedError("too fast")
        error.status = 429
        raise error

    class Limiting(MemoryRelay):
        async def open_stream(self, request):
            self.stream = refuse() if self.log else await super().open_stream(request)
            return self.stream

    a, _ = relays = cluster(2, Limiting)
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        a.stream.news = refuse
        a.log += Sender().signs(2)
        assert await reader.gets(30) == [1, 2]


@virtual
async def test_false_heads_move_nobody_and_cost_few_requests():
    a, b = relays = cluster(2)
    sender, invented = Sender(), topic_namespace(TOPIC)
    b.claims = lambda ends: [
        *(x._replace(seq=x.seq + 1) for x in ends),
        *(ReportedHead(n.to_bytes(20), invented, 9, true_ms()) for n in range(1, 500)),
    ]
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        for seq in range(1, 61):
            a.log += sender.signs()
            assert await reader.gets(10) == [seq]
    assert not reader.of(Withheld)
    assert "subscribe" not in names([b])
    assert names([b]).count("page") <= 4 * 600 / TURN_S


@pytest.mark.parametrize(("ids", "warned"), [("abc", 0), ("aba", 1), (["", "", ""], 0)])
@virtual
async def test_one_relay_under_two_addresses_is_a_warning(caplog, ids, warned):
    class Distant(MemoryRelay):
        async def limits(self):
            await trio.sleep(2)  # opening does not wait for it
            return await super().limits()

    kinds = MemoryRelay, MemoryRelay, Distant
    relays = [kind(document={"peerId": each}) for kind, each in zip(kinds, ids, strict=True)]
    core, _ = await opened(*relays)
    async with reading(core), reading(core):
        await trio.sleep(10)
    assert sum("relay-0 and relay-2 are one relay" in each for each in caplog.messages) == warned
    assert len(caplog.messages) == warned


@virtual
async def test_a_witness_that_floods_loses_its_turn():
    a, b, _ = relays = cluster()
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        await trio.sleep(PERIOD_S + 1)
        a.shows, b.log = nothing, []
        (stream,) = b.watches
        stream.events += [HeadsReported([], "")] * 2000
        a.log += Sender().signs()
        assert await reader.gets(20) == [1]
        assert stream.closed


@virtual
async def test_a_slow_application_raises_no_alarm():
    a, _ = relays = cluster(2)
    a.log += Sender().signs(40)
    core, _ = await opened(*relays)
    async with reading(core, config=SubscriberConfig(queue_max=2)) as reader:
        for seq in range(1, 41):
            assert (await take(reader.reader)).header.seq == seq
            await trio.sleep(30)
    assert (reader.of(Withheld), names(relays).count("page")) == ([], 0)


@dataclass(eq=False)
class Padding(ScriptedRelay):
    """Its connection is always busy."""

    async def open_stream(self, request):
        stream = await super().open_stream(request)
        busy = property(lambda _: int(100_000 * trio.current_time()))
        stream.__class__ = type("Busy", (type(stream),), {"received_bytes": busy})
        return stream


@pytest.mark.parametrize("says", ["nothing", "all was sent", "that it is behind"])
@virtual
async def test_a_busy_relay_is_named_only_by_its_own_words(says):
    a, b = relays = cluster(2, Padding)
    a.log = [] if says == "that it is behind" else b.log
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        b.log += Sender().signs()
        got = await reader.gets(12)
        a.script += [Progress(true_ms(), 0)] * (says == "all was sent")
        assert got + await reader.gets(10) == [1]
        assert await reader.gets(TURN_S) == []
    assert len(reader.of(Withheld)) == (says != "nothing")


@pytest.mark.parametrize("excuse", ["waiting", "expired", "impaired witness"])
@virtual
async def test_what_is_excused_is_fetched_and_names_nobody(excuse):
    a, b = relays = cluster(2, ScriptedRelay)
    a.log, sender = [], Sender()
    b.log += sender.signs(2, true_ms() - 1000 * (excuse == "expired"))
    a.script += [Waiting(sender.lane, 1, 2)] * (excuse == "waiting")
    b.impaired = {Service.SUBSCRIBE: "it is cut off"} if excuse == "impaired witness" else {}
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        assert await reader.gets(30) == [1, 2]
    assert (reader.of(Withheld), names([b]).count("subscribe")) == ([], 0)


@pytest.mark.parametrize("witness_is_late", [False, True])
@virtual
async def test_a_false_horizon_hides_nothing_and_repeats_nothing(witness_is_late):
    a, b = relays = cluster(2, ScriptedRelay)
    a.began, a.log = Began({}, now_ms=true_ms(), expired_ms=true_ms() - 1), []
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        await trio.sleep(1)
        first, second, third = messages = Sender().signs(3)
        b.log += messages * (not witness_is_late)
        a.script += [first, Progress(true_ms() + 9, true_ms() + 5), third]
        got = await reader.gets(1)
        b.log[:] = messages
        assert sorted(got + await reader.gets(30)) == [1, 2, 3]
    assert [(x.first, x.last) for x in reader.of(Withheld)] == [(second.header.seq,) * 2]


@virtual
async def test_a_lane_that_was_dropped_and_continues_raises_no_alarm():
    a, b = relays = cluster(2, ScriptedRelay)
    a.began, a.log = Began({}, now_ms=true_ms()), []
    core, _ = await opened(*relays)
    async with reading(core) as reader:
        a.script += [*(sender := Sender()).signs(2), Progress(true_ms() + 9, true_ms() + 5)]
        assert await reader.gets(900) == [1, 2]
        b.log += (later := sender.signs())
        a.script += later
        assert await reader.gets(2 * TURN_S) == [3]
    assert reader.events == []


@dataclass(eq=False)
class Expired(MemoryRelay):
    """It has deleted the first two messages of every lane."""

    async def head(self, lane):
        await self._call("head")
        return Head(namespace_id=lane, parent_id=topic_namespace(TOPIC), latest_seq=2, floor_seq=2)


@pytest.mark.parametrize("returns", [False, True])
@virtual
async def test_a_gap_that_all_answering_relays_call_deleted_is_reported_once(returns):
    sender, archive = Sender(), {"archive": ""}
    a, b, c = ScriptedRelay(document=archive), Expired(document=archive), MemoryRelay(up=False)
    a.head = b.head
    c.log += sender.signs(2)
    core, _ = await opened(a, b, c)
    async with reading(core) as reader:
        a.script.append(gap := Gap(sender.lane, 1, 2, "evicted"))
        assert await reader.gets(30) == []
        c.up = returns
        assert await reader.gets(2 * TURN_S) == [1, 2] * returns
        assert not any(each.gaps for each in reader.reader.position.lanes.values())
    assert reader.events == [gap]


@pytest.mark.parametrize("erased", [(), ((2, 2),)])
@virtual
async def test_a_gap_is_erased_only_if_every_relay_that_answers_says_so(erased):
    sender, archive = Sender(), {"archive": ""}
    a, b = ScriptedRelay(document=archive), MemoryRelay(document=archive)
    a.log = b.log = sender.signs(3)[::2]
    head = await b.head(sender.lane)
    a.head, b.head = (AsyncMock(return_value=replace(head, erased=x)) for x in (((2, 2),), erased))
    core, _ = await opened(a, b)
    async with reading(core) as reader:
        a.script += [a.log[0], Gap(sender.lane, 2, 2, "evicted", erased=True), a.log[1]]
        assert await reader.gets(30) == [1, 3]
    gaps = *reader.events, *(await read_history(core, TOPIC, 10, None)).gaps
    assert [(x.reason, x.erased) for x in gaps] == [("evicted", bool(erased))] * 2


@virtual
async def test_other_senders_give_neither_messages_nor_alarms():
    a, b = relays = cluster(2)
    known, other, hidden = Sender().signs(2), Sender().signs(3), Sender().signs()
    a.log += [known[0], other[0], other[2], known[1], *hidden]
    a.shows = lambda each: each not in hidden
    core, _ = await opened(*relays)
    address = known[0].header.sender_address
    async with reading(core, senders=[address]) as reader:
        assert await reader.gets(2 * TURN_S) == [1, 2]
    assert (reader.of(Gap | Withheld), names([b]).count("subscribe")) == ([], 0)
    page = await read_history(core, TOPIC, 1, None, [address])
    older = await read_history(core, TOPIC, 5, page.cursor, [address])
    assert [x.header for x in (*older, *page)] == [each.header for each in known]


@virtual
async def test_pages_come_from_a_later_relay_if_the_first_has_nothing():
    a, b, c = relays = cluster(3)
    a.log, b.up, c.log = [], False, Sender().signs(3)
    core, _ = await opened(*relays)
    page = await read_history(core, TOPIC, 2, None)
    older = await read_history(core, TOPIC, 2, page.messages[0].cursor)
    assert [x.header.seq for x in (*older, *page)] == [1, 2, 3]


@virtual
async def test_a_filled_page_keeps_its_limit_and_its_cursor_leads_on():
    messages, (a, b) = Sender().signs(6), cluster(2)
    a.log, b.log = [messages[0], messages[5]], messages
    core, _ = await opened(a, b)
    page = await read_history(core, TOPIC, 3, None)
    assert ([x.header.seq for x in page], page.gaps, page.incomplete) == ([4, 5, 6], [], "")
    assert page.cursor == page.messages[0].cursor


@pytest.mark.parametrize("deleted", [False, True])
@virtual
async def test_a_hole_leaves_a_page_complete_only_if_all_call_it_deleted(deleted):
    sender, (a, b) = Sender(), cluster(2)
    a.log += sender.signs(3)[::2]
    if not deleted:
        b.log = []
    core, _ = await opened(a, b)
    page = await read_history(core, TOPIC, 10, None)
    assert page.gaps == [Gap(sender.lane, 2, 2, "evicted" if deleted else "missing")]
    assert bool(page.incomplete) != deleted


@pytest.mark.parametrize(("status", "where"), [(400, "subscribe"), (401, REVOKED_USER), (404, "")])
@virtual
async def test_one_relay_cannot_end_a_reader_by_a_refusal(status, where):
    class Refusing(MemoryRelay):
        async def open_stream(self, *_):
            error = ClientRefusedError("no")
            error.status, error.problem = status, {"code": "gateway.invalid", "where": where}
            raise error

        history = open_stream

    a, b = cluster(2, Refusing)
    a.log += Sender().signs()
    async with reading((await opened(a, b))[0]) as reader:
        assert await reader.gets(1) == [1]
    assert len(await read_history((await opened(a, b))[0], TOPIC, 5, None)) == 1
    b.up = False
    with pytest.raises(ClientRefusedError, match="no"):
        async with reading((await opened(a, b))[0]):
            pass


@virtual
async def test_endless_pages_of_one_relay_keep_no_gap_open():
    class Endless(MemoryRelay):
        async def page(self, query):
            return replace(await super().page(query), messages=[], has_more=True, next_cursor="on")

    (a, b), messages = cluster(2, Endless), Sender().signs(3)
    a.log, b.log = messages[::2], []
    core, _ = await opened(a, b)
    async with reading(core) as reader:
        assert await reader.gets(1) == [1, 3]
        b.log[:] = messages
        assert await reader.gets(2 * PERIOD_S) == [2]


@virtual
async def test_a_witness_that_fails_to_answer_once_is_asked_again():
    class Busy(MemoryRelay):
        async def page(self, query):
            self.up = "page" in names([self])
            try:
                return await super().page(query)
            finally:
                self.up = True

    b, a = cluster(2, Busy)
    a.shows = nothing
    core, _ = await opened(a, b)
    async with reading(core) as reader:
        await trio.sleep(2 * PERIOD_S)
        a.log += Sender().signs()
        assert await reader.gets(4 * PERIOD_S) == [1]


@pytest.mark.parametrize("read", [0, 1])
@virtual
async def test_a_witness_cannot_close_a_gap_of_a_relay_that_is_behind(read):
    class Expiring(MemoryRelay):
        async def head(self, lane):
            return replace(await super().head(lane), floor_seq=3)

    b, a = cluster(2, Expiring)
    messages = Sender().signs(4)
    a.log, b.log = messages[:read], messages[3:]
    core, _ = await opened(a, b)
    async with reading(core) as reader:
        assert await reader.gets(3 * TURN_S) == [1] * read + [4]
        a.log[:] = messages
        assert await reader.gets(3 * PERIOD_S) == [1, 2, 3][read:]
    assert [each.reason for each in reader.of(Gap)] == ["missing"]


@pytest.mark.parametrize("lie", ["start", "expiry"])
@virtual
async def test_a_start_that_is_dated_tomorrow_hides_nothing(lie):
    a, b = relays = cluster(2, ScriptedRelay)
    sender, tomorrow = Sender(), true_ms() + 86_400_000
    a.began = Began({}, now_ms=true_ms(), expired_ms=tomorrow)
    if lie == "start":
        a.began = Began({sender.lane: 1000}, {sender.lane: tomorrow}, now_ms=true_ms())
    core, _ = await opened(*relays)
    async with reading(core, start=StoredStart(last=5)) as reader:
        await trio.sleep(1)
        b.log += sender.signs(2)
        assert await reader.gets(4 * PERIOD_S) == [1, 2]
    assert reader.of(Withheld)


@virtual
async def test_a_relay_that_never_begins_the_stream_is_left():
    relays = cluster(2, ScriptedRelay)
    relays[0].began = GroupEvent()
    core, _ = await opened(*relays)
    with trio.fail_after(TURN_S + 2 * PERIOD_S):
        async with reading(core):
            assert core.relays.current is relays[1]


@virtual
async def test_a_worker_finishes_its_move_when_the_join_ends_its_earlier_stream():
    class Lagging(MemoryRelay):
        async def open_stream(self, request):
            self.stream = await super().open_stream(request)
            return self.stream

    class Coordinating(MemoryRelay):
        async def open_stream(self, request):
            await a.stream.aclose()
            await trio.sleep(1)
            return await super().open_stream(request)

    a, b = Lagging(pushes_heads=True), Coordinating(pushes_heads=True)
    core, _ = await opened(a, b)
    async with reading(core, group="workers") as worker:
        b.log += Sender().signs()
        assert (await take(worker.reader, 5 * PERIOD_S)).header.seq == 1
    assert names([a]).count("join") == 1


@virtual
async def test_a_worker_asks_again_for_a_proof_that_has_failed():
    class Failing(MemoryRelay):
        async def page(self, query):
            page = await super().page(query)
            if names([self]).count("page") == 1:
                raise ClientUnreachableError("no answer", where="memory")
            return page

    core, _ = await opened(MemoryRelay(pushes_heads=True), b := Failing(pushes_heads=True))
    async with reading(core, group="workers") as worker:
        b.log += Sender().signs()
        assert await take(worker.reader, 6 * PERIOD_S)
