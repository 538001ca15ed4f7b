"""Exponential backoff with jitter.

All packages share this formula, so that no backoff overflows after a thousand failures and each has
a limit.

Source: architecture, rule 4.

Does no I/O.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random

_STEPS_MAX: Final = 60
"""Most doublings that are computed: more exceed every limit, and would overflow a float."""


def doubled(first: float, failures: int, most: float) -> float:
    """Return the pause after ``failures`` consecutive failures.

    Args:
        first: After the first failure, in any unit.
        failures: Failures in a row, at least one.
        most: The longest pause, in the same unit.

    """
    return min(first * 2.0 ** min(failures - 1, _STEPS_MAX), most)


def jittered(pause: float, rng: random.Random) -> float:
    """Return between half of a pause and all of it, so that retries are not synchronized."""
    return pause * (0.5 + rng.random() / 2)
