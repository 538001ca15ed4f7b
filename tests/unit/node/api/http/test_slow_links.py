"""The gateway's deadlines and its order of writing, on a link in virtual time."""

import json
from collections import deque
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, Ping, TextMessage

from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.multiplex.scheduler import FIRST_PONG_S, Scheduler
from luxrelay.node.api.http.multiplex.stream_socket import StreamSocket
from luxrelay.node.api.http.multiplex.writer import MultiplexWriter
from luxrelay.node.api.http.websocket import SocketOverError, WebSocket, framed
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.limits.reader_memory import ReaderMemory

SLOW = 32_000
MIB = 1024 * 1024


class Way:
    """One direction, whose buffer takes anything at once."""

    def __init__(self, bytes_per_s, delay_s):
        self.bytes_per_s, self._delay_s, self._free_at = bytes_per_s, delay_s, 0.0
        self._packets, self._sent = deque(), trio.Event()

    def send(self, data):
        size = int(self.bytes_per_s // 10)
        for start in range(0, len(data), size):
            packet = bytes(data[start : start + size])
            self._free_at = max(self._free_at, trio.current_time()) + len(packet) / self.bytes_per_s
            self._packets.append((self._free_at + self._delay_s, packet))
        self._sent.set()

    async def receive(self):
        while not self._packets:
            self._sent = trio.Event()
            await self._sent.wait()
        await trio.sleep_until(self._packets[0][0])
        return self._packets.popleft()[1]


class Line:
    """The relay's socket, and a client that notes when each message has arrived."""

    def __init__(self, up=SLOW, down=SLOW, delay_s=0.02, name="app"):
        self.up, self.down = Way(up, delay_s), Way(down, delay_s)
        self.client, self.got, self.answers_pings = Connection(ConnectionType.CLIENT), [], True
        caller = Caller(key=b"k", scopes=frozenset({Scope.PUBLISH}), name=name)
        self.socket = WebSocket(
            self, b"", GatewayConfig(), caller, account=CpuAccount(), bodies=Bodies(64 * MIB)
        )

    async def send_all(self, data):
        self.down.send(data)

    async def receive_some(self, _size):
        return await self.up.receive()

    async def read(self):
        parts = []
        while True:
            self.client.receive_data(await self.down.receive())
            for event in self.client.events():
                if isinstance(event, Ping) and self.answers_pings:
                    self.up.send(self.client.send(event.response()))
                elif isinstance(event, BytesMessage | TextMessage):
                    parts.append(event.data)
                    if event.message_finished:
                        self.got.append((trio.current_time(), event.data[:0].join(parts)))
                        parts = []

    async def delay_of(self, message):
        began = trio.current_time()
        while not (found := [at for at, each in self.got if each == message]):  # noqa: ASYNC110
            await trio.sleep(0.5)
        return found[0] - began

    def payload_bytes(self):
        return sum(len(each) for _, each in self.got if isinstance(each, bytes))


@asynccontextmanager
async def multiplexed(line, *, parts=False):
    async with trio.open_nursery() as nursery:
        writer = MultiplexWriter(line.socket)
        scheduler = Scheduler(
            writer, nursery, 2, 4, memory=ReaderMemory(512 * MIB).share(), parts=parts
        )
        line.socket.on_pong = scheduler.on_pong

        async def backlog(number, size_bytes):
            stream = StreamSocket(scheduler, number, None)
            await stream.send(["subscribed"])
            while True:
                async with stream.turn():
                    await stream.send(
                        [bytes(size_bytes)] * (scheduler.page_bytes // size_bytes or 1)
                    )

        for task in (writer.run, line.read, line.socket.receive):
            nursery.start_soon(task)
        with trio.fail_after(600):
            yield writer, scheduler, lambda *values: nursery.start_soon(backlog, *values)
        nursery.cancel_scope.cancel()


def run(main):
    return trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("streams", "size_bytes"), [(1, 500), (4, 4000), (8, 100_000)])
def test_backlogs_delay_an_answer_or_another_stream_by_a_second_or_a_message(streams, size_bytes):
    async def main():
        line, delays = Line(), []
        async with multiplexed(line) as (writer, scheduler, catch_up):
            for number in range(streams):
                catch_up(number, size_bytes)
            other = StreamSocket(scheduler, 99, None)
            for number in range(8):
                await trio.sleep(1.3)
                writer.answer({"id": number})
                delays.append(await line.delay_of(f'{{"id":{number}}}'))
                async with other.turn():
                    asked_at = trio.current_time()
                    await other.send([f"reply {number}"])
                delays.append(await line.delay_of(f"reply {number}"))
                assert trio.current_time() - asked_at < delays[-1] + 0.6
            assert line.payload_bytes() > 0.85 * SLOW * trio.current_time() - size_bytes
        assert trio.current_time() < 8 * (1.3 + 2 * (1.5 + size_bytes / SLOW))
        assert max(delays) < 1.1 + size_bytes / SLOW

    run(main)


@pytest.mark.parametrize("delay_s", [0.05, 0.4])
def test_a_long_round_trip_costs_no_throughput_after_the_first_few(delay_s):
    async def main():
        line = Line(up=2e6, down=2e6, delay_s=delay_s)
        async with multiplexed(line) as (_, _, catch_up):
            catch_up(1, 50_000)
            await trio.sleep(12 * delay_s)
            before = line.payload_bytes()
            await trio.sleep(4)
            assert line.payload_bytes() - before > 0.97 * 4 * 2e6

    run(main)


def test_the_window_follows_a_link_that_turns_slow():
    async def main():
        line = Line(down=500_000)
        async with multiplexed(line) as (writer, _, catch_up):
            catch_up(1, 4000)
            await trio.sleep(3)
            line.down.bytes_per_s = SLOW
            await trio.sleep(25)
            writer.answer({"id": 1})
            assert await line.delay_of('{"id":1}') < 1

    run(main)


def test_a_client_that_asks_for_parts_sees_a_long_message_arrive():
    async def main():
        line, message = Line(), bytes(range(256)) * 1000
        async with multiplexed(line, parts=True) as (_, scheduler, _):
            StreamSocket(scheduler, 1, None).offer(framed(message) + framed("end"))
            await line.delay_of("end")
        times = [at for at, _ in line.got]
        assert max(b - a for a, b in zip(times, times[1:], strict=False)) < 1  # noqa: RUF007
        assert json.loads(line.got[1][1]) == {"type": "parts", "bytes": 256_000, "text": False}
        assert b"".join(x for _, x in line.got if isinstance(x, bytes)) == message

    run(main)


def test_a_client_that_answers_no_ping_still_gets_everything():
    async def main():
        line = Line(down=1e7)
        line.answers_pings = False
        async with multiplexed(line) as (_, scheduler, _):
            StreamSocket(scheduler, 1, None).offer(framed(bytes(9000)) * 50 + framed("end"))
            assert await line.delay_of("end") < FIRST_PONG_S + 1

    run(main)


@pytest.mark.parametrize(
    ("name", "bytes_per_s", "sent_bytes", "ends_s"),
    [
        ("app", SLOW, None, 2 * MIB / SLOW),
        ("", SLOW, None, 10),
        ("app", MIN_BYTES_PER_S / 2, None, 20),
        ("app", 1e6, MIB, 11),
    ],
    ids=["with a token", "without", "below the minimum", "silent after a burst"],
)
def test_an_upload_is_waited_for_while_it_moves(name, bytes_per_s, sent_bytes, ends_s):
    async def main():
        line, told = Line(up=bytes_per_s, name=name), []
        line.socket.on_progress = told.append
        line.up.send(line.client.send(BytesMessage(bytes(2 * MIB)))[:sent_bytes])
        try:
            whole = len(await line.socket.receive()) == 2 * MIB
        except SocketOverError:
            whole = False
        assert trio.current_time() == pytest.approx(ends_s, abs=0.5)
        assert whole == (ends_s > 60)
        assert len(told) > 100 if whole else bool(told) == bool(name)

    run(main)


@pytest.mark.parametrize(("name", "kept"), [("app", True), ("", False)])
def test_a_ping_behind_a_backlog_in_a_buffer_has_its_time(name, kept):
    async def main():
        line = Line(name=name)
        await line.socket.send([bytes(3 * MIB), "end"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(line.read)
            nursery.start_soon(line.socket.receive)
            for _ in range(7):
                await trio.sleep(20)
                line.socket.ping(nursery)
            line.answers_pings = False
            for _ in range(4):
                await trio.sleep(20)
                line.socket.ping(nursery)

    async def ended_at():
        with pytest.raises(ExceptionGroup):
            await main()
        return trio.current_time()

    assert run(ended_at) == (180 if kept else 60)
