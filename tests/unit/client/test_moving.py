"""Clients leave a relay that lags or is impaired for a better one, in virtual time."""

from itertools import groupby

import pytest
import trio

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.model.fitness import Service
from luxrelay.client import LaneSigner, Message
from luxrelay.client.core.history import read_history
from luxrelay.client.wire.fitness import impairments_of
from luxrelay.errors import ClientUnreachableError

from .test_core import TOPIC, reading, take, virtual
from .virtual import EPOCH_MS, MemoryRelay, opened, true_ms

FAILOVER_S = 5.0


def message(text=b"old", topic=TOPIC):
    """Return the first message of a new lane."""
    signed = LaneSigner(SigningKey.generate(), topic_namespace(topic)).sign(text, true_ms())
    times = {"received_at": EPOCH_MS, "expires_at": EPOCH_MS + 10**9}
    return Message(header=MsgHeader.decode(signed.header), blob=text, parent=signed.parent, **times)


def put(relays, *messages):
    for each in relays:
        each.log += messages


def cluster():
    return [MemoryRelay() for _ in range(3)]


def count(relay, name):
    return sum(each == name for each, _ in relay.calls)


async def reader_of_many_lanes(relays, topics):
    core, _ = await opened(*relays)
    reader = await reading(core, topics)
    put(relays, *(message(topic=topics[n % len(topics)]) for n in range(300)))
    for _ in range(300):
        await take(reader)
    await trio.sleep(6 * FAILOVER_S)
    return reader


@pytest.mark.parametrize("pushes", [True, False])
@pytest.mark.parametrize("topics", [[TOPIC], [f"/core/1/{n}" for n in range(20)]])
@virtual
async def test_a_lag_is_found_at_the_cost_of_the_changed_lanes(topics, pushes):
    a, *others = relays = [MemoryRelay(pushes_heads=pushes) for _ in range(3)]
    reader = await reader_of_many_lanes(relays, topics)
    await trio.sleep(24 * FAILOVER_S)  # each witness has had a turn
    listed, asked = sum(each.lanes_listed for each in relays), len(others[0].calls)
    await trio.sleep(24 * FAILOVER_S)
    assert sum(each.lanes_listed for each in relays) == listed
    assert len(others[0].calls) - asked == (1 if pushes else 4)
    put(relays, message(topic=topics[0]))
    await take(reader)
    await trio.sleep(4 * FAILOVER_S)
    assert listed < sum(each.lanes_listed for each in relays) <= listed + 2
    assert not count(a, "head")

    put(others, message(b"new", topics[-1]))
    assert (await take(reader, (3 if pushes else 5) * FAILOVER_S + 1)).payload == b"new"
    await reader.close(None)


@virtual
async def test_relays_that_refuse_to_list_changes_are_compared_page_by_page():
    relays = [MemoryRelay(refuses_changes=True) for _ in range(2)]
    reader = await reader_of_many_lanes(relays, [TOPIC])
    put(relays[1:], message(b"new"))
    assert (await take(reader, 5 * FAILOVER_S)).payload == b"new"
    await reader.close(None)


FULL = dict.fromkeys(Service, "its disk is full")


def at(relays, name, since=0.0):
    """Return the indexes of the relays that got a kind of call, in the order of the calls."""
    calls = ((time, n) for n, x in enumerate(relays) for kind, time in x.calls if kind == name)
    return [n for time, n in sorted(calls) if time >= since]


def shared_cluster():
    log = []
    return [MemoryRelay(log) for _ in range(3)]


async def keep_publishing(lanes, seconds):
    for _ in range(seconds):
        await lanes.lane(TOPIC).publish(b"on")
        await trio.sleep(1)


@virtual
async def test_publishers_and_readers_pass_over_impaired_relays_and_say_why_once(caplog):
    a, b, _ = relays = shared_cluster()
    core, lanes = await opened(*relays)
    readers = [await reading(core, TOPIC) for _ in range(3)]
    await keep_publishing(lanes, 2)
    a.impaired = b.impaired = FULL
    await keep_publishing(lanes, 12)
    a.impaired = b.impaired = {}
    since = trio.current_time()
    await keep_publishing(lanes, 30)
    assert set(at(relays, "submit", since)) == {2}
    assert [n for n, _ in groupby(at(relays, "subscribe"))] == [0, 2]
    assert not at(relays, "subscribe", since)
    assert [await take(readers[0], 1) is not None for _ in range(45)] == [True] * 44 + [False]
    assert caplog.messages == ["relay relay-0: its disk is full; continuing at relay-2"]


@pytest.mark.parametrize("others", ["impaired", "down"])
@virtual
async def test_without_a_better_relay_all_stay_and_ask_seldom(others):
    a, *rest = relays = shared_cluster()
    core, lanes = await opened(*relays)
    await lanes.lane(TOPIC).publish(b"first")
    a.impaired = FULL
    for each in rest:
        each.impaired, each.up = FULL, others != "down"
    reader, member = await reading(core, TOPIC), await reading(core, TOPIC, group="workers")
    await keep_publishing(lanes, 60)
    assert await take(reader, 1)
    assert await take(member, 1)
    assert {*at(relays, "submit")} == {0}
    assert at(relays, "subscribe") == at(relays, "join") == [0]
    assert len(rest[0].calls) < 6 * 60 / FAILOVER_S


