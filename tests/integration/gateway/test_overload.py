"""More publishes than a relay can take: its store is held, and the time of its queue is set."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from luxrelay.bus import SigningKey
from luxrelay.bus.proofs.storage_receipt import TIMEOUT_MAX_MS
from luxrelay.errors import ClientRefusedError, GatewayError
from luxrelay.node.core.commit.scheduler import LARGE_AT_ONCE, LARGE_BYTES
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost

from .test_group_commit import Call, end_user, held, item, operator
from .test_multiplexing import dial, signed  # noqa: F401  a fixture

LARGE = bytes(LARGE_BYTES)
"""A request with this payload is a group by itself."""


class HeldStore:
    """Lets each write of a large payload wait until `release`."""

    def __init__(self, store, monkeypatch):
        self._began, self._go_on, write = (
            threading.Semaphore(0),
            threading.Semaphore(0),
            store.put_many,
        )

        def put_many(messages, now_ms):
            if len(messages[0].blob) >= LARGE_BYTES:
                self._began.release()
                assert self._go_on.acquire(timeout=60)
            return write(messages, now_ms)

        monkeypatch.setattr(store, "put_many", put_many)

    def await_writes(self, count=1):
        assert all(self._began.acquire(timeout=60) for _ in range(count))

    def release(self, count=1):
        self._go_on.release(count)


@pytest.fixture
def store(stand, monkeypatch):
    held_store = HeldStore(stand.store, monkeypatch)
    yield held_store
    held_store.release(100)


def queue(client, messages, **members):
    """Return the id of a publish, once the relay has read it."""
    number = client.start("publish", messages, **members)
    assert client.ask("ping")["type"] == "pong"
    return number


def occupy(stand, store):
    """Keep the threads for large requests busy."""
    calls = [
        Call(stand, operator(), [item(payload=LARGE)], LARGE_BYTES) for _ in range(LARGE_AT_ONCE)
    ]
    store.await_writes(LARGE_AT_ONCE)
    return calls


def test_what_waits_too_long_is_refused_and_comes_first_when_it_returns(stand, store, dial):  # noqa: F811
    token = stand.token("publish")
    eager, refused = dial(stand, token), dial(stand, token)
    occupy(stand, store)
    served, messages = queue(eager, signed(LARGE)), signed(LARGE)
    number = queue(refused, messages)
    stand.steady_s += 2
    store.release()
    problem = refused.answer(number)["problem"]
    assert (problem["code"], problem["where"]) == ("gateway.busy", "gateway.publish_wait_ms")
    assert 100 <= problem["retryAfterMs"] <= 5000
    assert stand.service.stats().busy == 1

    later, number = queue(eager, signed(LARGE)), queue(refused, messages)
    stand.steady_s += 2
    store.release()
    assert eager.answer(later)["problem"]["code"] == "gateway.busy"
    store.release(2)
    assert eager.answer(served)["receipts"][0]["stored"]
    (receipt,) = refused.answer(number)["receipts"]
    assert (receipt["stored"], receipt["code"]) == (True, 0)  # no duplicate: nothing was stored


def test_an_overloaded_relay_is_ready_and_serves_everything_else(stand, store, dial):  # noqa: F811
    client, reader = dial(stand), dial(stand)
    occupy(stand, store)
    for _ in range(stand.config.work_max):
        queue(client, signed(LARGE))
    assert reader.subscribe(1) is None
    assert client.ask("publish", signed(b"small"))["receipts"][0]["stored"]
    assert reader.payloads(1, 1) == [b"small"]
    assert stand.fetch("/v1/limits").status == 200
    pong = reader.ask("ping")
    assert (pong["ready"], pong.get("impaired", {})) == (True, {})


def test_http_says_when_to_retry(stand, store):
    occupy(stand, store)
    waiting = Call(stand, operator("b"), [item(payload=LARGE)], LARGE_BYTES)
    read, steady_s = threading.Event(), stand.steady_s

    def clock():
        read.set()
        return steady_s

    stand.relay._commits._scheduler._clock = clock
    with ThreadPoolExecutor(1) as pool, stand.client("publish") as client:
        answer = pool.submit(client.publish, signed(LARGE))
        assert read.wait(60)
        steady_s = stand.on_loop(lambda: 2.0)
        store.release(3)
        with pytest.raises(ClientRefusedError) as refused:
            answer.result(60)
    assert (refused.value.status, refused.value.problem["code"]) == (503, "gateway.busy")
    assert 0.1 <= refused.value.retry_after <= 5
    assert waiting.answer[0].stored


def test_large_requests_of_end_users_take_no_thread_of_the_operator(stand, store):
    for name in "uvw":
        Call(stand, end_user(name), [item(payload=LARGE)], LARGE_BYTES)
    store.await_writes()
    assert Call(stand, operator(), [item()], LARGE_BYTES).answer[0].stored


def test_waiting_bytes_are_bounded_and_end_users_have_their_own(stand_with):
    stand = stand_with(bodies_bytes_max=16 * 1024)
    with held(stand):
        flood = [Call(stand, end_user(), [item()], 400) for _ in range(2)]
        with pytest.raises(GatewayError, match="too many publish requests wait") as refused:
            Call(stand, end_user(), [item()], 400)
        calls = [Call(stand, each, [item()], 400) for each in [end_user("v")] + [operator()] * 10]
        assert flood.pop().answer.code == refused.value.code == "gateway.busy"
    assert all(each.answer[0].stored for each in flood + calls)
    assert stand.service.stats().busy == 2


def test_requests_for_replicas_wait_while_the_peers_are_behind(stand, dial):  # noqa: F811
    client, token = dial(stand), stand.token("publish")
    silent = RelayHost(SigningKey.generate().seed, NetConfig()).peer_text
    own = stand.relay.parts.replicas.relays[0]
    wanted = {"replicas": 2, "relays": [own, silent]}
    reader, medium = dial(stand), bytes(LARGE_BYTES // 4)
    assert reader.subscribe(1) is None
    queue(dial(stand, token), signed(LARGE), **wanted, timeoutMs=TIMEOUT_MAX_MS)
    reader.payloads(1, 1)
    assert client.ask("publish", signed(medium))["type"] == "result"

    stand.steady_s += 0.5
    number = queue(client, signed(medium), **wanted, timeoutMs=1)
    assert client.ask("publish", signed(medium))["type"] == "result"
    assert (stand.store.stats().messages, number in client.answers) == (3, False)

    stand.steady_s += 0.5  # one is tried anyway
    assert client.answer(number)["problem"]["code"] == "gateway.replicas"
    assert stand.store.stats().messages == 4
