"""A lane's records of where it was signed again, against a reading of all its messages."""

import random

import pytest

from luxrelay.node.core.subscriptions.resume import unchanged_up_to
from luxrelay.node.store import dates as _dates


@pytest.mark.parametrize("seed", range(12))
def test_the_first_newer_message_is_found_in_any_order_of_arrival(
    open_store, forge, now, parent, seed
):
    rng, lane, store = random.Random(seed), forge.lane(1), open_store()
    times = {
        seq: now - 100 + seq + rng.randrange(60) * (rng.random() < seed / 16)
        for seq in range(1, 41)
    }
    order = sorted(times, key=lambda seq: seq + rng.randrange(1 + seed % 3 * 20))
    while order:
        count = rng.choice((1, 1, 5))
        some, order = order[:count], order[count:]
        messages = [forge.message(x, at=times[x], namespace=lane, parent=parent) for x in some]
        store.put_many(messages, now)
    store.close()
    store = open_store()

    for position in range(1, 41, 3):
        for newest_ms in range(now - 100, now, 7):
            newer = (x - 1 for x in times if x <= position and times[x] > newest_ms)
            assert unchanged_up_to(store, lane, position, newest_ms) == next(newer, None)
    assert seed or not store.head(lane).descents


def test_the_lists_are_limited():
    dates = descents = b""
    for seq in range(1, 101):
        dates = _dates.with_date(dates, seq, 10 * seq)
        descents = _dates.with_descent(descents, seq, 10 * seq)

    kept = [1, *range(102 - _dates.DATES_MAX, 101)]
    assert list(_dates.entries(dates)) == [(seq, 10 * seq) for seq in kept]
    assert len(list(_dates.entries(descents))) == _dates.DESCENTS_MAX
    assert _dates.first_after(descents, 500)[0] == 1
