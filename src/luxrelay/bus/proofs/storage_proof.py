"""The Merkle tree by which one signature covers the storage receipts of many requests.

    node := SHA3-256(tag ‖ the lower of two hashes ‖ the higher)

A path shows nothing of the other leaves. Each leaf is first paired with a salt, so a neighbour
cannot confirm a guess; and all paths have one length, so none shows how many leaves there are.

Salts and fillers are derived from a seed. If the relay that asks could choose them, it could have a
peer sign for a statement that the peer has never checked.
"""

from collections.abc import Sequence
from functools import reduce
from hashlib import sha3_256, shake_256
from typing import Final

_TAG: Final = b"lux.relay.storage-proof.v1\x00"
_HASH_BYTES: Final = 32
_DEPTH: Final = 7
LEAVES_MAX: Final = 1 << _DEPTH
PATH_BYTES: Final = (1 + _DEPTH) * _HASH_BYTES


class ProofTree:
    """A tree over 1 to `LEAVES_MAX` digests."""

    def __init__(self, leaves: Sequence[bytes], seed: bytes) -> None:
        random = _split(shake_256(seed).digest((len(leaves) + _DEPTH) * _HASH_BYTES))
        self._salts, fillers = random[_DEPTH:], random[:_DEPTH]
        level = list(map(_node, leaves, self._salts, strict=False))
        self._levels: list[list[bytes]] = []
        for filler in fillers:
            self._levels.append([*level, filler] if len(level) % 2 else level)
            level = list(map(_node, self._levels[-1][::2], self._levels[-1][1::2], strict=False))
        (self.root,) = level

    def path(self, leaf: int) -> bytes:
        """Return the hashes that lead from a leaf to the root."""
        siblings = [level[leaf >> height ^ 1] for height, level in enumerate(self._levels)]
        return b"".join([self._salts[leaf], *siblings])


def root_of(leaf: bytes, path: bytes) -> bytes:
    """Return where a path leads; an empty one leads to the leaf itself."""
    return reduce(_node, _split(path), leaf)


def _node(one: bytes, other: bytes) -> bytes:
    return sha3_256(_TAG + one + other if one < other else _TAG + other + one).digest()


def _split(data: bytes) -> list[bytes]:
    return [data[at : at + _HASH_BYTES] for at in range(0, len(data), _HASH_BYTES)]
