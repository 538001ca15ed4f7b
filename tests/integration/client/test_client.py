"""`Client`: many topics, subscriptions, groups and requests on one connection."""

import json
import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anyio
import pytest

from luxrelay import AsyncClient, Client, Group, connect
from luxrelay.bus import (
    CiphertextType,
    SigningKey,
    TFHECiphertext,
    TFHESidecar,
    lane,
    topic_namespace,
)
from luxrelay.client import PublisherConfig, SubscriberConfig, TopicMessage
from luxrelay.client.io.transport import AsyncLine
from luxrelay.errors import ClientArgumentError, ClientFileError, PublishError, RequestFailedError
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, held, now_ms, numbered, started

pytestmark = pytest.mark.slow


@pytest.fixture
def dialled(monkeypatch):
    """One entry for each connection that an asynchronous client opens."""
    found, real = [], AsyncLine.open

    async def counted(*values, **options):
        found.append(values[0].place)
        return await real(*values, **options)

    monkeypatch.setattr(AsyncLine, "open", counted)
    return found


def taken(subscriber, count):
    return [subscriber.receive(PATIENCE_S) for _ in range(count)]


def test_a_thousand_topics_take_one_socket_and_no_further_thread(node, dialled):
    relay = started(node, gossip={"carry": "open"})
    topics = [f"/fleet/1/{n}" for n in range(1000)]

    def resources():
        return threading.active_count(), len(list(Path("/dev/fd").iterdir()))

    with Client(relay) as client:
        client.publish("/fleet/1/first", "hello")
        before = resources()
        subscriber = client.subscribe(topics)
        for topic in topics:
            client.send(topic, topic)
        client.flush()
        assert {(x.topic, x.text) for x in taken(subscriber, 1000)} == {(x, x) for x in topics}
        assert all(now <= then for now, then in zip(resources(), before, strict=True))
        assert client.stats.stored == 1001
    assert len(dialled) == 1


def test_threads_share_a_client_and_each_keeps_its_order(relay, topic):
    key = SigningKey.generate()
    with Client(relay, key=key) as client, ThreadPoolExecutor(6) as pool:

        def run(n):
            for payload in numbered(100):
                client.send(f"{topic}/{n % 3}", b"%d %b" % (n, payload))

        list(pool.map(run, range(6)))
    for n in range(6):
        found = held(relay, lane(topic_namespace(f"{topic}/{n % 3}"), key.public_field))
        assert [x[2:] for x in found if x.startswith(b"%d" % n)] == numbered(100)


def test_a_reader_that_takes_nothing_holds_up_no_receipt(relay, topic):
    """More is published than the stream's queue and credit hold."""
    payloads = [bytes([n]) * 100_000 for n in range(40)]
    with Client(relay) as client:
        stalled = client.subscribe(topic, config=SubscriberConfig(queue_max=2))
        for payload in payloads:
            client.publish(topic, payload)
        assert [each.payload for each in taken(stalled, 40)] == payloads


def test_leaving_the_client_saves_the_position_of_its_subscriptions(relay, topic, tmp_path):
    position = tmp_path / "position"
    with Client(relay) as client:
        for payload in numbered(4):
            client.publish(topic, payload)
        taken(client.subscribe(topic, position=position), 2)
    with pytest.raises(LookupError), Client(relay) as client:  # noqa: PT012
        assert next(client.subscribe(topic, position=position)).payload == numbered(4)[2]
        raise LookupError
    with Client(relay) as client:
        subscriber = client.subscribe(topic, position=position)
        assert next(subscriber).payload == numbered(4)[2]
    assert list(subscriber) == []


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_tasks_publish_request_and_respond(relay, topic, backend, dialled):
    replies = {}

    async def serve(client, service):
        async for request in service:
            if request.text == "7":
                await service.fail(request, "not seven")
            else:
                await client.publish(f"{topic}/log", request.payload)
                await service.reply(request, request.text * 2)

    async def call(client, n):
        try:
            replies[n] = (await client.request(topic, str(n), PATIENCE_S)).text
        except RequestFailedError as error:
            replies[n] = error.reason

    async def main():
        async with anyio.create_task_group() as tasks, AsyncClient(relay) as client:
            tasks.start_soon(serve, client, await client.respond(topic, group="service"))
            async with anyio.create_task_group() as calls:
                for n in range(20):
                    calls.start_soon(call, client, n)
            return (await anext(client.subscribe(f"{topic}/log"))).topic

    assert anyio.run(main, backend=backend) == f"{topic}/log"
    assert replies == {n: str(n) * 2 for n in range(20)} | {7: "not seven"}
    assert len(dialled) == 1


