"""The time as a planner reads it and waits for it."""

import time
from collections.abc import Callable
from typing import NamedTuple


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class Clock(NamedTuple):
    """The system's unless a test gives its own; pickles by reference."""

    now_ms: Callable[[], int] = _now_ms
    sleep: Callable[[float], object] = time.sleep
