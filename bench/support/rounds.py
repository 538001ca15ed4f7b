"""Which of several rounds a benchmark reports."""

import json
import os
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

Row = dict[str, Any]


def median_round[Figure](
    rounds: Iterable[tuple[Figure, Figure]], value: Callable[[Figure], float] | None = None
) -> tuple[Figure, Figure]:
    """Return the pair (ours, theirs) whose ratio is the median; of two in the middle, the lower.

    Separate medians of ours, theirs and the ratios come from different rounds, so the printed
    ratio would not be that of the printed figures. ``value`` makes a number of a figure.
    """
    number: Callable[..., float] = value or float
    ordered = sorted(rounds, key=lambda pair: number(pair[0]) / (number(pair[1]) or 1e-12))
    return ordered[(len(ordered) - 1) // 2]


def spread(values: Iterable[float | None], field: str = "spread") -> Row:
    """Return the field of a row with the lowest and highest round; one round has none."""
    known = [each for each in values if each is not None]
    return {field: [min(known), max(known)]} if len(known) > 1 else {}


def median_rows(runs: Iterable[Iterable[Row]]) -> list[Row]:
    """Return each row from the run with its median ratio or value, with the range of its values."""
    by_name: dict[str, list[Row]] = {}
    for row in chain.from_iterable(runs):
        by_name.setdefault(row["name"], []).append(row)
    found = []
    for rows in by_name.values():
        rows.sort(key=lambda row: row["ratio"] or row["value"] or 0)
        found.append(rows[(len(rows) - 1) // 2] | spread(row["value"] for row in rows))
    return found


def print_median_rows(one_round: Callable[[], Iterable[Row]]) -> None:
    """Run the rounds, and print each row from the one with its median ratio, or median value."""
    rounds = [list(one_round()) for _ in range(int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3")))]
    for median in median_rows(rounds):
        print(json.dumps(median), flush=True)
