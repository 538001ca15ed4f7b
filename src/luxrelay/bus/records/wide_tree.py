"""The hash tree of a pack of format 1, and the part of it that an excerpt has. No I/O.

    salt i := bytes 16 i to 16 (i + 1) of SHAKE-128(seed)
    branch := SHA-256(up to 64 leaves)
    root   := SHA-256(up to 64 branches)

    tree := for each branch: shown u64 ‖ its part
    part := branch, if no bit of `shown` is set; else for each record, from the lowest bit:
            salt ‖ cellLen u32 ‖ payloadLen u32 ‖ cell ‖ payload, or its leaf

Source: docs/reference/wire-formats.md.
"""

import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256, shake_128
from itertools import batched
from typing import Final, NamedTuple

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.crypto.row_hashes import sha256_rows, split
from luxrelay.bus.records.body import Columns, rows_in
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.leaves import SALT_BYTES, leaves

_FAN_OUT: Final = 64
_LENGTHS: Final = struct.Struct(">II")


class _Shown(NamedTuple):
    salt: bytes
    row: Row


type _Branch = bytes | tuple[bytes | _Shown, ...]
"""Its hash if it shows no record; otherwise each record, or the leaf of an omitted one."""


def wide_root(seed: bytes, columns: Columns) -> bytes:
    """Return the root of all records of a pack."""
    nodes = leaves(_salts(seed, len(columns[0])), columns)
    return sha256(sha256_rows([(nodes, HASH_BYTES * _FAN_OUT)])).digest()


@dataclass(frozen=True)
class WideTree:
    """Some records of a pack, with what it takes to compute the root."""

    _branches: tuple[_Branch, ...]

    @classmethod
    def whole(cls, seed: bytes, columns: Columns) -> WideTree:
        """Return the tree of all records of a pack."""
        salts = split(_salts(seed, len(columns[0])), SALT_BYTES)
        records = map(_Shown, salts, rows_in(columns), strict=True)
        return cls(tuple(batched(records, _FAN_OUT, strict=False)))

    @classmethod
    def read(cls, reader: ByteReader, count: int) -> WideTree:
        """Return the tree with which an excerpt ends; raises the reader's error."""
        sizes = (min(_FAN_OUT, count - at) for at in range(0, count, _FAN_OUT))
        tree = cls(tuple(_read_branch(reader, size) for size in sizes))
        reader.end()
        return tree

    def encode(self) -> bytes:
        """Return what `read` reads."""
        parts: list[bytes] = []
        for branch in self._branches:
            if isinstance(branch, bytes):
                parts += bytes(8), branch
                continue
            shown = sum(1 << at for at, each in enumerate(branch) if isinstance(each, _Shown))
            parts.append(shown.to_bytes(8))
            for each in branch:
                if isinstance(each, bytes):
                    parts.append(each)
                    continue
                payload, cell = each.row
                parts += each.salt, _LENGTHS.pack(len(cell), len(payload)), cell, payload
        return b"".join(parts)

    @cached_property
    def rows(self) -> Mapping[int, Row]:
        """The records that it shows, by ascending index."""
        return {
            index: each.row
            for number, branch in enumerate(self._branches)
            if isinstance(branch, tuple)
            for index, each in enumerate(branch, number * _FAN_OUT)
            if isinstance(each, _Shown)
        }

    def root(self) -> bytes:
        """Return what the sender has signed."""
        return sha256(b"".join(map(_branch_hash, self._branches))).digest()

    def only(self, indexes: Collection[int]) -> WideTree:
        """Return the tree of those of its records that have one of these indexes."""
        wanted = frozenset(indexes)
        numbered = enumerate(self._branches)
        return WideTree(tuple(_reduced(x, number * _FAN_OUT, wanted) for number, x in numbered))


def _salts(seed: bytes, count: int) -> bytes:
    return shake_128(seed).digest(SALT_BYTES * count)


def _leaf(record: bytes | _Shown) -> bytes:
    if isinstance(record, bytes):
        return record
    payload, cell = record.row
    return leaves(record.salt, ([payload], [cell]))


def _branch_hash(branch: _Branch) -> bytes:
    return branch if isinstance(branch, bytes) else sha256(b"".join(map(_leaf, branch))).digest()


def _reduced(branch: _Branch, first: int, wanted: frozenset[int]) -> _Branch:
    if isinstance(branch, bytes):
        return branch
    kept = tuple(
        each if index in wanted else _leaf(each) for index, each in enumerate(branch, first)
    )
    return kept if any(isinstance(each, _Shown) for each in kept) else _branch_hash(kept)


def _read_branch(reader: ByteReader, size: int) -> _Branch:
    shown = reader.within(reader.u64("shown"), "shown", 0, (1 << size) - 1)
    if not shown:
        return reader.take(HASH_BYTES, "branch")
    return tuple(
        _read_record(reader) if shown >> at & 1 else reader.take(HASH_BYTES, "leaf")
        for at in range(size)
    )


def _read_record(reader: ByteReader) -> _Shown:
    salt = reader.take(SALT_BYTES, "salt")
    cell_bytes, payload_bytes = _LENGTHS.unpack(reader.take(_LENGTHS.size, "lengths"))
    cell = reader.take(cell_bytes, "cell")
    return _Shown(salt, (reader.take(payload_bytes, "payload"), cell))
