"""Long work names the step that it is at."""

import time

from luxrelay.archive.steps import LONG_S, long_step, step


def test_the_innermost_step_of_long_work_is_named() -> None:
    """Short work and a process at rest have no line."""
    began = time.monotonic()
    with step("outer"):
        assert long_step(began) is None
        with step("inner"):
            assert str(long_step(time.monotonic() + LONG_S)).startswith("inner (")
        assert str(long_step(time.monotonic() + LONG_S)).startswith("outer (")
    assert long_step(time.monotonic() + LONG_S) is None
