"""A sample of the reader's model; `make model-reader` runs all of it."""

import pytest

from .histories import History, play

SAMPLE = range(40)


@pytest.mark.parametrize("seed", SAMPLE)
def test_history(seed):
    history = play(History(seed))
    assert not history.broken(), str(history)
