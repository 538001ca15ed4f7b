"""The token bucket behind every rate limit."""

import math

import pytest

from luxrelay.base.token_bucket import TokenBucket


def test_a_debt_is_paid_by_time_alone_and_the_level_stops_at_the_burst():
    bucket = TokenBucket.full(10.0, 20.0, 5.0)
    bucket.take(30, 5.0)
    assert bucket.wait_s(4.0) == bucket.wait_s(5.0) == 1.0
    assert bucket.wait_s(5.0, 5) == 1.5
    assert bucket.wait_s(6.0) == 0.0
    assert bucket.refill(1_000.0) == 20.0


def test_a_setting_of_zero_limits_nothing():
    bucket = TokenBucket.full(0, 0)
    for now in (1.0, 1.0, 2.0):
        bucket.take(1e18, now)
        bucket.add(5)
        assert (bucket.wait_s(now, 1e18), bucket.refill(now)) == (0.0, math.inf)


@pytest.mark.parametrize(("rate", "amount"), [(10.0, 21), (0.0, 1)], ids=["burst", "no rate"])
def test_what_never_fits_waits_for_ever(rate, amount):
    assert TokenBucket(rate, 20.0, 0.0, 0.0).wait_s(1.0, amount) == math.inf


def test_neither_a_refund_nor_another_limit_leaves_more_than_the_burst():
    bucket = TokenBucket.full(10.0, 20.0, 0.0)
    bucket.take(5, 0.0)
    assert (bucket.add(8), bucket.level) == (5, 20)
    bucket.resize(1.0, 3.0)
    assert bucket.refill(0.0) == 3
    bucket.resize(2.0, 30.0)
    assert (bucket.refill(0.0), bucket.refill(1.0)) == (3, 5)
