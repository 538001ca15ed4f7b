"""What the reader's model does not draw: long backlogs, floods, and tables that overflow."""

import shutil
from dataclasses import dataclass, replace

import pytest
import trio
from tests.unit.client.test_core import take, virtual
from tests.unit.client.test_forgetting import FLEETING, LANE, A, ScriptedRelay, T, gap, message, run
from tests.unit.client.test_witnesses import PERIOD_S, TURN_S, Padding, Sender, cluster, reading
from tests.unit.client.virtual import MemoryRelay, opened, true_ms

from luxrelay import SigningKey
from luxrelay.bus.model.events import Progress
from luxrelay.client import Beyond, Gap, Reconnected, SubscriberConfig, Withheld
from luxrelay.client.core.reader import handled, saved
from luxrelay.client.core.subscriptions.position import SubscriberPosition
from luxrelay.client.core.subscriptions.position_formats import load_position
from luxrelay.client.state import position_log, state_file
from luxrelay.errors import ClientUnreachableError


@pytest.fixture(autouse=True)
def files_take_no_time(monkeypatch):
    """The virtual clock would jump by minutes while a thread writes a position."""

    async def in_place(work):
        await trio.lowlevel.cancel_shielded_checkpoint()
        return work()

    for module in (position_log, state_file):
        monkeypatch.setattr(module, "in_thread", in_place)


@dataclass(eq=False)
class Counting(MemoryRelay):
    given: int = 0

    async def page(self, query):
        page = await super().page(query)
        self.given += len(messages := page.messages[: query.limit])
        return replace(page, messages=messages, has_more=len(page.messages) > query.limit)


def busy_pair():
    options = {"pushes_heads": True, "document": {"archive": ""}}
    return Padding(log=(log := []), **options), Counting(log=log, **options)


@virtual
async def test_a_backlog_on_a_slow_link_is_read_once_and_in_order():
    a, b = busy_pair()
    a.log += [*Sender().signs(1100, true_ms() - 9000), *Sender().signs(100, true_ms() - 5000)]
    got = []
    async with reading((await opened(a, b))[0]) as reader:
        for at in range(0, 1200, 25):
            a.script += a.log[at : at + 25]
            got += await reader.gets(1)
    assert got == [each.header.seq for each in a.log]
    assert (b.given, reader.events) == (0, [])


@pytest.mark.parametrize("kind", ["new", "backdated", "contested"])
@virtual
async def test_a_flood_that_outruns_the_application_hides_nothing(kind):
    (a, b), flood = busy_pair(), Sender()
    a.log += (hidden := Sender().signs(3))
    old_ms, got, (repeat,) = true_ms() - 9000, [], flood.signs()
    bound_s = 4 * PERIOD_S if kind == "new" else TURN_S + 3 * PERIOD_S
    async with reading((await opened(a, b))[0], config=SubscriberConfig(queue_max=2)) as reader:
        while trio.current_time() < bound_s:
            more = flood.signs(2, old_ms if kind == "backdated" else true_ms() + 1)
            if kind == "contested":  # none of these moves a lane
                more = [
                    *(replace(Sender().signs()[0], late=True, contested=True) for _ in more),
                    repeat,
                ]
            a.script += more
            got.append((await take(reader.reader)).header)
            await trio.sleep(0.5)
    assert [x for x in got if x.namespace_id == hidden[0].header.namespace_id] == [
        x.header for x in hidden
    ]
    assert not reader.of(Withheld | Reconnected)


@virtual
async def test_a_busy_relay_that_hides_more_than_is_fetched_is_left_without_being_named():
    a, b = busy_pair()
    a.log += Sender().signs(400)
    async with reading((await opened(a, b))[0]) as reader:
        assert await reader.gets(TURN_S + 3 * PERIOD_S) == list(range(1, 401))
    assert (b.given < 250, reader.of(Withheld), len(reader.of(Reconnected))) == (True, [], 1)


