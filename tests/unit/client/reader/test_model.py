"""A sample of the reader's model; `make nightly PART=model-reader` runs all of it."""

import pytest

from . import traces
from .histories import History, play
from .loads import LoadedHistory
from .packs import PackedHistory

SAMPLE = (
    *range(40),
    *(46, 48, 62, 70, 102, 124, 262, 290, 314, 531, 538, 738, 1073, 1404, 2409, 2437, 2455, 2782),
    *(3534, 4224, 4641, 5008, 5531, 6589, 7466, 8293, 8512, 8776, 8830, 9542, 20258, 20290),
    *(4925, 202513),
)
"""The later ones have found a fault, or kill a mutant of tests/mutants/reader.toml."""


@pytest.mark.parametrize("seed", SAMPLE)
def test_history(seed):
    history = play(History(seed))
    assert not history.broken(), str(history)


@pytest.mark.parametrize(
    "seed",
    [0, 1, 3, 5, 6, 11, 16, 27, 37, 57, 62, 87, 246, 868, 2056, 2219, 2542, 8247, 8661, 9760],
)
def test_history_under_load(seed):
    history = play(LoadedHistory(seed))
    assert not history.broken(), str(history)


@pytest.mark.parametrize("seed", [*range(20), 51, 122, 233, 457])
def test_history_of_packs(seed):
    history = play(PackedHistory(seed))
    assert not history.broken(), str(history)


def test_an_excerpt_that_gets_no_verdict_is_followed_by_its_gap():
    gaps = play(PackedHistory(302)).gaps
    assert (7, (0,), "unanswered") in [(each.first, each.records, each.reason) for each in gaps]


@pytest.mark.slow
def test_the_traces_are_those_of_this_reader():
    assert traces.FILE.read_text() == traces.text(), traces.__doc__
