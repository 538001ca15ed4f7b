"""`PartialPayload`: the segments of one payload that have arrived, and their rows.

A segment's *place* is its index, and for parity its index after the data. A sender sends a
payload's segments in the order of their places, so its clock rises with them. That tells equal
payloads of one sender apart, although their segments are equal byte for byte.

Rows: the key is hash, length, sender, a zero byte and the clock of the first segment. In layout 1
the key ends with the sender, and no row has a clock.

Source: segmentation specification, revisions B and C; decision C4.
"""

from dataclasses import dataclass, field, replace
from typing import Final

from luxrelay.channel.params import SegmentRevision
from luxrelay.channel.parity import recover
from luxrelay.channel.segments import Segment, payload_hash
from luxrelay.channel.wire import LAMPORT_MAX, HistoryEntry
from luxrelay.errors import ChannelArgumentError

_STRIPS_MAX: Final = 16
"""Tries to find the end of a recovered last segment (revision B)."""
_NAME_HEAD_BYTES: Final = 36
"""Hash and length."""


def name_of(sender_id: str, segment: Segment) -> bytes:
    """Return what the equal payloads of one sender have in common."""
    return segment.payload_hash + segment.payload_length.to_bytes(4, "big") + sender_id.encode()


def place_of(segment: Segment) -> int:
    """Return a segment's place."""
    return segment.index + segment.data_count * segment.is_parity


@dataclass(slots=True)
class SegmentSpan:
    """Which segments of one sender can belong to a payload."""

    key: bytes
    """The prefix of the keys of the payload's rows."""
    last_place: int = -1
    """The highest that has arrived."""
    last_clock: int = LAMPORT_MAX
    """The clock of that segment; the highest possible if it is unknown."""

    @staticmethod
    def key_of(name: bytes, clock: int) -> bytes:
        """Return the key of a payload whose first segment has this clock."""
        return name + b"\0" + clock.to_bytes(8, "big")

    @property
    def name(self) -> bytes:
        """The payload's hash, length and sender, as `name_of` joins them."""
        return self.key[:_NAME_HEAD_BYTES] + self.key[_NAME_HEAD_BYTES:].partition(b"\0")[0]

    @property
    def first_clock(self) -> int:
        """The clock of the segment that arrived first; 0 if it is unknown."""
        return int.from_bytes(self.key[_NAME_HEAD_BYTES:].partition(b"\0")[2], "big")

    def precedes(self, place: int, clock: int) -> bool:
        """Return whether a segment must be of a later, equal payload."""
        return clock > self.last_clock and place <= self.last_place

    def extend(self, place: int, clock: int) -> None:
        """Note a segment of the payload."""
        if place > self.last_place:
            self.last_place = place
            self.last_clock = clock


@dataclass(slots=True, kw_only=True)
class CompletedPayload(SegmentSpan):
    """A delivered payload of which segments are still to come."""

    seen: int
    """A bit for each place that has been acknowledged."""

    def row(self) -> bytes:
        """Return the value of its row."""
        span = bytes((self.last_place,)) + self.last_clock.to_bytes(8, "big")
        return self.seen.to_bytes(32, "big") + span

    @classmethod
    def of_row(cls, key: bytes, value: bytes) -> CompletedPayload:
        """Return the payload of a row."""
        found = cls(key, seen=int.from_bytes(value[:32], "big"))
        if span := value[32:]:
            found.extend(span[0], int.from_bytes(span[1:], "big"))
        return found


@dataclass(slots=True, kw_only=True)
class PartialPayload(SegmentSpan):
    """A payload that is not whole yet."""

    sender_id: str
    """The id of the participant that sent the payload."""
    head: Segment
    """Its hash, length and counts."""
    active_at: float
    """When its last new segment arrived, monotonic seconds."""
    pieces: dict[int, bytes] = field(default_factory=dict)
    """The bytes that are kept, by place."""
    stored: dict[int, HistoryEntry] = field(default_factory=dict)
    """The segments that have arrived and were left in a store for lack of room, by place."""
    size: int = 0
    """Bytes of ``pieces``."""
    waits_for_turn: bool = False
    """All of it has arrived, but another payload is being fetched."""

    def __post_init__(self) -> None:
        """Keep no bytes in the head."""
        self.head = replace(self.head, payload=b"")

    @property
    def count(self) -> int:
        """Segments that have arrived."""
        return len(self.pieces) + len(self.stored)

    @property
    def places(self) -> int:
        """Data and parity segments of the whole payload."""
        return self.head.data_count + self.head.parity_count

    def segment_key(self, place: int) -> bytes:
        """Return the key of a segment's row."""
        is_parity = place >= self.head.data_count
        index = place - self.head.data_count * is_parity
        return self.key + bytes((is_parity,)) + index.to_bytes(2, "big")

    def assemble(self, revision: SegmentRevision) -> bytes | None:
        """Return the payload of enough pieces, or None when it does not have its hash."""
        count = self.head.data_count
        data = {place: piece for place, piece in self.pieces.items() if place < count}
        if len(data) == count:
            return self._checked(b"".join(data[index] for index in range(count)), revision)
        parity = {place - count: piece for place, piece in self.pieces.items() if place >= count}
        size = len(next(iter(parity.values())))
        padded = {index: piece.ljust(size, b"\0") for index, piece in data.items()}
        try:
            whole = b"".join(recover(padded, parity, count, self.head.parity_count))
        except ChannelArgumentError:
            return None
        if revision is SegmentRevision.C:
            return self._checked(whole[: self.head.payload_length], revision)
        if (last := data.get(count - 1)) is not None:
            return self._checked(whole[: len(whole) - size + len(last)], revision)
        shortest = max(len(whole.rstrip(b"\0")), len(whole) - size)
        for length in range(shortest, min(shortest + _STRIPS_MAX, len(whole)) + 1):
            if payload_hash(whole[:length]) == self.head.payload_hash:
                return whole[:length]
        return None

    def _checked(self, whole: bytes, revision: SegmentRevision) -> bytes | None:
        if revision is SegmentRevision.C and len(whole) != self.head.payload_length:
            return None
        return whole if payload_hash(whole) == self.head.payload_hash else None
