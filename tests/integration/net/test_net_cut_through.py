"""A blob is sent on while it arrives, between real hosts."""

import hashlib
import random
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
import trio

from luxrelay.errors import FrameError
from luxrelay.node.net.blobs.exchange import BlobExchange
from luxrelay.node.net.blobs.response import BlobAnswerStream
from luxrelay.node.net.blobs.wire import BLOB_CUT_THROUGH, BlobRequest, BlobStatus
from luxrelay.node.net.host import RelayHost
from luxrelay.sync.rpc.uplink import BlobUplink

pytestmark = pytest.mark.slow
BLOB = random.Random(3).randbytes(2_000_000)
KEY = hashlib.sha3_256(BLOB).digest()
WHOLE = BlobRequest(commitment=KEY, length=len(BLOB))


@dataclass
class Place:
    """A host with its exchange."""

    host: RelayHost
    exchange: BlobExchange = field(init=False)
    uplink: BlobUplink = field(default_factory=lambda: BlobUplink(trio.current_time))
    held: dict[bytes, bytes] = field(default_factory=dict)
    heard: list[bytes] = field(default_factory=list)

    async def open(self, other: Place, request: BlobRequest = WHOLE) -> BlobAnswerStream:
        """Ask another one, which may send the blob on."""
        answer = await self.exchange.open(other.host.peer_id, request, cut_through=True)
        assert answer is not None
        return answer

    def store(self) -> None:
        """Have the blob."""
        self.held[KEY] = BLOB
        self.exchange.arrived(KEY)


async def place(nursery: trio.Nursery, world: Any, name: str, *peers: Place) -> Place:
    """Return a host that wants the blob, connected to others."""
    made = Place(await world.host(nursery, name))
    made.exchange = BlobExchange(
        made.host,
        lambda key, _: made.held.get(key),
        coming=lambda key: key == KEY,
        heard=lambda _, key: made.heard.append(key),
        uplink=made.uplink,
    )
    await nursery.start(made.exchange.run)
    for peer in peers:
        await made.host.dial(peer.host.addresses[0])
    return made


async def line(nursery: trio.Nursery, world: Any, sent: bytes = BLOB) -> tuple[Place, Place, Place]:
    """Return a source that sends these bytes for the blob, and two relays in a line behind it."""
    source = await place(nursery, world, "source")
    source.held[KEY] = sent
    middle = await place(nursery, world, "middle", source)
    return source, middle, await place(nursery, world, "last", middle)


async def read(answer: BlobAnswerStream, count: int = len(BLOB)) -> bytes:
    """Return so many bytes at least, or what comes until an answer ends."""
    came = bytearray()
    with suppress(FrameError):
        while len(came) < count and (data := await answer.read()):
            came += data
    return bytes(came)


async def test_bytes_go_on_as_they_come_and_the_last_one_once_it_is_stored(world: Any) -> None:
    """Who asked before is told at the first bytes; who takes no cut-through is told MISSING."""
    async with trio.open_nursery() as nursery:
        source, middle, last = await line(nursery, world)
        assert (await last.open(middle)).status is BlobStatus.MISSING
        first = await middle.open(source)
        came = await read(first, 100_000)
        await world.until(lambda: last.heard == [KEY])

        assert (await last.exchange.ask(middle.host.peer_id, WHOLE))[0] is BlobStatus.MISSING
        second = await last.open(middle)
        assert second.status is BlobStatus.ARRIVING
        assert await read(second, len(came)) == came
        await read(first)
        assert came + await read(second, len(BLOB) - len(came) - 1) == BLOB[:-1]
        assert middle.exchange.counters.served == 0
        middle.store()

        assert await read(second) == BLOB[-1:]
        await second.close()
        await world.until(lambda: middle.exchange.counters.served == 1)
        assert middle.exchange.counters.cut_through == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("end", ["never stored", "stored from another", "cut"])
async def test_what_is_not_the_blob_never_comes_whole(
    world: Any, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    """A whole answer is the relay's word, so the source's lie must not become its own."""
    monkeypatch.setattr("luxrelay.node.net.blobs.cut_through.CHECK_S", 0.05)
    async with trio.open_nursery() as nursery:
        source, middle, last = await line(nursery, world, bytes(8) + BLOB[8:])
        first = await middle.open(source)
        came = await read(first, 100_000)
        second = await last.open(middle)
        assert await read(second, len(came)) == came

        if end == "stored from another":
            middle.store()
        elif end == "never stored":
            await read(first)
        await first.close()

        assert len(came) + len(await read(second)) < len(BLOB)
        assert not middle.exchange._arrivals
        if end != "stored from another":  # who got a part is told when the blob is here
            await world.until(lambda: middle.exchange._notifier._asked_us)
            middle.store()
            await world.until(lambda: last.heard == [KEY])
        nursery.cancel_scope.cancel()


async def test_a_blob_that_comes_another_way_completes_the_answer(world: Any) -> None:
    """What was sent on was of it, so the rest is taken from the store."""
    async with trio.open_nursery() as nursery:
        source, middle, last = await line(nursery, world)
        await read(await middle.open(source), 100_000)
        second = await last.open(middle, replace(WHOLE, offset=1_000))
        came = await read(second, 1)
        middle.store()

        assert came + await read(second) == BLOB[1_000:]
        nursery.cancel_scope.cancel()


async def test_what_does_not_arrive_here_is_missing(world: Any) -> None:
    """Bytes before those that we asked for, and a blob of another length."""
    async with trio.open_nursery() as nursery:
        source, middle, last = await line(nursery, world)
        await read(await middle.open(source, replace(WHOLE, offset=500)), 1)

        questions = (WHOLE, replace(WHOLE, offset=500, length=600), replace(WHOLE, offset=500))
        said = [(await last.open(middle, each)).status.name for each in questions]

        assert said == ["MISSING", "MISSING", "ARRIVING"]
        nursery.cancel_scope.cancel()


async def test_a_peer_without_cut_through_is_asked_for_a_range(world: Any) -> None:
    """Version 1.1.0 is agreed on in its place."""
    async with trio.open_nursery() as nursery:
        source, middle, _ = await line(nursery, world)
        source.host.unhandle(BLOB_CUT_THROUGH)

        assert await read(await middle.open(source, replace(WHOLE, offset=9))) == BLOB[9:]
        nursery.cancel_scope.cancel()


async def test_of_two_copies_on_a_narrow_uplink_the_one_ahead_goes_on(world: Any) -> None:
    """Whichever began first: its receiver sends it on."""
    async with trio.open_nursery() as nursery:
        source, middle, _ = await line(nursery, world)
        source.host.crowded = lambda _: False
        other = await place(nursery, world, "other", source)
        behind, ahead = await other.open(source), await middle.open(source)
        came = await read(ahead, len(BLOB) * 3 // 4)
        source.uplink.sent(0, narrow=True)

        assert 0 < len(await read(behind)) < len(BLOB)
        assert came + await read(ahead) == BLOB
        nursery.cancel_scope.cancel()
