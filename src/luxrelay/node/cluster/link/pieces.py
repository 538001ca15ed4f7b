"""Large payloads, sent in pieces ahead of their commit; no I/O.

Other frames pass between the pieces. The peer then stores each message whole, with one write, and
signs for it in its answer, so a byte costs it as much as that of a small message.

A commit's own frame never has such a payload. So the sender may give up at any piece and send the
frame, and the peer's fetcher continues where the pieces have ended. That is better on a slow link:
the header does not wait, and the fetcher resumes after a break and asks other relays too.
"""

import math
from collections import deque
from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.base.pause import doubled
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.pushes import Payload
from luxrelay.node.net.config import COALESCED_BYTES

LEAST_BYTES: Final = 4 * 1024
MOST_BYTES: Final = COALESCED_BYTES - 64
"""The size limit of a piece, so that it fits one Noise message with its framing."""
PROMPT_S: Final = 0.05
"""Pieces shrink while a write takes longer, because a small commit waits for that write."""
BYTES_PER_S_MIN: Final = 1024 * 1024
BEHIND_S: Final = 0.5
"""The sender gives up when a commit's payloads are this far behind `BYTES_PER_S_MIN`."""
PAUSE_S: Final = 2.0
PAUSE_MAX_S: Final = 300.0
"""Each attempt delays a header, so it then sends no pieces for a time. That doubles with each
slow write of the failed attempts: a peer that has stalled causes one, and a slow link many."""
_PLACE: Final = Struct(">HI")


class PieceSender:
    """Cuts the payloads of one commit at a time; ``now`` is in monotonic seconds."""

    def __init__(self) -> None:
        self.paused_until = -math.inf
        self._size_bytes = LEAST_BYTES
        self._failures = self._slow_writes = 0
        self._left: deque[Payload] = deque()
        self._offset = 0
        self._due = math.inf

    def begin(self, payloads: Sequence[Payload], now: float) -> None:
        """Take the payloads of the next commit."""
        self._left = deque(payloads if now >= self.paused_until else ())
        self._offset, self._slow_writes, self._due = 0, 0, now + BEHIND_S

    def take(self, now: float) -> bytes | None:
        """Return the next frame; None when the commit is to follow."""
        if not self._left:
            return None
        if now > self._due:
            self._left.clear()
            self._failures += max(1, self._slow_writes)
            self.paused_until = now + doubled(PAUSE_S, self._failures, PAUSE_MAX_S)
            return None
        field, data = self._left[0]
        piece = memoryview(data)[self._offset : self._offset + self._size_bytes]
        self._offset += len(piece)
        self._due += len(piece) / BYTES_PER_S_MIN
        if self._offset == len(data):
            self._left.popleft()
            self._offset = 0
            # A short payload may only have filled the buffers of a slow link.
            if not self._left and self._size_bytes == MOST_BYTES:
                self._failures = 0
        return wire.encode(wire.Kind.PIECE, [_PLACE.pack(field, len(data)), piece])

    def written(self, took_s: float) -> None:
        """Double or halve the size of pieces, by how long the last one took to write."""
        self._slow_writes += took_s >= PROMPT_S
        size_bytes = 2 * self._size_bytes if took_s < PROMPT_S else self._size_bytes // 2
        self._size_bytes = max(LEAST_BYTES, min(size_bytes, MOST_BYTES))


class UnfinishedPayload(NamedTuple):
    """What had come of a payload when its sender gave up."""

    header: bytes
    """The header of the message that the payload belongs to; not validated yet."""
    sidecar: bool
    size_bytes: int
    prefix: bytes


class PieceReceiver:
    """Collects the pieces of one stream; its methods raise only `FrameError`."""

    def __init__(self) -> None:
        self._pieces: dict[bytes, list[bytes]] = {}
        self._room_bytes = 2 * wire.FRAME_BYTES_MAX

    def add(self, fields: Sequence[bytes]) -> None:
        """Take a `Kind.PIECE`."""
        if len(fields) != 2 or len(fields[0]) != _PLACE.size:
            raise wire.malformed()
        # A piece counts as `LEAST_BYTES` at least, which bounds their number too.
        self._room_bytes -= max(LEAST_BYTES, len(fields[1]))
        if self._room_bytes < 0:
            raise wire.malformed()
        self._pieces.setdefault(fields[0], []).append(fields[1])

    def completed(self, fields: Sequence[bytes]) -> tuple[list[bytes], list[UnfinishedPayload]]:
        """Return a `Kind.PIECED_COMMIT`'s fields with whole payloads put in, and partial ones."""
        whole, unfinished = list(fields), []
        for place, pieces in self._pieces.items():
            field, size_bytes = _PLACE.unpack(place)
            if not wire.is_payload_field(field) or field >= len(whole) or whole[field]:
                raise wire.malformed()
            if len(data := b"".join(pieces)) == size_bytes:
                whole[field] = data
            else:
                header, sidecar = wire.owner_of(field)
                unfinished.append(UnfinishedPayload(fields[header], sidecar, size_bytes, data))
        self._pieces, self._room_bytes = {}, 2 * wire.FRAME_BYTES_MAX
        return whole, unfinished