def test_a_first_receive_that_is_cancelled_leaves_the_subscription_open(relay, topic):
    async def main():
        client = await AsyncClient(relay)
        await client.publish(topic, "kept")
        subscription = client.subscribe(topic)
        with anyio.move_on_after(0):
            await subscription.receive()
        message = await subscription.receive(PATIENCE_S)
        await client.aclose()
        return message.text, await subscription.receive()

    assert anyio.run(main) == ("kept", None)


def test_only_an_acknowledgement_finishes_a_job(relay, topic):
    with Client(relay) as client:
        for payload in numbered(6):
            client.publish(topic, payload)
        with client.subscribe(topic, group="workers", max_in_flight=4) as jobs:
            done, failed, dead, left = taken(jobs, 4)
            assert jobs.receive(0.2) is None, "four are in flight"
            with ThreadPoolExecutor(1) as pool:
                pool.submit(done.ack, wait=True).result()
            done.nak()  # too late
            left.in_progress()
            failed.nak(error="try again")
            dead.reject("never")
            assert type(pickle.loads(pickle.dumps(left))) is TopicMessage  # noqa: S301
        with client.subscribe(topic, group="workers") as jobs:
            again = {each.payload: each.attempt for each in taken(jobs, 4)}
        _, second, third, *rest = numbered(6)
        assert again == {second: 2} | dict.fromkeys(rest, 1)
        assert third in next(client.subscribe(f"{topic}/dead-letters")).payload
        with pytest.raises(ClientArgumentError, match="not acknowledged by itself"):
            next(client.subscribe(topic)).ack()


def test_a_request_without_a_reply_goes_to_the_next_responder(relay, topic):
    group = Group("service")
    with Client(relay) as client, ThreadPoolExecutor(2) as pool:
        with client.respond(topic, group=group) as first:
            calls = [pool.submit(client.request, topic, text, PATIENCE_S) for text in "ab"]
            taken(first, 2)
        with client.respond(topic, group=group) as second:
            for request in taken(second, 2):
                second.reply(request, request.text.upper())
        assert [each.result().text for each in calls] == ["A", "B"]


def test_a_forked_child_gets_a_connection_and_a_key_of_its_own(relay, topic):
    with Client(relay) as client:
        subscriber = client.subscribe(topic)
        client.publish(topic, "parent")
        if (child := os.fork()) == 0:
            try:
                client.send(topic, "child")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        messages = taken(subscriber, 2)
    assert [(each.text, each.header.seq) for each in messages] == [("parent", 1), ("child", 1)]


def test_a_wrong_clock_is_corrected_by_the_relays(relay, topic, caplog):
    config = PublisherConfig(clock_ms=lambda: now_ms() - 3_600_000)
    with Client(relay, config=config) as client:
        assert all(client.publish(topic, each).stored for each in "ab")
    assert caplog.text.count("s behind that of relay") == 1


def test_a_sidecar_is_made_again_for_another_sequence(node, topic):
    """Another process with the key takes the slot, and a sidecar is bound to its sequence."""
    relay = started(node, gossip={"carry": "open"}, node={"signing": "bound"})
    key, ciphertext = (
        SigningKey.generate(),
        TFHECiphertext(type=min(CiphertextType), data=b"secret"),
    )
    with Client(relay, key=key) as client, Client(relay, key=key) as other:
        client.publish(topic, "first")
        other.publish(topic, "second", ciphertext=ciphertext)
        client.publish(topic, "third", ciphertext=ciphertext)
        _, *messages = taken(client.subscribe(topic), 3)
        with pytest.raises(ClientArgumentError, match="ciphertext"):
            client.send(topic, "x", ciphertext=TFHECiphertext(type=ciphertext.type, data=b""))
    with relay.client() as reader:
        sidecars = [TFHESidecar.decode(reader.sidecar(each.header)) for each in messages]
    assert [each.ciphertext for each in sidecars] == [b"secret"] * 2


class Logins:
    """A token callback that returns what the test has put there last."""

    def __init__(self, node):
        self.token, self.calls = None, 0
        self._file = TokenFile(node.folder / "data", 100)

    def __call__(self):
        self.calls += 1
        return self.token

    def allow(self, prefix):
        name = f"user-{os.urandom(4).hex()}"
        self.token, _ = self._file.new(name, ("read", "publish"), now_ms(), topic_prefixes=[prefix])


