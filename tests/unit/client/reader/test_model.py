"""A sample of the reader's model; `make model-reader` runs all of it."""

import pytest

from . import traces
from .histories import History, play

SAMPLE = range(40)


@pytest.mark.parametrize("seed", SAMPLE)
def test_history(seed):
    history = play(History(seed))
    assert not history.broken(), str(history)


@pytest.mark.slow
def test_the_traces_are_those_of_this_reader():
    assert traces.FILE.read_text() == traces.text(), traces.__doc__
