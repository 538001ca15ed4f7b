"""Readers that name a topic's owner, at relays that enforce its policy or do not."""

import threading

import pytest
from ports import held_port

from luxrelay import Client, connect
from luxrelay._relay.access.tokens import TokenFile
from luxrelay.bus import topic_namespace
from luxrelay.client import DeadLetter, Refused
from luxrelay.errors import ClientRefusedError, RequestTimeoutError
from luxrelay.testing.cases._owners import JOINS, OUTSIDER, OWNER, STAYS, address
from luxrelay.testing.cases._validity import listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_policy_spread import TOPIC, Relay, now_ms

pytestmark = pytest.mark.slow
OPEN = "/testing/1/open"


def publish(relay, sender, topic, *texts, **options):
    with Client(relay, key=signing_key(number=sender), **options) as client:
        for each in texts:
            client.send(topic, each)


@pytest.fixture
def unguarded(new_node):
    """A relay that has no policy, and so stores what anybody sends."""
    node = new_node("unguarded")
    node.topics = [OPEN, f"{OPEN}/replies", f"{OPEN}/dead-letters", "/testing/1/other"]
    node.sections["gateway"] = {"listen": f"127.0.0.1:{held_port()}"}
    address = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 10).new("app", ["publish", "read"], now_ms())
    return connect(address, token, connect_s=120)


def test_a_partner_changes_nothing_when_a_writer_is_added(new_node):
    relay = Relay(new_node("home"), listing(1, STAYS, start_ms=1))
    writers = connect(relay.at.gateway, relay.token)
    limited = connect(relay.at.gateway, relay.new_token(["read"], topics=[TOPIC]))
    with Client(limited, owners={TOPIC: address(OWNER).hex()}) as partner:
        subscriber = partner.subscribe(TOPIC)
        publish(writers, STAYS, TOPIC, "a", "b", pack=True)
        records = []
        while len(records) < 2:
            records += subscriber.receive(120).records
        assert [each.payload for each in records] == [b"a", b"b"]
        relay.publish(listing(2, JOINS, start_ms=now_ms()))
        publish(writers, JOINS, TOPIC, "c")
        assert subscriber.receive(120).text == "c"
        page = partner.history(TOPIC)
        assert [each.text for each in page] == ["c"]
        assert {each.sender for each in page.refused} == {address(STAYS)}
    path = "/v1/namespaces/{}/policy/documents"
    with limited.client() as calls:
        assert len(calls.described(path.format(NAMESPACE.hex()))["documents"]) == 1
        with pytest.raises(ClientRefusedError) as refusal:
            calls.described(path.format(topic_namespace(OPEN).hex()))
        assert refusal.value.status == 403


def test_without_a_policy_only_the_owner_counts_also_by_a_pattern(unguarded):
    publish(unguarded, OUTSIDER, OPEN, "pay 99")
    publish(unguarded, OUTSIDER, "/testing/1/other", "chat")
    publish(unguarded, OWNER, OPEN, "pay 10")
    events = []
    with Client(unguarded, owners={OPEN: address(OWNER)}) as client:
        subscriber = client.subscribe(pattern="/testing/1/*", on_event=events.append)
        assert {subscriber.receive(120).text for _ in range(2)} == {"chat", "pay 10"}
        assert subscriber.receive(0.2) is None
    (refused,) = (each for each in events if isinstance(each, Refused))
    assert (refused.topic, refused.sender) == (OPEN, address(OUTSIDER))


def test_a_refused_job_becomes_a_dead_letter(unguarded):
    publish(unguarded, OUTSIDER, OPEN, "pay 99")
    publish(unguarded, OWNER, OPEN, "pay 10")
    ran, stop = [], threading.Event()
    with Client(unguarded, owners={OPEN: address(OWNER)}) as client:
        client.work(OPEN, lambda job: (ran.append(job.text), stop.set()), group="g", stop=stop)
        jobs = client.subscribe(OPEN, group="g")  # a dead letter needs a worker's token
        letter = DeadLetter.decode(client.subscribe(f"{OPEN}/dead-letters").receive(120).payload)
        assert jobs.receive(0.2) is None
    assert (ran, letter.payload, letter.reason) == (["pay 10"], b"pay 99", "reject")
    assert "its sender is not the owner" in letter.error


@pytest.mark.parametrize("responder", [OWNER, OUTSIDER])
def test_a_reply_counts_by_the_owner_of_its_topic(unguarded, responder, caplog):
    stop = threading.Event()
    with (
        Client(unguarded, key=signing_key(number=responder)) as service,
        Client(unguarded, owners={f"{OPEN}/replies": address(OWNER)}) as caller,
    ):
        options = {"group": "g", "stop": stop}
        serving = threading.Thread(
            target=service.serve, args=(OPEN, lambda _: "10"), kwargs=options
        )
        serving.start()
        try:
            while responder == OUTSIDER and "refused message" not in caplog.text:
                with pytest.raises(RequestTimeoutError):
                    caller.request(OPEN, "price", 1)
            assert responder == OUTSIDER or caller.request(OPEN, "price", 120).text == "10"
        finally:
            stop.set()
            serving.join()
