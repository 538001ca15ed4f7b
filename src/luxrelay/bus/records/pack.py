"""A pack: many records in the payload of one message, whose envelope has a flag for it. No I/O.

    PACK_MARKER ‖ count u16 ‖ columns u8 ‖ (count times columns) ends u32 ‖ data

The first column has the payloads. The second, if there is one, has each record's attributes as an
envelope ends with them. An end is an offset in the data, so Arrow takes a column without a copy,
and SQL finds a record without reading those before it.

*Only numbers decide whether it is well-formed*, so that no reader has to parse the attributes of a
record for that. Any other payload is a plain one, and malformed attributes are none.
*A record's id* is the pack's content id with its first two bytes XORed with ``index + 1``. Unlike a
hash, that leads back to the pack. The ``+ 1`` keeps the first record's id from being the pack's.

Source: docs/reference/wire-formats.md.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Final

from luxrelay.bus.records.envelope import (
    MARKER,
    PACK_FLAG,
    MessageEnvelope,
    attribute_bytes,
    read_envelope,
)

PACK_MARKER: Final = b"\xfflux.pack.1\x00"
"""Shows a reader that knows no packs what it has got, and cannot be misread as text."""
RECORDS_MAX: Final = 4096
PACK_BYTES_MAX: Final = 48 * 1024
"""The largest blob that gossip carries with its header. Each relay must ask its peers for a larger
one, which costs many times as much."""

type Row = tuple[bytes, bytes]
"""A record's payload, and its `encode_attributes`."""

_COUNTS: Final = struct.Struct(">HB")
ENDS_AT: Final = len(PACK_MARKER) + _COUNTS.size
_HEAD: Final = MessageEnvelope(pack=True).encode()
BEFORE_ATTRIBUTES: Final = MessageEnvelope().encode()[:-1]
"""Makes an envelope of a record's attributes."""
FIXED_BYTES: Final = len(_HEAD) + ENDS_AT
END_BYTES: Final = 4
INDEX_BYTES: Final = 2
"""The beginning of an id, in which a pack and its records differ."""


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
    """Return a record's attributes; raises as `MessageEnvelope.encode` does."""
    data = attribute_bytes(attributes, len(BEFORE_ATTRIBUTES))
    return data if attributes else b""


def decode_attributes(data: bytes) -> Mapping[str, str]:
    """Return a record's attributes."""
    found = read_envelope(BEFORE_ATTRIBUTES + data) if data else None
    return {} if found is None else found[0].attributes


def pack(rows: Sequence[Row]) -> bytes:
    """Return the blob of 1 to `RECORDS_MAX` records."""
    payloads, attributes = zip(*rows, strict=True)
    cells = payloads + attributes if any(attributes) else payloads
    ends = struct.pack(f">{len(cells)}I", *accumulate(map(len, cells)))
    return pack_of_cells(len(rows), ends, cells)


def pack_of_cells(count: int, ends: bytes, cells: Sequence[bytes | memoryview]) -> bytes:
    """Return the blob of so many records, from the encoded ends of its cells and their data."""
    counts = _COUNTS.pack(count, len(ends) // END_BYTES // count)
    return b"".join((_HEAD, PACK_MARKER, counts, ends, *cells))


def packs(rows: Sequence[Row], bytes_max: int) -> Iterator[tuple[bytes, int]]:
    """Yield as few blobs as hold the records, each with its count; a lone one may be larger."""
    columns = (map(len, map(itemgetter(column), rows)) for column in range(2))
    payload_ends, attribute_ends = (list(accumulate(sizes, initial=0)) for sizes in columns)
    for first, end in cuts(payload_ends, attribute_ends, bytes_max):
        yield pack(rows[first:end]), end - first


def cuts(
    payload_ends: Sequence[int], attribute_ends: Sequence[int], bytes_max: int
) -> Iterator[tuple[int, int]]:
    """Yield the first record of each pack and the one after its last.

    Both columns have the offset at which the first record begins, and then where each one ends.
    """
    first, total = 0, len(payload_ends) - 1

    def size(end: int) -> int:
        attributes = attribute_ends[end] - attribute_ends[first]
        ends = END_BYTES * (end - first) * (2 if attributes else 1)
        return FIXED_BYTES + ends + payload_ends[end] - payload_ends[first] + attributes

    while first < total:
        candidates = range(first + 1, min(total, first + RECORDS_MAX) + 1)
        end = first + max(1, bisect_right(candidates, bytes_max, key=size))
        yield first, end
        first = end


def counts(start: bytes, size: int) -> tuple[int, int] | None:
    """Return the numbers of records and of cells in a payload of a size; None if it is no pack."""
    if not start.startswith(PACK_MARKER) or len(start) < ENDS_AT:
        return None
    count, columns = _COUNTS.unpack_from(start, len(PACK_MARKER))
    is_valid = 0 < count <= RECORDS_MAX and columns in {1, 2}
    fits = ENDS_AT + END_BYTES * count * columns <= size
    return (count, count * columns) if is_valid and fits else None


def blob_mark(blob: bytes) -> bytes:
    """Return the first byte of a blob; of a pack, all that `stated_count` needs."""
    return blob[: at + ENDS_AT] if (at := _pack_at(blob)) else blob[:1]


def stated_count(start: bytes, size: int) -> int:
    """Return how many records a blob of a size has at most, given its `blob_mark` or more."""
    packed = counts(start[at : at + ENDS_AT], size - at) if (at := _pack_at(start)) else None
    return 1 if packed is None else packed[0]


def _pack_at(blob: bytes) -> int:
    """Return the size of a pack's envelope; 0 for any other blob, whose envelope is not parsed."""
    at = len(MARKER)
    is_pack = blob.startswith(MARKER) and len(blob) > at and blob[at] & PACK_FLAG
    return found[1] if is_pack and (found := read_envelope(blob)) else 0


def layout(payload: bytes) -> tuple[int, tuple[int, ...]] | None:
    """Return the number of records and the ends of all cells; None unless it is well-formed."""
    if (found := counts(payload, len(payload))) is None:
        return None
    count, cells = found
    ends = struct.unpack_from(f">{cells}I", payload, ENDS_AT)
    is_whole = ENDS_AT + END_BYTES * cells + ends[-1] == len(payload)
    return (count, ends) if is_whole and list(ends) == sorted(ends) else None


def first_record(start: bytes, size: int) -> tuple[int, bytes] | None:
    """Return a pack's count, and what the start of its payload has of the first record."""
    if (found := counts(start, size)) is None:
        return None
    data = start[ENDS_AT + END_BYTES * found[1] :]
    return found[0], data[: int.from_bytes(start[ENDS_AT : ENDS_AT + END_BYTES])]


def unpack(payload: bytes) -> list[Row] | None:
    """Return the records in the payload of a pack; None unless it is well-formed."""
    if (found := layout(payload)) is None:
        return None
    count, ends = found
    data = payload[len(payload) - ends[-1] :]
    cells = [data[start:end] for start, end in pairwise((0, *ends))]
    return list(zip(cells[:count], cells[count:] or [b""] * count, strict=True))


def rows_of(blob: bytes) -> list[Row] | None:
    """Return the records of a blob without KZG proofs; None unless it is a pack."""
    found = read_envelope(blob) if blob.startswith(MARKER) else None
    return unpack(blob[found[1] :]) if found is not None and found[0].pack else None


def record_count(blob: bytes) -> int:
    """Return the number of records in a blob without KZG proofs; 1 unless it is a pack."""
    packed = layout(blob[at:]) if (at := _pack_at(blob)) else None
    return 1 if packed is None else packed[0]
