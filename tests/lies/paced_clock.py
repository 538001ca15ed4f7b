"""Replaces `time.monotonic` with a clock that runs only as far as the ticks of `run.py` allow."""

import time

_real = time.monotonic
_state = 0.0, _real()
"""How far the clock is behind the real one, and where it stops."""


def now():
    behind_s, stop = _state
    return min(_real() - behind_s, stop)


def allow(seconds):
    global _state  # noqa: PLW0603
    _state = _real() - (present := now()), present + seconds


time.monotonic = now
