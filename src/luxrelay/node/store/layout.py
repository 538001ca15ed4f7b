"""Bytes on disk: tables, kinds of rows, keys, values, layout version. Pure.

A message is identified by its *message key*: namespace (20) ‖ sequence (8) ‖ content id (32), with
big-endian numbers, so that keys sort like the tuples. An index row is a prefix followed by a
message key.

A *slice* is one table with all rows of the messages that expire within a span of time, so expiring
them all means dropping the table (`luxrelay.node.store.slices`). In a slice, the first byte of a
key gives the kind of row:

====  ============  ==================================  ============================================
kind                key                                 value
====  ============  ==================================  ============================================
h     headers       message key                         `MessageRow`
t     times         timestamp (8) ‖ message key         expires_at (8)
o     topics        parent (20) ‖ timestamp (8) ‖       expires_at (8)
                    message key
c     contents      content id (32)                     namespace ‖ sequence ‖ timestamp (8)
                                                        ‖ expires_at (8)
m     slots         message id (32)                     namespace ‖ sequence
r     references    blob commitment (32) ‖ message key  where the blob is: `BlobLocation`; 3 under a
                                                        sidecar's commitment
w     lacking       commitment (32) ‖ message key       the message lacks this blob or sidecar;
                                                        `WAS_DELETED` if it had it, else empty. A
                                                        hint: it may be missing or stale
b     blobs         blob commitment (32)                the blob, when not in the header row
p     sidecars      message key                         the TFHE sidecar (LP-6411 §2.10)
a     held          message key                         empty; expired, and the archive has not read
                                                        it (J8)
x     thinned       namespace ‖ sequence                headerHash (32) of a message that went early
                                                        (J3)
s     senders       sender address (20) ‖ namespace     number of the sender's messages there
                    (20)
n     shares        namespace (20)                      `SliceShare`: what of it is in this slice
k     packs         namespace (20)                      its packs' records beyond one each (8); see
                                                        `luxrelay.node.store.record_counts`
====  ============  ==================================  ============================================

Beside the slices:

====================  =====================================  =================================
table                 key                                    value
====================  =====================================  =================================
namespaces            namespace (20)                         `NamespaceState` without its ranges
lanes                 parent (20) ‖ namespace (20)           empty; a parent is its own first lane
forgotten             namespace (20)                         `NamespaceState` of one without
                                                             messages that is no longer listed
default               ``layout``                             version, u32
                      ``ttl``                                the TTL that was last applied
                      ``slice/`` ‖ number, u32               its first and end expiry (8 each)
                      ``topic/`` ‖ topic id (20)             its name, UTF-8
                      ``lane/`` ‖ namespace (20)             `encode_past`, if it has a floor or
                                                             its latest message is not the newest
                      ``dates/`` ‖ namespace (20)            see `luxrelay.node.store.dates`
                      ``descents/`` ‖ namespace (20)         the same
                      ``mark/``, ``marked/``, ``absence/``…  see `luxrelay.node.store.horizons`
                      ``deleted/``…                          see `luxrelay.node.store.deletions`
                      ``resolved/``…                         see `store.reading.deliveries`
                      ``hold/``…                             see `luxrelay.node.store.handoff`
                      ``released/``…                         see `luxrelay.node.store.released`
                      ``routes/`` ‖ namespace (20)           its `routes`, with spaces between them
                      ``brought/`` ‖ namespace (20)          `BroughtBytes` (8 each)
                      ``erased/`` ‖ namespace (20)           first and last sequence (8 each) of
                                                             each range that was erased
                      ``excerpts/`` ‖ namespace (20)         the same for packs that have an excerpt
                      ``erasures/`` ‖ namespace (20)         first sequence, last sequence and time
                                                             (8 each) of the latest erasures
                      ``pauses/`` ‖ namespace (20)           last sequence and newest timestamp
                                                             (8 each) before each long pause
                      ``displaced``…                         see `store.displaced.rows`
slice-indexed         no rows                                exists while the ``topics`` rows are
                                                             complete: `maintenance.topic_index`
slice-counted         no rows                                exists while every write has kept the
                                                             ``packs`` rows: `maintenance.pack_rows`
slice-letters         see `erasure.letters`
slice-forgotten       see `luxrelay.node.store.forgotten_list`
slice-runs            see `sealing.table`
tables                see `tables.rows`
====================  =====================================  =================================

*Deviations*: the message key has the whole content id, where P5 has an 8-byte prefix of the digest.
Finding two contents of one slot that share 8 bytes takes only 2^32 hashes, and one would overwrite
the other. The ``contents`` value includes the times, so that a Merkle bucket can be filtered by
cut-off without a second lookup. A blob's reference count is its number of reference rows, so no
update needs a read; a large blob that is shared across two slices is stored in both. A sidecar
belongs to one header, so it uses its message's key. There is no expiry index: the slices serve as
one, and within a slice the ``times`` rows have each message's expiry. A sender has one row for each
namespace and slice, not for each message, so a query by sender reads those namespaces.

*Related code*: ``LAYOUT_VERSION``; `upgrade`, `audit` and `repair` in `store.maintenance`.

Source: LP-6421 §1.2; decisions P5, P6, P9, P10, P11, P12, P38, J4, J6, J8; ADR 0006 §1.

Does no I/O.
"""