@virtual
async def test_a_lane_whose_end_was_overstated_goes_on_in_the_stream(tmp_path):
    async with run(ScriptedRelay(), file := tmp_path / "position") as first:
        await first.gets(message(1, T), replace(gap(1000, 0, "missing"), first=2))
    (relay := ScriptedRelay()).has(message(1, T))
    async with run(relay, file) as second:
        assert await second.gets(message(2, T + 1)) == [2]
    assert relay.frames[-1]["positions"][LANE.hex()] == 1


@virtual
async def test_what_fills_the_hole_of_an_earlier_rewind_is_a_repeat(monkeypatch):
    """The relay lost 5 to 10, then came back at 8, and only then got 6 from a peer."""
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    async with run(relay := ScriptedRelay()) as reader:
        await reader.gets(*(message(seq, T) for seq in range(1, 11)))
        for held in (4, 8):
            relay.listed, relay.up = [], False
            relay.has(message(held, T))
            await trio.sleep(1)
            relay.up = True
            await trio.sleep(5)
        assert await reader.gets(replace(message(6, T), late=True), message(11, T)) == [11]
    assert [each.held for each in reader.events if isinstance(each, Beyond)] == [4, 8]


@virtual
async def test_an_excused_gap_is_a_hole_once_a_message_below_it_is_delivered():
    (a, b), sender = cluster(2, ScriptedRelay), Sender()
    first, _, third = sender.signs(3)
    a.log, b.up = [], False
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [Gap(sender.lane, 1, 2, "expired", newest_ms=T - 500), third]
        assert (await reader.gets(20), reader.of(Gap)) == ([3], [])
        b.log[:], b.up = [first, third], True
        a.script.append(Progress(true_ms() + 9000, true_ms()))
        assert await reader.gets(2 * TURN_S) == [1]
    assert [(each.first, each.last) for each in reader.of(Gap)] == [(2, 2)]


@virtual
async def test_the_first_messages_of_a_new_beginning_are_sought_at_the_others():
    a, b = cluster(2, ScriptedRelay)
    a.log, again = [], [message(seq, T + 50) for seq in (1, 2)]
    async with reading((await opened(a, b))[0], A) as reader:
        a.script += [message(seq, T) for seq in (1, 2, 3)]
        assert await reader.gets(1) == [1, 2, 3]
        a.script.append(again[1])
        b.log += again
        assert await reader.gets(2 * PERIOD_S) == [2, 1]


@virtual
async def test_a_new_beginning_is_still_sought_after_a_restart(tmp_path):
    again = [message(seq, T + 50) for seq in (1, 2)]
    async with run(ScriptedRelay(), file := tmp_path / "position") as first:
        await first.gets(*(message(seq, T) for seq in (1, 2, 3)), again[1])
    async with run(ScriptedRelay(log=again), file) as second:
        await trio.sleep(2 * PERIOD_S)
        assert await second.gets() == [1]


@dataclass(eq=False)
class Spare(ScriptedRelay):
    """It keeps what has expired at the stream's relay, and names no heads."""

    is_away: bool = False
    largest_page: int = 0

    async def page(self, query):
        if self.is_away:
            raise ClientUnreachableError("it is away")
        page = await super().page(query)
        messages = [x for x in page.messages if x.header.timestamp >= query.from_ms]
        self.largest_page = max(self.largest_page, len(messages))
        return replace(page, messages=messages)


@virtual
async def test_a_new_beginning_is_sought_at_a_spare_relay_that_was_away():
    a, b = ScriptedRelay(), Spare(is_away=True, claims=lambda _: [])
    old, new = Sender(key=(key := SigningKey.generate())), Sender(key=key)
    b.log += new.signs(4, T + 50)
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [*old.signs(2, T), Gap(old.lane, 3, 4, "expired")]
        assert await reader.gets(1) == [1, 2]
        b.is_away = False
        assert sorted(await reader.gets(TURN_S)) == [1, 2, 3, 4]


