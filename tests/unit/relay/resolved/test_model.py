"""Samples of the histories; `make model-resolved` runs 10,000 of each kind."""

import pytest
from tests.unit.relay.resolved.changes import ChangeHistory
from tests.unit.relay.resolved.faults import FaultHistory
from tests.unit.relay.resolved.histories import failure


def first_failure(kind, seeds):
    return next(filter(None, (failure(seed, [kind]) for seed in seeds)), "")


def test_a_few_histories_have_the_four_properties():
    assert not first_failure(FaultHistory, range(12))


def test_a_few_histories_of_changes_are_safe_and_precise():
    assert not first_failure(ChangeHistory, range(6))


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_have_the_four_properties():
    # The first 300 all pass with a cursor that ignores missing payloads.
    assert not first_failure(FaultHistory, [1063, *range(300)])


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_of_changes_are_safe_and_precise():
    assert not first_failure(ChangeHistory, range(200))
