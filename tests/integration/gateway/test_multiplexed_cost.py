"""What a message costs the relay on a multiplexed WebSocket, in counts."""

import hashlib
import sys
from collections import Counter
from contextlib import closing

import pytest
import trio

from luxrelay.base.limits.cost import Price
from luxrelay.bus import SigningKey
from luxrelay.node.api.http.paid_reads import PaidReads
from luxrelay.node.api.http.websocket import PARSED_BYTES
from luxrelay.node.core.limits.cpu_account import OperatorAccount

from .test_group_commit import held, spy, thread_hops
from .test_multiplexing import Client, lane_of, signed

COUNT = 20


class Steps(trio.abc.Instrument):
    """Counts what the loop does."""

    def __init__(self):
        self.counts = Counter()

    def task_spawned(self, _task):
        self.counts["tasks"] += 1

    def before_task_step(self, _task):
        self.counts["steps"] += 1


@pytest.fixture
def client(stand):
    with closing(Client(stand.address, stand.token("read", "publish"))) as made:
        yield made


def watch(stand):
    steps = Steps()
    stand.on_loop(lambda: trio.lowlevel.add_instrument(steps))
    return steps.counts


@pytest.mark.parametrize("first_of_lane", [False, True])
def test_a_publish_takes_one_thread_hop_and_no_task(stand, client, monkeypatch, first_of_lane):
    keys = [SigningKey.generate() for _ in range(COUNT)]
    client.ask("publish", signed(b"starts the thread for commits"))
    counts, hops = watch(stand), thread_hops(monkeypatch)
    for key in keys:
        lanes = [lane_of(key) | {"empty": True}] * first_of_lane
        assert client.ask("publish", signed(b"x", key=key), lanes=lanes)["receipts"][0]["stored"]
    assert (len(hops), counts["tasks"]) == (COUNT, 0)
    assert counts["steps"] < 3 * COUNT  # one reads and one answers; the relay has timers too


def test_a_delivery_takes_one_task_and_no_thread_hop(stand, client, monkeypatch):
    assert client.subscribe(1) is None
    counts, hops = watch(stand), thread_hops(monkeypatch)
    totals = []
    for number, message in enumerate(signed(*[b"x"] * (4 * COUNT)), 1):
        client.ask("publish", [message])
        client.payloads(1, number)
        totals.append((len(hops), counts["tasks"]))
    # A subscription reads from the store until it has caught up, which may take some messages.
    costs = [(b[0] - a[0], b[1] - a[1]) for a, b in zip(totals, totals[COUNT:], strict=False)]
    assert any(hopped == COUNT and tasks <= COUNT for hopped, tasks in costs)  # some share a task


def test_a_large_payload_is_hashed_once_and_read_in_large_pieces(client, monkeypatch):
    payload, real, hashed = bytes(256 * 1024), hashlib.sha3_256, []
    messages = signed(payload)

    def sha3_256(data=b""):
        hashed.append(len(data))
        return real(data)

    for module in list(sys.modules.values()):
        if vars(module).get("sha3_256") is real:
            monkeypatch.setattr(module, "sha3_256", sha3_256)
    reads = spy(monkeypatch, PaidReads, "receive_some")
    assert client.ask("publish", messages)["receipts"][0]["stored"]
    assert sum(size >= len(payload) for size in hashed) == 1
    assert max(size for _, size in reads) > 16 * PARSED_BYTES


def test_publishes_of_a_closed_connection_release_their_memory(stand, client, eventually):
    bodies = stand.service.public.bodies
    with held(stand):
        for each in signed(b"a", b"b", b"c"):
            client.start("publish", [each])
        client.ask("ping")
        assert bodies.held > 3 * len(each.encode())
        client.close()
    eventually(lambda: not bodies.held and not stand.service.stats().streams.open)


@pytest.mark.parametrize(
    ("members", "range_us"),
    [
        ({"topics": ["/chat/1/room"]}, (Price.MESSAGE, 1.5 * Price.MESSAGE)),
        ({"replicas": 1, "nonce": "00" * 16}, (Price.MESSAGE, 1.5 * Price.MESSAGE)),
        ({"unknown": [[]] * 900}, (3 * Price.JSON, Price.CALL)),
        ({"topics": [f"/{n}" for n in range(256)]}, (3_000, 6_000)),
        ({"lanes": [lane_of(SigningKey.generate())] * 255 + [{}]}, (6_000, 12_000)),
    ],
    ids=["plain", "replicas", "dense JSON", "names", "lanes"],
)
def test_a_frame_pays_for_its_work_on_the_loop(client, monkeypatch, members, range_us):
    requests = spy(monkeypatch, OperatorAccount, "prepaid_request")
    client.ask("publish", signed(b"x"), **members)
    ((*_, cost_us),) = requests
    assert range_us[0] <= cost_us <= range_us[1]
