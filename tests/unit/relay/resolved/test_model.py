"""Samples of the histories; `make model-resolved` runs 10,000."""

import pytest
from tests.unit.relay.resolved.histories import failure


def test_a_few_histories_have_the_four_properties():
    assert not next(filter(None, map(failure, range(12))), "")


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_have_the_four_properties():
    # The first 300 all pass with a cursor that ignores missing payloads.
    assert not next(filter(None, map(failure, [1063, *range(300)])), "")
