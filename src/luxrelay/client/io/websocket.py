"""Opens the connection of a stream, and the WebSocket."""

import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from luxrelay.client.exchange import Exchanges, Steps
from luxrelay.client.io.transport import AsyncLine, BlockingLine
from luxrelay.client.io.waiting import Patience
from luxrelay.errors import ClientUnreachableError

if TYPE_CHECKING:
    from luxrelay.client.http import AsyncRelayClient, RelayClient

_STREAM_PATH: Final = "/v1/stream"
_KEY_BYTES: Final = 16
SILENCE_S: Final = 30.0
"""The timeout of a stream's next frame, unless a client's ``timeout_s`` is longer."""
FRAME: Final = "a complete frame of the stream"


class Upgraded(NamedTuple):
    """A connection whose WebSocket handshake has succeeded."""

    line: AsyncLine
    received: bytes
    """What came after the handshake."""
    subprotocol: str
    token: str
    """The callback's token that was sent; empty without a callback."""


async def open_line[Result](
    client: AsyncRelayClient,
    handshake: Callable[[Exchanges], Steps[Result]],
    timeout_s: float | None = None,
) -> tuple[AsyncLine, Exchanges, Result]:
    """Return a new connection after a handshake, and its result; errors are those of a call."""

    async def attempt() -> tuple[AsyncLine, Exchanges, Result]:
        try:
            line, http = await client._open_line(timeout_s), Exchanges(client.endpoint)  # noqa: SLF001
        except ClientUnreachableError as error:
            error.unsent = True
            raise
        try:
            return line, http, await line.run(handshake(http))
        except BaseException:
            await line.aclose()
            raise

    return await client._credentials.run_async(attempt)  # noqa: SLF001


async def open_blocking_line[Result](
    client: RelayClient, handshake: Callable[[Exchanges], Steps[Result]]
) -> tuple[BlockingLine, Exchanges, Result]:
    """Do as `open_line` does; it blocks and never suspends."""

    def attempt() -> tuple[BlockingLine, Exchanges, Result]:
        line, http = client.connect(), Exchanges(client.endpoint)
        try:
            return BlockingLine(line), http, line.run(handshake(http))
        except BaseException:
            line.close()
            raise

    return client._credentials.run(attempt)  # noqa: SLF001


async def upgrade(
    client: AsyncRelayClient, headers: Mapping[str, str], timeout_s: float | None = None
) -> Upgraded:
    """Open a WebSocket, with another timeout for each step if given; errors are those of a call."""
    token = ""

    def handshake(http: Exchanges) -> Steps[bytes]:
        nonlocal token
        token = client._credentials.renewed_token  # noqa: SLF001
        return http.upgrade(_STREAM_PATH, os.urandom(_KEY_BYTES), headers)

    line, http, received = await open_line(client, handshake, timeout_s)
    line.patience = Patience(client._timeout_s, client.endpoint.route, stall=client._stall)  # noqa: SLF001
    return Upgraded(line, received, http.subprotocol, token)


def awaited_answer(request: Mapping[str, Any]) -> str:
    """Return what a timeout calls the answer to a ``subscribe`` or a ``join``."""
    joins = request["type"] == "join"
    return "the response to joining the group" if joins else "the response to the subscription"
