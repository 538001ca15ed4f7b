"""Which finished contents a queue's group remembers, and for how long."""

import pytest

from luxrelay._relay.groups.finished_slots import KEEP_MS, SLOTS_MAX, FinishedSlots
from luxrelay._relay.groups.values import FinishedMessage

LANE, ALL, START_MS = b"a" * 20, [(1, 2**63)], 10**12


def finished(count):
    return [FinishedMessage(LANE, seq, seq.to_bytes(32)) for seq in range(1, count + 1)]


@pytest.mark.parametrize(("all_connected", "first"), [(True, 3), (False, 1)])
def test_at_the_limit_it_keeps_the_earliest_only_while_a_peer_is_away(all_connected, first):
    slots = FinishedSlots()
    slots.expire(START_MS, all_connected=all_connected)
    slots.add(finished(SLOTS_MAX + 2), START_MS)
    assert list(slots.within(LANE, ALL)) == list(range(first, first + SLOTS_MAX))


def test_it_forgets_once_a_peer_that_was_away_has_had_time_to_compare():
    slots = FinishedSlots()
    slots.add(finished(1), START_MS)
    slots.expire(START_MS + 9 * KEEP_MS, all_connected=False)
    slots.expire(START_MS + 10 * KEEP_MS - 1, all_connected=True)
    assert [slots.is_other(LANE, 1, x.to_bytes(32)) for x in (1, 2)] == [False, True]
    slots.expire(START_MS + 10 * KEEP_MS, all_connected=True)
    assert not slots.is_other(LANE, 1, bytes(32))
