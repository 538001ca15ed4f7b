"""Several entries of ListHeads or ListHeld in one frame, which costs gRPC as much as one entry."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from luxrelay.base.proto import relay_sync_pb2 as pb

_FRAME_BYTES: Final = 32 * 1024
"""A frame takes no further entry from this size on."""


def listing_frames[Entry: (pb.NamespaceHeadResponse, pb.HeldNamespace)](
    entries: Sequence[Entry], *, batched: bool
) -> Iterator[Entry]:
    """Yield the frames of some entries: the entries themselves unless the caller takes batches."""
    if not batched:
        yield from entries
        return
    start = size = 0
    for end, entry in enumerate(entries, 1):
        size += entry.ByteSize()
        if size >= _FRAME_BYTES or end == len(entries):
            yield type(entry)(batch=entries[start:end])
            start, size = end, 0


def listing_entries[Entry: (pb.NamespaceHeadResponse, pb.HeldNamespace)](
    frames: Iterable[Entry],
) -> Iterator[Entry]:
    """Yield the entries of frames of either form."""
    for frame in frames:
        yield from frame.batch or (frame,)
