"""Two publishes are two messages, with one key, equal payloads and one millisecond too."""

from contextlib import ExitStack

import pytest

from luxrelay import Channel, Client, LaneSigner, SigningKey
from luxrelay.bus import topic_namespace
from luxrelay.client import AsyncRelayClient, PublisherConfig
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.errors import ClientUnreachableError, PublishError

from .conftest import PATIENCE_S, held, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("uncorrected_clock")]


@pytest.fixture
def stopped():
    """A configuration whose clock stands still."""
    now = now_ms()
    return PublisherConfig(clock_ms=lambda: now)


def test_another_process_has_signed_the_same_bytes(relay, topic, stopped):
    key = SigningKey.generate()
    theirs = LaneSigner(key, topic_namespace(topic)).sign(b"same", stopped.clock_ms())
    with Client(relay, key=key, config=stopped) as publisher, relay.client() as client:
        (receipt,) = client.publish([theirs])
        assert publisher.publish(topic, b"same").digest != receipt.digest
    assert held(relay, publisher.lane(topic)) == [b"same"] * 2


@pytest.mark.usefixtures("reviewed")
def test_publishers_of_one_process_lose_their_answers(relay, topic, stopped, monkeypatch):
    real, cut = MultiplexedRelay.submit, set()

    async def publish(port, messages, replicas):
        receipts = await real(port, messages, replicas)
        if port not in cut:
            cut.add(port)
            raise ClientUnreachableError("the answer is lost")
        return receipts

    monkeypatch.setattr(MultiplexedRelay, "submit", publish)
    key = SigningKey.generate()
    with ExitStack() as stack:
        publishers = [stack.enter_context(Client(relay, key=key, config=stopped)) for _ in range(3)]
        digests = {each.publish(topic, b"same").digest for each in publishers}
    assert len(digests) == 3
    assert held(relay, publishers[0].lane(topic)) == [b"same"] * 3


@pytest.mark.usefixtures("by_http")
def test_a_proxy_that_repeats_every_request_stores_each_message_once(relay, topic, monkeypatch):
    real = AsyncRelayClient.publish

    async def publish(client, messages):
        await real(client, messages)
        return await real(client, messages)

    monkeypatch.setattr(AsyncRelayClient, "publish", publish)
    with Client(relay) as publisher:
        for _ in range(5):
            publisher.send(topic, "x")
    assert held(relay, publisher.lane(topic)) == [b"x"] * 5


@pytest.mark.usefixtures("by_http")
def test_repeats_that_the_relay_cannot_recognise_end_in_an_error(relay, topic, monkeypatch):
    real = AsyncRelayClient.publish

    async def publish(client, messages):
        async with relay.async_client() as unnamed:
            await real(unnamed, messages)
        return await real(client, messages)

    monkeypatch.setattr(AsyncRelayClient, "publish", publish)
    with (
        Client(relay, key=SigningKey.generate()) as publisher,
        pytest.raises(PublishError, match=r"may have been stored.*proxy"),
    ):
        publisher.publish(topic, "x")


def test_a_channel_delivers_equal_payloads_each(relay, topic):
    with Channel(topic, "alice", relay=relay) as alice, Channel(topic, "bob", relay=relay) as bob:
        for _ in range(5):
            alice.send("same")
        assert [bob.receive(PATIENCE_S).message for _ in range(5)] == [b"same"] * 5