from collections.abc import Iterable
from enum import IntEnum
from hashlib import sha3_256
from struct import Struct
from struct import error as struct_error
from typing import Final, NamedTuple

from luxrelay.bus import MessageId, NamespaceId, sender_address
from luxrelay.bus import constants as c
from luxrelay.bus.rules.structure import KEY_START
from luxrelay.errors import StoreError
from luxrelay.node.store.dates import ENTRY_BYTES
from luxrelay.node.store.namespaces import NamespaceState

LAYOUT_VERSION: Final = 3

NAMESPACES: Final = "namespaces"
LANES: Final = "lanes"
META: Final = "default"
FORGOTTEN: Final = "forgotten"
FAMILIES: Final = (NAMESPACES, LANES, FORGOTTEN, META)
"""The tables beside the slices."""
INDEXED: Final = "slice-indexed"
COUNTED: Final = "slice-counted"
LETTERS: Final = "slice-copies"
FORGOTTEN_LIST: Final = "slice-forgotten"
RUNS: Final = "slice-runs"
TABLES: Final = "tables"

HEADERS: Final = b"h"
TIMES: Final = b"t"
TOPICS: Final = b"o"
CONTENTS: Final = b"c"
SLOTS: Final = b"m"
REFERENCES: Final = b"r"
BLOBS: Final = b"b"
SIDECARS: Final = b"p"
HELD: Final = b"a"
SENDERS: Final = b"s"
THINNED: Final = b"x"
SHARES: Final = b"n"
LACKING: Final = b"w"
PACKS: Final = b"k"
KINDS: Final = (
    HEADERS, TIMES, TOPICS, CONTENTS, SLOTS, REFERENCES, BLOBS, SIDECARS, HELD, SENDERS, SHARES,
)  # fmt: skip
"""The kinds of rows that belong to stored messages."""

VERSION_KEY: Final = b"layout"
SLICE_PREFIX: Final = b"slice/"
TOPIC_PREFIX: Final = b"topic/"
PAST_PREFIX: Final = b"lane/"
DATES_PREFIX: Final = b"dates/"
DESCENTS_PREFIX: Final = b"descents/"
MARK_PREFIX: Final = b"mark/"
MARKED_PREFIX: Final = b"marked/"
ABSENCE_PREFIX: Final = b"absence/"
HOLD_PREFIX: Final = b"hold/"
RELEASED_PREFIX: Final = b"released/"
ROUTES_PREFIX: Final = b"routes/"
BROUGHT_PREFIX: Final = b"brought/"
ERASED_PREFIX: Final = b"erased/"
PARTLY_ERASED_PREFIX: Final = b"excerpts/"
ERASURES_PREFIX: Final = b"erasures/"
PAUSES_PREFIX: Final = b"pauses/"
DELETED_PREFIX: Final = b"deleted/"

