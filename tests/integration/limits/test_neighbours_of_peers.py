"""Clients that have used up the budget of an address do not stop the relays at that address."""

import http.client
import json
import time
from contextlib import closing

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
MESSAGES = 200


def get(address, path):
    """Return the status and the text of a page."""
    with closing(http.client.HTTPConnection(address, timeout=60)) as line:
        line.request("GET", path)
        answer = line.getresponse()
        return answer.status, answer.read().decode()


def metric(place, name):
    """Return the sum of a metric over its labels."""
    lines = get(place.http, "/metrics")[1].splitlines()
    return sum(float(x.split()[-1]) for x in lines if x.startswith((name + " ", name + "{")))


def publish(place, topic):
    """Store a new lane at a relay."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    signed = [signer.sign(b"x", time.time_ns() // 10**6) for _ in range(MESSAGES)]
    with RelaySyncClient(place.sync) as client:
        items = [PublishItem(header=x.header, blob=x.blob, parent_id=x.parent) for x in signed]
        assert all(each.stored for each in client.publish(items))


def test_relays_gossip_and_catch_up_beside_a_client_in_debt(new_node, eventually):
    """The first relay names nobody; one relay gossips with it, and one only catches up."""
    first = new_node("first")
    first.sections["sync"] |= {"stranger_ms_per_s": 1, "stranger_burst_ms": 1_000}
    first.sections["gateway"] = {
        "listen": "127.0.0.1:0",
        "admin_listen": "",
        "requests_per_s": 10**6,
        "anonymous_requests_per_s": 10**6,
    }
    place = first.start()
    publish(place, first.topics[0])
    with closing(http.client.HTTPConnection(place.gateway, timeout=60)) as line:

        def refused():
            line.request("GET", "/v1/limits")
            return json.loads(line.getresponse().read()).get("code") == "gateway.rate"

        eventually(refused, every_s=0)
    refusals = metric(place, "luxrelay_cost_refused_total")

    gossiping, catching_up = new_node("gossiping"), new_node("catching-up")
    gossiping.sections["gossip"]["peers"] = list(place.gossip)
    gossiping.sections["sync"] |= {"reconcile_interval_ms": 500}
    catching_up.sections["sync"] |= {"peers": [place.sync], "interval_ms": 5_000}
    at = gossiping.start()
    for each in (at, catching_up.start()):
        eventually(lambda each=each: metric(each, "relay_store_messages") == MESSAGES, every_s=0.2)
    eventually(lambda: metric(at, "relay_mesh_size"), every_s=0.2)
    publish(at, first.topics[0])
    eventually(lambda: metric(place, "relay_store_messages") == 2 * MESSAGES, every_s=0.2)

    assert metric(place, "luxrelay_net_held_total") == 0
    assert metric(place, "luxrelay_cost_waited_total") == 0
    assert metric(place, "luxrelay_cost_refused_total") == refusals
