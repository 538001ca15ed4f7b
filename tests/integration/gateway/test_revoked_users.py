"""An operator ends all tokens and connections of one end user."""

import re
import time
from contextlib import ExitStack

import pytest
import trio

from luxrelay.client import RelayClient
from luxrelay.errors import ClientRefusedError
from luxrelay.node.core.access import revocations
from luxrelay.node.core.access.revocations import user_id

from .conftest import TOPIC, now_ms
from .end_users import BrowserSocket, Issuer
from .test_consumer_groups import Relay

DAY_MS = 86_400_000


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def relay(tmp_path, issuer):
    with ExitStack() as stack:
        yield Relay(tmp_path / "relay", stack, **issuer.settings)


def revoke(relay, user, ahead_ms=0):
    relay.stand.relay.parts.revocations.revoke(user, now_ms(), ahead_ms, DAY_MS)


def status(relay, token):
    return relay.stand.fetch("/v1/limits", authorization=f"Bearer {token}").status


def test_only_end_users_wait_for_the_revocations_of_peers(relay, issuer, monkeypatch):
    monkeypatch.setattr(revocations, "HOLD_S", 0.01)
    users = issuer.token("tester"), relay.stand.token("read", topics=[TOPIC])
    fetched = relay.stand.relay.parts.revocations.fetched = trio.Event()

    assert [status(relay, each) for each in users] == [503, 503]
    assert status(relay, relay.stand.token("read")) == 200
    fetched.set()
    assert [status(relay, each) for each in users] == [200, 200]


def test_a_client_waits_with_a_revoked_token_and_gives_up_once_a_newer_one_is_refused(
    relay, issuer
):
    tokens = [issuer.token("tester", iat=time.time())]
    revoke(relay, user_id("tester"), DAY_MS)

    def may_wait():
        with pytest.raises(ClientRefusedError, match="revoked this user") as raised:
            client.described("/v1/limits")
        return raised.value.renewable

    with RelayClient(relay.stand.address, token=lambda: tokens[-1]) as client:
        assert [may_wait(), may_wait()] == [True, True]
        tokens.append(issuer.token("tester", iat=time.time() + 1))
        assert [may_wait(), may_wait()] == [True, False]


def test_only_that_users_earlier_tokens_end(relay, issuer):
    now = time.time()
    stored = relay.stand.token("read", topics=[TOPIC])
    times = [{}, {"iat": now - 5}, {"iat": 1000 * now}, {"iat": "now"}]
    earlier = [stored, *(issuer.token("tester", **each) for each in times)]
    assert {status(relay, each) for each in earlier} == {200}
    revoke(relay, user_id("tester"))

    assert {status(relay, each) for each in earlier} == {401}
    later = issuer.token("tester", iat=time.time() + 1)
    assert {status(relay, each) for each in (later, issuer.token("bob"), relay.token)} == {200}


def test_later_tokens_can_be_refused_too_until_that_is_lifted(relay, issuer):
    later = issuer.token(iat=time.time() + 50)
    revoke(relay, user_id("alice"), DAY_MS)
    assert status(relay, later) == 401

    revoke(relay, user_id("alice"))
    assert status(relay, later) == 200


def test_the_error_for_a_taken_group_leads_the_operator_to_free_it(relay, issuer, eventually):
    squatter = BrowserSocket(relay.stand.address, issuer.token())
    squatter.send(type="join", topic=TOPIC, group="billing")
    squatter.until("joined")
    with pytest.raises(ClientRefusedError, match="group delete") as refusal:
        relay.member()
    with pytest.raises(ClientRefusedError) as to_a_user:
        relay.member(issuer.token("bob"))
    assert "user:" not in str(to_a_user.value)

    revoke(relay, re.search(r"revoke-user user:(\w+)", str(refusal.value))[1])
    assert squatter.until()[-1]["code"] == 4401
    squatter.close()
    eventually(lambda: not relay.status().members)
    relay.admin("delete")
    relay.member()
