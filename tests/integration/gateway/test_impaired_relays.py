"""Clients learn from two real gateways, which are not peers, that one is impaired."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from luxrelay import Client, Last, connect
from luxrelay._relay.fitness.assessment import Problem
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, Subscribe, subscribe

from .conftest import GENEROUS, TOPIC, RunningGateway, now_ms

PATIENCE_S = 60


@pytest.fixture
def pair(tmp_path):
    stands = [
        RunningGateway(tmp_path / name, replace(GENEROUS, anonymous="loopback")) for name in "ab"
    ]
    yield stands
    for each in stands:
        each.stop()


def impair(stand, check):
    monitor = stand.relay.parts.fitness
    monitor._observe = lambda: [Problem(check, "what", "remedy")]
    monitor._token = stand._token
    monitor.look()


def store(stand, text):
    stand.publish([LaneSigner(SigningKey.generate(), topic_namespace(TOPIC)).sign(text, now_ms())])


def test_history_and_starts_come_from_the_relay_that_is_not_refilling(pair):
    a, b = pair
    store(b, b"all")
    impair(a, "refill")
    relays = connect([a.address, b.address], failover_s=PATIENCE_S)
    with Client(relays) as client:
        assert [each.text for each in client.history(TOPIC)] == ["all"]
    with Client(relays) as client, client.subscribe(TOPIC, start=Last(5)) as reader:
        assert reader.receive(PATIENCE_S).text == "all"
    with relays.client() as client:
        events = subscribe(client, Subscribe(namespaces=[topic_namespace(TOPIC)], last=5))
        assert next(events).blob == b"all"
        events.close()
    with Client(connect(a.address)) as client:
        assert client.history(TOPIC).incomplete == "it is refilling from its peers"


def test_an_open_subscription_is_told_and_moves(pair, caplog):
    a, b = pair
    relays = connect([a.address, b.address], failover_s=0.5)
    with Client(relays) as client, client.subscribe(TOPIC) as reader:
        impair(a, "cut-off")
        deadline = time.monotonic() + PATIENCE_S
        while "continuing at" not in caplog.text:
            assert reader.receive(0.05) is None
            assert time.monotonic() < deadline
    assert "it hears none of its peers; continuing at" in caplog.text


@pytest.mark.slow
def test_the_status_shows_that_the_relay_in_use_cannot_serve_a_reader(pair, eventually):
    a, _ = pair
    with Client(a.address) as idle, Client(a.address, a.token("read", "publish")) as client:
        readers = client.subscribe(TOPIC), client.subscribe(TOPIC, group="workers"), client
        assert all(each.status(PATIENCE_S).connected for each in readers)
        impair(a, "cut-off")
        first = [each.status(PATIENCE_S) for each in readers]
        assert {(x.connected, x.reason.partition(": ")[2]) for x in first} == {
            (False, "it hears none of its peers")
        }
        assert idle.status(PATIENCE_S).connected
        eventually(lambda: readers[0].status(PATIENCE_S).lag_s > 0.3)
        assert readers[0].status(PATIENCE_S).disconnected_since == first[0].disconnected_since

        (monitor := a.relay.parts.fitness)._observe = list
        eventually(lambda: (monitor.look(), client.status(PATIENCE_S).connected)[1])
