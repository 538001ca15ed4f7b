"""`PeerCalls`: sends one frame about groups at a time to a peer, and waits for its answer.

A group's parked keys go before every frame about it, or a peer could take over with a dead letter's
job finished and its key free. Its retries follow them, since the end of one that has failed frees a
key that only its new letter parks.
"""

from collections.abc import Callable
from itertools import batched
from typing import Final

import trio

from luxrelay.errors import FrameError
from luxrelay.node.core.groups.letters.retries import PeerCopy, Retries
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.peers.link import PeerLink, Replica
from luxrelay.node.core.groups.values import GroupKey
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

CALL_S: Final = 30.0


class UnlistedError(FrameError):
    """The peer does not list this relay."""


async def send_frame(stream: RelayStream, frame: Frame, clock_ms: Callable[[], int]) -> None:
    """Write a frame to a stream."""
    await stream.send_all(encode_frame(exchange.encode(frame, clock_ms())))


async def receive_frame(stream: RelayStream, clock_ms: Callable[[], int]) -> Frame:
    """Read the next frame of a stream."""
    data = await read_frame(stream, exchange.FRAME_BYTES_MAX)
    return exchange.decode(data, clock_ms())


class PeerCalls:
    """Makes the calls about consumer groups to one peer, on one stream and on the loop.

    Args:
        groups: This relay's groups.
        link: The peer.
        stream: A stream that this relay has opened.
        asks: Returns this relay's last request for everything, which each frame repeats.
        clock_ms: The wall clock.

    """

    def __init__(
        self,
        groups: Replica,
        link: PeerLink,
        stream: RelayStream,
        asks: Callable[[], int],
        clock_ms: Callable[[], int],
    ) -> None:
        self._groups = groups
        self._link = link
        self._stream = stream
        self._asks = asks
        self._clock_ms = clock_ms

    async def call(self, frame: Frame) -> Frame:
        """Send a frame, and return the answer; raises `UnlistedError` or one of `BROKEN`."""
        for offer in frame.groups:
            key = offer.record.key
            # Taken first: the parks must be at least as new as the retries that follow them.
            retries = self._new_retries(key)
            await self._send_parks(key)
            if retries is not None:
                await self._send_retries(*retries)
        return await self._exchange(frame)

    async def _send_parks(self, key: GroupKey) -> None:
        if (runner := self._groups.runners.get(key)) is None or not runner.keys.parks.version:
            self._link.parks.pop(key, None)
            return
        parks = runner.keys.parks
        group = runner.offer()
        sent, version = self._link.parks.get(key, (None, 0))
        news = parks.since(version if sent is parks else 0)
        self._link.parks[key] = parks, parks.version  # a round that fails is followed by everything
        for some in batched(news, exchange.PARKS_SENT_MAX, strict=False):
            await self._exchange(Frame([group._replace(parks=some)]))

    def _new_retries(self, key: GroupKey) -> tuple[GroupOffer, Retries, int] | None:
        """Return an offer of the retries that a peer lacks, with their table and its version."""
        if (runner := self._groups.runners.get(key)) is None or not runner.retries.rows.version:
            self._link.retries.pop(key, None)
            self._link.copies.pop(key, None)
            return None
        rows = runner.retries.rows
        sent, version = self._link.retries.get(key, (None, 0))
        news = rows.since(version if sent is rows else 0)
        return (runner.offer()._replace(retries=news), rows, rows.version) if news else None

    async def _send_retries(
        self,
        offer: GroupOffer,
        rows: Retries,
        version: int,
    ) -> None:
        copy = PeerCopy.SAVED
        for some in batched(offer.retries, exchange.PARKS_SENT_MAX, strict=False):
            answer = await self._exchange(Frame([offer._replace(retries=some)]))
            if not answer.groups:
                copy = PeerCopy.IGNORED
            elif not answer.groups[0].retries:
                copy = PeerCopy.NOT_CARRIED
        self._link.retries[offer.record.key] = rows, version
        self._link.copies[offer.record.key] = copy

    async def _exchange(self, frame: Frame) -> Frame:
        with trio.fail_after(CALL_S):
            await send_frame(self._stream, frame._replace(asks=self._asks()), self._clock_ms)
            answer = await receive_frame(self._stream, self._clock_ms)
        if answer.refused:
            raise UnlistedError(
                "the peer does not list this relay", where=peer_text(self._link.peer)
            )
        return answer
