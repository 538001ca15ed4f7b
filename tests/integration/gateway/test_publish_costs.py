"""What a publish request costs the relay beyond its message: calls of Python functions, writes."""

import json
import sys
import threading
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import pytest
import trio
from wsproto.events import BytesMessage

import luxrelay
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.bus import SigningKey
from luxrelay.bus.rules.limits import LimitConfig, Rate
from luxrelay.client import LaneSigner
from luxrelay.node.api.http.paid_reads import PaidReads
from luxrelay.node.core.commit.rates import NodeRates

from .conftest import PARENT, TOPIC, now_ms
from .test_group_commit import held, spy
from .test_multiplexing import dial, signed  # noqa: F401  a fixture

SOURCE = str(Path(luxrelay.__file__).parent)
LONE_CALLS_MAX = {"operator": 327, "end user": 596}
"""About 3 % above what they take. A lone publish runs on cold caches, so its time follows this."""
WIDTH = 32
REQUEST_CALLS_MAX = 205
"""It takes about 180, of which a third are trio's and the resuming of coroutines."""


@pytest.fixture
def calls(monkeypatch):
    """Count the calls in all threads that start from now on, and in trio's cached workers."""
    found, start = Counter(), trio.lowlevel.start_thread_soon

    def profile(frame, event, _):
        if event == "call":
            found[frame.f_code] += 1

    def profiled(work):
        sys.setprofile(profile)
        try:
            return work()
        finally:
            sys.setprofile(None)

    monkeypatch.setattr(
        trio.lowlevel,
        "start_thread_soon",
        lambda work, *x, **y: start(partial(profiled, work), *x, **y),
    )
    threading.setprofile(profile)
    yield found
    threading.setprofile(None)


def publish_frame(client, messages):
    head = json.dumps({"type": "publish", "id": 1, "topics": [TOPIC]}).encode()
    body = b"".join(each.encode() for each in messages)
    return client._frames.send(BytesMessage(len(head).to_bytes(4) + head + body))


def test_a_request_among_32_costs_little_more_than_its_message(calls, stand_with, dial):  # noqa: F811
    stand = stand_with(SharedMeter(), requests_per_s=100_000, publish_bytes_per_s=2**30)
    token = stand.token("publish")
    clients = [dial(stand, token) for _ in range(WIDTH)]
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in clients]

    def calls_of_a_message(senders):
        messages = [each.sign(bytes(100), now_ms()) for each in signers]
        frames = {x: publish_frame(x, messages[n :: len(senders)]) for n, x in enumerate(senders)}
        calls.clear()
        # Sent from the loop, which therefore finds them all in its next turn.
        stand.on_loop(lambda: [each._socket.sendall(data) for each, data in frames.items()])
        assert all(x["stored"] for each in senders for x in each.answer(1)["receipts"])
        stand.on_loop(bool)
        return calls.copy().total() / WIDTH

    # The least of several, because timers of the relay fire during some.
    alone, shared = (min(calls_of_a_message(x) for _ in range(5)) for x in (clients, clients[:1]))
    assert alone - shared <= REQUEST_CALLS_MAX


@pytest.mark.parametrize("kind", LONE_CALLS_MAX)
def test_a_lone_publish_takes_few_calls(calls, stand_with, dial, kind):  # noqa: F811
    stand = stand_with(SharedMeter(), requests_per_s=100_000, publish_bytes_per_s=2**30)
    stand.validator._rates = NodeRates(LimitConfig(sender=Rate(1000)), time.monotonic)
    announcer = stand.client_ingest._announcer
    announcer.audience = replace(announcer.audience, is_there=lambda: False)
    client = dial(stand, stand.token("publish", topics=[TOPIC] if kind == "end user" else []))
    signer = LaneSigner(SigningKey.generate(), PARENT)

    def calls_of_a_publish():
        frame = publish_frame(client, [signer.sign(bytes(100), now_ms())])
        calls.clear()
        client._socket.sendall(frame)
        assert client.answer(1)["receipts"][0]["stored"]
        stand.on_loop(bool)  # the loop has ended its turn
        # Those of the standard library and of trio change with their versions.
        return sum(n for code, n in calls.copy().items() if code.co_filename.startswith(SOURCE))

    assert median(calls_of_a_publish() for _ in range(21)) <= LONE_CALLS_MAX[kind]


def test_the_answers_of_one_group_leave_in_one_write(stand, dial, monkeypatch):  # noqa: F811
    writes = spy(monkeypatch, PaidReads, "send_now")
    client = dial(stand)
    with held(stand):
        numbers = [client.start("publish", signed(b"x")) for _ in range(WIDTH)]
        client.ask("ping")
    assert all(client.answer(each)["receipts"][0]["stored"] for each in numbers)
    assert sum(b"receipts" in data for _, data in writes) == 1