@virtual
async def test_each_service_stays_at_the_relay_that_is_good_for_it():
    a, b = relays = shared_cluster()[:2]
    a.impaired, b.impaired = {Service.PUBLISH: "clock"}, {Service.SUBSCRIBE: "behind"}
    core, lanes = await opened(*relays)
    await reading(core, TOPIC)
    await keep_publishing(lanes, 30)
    await reading(core, TOPIC)
    assert {*at(relays, "submit")} == {1}
    assert at(relays, "subscribe") == [0, 0]


@virtual
async def test_a_relay_that_is_well_but_fails_is_tried_ever_less_often():
    def refuse():
        raise ClientUnreachableError("no", where="memory")

    a, b = relays = shared_cluster()[:2]
    a.impaired, b.fate = FULL, refuse
    _, lanes = await opened(*relays)
    await keep_publishing(lanes, 300)
    assert len(a.log) == 300
    assert 2 <= count(b, "submit") <= 6


@virtual
async def test_a_reader_does_not_follow_an_impaired_relay_that_is_ahead():
    a, _, _ = relays = cluster()
    a.impaired = FULL
    put([a], message())
    core, _ = await opened(*relays)
    await reading(core, TOPIC)
    await trio.sleep(20 * FAILOVER_S)
    assert at(relays, "subscribe") == [1]


async def members(relays, count):
    cores = [(await opened(*relays))[0] for _ in range(count)]
    return [await reading(each, TOPIC, group="workers") for each in cores]


@pytest.mark.parametrize("says_so", [True, False])
@virtual
async def test_members_leave_a_relay_that_is_cut_off_together_and_return_together(says_so):
    a, *others = relays = cluster()
    await members(relays, 1)
    await trio.sleep(7)
    await members(relays, 1)
    a.impaired = FULL if says_so else {}
    put([a] * says_so, message(b"only here"))
    for _ in range(5):
        put(others, message(b"only there"))
        await trio.sleep(4 * FAILOVER_S)
    assert at(relays, "join") == [0, 0, 1, 1]
    a.impaired, a.log, others[0].log, others[1].log = {}, *[a.log + others[0].log] * 3
    await trio.sleep(3 * FAILOVER_S)
    assert at(relays, "join")[4:] == [0, 0]


@virtual
async def test_a_member_that_loses_its_relay_joins_at_another_at_once():
    relays = cluster()
    await members(relays, 1)
    relays[0].up = False
    await trio.sleep(FAILOVER_S / 2)
    assert 1 in at(relays, "join")


@virtual
async def test_of_two_relays_that_each_lack_something_members_use_the_first():
    a, b = relays = cluster()[:2]
    put([b], message())
    await members(relays, 1)
    await trio.sleep(4 * FAILOVER_S)
    put([a], message())
    await trio.sleep(5 * FAILOVER_S)
    assert at(relays, "join") == [0, 1, 0]
    await trio.sleep(30 * FAILOVER_S)
    assert at(relays, "join") == [0, 1, 0]


@virtual
async def test_members_meet_when_all_relays_have_one_trouble():
    a, b, c = relays = shared_cluster()
    a.impaired = FULL
    await members(relays, 1)
    await trio.sleep(FAILOVER_S)
    b.impaired = c.impaired = FULL
    await members(relays, 1)
    await trio.sleep(20 * FAILOVER_S)
    assert at(relays, "join") == [1, 0, 0]


@virtual
async def test_history_comes_from_a_relay_that_has_all_or_says_that_it_may_not(caplog):
    a, *others = relays = cluster()
    core, _ = await opened(*relays)
    put(others, *(message() for _ in range(3)))
    put([a], others[0].log[0])
    a.impaired = {Service.HISTORY: "it is refilling"}  # which the client has not heard yet
    page = await read_history(core, TOPIC, 50, None)
    assert (len(page), page.cursor, page.incomplete) == (3, None, "")

    caplog.clear()
    alone, _ = await opened(a)
    page = await read_history(alone, TOPIC, 50, None)
    assert (len(page), page.incomplete) == (1, "it is refilling")
    older = await read_history(alone, TOPIC, 50, page.cursor or "")
    assert (len(older), older.cursor, older.incomplete) == (0, None, "it is refilling")
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("entry", [None, {"reason": 5}, {"reason": "\x1b[2J"}, {"reason": ""}])
def test_a_reason_that_cannot_be_logged_is_replaced(entry):
    said = {"impaired": {"groups": entry, "of a later release": {"reason": "?"}}}
    assert impairments_of(said) == {Service.GROUPS: "it is impaired"}
