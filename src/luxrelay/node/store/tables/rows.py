"""The rows of the topics' tables, which share the column family `layout.TABLES`.

The first byte of a key gives its kind, and the topic's id (20) follows:

====  ========  =====================================  ========================================
kind            rest of the key                        value
====  ========  =====================================  ========================================
t     state                                            `TableState`, as JSON
s     start                                            `TableStart`
e     feed      number (6)                             `EntryRow`; or 0x00 and the hash of a
                                                       key whose `KeyRow` has marks
b     contents  number (6)                             the entry's blob, or its excerpt
c     numbers   content id (32)                        the number of its latest entry
k     keys      hash of the key (20)                   `KeyRow`
i     ids       start of a window (8) ‖ hash of key    see `repeats`
                and id (16)
w     parked    when it is due (8) ‖ hash of header    number (6) ‖ `EntryRow`
                and records (32)
x     sparse    number (6)                             empty; the entry is to be cut soon
y     stale     number (6)                             empty; the entry has replaced records
u     intent                                           a timestamp (8): from it on, the log may
                                                       have messages that the table lacks
====  ========  =====================================  ========================================

Does no I/O.
"""

import json
from dataclasses import asdict, dataclass, field
from itertools import batched, chain
from struct import Struct
from struct import error as struct_error
from typing import Final, NamedTuple

from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.tables.keyed import ORDER_BYTES
from luxrelay.errors import StoreError

STATE: Final = b"t"
START: Final = b"s"
FEED: Final = b"e"
CONTENTS: Final = b"b"
NUMBERS: Final = b"c"
KEYS: Final = b"k"
IDS: Final = b"i"
PARKED: Final = b"w"
SPARSE: Final = b"x"
STALE: Final = b"y"
INTENT: Final = b"u"
KINDS: Final = STATE, START, FEED, CONTENTS, NUMBERS, KEYS, IDS, PARKED, SPARSE, STALE, INTENT

NUMBER_BYTES: Final = 6
MARK: Final = b"\x00"
NEVER_MS: Final = 2**64 - 1
"""When an entry is due that the policy refuses."""
KEY_BYTES: Final = 64
"""What a key's row is charged."""
ID_BYTES: Final = 128
"""What the row of an id is charged."""
_ENTRY_BYTES: Final = 160
"""What the rows of an entry are charged, beside its header and its content."""

_ENTRY: Final = Struct(">BIHHHH")
_BLOB: Final = 1
_EXCERPT: Final = 2
_SLOT_BYTES: Final = NUMBER_BYTES + INDEX_BYTES
_SHARED: Final = 0x80
"""The bit for `KeyRow.is_shared` in the byte that counts a key's slots."""


