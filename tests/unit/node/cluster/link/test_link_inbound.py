"""What `LinkReader` notes of a peer's frames."""

import time
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from luxrelay.node.cluster.link.inbound import LinkReader, SharedWork
from luxrelay.node.cluster.link.table import LinkTable, State
from luxrelay.node.cluster.link.wire import Kind


@pytest.mark.parametrize("new", [0, 1])
def test_history_brings_missed_messages_only_if_one_is_stored(new):
    table, receiver = LinkTable([b"peer"], b"own"), Mock(stored=0, oldest_ms=None)
    link = table.link(b"peer")
    link.state, link.linked, link.heard_at = State.COMPARING, True, time.monotonic()

    async def answer(*_):
        receiver.stored += new
        return b""

    async def frames():
        yield Kind.HISTORY, []

    async def read():
        reader = LinkReader(Mock(clock_ms=int), table, Mock(id=b"peer"), SharedWork(), Mock())
        reader._answer = answer
        await reader._answer_calls(AsyncMock(), receiver, frames())

    trio.run(read)

    assert table.awaited_peers().is_bringing == bool(new)
