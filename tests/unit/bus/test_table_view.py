"""What `vectors/tables` leaves out: relays of one firm that disagree about an erasure."""

import pytest

from luxrelay.bus.tables.keyed import key_hash, last_order
from luxrelay.bus.tables.view import TableMerge

TOPIC = bytes(20)


@pytest.mark.parametrize(("erasers", "is_erased"), [(1, False), (2, True), (3, True)])
def test_most_relays_decide_and_a_dispute_is_reported(erasers, is_erased):
    merge = TableMerge(TOPIC, 3)
    for relay in range(3):
        merge.answered(relay, "")
        merge.add(relay, {"crate": ((5).to_bytes(8) + bytes(60), 0, False, "old")})
    for relay in range(erasers):
        merge.erase(relay, key_hash(TOPIC, "crate"), last_order(6))
    assert (merge.is_erased("crate"), "crate" in merge.values) == (is_erased, not is_erased)
    assert merge.first_disputed() == ("crate" if erasers < 3 else None)