@pytest.mark.parametrize("first", [1, 2])
@virtual
async def test_a_new_beginning_is_delivered_once_although_its_time_has_no_ids(monkeypatch, first):
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    a, b = ScriptedRelay(), Spare(claims=lambda _: [])
    old, new = Sender(key=(key := SigningKey.generate())), Sender(key=key)
    b.log += new.signs(9, T + 50)[first - 1 :]
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [*old.signs(4, T), Gap(old.lane, 5, 9, "expired")]
        assert await reader.gets(2 * TURN_S) == [*range(1, 10), *range(first, 5)]
    assert [each.held for each in reader.of(Beyond) if each.anew] == [1] * (first - 1)


@pytest.mark.parametrize("first", ["contested", "fetched"])
@virtual
async def test_a_new_beginning_is_found_whatever_comes_before_the_end_is_confirmed(tmp_path, first):
    async with run(Spare(), file := tmp_path / "position") as reader:
        await reader.gets(message(1, T), message(2, T))
    new = [message(seq, T + 50) for seq in (1, 2, 3, 4)]
    a, b = Spare(log=new), Spare(log=new, claims=lambda _: [])
    a.has(new[-1])
    async with reading((await opened(a, b))[0], A, position=file) as reader:
        early = new[1] if first == "contested" else new[3]  # the hole below 4 is fetched
        a.script += [replace(each, late=True, contested=True) for each in (early, new[1])] + new[1:]
        assert sorted(await reader.gets(TURN_S)) == [1, 2, 3, 4]


@virtual
async def test_a_saved_doubt_finds_messages_whose_time_has_no_ids(monkeypatch, tmp_path):
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    async with run(Spare(), file := tmp_path / "position") as first:
        await first.gets(*(message(seq, T) for seq in (1, 2, 3)))
        await first.gets(*(message(seq, T + 50) for seq in range(3, 9)))
    (relay := Spare()).log += [message(seq, T + 50) for seq in range(1, 9)]
    relay.has(message(8, T + 50))
    async with run(relay, file) as second:
        await trio.sleep(2 * TURN_S)
        assert await second.gets() == [1, 2]


@pytest.mark.parametrize("first", [1, 2])
@virtual
async def test_a_restart_among_a_new_beginning_loses_none_of_it(monkeypatch, tmp_path, first):
    monkeypatch.setattr(handled, "RECENT_MIN", 4)
    a, b = ScriptedRelay(), Spare(claims=lambda _: [])
    old, new = Sender(key=(key := SigningKey.generate())), Sender(key=key)
    b.log += new.signs(20, T + 50)[first - 1 :]
    async with reading((await opened(a, b))[0], position=tmp_path / "position") as reader:
        a.script += [*old.signs(4, T), Gap(old.lane, 5, 20, "expired")]
        assert [(await take(reader.reader, TURN_S)).header.seq for _ in range(21)][-1] == first
        await reader.reader.ack()
    async with reading((await opened(a, b))[0], position=tmp_path / "position") as reader:
        assert await reader.gets(2 * TURN_S) == list(range(first + 1, 5))


@virtual
async def test_a_saved_doubt_repeats_nothing_over_which_it_has_grown(monkeypatch, tmp_path):
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    a, b, sender = ScriptedRelay(), Spare(claims=lambda _: []), Sender()
    b.log += [*sender.signs(2, T), *sender.signs(8, T + 50)]
    async with reading((await opened(a, b))[0], position=tmp_path / "position") as reader:
        a.script += [*b.log[:2], *(Gap(sender.lane, *x, "expired") for x in [(3, 8), (9, 10)])]
        assert await reader.gets(1) == list(range(1, 11))
    async with reading((await opened(a, b))[0], position=tmp_path / "position") as reader:
        assert (await reader.gets(2 * TURN_S), reader.of(Beyond)) == ([], [])


@pytest.mark.parametrize("is_killed", [False, True])
@virtual
async def test_a_restart_repeats_nothing_that_a_doubt_has_found(monkeypatch, tmp_path, is_killed):
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    (relay := Spare()).log += (new := [message(seq, T + 50) for seq in range(1, 9)])
    relay.has(new[-1])
    async with run(relay, file := tmp_path / "position") as first:
        await first.gets(*(message(seq, T) for seq in (1, 2, 3)), *new[2:4])
        await trio.sleep(2 * PERIOD_S)
        assert await first.gets(*new[4:]) == [1, 2, 5, 6, 7, 8]
        killed = shutil.copy(file, tmp_path / "killed")
    async with run(relay, killed if is_killed else file) as second:
        await trio.sleep(2 * TURN_S)
        assert await second.gets() == []


