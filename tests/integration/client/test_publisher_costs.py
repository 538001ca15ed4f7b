"""A publisher signs ahead and queues without thread hops, and neither changes what is stored."""

import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from luxrelay import Client, LaneSigner, SigningKey
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.client import PublisherConfig
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.errors import ClientArgumentError, PublishError

from .conftest import PATIENCE_S, held, now_ms, numbered

pytestmark = pytest.mark.slow


class Valve:
    """Records requests, and lets one through for each permit."""

    def __init__(self):
        self.sent = []
        self.permits = threading.Semaphore(0)

    def open(self):
        self.permits.release(10_000)


@pytest.fixture
def valve(monkeypatch, reviewed):  # noqa: ARG001
    made, real = Valve(), MultiplexedRelay.submit

    async def publish(port, messages, replicas):
        made.sent.append([MsgHeader.decode(each.header) for each in messages])
        with anyio.fail_after(PATIENCE_S):
            while not made.permits.acquire(blocking=False):  # noqa: ASYNC110  set by a thread
                await anyio.sleep(0.005)
        return await real(port, messages, replicas)

    monkeypatch.setattr(MultiplexedRelay, "submit", publish)
    return made


@pytest.fixture
def signed(monkeypatch):
    """The sequences that were signed, in order."""
    found, real = [], SigningKey.sign_header

    def sign_header(key, header):
        found.append(header.seq)
        return real(key, header)

    monkeypatch.setattr(SigningKey, "sign_header", sign_header)
    return found


@pytest.fixture
def clock(uncorrected_clock):  # noqa: ARG001  a fixture
    """A clock that moves only when the test moves it."""
    return [now_ms()]


@pytest.fixture
def drafted(relay, topic, *, valve, signed, clock, eventually):
    """A publisher of 20 messages: the first stored, some under way, the others signed ahead."""
    config = PublisherConfig(clock_ms=lambda: clock[0], batch_bytes_max=2000)
    with Client(relay, key=SigningKey.generate(), config=config) as publisher:
        first, *others = numbered(20)
        publisher.send(topic, first)
        eventually(lambda: valve.sent)
        for payload in others:
            publisher.send(topic, payload)
        valve.permits.release()
        eventually(lambda: len(signed) == 20)
        assert len(valve.sent) == 2
        assert 0 < valve.sent[1][-1].seq < 20
        yield publisher
        valve.open()


def test_the_next_batch_is_signed_while_the_last_is_under_way(relay, topic, drafted, valve, signed):
    valve.open()
    drafted.flush()
    assert signed == list(range(1, 21))
    assert held(relay, drafted.lane(topic)) == numbered(20)


def test_what_was_signed_ahead_long_ago_is_not_sent(relay, topic, drafted, valve, clock):
    clock[0] += 2000
    valve.open()
    drafted.flush()
    assert {each.timestamp for batch in valve.sent[2:] for each in batch} == {clock[0]}
    assert held(relay, drafted.lane(topic)) == numbered(20)


def test_what_was_signed_ahead_for_a_taken_slot_is_not_sent(relay, topic, drafted, valve, clock):
    taken = valve.sent[1][-1].seq + 1
    other = LaneSigner(drafted._inner._lanes.sender.key, topic_namespace(topic), next_seq=2)
    with relay.client() as client:
        client.publish([other.sign(b"other", clock[0]) for _ in range(2, taken + 1)])
    valve.open()
    drafted.flush()
    first, *others = numbered(20)
    assert held(relay, drafted.lane(topic)) == [first, *[b"other"] * (taken - 1), *others]
    assert taken not in [each.seq for batch in valve.sent for each in batch]


def test_sends_behind_a_request_cross_no_thread(relay, topic, valve, monkeypatch):
    hops, real = [], LoopThread.call
    with Client(relay) as publisher:
        monkeypatch.setattr(LoopThread, "call", lambda *call: hops.append(1) or real(*call))
        for payload in numbered(300):
            publisher.send(topic, payload)
        assert len(hops) == 1
        stats = publisher.stats
        assert stats.queued + stats.unanswered == 300
        valve.open()
    assert held(relay, publisher.lane(topic)) == numbered(300)


def test_threads_keep_their_order_among_sends_and_publishes(relay, topic):
    def work(name):
        for n in range(100):
            (publisher.send if n % 25 else publisher.publish)(topic, f"{name}{n:03}")

    config = PublisherConfig(queue_max=20)
    with Client(relay, config=config) as publisher, ThreadPoolExecutor() as pool:
        list(pool.map(work, "abc"))
    found = held(relay, publisher.lane(topic))
    assert sorted(found, key=lambda each: each[:1]) == [
        f"{name}{n:03}".encode() for name in "abc" for n in range(100)
    ]


def test_a_send_that_races_a_close_is_stored_or_raises(relay, topic, eventually):
    accepted = []

    def work():
        for payload in numbered(400):
            publisher.send(topic, payload)
            accepted.append(payload)
        closed.wait(PATIENCE_S)
        publisher.send(topic, "late")

    closed = threading.Event()
    publisher = Client(relay, config=PublisherConfig(queue_max=50))
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(work)
        eventually(lambda: len(accepted) > 60)
        publisher.close()
        closed.set()
        with pytest.raises(ClientArgumentError, match="not open"):
            sending.result()
    assert held(relay, publisher.lane(topic)) == accepted


@pytest.mark.usefixtures("uncorrected_clock")
def test_a_refusal_is_raised_by_a_send_behind_a_request(relay, topic, valve, eventually):
    ahead = [3_600_000]
    config = PublisherConfig(clock_ms=lambda: now_ms() + ahead[0])
    with Client(relay, config=config) as publisher:
        publisher.send(topic, "early")
        eventually(lambda: valve.sent)
        publisher.send(topic, "right")
        valve.permits.release()
        eventually(lambda: len(valve.sent) == 2)
        ahead[0] = 0  # in time for the second to be signed again
        with pytest.raises(PublishError, match="message 1 was refused"):
            publisher.send(topic, "never")
        valve.open()
    assert held(relay, publisher.lane(topic)) == [b"right"]
