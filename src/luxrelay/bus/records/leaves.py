"""The leaves of a pack's hash tree, which both formats share. No I/O.

    leaf := SHA-256(salt ‖ cellLen u32 ‖ cell ‖ payload)

Source: docs/reference/wire-formats.md.
"""

from collections.abc import Sequence
from hashlib import sha256
from struct import Struct
from typing import Final

from luxrelay.bus.records.body import Columns

SEED_BYTES: Final = 32
SALT_BYTES: Final = 16
_LENGTH: Final = Struct(">I")
_NO_CELL: Final = _LENGTH.pack(0)


def leaves(salts: Sequence[bytes], columns: Columns) -> list[bytes]:
    """Return the leaf of each record."""
    payloads, cells = columns
    if cells is None:
        return [sha256(x).digest() for x in map(_NO_CELL.join, zip(salts, payloads, strict=True))]
    lengths = map(_LENGTH.pack, map(len, cells))
    parts = zip(salts, lengths, cells, payloads, strict=True)
    return [sha256(x).digest() for x in map(b"".join, parts)]