@pytest.mark.parametrize("read_ms", [T + 50, T + 10], ids=["of the new lane", "of the old lane"])
@virtual
async def test_a_new_first_message_repeats_nothing_that_was_read_of_its_lane(monkeypatch, read_ms):
    monkeypatch.setattr(handled, "RECENT_MIN", 1)
    a, b = ScriptedRelay(), Spare(claims=lambda _: [])
    b.log += [message(seq, read_ms) for seq in range(3, 11)]
    async with reading((await opened(a, b))[0], A) as reader:
        a.script += [message(1, T), message(2, T)]
        a.script += [Gap(LANE, *each, "expired") for each in [(3, 8), (9, 10)]]
        assert await reader.gets(1) == list(range(1, 11))
        b.log[:] = [message(seq, T + 50) for seq in range(1, 9)]
        assert await reader.gets(TURN_S) == list(range(1, 3 if read_ms == T + 50 else 9))


@virtual
async def test_what_was_read_above_a_reused_sequence_is_not_missing_while_a_relay_has_it():
    """Two processes with one key have each signed a second message, at different relays."""
    a, b = Spare(), Spare(pushes_heads=True)
    a.log += [*(message(seq, T) for seq in (1, 2, 3, 4)), message(5, T + 60)]
    async with reading((await opened(a, b))[0], A) as reader:
        a.script += [*a.log[:4], message(2, T + 50), a.log[4]]
        assert await reader.gets(2 * TURN_S) == [1, 2, 3, 4, 2, 5]
    assert reader.of(Gap) == []


@virtual
async def test_a_new_beginning_is_sought_after_a_long_cut_from_all_relays():
    a, b = ScriptedRelay(), Spare(claims=lambda _: [])
    old, new = Sender(key=(key := SigningKey.generate())), Sender(key=key)
    b.log += new.signs(4, T + 50)
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [*old.signs(2, T), Gap(old.lane, 3, 4, "expired")]
        assert await reader.gets(1) == [1, 2, 3, 4]
        a.up = b.up = False
        assert await reader.gets(3 * TURN_S) == []
        a.up = b.up = True
        assert await reader.gets(TURN_S) == [1, 2]


@virtual
async def test_the_lag_grows_behind_a_queue_that_is_full_of_notices():
    async with run(relay := ScriptedRelay(), config=SubscriberConfig(queue_max=2)) as reading:
        relay.script += [*(Progress(true_ms(), 0) for _ in range(4)), message(1, true_ms())]
        await trio.sleep(100)
        assert reading.reader.lag_ms() >= 99_000
        assert await reading.gets() == [1]
        await reading.gets(Progress(true_ms(), 0))
        assert reading.reader.lag_ms() == 0


@virtual
async def test_other_senders_messages_add_no_lag_while_the_application_is_idle():
    wanted, other = message(1, true_ms()), SigningKey.generate()
    options = {"config": SubscriberConfig(queue_max=2), "senders": [wanted.header.sender_address]}
    async with run(relay := ScriptedRelay(), **options) as reading:
        relay.script.append(wanted)
        await take(reading.reader)
        relay.script += [message(seq, true_ms(), key=other) for seq in range(1, 9)]
        relay.script.append(Progress(true_ms(), 0))
        await trio.sleep(10)
        await reading.reader.ack()
        await trio.sleep(100)
        assert reading.reader.lag_ms() == 0


def test_a_doubt_saved_without_its_unread_end_counts_as_unread():
    position, name = SubscriberPosition([]), LANE.hex()
    load_position(position, {"positions": {name: 8}, "gaps": [], "doubts": {name: [5, T]}}, [])
    assert position.lanes[LANE].doubt == saved.Doubt(5, T, unread_to=5)


