"""The leaves of a pack's hash tree, which both formats share. No I/O.

    leaf := SHA-256(salt ‖ cellLen u32 ‖ cell ‖ payload)

Source: docs/reference/wire-formats.md.
"""

import struct
from collections.abc import Sequence
from typing import Final

from luxrelay.bus.crypto.row_hashes import Column, sha256_rows
from luxrelay.bus.records.body import LENGTH_BYTES, Columns

SEED_BYTES: Final = 32
SALT_BYTES: Final = 16


def leaves(salts: bytes, columns: Columns) -> bytes:
    """Return the joined leaves of some records, given their joined salts."""
    payloads, cells = columns
    between: list[Column] = [(bytes(LENGTH_BYTES * len(payloads)), LENGTH_BYTES)]
    if cells is not None:
        lengths = struct.pack(f">{len(cells)}I", *map(len, cells))
        between = [(lengths, LENGTH_BYTES), _listed(cells)]
    return sha256_rows([(salts, SALT_BYTES), *between, _listed(payloads)])


def _listed(values: Sequence[bytes]) -> list[bytes]:
    """Return a column as a list, without a copy if it is one; a tuple would mean an even column."""
    return values if isinstance(values, list) else list(values)
