"""Samples of the histories; `make nightly PART=model-seals` runs 1,000."""

import pytest
from tests.unit.node.core.seals.histories import check, failure


@pytest.mark.parametrize("seed", [0, 1, 3, 18, 48, 87, 107, 165, 222, 317, 337, 423, 729, 769])
def test_a_history_has_the_properties(seed):
    check(seed)


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_have_the_properties():
    assert not next(filter(None, map(failure, range(100))), "")
