"""The steps that this process is working on, for a command that shows its progress."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

LONG_S: Final = 3.0
"""Work that has taken this long is worth a line."""

_open: Final[dict[object, tuple[str, float]]] = {}
"""Text and start of each step, oldest first. Spark writes batches from a thread of its own."""


@contextmanager
def step(text: str) -> Iterator[None]:
    """Name what is being done; steps may nest."""
    key = object()
    _open[key] = text, time.monotonic()
    try:
        yield
    finally:
        del _open[key]


def long_step(now: float) -> str | None:
    """Return the newest step and its duration, once the oldest has taken ``LONG_S``."""
    steps = list(_open.copy().values())
    if not steps or now - steps[0][1] < LONG_S:
        return None
    text, began = steps[-1]
    return f"{text} ({max(0, now - began):.0f} s)"
