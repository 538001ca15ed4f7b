"""The frames of the link; no I/O.

A frame is a `Kind` in one byte, then any number of fields, each with its length as a big-endian
u32. The receiver opens the stream and subscribes. The sender then has two sequences of frames, each
answered in its order: commits, many of which may be under way, and all others, two at a time.

Source: docs/development/link.md.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from hashlib import sha256
from struct import Struct, error
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.proofs.storage_receipt import NONCE_BYTES, SIGNATURE_BYTES
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX
from luxrelay.errors import FrameError
from luxrelay.node.core.commit.receipt_requests import SEED_BYTES, Signed, ToSign
from luxrelay.sync.messages import WireMessage

LINK: Final = "/lux/relay/topics/1.1.0"
FRAME_BYTES_MAX: Final = c.MAX_WIRE_BLOB_BYTES + c.MAX_BLOB_BYTES + c.MAX_HEADER_BYTES + 4096
"""One message with the largest blob and sidecar."""
ENTRIES_MAX: Final = 4096
"""Messages that one frame compares or offers."""
MESSAGES_MAX: Final = ENTRIES_MAX // 4
FIELDS_MAX: Final = ENTRIES_MAX + 1
BATCH_BYTES: Final = 512 * 1024
"""Size up to which stored messages or names share a frame."""
NAMES_MAX: Final = BATCH_BYTES // NAME_BYTES_MAX
INLINE_BYTES_MAX: Final = 64 * 1024
"""A larger payload would delay other frames. It goes in pieces, or the peer fetches it."""

_LENGTH: Final = Struct(">I")
_ENTRY: Final = Struct(f">{c.NAMESPACE_BYTES}sQ{c.NAMESPACE_BYTES}sQ{c.HASH_BYTES}s")
ENTRY_BYTES: Final = _LENGTH.size + _ENTRY.size
_LOSS: Final = Struct(f">{c.NAMESPACE_BYTES}s{c.NAMESPACE_BYTES}sQQQ")
_RECEIPT_REQUEST: Final = Struct(f">?{NONCE_BYTES}sH")
_UNNAMED: Final = b"\xff"
"""Stands before a topic's id in place of its name; no UTF-8 has this byte."""


class Kind(IntEnum):
    """The type of a frame; the fields of its answer follow the arrow."""

    SUBSCRIBE = 0
    """The receiver's cursor and `Selection`, again when that changes."""
    ANSWER = 1
    REFUSED = 2
    """The sender does not list the receiver as a peer, and ends the stream."""
    NAMES = 3
    """Names of topics."""
    POLICY = 4
    """A name, then the signed policy documents that the sender's operator gave for it."""
    LIVE = 5
    """Topic, header, blob and sidecar of each message → a `Disposition` for each, or none if all
    are settled. A partly erased pack has no blob, and its excerpt in the sidecar's field."""
    HISTORY = 6
    """Carries messages that a comparison has found, in the form of `LIVE`."""
    COMPARE = 7
    """The key after which a range begins, its last key, its `digest` → one byte, 1 if equal,
    then the receiver's number of messages there, as u32."""
    OFFER = 8
    """An `Entry` for each message → a byte for each, 1 if it is wanted."""
    COMPARED = 9
    """The receiver has been offered all that the sender had when a comparison began."""
    CURSOR = 10
    """What the receiver presents to resume after a break → a byte for each kind after `LOSSES`
    that it takes."""
    COMMIT = 11
    """The receipt requests, then messages as in `LIVE`; it is answered by `STORED`."""
    STORED = 12
    """The dispositions as for `LIVE`, a byte for each request (1 if held), the signatures."""
    PEERS = 13
    """The receiver lists the ids of the peers whose commits it gets; there is no answer."""
    LOSSES = 14
    """Ranges in which the sender has dropped displaced messages."""
    ROUTES = 15
    """Lanes, each followed by the route by which the sender has it. They apply to what the receiver
    has stored, and to the messages that follow outside commits. A peer of the cluster also gets
    a lane's further routes, each after a space."""
    PROMPT_OFFER = 16
    """An `OFFER` of messages that the sender has only just stored, so the receiver has not missed
    them. Their dates cannot show that: anybody may bring the sender old messages."""
    MARK = 17
    """A `Mark` → the receiver's `MarkPosition`; see `core/resolved/codec.py`. The first one
    follows `CURSOR` and has no field."""
    PIECE = 18
    """The number of a field of the next `PIECED_COMMIT` as u16 and its length as u32, then the next
    bytes of that field; without an answer."""
    PIECED_COMMIT = 19
    """A `COMMIT` whose empty payloads are those that have come whole in pieces."""
    DEFLATED_MARK = 20
    """A `MARK` with a field, which like its answer continues the link's DEFLATE stream."""
    NEW_PACKS = 21
    """No frame: in the answer to `CURSOR`, that the receiver takes packs of the newest format."""