@dataclass(slots=True)
class TableState:
    """What a table stores about itself."""

    name: str
    folded: int = 0
    """The number up to which the key rows have the entries of the feed; later ones wait."""
    size_bytes: int = 0
    """Logical bytes, without waiting entries and ids."""
    keys: int = 0
    """Deleted and erased ones included."""
    reread: str | None = ""
    """The order, in hex, from which the log has to be read again; None if it need not."""
    off_ms: int = 0
    """When its topic was first seen without ``keep_latest``; 0 while it has it."""
    missed: str = ""
    """The content id, in hex, of the first message since then that it has not taken."""
    judged_by: str = ""
    """Names the policies by which all entries were judged."""
    id_rows: dict[str, int] = field(default_factory=dict)
    """How many each window has, by its start in hex."""

    def encode(self) -> bytes:
        """Return the value of its row."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, value: bytes) -> TableState:
        """Undo `encode`; raises `StoreError`."""
        try:
            return cls(**json.loads(value))
        except (ValueError, TypeError) as error:
            raise corrupt("the state of a table") from error


@dataclass(slots=True)
class EntryRow:
    """A signed message in a table."""

    header: bytes
    is_excerpt: bool
    content_bytes: int
    kept: int
    """Has a bit for each record that a key row names; while it waits, for each that may enter."""
    newest: int = 0
    """Has a bit for each record that is the newest of its key."""
    present: int = 0
    """How many records its content has."""
    cut_at: int = 0
    """It is to be cut once it keeps no more records than this."""

    @property
    def size_bytes(self) -> int:
        """What it is charged."""
        return _ENTRY_BYTES + len(self.header) + self.content_bytes + self.present // 4

    def encode(self) -> bytes:
        """Return the value of its row."""
        width = -(-self.kept.bit_length() // 8)
        kind = _EXCERPT if self.is_excerpt else _BLOB
        sizes = self.content_bytes, self.present, self.cut_at, len(self.header), width
        bitmaps = self.kept.to_bytes(width), self.newest.to_bytes(width)
        return b"".join((_ENTRY.pack(kind, *sizes), self.header, *bitmaps))

    @classmethod
    def decode(cls, value: bytes) -> EntryRow:
        """Undo `encode`; raises `StoreError`."""
        try:
            kind, content_bytes, present, cut_at, header_bytes, width = _ENTRY.unpack_from(value)
        except struct_error as error:
            raise corrupt("an entry of a table") from error
        end = _ENTRY.size + header_bytes
        if len(value) != end + 2 * width:
            raise corrupt("an entry of a table")
        kept = int.from_bytes(value[end : end + width])
        newest = int.from_bytes(value[end + width :])
        header = value[_ENTRY.size : end]
        return cls(header, kind == _EXCERPT, content_bytes, kept, newest, present, cut_at)


class KeyMarks(NamedTuple):
    """What a relay knows of a key beside its records. It has no signature."""

    floor: bytes = b""
    """Its records up to this order are erased."""
    repeats: tuple[tuple[bytes, bytes], ...] = ()
    """The order of each record that would be the newest but repeats an id, and of its original."""


NO_MARKS: Final = KeyMarks()


class KeyRow(NamedTuple):
    """What a table keeps of a key."""

    slots: list[tuple[int, int]]
    """Entry and index of its newest record, and then of the originals that its marks name."""
    marks: KeyMarks = NO_MARKS
    mark_number: int = 0
    """Where the feed has its marks."""
    is_shared: bool = False
    """Whether several senders have written the key."""

    def encode(self) -> bytes:
        """Return the value of its row."""
        count = (len(self.slots) | _SHARED * self.is_shared).to_bytes()
        slots = b"".join([slot_bytes(*each) for each in self.slots])
        if not self.mark_number:
            return count + slots
        floor = self.marks.floor or bytes(ORDER_BYTES)
        marks = number_bytes(self.mark_number), floor, *chain(*self.marks.repeats)
        return b"".join((count, slots, *marks))

    @classmethod
    def decode(cls, value: bytes) -> KeyRow:
        """Undo `encode`."""
        is_shared = value[0] >= _SHARED
        end = 1 + _SLOT_BYTES * (value[0] & ~_SHARED)
        slots = [
            divmod(int.from_bytes(value[at : at + _SLOT_BYTES]), 1 << 8 * INDEX_BYTES)
            for at in range(1, end, _SLOT_BYTES)
        ]
        if end == len(value):
            return cls(slots, NO_MARKS, 0, is_shared)
        number = int.from_bytes(value[end : end + NUMBER_BYTES])
        floor, *orders = split_orders(value[end + NUMBER_BYTES :])
        repeats = tuple(zip(orders[::2], orders[1::2], strict=False))
        return cls(slots, KeyMarks(floor if any(floor) else b"", repeats), number, is_shared)


def slot_bytes(number: int, index: int) -> bytes:
    """Return how a key row names a record."""
    return (number << 8 * INDEX_BYTES | index).to_bytes(_SLOT_BYTES)


def number_bytes(number: int) -> bytes:
    """Return how a key has an entry's number."""
    return number.to_bytes(NUMBER_BYTES)


def split_orders(data: bytes) -> list[bytes]:
    """Return the orders that follow each other in a value."""
    return list(map(bytes, batched(data, ORDER_BYTES, strict=False)))


def corrupt(what: str) -> StoreError:
    """Return the error for a row that is missing or malformed."""
    return StoreError(f"{what} cannot be read", where="tables", code="store.corrupt")
