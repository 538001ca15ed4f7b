"""Clients learn from two real gateways, which are not peers, that one is impaired."""

import time
from dataclasses import replace

import pytest

from luxrelay import Client, Last, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import READERS, RULES, Effect, Rule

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
def test_a_reader_that_an_impaired_relay_serves_is_told_so_and_stays_ready(pair, eventually):
    a, _ = pair
    with Client(a.address) as idle, Client(a.address, a.token("read", "publish")) as client:
        readers = client.subscribe(TOPIC), client.subscribe(TOPIC, group="workers"), client
        assert all(each.status(PATIENCE_S).connected for each in readers)
        impair(a, "cut-off")
        first = [each.status(PATIENCE_S) for each in readers]
        assert {(x.connected, x.impaired.partition(": ")[2]) for x in first} == {
            (True, "it hears none of its peers")
        }
        assert not idle.status(PATIENCE_S).impaired
        assert readers[0].status(PATIENCE_S).lag_s == 0

        (monitor := a.relay.parts.fitness)._observe = list
        eventually(lambda: (monitor.look(), not client.status(PATIENCE_S).impaired)[1])


@pytest.mark.slow
def test_a_reader_that_its_relay_refuses_is_not_connected(pair, eventually, monkeypatch):
    a, _ = pair
    refusing = Rule("it cannot serve", dict.fromkeys(READERS, Effect.REFUSED))
    monkeypatch.setitem(RULES, "refusing", refusing)
    with Client(a.address, a.token("read", "publish")) as client:
        readers = client.subscribe(TOPIC), client.subscribe(TOPIC, group="workers")
        assert all(each.status(PATIENCE_S).connected for each in readers)
        impair(a, "refusing")
        eventually(lambda: not any(each.status(PATIENCE_S).connected for each in readers))
        eventually(lambda: readers[0].status(PATIENCE_S).lag_s > 0.3)
