"""Each way through a member's states, by the reports that the relay gets, in virtual time."""

from itertools import groupby

import trio

from luxrelay.client.core.activity import Receiving

from .test_core import TOPIC, reading, take, virtual
from .virtual import MemoryRelay, opened

ACK_WAIT_S = 30
"""That of `MemoryRelay`."""


async def joined(count=0, **options):
    """Return a relay with so many messages, their lane, and a member."""
    core, lanes = await opened(relay := MemoryRelay())
    for n in range(count):
        await lanes.lane(TOPIC).publish(b"%d" % n)
    return relay, lanes.lane(TOPIC), await reading(core, TOPIC, group="workers", **options)


def windows(relay):
    """Return whether the window was open, each time that this changed."""
    return [is_open for is_open, _ in groupby(bool(x["window"]) for x in relay.frames[1:])]


def reported(relay, kind):
    ids = [each for frame in relay.frames for each in frame.get(kind, ())]
    return [each.blob for each in relay.log if each.header.content_id.hex() in ids]


def phase(member):
    return member.state.phase.name


@virtual
async def test_a_member_gets_nothing_until_the_application_asks():
    relay, _, member = await joined(1)
    await trio.sleep(100)
    assert (phase(member), windows(relay)) == ("PAUSED", [False])
    assert (await take(member)).payload == b"0"
    assert (phase(member), windows(relay)) == ("ACTIVE", [False, True])


@virtual
async def test_a_call_that_waits_keeps_the_window_open():
    relay, lane, member = await joined()
    async with trio.open_nursery() as tasks:
        tasks.start_soon(take, member)
        await trio.sleep(ACK_WAIT_S)
        assert (phase(member), windows(relay)[-1]) == ("ACTIVE", True)
        await lane.publish(b"late")


@virtual
async def test_a_worker_asks_for_a_job_for_each_free_slot():
    relay, _, member = await joined(1, in_flight_max=64)
    member.holdings.prefetch.slots = 64
    await take(member)
    assert relay.frames[-1]["window"] == 64


@virtual
async def test_the_wait_for_a_far_relay_does_not_count_as_work():
    relay, lane, member = await joined(in_flight_max=2)
    member.holdings.prefetch.slots = 2
    for _ in range(20):
        await lane.publish(b"quick")
        (await take(member)).ack()
        assert member.take_here(Receiving()) is None
        await trio.sleep(0.4)
    assert relay.frames[-1]["window"] > 10


@virtual
async def test_a_slow_job_pauses_the_member_and_releases_those_behind_it():
    relay, _, member = await joined(30)
    while not member.holdings.queue.ready:  # fast jobs open the window
        last = await take(member)
    await trio.sleep(1)
    assert (phase(member), windows(relay)[-1]) == ("PAUSED", False)
    assert reported(relay, "release")[0] == b"%d" % (int(last.payload) + 1)
    assert member.take_here(Receiving()) is None
    assert int((await take(member)).payload) == int(last.payload) + 1
    assert phase(member) == "ACTIVE"


@virtual
async def test_an_application_that_polls_finds_what_came_since_its_last_call():
    relay, lane, member = await joined()
    assert (await take(member, 0), phase(member)) == (None, "POLLING")
    await lane.publish(b"meanwhile")
    await trio.sleep(ACK_WAIT_S / 2 - 1)
    assert ((await take(member, 0)).payload, phase(member)) == (b"meanwhile", "ACTIVE")
    assert not reported(relay, "release")


@virtual
async def test_an_application_that_stops_polling_lets_no_message_time_out():
    relay, lane, member = await joined()
    await take(member, 0)
    await lane.publish(b"meanwhile")
    await trio.sleep(ACK_WAIT_S / 2 + 1)
    assert (phase(member), reported(relay, "release")) == ("PAUSED", [b"meanwhile"])


@virtual
async def test_polling_beside_a_job_keeps_nothing_for_long():
    _, _, member = await joined(1, in_flight_max=2)
    await take(member)
    assert (await take(member, 1), phase(member)) == (None, "POLLING")
    await trio.sleep(1)
    assert phase(member) == "PAUSED"


@virtual
async def test_closing_ends_the_calls_that_wait_and_no_call_opens_the_window_again():
    relay, _, member = await joined(1, in_flight_max=2)
    await take(member)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(take, member)
        await trio.sleep(1)
        await member.close(None)
    assert await take(member) is None
    await trio.sleep(1)
    assert (phase(member), windows(relay)[-1], trio.current_time() < 5) == ("CLOSING", False, True)
    assert reported(relay, "release") == [b"0"]


@virtual
async def test_a_new_stream_has_the_window_of_the_state():
    relay, _, member = await joined(1)
    await take(member)
    relay.up = False
    await trio.sleep(10)
    relay.up = True
    await trio.sleep(10)
    assert (phase(member), relay.frames[-1]["window"]) == ("PAUSED", 0)
    assert await take(member, 10) is None
    assert (reported(relay, "ack"), relay.frames[-1]["window"]) == ([b"0"], 1)
