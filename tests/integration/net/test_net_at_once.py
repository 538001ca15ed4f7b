"""Frames that have nothing to wait for are written in the call that makes them."""

import os
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from luxrelay.node.net.libp2p import transport

pytestmark = pytest.mark.slow


async def pair(world: Any, nursery: trio.Nursery, **bounds: Any) -> tuple[Any, Any]:
    """Return two relays in one mesh."""
    one = await world.relay(nursery, "one", **bounds)
    two = await world.relay(nursery, "two", peers=(one.address,))
    await world.meshed(one, two)
    return one, two


async def test_a_publication_is_in_the_socket_when_its_call_returns(world: Any) -> None:
    """Over a real Noise session, so a library that holds its socket otherwise is noticed."""
    async with trio.open_nursery() as nursery:
        one, two = await pair(world, nursery)
        at_once = 0
        for seq in range(1, 21):
            before = one.host.bytes_moved
            assert one.driver.publish_now([(world.topic, world.envelope(seq))]) == [1]
            at_once += one.host.bytes_moved > before
            await world.until(lambda seq=seq: len(two.delivered) == seq)
        assert at_once > 10  # a heartbeat's frame may be waiting
        assert two.delivered == [world.envelope(seq) for seq in range(1, 21)]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("taken", [0, 1, 100])
async def test_the_rest_of_a_noise_message_follows_without_another(
    world: Any, monkeypatch: pytest.MonkeyPatch, taken: int
) -> None:
    """The socket takes a part; what is published next stands behind the rest."""
    cut = []

    def write(descriptor: int, data: bytes) -> int:
        cut.append(len(data) > taken)
        if not taken:
            raise BlockingIOError
        return os.write(descriptor, data[:taken])

    async with trio.open_nursery() as nursery:
        one, two = await pair(world, nursery, keepalive_interval_s=3_600.0)
        monkeypatch.setattr(transport, "os", SimpleNamespace(write=write, read=os.read))
        sent = [world.envelope(seq) for seq in range(1, 11)]
        for count, data in enumerate(sent[:5], 1):
            one.driver.publish_now([(world.topic, data)])
            await world.until(lambda count=count: len(two.delivered) == count)
        for data in sent[5:]:
            one.driver.publish_now([(world.topic, data)])
        await world.until(lambda: len(two.delivered) == len(sent))
        assert (two.delivered, any(cut)) == (sent, True)
        nursery.cancel_scope.cancel()


class Steps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, _task):
        self.count += 1


async def echoing(world, nursery):
    """Return a stream to an echo, between hosts that send nothing else."""

    async def echo(stream):
        while data := await stream.receive_some(100):
            await stream.send_all(data)

    one, two = [await world.host(nursery, x, keepalive_interval_s=3_600.0) for x in ("one", "two")]
    two.handle("/lux/echo", echo)
    return await one.open_stream(await one.dial(two.addresses[0]), "/lux/echo")


async def round_trips(stream, count):
    for _ in range(count):
        await stream.send_all(b"ping")
        assert await stream.receive_some(100) == b"ping"


async def test_the_rest_of_a_frame_is_sent_on_a_silent_connection(world, monkeypatch):
    async with trio.open_nursery() as nursery:
        stream = await echoing(world, nursery)
        cut = SimpleNamespace(write=lambda fd, data: os.write(fd, data[:5]), read=os.read)
        monkeypatch.setattr(transport, "os", cut)
        with trio.fail_after(20):
            await round_trips(stream, 20)
        nursery.cancel_scope.cancel()


async def test_a_frame_takes_four_task_steps_from_its_writer_to_its_reader(world):
    async with trio.open_nursery() as nursery:
        stream = await echoing(world, nursery)
        await round_trips(stream, 50)
        trio.lowlevel.add_instrument(steps := Steps())
        await round_trips(stream, 100)
        assert steps.count / 200 < 4.5
        nursery.cancel_scope.cancel()


async def test_credit_is_used_up_by_what_goes_at_once(world: Any) -> None:
    """The peer has granted room for two: the others wait for its next grant."""
    async with trio.open_nursery() as nursery:
        one, two = await pair(world, nursery)
        link = one.driver._links[two.host.peer_id]
        muxed, writer = link.stream.raw.muxed_stream, link.writer
        await world.until(lambda: not writer.queued_frames and writer._writing_since is None)
        withheld, muxed.send_window = muxed.send_window - 1_000, 1_000
        before = writer.bytes_out
        for seq in range(1, 6):
            one.driver.publish_now([(world.topic, world.envelope(seq))])
        assert 0 <= muxed.send_window == 1_000 - (writer.bytes_out - before)
        muxed.credit(withheld)
        await world.until(lambda: len(two.delivered) == 5)
        nursery.cancel_scope.cancel()


async def test_what_would_wait_is_left_to_publish(world: Any) -> None:
    """More than one batch; and anything while a peer's queue is half full."""
    async with trio.open_nursery() as nursery:
        one, two = await pair(
            world, nursery, publish_batch_max=4, queue_frames_max=8, patience_s=60.0
        )
        items = [(world.topic, world.envelope(seq, size=8_000)) for seq in range(1, 51)]
        assert one.driver.publish_now(items[:5]) is None
        taken = next(n for n, item in enumerate(items) if not one.driver.publish_now([item]))
        assert await one.driver.publish(items[taken:]) == [1] * (len(items) - taken)
        await world.until(lambda: len(two.delivered) == len(items))
        assert one.driver.counters.unsendable == 0
        nursery.cancel_scope.cancel()


async def test_only_the_peers_that_a_publisher_names_make_it_wait(world: Any) -> None:
    async with trio.open_nursery() as nursery:
        one, two = await pair(world, nursery, queue_frames_max=8, patience_s=60.0)
        items = [(world.topic, world.envelope(seq, size=8_000)) for seq in range(1, 51)]
        taken = next(n for n, item in enumerate(items) if not one.driver.publish_now([item]))

        assert one.driver.publish_now([items[taken]], waits_for={two.host.peer_id}) is None
        assert one.driver.publish_now([items[taken]], waits_for=()) == [1]
        nursery.cancel_scope.cancel()
