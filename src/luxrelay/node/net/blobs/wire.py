"""The wire format of the blob protocol.

A request (`BlobRequest`) is one frame on a stream of its own: version, kind of commitment,
commitment, the length that the header states, an offset and a count.

The response is a status byte; after FOUND come the length of the whole blob and the raw bytes, so
that the reader sees progress. LATER gives the milliseconds until the next attempt. On
`BLOB_CUT_THROUGH`, ARRIVING replaces FOUND for a blob that the sender is still receiving. A request
of kind HERE announces a blob and has no response. The requester ends the stream.

Source: LP-6420 §4.2, LP-6421 §5.2.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.errors import FrameError

BLOB_RANGES: Final = "/lux/relay/blob/1.1.0"
"""The protocol of a stream with a question for a range and its answer as it comes."""
BLOB_CUT_THROUGH: Final = "/lux/relay/blob/1.2.0"
"""The protocol of `BLOB_RANGES`, where the answer may be of a blob that is still arriving at the
answerer."""
BLOB_BATCHES: Final = "/lux/relay/blobs/1.0.0"
"""The protocol of a stream with one question for many blobs (`batch.py`)."""
CONFIRMATIONS: Final = "/lux/relay/stored/1.0.0"
"""The protocol of a stream that asks which messages are stored with their blobs."""
VERSION: Final = 2
"""The first byte of a request."""
RANGE: Final = Struct(f">BB{c.HASH_BYTES}sIII")
TOTAL: Final = Struct(">I")


class CommitmentKind(IntEnum):
    """The kind of commitment by which a request names its blob (LP-6411 §2.5)."""

    SHA3 = 0
    """Its SHA3-256."""
    KZG = 1
    """The hash of its polynomials' commitments (H2)."""
    SIDECAR = 2
    """The SHA3-256 of a TFHE sidecar, whose length is not in the header (LP-6411 §2.10)."""
    HERE = 3
    """A notification, not a request: the sender now has the blob that we asked it for."""


class BlobStatus(IntEnum):
    """The result of a blob request; FAILED and BROKEN are local, the others are on the wire."""

    FOUND = 0
    """The blob follows."""
    MISSING = 1
    """The peer does not hold it."""
    BUSY = 2
    """The peer has enough to do for us; it may hold the blob."""
    FAILED = 3
    """No answer in time, no such protocol, or the connection is gone."""
    BROKEN = 4
    """The answer breaks the protocol, or is longer than it may be."""
    LATER = 5
    """The peer is sending it to another; ask again later, or ask that one."""
    ARRIVING = 6
    """The peer is fetching it and sends it on; only a whole answer was checked there."""

    @property
    def brings(self) -> bool:
        """Whether bytes of the blob follow."""
        return self in {BlobStatus.FOUND, BlobStatus.ARRIVING}


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobRequest:
    """A question: u8 version ‖ u8 kind ‖ commitment ‖ u32 length ‖ u32 offset ‖ u32 count."""

    commitment: bytes
    """32 bytes."""
    length: int
    """Bytes that the blob has, 1 to 2 MiB and any KZG proofs; the most that a sidecar may have."""
    kind: CommitmentKind = CommitmentKind.SHA3
    """What the commitment is."""
    offset: int = 0
    """The first byte that is asked for."""
    count: int = 0
    """Bytes that are asked for, fewer when the blob ends before; 0 for all from ``offset`` on."""

    @property
    def asked(self) -> int:
        """The most bytes that an answer may bring."""
        left = self.length - self.offset
        return min(self.count, left) if self.count else left

    def fits(self, length: int) -> bool:
        """Return True when a blob of ``length`` bytes may be the answer."""
        if self.kind is CommitmentKind.SIDECAR:
            return self.offset < length <= self.length
        return length == self.length

    def encode(self) -> bytes:
        """Return the request's frame without its length."""
        return RANGE.pack(VERSION, self.kind, self.commitment, self.length, self.offset, self.count)

    @classmethod
    def here(cls, commitment: bytes) -> BlobRequest:
        """Return the notification that we now have a blob for which the peer asked."""
        return cls(commitment=commitment, length=1, kind=CommitmentKind.HERE)

    @classmethod
    def decode(cls, data: bytes) -> BlobRequest:
        """Undo `encode`.

        Raises:
            FrameError: The bytes are no question.

        """
        if len(data) != RANGE.size:
            raise FrameError(f"A blob request has no {len(data)} bytes")
        version, kind, commitment, length, offset, count = RANGE.unpack(data)
        if version != VERSION:
            raise FrameError(f"A blob request of version {version}, not {VERSION}")
        if kind not in CommitmentKind._value2member_map_:
            raise FrameError(f"A blob request for commitments of kind {kind}")
        most = c.MAX_WIRE_BLOB_BYTES if kind == CommitmentKind.KZG else c.MAX_BLOB_BYTES
        if not 0 < length <= most:
            raise FrameError(f"A blob request for {length} bytes, not 1 to {most}")
        if offset >= length or count > length - offset:
            raise FrameError(f"A blob request for {count} bytes at {offset} of {length}")
        return cls(
            commitment=commitment, length=length, kind=CommitmentKind(kind), offset=offset,
            count=count,
        )  # fmt: skip