SLOT_BYTES: Final = c.NAMESPACE_BYTES + 8
MESSAGE_KEY_BYTES: Final = SLOT_BYTES + c.HASH_BYTES

_SLOT: Final = Struct(">20sQ")
_U64: Final = Struct(">Q")
_U32: Final = Struct(">I")
_U16: Final = Struct(">H")
_ROW: Final = Struct(">QQBBIBH")
_ROW_BYTES: Final = _ROW.size
_new: Final = tuple.__new__
_STATE: Final = Struct(">20sQQQQQ32sQQQBQ")
STATE_BYTES: Final = _STATE.size
_PAST: Final = Struct(">QQQQQ")
_CONTENT: Final = Struct(">28sQQ")
_SHARE: Final = Struct(">QQQQB")
_SPAN: Final = Struct(">QQ")
_ERASURE: Final = Struct(">QQQ")


class BlobLocation(IntEnum):
    """Where a message's blob is."""

    ABSENT = 0
    """The blob has not arrived, or the header has none."""
    INLINE = 1
    """The blob is in the header's row."""
    APART = 2
    """The blob is in a row of its own, shared by every message that refers to it."""
    EXCERPT = 3
    """Some of its records were erased, and the header's row has an excerpt of the others."""


_INLINE: Final = int(BlobLocation.INLINE)
_EXCERPT: Final = int(BlobLocation.EXCERPT)
_IN_ROW: Final = frozenset({_INLINE, _EXCERPT})
_PLACES: Final = tuple(BlobLocation)
_REFERENCE_VALUES: Final = {place: bytes([place]) for place in BlobLocation}
SIDECAR_REFERENCE: Final = b"\x03"
"""The value of a ``references`` row whose key starts with a sidecar's commitment."""
WAS_DELETED: Final = b"\x01"
"""The value of a ``lacking`` row whose blob or sidecar the store has had."""
_HAS_SIDECAR: Final = 0x10
"""A flag in the blob location: the sidecar is stored, and the row ends with its length as a u32."""


class MessageRow(NamedTuple):
    """The value of a ``headers`` row."""

    received_at: int
    expires_at: int
    finality: int
    place: BlobLocation
    blob_len: int
    """Length of the stored blob; 0 when it is absent. For an excerpt it is what that is charged,
    which may be less than its length."""
    source: bytes
    header: bytes
    inline_blob: bytes
    sidecar_len: int = 0
    """Length of the stored TFHE sidecar; 0 when it is absent."""

    @property
    def attached_bytes(self) -> int:
        """Bytes of blob and sidecar."""
        return self.blob_len + self.sidecar_len

    @property
    def excerpt(self) -> bytes:
        """What is left of a partly erased pack; empty for any other message."""
        return self.inline_blob if self.place is BlobLocation.EXCERPT else b""

    @property
    def timestamp(self) -> int:
        """The header's timestamp, milliseconds."""
        return timestamp_of(self.header)

    @property
    def sender(self) -> bytes:
        """The header's senderPubKey field."""
        return sender_of(self.header)

    @property
    def commitment(self) -> bytes:
        """The header's blob commitment."""
        return commitment_of(self.header)


RowParts = tuple[int, int, int, BlobLocation, int, bytes, bytes, bytes, int]
"""The fields of a `MessageRow`, in its order."""

IndexRow = tuple[bytes, bytes, bytes]
"""An index row of a message: kind, key, value."""


class SliceShare(NamedTuple):
    """The part of a namespace that is in one slice."""

    messages: int = 0
    size_bytes: int = 0
    """Logical bytes."""
    first: int = 0
    """No message of the namespace in the slice has a lower sequence."""
    last: int = 0
    """None has a higher one."""
    exact: bool = True
    """Whether ``last`` is known to be still stored; false after a deletion."""


