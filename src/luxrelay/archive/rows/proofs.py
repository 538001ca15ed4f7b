"""Day roots, which grow message by message, and paths, built from a whole day. Pure.

`luxrelay.bus.inclusion` defines the tree and checks a path; it needs none of the archive.

Source: LP-6440's proofs of inclusion; decision J11.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce

from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.inclusion import InclusionProof, join, leaf, seal
from luxrelay.errors import ArchiveArgumentError


class GrowingTree:
    """The tree of a day, of which only the tops of its full subtrees are kept: its peaks.

    Args:
        count: Leaves so far.
        peaks: As `peaks` gave them then.

    """

    def __init__(self, count: int = 0, peaks: bytes = b"") -> None:
        self.count = count
        self._peaks = [peaks[at : at + HASH_BYTES] for at in range(0, len(peaks), HASH_BYTES)]

    @property
    def peaks(self) -> bytes:
        """One node of 32 bytes for each bit that is set in ``count``, the largest first."""
        return b"".join(self._peaks)

    def append(self, seq: int, content_id: bytes) -> None:
        """Add the next message, in order of sequence and content id."""
        node, carry = leaf(seq, content_id), self.count
        while carry & 1:
            node, carry = join(self._peaks.pop(), node), carry >> 1
        self._peaks.append(node)
        self.count += 1

    def root(self, namespace: bytes, day: int) -> bytes:
        """Return the root of the day.

        Raises:
            ArchiveArgumentError: a day without messages has none.

        """
        if not self.count:
            raise ArchiveArgumentError("a day without messages has no root", where="day_root")
        top = reduce(lambda right, left: join(left, right), reversed(self._peaks))
        return seal(namespace, day, self.count, top)


def prove(
    namespace: bytes, day: int, messages: Iterable[tuple[int, bytes]], wanted: tuple[int, bytes]
) -> InclusionProof:
    """Return the proof that ``wanted`` is one of ``messages``.

    Raises:
        ArchiveArgumentError: it is none of them.

    """
    ordered = sorted(messages)
    if wanted not in ordered:
        raise ArchiveArgumentError("the message does not belong to that day", where="prove")
    index = ordered.index(wanted)
    path = tuple(_path([leaf(*each) for each in ordered], index))
    return InclusionProof(namespace=namespace, day=day, count=len(ordered), index=index, path=path)


def _level(nodes: Sequence[bytes]) -> list[bytes]:
    """Return the next level; an odd last node rises as it is."""
    joined = [join(*nodes[at : at + 2]) for at in range(0, len(nodes) - 1, 2)]
    return joined + list(nodes[len(joined) * 2 :])


def _path(nodes: Sequence[bytes], index: int) -> list[bytes]:
    path = []
    while len(nodes) > 1:
        sibling = index ^ 1
        if sibling < len(nodes):
            path.append(nodes[sibling])
        nodes, index = _level(nodes), index >> 1
    return path
