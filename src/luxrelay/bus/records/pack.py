"""A pack: many records in the payload of one message, whose envelope has a flag for it. No I/O.

    format 1 := marker ‖ count u16 ‖ columns u8 ‖ (count times columns) ends u32 ‖ data
    format 2 := marker ‖ count u16 ‖ body

The first column has the payloads, and the second, if there is one, the cells of `fields`. In format
1 an end is an offset in the data, so SQL finds a record without reading those before it. Format 2
has a `body` that may be compressed. The delay of the envelope is that of all records.

*Any other payload is a plain one*, so no blob stops a reader. `pack_head` decides by the first
bytes, which is enough to count records and bytes. A pack whose rest is malformed is one plain
record all the same, so whoever hands out records goes by `rows_of`.
*A record's id* is the pack's content id with its first two bytes XORed with ``index + 1``. Unlike a
hash, that leads back to the pack. The ``+ 1`` keeps the first record's id from being the pack's.

Source: docs/reference/wire-formats.md.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

from luxrelay.bus.records.body import (
    HEAD_BYTES,
    BodyHead,
    Columns,
    decode_body,
    encode_body,
    read_head,
    rows_in,
    table_of,
)
from luxrelay.bus.records.envelope import MARKER, PACK_FLAG, MessageEnvelope, read_envelope
from luxrelay.bus.records.fields import BEFORE_ATTRIBUTES, Row, decode_fields

PACK_MARKERS: Final = b"\xfflux.pack.1\x00", b"\xfflux.pack.2\x00"
"""The first bytes of each pack format. They identify a pack to a reader that knows no packs, and
are not valid text."""
EXCERPT_MARKERS: Final = b"\xfflux.excerpt.1\x00", b"\xfflux.excerpt.2\x00"
NEWEST_FORMAT: Final = len(PACK_MARKERS)
RECORDS_MAX: Final = 4096
PACK_BYTES_MAX: Final = 48 * 1024
"""The largest blob that gossip carries with its header. Each relay must ask its peers for a larger
one, which costs many times as much."""
END_BYTES: Final = 4
INDEX_BYTES: Final = 2
"""The beginning of an id, in which a pack and its records differ."""

_COUNTS: Final = struct.Struct(">HB")
_COUNT_AT: Final = len(PACK_MARKERS[0])
BODY_AT: Final = _COUNT_AT + INDEX_BYTES
ENDS_AT: Final = _COUNT_AT + _COUNTS.size
_HEAD: Final = MessageEnvelope(pack=True).encode()
_OLD_FIXED_BYTES: Final = len(_HEAD) + ENDS_AT
FIXED_BYTES: Final = len(_HEAD) + BODY_AT + HEAD_BYTES
"""The size of an unsigned pack of format 2, apart from what its body stores."""
_USUAL_HEAD_BYTES: Final = 256
"""The head of a pack ends within this many bytes, unless its signature is a post-quantum one."""
_HEADS_CACHED: Final = 256
_EXCERPT_SHAPE: Final = struct.Struct(">HQ")


class PackHead(NamedTuple):
    """What the beginning of a pack says."""

    envelope: MessageEnvelope
    payload_at: int
    records: int
    width: int
    """The number of its columns."""
    body: BodyHead | None
    """None in format 1."""

    @property
    def version(self) -> int:
        """The number of the pack's format, 1 or 2."""
        return 1 if self.body is None else 2

    def table(self, blob: bytes) -> bytes | None:
        """Return the ends, or in format 2 the lengths, with the data; None for a bad frame."""
        if self.body is None:
            return blob[self.payload_at + ENDS_AT :]
        return table_of(blob[self.payload_at + BODY_AT :], self.body)

    def columns(self, blob: bytes) -> Columns | None:
        """Return the records of its blob, which has no KZG proofs; None if they are malformed."""
        if self.body is not None:
            return decode_body(blob[self.payload_at + BODY_AT :], self.body, self.records)
        if (ends := _ends(self, blob)) is None:
            return None
        data = blob[len(blob) - ends[-1] :]
        values = [data[start:end] for start, end in pairwise((0, *ends))]
        return values[: self.records], values[self.records :] or None


def _ends(head: PackHead, blob: bytes) -> tuple[int, ...] | None:
    """Return the ends of a pack of format 1, if they are well-formed."""
    ends_at = head.payload_at + ENDS_AT
    ends = struct.unpack_from(f">{head.records * head.width}I", blob, ends_at)
    is_whole = ends_at + END_BYTES * len(ends) + ends[-1] == len(blob)
    return ends if is_whole and list(ends) == sorted(ends) else None