def slot_key(namespace: bytes, seq: int) -> bytes:
    """Return the 28-byte prefix of every message key in a slot."""
    return _SLOT.pack(namespace, seq)


def split_slot(key: bytes) -> tuple[NamespaceId, int]:
    """Return namespace and sequence of a message key or slot."""
    try:
        namespace, seq = _SLOT.unpack_from(key)
    except struct_error as error:
        raise _corrupt("a message key", key) from error
    return NamespaceId(namespace), seq


def u64(value: int) -> bytes:
    """Return 8 bytes, big-endian, so that keys sort numerically."""
    return _U64.pack(value)


def read_u64(data: bytes) -> int:
    """Return the number in the first 8 bytes."""
    try:
        value: int = _U64.unpack_from(data)[0]
    except struct_error as error:
        raise _corrupt("a number", data) from error
    return value


def after(prefix: bytes) -> bytes:
    """Return the smallest key above every key that begins with ``prefix``; empty for none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b""


def timestamp_of(header: bytes) -> int:
    """Return the timestamp of encoded header bytes, milliseconds."""
    value: int = _U64.unpack_from(header, c.OFFSET_TIMESTAMP)[0]
    return value


def sender_of(header: bytes) -> bytes:
    """Return the senderPubKey field of encoded header bytes."""
    length: int = _U16.unpack_from(header, c.OFFSET_KEY_LEN)[0]
    return header[KEY_START : KEY_START + length]


def commitment_of(header: bytes) -> bytes:
    """Return the blob commitment of encoded header bytes."""
    return header[c.OFFSET_COMMITMENT : c.OFFSET_BLOB_LEN]


def blob_len_of(header: bytes) -> int:
    """Return the blob length that encoded header bytes declare."""
    value: int = _U32.unpack_from(header, c.OFFSET_BLOB_LEN)[0]
    return value


def sidecar_commitment_of(header: bytes) -> bytes:
    """Return the sidecar's commitment of encoded header bytes that have the flag."""
    return header[-c.SIDECAR_BYTES :][: c.HASH_BYTES]


def encode_row(row: MessageRow) -> bytes:
    """Return the value of a ``headers`` row."""
    fixed = _ROW.pack(
        row.received_at,
        row.expires_at,
        row.finality,
        row.place | (_HAS_SIDECAR if row.sidecar_len else 0),
        row.blob_len,
        len(row.source),
        len(row.header),
    )
    tail = _U32.pack(row.sidecar_len) if row.sidecar_len else b""
    return b"".join((fixed, row.source, row.header, row.inline_blob, tail))


ROW_HEAD: Final = _ROW
"""The fixed part of a ``headers`` row, for the loop that reads a page."""
pack_head: Final = _ROW.pack
"""Packs the fixed part of a ``headers`` row: received_at, expires_at, finality, place, and the
lengths of blob, source and header."""


def expires_at_of(value: bytes) -> int:
    """Return expires_at of an encoded ``headers`` row."""
    return read_u64(value[8:16])


def time_key_of(key: bytes, value: bytes) -> bytes:
    """Return the key in ``times`` of an encoded ``headers`` row."""
    header_at = _ROW_BYTES + value[22]
    return value[header_at + c.OFFSET_TIMESTAMP : header_at + c.OFFSET_COMMITMENT] + key


def finality_of(value: bytes) -> int:
    """Return the finality state of an encoded ``headers`` row."""
    return value[16]


def blob_bytes_of(value: bytes) -> int:
    """Return the bytes of blob and sidecar stored with an encoded ``headers`` row."""
    sidecar = value[-_U32.size :] if value[17] & _HAS_SIDECAR else b""
    return int.from_bytes(value[18:22], "big") + int.from_bytes(sidecar, "big")


