"""`HeaderBatch`: many headers of one namespace in one envelope, with one relay signature.

    payload = count u16 ‖ namespace 20 ‖ source 38 ‖ timestamp u64 ‖ count × entry
    entry   = headerLen u16 ‖ blobLen u16 ‖ header ‖ blob

The envelope's own signature, by ``source``, covers all of it. The decoder checks the framing only:
what an entry holds is judged entry by entry, so that a bad one does not cost the others.

Source: decision G43; docs/development/peer-formats.md.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.bus.constants import FIXED_BYTES
from luxrelay.errors import EnvelopeError
from luxrelay.gossip.envelope import VERSION, MessageType, RelayMessage
from luxrelay.gossip.peer_ids import PeerId, peer_id_of

Entry = tuple[bytes, bytes]
"""An encoded header and its blob; the blob is empty where none travels with it."""

ENTRIES_MAX: Final = 256
"""Most entries in a batch."""
ENTRY_BYTES_MAX: Final = 7 * 1024
"""Most bytes of an entry's header and blob together. A larger message goes alone, so that it can be
forwarded by its id (`GossipParams.lazy_push_size_min`)."""
_FILL_BYTES: Final = 60 * 1024
"""Bytes of entries with which a batch is full: its frame then stays within 64 KiB."""

_PREFIX: Final = bytes([VERSION, MessageType.HEADER_BATCH])
_HEAD: Final = struct.Struct(">H20s38sQ")
_SIZES: Final = struct.Struct(">HH")


@dataclass(slots=True, kw_only=True)
class HeaderBatch:
    """The payload of an envelope of type `MessageType.HEADER_BATCH`."""

    namespace_id: NamespaceId
    """The namespace of all its headers, or of which theirs are lanes."""
    source: PeerId
    """The relay that signs the envelope."""
    timestamp_ms: int
    """When it signed, Unix milliseconds."""
    entries: Sequence[Entry]
    """1 to `ENTRIES_MAX`."""

    def encode(self) -> bytes:
        """Return the payload; the entries are one of the runs that `split` yields."""
        parts = [_HEAD.pack(len(self.entries), self.namespace_id, self.source, self.timestamp_ms)]
        for header, blob in self.entries:
            parts += (_SIZES.pack(len(header), len(blob)), header, blob)
        return b"".join(parts)

    @classmethod
    def decode(cls, payload: bytes) -> HeaderBatch:
        """Return the batch in a payload.

        Raises:
            EnvelopeError: the count is out of range, or the entries do not fill the payload.

        """
        entries, at = [], 0
        try:
            count, namespace_id, source, timestamp_ms = _HEAD.unpack_from(payload)
            if not 1 <= count <= ENTRIES_MAX:
                raise EnvelopeError(f"a batch has 1 to {ENTRIES_MAX} entries, found {count}")
            at = _HEAD.size
            for _ in range(count):
                header_len, blob_len = _SIZES.unpack_from(payload, at)
                header_at = at + _SIZES.size
                blob_at = header_at + header_len
                at = blob_at + blob_len
                entries.append((payload[header_at:blob_at], payload[blob_at:at]))
        except struct.error:
            raise EnvelopeError("the batch is truncated", where=f"payload byte {at}") from None
        if at != len(payload):
            raise EnvelopeError(f"the entries of a batch end at byte {at} of {len(payload)}")
        return cls(
            namespace_id=namespace_id, source=source, timestamp_ms=timestamp_ms, entries=entries
        )


def sign_batch(
    topic: str, namespace_id: NamespaceId, entries: Sequence[Entry], key: SigningKey, now_ms: int
) -> bytes:
    """Return the encoded envelope of a batch whose source is the relay with ``key``."""
    batch = HeaderBatch(
        namespace_id=namespace_id,
        source=peer_id_of(key.public_field[1:]),
        timestamp_ms=now_ms,
        entries=entries,
    )
    envelope = RelayMessage(type=MessageType.HEADER_BATCH, topic=topic, payload=batch.encode())
    return envelope.signed_by(key).encode()


def split[T](items: Iterable[T], entry_of: Callable[[T], Entry]) -> Iterator[list[T]]:
    """Yield the items in order, in runs that each fit one batch."""
    run: list[T] = []
    filled = 0
    for item in items:
        header, blob = entry_of(item)
        size = _SIZES.size + len(header) + len(blob)
        if run and (filled + size > _FILL_BYTES or len(run) == ENTRIES_MAX):
            yield run
            run, filled = [], 0
        run.append(item)
        filled += size
    if run:
        yield run


def fits(entry: Entry) -> bool:
    """Return True when a batch may hold an entry of this size."""
    header, blob = entry
    return FIXED_BYTES <= len(header) <= ENTRY_BYTES_MAX - len(blob)


def is_batch(data: bytes) -> bool:
    """Return whether an encoded envelope has the type of a batch, without decoding it."""
    return data.startswith(_PREFIX)


def message_count(data: bytes) -> int:
    """Return the number of messages that an encoded envelope declares, without decoding it."""
    if not is_batch(data):
        return 1
    at = 8 + int.from_bytes(data[2:4])
    return max(1, int.from_bytes(data[at : at + 2]))