MARKS: Final = frozenset({Kind.MARK, Kind.DEFLATED_MARK})


class Disposition(IntEnum):
    """What the sender has to do about a message that it has sent."""

    SETTLED = 0
    AGAIN = 1
    """It is refused for the moment."""
    WHOLE = 2
    """The fetcher has no room for its payload, which must come in a frame."""
    DECLINED = 3
    """It is refused for good, so it is a possible loss. An offer can get this answer too."""


class Entry(NamedTuple):
    """A stored message. Without its parent, the encoding is its key in the order of time."""

    parent: NamespaceId
    timestamp: int
    lane: NamespaceId
    seq: int
    content_id: ContentId

    @classmethod
    def of(cls, parent: NamespaceId, header: MsgHeader) -> Entry:
        """Return the entry of a header."""
        return cls(parent, header.timestamp, header.namespace_id, header.seq, header.content_id)

    @classmethod
    def decode(cls, data: bytes) -> Entry:
        """Parse a field; raises only `FrameError`."""
        if len(data) != _ENTRY.size:
            raise malformed()
        return cls(*_ENTRY.unpack(data))

    def encode(self) -> bytes:
        """Return the field."""
        return _ENTRY.pack(*self)


def digest(keys: Iterable[bytes]) -> bytes:
    """Return what two relays compare of the keys in a range, which are in order."""
    return sha256(b"".join(keys)).digest()


def encode(kind: Kind, fields: Iterable[bytes | memoryview] = (), more: bytes = b"") -> bytes:
    """Return the bytes of a frame; ``more`` are further fields, `packed`."""
    parts = [part for each in fields for part in (_LENGTH.pack(len(each)), each)]
    return b"".join([bytes([kind]), *parts, more])


def packed(fields: Iterable[bytes]) -> bytes:
    """Return fields as a frame has them."""
    return b"".join([part for each in fields for part in (_LENGTH.pack(len(each)), each)])


def decode(data: bytes) -> tuple[Kind, list[bytes]]:
    """Parse a frame; raises only `FrameError`."""
    fields: list[bytes] = []
    at, last = 1, len(data) - _LENGTH.size
    for _ in range(FIELDS_MAX):
        if at > last:
            break
        start = at + _LENGTH.size
        at = start + _LENGTH.unpack_from(data, at)[0]
        fields.append(data[start:at])
    if at != len(data) or data[0] >= len(Kind):
        raise malformed()
    return Kind(data[0]), fields


def split(field: bytes, size: int) -> list[bytes]:
    """Return the parts of a field, which all have one size; raises only `FrameError`."""
    if len(field) % size:
        raise malformed()
    return [field[at : at + size] for at in range(0, len(field), size)]


def text_of(field: bytes) -> str:
    """Return a name or pattern; raises only `FrameError`."""
    try:
        if 0 < len(field) <= NAME_BYTES_MAX:
            return field.decode()
    except UnicodeDecodeError:
        pass
    raise malformed()


def topic_field(topic: NamespaceId, name: str) -> bytes:
    """Return the first field of a message: the name of its topic if that is known, or its id."""
    return name.encode() or _UNNAMED + topic


def topic_of(field: bytes) -> str | NamespaceId:
    """Undo `topic_field`; raises only `FrameError`."""
    if len(field) == 1 + c.NAMESPACE_BYTES and field.startswith(_UNNAMED):
        return NamespaceId(field[1:])
    return text_of(field)


