"""Interval lists: a compact encoding of the sequences that a relay stores for a namespace.

Sequences are dense, so a namespace is nearly always one interval. By comparing interval lists, a
node learns from one answer everything that it lacks, except further candidates of a slot.

Source: ADR 0006 §8; decisions P25, P26, J6.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.seq_ranges import minus, named
from luxrelay.sync.heads import SeqRange

BLOCK_SEQS: Final = 256
"""The number of sequences that one digest covers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldLane:
    """The sequences that a relay stores for one namespace."""

    namespace_id: NamespaceId
    parent_id: NamespaceId
    """Its parent when it is a lane, else the namespace itself (J6)."""
    spans: tuple[SeqRange, ...]
    """The stored sequences as ascending intervals, never adjacent."""
    cut: bool = False
    """The list is truncated: more intervals follow these."""
    wire_bytes: int = 0
    """Bytes it took on the wire."""


def to_steps(spans: Iterable[SeqRange]) -> list[int]:
    """Return ascending intervals as steps: the lowest sequence, further sequences of the interval,
    sequences missing after it, further sequences of the next interval, and so on.
    """  # noqa: D205 - one definition
    steps: list[int] = []
    end = 0
    for span in spans:
        steps += (span.first - end - (1 if end else 0), span.last - span.first)
        end = span.last
    return steps


def from_steps(steps: Sequence[int]) -> tuple[SeqRange, ...]:
    """Decode the result of `to_steps`.

    Raises:
        ValueError: the number of steps is odd, two intervals touch, or a sequence is no u64 or 0.

    """
    if len(steps) % 2:
        raise ValueError("an interval without an end")
    spans: list[SeqRange] = []
    end = 0
    for index in range(0, len(steps), 2):
        if not steps[index]:
            raise ValueError("two intervals that touch, or sequence 0")
        first = end + steps[index] + (1 if end else 0)
        end = first + steps[index + 1]
        if end > c.MAX_U64:
            raise ValueError("a sequence above 2^64-1")
        spans.append(SeqRange(first, end))
    return tuple(spans)


def held_spans(
    earliest: int, latest: int, gaps: Sequence[tuple[int, int]], limit: int
) -> tuple[tuple[SeqRange, ...], bool]:
    """Return the intervals from ``earliest`` to ``latest`` outside ``gaps``, and if truncated.

    Args:
        earliest: The lowest stored sequence; 0 if there is none.
        latest: The highest stored sequence.
        gaps: Ascending missing ranges; with ``limit`` or more, the list may be incomplete.
        limit: Intervals at most.

    """
    if not earliest:
        return (), False
    listed, truncated = gaps[:limit], len(gaps) >= limit
    if truncated:  # the rest may have holes that are not listed
        latest = min(latest, listed[-1][1]) if listed else 0
    return tuple(named(minus([(earliest, latest)], listed))), truncated
