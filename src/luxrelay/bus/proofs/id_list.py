"""Lists of a key's messages, as hash trees: one hash names a list of any length. Pure.

    Node := "lux.ids.v1" ‖ height u8 ‖ count u16 ‖ entry…
    entry := seq u64 ‖ content id 32                          at height 0
             the first entry below it 40 ‖ SHA3-256(Node) 32  above

Entries ascend, so a reader of a lane needs one leaf at a time. A node needs no signature, since its
parent has its hash. The owner signs one only to give it to a relay ahead of the root.

Source: vectors/owners/FORMAT.md.
"""

import hashlib
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.fees.fee import verify_digest
from luxrelay.bus.keys import SigningKey
from luxrelay.errors import PolicyError

TAG_NODE: Final = b"lux.ids.v1"
ENTRIES_MAX: Final = 1000
"""The most entries in a tree node, which keeps it no longer than a signed policy."""
_HEAD_BYTES: Final = len(TAG_NODE) + 3
_ENTRY_BYTES: Final = 8 + HASH_BYTES
NODE_BYTES_MAX: Final = _HEAD_BYTES + ENTRIES_MAX * (_ENTRY_BYTES + HASH_BYTES)
_CACHED_MAX: Final = 256


def entry_of(seq: int, content_id: bytes) -> bytes:
    """Return how a list names a message."""
    return seq.to_bytes(8) + content_id


def node_hash(node: bytes) -> bytes:
    """Return the name of a node."""
    return hashlib.sha3_256(node).digest()


def build(entries: Iterable[bytes], keep: Callable[[bytes], None]) -> tuple[bytes, int]:
    """Return the root and the number of ascending entries; ``keep`` gets children first."""
    levels: list[list[bytes]] = [[]]

    def close(height: int) -> bytes:
        rows, levels[height] = levels[height], []
        keep(node := TAG_NODE + bytes([height]) + len(rows).to_bytes(2) + b"".join(rows))
        return b"".join(rows[:1])[:_ENTRY_BYTES] + node_hash(node)

    def add(height: int, row: bytes) -> None:
        if height == len(levels):
            levels.append([])
        if len(levels[height]) == ENTRIES_MAX:
            add(height + 1, close(height))
        levels[height].append(row)

    count = height = 0
    for entry in entries:
        add(0, entry)
        count += 1
    while height < len(levels) - 1:
        add(height + 1, close(height))
        height += 1
    return close(height)[-HASH_BYTES:], count


def height_of(node: bytes) -> int:
    """Return 0 for a leaf."""
    return int.from_bytes(node[len(TAG_NODE) : len(TAG_NODE) + 1])


def _row_bytes(node: bytes) -> int:
    return _ENTRY_BYTES + HASH_BYTES if height_of(node) else _ENTRY_BYTES


def _starts(node: bytes) -> range:
    return range(_HEAD_BYTES, len(node), _row_bytes(node))


def children(node: bytes) -> list[bytes]:
    """Return the hashes of the nodes below one."""
    starts = _starts(node) if height_of(node) else ()
    return [node[at + _ENTRY_BYTES : at + _ENTRY_BYTES + HASH_BYTES] for at in starts]


class Nodes:
    """The nodes that somebody has; this base has none, and wants none."""

    def __len__(self) -> int:
        return 0

    def get(self, name: bytes) -> bytes | None:
        """Return the node with a hash."""
        del name
        return None

    def missing(self, roots: Sequence[bytes]) -> list[bytes]:
        """Return the hashes of the next few nodes to ask peers for."""
        del roots
        return []

    def find(self, root: bytes, entry: bytes) -> bool | bytes:
        """Return whether a list has an entry, or the hash of the node that is needed to say so."""
        name = root
        while (node := self.get(name)) is not None:
            if not (row := _row_for(node, entry)) or not height_of(node):
                return row == entry
            name = row[_ENTRY_BYTES:]
        return name


NO_NODES: Final = Nodes()


def _row_for(node: bytes, entry: bytes) -> bytes:
    """Return the last row that is not above an entry; empty if there is none."""
    starts = _starts(node)
    after = bisect_right(starts, entry, key=lambda at: node[at : at + _ENTRY_BYTES])
    return node[starts[after - 1] : starts[after - 1] + starts.step] if after else b""


class NodeCache(Nodes):
    """The nodes that a reader has used last."""

    def __init__(self) -> None:
        self._nodes: OrderedDict[bytes, bytes] = OrderedDict()

    def get(self, name: bytes) -> bytes | None:
        """Return the node with a hash."""
        if name in self._nodes:
            self._nodes.move_to_end(name)
        return self._nodes.get(name)

    def take(self, name: bytes, documents: Sequence[bytes]) -> bool:
        """Keep the node that a relay was asked for; return whether its answer has it."""
        if not documents or node_hash(documents[0]) != name:
            return False
        self._nodes[name] = documents[0]
        if len(self._nodes) > _CACHED_MAX:
            self._nodes.popitem(last=False)
        return True


class SignedNode(NamedTuple):
    """``Node ‖ keyLen u16 ‖ key field ‖ signatureLen u16 ‖ signature``, over the node's hash."""

    node: bytes
    signer: bytes
    signature: bytes

    @classmethod
    def of(cls, node: bytes, key: SigningKey) -> SignedNode:
        """Sign a node."""
        return cls(node, key.public_field, key.sign(node_hash(node)))

    @classmethod
    def decode(cls, data: bytes) -> SignedNode:
        """Parse one without verifying it; raises only `PolicyError`."""
        reader = ByteReader(data, PolicyError, "list of messages")
        head = reader.take(_HEAD_BYTES)
        if (count := int.from_bytes(head[-2:])) > ENTRIES_MAX:
            raise reader.fail(f"a node has at most {ENTRIES_MAX} entries")
        node = head + reader.take(count * _row_bytes(head))
        signed = cls(node, reader.take(reader.u16()), reader.take(reader.u16()))
        reader.end()
        return signed

    def encode(self) -> bytes:
        """Return the document to publish."""
        fields = (len(each).to_bytes(2) + each for each in (self.signer, self.signature))
        return self.node + b"".join(fields)

    def verify(self) -> bool:
        """Return whether ``signer`` made the signature; the signer's authority is not checked."""
        return verify_digest(self.signer, node_hash(self.node), self.signature)
