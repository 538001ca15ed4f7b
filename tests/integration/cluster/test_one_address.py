"""Clients that reach three relays through one address."""

import logging
import socket
from contextlib import closing
from itertools import chain, cycle

import pytest
from tests.history.links import RoundRobin
from tests.history.relays import Cluster
from tests.history.stored import stored_at

from luxrelay import Client, connect
from luxrelay.bus import SigningKey
from luxrelay.client import PublisherConfig

pytestmark = pytest.mark.long
TOPIC, WAIT_S = "/jobs/1/mail", 120
FORGETFUL = PublisherConfig(remember=False)


class Balancer(RoundRobin):
    """It counts connections, and a test decides where the next ones go."""

    connections = 0

    def send_to(self, *relays, first=()):
        self._targets = chain(first, cycle([each.ports[3] for each in relays]))

    def _connect(self):
        self.connections += 1
        return super()._connect()


@pytest.fixture
def cluster(tmp_path):
    with closing(Cluster(tmp_path / "cluster", [TOPIC])) as cluster:
        yield cluster


def start(cluster, **gossip):
    for relay in cluster.relays:
        relay.set("gossip", **gossip)
    cluster.start()
    return closing(Balancer([each.ports[3] for each in cluster.relays]))


def cut_off(cluster, site):
    for link in cluster.peer_links(site):
        link.cut(silently=False)


def is_cut_off(relay):
    return any(each["check"] == "cut-off" for each in relay.health()[1])


def test_a_client_keeps_a_cut_off_relay_until_it_reaches_a_healthy_one(cluster, eventually, caplog):
    first, second, _ = cluster.relays
    with start(cluster, silence_max_ms=3000) as balancer, caplog.at_level(logging.WARNING):
        eventually(lambda: not any("impaired" in x.get("/v1/limits") for x in cluster.relays))
        balancer.send_to(first)
        with Client(connect(f"127.0.0.1:{balancer.port}", cluster.token)) as client:
            events = []
            reader = client.subscribe(TOPIC, on_event=events.append)
            jobs = client.subscribe(TOPIC, group="mailers")
            client.publish(TOPIC, "before")
            assert reader.receive(WAIT_S).text == "before"
            jobs.receive(WAIT_S).ack(wait=True)
            eventually(lambda: [x["lag"] for x in second.get("/v1/groups")["groups"]] == [0])
            events.clear()
            before = balancer.connections
            cut_off(cluster, 0)
            eventually(lambda: balancer.connections >= before + 5)
            assert (is_cut_off(first), reader.receive(0.1), events) == (True, None, [])

            balancer.send_to(*cluster.relays)
            with Client(connect(second.url, cluster.token)) as other:
                other.publish(TOPIC, "elsewhere")
            assert [each.receive(WAIT_S).text for each in (reader, jobs)] == ["elsewhere"] * 2
            balancer.send_to(first, first, second)
            page = client.history(TOPIC)
            assert ([x.text for x in page], page.incomplete) == (["before", "elsewhere"], "")
    assert caplog.text.count("it hears none of its peers; continuing at") == 1


def test_a_publisher_without_a_socket_leaves_a_cut_off_relay(cluster, eventually, monkeypatch):
    monkeypatch.setattr("luxrelay.client.io.dialler.SUBPROTOCOL", "never agreed")
    first, second, _ = cluster.relays
    with start(cluster, silence_max_ms=3000) as balancer:
        cut_off(cluster, 0)
        balancer.send_to(first)
        with Client(connect(f"127.0.0.1:{balancer.port}", cluster.token), replicas=1) as sender:
            sender.publish(TOPIC, "at the first relay")
            balancer.send_to(second)
            eventually(
                lambda: sender.publish(TOPIC, "later") and stored_at(second, TOPIC), every_s=0.5
            )


def test_a_new_client_gets_past_a_frozen_relay(cluster):
    with start(cluster) as balancer, socket.create_server(("127.0.0.1", 0)) as frozen:
        balancer.send_to(*cluster.relays, first=[frozen.getsockname()[1]] * 2)
        with Client(connect(f"127.0.0.1:{balancer.port}", cluster.token), replicas=2) as client:
            assert client.publish(TOPIC, "job").seq == 1


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_sender_continues_after_the_highest_head_behind_the_address(
    cluster, eventually, replicas
):
    first, second, third = cluster.relays
    key = SigningKey.generate()
    with start(cluster, silence_max_ms=600_000) as balancer:
        cut_off(cluster, 0)
        with Client(connect(second.url, cluster.token), key=key, config=FORGETFUL) as client:
            assert [client.publish(TOPIC, x).seq for x in "ab"] == [1, 2]
        # The one relay that lacks the lane answers most often, and must count once.
        balancer.send_to(first, first, first, first, second, third)
        relays = connect(f"127.0.0.1:{balancer.port}", cluster.token)
        with Client(relays, key=key, config=FORGETFUL, replicas=replicas) as client:
            client.send(TOPIC, "c")
            (taken,) = eventually(lambda: stored_at(first, TOPIC)).values()
            for link in cluster.peer_links(0):
                link.heal()
    assert taken.seq == 3
