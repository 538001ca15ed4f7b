"""The rows of displaced messages in the default table. Pure.

No query, tree or comparison sees these rows, and a release that does not know one opens the store
all the same.

===================================  ===========================================================
key                                  value
===================================  ===========================================================
``displaced/`` ‖ header digest       `_FIELDS`, the header, the blob or excerpt
``displaced-sidecar/`` ‖ digest      the message's TFHE sidecar
``displaced-lost/`` ‖ lane           `_LOSS`: the messages dropped for lack of room
===================================  ===========================================================
"""

from dataclasses import replace
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.errors import StoreError
from luxrelay.node.store.messages import StoredMessage

MESSAGES: Final = b"displaced/"
SIDECARS: Final = b"displaced-sidecar/"
LOSSES: Final = b"displaced-lost/"

_FIELDS: Final = Struct(">20sQ20s32sQQQIB")
"""Lane, sequence, parent, winner, times of displacement, expiry and arrival, length of the header,
what follows that: nothing (0), `_BLOB` or `_EXCERPT`."""
_BLOB: Final = 1
_EXCERPT: Final = 2
_LOSS: Final = Struct(">20sQQQ")
"""Parent, first and last sequence, expiry."""
_OVERHEAD_BYTES: Final = 1024
"""Charged for each message beside its rows; about what its entry takes in memory."""


class Displacement(NamedTuple):
    """The record of one displaced message; times are Unix milliseconds."""

    digest: bytes
    namespace_id: NamespaceId
    seq: int
    parent: NamespaceId
    winner: ContentId
    displaced_at: int
    expires_at: int
    size_bytes: int
    content_id: ContentId = ContentId(b"")
    sender: bytes = b""
    """The sender's address."""
    timestamp: int = 0
    received_at: int = 0
    payloads: tuple[bytes, ...] = ()
    """The commitments of the blob and the sidecar, as far as they are kept."""
    whole: bool = True
    """Neither is missing."""
    records: int = 1

    @property
    def had_slot(self) -> bool:
        """Whether the message had the slot before it was displaced, and did not lose on arrival."""
        return self.received_at < self.displaced_at

    @property
    def order_key(self) -> bytes:
        """Its place in its topic's history."""
        slot = self.namespace_id + self.seq.to_bytes(8)
        return self.timestamp.to_bytes(8) + slot + self.content_id


class DisplacedRow(NamedTuple):
    """A displaced message with all that is stored of it."""

    message: StoredMessage
    sidecar: bytes | None
    parent: NamespaceId
    winner: ContentId
    displaced_at: int

    def entry(self) -> Displacement:
        """Return what the index keeps of it."""
        message, header = self.message, self.message.header
        payloads = [header.blob_commitment] if message.blob else []
        if self.sidecar and header.tfhe_sidecar is not None:
            payloads.append(header.tfhe_sidecar.commitment)
        # An excerpt is charged no more than its pack.
        content = message.blob or message.excerpt[: header.blob_len]
        stored = (message.header_bytes, content, self.sidecar or b"")
        needed = bool(header.blob_len) + (header.tfhe_sidecar is not None)
        return Displacement(
            digest=header.digest,
            namespace_id=header.namespace_id,
            seq=header.seq,
            parent=self.parent,
            winner=self.winner,
            displaced_at=self.displaced_at,
            expires_at=message.expires_at,
            size_bytes=_FIELDS.size + _OVERHEAD_BYTES + sum(map(len, stored)),
            content_id=header.content_id,
            sender=header.sender_address,
            timestamp=header.timestamp,
            received_at=message.received_at,
            payloads=tuple(payloads),
            whole=len(payloads) + bool(message.excerpt) == needed,
            records=len(pack_indexes(message)) or 1,
        )

    def completed_by(self, other: DisplacedRow) -> DisplacedRow:
        """Return this row with the blob and sidecar that only another copy of it has."""
        ours, theirs = self.message, other.message
        # The content id does not cover the sidecar's reference, so only equal headers share one.
        sidecar = self.sidecar or (
            other.sidecar if ours.header_bytes == theirs.header_bytes else None
        )
        blob = theirs.blob if ours.blob is None else ours.blob
        message = StoredMessage(ours.header_bytes, blob, ours.received_at, ours.expires_at)
        message.sidecar_len = len(sidecar or b"")
        message.excerpt = b"" if blob else ours.excerpt or theirs.excerpt
        return self._replace(message=message, sidecar=sidecar)

    def without_records(self, erasures: Erasures) -> DisplacedRow | None:
        """Return what stays of a message that some erasure orders reach; None if nothing does."""
        message = self.message
        if erasures.covers(message.header, self.parent, message.blob):
            return None
        rest = erasures.rest_of(message.header, self.parent, message.blob, message.excerpt)
        return self._replace(message=replace(message, blob=None, excerpt=rest)) if rest else None

    def encode(self) -> bytes:
        """Return the value of its row; the sidecar has its own."""
        message = self.message
        fields = _FIELDS.pack(
            message.namespace_id, message.seq, self.parent, self.winner, self.displaced_at,
            message.expires_at, message.received_at, len(message.header_bytes),
            _EXCERPT if message.excerpt else message.blob is not None,
        )  # fmt: skip
        return fields + message.header_bytes + (message.blob or message.excerpt)

    @classmethod
    def decode(cls, value: bytes, sidecar: bytes | None) -> DisplacedRow:
        """Return the row of a value.

        Raises:
            StoreError: ``store.corrupt``.

        """
        if len(value) < _FIELDS.size:
            raise _cut_off(value)
        parent, winner, displaced_at, expires_at, received_at, header_len, kind = (
            _FIELDS.unpack_from(value)[2:]
        )
        end = _FIELDS.size + header_len
        blob = value[end:] if kind == _BLOB else None
        message = StoredMessage(value[_FIELDS.size : end], blob, received_at, expires_at)
        message.sidecar_len = len(sidecar or b"")
        message.excerpt = value[end:] if kind == _EXCERPT else b""
        return cls(message, sidecar, parent, winner, displaced_at)


def encode_loss(loss: DisplacedLoss) -> bytes:
    """Return the value of a loss's row."""
    return _LOSS.pack(*loss[1:])


def decode_loss(lane: bytes, value: bytes) -> DisplacedLoss:
    """Return the loss of a row; raises as `DisplacedRow.decode` does."""
    if len(value) != _LOSS.size:
        raise _cut_off(value)
    return DisplacedLoss(NamespaceId(lane), *_LOSS.unpack(value))


def _cut_off(value: bytes) -> StoreError:
    what = "a row of the displaced messages is cut off"
    return StoreError(what, where=value[:20].hex(), code="store.corrupt")
