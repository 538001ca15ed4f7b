"""Reads the response to a blob request, piece by piece."""

from luxrelay.base.observers import Observers
from luxrelay.errors import FrameError
from luxrelay.node.net.blobs.wire import BLOB_CUT_THROUGH, TOTAL, BlobRequest, BlobStatus
from luxrelay.node.net.config import COALESCED_BYTES
from luxrelay.node.net.stats import BlobCounters
from luxrelay.node.net.streams import FrameCutError, RelayStream
from luxrelay.sync.rpc.uplink import LATER_MAX_S


class BlobAnswerStream:
    """A response that is being received; made by `BlobExchange.open`, ended by `close`.

    Args:
        stream: The stream that carries it.
        status: The status that the peer sent.
        total: Bytes of the whole blob, after FOUND; milliseconds, after LATER.
        count: Bytes that were asked for.
        first: Blob bytes that arrived together with the response's head.

    """

    def __init__(
        self,
        stream: RelayStream,
        status: BlobStatus,
        total: int = 0,
        *,
        count: int = 0,
        first: bytes = b"",
        counters: BlobCounters,
    ) -> None:
        self.status = status
        self.total = total
        self._stream = stream
        self._left = count
        self._first = first
        self._counters = counters
        self.chunks: Observers[bytes] = Observers()
        """Notified of the bytes that are read, and of empty ones at `close`."""

    async def read(self) -> bytes:
        """Return the next bytes, at least one; empty at the end of the requested range.

        Raises:
            FrameError: the answer ended before.

        """
        if self._left:
            data, self._first = self._first, b""
            if not data:
                data = await self._stream.receive_some(COALESCED_BYTES)
                if not data:
                    self._counters.failed += 1
                    raise FrameError("The answer ended before the blob")
            self._counters.fetched_bytes += len(data)
            data = data[: self._left]
            self._left -= len(data)
            self._counters.fetched += not self._left
            self.chunks.notify(data)
            if not self._left:
                # The caller's next request would find this one still in its slot at the peer.
                await self._stream.reset()
            return data
        return b""

    async def close(self) -> None:
        """Nothing more of it is wanted."""
        self.chunks.notify(b"")
        await self._stream.reset()


async def open_response(
    stream: RelayStream, request: BlobRequest, *, counters: BlobCounters
) -> BlobAnswerStream:
    """The answer whose status and length have come.

    Raises:
        FrameCutError: the stream ended before them.
        FrameError: they break the protocol.

    """
    held, start, status, total = await _head(stream)
    arriving = status == BlobStatus.ARRIVING and stream.protocol == BLOB_CUT_THROUGH
    if (arriving or status == BlobStatus.FOUND) and request.fits(total):
        return BlobAnswerStream(
            stream,
            BlobStatus(status),
            total,
            count=min(request.asked, total - request.offset),
            first=bytes(held[start:]),
            counters=counters,
        )
    if status == BlobStatus.LATER and 0 < total <= 1000 * LATER_MAX_S:
        return BlobAnswerStream(stream, BlobStatus.LATER, total, counters=counters)
    if status in {BlobStatus.MISSING, BlobStatus.BUSY} and not total and len(held) == start:
        return BlobAnswerStream(stream, BlobStatus(status), counters=counters)
    raise FrameError("The answer is none")


async def _head(stream: RelayStream) -> tuple[bytearray, int, int, int]:
    """Read a response's head; return the buffer, the blob's offset in it, status and length.

    Raises:
        FrameCutError: the stream ended before.

    """
    held = bytearray()

    async def more(size: int) -> None:
        while len(held) < size:
            data = await stream.receive_some(COALESCED_BYTES)
            if not data:
                raise FrameCutError("The stream ended before its answer")
            held.extend(data)

    await more(1)
    if held[0] not in {BlobStatus.FOUND, BlobStatus.LATER, BlobStatus.ARRIVING}:
        return held, 1, held[0], 0
    start = 1 + TOTAL.size
    await more(start)
    return held, start, held[0], TOTAL.unpack(held[1:start])[0]
