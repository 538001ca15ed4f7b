"""A client that lists a partner's relay beside its own neither tells it secrets nor believes it."""

import logging
from contextlib import closing

import pytest
from forked import run_command
from partner_lies import now_ms
from tests.history.relays import wait_for

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, LogHandler
from luxrelay.errors import ClientUnreachableError, LuxRelayError

pytestmark = pytest.mark.slow
NORTH, ORDERS, NEWS = "/freight/north/**", "/freight/north/orders", "/freight/all/news"


@pytest.fixture
def rivals(firms):
    """The shipper and South, which a limit leaves out."""
    (shipper,), (south,) = firms.found("shipper"), firms.found("south")
    firms.steward("limit", NORTH, "--to", "shipper")
    firms.start(shipper, south)
    return shipper, south


def both(firms, *relays, connect_s=120):
    """Return a connection with a token for each; a callback differs from every other token."""
    return connect({each.url: lambda: firms.token for each in relays}, connect_s=connect_s)


def test_a_limited_topic_waits_for_a_relay_within_the_limit(firms, rivals):
    shipper, south = rivals
    with Client(both(firms, south, shipper)) as client:
        client.publish(ORDERS, b"past the first relay")
    with Client(both(firms, shipper, south)) as client:
        client.publish(ORDERS, b"before")
        client.publish(NEWS, b"for all")
        subscription = client.subscribe(ORDERS)
        shipper.end()
        client.send(ORDERS, b"meanwhile")
        client.publish(NEWS, b"at the spare")
        with pytest.raises(LuxRelayError):
            client.request(ORDERS, b"a request", timeout_s=1)
        assert south.payloads(ORDERS) == set()
        with south.application() as own:
            own.publish(ORDERS, b"of South")

        firms.start(shipper)
        client.flush()
        seen = set()
        while b"meanwhile" not in seen:
            seen.add(subscription.receive(60).payload)
    assert b"of South" not in seen
    assert shipper.payloads(ORDERS) >= {b"past the first relay", b"before", b"meanwhile"}
    assert south.payloads(ORDERS) == {b"of South"}
    assert b"at the spare" in south.payloads(NEWS)


@pytest.mark.regression
def test_a_client_that_has_failed_over_sends_nothing_after_the_spare_has_a_limit(
    firms, monkeypatch
):
    monkeypatch.setattr("luxrelay.client.core.firms.FRESH_S", 3600)  # however slow the machine
    (shipper,), (south,) = firms.found("shipper"), firms.found("south")
    firms.start(shipper, south)
    with Client(both(firms, shipper, south)) as client:
        client.publish(NEWS, b"at home")
        shipper.end()
        client.publish(NEWS, b"at the spare")
        firms.start(shipper)
        firms.steward("limit", NORTH, "--to", "shipper")
        firms.hand_to(shipper, south)
        firms.wait_for_version(shipper, south)

        client.publish(ORDERS, b"an order")
    assert (shipper.payloads(ORDERS), south.payloads(ORDERS)) == ({b"an order"}, set())


@pytest.mark.regression
def test_a_later_run_keeps_a_limit_from_a_spare_with_an_older_roster(firms, monkeypatch, tmp_path):
    (shipper,), (south,) = firms.found("shipper"), firms.found("south")
    firms.hand_to(south)
    firms.steward("limit", NORTH, "--to", "shipper")
    firms.start(shipper)
    with Client(both(firms, shipper, south)) as client:
        client.publish(ORDERS, b"the first run")
        client.publish(NEWS, b"the first run")
    shipper.end()
    south.launch()
    south.wait_ready()

    with monkeypatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
        with Client(both(firms, shipper, south)) as client, pytest.raises(LuxRelayError):
            client.publish(ORDERS, b"it has never heard of the limit", timeout_s=1)
    with Client(both(firms, shipper, south)) as client:
        client.send(ORDERS, b"the second run")
        client.publish(NEWS, b"for all")
        with pytest.raises(LuxRelayError):
            client.publish(ORDERS, b"it waits", timeout_s=1)
        assert south.payloads(ORDERS) == set()
        firms.start(shipper)
    assert b"the second run" in shipper.payloads(ORDERS)
    assert south.payloads(ORDERS) == set()


def test_a_relay_that_began_later_leaves_the_answer_to_another_of_its_cluster(firms):
    old, new = firms.found("shipper", 2)
    firms.hand_to(old)
    old.launch()
    wait_for(old.roster_version, "the first relay")
    since_ms = now_ms() + 1
    firms.start(new)
    old.wait_ready()
    period = NEWS, since_ms, since_ms + 3_600_000
    with new.application() as alone, Client([new.url, old.url], firms.token) as client:
        assert alone.resolved(*period).state == "unknown"
        found = client.resolved(*period)
    assert (found.state, found.relay) == ("open", old.peer_id)


def test_the_steward_is_told_that_a_limit_leaves_out_the_bare_name(firms):
    firms.found("shipper")
    options = "--to", "shipper", "--roster", firms.roster
    words = "It does not cover /freight/north itself"
    assert words in run_command("consortium", "limit", NORTH, *options).stdout
    firms.steward("limit", "/freight/north", "--to", "shipper")
    assert words not in run_command("consortium", "limit", NORTH, *options).stdout


def test_a_client_that_has_never_reached_its_own_relay_does_not_take_a_partners(firms, rivals):
    shipper, south = rivals
    shipper.end()
    one_token = connect([shipper.url, south.url], firms.token, connect_s=1)
    for relays in both(firms, shipper, south, connect_s=1), one_token:
        with Client(relays) as client:
            with pytest.raises(LuxRelayError):
                client.publish(ORDERS, b"an order", timeout_s=1)
            with pytest.raises(ClientUnreachableError, match="may be of another firm"):
                client.resolved(NEWS, now_ms() - 1, timeout_s=0.1)
    tokens = {each.url: lambda: firms.token for each in rivals}
    with closing(LogHandler(ORDERS, token=tokens, key=firms.folder / "log.pem", wait_s=1)) as log:
        log.handle(logging.makeLogRecord({"msg": "a record"}))
    signer = LaneSigner(SigningKey.generate(), topic_namespace(ORDERS))
    with both(firms, shipper, south, connect_s=1).client() as low_level:
        low_level.name_topic(ORDERS)
        with pytest.raises(ClientUnreachableError, match="the roster limits"):
            low_level.publish([signer.sign(b"signed by hand", now_ms())])
    assert south.payloads(ORDERS) == set()
