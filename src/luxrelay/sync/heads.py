"""Heads and holes: how far a node has a namespace, and which sequences it lacks.

A head moves contiguously only: it is the highest sequence below which nothing is missing, never
merely the highest one seen. What is missing is kept as ascending, disjoint, inclusive ranges.

Source: decisions P22, P25, P26, J6.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from luxrelay.bus import answers
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.seq_ranges import minus, named, of_seqs, within

SeqRange = answers.SeqRange
PeerHead = answers.Head
"""A head as another relay reports it."""


class Disagreement(NamedTuple):
    """Peers that report different hashes for the same latest sequence."""

    namespace_id: NamespaceId
    """The namespace concerned."""
    seq: int
    """The sequence both report as their latest."""
    peers: tuple[str, ...]
    """One peer for each hash, in the order given."""


def holes_between(first: int, last: int, held: Iterable[int]) -> list[SeqRange]:
    """Return the ranges from ``first`` to ``last`` that ``held`` does not contain.

    Repeated sequences (candidates of one slot) and those outside the range are allowed.
    """
    return named(minus([(first, last)], of_seqs(held)))


def overlap(left: SeqRange, right: SeqRange) -> SeqRange | None:
    """Return the sequences in both ranges, or None when there is none."""
    first, last = max(left.first, right.first), min(left.last, right.last)
    return SeqRange(first, last) if first <= last else None


def missing_up_to(own: PeerHead | None, gaps: Sequence[SeqRange], latest: int) -> list[SeqRange]:
    """Return the sequences from 1 to ``latest`` that we do not hold, ascending.

    Args:
        own: Our head; None when we have never seen the namespace.
        gaps: Our holes between our contiguous head and our latest sequence, ascending.
        latest: The highest sequence that any peer reports.

    """
    contiguous = own.contiguous_seq if own else 0
    reached = max(own.latest_seq if own else 0, contiguous)
    holes = named(within(gaps, contiguous + 1, latest))
    if latest > reached:
        holes.append(SeqRange(reached + 1, latest))
    return holes


def without_erased_end(head: PeerHead) -> PeerHead:
    """Return a head that ends below its last erased range, for which no catch-up should wait."""
    if not (head.erased and head.erased[-1][0] <= head.latest_seq <= head.erased[-1][1]):
        return head
    last = head.erased[-1][0] - 1
    contiguous = min(head.contiguous_seq, last)
    return replace(head, latest_seq=last, contiguous_seq=contiguous, latest_header_hash=b"")


def disagreements(heads: Mapping[str, PeerHead]) -> list[Disagreement]:
    """Return where peers name one latest sequence with different hashes; the keys are peers.

    A difference is no proof of a lie: several writers may sign one sequence (H17, J11). It says
    that both answers are worth fetching.

    Source: P26.
    """
    seen: dict[int, dict[bytes, str]] = {}
    namespaces: dict[int, NamespaceId] = {}
    for peer, head in heads.items():
        if head.latest_seq and head.latest_header_hash:
            seen.setdefault(head.latest_seq, {}).setdefault(head.latest_header_hash, peer)
            namespaces.setdefault(head.latest_seq, head.namespace_id)
    return [
        Disagreement(namespaces[seq], seq, tuple(by_hash.values()))
        for seq, by_hash in seen.items()
        if len(by_hash) > 1
    ]
