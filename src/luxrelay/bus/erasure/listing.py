"""The list of messages that an order for a record key carries. Pure.

Once a record is erased, nothing shows which key it had. So the operator also signs which messages
and records were found with the key, and peers and auditors accept the absence of no others.

    list  := for each lane: lane ‖ count u32 ‖ count times entry
    entry := seq u64 ‖ timestamp u64 ‖ contentId ‖ size u16 ‖ bitmap

Source: docs/reference/wire-formats.md.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from luxrelay.bus.header import MsgHeader, NamespaceId, message_id
from luxrelay.bus.records.pack import RECORDS_MAX

LIST_BYTES_MAX: Final = 768 * 1024
"""The list of one line has at most this size, which is enough for about 15,000 messages."""
_LANE: Final = struct.Struct(">20sI")
_ENTRY: Final = struct.Struct(">QQ32sH")


class ListedMessage(NamedTuple):
    """A message that an order erases, or a pack of which it erases some records."""

    lane: bytes
    seq: int
    timestamp: int
    content_id: bytes
    records: int = 0
    """Has a bit for each erased record of a pack; 0 if the whole message is erased."""

    @classmethod
    def of(cls, header: MsgHeader, records: int = 0) -> ListedMessage:
        """Return the entry for a header."""
        return cls(header.namespace_id, header.seq, header.timestamp, header.content_id, records)

    @property
    def slot(self) -> bytes:
        """The message id of its lane and sequence."""
        return message_id(NamespaceId(self.lane), self.seq)

    def encode(self) -> bytes:
        """Return its bytes in a list, without the lane."""
        bitmap = self.records.to_bytes((self.records.bit_length() + 7) // 8)
        return _ENTRY.pack(self.seq, self.timestamp, self.content_id, len(bitmap)) + bitmap


def encode_lists(messages: Iterable[ListedMessage]) -> Iterator[bytes]:
    """Yield as few lists as hold some messages; without any, one empty list."""
    part, size, lane = list[ListedMessage](), 0, b""
    for each in sorted(messages):
        entry_bytes = len(each.encode())
        if size + _LANE.size + entry_bytes > LIST_BYTES_MAX:
            yield _encode(part)
            part, size, lane = [], 0, b""
        size += entry_bytes + _LANE.size * (each.lane != lane)
        lane = each.lane
        part.append(each)
    yield _encode(part)


def _encode(messages: Iterable[ListedMessage]) -> bytes:
    parts = []
    for lane, own in groupby(messages, attrgetter("lane")):
        entries = [each.encode() for each in own]
        parts += [_LANE.pack(lane, len(entries)), *entries]
    return b"".join(parts)


def decode_list(data: bytes) -> Iterator[ListedMessage]:
    """Yield the messages of a list; raises `ValueError` where it is malformed."""
    at = 0
    try:
        while at < len(data):
            lane, count = _LANE.unpack_from(data, at)
            at += _LANE.size
            for _ in range(count):
                seq, timestamp, content_id, size = _ENTRY.unpack_from(data, at)
                at += _ENTRY.size + size
                if at > len(data) or 8 * size > RECORDS_MAX:
                    raise ValueError("an order's list has an invalid bitmap")
                records = int.from_bytes(data[at - size : at])
                yield ListedMessage(lane, seq, timestamp, content_id, records)
    except struct.error:
        raise ValueError("an order's list is cut off") from None


class HashSet:
    """A set of 32-byte hashes that takes little more memory than their bytes.

    A relay keeps millions of them for ever. One thread may add to it while others read.
    """

    def __init__(self) -> None:
        self._buckets: dict[bytes, bytes] = {}

    def __contains__(self, value: bytes) -> bool:
        # A match across two neighbours is as unlikely as a collision of hashes.
        return value in self._buckets.get(value[-2:], b"")

    def add(self, value: bytes) -> None:
        """Add a hash."""
        if value not in self:
            self._buckets[value[-2:]] = self._buckets.get(value[-2:], b"") + value
