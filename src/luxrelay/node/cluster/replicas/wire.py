"""The wire format of the storage protocol, by which a relay asks a peer for storage receipts.

The asking relay opens one stream and keeps it. Numbers are big-endian.

    ASK     0 ‖ number u32 ‖ nonce 16 ‖ (parent 20 ‖ content id 32), one or more
    ANSWER  1 ‖ number u32 ‖ signature 64 ‖ one `Holding` for each message of the ASK
    COPY    2 ‖ parent 20 ‖ (headerLen u16 ‖ blobLen u32 ‖ sidecarLen u32 ‖ the bytes), one or more

Answers come in any order. A COPY brings what an answer wanted, and has no answer of its own.
"""

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.storage_receipt import MESSAGES_MAX, NONCE_BYTES, SIGNATURE_BYTES
from luxrelay.errors import FrameError
from luxrelay.node.net.streams import ByteStream, FrameDecoder
from luxrelay.sync.messages import WireMessage

STORAGE: Final = "/lux/relay/storage/1.0.0"
_ASK, _ANSWER, _COPY = range(3)
_ASK_HEAD: Final = Struct(f">BI{NONCE_BYTES}s")
_ASKED: Final = Struct(f">{c.NAMESPACE_BYTES}s{c.HASH_BYTES}s")
_ANSWER_HEAD: Final = Struct(f">BI{SIGNATURE_BYTES}s")
_COPY_HEAD: Final = Struct(f">B{c.NAMESPACE_BYTES}s")
_LENGTHS: Final = Struct(">HII")

ASK_BYTES_MAX: Final = _ASK_HEAD.size + MESSAGES_MAX * _ASKED.size
ANSWER_BYTES_MAX: Final = _ANSWER_HEAD.size + MESSAGES_MAX
COPY_BYTES_MAX: Final = (
    _COPY_HEAD.size + _LENGTHS.size + c.MAX_HEADER_BYTES + c.MAX_WIRE_BLOB_BYTES + c.MAX_BLOB_BYTES
)
"""One message with the largest blob and sidecar."""
_COPY_BYTES: Final = 512 * 1024
"""Size up to which several messages share a COPY."""
_READ_BYTES: Final = 64 * 1024


class Holding(IntEnum):
    """The status of one message in an `Answer`."""

    MISSING = 0
    """The message has not arrived, or the relay is too busy to check."""
    SYNCED = 1
    """It is on the disk with its blob; the signature covers exactly these."""
    WANTED = 2
    """It is missing, and the relay would take a COPY."""


@dataclass(frozen=True, slots=True)
class Ask:
    """A request for a storage receipt."""

    number: int
    nonce: bytes
    parents: Sequence[NamespaceId]
    ids: Sequence[ContentId]

    def encode(self) -> bytes:
        """Return the frame's payload."""
        head = _ASK_HEAD.pack(_ASK, self.number, self.nonce)
        return head + b"".join(map(_ASKED.pack, self.parents, self.ids, strict=False))


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply to an `Ask`: the status of each message, and the storage receipt's signature."""

    number: int
    holdings: bytes
    signature: bytes = bytes(SIGNATURE_BYTES)
    """Zeros if nothing is synced."""

    def positions(self, holding: Holding) -> list[int]:
        """Return the indexes of the messages that have this status."""
        return [at for at, each in enumerate(self.holdings) if each == holding]

    def encode(self) -> bytes:
        """Return the frame's payload."""
        return _ANSWER_HEAD.pack(_ANSWER, self.number, self.signature) + self.holdings


@dataclass(frozen=True, slots=True)
class Copy:
    """Messages of one namespace that gossip has not brought."""

    parent: NamespaceId
    messages: Sequence[WireMessage]

    def encode(self) -> bytes:
        """Return the frame's payload."""
        parts = [_COPY_HEAD.pack(_COPY, self.parent)]
        for each in self.messages:
            fields = each.header, each.blob, each.sidecar
            parts += [_LENGTHS.pack(*map(len, fields)), *fields]
        return b"".join(parts)


def copies(messages: Iterable[tuple[NamespaceId, WireMessage]]) -> Iterator[Copy]:
    """Yield the frames for some messages with their parents, in order."""
    run: list[WireMessage] = []
    last, size = NamespaceId(b""), 0
    for parent, message in messages:
        more = len(message.header) + len(message.blob) + len(message.sidecar)
        if run and (parent != last or size + more > _COPY_BYTES):
            yield Copy(last, run)
            run, size = [], 0
        run.append(message)
        last, size = parent, size + more
    if run:
        yield Copy(last, run)


def decode(data: bytes) -> Ask | Answer | Copy:
    """Decode a frame.

    Raises:
        FrameError: it is malformed; nothing else is raised.

    """
    if data[:1] == bytes([_ASK]) and _ASK_HEAD.size < len(data) <= ASK_BYTES_MAX:
        _, number, nonce = _ASK_HEAD.unpack_from(data)
        if not (len(data) - _ASK_HEAD.size) % _ASKED.size:
            parents, ids = zip(*_ASKED.iter_unpack(data[_ASK_HEAD.size :]), strict=True)
            return Ask(number, nonce, parents, ids)
    elif data[:1] == bytes([_ANSWER]) and _ANSWER_HEAD.size < len(data) <= ANSWER_BYTES_MAX:
        _, number, signature = _ANSWER_HEAD.unpack_from(data)
        if max(holdings := data[_ANSWER_HEAD.size :]) <= Holding.WANTED:
            return Answer(number, holdings, signature)
    elif data[:1] == bytes([_COPY]) and _COPY_HEAD.size < len(data) <= COPY_BYTES_MAX:
        return Copy(_COPY_HEAD.unpack_from(data)[1], _copied(data))
    raise FrameError("A frame of the storage protocol is malformed")


def _copied(data: bytes) -> list[WireMessage]:
    messages: list[WireMessage] = []
    position = _COPY_HEAD.size
    while len(data) - position >= _LENGTHS.size and len(messages) < MESSAGES_MAX:
        lengths, fields = _LENGTHS.unpack_from(data, position), []
        position += _LENGTHS.size
        for length in lengths:
            fields.append(data[position : position + length])
            position += length
        messages.append(WireMessage(header=fields[0], blob=fields[1], sidecar=fields[2]))
    if position != len(data):
        raise FrameError(f"A copy is cut off, or has more than {MESSAGES_MAX} messages")
    return messages


class FrameSource:
    """Iterates over the frames of a stream until it ends; a malformed one raises `FrameError`."""

    def __init__(self, stream: ByteStream, frame_max: int) -> None:
        self._stream = stream
        self._decoder = FrameDecoder(frame_max)

    def __aiter__(self) -> AsyncIterator[Ask | Answer | Copy]:
        return self

    async def __anext__(self) -> Ask | Answer | Copy:
        while not (frames := self._decoder.take(1)):
            data = await self._stream.receive_some(_READ_BYTES)
            if not data:
                raise StopAsyncIteration
            self._decoder.feed(data)
        return decode(frames[0])
