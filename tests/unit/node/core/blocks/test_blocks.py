"""Announced blocks are counted, kept within limits, and verifiable by a client."""

import json
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from luxrelay.bus import SigningKey
from luxrelay.bus.model.blocks import RECENT_MAX
from luxrelay.client import NO_RETRY, Block, BlockFilter, RelayClient, subscribe_blocks
from luxrelay.client.exchange import Endpoint, Exchanges
from luxrelay.client.io.transport import Line
from luxrelay.client.io.waiting import Patience
from luxrelay.errors import ClientArgumentError, ClientRemoteError, GatewayError
from luxrelay.gossip import MessageType, RelayMessage
from luxrelay.gossip.announcements import BlockAnnouncement
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.core.blocks.calls import BlockCalls
from luxrelay.node.core.blocks.finalized_file import record_finalized
from luxrelay.node.core.blocks.recent import HEIGHTS_MAX, RecentBlocks, block_of

KEY = SigningKey.generate()
SAID = BlockAnnouncement(
    block_hash=b"a" * 32, height=7, proposer=peer_id_of(KEY.public_field[1:]), timestamp_ms=1_000
)
TOPIC = "/lux/test/relay/blocks/finalized"
BLOCK = block_of(
    RelayMessage(type=MessageType.BLOCK, topic=TOPIC, payload=SAID.encode()).signed_by(KEY)
)


def block(height: int, name: bytes = b"a", **changes: Any) -> Block:
    """Return an announcement."""
    return replace(BLOCK, height=height, hash=name * 32, **changes)


def test_totals_and_conflicts() -> None:
    """A repeat counts once, and a second finalized hash of a height as a conflict."""
    board = RecentBlocks()
    proposal, repeat = block(7, b"p", state="proposed"), block(7, timestamp_ms=2_000)

    for each in (proposal, block(7), repeat, block(6), block(7, b"b")):
        board.post(each, 9)

    assert board.totals() == {"proposed": 1, "finalized": 3, "conflicts": 1, "height": 7}
    assert board.after(2) == ([block(6), block(7, b"b")], 4)
    assert board.view()["latest"][-1] == {
        "finalized": True, "hash": "62" * 32, "height": 7, "timestamp": 1_000, "heard": 9,
    }  # fmt: skip


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["trio"])
async def test_memory_is_bounded() -> None:
    """Only the newest announcements and heights are kept; a reader behind them gets an error."""
    board = RecentBlocks()
    unused: Any = None
    calls = BlockCalls(
        board,
        KEY,
        network="test",
        validator=True,
        proposers=(),
        followed=(),
        publish=unused,
        clock_ms=int,
        finalized=unused,
    )

    for height in range(HEIGHTS_MAX + 10):
        board.post(block(height), height)
    board.post(block(0, b"b"), 1)
    board.post(block(HEIGHTS_MAX + 9, b"b"), 1)

    assert board.totals()["conflicts"] == 1
    assert len((await calls.after(12))[0]) == RECENT_MAX
    with pytest.raises(GatewayError, match="2 announcements were missed"):
        await calls.after(10)


@pytest.mark.parametrize(
    "change",
    [
        {"state": "proposed"}, {"height": 8}, {"height": 2**64}, {"height": None},
        {"hash": "0x" + "00" * 32}, {"hash": "zz"}, {"network": "other"}, {"timestamp": 1},
        {"proposer": "nobody"}, {"network": "n" * 70_000},
    ],
    ids=lambda change: next(iter(change)),
)  # fmt: skip
def test_a_client_refuses_what_the_proposer_did_not_sign(change: dict[str, Any]) -> None:
    """Whichever field a relay changes; the real block is still taken."""

    def followed(announced: dict[str, Any]) -> list[Block]:
        near, far = socket.socketpair()
        far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**17)  # the longest answer fits
        client = RelayClient("127.0.0.1:1")  # never dialled
        client.connect = lambda: Line(near, "relay", Patience(120, "relay"))
        with far:
            far.sendall(
                f'HTTP/1.1 200 OK\r\n\r\n{json.dumps(announced)}\n{{"type":"live"}}\n'.encode()
            )
            wanted = BlockFilter(state="all", follow=False)
            return list(subscribe_blocks(client, wanted, retry=NO_RETRY))

    with pytest.raises(ClientRemoteError):
        followed(BLOCK.to_json() | change)
    assert followed(BLOCK.to_json()) == [BLOCK]


def test_lines_are_joined_up_to_a_limit() -> None:
    """A relay cannot fill the client's memory with an endless one."""
    http = Exchanges(Endpoint.of("127.0.0.1:1"))

    def run(steps: Any, *received: bytes) -> Any:
        try:
            for data in (None, *received):
                steps.send(data)
        except StopIteration as end:
            return end.value

    run(http.open_stream("/"), b"", b"HTTP/1.1 200 OK\r\n\r\n")
    assert run(http.read_lines(), b"o", b"ne\nt") == [b"one"]
    assert run(http.read_lines(), b"wo\n") == [b"two"]
    with pytest.raises(ClientRemoteError, match="too long"):
        run(http.read_lines(), bytes(70_000))


def test_a_filter_refuses_a_single_text_as_its_proposers() -> None:
    """It would match any part of a peer id."""
    with pytest.raises(ClientArgumentError):
        BlockFilter(proposers=BLOCK.proposer)


def test_a_forgotten_or_unknown_height_is_not_finalized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file has a limit, and a damaged one does not count as empty."""
    monkeypatch.setattr("luxrelay.node.core.blocks.finalized_file.HEIGHTS_MAX", 2)
    file = tmp_path / "finalized.json"
    for height in (5, 7, 6):
        record_finalized(file, height, b"a" * 32)

    with pytest.raises(GatewayError, match="no longer knows"):
        record_finalized(file, 5, b"b" * 32)
    file.write_text(file.read_text()[:-3])
    with pytest.raises(GatewayError, match="damaged"):
        record_finalized(file, 8, b"a" * 32)
