"""The frames of the topic stream; no I/O.

A frame is a `Kind` in one byte, then any number of fields, each with its length as a big-endian
u32. The receiver opens the stream and subscribes. From then on the sender sends one frame at a
time, and the receiver answers each.

Source: docs/reference/wire-formats.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus._patterns import NAME_BYTES_MAX
from luxrelay.errors import FrameError
from luxrelay.sync import WireMessage

TOPICS: Final = "/lux/relay/topics/1.0.0"
FRAME_BYTES_MAX: Final = c.MAX_WIRE_BLOB_BYTES + c.MAX_BLOB_BYTES + c.MAX_HEADER_BYTES + 4096
"""One message with the largest blob and sidecar."""
ANSWER_BYTES_MAX: Final = 256 * (NAME_BYTES_MAX + 4) + 1
"""The largest frame of a receiver, which is its subscription."""
FIELDS_MAX: Final = 4096
ENTRIES_MAX: Final = FIELDS_MAX
"""Messages that one frame compares or offers."""
MESSAGES_MAX: Final = FIELDS_MAX // 4
BATCH_BYTES: Final = 512 * 1024
"""Size up to which messages or names share a frame."""
NAMES_MAX: Final = BATCH_BYTES // NAME_BYTES_MAX

_LENGTH: Final = Struct(">I")
_ENTRY: Final = Struct(f">{c.NAMESPACE_BYTES}sQ{c.NAMESPACE_BYTES}sQ{c.HASH_BYTES}s")


class Kind(IntEnum):
    """The type of a frame; the fields of its answer follow the arrow."""

    SUBSCRIBE = 0
    """The receiver's patterns, possibly none."""
    ANSWER = 1
    REFUSED = 2
    """The sender does not list the receiver as a peer, and ends the stream."""
    NAMES = 3
    """Names of topics."""
    POLICY = 4
    """A name, then the signed policy documents that the sender's operator gave for it."""
    LIVE = 5
    """Name, header, blob and sidecar of each message → a timestamp, if it must be sent again."""
    HISTORY = 6
    """The same, for messages that a comparison has found."""
    COMPARE = 7
    """The key after which a range begins, its last key, its `digest` → one byte, 1 if equal."""
    OFFER = 8
    """An `Entry` for each message → a byte for each, 1 if it is wanted."""
    COMPARED = 9
    """The receiver has been offered all that the sender had when a comparison began."""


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


def encode(kind: Kind, fields: Iterable[bytes] = ()) -> bytes:
    """Return the bytes of a frame."""
    parts = [part for each in fields for part in (_LENGTH.pack(len(each)), each)]
    return b"".join([bytes([kind]), *parts])


def decode(data: bytes) -> tuple[Kind, list[bytes]]:
    """Parse a frame; raises only `FrameError`."""
    fields: list[bytes] = []
    at = 1
    while len(data) - at >= _LENGTH.size and len(fields) < FIELDS_MAX:
        start = at + _LENGTH.size
        at = start + _LENGTH.unpack_from(data, at)[0]
        fields.append(data[start:at])
    if at != len(data) or data[0] >= len(Kind):
        raise malformed()
    return Kind(data[0]), fields


def text_of(field: bytes) -> str:
    """Return a name or pattern; raises only `FrameError`."""
    try:
        if 0 < len(field) <= NAME_BYTES_MAX:
            return field.decode()
    except UnicodeDecodeError:
        pass
    raise malformed()


def batches(messages: Iterable[tuple[str, WireMessage]]) -> Iterator[list[bytes]]:
    """Yield the fields of the frames for some messages with their topics, in order."""
    fields: list[bytes] = []
    size = 0
    for name, message in messages:
        more = [name.encode(), message.header, message.blob, message.sidecar]
        more_bytes = sum(map(len, more))
        if fields and (size + more_bytes > BATCH_BYTES or len(fields) == FIELDS_MAX):
            yield fields
            fields, size = [], 0
        fields += more
        size += more_bytes
    if fields:
        yield fields


def messages_of(fields: Sequence[bytes]) -> list[tuple[str, WireMessage]]:
    """Undo `batches` for one frame; raises only `FrameError`."""
    if len(fields) % 4:
        raise malformed()
    return [
        (text_of(name), WireMessage(header=header, blob=blob, sidecar=sidecar))
        for name, header, blob, sidecar in zip(*[iter(fields)] * 4, strict=True)
    ]


def malformed() -> FrameError:
    """Return the error for a frame that breaks the protocol."""
    return FrameError("the frame is malformed or over a limit", where="topic stream")
