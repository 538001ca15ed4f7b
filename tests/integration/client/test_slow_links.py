"""Clients behind a slow link, and within an end user's budget."""

import asyncio
import os

import pytest
from tests.history.links import Link

from luxrelay import AsyncClient, Client, SigningKey, connect
from luxrelay.client import PublisherConfig
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket

from .conftest import PATIENCE_S, held, started
from .test_client_costs import frames, lane_of, limited

__all__ = ["frames"]
pytestmark = pytest.mark.slow


@pytest.fixture
def link(relay):
    made = Link(int(relay.url.rpartition(":")[2]))
    yield made
    made.close()


def through(link, relay):
    return connect(f"127.0.0.1:{link.port}", relay.token, connect_s=PATIENCE_S)


@pytest.mark.long
def test_an_upload_that_outlasts_every_timeout_is_sent_once(node, frames):
    relay = started(node, gossip={"carry": "open"}, gateway={"request_ms": 3000})
    link, payload = Link(int(relay.url.rpartition(":")[2])), os.urandom(600_000)
    link.up.bytes_per_s = 100_000
    urls = [f"127.0.0.1:{link.port}", relay.url]
    slow = connect(urls, relay.token, connect_s=PATIENCE_S, failover_s=4)
    key = SigningKey.generate()
    try:
        with Client(slow, key=key, config=PublisherConfig(wait_s=5)) as client:
            client.publish("/slow/1/a", payload)
            assert client.stats.retries == 0
            assert held(relay, lane_of("/slow/1/a", key)) == [payload]
    finally:
        link.close()
    assert [each["type"] for each in frames].count("publish") == 1


def test_a_small_publish_passes_the_backlogs_of_other_lanes(relay, link, topic, monkeypatch):
    sent, exchange = [], MultiplexedSocket.exchange

    def counting(socket, frame, body, size_bytes):
        sent.append(size_bytes)
        return exchange(socket, frame, body, size_bytes)

    async def main():
        async with AsyncClient(through(link, relay)) as client:
            await client.publish(topic, "first")
            link.up.bytes_per_s = 32_000
            monkeypatch.setattr(MultiplexedSocket, "exchange", counting)
            for number in range(400):
                await client.send(f"{topic}/{number % 10}", bytes(4096))
            await client.publish(f"{topic}/other", bytes(5000))
            await client.publish(topic, "urgent")
            ahead = sum(sent)
            link.up.bytes_per_s = None
        return ahead

    assert asyncio.run(main()) < 400_000  # of 1.7 MB


def test_an_end_user_stores_in_many_new_topics_at_once(node):
    user = limited(node, started(node, gossip={"carry": "open"}), "/mine/")
    with Client(user, config=PublisherConfig(wait_s=30)) as client:
        for number in range(250):
            client.send(f"/mine/1/{number}", "x")
        client.flush()
        assert client.stats.stored == 250