def test_a_refused_topic_asks_the_token_callback_once(module_node, relay):
    logins = Logins(module_node)
    logins.allow("/rooms/1/a")
    with Client(relay.url, logins) as client:
        client.publish("/rooms/1/a", "mine")
        with pytest.raises(PublishError, match=r"gateway\.scope") as caught:
            client.publish("/rooms/1/b", "not yet")
        assert (logins.calls, caught.value.payloads) == (2, (b"not yet",))
        logins.allow("/rooms/1/b")
        client.publish("/rooms/1/b", "invited")
        logins.allow("/rooms/1/")
        assert next(client.subscribe("/rooms/1/a")).text == "mine"
        assert next(client.subscribe("/rooms/1/b")).text == "invited"
        assert logins.calls == 4
        logins.token = None
        with pytest.raises(PublishError, match="logged out"):
            client.publish("/elsewhere/1/a", "x")


def test_a_subscriber_asks_the_token_callback_for_a_refused_topic(module_node, relay):
    logins = Logins(module_node)
    logins.allow("/halls/1/a")
    user = connect(relay.url, logins)
    with Client(user) as client:
        client.publish("/halls/1/a", "x")
    logins.allow("/halls/1/b")
    with Client(user) as client, client.subscribe("/halls/1/b"):
        assert logins.calls == 2


def test_a_limited_token_follows_many_long_names(module_node, relay):
    logins = Logins(module_node)
    logins.allow("/long/1/")
    topics = [f"/long/1/{n}/{'x' * 200}" for n in range(70)]
    with Client(relay.url, logins.token) as client:
        subscriber = client.subscribe(topics, start="latest")
        client.publish(topics[-1], "last")
        assert next(subscriber).topic == topics[-1]


def test_a_restart_of_the_relay_loses_and_repeats_nothing(node):
    relay = started(node, gossip={"carry": "open"})
    with Client(relay) as client:
        subscriber = client.subscribe(["/a/1/a", "/b/1/b"])
        for number, payload in enumerate(numbered(40)):
            if number == 20:
                node.kill()
            client.send("/a/1/a", payload)
            client.send("/b/1/b", payload)
        node.start()
        messages = taken(subscriber, 80)
    for topic in ("/a/1/a", "/b/1/b"):
        assert [each.payload for each in messages if each.topic == topic] == numbered(40)


def test_messages_requests_and_replies_name_their_sender_in_hex(relay, topic):
    with Client(relay) as caller, Client(relay) as server, ThreadPoolExecutor() as pool:
        caller.publish(topic, "x")
        service = server.respond(f"{topic}/ask")
        reply = pool.submit(caller.request, f"{topic}/ask", "x", PATIENCE_S)
        service.reply(request := service.receive(PATIENCE_S), "y")
        message = server.subscribe(topic).receive(PATIENCE_S)
        assert message.sender == request.sender == caller.sender == caller.address.hex()
        assert reply.result().sender == server.sender


def test_a_topic_may_be_given_by_its_id(relay, topic):
    parent = topic_namespace(topic)
    with Client(relay) as by_name, Client(relay) as by_id:
        by_name.publish(topic, "named")
        by_id.publish(parent, "unnamed")
        for each, shown in (by_id.subscribe(parent), parent.hex()), (by_id.subscribe(topic), topic):
            found = {(x.topic, x.text) for x in taken(each, 2)}
            assert found == {(shown, "named"), (shown, "unnamed")}
        assert [x.text for x in by_id.history(parent)] == ["named", "unnamed"]
        with pytest.raises(ClientArgumentError, match="names and ids are mixed"):
            by_id.subscribe([topic, parent])


def test_each_topic_has_its_state_file_which_opening_locks(relay, topic, tmp_path):
    key = SigningKey.generate()
    state = {f"{topic}/{name}": tmp_path / name for name in "ab"}
    with Client(relay, key=key, state=state) as client:
        for name in "abb":
            client.publish(f"{topic}/{name}", name)
        with pytest.raises(ClientFileError, match="has locked it"):
            Client(relay, key=key, state=state)
    assert [json.loads(each.read_text())["nextSeq"] for each in state.values()] == [2, 3]
    with Client(relay, key=key, state=state) as client:
        assert client.stats.last_seq == 2
    with pytest.raises(ClientArgumentError, match="give each topic its file"):
        Client(relay, key=key, state=tmp_path / "a")
