"""Forwards a blob while it is still arriving.

A commitment covers the whole blob, so without this each hop would wait for all of it.

The last byte is withheld until the blob is stored and the bytes sent are known to match it. A
complete response therefore vouches for the blob, and one that ends early does not.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.net.blobs.wire import BlobRequest, CommitmentKind

CHECK_S: Final = 2.0
"""Seconds to wait for a complete blob to be verified and stored; then it counts as wrong."""


class ArrivingBlob:
    """The unverified part of a blob that one response has delivered; used only on the loop."""

    def __init__(self, source: PeerId, request: BlobRequest) -> None:
        self.source = source
        self.start = request.offset
        self.length = request.length
        self.kind = request.kind
        self.data = bytearray()
        self.over = False
        """The answer has ended, whole or not."""
        self.stored = trio.Event()
        """Set when the blob is in the store, by this answer or another way."""
        self._changed = trio.Event()

    def serves(self, asker: PeerId, request: BlobRequest) -> bool:
        """Whether it can serve a peer's request."""
        if self.kind is CommitmentKind.KZG and request.kind is not CommitmentKind.KZG:
            return False  # the peer would check it by SHA3, and blame us
        sized = request.kind is not CommitmentKind.SIDECAR and request.length == self.length
        return sized and request.offset >= self.start and asker != self.source

    def add(self, data: bytes) -> None:
        """Append bytes; empty ``data`` marks the end."""
        self.data += data
        self.over = self.over or not data
        self._changed.set()
        self._changed = trio.Event()

    async def read(self, begin: int, end: int) -> bytes:
        """Wait for bytes of a range and return them; empty if no more will arrive."""
        while not (found := self.part(begin, end)) and not self.over:
            await self._changed.wait()
        return found

    def part(self, begin: int, end: int) -> bytes:
        """Return the bytes of a range that have arrived so far."""
        return bytes(self.data[begin - self.start : end - self.start])


class CutThrough:
    """Yields a response's pieces from an arriving blob, and the last byte from the store."""

    def __init__(
        self,
        arrival: ArrivingBlob,
        request: BlobRequest,
        look: Callable[[], Awaitable[bytes | None]],
    ) -> None:
        self._arrival = arrival
        self._request = request
        self._read_stored = look
        self._blob = b""

    async def __call__(self, offset: int, size: int) -> bytes:
        """Return a part of the blob, once it has arrived."""
        arrival, first = self._arrival, self._request.offset
        if not self._blob:
            last = first + self._request.asked - 1
            if piece := await arrival.read(offset, min(offset + size, last)):
                return piece
            if arrival.start + len(arrival.data) == arrival.length:
                with trio.move_on_after(CHECK_S):
                    await arrival.stored.wait()
            blob = await self._read_stored()
            if blob is None or blob[first:offset] != arrival.part(first, offset):
                return b""
            self._blob = blob
        return self._blob[offset : offset + size]