def is_whole(value: bytes) -> bool:
    """Return True for an encoded ``headers`` row that has its blob and refers to no sidecar."""
    if len(value) <= _ROW_BYTES or not value[17]:
        return False
    flags_at = _ROW_BYTES + value[22] + 1
    return flags_at < len(value) and not value[flags_at] & c.FLAG_TFHE_SIDECAR


def decode_row(value: bytes) -> MessageRow:
    """Return the row that ``value`` encodes.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    return _new(MessageRow, row_parts(value))  # twice as fast as calling the constructor


def row_parts(value: bytes) -> RowParts:
    """Return the fields of `decode_row` as a plain tuple, which is faster for whole pages.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    try:
        received, expires, finality, place, blob_len, source_len, header_len = _ROW.unpack_from(
            value
        )
        source_end = _ROW_BYTES + source_len
        header_end = source_end + header_len
        source = value[_ROW_BYTES:source_end] if source_len else b""
        header, blob, sidecar_len = value[source_end:header_end], value[header_end:], 0
        if place & _HAS_SIDECAR:
            place ^= _HAS_SIDECAR
            blob, (sidecar_len,) = blob[: -_U32.size], _U32.unpack(blob[-_U32.size :])
            if not 0 < sidecar_len <= c.MAX_BLOB_BYTES:
                raise _corrupt("a headers row", value)
        where = _PLACES[place]
    except (struct_error, IndexError) as error:
        raise _corrupt("a headers row", value) from error
    expected = blob_len if place in _IN_ROW else 0
    is_capped = place == _EXCERPT and not sidecar_len and len(blob) > expected > 0
    if (len(blob) != expected and not is_capped) or header_len < c.MIN_HEADER_BYTES:
        raise _corrupt("a headers row", value)
    return received, expires, finality, where, blob_len, source, header, blob, sidecar_len


def index_rows(key: bytes, row: MessageRow) -> list[IndexRow]:
    """Return the index rows that belong only to the message ``key``.

    Deleting, the orphan scan and the general way of writing use this list. For speed,
    ``writing/append.py`` builds the same rows by itself, and a test compares the two. The slot's
    row and the sender's row are shared with other messages.
    """
    header = row.header
    expires_at = _U64.pack(row.expires_at)
    timestamp = header[c.OFFSET_TIMESTAMP : c.OFFSET_COMMITMENT]
    rows: list[IndexRow] = [
        (TIMES, timestamp + key, expires_at),
        (CONTENTS, key[SLOT_BYTES:], key[:SLOT_BYTES] + timestamp + expires_at),
    ]
    if row.place and row.place != _EXCERPT:
        rows.append((REFERENCES, commitment_of(header) + key, _REFERENCE_VALUES[row.place]))
    if row.sidecar_len:
        rows.append((REFERENCES, sidecar_commitment_of(header) + key, SIDECAR_REFERENCE))
    return rows


def topic_row(parent: bytes, key: bytes, row: MessageRow) -> tuple[bytes, bytes]:
    """Return key, kind included, and value of a message's ``topics`` row.

    It is not charged: a full store would lose messages by gaining the index.
    """
    timestamp = row.header[c.OFFSET_TIMESTAMP : c.OFFSET_COMMITMENT]
    return TOPICS + parent + timestamp + key, _U64.pack(row.expires_at)


def lacking_keys(key: bytes, row: MessageRow, *, lacks: bool = True) -> list[bytes]:
    """Return the ``lacking`` rows of a message; if not ``lacks``, those it must not have."""
    header, keys = row.header, []
    if (not row.place) is lacks and blob_len_of(header):
        keys.append(LACKING + commitment_of(header) + key)
    if (not row.sidecar_len) is lacks and header[1] & c.FLAG_TFHE_SIDECAR:
        keys.append(LACKING + sidecar_commitment_of(header) + key)
    return keys


def slot_name(slot: bytes) -> MessageId:
    """Return the message id of a slot: the key of its row."""
    return MessageId(sha3_256(slot).digest())


