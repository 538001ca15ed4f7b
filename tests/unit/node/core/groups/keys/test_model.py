"""Samples of the histories; `make nightly PART=model-keys` runs 10,000."""

import pytest
from tests.unit.node.core.groups.keys.histories import (
    RETRY_SEEDS,
    first_failure,
)
from tests.unit.node.core.groups.keys.history import FastWorkersHistory, LateWorkersHistory


def test_a_few_histories_keep_the_laws():
    assert not first_failure(range(8))


@pytest.mark.parametrize("count", [2, pytest.param(40, marks=pytest.mark.long)])
def test_histories_with_retries_keep_the_laws(count):
    assert not first_failure(RETRY_SEEDS[:count])


def test_a_coordinator_that_stops_marks_what_was_acknowledged_before_its_turn():
    assert not first_failure([38])


@pytest.mark.slow
def test_a_successor_waits_for_workers_that_return_after_their_relay():
    assert not first_failure([1, 1028], LateWorkersHistory)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, pytest.param(40, marks=pytest.mark.long)])
def test_histories_with_fast_workers_keep_the_laws(count):
    assert not first_failure(range(count), FastWorkersHistory)


@pytest.mark.long
def test_many_histories_keep_the_laws():
    """Enough for each rule whose removal `tests/mutants/keys.toml` tries."""
    assert not first_failure(range(8, 300))