def pack_head(start: bytes, size: int | None = None) -> PackHead | None:
    """Return the head of a pack; None for any other blob. It expands nothing.

    Args:
        start: The blob, or at least its `blob_mark`.
        size: The blob's size without KZG proofs, unless that is the length of ``start``.
    """
    if not _is_flagged(start):
        return None
    size = len(start) if size is None else size
    return _recent_head(bytes(start[:_USUAL_HEAD_BYTES]), size) or _parse_head(start, size)


def _parse_head(start: bytes, size: int) -> PackHead | None:
    if (found := read_envelope(start)) is None:
        return None
    envelope, at = found
    payload_bytes = size - at
    first = start[at : at + BODY_AT + HEAD_BYTES]
    if not first.startswith(PACK_MARKERS) or len(first) < ENDS_AT:
        return None
    count, width = _COUNTS.unpack_from(first, _COUNT_AT)
    if not 0 < count <= RECORDS_MAX or width not in {1, 2}:
        return None
    if first.startswith(PACK_MARKERS[0]):
        fits = ENDS_AT + END_BYTES * count * width <= payload_bytes
        return PackHead(envelope, at, count, width, None) if fits else None
    body = read_head(first[BODY_AT:], payload_bytes - BODY_AT, count)
    return None if body is None else PackHead(envelope, at, count, width, body)


_recent_head: Final = lru_cache(_HEADS_CACHED)(_parse_head)
"""Limits, credit, format and records need a pack's head, in layers that share only the blob."""


def _is_flagged(start: bytes) -> bool:
    """Return whether an envelope has the flag of a pack; that of any other blob is not parsed."""
    at = len(MARKER)
    return start.startswith(MARKER) and len(start) > at and bool(start[at] & PACK_FLAG)


def rows_of(blob: bytes) -> list[Row] | None:
    """Return the records of a blob without KZG proofs; None unless it is a well-formed pack."""
    head = pack_head(blob)
    columns = None if head is None else head.columns(blob)
    return None if columns is None else rows_in(columns)


def is_pack(blob: bytes) -> bool:
    """Return whether a blob without KZG proofs begins as a pack does."""
    return pack_head(blob) is not None


def record_count(blob: bytes) -> int:
    """Return the records of a blob without KZG proofs; in format 2, those that it states."""
    head = pack_head(blob)
    return 1 if head is None or (head.body is None and not _ends(head, blob)) else head.records


def stated_count(start: bytes, size: int) -> int:
    """Return how many records a blob of a size has at most, given its `blob_mark` or more."""
    return 1 if (head := pack_head(start, size)) is None else head.records


def blob_mark(blob: bytes, size: int | None = None) -> bytes:
    """Return the first byte of a blob; of a pack, all that `pack_head` needs."""
    if (head := pack_head(blob, size)) is None:
        return blob[:1]
    return blob[: head.payload_at + (ENDS_AT if head.body is None else BODY_AT + HEAD_BYTES)]


def expanded_size(blob: bytes) -> int:
    """Return the bytes that a blob takes once its records are read."""
    head = pack_head(blob)
    return len(blob) if head is None or head.body is None else max(len(blob), head.body.size)


def format_of(blob: bytes, excerpt: bytes = b"") -> int:
    """Return the format that the reader of a blob or an excerpt has to know; 0 for a plain one.

    Only the marker decides, so KZG proofs may follow.
    """
    if excerpt:
        return 2 if excerpt.startswith(EXCERPT_MARKERS[1]) else 1
    if not _is_flagged(blob):
        return 0
    if (head := pack_head(blob)) is not None:
        return head.version
    if (found := read_envelope(blob)) is None:
        return 0
    marker = blob[found[1] : found[1] + _COUNT_AT]
    return PACK_MARKERS.index(marker) + 1 if marker in PACK_MARKERS else 0


def delay_of(blob: bytes | None, excerpt: bytes = b"") -> int:
    """Return the delay of a verified blob or excerpt, in milliseconds."""
    if excerpt:
        return excerpt_shape(excerpt)[1]
    return 0 if (found := read_envelope(blob or b"")) is None else found[0].delay_ms


