"""How long a request on the socket waits for one of several relays, in virtual time."""

import asyncio
import json
import math
import time
from contextlib import suppress

import pytest
import trio
import trio.testing
from wsproto.connection import Connection, ConnectionType
from wsproto.events import Ping, TextMessage

from luxrelay import connect
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.io.flags import AsyncioFlag
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.client.io.transport import AsyncLine
from luxrelay.client.io.waiting import Patience, StallLimit
from luxrelay.client.io.websocket import Upgraded
from luxrelay.errors import ClientUnreachableError

from .virtual import VirtualRuntime

STALLED = {"publish": {"trouble": "disk-stalled", "reason": "its disk hangs", "refused": True}}


class SlowRelay:
    """The client's end of a connection to a relay that is slow to answer ``lanes``."""

    def __init__(self, answer_s, frozen_at=math.inf, stalled_at=math.inf):
        self._answer_s, self._frozen_at = answer_s, frozen_at
        self._frames, self._due, self._sent = Connection(ConnectionType.SERVER), [], trio.Event()
        self._say(0, type="hello")
        self._say(stalled_at, type="fitness", impaired=STALLED)

    def _say(self, at, **frame):
        self._queue(at, TextMessage(json.dumps(frame)))

    def _queue(self, at, event):
        if at < self._frozen_at:
            self._due = sorted([*self._due, (at, self._frames.send(event))], key=lambda x: x[0])
            self._sent.set()

    async def send(self, data):
        self._frames.receive_data(data)
        for event in self._frames.events():
            if isinstance(event, Ping):
                self._queue(trio.current_time() + 0.01, event.response())
            elif (frame := json.loads(event.data))["type"] == "lanes":
                self._say(trio.current_time() + self._answer_s, type="result", id=frame["id"])

    async def receive(self, _max_bytes):
        while (due := self._due[0][0] if self._due else math.inf) > trio.current_time():
            self._sent = trio.Event()
            with trio.move_on_at(due):
                await self._sent.wait()
        return self._due.pop(0)[1]

    async def aclose(self):
        pass


def outcome(*, turn_s=0, **relay):
    """Return whether a request is answered, and when it ends; each turn of the loop is so slow."""
    clock = trio.testing.MockClock(autojump_threshold=0)

    async def hog():
        while turn_s:
            clock.jump(turn_s)
            await trio.lowlevel.checkpoint()

    async def main():
        client, runtime = connect("127.0.0.1:1", "token").async_client(), VirtualRuntime(0)
        client._stall = stall = StallLimit(5, trio.current_time)
        patience = Patience(30, "relay", trio.current_time, stall=stall)
        upgraded = Upgraded(AsyncLine(SlowRelay(**relay), "relay", patience), b"", "", "")
        socket, answered = MultiplexedSocket(upgraded, client, runtime, Uplink(runtime)), False
        await socket.greet()
        socket.start()
        runtime.spawn(hog)
        with suppress(ClientUnreachableError):
            answered = (await socket.request({"type": "lanes"})).status == 200
        return answered, trio.current_time()

    return trio.run(main, clock=clock)


@pytest.mark.parametrize(
    ("relay", "answered", "ends_s"),
    [
        ({"answer_s": 18}, True, 18),
        ({"answer_s": math.inf}, False, 20),
        ({"answer_s": 18, "frozen_at": 0.001}, False, 6),
        ({"answer_s": 18, "frozen_at": 8}, False, 14),
        ({"answer_s": 18, "stalled_at": 10}, False, 10),
    ],
    ids=["slow", "stuck", "frozen", "freezes later", "stalled disk"],
)
def test_only_a_relay_that_shows_that_it_works_is_waited_for(relay, answered, ends_s):
    assert outcome(**relay) == (answered, pytest.approx(ends_s, abs=2))


@pytest.mark.parametrize("turn_s", [2, 3, 4])
def test_a_loop_that_is_late_does_not_blame_the_relay(turn_s):
    assert outcome(answer_s=40, turn_s=turn_s)[0]


def test_a_loop_that_is_late_still_leaves_a_frozen_relay():
    answered, ends_s = outcome(answer_s=1, frozen_at=0.001, turn_s=2)
    assert (answered, ends_s < 60) == (False, True)


def test_a_wait_does_not_expire_before_a_late_loop_has_read_its_sockets():
    async def main():
        loop, flag = asyncio.get_running_loop(), AsyncioFlag()
        now = [time.monotonic()]
        loop.time = lambda: now[0]
        waits = [asyncio.create_task(AsyncioFlag().wait(1)), asyncio.create_task(flag.wait(5))]
        await asyncio.sleep(0)

        def work_long():  # in the turn in which the first wait expires
            now[0] += 10
            loop.call_soon(loop.call_soon, flag.set)  # stands for what the next poll reads

        now[0] += 2
        loop.call_soon(work_long)
        return await asyncio.gather(*waits)

    assert asyncio.run(main()) == [False, True]