def sender_key(header: bytes) -> bytes:
    """Return the key of the row of a header's sender and namespace.

    Raises:
        BusArgumentError: the sender's key has no address rule.

    """
    return sender_address(sender_of(header)) + header[c.OFFSET_NAMESPACE : c.OFFSET_SEQ]


_INDEX_BYTES: Final = (
    (MESSAGE_KEY_BYTES + _ROW.size)
    + (8 + MESSAGE_KEY_BYTES + 8)
    + (c.HASH_BYTES + SLOT_BYTES + 16)
    + (c.HASH_BYTES + SLOT_BYTES)
    + 4
)
_REFERENCE_BYTES: Final = 1 + c.HASH_BYTES + MESSAGE_KEY_BYTES + 1
_SIDECAR_COST: Final = _REFERENCE_BYTES + 1 + MESSAGE_KEY_BYTES + _U32.size
"""The bytes that a sidecar adds to a message's charge, beyond its own size."""
INDEX_COSTS: Final = (_INDEX_BYTES, _INDEX_BYTES + _REFERENCE_BYTES)
"""The index bytes charged to a message without a blob, and to one with a blob."""
INDEX_BYTES: Final = _INDEX_BYTES + _REFERENCE_BYTES
"""The bytes charged to a message with a blob, beyond its header, source and blob."""


def charge_bytes(row: MessageRow) -> int:
    """Return the logical bytes of a message: header, blob and index rows (P1).

    A shared blob counts for each message that refers to it, so that the sum does not depend on
    the order of arrival and can be taken from the ``headers`` rows alone.
    """
    place = BlobLocation.ABSENT if row.place == _EXCERPT else row.place  # it has no reference row
    charge = charge_of(len(row.header), len(row.source), place, row.blob_len)
    return charge + _SIDECAR_COST + row.sidecar_len if row.sidecar_len else charge


def charge_of(header_len: int, source_len: int, place: int, blob_len: int) -> int:
    """Return the logical bytes of a message with parts of these lengths."""
    return INDEX_COSTS[place > 0] + header_len + source_len + blob_len


def decode_content(value: bytes) -> tuple[bytes, int, int]:
    """Return slot, timestamp and expiry of a ``contents`` row.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    if len(value) != _CONTENT.size:
        raise _corrupt("a contents row", value)
    slot, timestamp, expires_at = _CONTENT.unpack(value)
    return slot, timestamp, expires_at


def encode_state(state: NamespaceState) -> bytes:
    """Return the value of a ``namespaces`` row; held ranges are rebuilt from the message rows."""
    return _STATE.pack(
        state.parent,
        state.floor,
        state.contiguous,
        state.latest,
        state.earliest,
        state.finalized,
        state.latest_hash,
        state.latest_timestamp,
        state.messages,
        state.size_bytes,
        state.watermark is not None,
        state.watermark or 0,
    )


def has_past(state: NamespaceState) -> bool:
    """Return whether a state needs a ``lane/`` row."""
    return bool(state.floor or state.evicted) or state.newest_ms > state.latest_timestamp


def encode_past(state: NamespaceState) -> bytes:
    """Return the value of a ``lane/`` row: a lane's floor and the times of its past messages.

    A stored state may have moved its floor without this row, which is why the row repeats it.
    """
    return _PAST.pack(state.floor, state.floor_ms, state.evicted, state.newest_ms, state.arrived_ms)


def decode_state(key: bytes, value: bytes, past: bytes | None = None) -> NamespaceState:
    """Return the state that a ``namespaces`` row and its ``lane/`` row encode, without ranges.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    if len(key) != c.NAMESPACE_BYTES or len(value) != _STATE.size:
        raise _corrupt("a namespaces row", value)
    (
        parent,
        floor,
        contiguous,
        latest,
        earliest,
        finalized,
        digest,
        stamp,
        messages,
        size,
        handed_off,
        watermark,
    ) = _STATE.unpack(value)
    saved = _PAST.unpack(past) if past is not None and len(past) == _PAST.size else None
    if saved is None or saved[0] != floor:
        saved = floor, stamp if floor and not messages else 0, 0, stamp, stamp
    _, floor_ms, evicted, newest_ms, arrived_ms = saved
    return NamespaceState(
        namespace_id=NamespaceId(key),
        parent=NamespaceId(parent),
        floor=floor,
        contiguous=contiguous,
        latest=latest,
        earliest=earliest,
        finalized=finalized,
        latest_hash=digest,
        latest_timestamp=stamp,
        messages=messages,
        size_bytes=size,
        watermark=watermark if handed_off else None,
        floor_ms=floor_ms,
        evicted=evicted,
        newest_ms=max(newest_ms, stamp),
        arrived_ms=arrived_ms,
        loaded_seq=latest,
    )