def first_payload(start: bytes, size: int) -> bytes | None:
    """Return what the start of a blob of a size shows of its first record; None for a plain one."""
    if (head := pack_head(start, size)) is None:
        return None
    if head.body is not None and head.body.frame_bytes:
        return b""
    table = start[len(blob_mark(start, size)) :]
    return table[END_BYTES * head.records * head.width :][: int.from_bytes(table[:END_BYTES])]


def excerpt_shape(excerpt: bytes) -> tuple[int, int]:
    """Return the records and the delay that an excerpt states of its pack; nothing is verified."""
    start = excerpt[len(EXCERPT_MARKERS[0]) :][: _EXCERPT_SHAPE.size]
    count, delay_ms = _EXCERPT_SHAPE.unpack(start.ljust(_EXCERPT_SHAPE.size, b"\0"))
    return max(1, min(count, RECORDS_MAX)), delay_ms if format_of(b"", excerpt) > 1 else 0


def record_id(pack_id: bytes, index: int) -> bytes:
    """Return the id of a record of the pack with a content id."""
    start = int.from_bytes(pack_id[:INDEX_BYTES]) ^ (index + 1)
    return start.to_bytes(INDEX_BYTES) + pack_id[INDEX_BYTES:]


def record_index(pack_id: bytes, some_id: bytes) -> int | None:
    """Return the index that an id names in the pack with a content id; None if it names none."""
    index = (int.from_bytes(pack_id[:INDEX_BYTES]) ^ int.from_bytes(some_id[:INDEX_BYTES])) - 1
    is_related = pack_id[INDEX_BYTES:] == some_id[INDEX_BYTES:]
    return index if is_related and 0 <= index < RECORDS_MAX else None


def encode_attributes(attributes: Mapping[str, str]) -> bytes:
    """Return a cell of format 1; raises as `MessageEnvelope.encode` does."""
    data = MessageEnvelope(attributes).encode()[len(BEFORE_ATTRIBUTES) :]
    return data if attributes else b""


def decode_attributes(cell: bytes) -> Mapping[str, str]:
    """Return a record's attributes."""
    return decode_fields(cell).attributes


def new_pack(columns: Columns, *, compress: bool = False, delay_ms: int = 0) -> bytes:
    """Return the blob of 1 to `RECORDS_MAX` records, in format 2."""
    head = MessageEnvelope(delay_ms=delay_ms, pack=True).encode() if delay_ms else _HEAD
    body = encode_body(columns, compress=compress, pad=True)
    return b"".join((head, PACK_MARKERS[1], len(columns[0]).to_bytes(INDEX_BYTES), body))


def pack(rows: Sequence[Row]) -> bytes:
    """Return the blob of 1 to `RECORDS_MAX` records, in format 1."""
    payloads, attributes = zip(*rows, strict=True)
    cells = payloads + attributes if any(attributes) else payloads
    ends = struct.pack(f">{len(cells)}I", *accumulate(map(len, cells)))
    counts = _COUNTS.pack(len(rows), len(cells) // len(rows))
    return b"".join((_HEAD, PACK_MARKERS[0], counts, ends, *cells))


def packs(
    rows: Sequence[Row], bytes_max: int, records_max: int = RECORDS_MAX
) -> Iterator[tuple[bytes, int]]:
    """Yield as few blobs as hold the records, each with its count; a lone one may be larger."""
    columns = (map(len, map(itemgetter(column), rows)) for column in range(2))
    payload_ends, attribute_ends = (list(accumulate(sizes, initial=0)) for sizes in columns)
    for first, end in _cuts(payload_ends, attribute_ends, bytes_max, records_max):
        yield pack(rows[first:end]), end - first


def _cuts(
    payload_ends: Sequence[int], attribute_ends: Sequence[int], bytes_max: int, records_max: int
) -> Iterator[tuple[int, int]]:
    """Yield the first record of each pack and the one after its last.

    Both columns have the offset at which the first record begins, and then where each one ends.
    """
    first, total = 0, len(payload_ends) - 1

    def size(end: int) -> int:
        attributes = attribute_ends[end] - attribute_ends[first]
        ends = END_BYTES * (end - first) * (2 if attributes else 1)
        return _OLD_FIXED_BYTES + ends + payload_ends[end] - payload_ends[first] + attributes

    while first < total:
        candidates = range(first + 1, min(total, first + records_max) + 1)
        end = first + max(1, bisect_right(candidates, bytes_max, key=size))
        yield first, end
        first = end
