"""A firm that deletes a shared topic does not get its messages back from a partner."""

import pytest
from forked import run_command
from tests.history.relays import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.long]
ORDERS = "/freight/1/orders"


def test_a_partners_copies_stay_out_also_at_a_new_disk(firms):
    (shipper, spare), (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    firms.start(shipper, spare, carrier)
    with carrier.application() as client:
        client.publish(ORDERS, b"old")
        wait_for(lambda: shipper.payloads(ORDERS) == {b"old"}, "the partner's message")
        home = firms.folder / "shipper"
        (home / "all.token").write_text(firms.token)
        at = "--gateway", shipper.gateway, "--token-file", home / "all.token"
        done = run_command("topic", "delete", ORDERS, "--yes", "--key", home / "erase.key", *at)
        assert done.returncode == 0, done.stderr
        client.publish(ORDERS, b"new")
    spare.end()
    spare.wipe()
    firms.start(spare)
    for relay in shipper, spare:
        wait_for(lambda: b"new" in relay.payloads(ORDERS), "the later message")  # noqa: B023
        assert relay.payloads(ORDERS) == {b"new"}
    assert carrier.payloads(ORDERS) == {b"old", b"new"}
