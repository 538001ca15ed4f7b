"""Subscriptions to block announcements, which continue after a lost connection.

Each connection starts with the relay's recent announcements, and the client drops those that it has
yielded. So there is no position, and the next connection may go to another relay.
"""

import json
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlencode

from luxrelay.bus.model.blocks import RECENT_MAX, STATES, Block
from luxrelay.bus.proofs.storage_receipt import peer_key
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.core.backoff import Retry
from luxrelay.client.core.ports import BasicRuntime
from luxrelay.client.core.relay_choice import FAULTS
from luxrelay.client.core.subscriptions.reconnection import Lost, Reconnection
from luxrelay.client.exchange import Exchanges, Steps
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.io.failover import relays_of
from luxrelay.client.io.no_loop import BlockingRuntime, iterate
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.io.transport import AsyncLine, BlockingLine
from luxrelay.client.io.websocket import SILENCE_S, open_blocking_line, open_line
from luxrelay.errors import ClientArgumentError, ClientRemoteError, ClientUnreachableError

type _Connect[Client] = Callable[
    [Client, Callable[[Exchanges], Steps[None]]],
    Awaitable[tuple[AsyncLine | BlockingLine, Exchanges, None]],
]
_PATH: Final = "/v1/blocks"
_SEEN_MAX: Final = 4 * RECENT_MAX
"""Announcements that are recognised as repeats; relays differ in what they still keep."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockFilter:
    """Which block announcements a subscription yields.

    Raises:
        ClientArgumentError: the state or a peer id is invalid.
    """

    state: str = "finalized"
    """``finalized``, ``proposed`` or ``all``. By default only validators follow proposed blocks."""
    from_height: int = 0
    """The lowest height."""
    proposers: Collection[str] = ()
    """The peer ids to trust; empty for all that the relay accepts, which by default is anybody."""
    follow: bool = True
    """False ends the subscription after the relay's recent announcements."""

    def __post_init__(self) -> None:
        if self.state not in {*STATES, "all"}:
            raise ClientArgumentError("expected finalized, proposed or all", where="state")
        try:
            for each in self.proposers:
                peer_key(each)
        except ValueError as error:
            raise ClientArgumentError(f"each must be {error}", where="proposers") from error

    def wants(self, block: Block) -> bool:
        """Return whether a block matches."""
        trusted = not self.proposers or block.proposer in self.proposers
        return trusted and self.state in {block.state, "all"} and block.height >= self.from_height


def _event(line: GatewayResponse) -> Block | bool:
    """Return a line's block, or else whether the line ends the replay."""
    event = json.loads(line.body)
    if event["type"] == "end":
        raise ClientUnreachableError(f"the relay closed the stream: {event['reason']}"[:200])
    return Block.of(event) if event["type"] == "block" else bool(event["type"] == "live")


class _SeenBlocks:
    """The announcements that were yielded last."""

    def __init__(self) -> None:
        self._blocks: OrderedDict[Block, None] = OrderedDict()

    def add(self, block: Block, relay: RelayClient | AsyncRelayClient) -> bool:
        """Verify and remember a block; return False for a repeat."""
        if block in self._blocks:
            return False
        if relay.checks.signatures and not block.verify():
            raise ClientRemoteError(
                f"the announcement of block {block.height} is not signed by its proposer",
                where=relay.endpoint.place,
            )
        self._blocks[block] = None
        if len(self._blocks) > _SEEN_MAX:
            self._blocks.popitem(last=False)
        return True


async def _follow[Client: RelayClient | AsyncRelayClient](
    runtime: BasicRuntime,
    connect: _Connect[Client],
    client: Client,
    wanted: BlockFilter,
    *,
    retry: Retry,
    lost: Lost | None,
) -> AsyncGenerator[Block]:
    again, seen = Reconnection(relays_of(client), retry, lost, runtime), _SeenBlocks()
    query = urlencode({"state": wanted.state, "from_height": wanted.from_height})
    call = Call(target=f"{_PATH}?{query}", read=_event)
    while True:
        relay, silence_s = again.relays.current, 0.0  # the replay has only the client's timeout
        try:
            line, http, _ = await connect(relay, lambda http: http.open_stream(call.target))
            async with aclosing(line):
                while True:
                    for text in await line.run(http.read_lines(), silence_s):
                        event = call.result(GatewayResponse(200, {}, text))
                        if isinstance(event, Block):
                            if wanted.wants(event) and seen.add(event, relay):
                                yield event
                        elif event:
                            again.worked(relay)
                            silence_s = SILENCE_S
                            if not wanted.follow:
                                return
        except FAULTS as fault:
            pause_s = again.failed(relay, fault)
        await runtime.sleep(pause_s)


def subscribe_blocks(
    client: RelayClient,
    wanted: BlockFilter | None = None,
    *,
    retry: Retry | None = None,
    lost: Lost | None = None,
) -> Generator[Block]:
    """Yield a relay's recent block announcements, then new ones, each verified and once.

    They come in the order of their arrival. Relays keep the last 1,024 in memory and do not catch
    up on them, so heights may be skipped.

    Args:
        client: Supplies the relays, token and checks; it stays usable for other calls.
        wanted: Which announcements; by default all finalized ones.
        retry: How to reconnect.
        lost: Called with each failure that will be retried, including the first connection.

    Raises:
        ClientUnreachableError: ``attempts_max`` consecutive attempts failed.
        ClientRefusedError: the relay refuses the subscription.
        ClientRemoteError: the relay sent something unusable.
    """
    runtime, wanted, retry = BlockingRuntime(), wanted or BlockFilter(), retry or Retry()
    yield from iterate(_follow(runtime, open_blocking_line, client, wanted, retry=retry, lost=lost))


async def subscribe_blocks_async(
    client: AsyncRelayClient,
    wanted: BlockFilter | None = None,
    *,
    retry: Retry | None = None,
    lost: Lost | None = None,
) -> AsyncGenerator[Block]:
    """Yield what `subscribe_blocks` yields, on asyncio or trio; close it if you stop early."""
    runtime, wanted, retry = AnyioRuntime(), wanted or BlockFilter(), retry or Retry()
    blocks = _follow(runtime, open_line, client, wanted, retry=retry, lost=lost)
    async with aclosing(blocks):
        async for block in blocks:
            yield block
