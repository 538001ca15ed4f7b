"""The hash tree of a pack of format 2, and the part of it that an excerpt has. No I/O.

*A node has four children.* A record's proof then has at most 18 hashes, and the sender pays a third
of a hash for each record beside its leaf.
*The salts come from a tree of seeds*, in which a seed has sixteen children. An excerpt has one seed
for each subtree that it shows whole. With a salt for each record, which does not compress, the
erasure of one record could make a pack many times as large.

Source: docs/reference/wire-formats.md.
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256, shake_128
from itertools import batched, chain, groupby, pairwise
from typing import Final

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.crypto.row_hashes import sha256_rows, split
from luxrelay.bus.records.body import (
    Columns,
    columns_of,
    decode_body,
    encode_body,
    read_head,
    rows_in,
)
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.leaves import SALT_BYTES, SEED_BYTES, leaves
from luxrelay.bus.seq_ranges import of_seqs

_HASH_BITS: Final = 2
_SEED_BITS: Final = 4
"""A node at level L covers 2 ** (bits * L) records."""
_SEED_LEVELS: Final = 3
_RANGE: Final = struct.Struct(">HH")

type _Place = tuple[int, int]
"""A node's level, from 0 for a record's, and its number within that."""
type _Ranges = list[tuple[int, int]]
"""Each range has its first index, and the one after its last."""


def narrow_root(seed: bytes, columns: Columns) -> bytes:
    """Return the root of all records of a pack."""
    nodes = leaves(_salts(seed, _SEED_LEVELS, len(columns[0])), columns)
    while len(nodes) > HASH_BYTES:
        nodes = sha256_rows([(nodes, HASH_BYTES << _HASH_BITS)])
    return nodes


@dataclass(frozen=True)
class NarrowTree:
    """Some records of a pack, with what it takes to compute the root."""

    count: int
    rows: Mapping[int, Row]
    _seeds: Mapping[_Place, bytes]
    _hashes: Mapping[_Place, bytes]
    _is_compressed: bool

    @classmethod
    def whole(cls, seed: bytes, columns: Columns, *, is_compressed: bool) -> NarrowTree:
        """Return the tree of all records of a pack."""
        rows = dict(enumerate(rows_in(columns)))
        return cls(len(rows), rows, {(_SEED_LEVELS, 0): seed}, {}, is_compressed)

    @classmethod
    def read(cls, reader: ByteReader, count: int, blob_len: int) -> NarrowTree:
        """Return the tree with which an excerpt ends; raises the reader's error."""
        ranges: _Ranges = list(
            _RANGE.iter_unpack(reader.take(_RANGE.size * reader.u16("ranges"), "ranges"))
        )
        bounds = list(chain.from_iterable(ranges))
        if bounds != sorted(set(bounds)) or max(bounds, default=0) > count:
            raise reader.fail("the ranges of records are out of order")
        seeds = {
            place: reader.take(SEED_BYTES if place[0] == _SEED_LEVELS else SALT_BYTES, "seed")
            for place in _seed_places(ranges, count)
        }
        hashes = {place: reader.take(HASH_BYTES, "hash") for place in _hash_places(ranges, count)}
        indexes = [index for each in ranges for index in range(*each)]
        body = reader.data[reader.offset :]
        head = read_head(body, len(body), len(indexes), blob_len)
        if head is None or (columns := decode_body(body, head, len(indexes))) is None:
            raise reader.fail("the records are malformed")
        rows = dict(zip(indexes, rows_in(columns), strict=True))
        return cls(count, rows, seeds, hashes, bool(head.frame_bytes))

    def encode(self) -> bytes:
        """Return what `read` reads."""
        ranges = _ranges(self.rows)
        parts = [len(ranges).to_bytes(2), *(_RANGE.pack(*each) for each in ranges)]
        parts += *self._seeds.values(), *self._hashes.values()
        parts.append(
            encode_body(columns_of(self.rows.values()), compress=self._is_compressed, pad=False)
        )
        return b"".join(parts)

    def root(self) -> bytes:
        """Return what the sender has signed."""
        return self._levels[-1][0]

    def only(self, indexes: Collection[int]) -> NarrowTree:
        """Return the tree of those of its records that have one of these indexes."""
        rows = {index: self.rows[index] for index in sorted(self.rows.keys() & indexes)}
        ranges = _ranges(rows)
        seeds = {place: self._seed_at(*place) for place in _seed_places(ranges, self.count)}
        places = _hash_places(ranges, self.count)
        hashes = {(level, number): self._levels[level][number] for level, number in places}
        return NarrowTree(self.count, rows, seeds, hashes, self._is_compressed)

    def _seed_at(self, level: int, number: int) -> bytes:
        if (seed := self._seeds.get((level, number))) is not None:
            return seed
        parent, child = divmod(number, 1 << _SEED_BITS)
        return split(_children(self._seed_at(level + 1, parent)), SALT_BYTES)[child]

    @cached_property
    def _levels(self) -> list[dict[int, bytes]]:
        """Every node that it has or can compute, by level and number."""
        salts = b"".join(
            _salts(seed, level, self.count - (number << _SEED_BITS * level))
            for (level, number), seed in self._seeds.items()
        )
        levels = [dict[int, bytes]() for _ in range(_height(self.count) + 1)]
        shown = split(leaves(salts, columns_of(self.rows.values())), HASH_BYTES)
        levels[0].update(zip(self.rows, shown, strict=True))
        for (level, number), node in self._hashes.items():
            levels[level][number] = node
        for below, above in pairwise(levels):
            for number, children in groupby(sorted(below), lambda each: each >> _HASH_BITS):
                above[number] = sha256(b"".join(map(below.__getitem__, children))).digest()
        return levels


def _children(seed: bytes) -> bytes:
    return shake_128(seed).digest(SALT_BYTES << _SEED_BITS)


def _salts(seed: bytes, level: int, count_max: int) -> bytes:
    """Return the first salts below a seed, joined."""
    joined, size = seed, len(seed)
    for below in reversed(range(level)):
        needed = -(-count_max >> _SEED_BITS * below)
        joined = b"".join(map(_children, split(joined, size)))[: needed * SALT_BYTES]
        size = SALT_BYTES
    return joined


def _height(count: int) -> int:
    return -(-(count - 1).bit_length() // _HASH_BITS)


def _ranges(indexes: Iterable[int]) -> _Ranges:
    return [(first, last + 1) for first, last in of_seqs(indexes)]


def _seed_places(ranges: _Ranges, count: int) -> Iterator[_Place]:
    return _highest(ranges, count, _SEED_BITS, _SEED_LEVELS)


def _hash_places(ranges: _Ranges, count: int) -> Iterator[_Place]:
    between = batched([0, *chain.from_iterable(ranges), count], 2, strict=True)
    return _highest(between, count, _HASH_BITS, _height(count))


def _highest(
    ranges: Iterable[tuple[int, ...]], count: int, bits: int, top: int
) -> Iterator[_Place]:
    """Yield from left to right the highest nodes whose records all lie in one of the ranges."""
    for start, end in ranges:
        first = start
        while first < end:
            level = top
            while first % (span := 1 << bits * level) or min(first + span, count) > end:
                level -= 1
            yield level, first // span
            first += span