def test_a_lane_that_the_limit_retires_with_a_doubt_is_read_again():
    lane = saved.HandledLane(LANE, seq=4, doubt=saved.Doubt(2, T, 2))
    (retired := saved.RetiredLanes()).add(lane)
    assert retired.get(LANE) is None


@virtual
async def test_a_doubt_is_saved_before_the_messages_that_raise_it():
    a, b, sender = ScriptedRelay(), Spare(claims=lambda _: []), Sender()
    b.log += [*sender.signs(1, T), *sender.signs(3, T + 50)]
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [b.log[0], Gap(sender.lane, 2, 4, "expired")]
        assert [(await take(reader.reader)).header.seq for _ in range(3)] == [1, 2, 3]
        assert reader.reader.position.lanes[sender.lane].doubt[:3] == (1, T, 1)


@virtual
async def test_a_reader_that_stays_behind_the_expiry_does_not_fetch_ever_more():
    a, b, sender, got = ScriptedRelay(), Spare(claims=lambda _: []), Sender(), []
    async with reading((await opened(a, b))[0]) as reader:
        for seq in range(1, 31):
            b.log += sender.signs(1, T + seq)
            a.script.append(Gap(sender.lane, seq, seq, "expired"))
            got += await reader.gets(TURN_S / 3)
    assert got == list(range(1, 31))
    assert b.largest_page < 10  # three turns of messages


@virtual
async def test_a_withheld_sender_is_fetched_although_its_newest_message_is_erased():
    class Erasing(MemoryRelay):
        async def head(self, lane):
            return replace(await super().head(lane), latest_seq=3, contiguous_seq=3)

    (b, a), sender = cluster(2, Erasing), Sender()
    b.log += sender.signs(2)
    a.shows, b.claims = lambda _: False, lambda ends: [each._replace(seq=3) for each in ends]
    async with reading((await opened(a, b))[0]) as reader:
        assert await reader.gets(6 * PERIOD_S) == [1, 2]


@pytest.mark.parametrize(("remembered", "reported"), [(2, [(3, 3)]), (1, [])])
@virtual
async def test_a_lane_beyond_the_retired_ones_goes_on_without_an_alarm(
    monkeypatch, remembered, reported
):
    monkeypatch.setattr(saved, "RETIRED_MAX", remembered)
    (*read, _, fourth), other = Sender().signs(4), Sender().signs()
    async with reading((await opened(relay := ScriptedRelay(began=FLEETING)))[0]) as reader:
        relay.script += [*read, *other, Progress(true_ms() + 9, true_ms() + 5), fourth]
        assert await reader.gets(1) == [1, 2, 1, 4]
    assert [(each.first, each.last) for each in reader.of(Gap)] == reported


@pytest.mark.parametrize(("first_ms", "first"), [(T, 3), (T + 20, 1)], ids=["goes on", "from 1"])
@virtual
async def test_the_gap_of_a_retired_lane_begins_where_its_messages_are_new(first_ms, first):
    sender = Sender()
    expired = Gap(sender.lane, 1, 5, "expired", newest_ms=T + 30, first_ms=first_ms)
    async with reading((await opened(relay := ScriptedRelay(began=FLEETING)))[0]) as reader:
        relay.script += [*sender.signs(2, T), Progress(T + 9000, T + 10), expired]
        assert await reader.gets(1) == [1, 2]
    assert [(each.first, each.last) for each in reader.of(Gap)] == [(first, 5)]


@virtual
async def test_lanes_of_its_own_do_not_let_a_relay_hide_a_sender(monkeypatch):
    monkeypatch.setattr(saved, "RETIRED_MAX", 1)
    a, b = cluster(2, ScriptedRelay)
    a.began, a.log = FLEETING, []
    b.log += Sender().signs(2, true_ms() - 3_600_000)
    async with reading((await opened(a, b))[0]) as reader:
        a.script += [*Sender().signs(), *Sender().signs(), Progress(T + 9000, T + 5000)]
        assert await reader.gets(4 * PERIOD_S) == [1, 1, 1, 2]
