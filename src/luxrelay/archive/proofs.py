"""Day roots and paths, built from all messages of a namespace's day. Pure.

`luxrelay.bus.inclusion` defines the tree and checks a path; it needs none of the archive.

Source: LP-6440's proofs of inclusion; decision J11.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from luxrelay.bus.inclusion import InclusionProof, join, leaf, seal
from luxrelay.errors import ArchiveArgumentError


def day_root(namespace: bytes, day: int, messages: Iterable[tuple[int, bytes]]) -> bytes:
    """Return the root over (sequence, content id) pairs, in whatever order they come.

    Raises:
        ArchiveArgumentError: there are none: a day without messages has no root.

    """
    leaves = _leaves(messages)
    return seal(namespace, day, len(leaves), _top(leaves))


def prove(
    namespace: bytes, day: int, messages: Iterable[tuple[int, bytes]], wanted: tuple[int, bytes]
) -> InclusionProof:
    """Return the proof that ``wanted`` is one of ``messages``.

    Raises:
        ArchiveArgumentError: it is none of them.

    """
    ordered = sorted(messages)
    if wanted not in ordered:
        raise ArchiveArgumentError("the message is not of that day", where="prove")
    index = ordered.index(wanted)
    path = tuple(_path([leaf(*each) for each in ordered], index))
    return InclusionProof(namespace=namespace, day=day, count=len(ordered), index=index, path=path)


def _leaves(messages: Iterable[tuple[int, bytes]]) -> list[bytes]:
    leaves = [leaf(*each) for each in sorted(messages)]
    if not leaves:
        raise ArchiveArgumentError("a day without messages has no root", where="day_root")
    return leaves


def _level(nodes: Sequence[bytes]) -> list[bytes]:
    """Return the next level; an odd last node rises as it is."""
    joined = [join(*nodes[at : at + 2]) for at in range(0, len(nodes) - 1, 2)]
    return joined + list(nodes[len(joined) * 2 :])


def _top(nodes: Sequence[bytes]) -> bytes:
    while len(nodes) > 1:
        nodes = _level(nodes)
    return nodes[0]


def _path(nodes: Sequence[bytes], index: int) -> list[bytes]:
    path = []
    while len(nodes) > 1:
        sibling = index ^ 1
        if sibling < len(nodes):
            path.append(nodes[sibling])
        nodes, index = _level(nodes), index >> 1
    return path
