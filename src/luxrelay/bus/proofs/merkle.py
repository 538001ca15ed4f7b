"""`MerkleTree`: finds in which of 65,536 buckets two sets of content ids differ. Pure.

*Shape*: a bucket is (XOR of its ids, their count), selected by the first two bytes of an id. Each
of 256 level-1 nodes has 256 buckets, and one root has the nodes. Node = SHA3-256 of its buckets in
order, each as 32 bytes XOR ‖ count, u64 big-endian; root = SHA3-256 of the nodes in order.

*Updates* only XOR and count; changed nodes are hashed on demand. New ids are buffered until there
are WAITING_MAX of them or the tree is read, because updating a table that is in the CPU cache costs
a tenth as much as one that other work has pushed out.
*Comparison*: the root, then the nodes, then the buckets of nodes that differ, then the ids of
buckets that differ, which the store reads from its rows.
*Threads*: the caller must serialise writers and `changed` with one lock, and readers of the hashes
with another; no writer has to wait for the hashing itself.
*Bounds*: 2.8 MB for any number of ids, plus a buffer of WAITING_MAX ids and one batch.
*Not a proof*: an attacker who can choose ids can make two sets of the same size look equal. Use the
tree only for repair between peers.
*Deviations*: the document hashes at every change; here a chunk of 1,000 ids holds the lock for less
than 100 microseconds.

Source: retention document, "Merkle Tree Implications"; decisions J4, J11.
"""

from collections.abc import Iterable, Sequence
from hashlib import sha3_256
from itertools import islice
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from luxrelay.errors import StoreArgumentError

NODES: Final = 256
BUCKETS: Final = 65_536
_PER_NODE: Final = BUCKETS // NODES
_ID_BYTES: Final = 32
BUCKET_BYTES: Final = _ID_BYTES + 8
"""One bucket on the wire: XOR ‖ count, u64 big-endian."""
TABLE_BYTES: Final = BUCKETS * BUCKET_BYTES
"""Bytes of a whole tree's buckets."""
NODE_BUCKETS_BYTES: Final = _PER_NODE * BUCKET_BYTES

WAITING_MAX: Final = 4_096
"""The number of buffered ids at which they are XORed into the tree."""
_CHUNK: Final = 4_096
"""Ids updated at a time; below 65,536, because each is numbered in two bytes."""
_WORDS: Final = BUCKET_BYTES // 8
_XOR_WORDS: Final = _ID_BYTES // 8
_ROW: Final = f"V{BUCKET_BYTES}"


def bucket_of(content_id: bytes) -> int:
    """Return the bucket of an id: its first two bytes."""
    return content_id[0] << 8 | content_id[1]


def bucket_prefix(bucket: int) -> bytes:
    """Return the two bytes with which every id of ``bucket`` begins."""
    return bucket.to_bytes(2, "big")


def root_of(nodes: Sequence[bytes]) -> bytes:
    """Return the root over 256 level-1 hashes."""
    return sha3_256(b"".join(nodes)).digest()


def differing_nodes(ours: Sequence[bytes], theirs: Sequence[bytes]) -> list[int]:
    """Return which level-1 nodes differ.

    Raises:
        StoreArgumentError: either is not 256 hashes.

    """
    if len(ours) != NODES or len(theirs) != NODES:
        raise StoreArgumentError(f"a tree has {NODES} nodes", where="differing_nodes")
    return [index for index in range(NODES) if ours[index] != theirs[index]]


def differing_buckets(node: int, ours: bytes, theirs: bytes) -> list[int]:
    """Return which buckets of a node differ, by XOR or by count.

    Raises:
        StoreArgumentError: either has not the length of 256 buckets.

    """
    if len(ours) != NODE_BUCKETS_BYTES or len(theirs) != NODE_BUCKETS_BYTES:
        raise StoreArgumentError("a node has 256 buckets of 40 bytes", where="differing_buckets")
    shape = (_PER_NODE, BUCKET_BYTES)
    mine = np.frombuffer(ours, np.uint8).reshape(shape)
    other = np.frombuffer(theirs, np.uint8).reshape(shape)
    found: list[int] = np.flatnonzero((mine != other).any(axis=1)).tolist()
    return [node * _PER_NODE + index for index in found]