def checked_dates(value: bytes) -> bytes:
    """Return a ``dates/``, ``descents/`` or ``pauses/`` row; raises `StoreError` if corrupt."""
    if len(value) % ENTRY_BYTES:
        raise _corrupt("a row of dated sequences", value)
    return value


def encodes(ranges: Iterable[tuple[int, int]]) -> bytes:
    """Return the value of an ``erased/`` or ``pauses/`` row."""
    return b"".join(_SPAN.pack(*each) for each in ranges)


def decode_ranges(value: bytes) -> tuple[tuple[int, int], ...]:
    """Return the ranges of an ``erased/`` row; raises `StoreError` (``store.corrupt``)."""
    if len(value) % _SPAN.size:
        raise _corrupt("a row of erased ranges", value)
    return tuple(_SPAN.iter_unpack(value))


def encode_erasures(erasures: Iterable[tuple[int, int, int]]) -> bytes:
    """Return the value of an ``erasures/`` row."""
    return b"".join(_ERASURE.pack(*each) for each in erasures)


def decode_erasures(value: bytes) -> tuple[tuple[int, int, int], ...]:
    """Return the entries of an ``erasures/`` row; raises `StoreError` (``store.corrupt``)."""
    if len(value) % _ERASURE.size:
        raise _corrupt("a row of erasures", value)
    return tuple(_ERASURE.iter_unpack(value))


def encode_share(share: SliceShare) -> bytes:
    """Return the value of a ``shares`` row."""
    return _SHARE.pack(*share)


def decode_share(value: bytes) -> SliceShare:
    """Return the share that ``value`` encodes.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    if len(value) != _SHARE.size:
        raise _corrupt("a shares row", value)
    messages, size_bytes, first, last, exact = _SHARE.unpack(value)
    return SliceShare(messages, size_bytes, first, last, bool(exact))


def slice_key(number: int) -> bytes:
    """Return the key of a slice's own row."""
    return SLICE_PREFIX + _U32.pack(number)


def encode_span(first_ms: int, end_ms: int) -> bytes:
    """Return the value of a slice's own row."""
    return _SPAN.pack(first_ms, end_ms)


def decode_span(key: bytes, value: bytes) -> tuple[int, int, int]:
    """Return number, first expiry and end expiry of a slice's own row.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    if len(key) != len(SLICE_PREFIX) + _U32.size or len(value) != _SPAN.size:
        raise _corrupt("a slice's row", value)
    number: int = _U32.unpack_from(key, len(SLICE_PREFIX))[0]
    first_ms, end_ms = _SPAN.unpack(value)
    return number, first_ms, end_ms


def encode_version(version: int = LAYOUT_VERSION) -> bytes:
    """Return the value of the version row."""
    return _U32.pack(version)


def decode_version(value: bytes) -> int:
    """Return the layout version of a version row.

    Raises:
        StoreError: ``store.corrupt``, the only error for any input.

    """
    if len(value) != _U32.size:
        raise _corrupt("the version row", value)
    version: int = _U32.unpack(value)[0]
    return version


def _corrupt(what: str, data: bytes) -> StoreError:
    return StoreError(
        f"{what} of {len(data)} bytes cannot be read",
        where=data[:16].hex(),
        code="store.corrupt",
    )
