"""Held ranges agree with a plain set of numbers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.node.store.ranges import HeldRanges

SEQUENCES = st.lists(st.integers(1, 40), max_size=40)


def ranges_of(held: set[int]) -> list[tuple[int, int]]:
    """Return the maximal ranges of a set, slowly."""
    ranges: list[tuple[int, int]] = []
    for seq in sorted(held):
        if ranges and ranges[-1][1] == seq - 1:
            ranges[-1] = (ranges[-1][0], seq)
        else:
            ranges.append((seq, seq))
    return ranges


def build(sequences: list[int]) -> HeldRanges:
    """Return the ranges of ``sequences`` added in order."""
    ranges = HeldRanges()
    for seq in sequences:
        ranges.add(seq)
    return ranges


@given(SEQUENCES)
def test_hold_exactly_what_was_added(sequences: list[int]) -> None:
    """Ranges are disjoint, not adjacent, sorted, and hold what was added in any order."""
    ranges = build(sequences)

    assert ranges.ranges() == ranges_of(set(sequences))
    assert bool(ranges) == bool(sequences)
    assert {seq for seq in range(45) if seq in ranges} == set(sequences)


@given(SEQUENCES, st.integers(0, 42))
def test_take_everything_a_head_reaches(sequences: list[int], head: int) -> None:
    """Ranges at or next to the head move it and are given up; the others stay (P25)."""
    held = set(sequences)
    ranges = build(sequences)
    expected = head
    for first, last in ranges_of(held):
        if first <= expected + 1:
            expected = max(expected, last)

    taken = ranges.take_from(head)

    assert taken == expected
    assert ranges.ranges() == ranges_of({seq for seq in held if seq > expected})


@given(SEQUENCES, st.integers(1, 42), st.integers(0, 42), st.integers(1, 5))
def test_list_the_lowest_gaps(sequences: list[int], first: int, last: int, limit: int) -> None:
    """Gaps are the maximal ranges of what is not held, clipped, lowest first."""
    missing = {seq for seq in range(first, last + 1) if seq not in set(sequences)}

    assert build(sequences).gaps(first, last, limit) == ranges_of(missing)[:limit]


def test_a_copy_is_independent() -> None:
    """Changing a copy leaves the original alone."""
    original = build([3])
    copied = original.copy()
    copied.add(9)

    assert original.ranges() == [(3, 3)]
    assert copied.ranges() == [(3, 3), (9, 9)]


@pytest.mark.parametrize("seq", [2**64 - 1, 2**64 - 2])
def test_hold_the_highest_sequences(seq: int) -> None:
    """The end of u64 is a sequence like any other (11-15)."""
    ranges = build([2**64 - 1, 2**64 - 2])

    assert seq in ranges
    assert ranges.ranges() == [(2**64 - 2, 2**64 - 1)]
