"""The supervisor of the streams between two relays; each protocol keeps its own frames.

`OutboundStream` opens a stream whenever the peer is connected, and again when it has ended, with
backoff. A peer that declines the protocol, or refuses this relay, is not asked again before it
reconnects, because only a restart changes its answer. `InboundStreams` lets a peer's new stream
replace its earlier one, which may be open on this side only.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

import trio

from luxrelay.base.pause import doubled
from luxrelay.errors import LuxRelayError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost, declined
from luxrelay.node.net.streams import RelayStream, encode_frame

_LOG: Final = logging.getLogger("luxrelay.net.peer_streams")

PAUSE_S: Final = 0.25
"""The pause before a stream is opened again; a peer admits few streams a second."""
PAUSE_MAX_S: Final = 5.0
"""The pause doubles up to this while streams fail sooner than this."""
_REFUSAL_S: Final = 3.0
BROKEN: Final = (
    LuxRelayError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.TooSlowError,
)
"""What ends one stream, and is no fault of this relay."""


class Obstacle(StrEnum):
    """Why a connected peer has no stream."""

    REFUSED = "refused"
    """The peer does not list this relay."""
    UNSUPPORTED = "unsupported"
    """The peer declines the protocol."""


async def _no_rest() -> None:
    await trio.lowlevel.checkpoint()


class OutboundStream:
    """Keeps one stream open to a peer; on the loop.

    Args:
        host: Has the connections.
        peer: The other end.
        protocols: In the order of preference; `RelayStream.protocol` says which the peer chose.
        talk: Uses one stream, which is reset afterwards. It raises one of `BROKEN` if the stream
            fails, and returns `Obstacle.REFUSED` if the peer refuses.
        ended: Called after each stream or attempt, and with None when an obstacle is forgotten.
        rest: Awaited after ``talk`` has returned None, for a protocol of separate exchanges.

    """

    def __init__(
        self,
        host: RelayHost,
        peer: PeerId,
        protocols: Sequence[str],
        talk: Callable[[RelayStream], Awaitable[Obstacle | None]],
        *,
        ended: Callable[[Obstacle | None], None] = lambda _: None,
        rest: Callable[[], Awaitable[None]] = _no_rest,
    ) -> None:
        self._host = host
        self._peer = peer
        self._protocols = protocols
        self._talk = talk
        self._ended = ended
        self._rest = rest
        self._waiting = trio.CancelScope()
        self.obstacle: Obstacle | None = None

    def retry(self) -> None:
        """Try again now, because the peer has shown that an obstacle is gone."""
        self._waiting.cancel()

    async def keep(self) -> None:
        """Open streams until cancelled."""
        host, peer, failures = self._host, self._peer, 0
        while True:
            while not host.is_connected(peer):
                failures = 0
                await host.wait_changed()
            connections, began = host.connections(peer), trio.current_time()
            self._waiting = trio.CancelScope()  # before the attempt, which a retry may overtake
            failed = await self._attempt()
            self._ended(self.obstacle)
            lasted = trio.current_time() - began >= PAUSE_MAX_S
            failures = failures + 1 if failed and not lasted else 1
            await trio.sleep(doubled(PAUSE_S, failures, PAUSE_MAX_S))
            if self.obstacle is not None:
                with self._waiting:
                    while host.connections(peer) == connections:
                        await host.wait_changed()
                self.obstacle = None
                self._ended(None)
            elif not failed:
                await self._rest()

    async def _attempt(self) -> bool:
        """Use one stream; return whether it has failed."""
        failed = False
        try:
            stream = await self._host.open_stream(self._peer, *self._protocols)
            try:
                self.obstacle = await self._talk(stream)
            finally:
                await stream.reset()
        except* BROKEN as errors:
            failed, error = True, errors.exceptions[0]
            _log_end(self._peer, self._protocols[0], error)
            if isinstance(error, NetError) and declined(error):
                self.obstacle = Obstacle.UNSUPPORTED
        return failed


class InboundStreams:
    """The streams that peers have opened for one purpose, one for each peer; on the loop."""

    def __init__(self) -> None:
        self._scopes: dict[PeerId, trio.CancelScope] = {}

    @contextmanager
    def serving(self, stream: RelayStream) -> Iterator[trio.CancelScope]:
        """End the peer's earlier stream; the block ends with the next, or with one of `BROKEN`."""
        peer = stream.peer
        self.end(peer)
        scope = self._scopes[peer] = trio.CancelScope()
        try:
            with scope:
                yield scope
        except* BROKEN as errors:
            _log_end(peer, stream.protocol, errors.exceptions[0])
        finally:
            if self._scopes.get(peer) is scope:
                del self._scopes[peer]

    def end(self, peer: PeerId) -> None:
        """End a peer's stream, if it has one."""
        if peer in self._scopes:
            self._scopes[peer].cancel()

    def close(self) -> None:
        """End all streams."""
        for scope in self._scopes.values():
            scope.cancel()


async def refuse(stream: RelayStream, frame: bytes) -> None:
    """Send the frame by which a protocol refuses a peer; nothing of that peer is parsed."""
    with trio.move_on_after(_REFUSAL_S):
        try:
            await stream.send_all(encode_frame(frame))
        except trio.BrokenResourceError:
            return
        await trio.sleep_forever()  # a reset could overtake the frame


def _log_end(peer: PeerId, protocol: str, error: BaseException) -> None:
    _LOG.debug("a stream of %s with %s has ended: %r", protocol, peer_text(peer), error)
