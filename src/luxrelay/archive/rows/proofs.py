"""Day roots, which grow message by message, and paths, built from a whole day. Pure.

`luxrelay.bus.inclusion` defines the tree and checks a path; it needs none of the archive.

Source: LP-6440's proofs of inclusion; decision J11.

Does no I/O.
"""

from bisect import bisect_left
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


class DayTree:
    """The whole tree of a day, from the sequence and the content id of each of its messages."""

    def __init__(self, namespace: bytes, day: int, messages: Iterable[tuple[int, bytes]]) -> None:
        self._namespace = namespace
        self._day = day
        self._messages = sorted(messages)
        self._levels = [[leaf(*each) for each in self._messages]]
        while len(self._levels[-1]) > 1:
            self._levels.append(_level(self._levels[-1]))

    def prove(self, wanted: tuple[int, bytes]) -> InclusionProof:
        """Return the proof of one of the messages; it hashes nothing.

        Raises:
            ArchiveArgumentError: it is none of them.

        """
        index = bisect_left(self._messages, wanted)
        if self._messages[index : index + 1] != [wanted]:
            raise ArchiveArgumentError("the message does not belong to that day", where="prove")
        siblings = ((nodes, (index >> height) ^ 1) for height, nodes in enumerate(self._levels))
        return InclusionProof(
            namespace=self._namespace,
            day=self._day,
            count=len(self._messages),
            index=index,
            path=tuple(nodes[at] for nodes, at in siblings if at < len(nodes)),
        )


def _level(nodes: Sequence[bytes]) -> list[bytes]:
    """Return the next level; an odd last node rises as it is."""
    joined = [join(*nodes[at : at + 2]) for at in range(0, len(nodes) - 1, 2)]
    return joined + list(nodes[len(joined) * 2 :])
