"""What the tests of a channel's saved state share."""

from contextlib import ExitStack, closing

import pytest


@pytest.fixture
def owned():
    """Return a function that has its argument closed at the end of the test."""
    with ExitStack() as stack:
        yield lambda rows: stack.enter_context(closing(rows))
