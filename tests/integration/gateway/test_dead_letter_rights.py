"""A dead letter lets no token write where, when or as whom it could not write itself."""

import json
from contextlib import ExitStack

import pytest
from forked import run_command

from luxrelay import Client, Group
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.errors import ClientRefusedError
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.groups import access
from luxrelay.node.folder import DataFolder

from .conftest import TOPIC, now_ms
from .end_users import Issuer
from .test_consumer_groups import DEAD, PRIVATE, WAIT_S, Relay, one
from .test_multiplexing import Client as Socket

ALL = [TOPIC, DEAD, PRIVATE]
SENDERS = ["0x" + bytes(20).hex()]


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def relay(tmp_path, stack, issuer):
    return Relay(tmp_path / "relay", stack, **issuer.settings)


@pytest.fixture
def holder(relay, stack):
    """Joins with a token, and returns the socket once it holds a job that has one attempt."""

    def join(token):
        socket = Socket(relay.stand.address, token)
        stack.callback(socket.close)
        settings = {"maxAttempts": 1, "deadLetters": PRIVATE}
        socket.send(type="open", stream=1, join={"topic": TOPIC, "group": "billing", **settings})
        socket.wait(lambda: socket.of(1, "joined"))
        socket.send(type="report", stream=1, window=1)
        socket.payloads(1, 1)
        return socket

    relay.publish(b"the user's words")
    return join


def letters_once_decided(relay, eventually):
    eventually(lambda: relay.status().blocked or relay.status().dead_lettered)
    with relay.stand.client("read") as client:
        return sum(each.messages for each in client.heads(topic_namespace(PRIVATE)))


def test_a_token_that_is_bound_to_keys_has_no_dead_letters(relay, issuer):
    """Its group goes on, also if it had the default topic for them."""
    bound = issuer.token(topics=ALL, senders=SENDERS)
    with pytest.raises(ClientRefusedError, match="only certain signing keys"):
        relay.member(bound, dead_letters=PRIVATE)
    relay.member(issuer.token(topics=ALL)).close()
    assert relay.status().dead_letters == DEAD

    relay.publish(b"poison")
    with relay.member(bound, max_attempts=1, ack_wait_s=0.1) as member:
        one(member)
        member.nak()
        assert one(member).attempt > 1
    assert (relay.status().dead_letters, relay.status().dead_lettered) == ("", 0)


@pytest.mark.parametrize(
    "claims",
    [{"topics": [TOPIC]}, {"topics": ALL, "scope": "read"}, {"topics": ALL, "senders": SENDERS}],
    ids=["topic", "scope", "senders"],
)
def test_a_renewal_withdraws_the_right(relay, issuer, holder, eventually, claims):
    """The end of the member's stream fails its job, which must not become a dead letter either."""
    socket = holder(issuer.token(topics=ALL))
    socket.ask("refresh", token=issuer.token(**claims))

    assert socket.closed[1]["code"] == "gateway.scope"
    assert letters_once_decided(relay, eventually) == 0


def test_a_renewed_token_takes_the_place_of_a_revoked_one(relay, holder, eventually):
    old, made = relay.stand.tokens.new("app", ["read", "publish"], now_ms())
    new = relay.stand.token("read", "publish")
    socket = holder(old)
    socket.ask("refresh", token=new)
    relay.stand.tokens.revoke(made.id)
    socket.close()

    assert letters_once_decided(relay, eventually) == 1


@pytest.mark.slow
@pytest.mark.parametrize("topics", [ALL, ()], ids=["limited", "operator's"])
def test_a_job_waits_for_a_valid_token(relay, holder, eventually, topics):
    token, made = relay.stand.tokens.new("tester", ["read", "publish"], now_ms(), topics=topics)
    later = relay.stand.token("read", "publish", topics=topics)
    holder(token)
    relay.stand.tokens.revoke(made.id)

    assert letters_once_decided(relay, eventually) == 0
    assert "valid token" in relay.status().blocked[0].detail
    relay.member(later)
    eventually(lambda: relay.status().dead_lettered == 1)


def test_a_group_remembers_only_its_latest_tokens(relay, issuer, holder, eventually, monkeypatch):
    monkeypatch.setattr(access, "_TOKENS_MAX", 2)
    socket = holder(issuer.token(topics=ALL))
    for seconds in (700, 800):
        relay.member(issuer.token(seconds=seconds, topics=ALL)).close()
    socket.close()

    assert letters_once_decided(relay, eventually) == 1
    (runner,) = relay.stand.relay.groups.runners.values()
    assert len(runner.letters.tokens._callers) == 2


@pytest.mark.slow
@pytest.mark.parametrize("guard", ["policy", "fees"])
def test_a_user_has_the_relays_privileges_only_in_the_default_topic(
    guard, new_node, eventually, tmp_path
):
    """Both topics admit the relay's key, and no message that the user could sign."""
    node, owner = new_node("relay"), SigningKey.generate()
    node.topics, node.sections["gateway"] = ALL, {"listen": "127.0.0.1:0"}
    node.write_config()
    data = node.folder / "data"
    keys = owner.public_field, DataFolder(data).identity().public_field
    app, user = (
        TokenFile(data, 8).new(name, ["read", "publish"], now_ms(), topics=topics)[0]
        for name, topics in (("app", ()), ("user", ALL))
    )
    with Client(node.start().gateway, app) as client:
        client.publish(TOPIC, "a job")
    node.stop()
    if guard == "fees":
        node.sections["fees"] = {"free_tier": False, "prepaid_issuers": [keys[0].hex()]}
    else:
        create_key_file(tmp_path / "owner.pem", owner)
        first, listed = ({"type": "raw_key", "value": each.hex()} for each in keys)
        policy = json.dumps({"owner": first, "writers": {"mode": "allowlist", "list": [listed]}})
        sign = "policy", "sign", policy, "--key", tmp_path / "owner.pem", "--network", "test"
        for topic in (DEAD, PRIVATE):
            node.policies[topic] = run_command(*sign, "--topic", topic).stdout.strip()
    gateway = node.start().gateway

    with Client(gateway, user) as client, Client(gateway, app) as operator:
        events = []
        for name, topic in (("default", DEAD), ("other", PRIVATE)):
            group = Group(name, dead_letters=topic)
            jobs = client.subscribe(TOPIC, group=group, on_event=events.append)
            jobs.receive(WAIT_S).reject("any words")
        eventually(lambda: operator.history(DEAD))
        eventually(lambda: jobs.receive(0.1) or any(PRIVATE in str(each) for each in events))
        assert not operator.history(PRIVATE)
