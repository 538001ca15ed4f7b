"""The records of a message that count for a table, and the hashes of their keys. No I/O."""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final

from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.header import ContentId
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import decode_fields, id_and_key
from luxrelay.bus.records.pack import INDEX_BYTES, pack_head

KEY_HASH_BYTES: Final = 20
ORDER_BYTES: Final = 70
"""The length of a `luxrelay.bus.records.order.record_order`."""
AHEAD_MS: Final = 1000
"""A record that is dated later than this after a relay's clock waits for its time."""

type KeyedRecord = tuple[int, str, str | None, bool]
"""Index, key, id, and whether it is a deletion. A plain tuple, because a table has millions."""


def key_hash(topic: bytes, key: str) -> bytes:
    """Return the name of a key in a table's index, and all that an erasure leaves of it."""
    return sha256(topic + key.encode()).digest()[:KEY_HASH_BYTES]


def order_ms(order: bytes) -> int:
    """Return the timestamp with which an order begins."""
    return int.from_bytes(order[:8])


def order_lane(order: bytes) -> bytes:
    """Return the lane that follows the timestamp in an order."""
    return order[8 : 8 + NAMESPACE_BYTES]


def order_content_id(order: bytes) -> ContentId:
    """Return the content id of the message that has the record with an order."""
    return ContentId(order[-HASH_BYTES - INDEX_BYTES : -INDEX_BYTES])


def last_order(timestamp: int) -> bytes:
    """Return an order above that of every record with a timestamp."""
    return timestamp.to_bytes(8).ljust(ORDER_BYTES, b"\xff")


def keyed_records(content: bytes | Excerpt) -> list[KeyedRecord]:
    """Return the records with a key of an excerpt, or of a blob without KZG proofs.

    A retry has none: it is a copy of an old record with a new timestamp.
    """
    if isinstance(content, Excerpt):
        return list(_of_cells((index, cell) for index, (_, cell) in content.rows.items()))
    if (head := pack_head(content)) is not None and (columns := head.columns(content)):
        return [] if head.envelope.retry else list(_of_cells(enumerate(columns[1] or ())))
    if (found := read_envelope(content)) is None:
        return []
    own = found[0]
    return [] if own.retry or own.key is None else [(0, own.key, own.id, own.deleted)]


def _of_cells(cells: Iterable[tuple[int, bytes]]) -> Iterator[KeyedRecord]:
    for index, cell in cells:
        if usual := id_and_key(cell):
            if usual[1]:
                yield index, usual[1], usual[0] or None, False
        elif (fields := decode_fields(cell)).key is not None:
            yield index, fields.key, fields.id, fields.deleted


def bitmap_of(indexes: Iterable[int]) -> int:
    """Return the number that has the bits of some distinct indexes."""
    return sum(1 << index for index in indexes)


def among(records: list[KeyedRecord], bitmap: int) -> list[KeyedRecord]:
    """Return the records whose bits are set."""
    bits = f"{bitmap:b}"[::-1]
    return [each for each in records if bits.startswith("1", each[0])]


def indexes_of(bitmap: int) -> list[int]:
    """Return the indexes of the bits that are set, in ascending order."""
    return [index for index, bit in enumerate(reversed(f"{bitmap:b}")) if bit == "1"]
