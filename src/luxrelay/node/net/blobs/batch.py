"""Requests for many blobs at once: the wire format, and the asking side.

    request  = one frame: (commitment 32 ‖ length u32) for each blob
    response = status u8; after FOUND a byte for each blob (1: it follows), then those blobs

A batch has whole blobs with SHA3 commitments only. Ranges, KZG proofs, sidecars and cut-through are
left to the requests of `wire.py`. The requester ends the stream.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

import trio

from luxrelay.bus import constants as c
from luxrelay.errors import FrameError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.blobs.wire import BLOB_BATCHES, BlobRequest, BlobStatus
from luxrelay.node.net.config import COALESCED_BYTES
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import BlobCounters
from luxrelay.node.net.streams import RelayStream, encode_frame

BATCH_BLOBS_MAX: Final = 128
BATCH_BYTES_MAX: Final = c.MAX_BLOB_BYTES
"""With this limit a batch takes no more memory, and no more of a rate's burst, than one blob
may."""
_ENTRY: Final = Struct(f">{c.HASH_BYTES}sI")
BATCH_REQUEST_BYTES_MAX: Final = BATCH_BLOBS_MAX * _ENTRY.size


class BatchAnswer(NamedTuple):
    """What a request for a batch has brought."""

    status: BlobStatus
    """FOUND if the response was complete, even without a blob; else BUSY or FAILED."""
    blobs: dict[bytes, bytes]
    """The blobs that arrived whole, by commitment; they are not verified yet."""


def encode_batch(requests: Sequence[BlobRequest]) -> bytes:
    """Return the request for some blobs."""
    return b"".join(_ENTRY.pack(each.commitment, each.length) for each in requests)


def decode_batch(data: bytes) -> list[BlobRequest]:
    """Return the blobs that a request names.

    Raises:
        FrameError: it is malformed, or asks for too much.

    """
    if len(data) % _ENTRY.size:
        raise FrameError(f"A request for a batch of blobs has no {len(data)} bytes")
    requests = [BlobRequest(commitment=x, length=size) for x, size in _ENTRY.iter_unpack(data)]
    sizes = [each.length for each in requests]
    if not all(sizes) or sum(sizes) > BATCH_BYTES_MAX:
        raise FrameError(f"A batch has blobs of 1 to {BATCH_BYTES_MAX} bytes in all")
    return requests


async def ask_batch(
    host: RelayHost,
    peer: PeerId,
    requests: Sequence[BlobRequest],
    *,
    timeout_s: float,
    counters: BlobCounters,
) -> BatchAnswer:
    """Ask a connected peer for some blobs; the whole response must come in ``timeout_s``."""
    status, blobs = BlobStatus.FAILED, dict[bytes, bytes]()
    counters.asked += 1
    with trio.move_on_after(timeout_s):
        try:
            first = encode_frame(encode_batch(requests))
            stream = await host.open_stream(peer, BLOB_BATCHES, first=first)
            try:
                status = await _read_response(stream, requests, blobs)
            finally:
                await stream.reset()
        except NetError, FrameError:
            pass  # the blobs that have arrived are still of use
    counters.failed += not blobs
    counters.fetched += len(blobs)
    counters.fetched_bytes += sum(map(len, blobs.values()))
    return BatchAnswer(status, blobs)


async def _read_response(
    stream: RelayStream, requests: Sequence[BlobRequest], blobs: dict[bytes, bytes]
) -> BlobStatus:
    buffer = bytearray()

    async def take(size: int) -> bytes:
        while len(buffer) < size:
            if not (data := await stream.receive_some(COALESCED_BYTES)):
                raise FrameError("The response ended before its last blob")
            buffer.extend(data)
        taken = bytes(buffer[:size])
        del buffer[:size]
        return taken

    if (status := (await take(1))[0]) != BlobStatus.FOUND:
        return BlobStatus.BUSY if status == BlobStatus.BUSY else BlobStatus.FAILED
    for request, follows in zip(requests, await take(len(requests)), strict=True):
        if follows:
            blobs[request.commitment] = await take(request.length)
    return BlobStatus.FOUND
