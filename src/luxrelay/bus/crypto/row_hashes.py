"""SHA-256 of each row of some columns, with ``luxrelay-speedups`` if that is installed.

A hash of a few hundred bytes costs less than Python's call for it, so a table is hashed in one
call. Both backends give the same digests, and neither knows what the rows mean.
"""

from collections.abc import Callable, Sequence
from functools import cache
from hashlib import sha256
from io import BytesIO
from itertools import repeat

from luxrelay.bus.crypto.ed25519 import switched_off

type Column = list[bytes] | EvenColumn
"""A value for each row."""
type EvenColumn = tuple[bytes, int]
"""The values joined, and the size of each; the last may be shorter."""
type HashRows = Callable[[Sequence[Column]], bytes]


def sha256_rows(columns: Sequence[Column]) -> bytes:
    """Return the joined digests of the rows, each of which is its values in the columns' order.

    Raises:
        ValueError: the columns have different numbers of rows.
    """
    return backend()(columns)


@cache
def backend() -> HashRows:
    """Return the backend of this process."""
    if switched_off():
        return with_hashlib
    try:
        import luxrelay_speedups  # noqa: PLC0415  # optional
    except ImportError:
        return with_hashlib
    # A module from an earlier release only verifies signatures.
    return getattr(luxrelay_speedups, "sha256_rows", with_hashlib)


def with_hashlib(columns: Sequence[Column]) -> bytes:
    """Do as `sha256_rows` does, one row after another."""
    values = [split(*x) if isinstance(x, tuple) else x for x in columns]
    rows = values[0] if len(values) == 1 else map(b"".join, zip(*values, strict=True))
    return b"".join([sha256(each).digest() for each in rows])


def split(data: bytes, size: int) -> list[bytes]:
    """Return the values of an even column."""
    return list(map(BytesIO(data).read, repeat(size, -(-len(data) // size))))