class MerkleTree:
    """A set of content ids, summarised in 65,536 buckets; not thread-safe."""

    __slots__ = ("_cells", "_dirty", "_last", "_nodes", "_waiting")

    def __init__(self, content_ids: Iterable[bytes] = ()) -> None:
        """Start with ``content_ids``, which must be distinct."""
        self._cells: NDArray[np.uint64] = np.zeros((BUCKETS, _WORDS), np.uint64)
        self._last: NDArray[np.uint16] = np.empty(BUCKETS, np.uint16)
        """Has for each bucket the index of its last id in a chunk; used to find ids that
        collide."""
        self._waiting = bytearray()
        self._nodes: list[bytes] = [b""] * NODES
        self._dirty: NDArray[np.bool_] = np.ones(NODES, np.bool_)
        ids = iter(content_ids)
        while chunk := list(islice(ids, _CHUNK)):
            self.xor_batch(chunk)

    def __eq__(self, other: object) -> bool:
        """Two trees are equal when every bucket is."""
        return isinstance(other, MerkleTree) and bool(np.array_equal(self._table(), other._table()))

    __hash__ = None  # type: ignore[assignment]  # a tree is mutable

    def insert(self, content_id: bytes) -> None:
        """Add an id."""
        self.xor_batch((content_id,))

    def remove(self, content_id: bytes) -> None:
        """Remove an id."""
        self.xor_batch((content_id,), removed=True)

    def xor_batch(self, content_ids: Sequence[bytes], *, removed: bool = False) -> None:
        """Add or remove ``content_ids``; XOR is its own inverse.

        Never add an id that is present or remove one that is absent: the tree cannot detect either.
        """
        self._settle()
        self._xor(b"".join(content_ids), removed=removed)

    def extend(self, joined: bytes) -> None:
        """Add the 32-byte ids in ``joined``; they are buffered, so small calls are cheap."""
        self._waiting += joined
        if len(self._waiting) >= WAITING_MAX * _ID_BYTES:
            self._settle()

    def _settle(self) -> None:
        waiting, self._waiting = self._waiting, bytearray()
        self._xor(waiting)

    def _table(self) -> NDArray[np.uint64]:
        """Apply the buffered ids and return the buckets as rows of words."""
        if self._waiting:
            self._settle()
        return self._cells

    def _xor(self, joined: bytes | bytearray, *, removed: bool = False) -> None:
        words = np.frombuffer(joined, np.uint64).reshape(-1, _XOR_WORDS)
        buckets = np.frombuffer(joined, ">u2")[:: _ID_BYTES // 2].astype(np.intp)
        for start in range(0, len(buckets), _CHUNK):
            chunk = slice(start, start + _CHUNK)
            self._xor_chunk(buckets[chunk], words[chunk], removed=removed)

    def _xor_chunk(
        self, buckets: NDArray[np.intp], words: NDArray[np.uint64], *, removed: bool
    ) -> None:
        """Update the buckets of a chunk of ids in one vectorised step."""
        change: Any = np.subtract if removed else np.add
        self._dirty[buckets >> 8] = True
        rows = self._cells.take(buckets, axis=0)
        sums, counts = rows[:, :_XOR_WORDS], rows[:, _XOR_WORDS]
        sums ^= words
        change(counts, np.uint64(1), out=counts)
        # Rows of ids in the same bucket would overwrite each other, so merge them into the row of
        # the last one. It is found by writing each index over the previous one.
        order = np.arange(len(buckets), dtype=np.uint16)
        self._last[buckets] = order
        last = self._last[buckets]
        shared = np.flatnonzero(last != order)
        if len(shared):
            into = last[shared]
            np.bitwise_xor.at(sums, into, words[shared])
            change.at(counts, into, np.uint64(1))
            rows[shared] = rows[into]
        # Writing a row as one 40-byte value is twice as fast as writing five words.
        self._cells.view(_ROW)[:, 0][buckets] = rows.view(_ROW)[:, 0]

    def dump(self) -> bytes:
        """Return the buckets as `TABLE_BYTES` bytes in native byte order."""
        return self._table().tobytes()

    @classmethod
    def of_dump(cls, data: bytes | memoryview) -> MerkleTree:
        """Return the tree of a `dump`."""
        tree = cls()
        tree._cells = np.frombuffer(data, np.uint64).reshape(BUCKETS, _WORDS).copy()
        return tree

    def subtract(self, other: MerkleTree) -> None:
        """Remove the ids of ``other``, which must all be present."""
        ids, mine, theirs = _XOR_WORDS, self._table(), other._table()
        np.bitwise_xor(mine[:, :ids], theirs[:, :ids], out=mine[:, :ids])
        self._dirty |= (theirs[:, ids].reshape(NODES, _PER_NODE) != 0).any(axis=1)
        mine[:, ids] -= theirs[:, ids]

    def add(self, other: MerkleTree) -> None:
        """Add the ids of ``other``, which must all be absent."""
        ids, mine, theirs = _XOR_WORDS, self._table(), other._table()
        np.bitwise_xor(mine[:, :ids], theirs[:, :ids], out=mine[:, :ids])
        self._dirty |= (theirs[:, ids].reshape(NODES, _PER_NODE) != 0).any(axis=1)
        mine[:, ids] += theirs[:, ids]

    def __len__(self) -> int:
        """Return the number of ids."""
        return int(self._table()[:, _XOR_WORDS].sum())

    def buckets(self, node: int) -> bytes:
        """Return the 256 buckets of a level-1 node, each XOR ‖ count.

        Raises:
            StoreArgumentError: there is no such node.

        """
        if not 0 <= node < NODES:
            raise StoreArgumentError(f"node must be 0 to {NODES - 1}", where="MerkleTree.buckets")
        rows = self._table()[node * _PER_NODE : (node + 1) * _PER_NODE].copy()
        counts = rows[:, _XOR_WORDS]
        rows[:, _XOR_WORDS] = counts.astype(">u8").view(np.uint64)
        return rows.tobytes()

    def changed(self) -> list[tuple[int, bytes]]:
        """Return the nodes that changed since the last call, each with its buckets."""
        self._table()
        indexes: list[int] = np.flatnonzero(self._dirty).tolist()
        self._dirty[:] = False
        return [(index, self.buckets(index)) for index in indexes]

    def rehash(self, changed: Iterable[tuple[int, bytes]]) -> list[bytes]:
        """Rehash the ``changed`` nodes and return all 256 level-1 hashes.

        It shares no state with `xor_batch`, so the tree may change meanwhile.
        """
        for index, buckets in changed:
            self._nodes[index] = sha3_256(buckets).digest()
        return self._nodes.copy()

    def nodes(self) -> list[bytes]:
        """Return the 256 level-1 hashes; hashes what changed since the last call."""
        return self.rehash(self.changed())

    def root(self) -> bytes:
        """Return the hash of everything; equal roots mean equal sets between honest peers."""
        return root_of(self.nodes())
