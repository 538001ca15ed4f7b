"""What a relay concludes from the frames that a peer sends on its link."""

from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.frames import FrameStream
from luxrelay.node.cluster.link.inbound import LinkReader, SharedWork
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.table import LinkTable, State
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.core.resolved.service import ResolvedTime

from .test_link_receiver import HOUR, NOW, Relay, fields_of, signed

PEER = LinkPeer(b"peer")
MISSED = signed("/fleet/1", NOW - HOUR, 2)


class PipeEnd:
    """A stream in memory, with the methods of a relay's."""

    def __init__(self, stream):
        self.receive_some = stream.receive_some
        self.send_all = stream.send_all

    def send_now(self, _data):
        return False


@pytest.fixture
def relay(tmp_path):
    with ExitStack() as stack:
        yield Relay(stack, tmp_path)


@asynccontextmanager
async def linked(relay, table):
    """Run the relay's end of a link; yield a function that sends a frame and awaits its answer."""

    def enter(state):
        table.link(PEER.id).state = state

    async def exchange_policies(_peer):
        """The peer has none."""

    async def call(kind, fields=()):
        await peer.send([wire.encode(kind, fields)])
        while (await peer.receive())[0][0] is not Kind.ANSWER:
            pass
        await wait_all_tasks_blocked()  # the relay takes its notes after it has answered

    parts = relay.parts
    resolved = ResolvedTime(
        parts.store,
        parts.membership,
        parts.names,
        own=b"own",
        carried=list,
        headers_only=(),
        is_open=False,
        clock_ms=parts.clock_ms,
    )
    parts = replace(parts, resolved=resolved, exchange_policies=exchange_policies)
    ours, theirs = map(PipeEnd, memory_stream_pair())
    peer = FrameStream(theirs, LinkPeer(b"own"))
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(LinkReader(parts, table, PEER, SharedWork(), enter).talk, ours)
            await call(Kind.CURSOR, [b"cursor"])
            await call(Kind.NAMES, [b"/fleet/1"])
            yield call
            await peer.send([wire.encode(Kind.REFUSED, [])])


@pytest.mark.parametrize(("held", "is_bringing"), [(0, True), (1, True), (2, False)])
def test_history_brings_missed_messages_only_if_one_is_new(relay, held, is_bringing):
    table = LinkTable([PEER.id], b"own")
    relay.name("/fleet/1")
    relay.compare(MISSED[:held])

    async def compare():
        async with linked(relay, table) as call:
            await call(Kind.HISTORY, fields_of(MISSED))
            return table.awaited_peers()

    assert trio.run(compare).is_bringing == is_bringing
    assert len(relay) == len(MISSED)


def test_a_peer_is_awaited_until_it_has_compared_and_its_link_ends_with_the_stream(relay):
    table = LinkTable([PEER.id], b"own")

    async def compare():
        async with linked(relay, table) as call:
            assert table.awaited_peers().is_comparing
            await call(Kind.COMPARED)
            assert table.link(PEER.id).state is State.LIVE
            assert table.awaited_peers().live == {PEER.id}
            assert table.epoch(PEER.id)

    trio.run(compare)

    assert not table.epoch(PEER.id)