def payload_field(message: int, *, sidecar: bool) -> int:
    """Return which field of a commit has the blob or the sidecar of its message of that number."""
    return 4 * message + 3 + sidecar


def is_payload_field(field: int) -> bool:
    """Return whether `payload_field` can return a number."""
    return field >= 3 and (field - 3) % 4 < 2


def owner_of(field: int) -> tuple[int, bool]:
    """Return the field with the header of a `payload_field`, and whether that is the sidecar."""
    sidecar = (field - 3) % 4
    return field - 1 - sidecar, bool(sidecar)


def packed_message(topic: bytes, header: bytes, blob: bytes, sidecar: bytes) -> bytes:
    """Return the four fields of a message, `packed`."""
    size = _LENGTH.pack
    first = size(len(topic)), topic, size(len(header)), header
    return b"".join((*first, size(len(blob)), blob, size(len(sidecar)), sidecar))


def messages_of(fields: Sequence[bytes]) -> list[tuple[bytes, WireMessage]]:
    """Return the messages of a frame, each with its `topic_field`; raises only `FrameError`."""
    if len(fields) % 4:
        raise malformed()
    return [
        (topic, _message(header, blob, sidecar))
        for topic, header, blob, sidecar in zip(*[iter(fields)] * 4, strict=True)
    ]


def _message(header: bytes, blob: bytes, last: bytes) -> WireMessage:
    if last and not (blob or int.from_bytes(header[c.OFFSET_FLAGS :][:1]) & c.FLAG_TFHE_SIDECAR):
        return WireMessage(header, blob, excerpt=last)
    return WireMessage(header, blob, sidecar=last)


def receipt_requests_field(
    seed: bytes, receipt_requests: Iterable[tuple[ToSign, Sequence[int]]]
) -> bytes:
    """Return the field of receipt requests, each with the places of its messages in the frame."""
    parts = [
        _RECEIPT_REQUEST.pack(receipt_request.shared, receipt_request.nonce, len(rows))
        + Struct(f">{len(rows)}H").pack(*rows)
        for receipt_request, rows in receipt_requests
    ]
    return b"".join([seed, *parts])


def receipt_requests_of(
    field: bytes, ids: Sequence[ContentId | None]
) -> tuple[bytes, list[ToSign]]:
    """Undo `receipt_requests_field`, given the frame's content ids; raises only `FrameError`.

    A receipt request of a message whose id is None gets no ids, and so no signature.
    """
    receipt_requests: list[ToSign] = []
    at = SEED_BYTES
    try:
        while at < len(field) and len(receipt_requests) < MESSAGES_MAX:
            shared, nonce, count = _RECEIPT_REQUEST.unpack_from(field, at)
            rows = Struct(f">{count}H").unpack_from(field, at + _RECEIPT_REQUEST.size)
            at += _RECEIPT_REQUEST.size + 2 * count
            known = [each for row in rows if (each := ids[row]) is not None]
            receipt_requests.append(ToSign(nonce, known if len(known) == count else (), shared))
    except error, IndexError:
        raise malformed() from None
    if at != len(field):
        raise malformed()
    return field[:SEED_BYTES], receipt_requests


def stored_of(fields: Sequence[bytes]) -> tuple[bytes, Signed]:
    """Return the fates and the signatures of a `Kind.STORED`; raises only `FrameError`."""
    if len(fields) != 3:
        raise malformed()
    return fields[0], Signed(fields[1], split(fields[2], SIGNATURE_BYTES))


def loss_field(loss: DisplacedLoss) -> bytes:
    """Return the field of a loss."""
    return _LOSS.pack(*loss)


def loss_of(field: bytes) -> DisplacedLoss:
    """Undo `loss_field`; raises only `FrameError`."""
    loss = DisplacedLoss(*_LOSS.unpack(field)) if len(field) == _LOSS.size else None
    if loss is None or not 0 < loss.first <= loss.last:
        raise malformed()
    return loss


def malformed() -> FrameError:
    """Return the error for a frame that breaks the protocol."""
    return FrameError("the frame is malformed or over a limit", where="link")
