"""Which of several rounds a benchmark reports."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

Figure = TypeVar("Figure")
Row = dict[str, Any]


def median_round(
    rounds: Iterable[tuple[Figure, Figure]], value: Callable[[Figure], float] | None = None
) -> tuple[Figure, Figure]:
    """Return the pair (ours, theirs) whose ratio is the median; of two in the middle, the lower.

    Separate medians of ours, theirs and the ratios come from different rounds, so the printed
    ratio would not be that of the printed figures. ``value`` makes a number of a figure.
    """
    number: Callable[..., float] = value or float
    ordered = sorted(rounds, key=lambda pair: number(pair[0]) / (number(pair[1]) or 1e-12))
    return ordered[(len(ordered) - 1) // 2]


def print_median_rows(one_round: Callable[[], Iterable[Row]]) -> None:
    """Run the rounds, and print each row from the one with its median ratio, or median value."""
    rounds = [list(one_round()) for _ in range(int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3")))]
    for rows in zip(*rounds, strict=True):
        ordered = sorted(rows, key=lambda row: row["ratio"] or row["value"])
        print(json.dumps(ordered[(len(ordered) - 1) // 2]), flush=True)
