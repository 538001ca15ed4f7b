"""The publish requests of all callers share a commit, and each keeps its own outcome."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest
import trio

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.bus import Code, MsgHeader, SigningKey
from luxrelay.client import LaneSigner
from luxrelay.errors import GatewayError, GossipArgumentError
from luxrelay.node.api.grpc.sync_port import SyncPortPublisher
from luxrelay.node.api.http.problem import status_of
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.queue import REQUEST_BYTES_MAX, CommitQueue
from luxrelay.node.core.commit.scheduler import USER_BYTES
from luxrelay.node.core.limits.client_rates import payer_of
from luxrelay.node.core.limits.threads import OwnThread
from luxrelay.node.mesh.gossip.announce import LoopSpread
from luxrelay.sync import PublishItem

from .conftest import PARENT, TOPIC, now_ms


class Driver:
    """Stands for gossip with three peers."""

    def __init__(self):
        self.pressed = False
        self.sent = []

    def publish_now(self, items, **_):
        if self.pressed:
            return None
        self.sent += items
        return [3] * len(items)

    async def publish(self, items, **_):
        await trio.lowlevel.checkpoint()
        self.sent += items
        return [3] * len(items)


@pytest.fixture
def driver(stand, monkeypatch):
    driver = Driver()
    spread = stand.on_loop(lambda: LoopSpread(driver, ()))
    monkeypatch.setattr(stand.client_ingest._announcer, "_spread", spread)
    return driver


def operator(name="a"):
    return Caller(key=name.encode(), scopes=frozenset({Scope.PUBLISH}), name=name)


def end_user(name="u"):
    return replace(operator(name), topics=TopicLimit.of([TOPIC], []))


def item(key=None, payload=b"x"):
    message = LaneSigner(key or SigningKey.generate(), PARENT).sign(payload, now_ms())
    return PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)


class Call:
    """A submitted request."""

    def __init__(self, stand, caller, items, size_bytes=300):
        self._answered = threading.Event()

        def decode():
            return Batch.from_items(items() if callable(items) else items)

        def submit():
            PAYER.set(payer_of(caller))
            return stand.relay.submit(caller, decode, size_bytes, self._done)

        self.request = stand.on_loop(submit)

    def _done(self, answer):
        self._answer = answer
        self._answered.set()

    @property
    def answer(self):
        assert self._answered.wait(60)
        return self._answer


@contextmanager
def held(stand, size_bytes=300):
    """Keep a request in its worker thread, so that those of the block arrive meanwhile."""
    began, go_on, first = threading.Event(), threading.Event(), item()

    def decode():
        began.set()
        assert go_on.wait(60)
        return [first]

    call = Call(stand, operator("first"), decode, size_bytes)
    assert began.wait(60)
    try:
        yield call
    finally:
        go_on.set()
    assert call.answer[0].stored


def thread_hops(monkeypatch):
    """Return a list that grows with each call that the loop hands to a thread."""
    hops = []
    for owner, name in ((trio.lowlevel, "start_thread_soon"), (OwnThread, "run")):

        def counted(*arguments, real=getattr(owner, name), **options):  # noqa: B008
            hops.append(arguments)
            return real(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)
    return hops


def spy(monkeypatch, owner, name):
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(a) or real(*a, **k))
    return calls


def test_32_callers_share_a_thread_hop_a_write_a_sync_and_an_announcement(
    stand, driver, monkeypatch
):
    with held(stand):
        hops = thread_hops(monkeypatch)
        writes = spy(monkeypatch, stand.store, "put_many")
        syncs = stand.store.stats().syncs
        callers = [operator(f"o{n}") if n % 2 else end_user(f"u{n}") for n in range(32)]
        calls = [Call(stand, each, [item()]) for each in callers]
    assert [(x.answer[0].stored, x.answer[0].peers_sent) for x in calls] == [(True, 3)] * 32
    assert len(hops) == 1
    assert [len(messages) for messages, _ in writes] == [1, 32]
    assert stand.store.stats().syncs - syncs <= 2
    assert len(driver.sent) == 2


def test_the_streams_of_the_sync_port_share_a_write_and_an_announcement(stand, driver, monkeypatch):
    parts, real = stand.relay.parts, stand.validator.check
    port = stand.on_loop(lambda: SyncPortPublisher(parts.ingest, parts.names, parts.replicas, 8))
    began, submitted, submit = threading.Event(), threading.Semaphore(0), CommitQueue.submit

    def check(*args, **more):
        if not began.is_set():
            began.set()
            assert all(submitted.acquire(timeout=60) for _ in range(8))
        return real(*args, **more)

    monkeypatch.setattr(stand.validator, "check", check)
    monkeypatch.setattr(CommitQueue, "submit", lambda *a: submit(*a) or submitted.release())
    writes = spy(monkeypatch, stand.store, "put_many")
    with ThreadPoolExecutor(8) as streams:
        answers = list(streams.map(port.publish, [[item()] for _ in range(8)]))
    assert [(x.stored, x.peers_sent) for (x,) in answers] == [(True, 3)] * 8
    assert [len(messages) for messages, _ in writes] == [1, 7]
    assert len(driver.sent) == 2


@pytest.mark.parametrize("same_caller", [False, True])
def test_each_request_has_its_own_verdicts(stand, same_caller):
    def broken():
        raise GatewayError("the body ends inside a message")

    key, good, other = SigningKey.generate(), item(), item()
    signature = MsgHeader.decode(other.header).signature
    forged = replace(other, header=other.header.replace(signature, bytes(len(signature))))
    requests = [
        [item(key), PublishItem(header=b"short"), replace(item(), blob=b"y")],
        broken,
        [forged],
        [PublishItem(header=b""), good],
        [good, item(key, b"another")],
    ]
    with held(stand):
        calls = [
            Call(stand, operator("a" if same_caller else str(n)), each)
            for n, each in enumerate(requests)
        ]
    first, failed, third, fourth, fifth = (each.answer for each in calls)
    assert [x.stored for x in first] == [True, False, False]
    assert first[2].code == Code.BLOB_MISMATCH
    assert "ends inside" in str(failed)
    assert [(x.code, x.stored) for x in third] == [(Code.INVALID_SIGNATURE, False)]
    assert [x.verdict for x in fourth] == [2, 0]
    assert [(x.code, x.stored) for x in fifth] == [(Code.DUPLICATE, True), (Code.CONTENTION, False)]


def test_a_fault_in_one_callers_validation_spares_the_others(stand, monkeypatch):
    real = stand.validator.check

    def check(batch, *args, **more):
        assert b"bug" not in batch.blobs
        return real(batch, *args, **more)

    monkeypatch.setattr(stand.validator, "check", check)
    with held(stand):
        bad = Call(stand, operator("a"), [item(payload=b"bug")])
        good = Call(stand, operator("b"), [item()])
    assert isinstance(bad.answer, AssertionError)
    assert good.answer[0].stored


def test_a_large_request_delays_nobody(stand):
    with held(stand, REQUEST_BYTES_MAX + 1):
        assert Call(stand, operator(), [item()]).answer[0].stored


def test_a_request_that_waits_for_a_proof_or_the_provider_delays_nobody(stand, monkeypatch):
    real, began, go_on = stand.validator.check, threading.Event(), threading.Event()

    def check(batch, *args, **more):
        if b"slow" in batch.blobs:
            began.set()
            assert go_on.wait(60)
        return real(batch, *args, **more)

    monkeypatch.setattr(stand.validator, "check", check)
    monkeypatch.setattr(stand.client_ingest, "may_wait", lambda batch: b"slow" in batch.blobs)
    with held(stand):
        slow, beside = (Call(stand, operator(), [item(payload=x)]) for x in (b"slow", b"x"))
    assert began.wait(60)
    assert beside.answer[0].stored
    assert Call(stand, operator(), [item()]).answer[0].stored
    go_on.set()
    assert slow.answer[0].stored


def test_a_flood_of_one_end_user_leaves_room_for_the_operator_and_other_users(stand, monkeypatch):
    with held(stand):
        writes = spy(monkeypatch, stand.store, "put_many")
        flood = [Call(stand, end_user(), [item(payload=b"flood")], USER_BYTES) for _ in range(3)]
        Call(stand, end_user("v"), [item(payload=b"user")], USER_BYTES)
        Call(stand, operator(), [item(payload=b"operator")])
    assert flood[-1].answer[0].stored
    groups = [[each.blob for each in messages] for messages, _ in writes[1:]]
    assert groups == [[b"operator", b"flood"], [b"user"], [b"flood"], [b"flood"]]


@pytest.mark.parametrize("size_bytes", [300, REQUEST_BYTES_MAX + 1])
@pytest.mark.parametrize("step", ["prepare", "announce"])
def test_a_failure_after_the_write_is_no_refusal(stand, monkeypatch, step, size_bytes):
    """After a status below 500, a client signs another message for the same sequence."""

    def broken(_):
        raise GossipArgumentError("not an envelope")

    monkeypatch.setattr(stand.client_ingest, step, broken)
    error = Call(stand, operator(), [item()], size_bytes).answer
    assert stand.store.stats().messages == 1
    assert not isinstance(error, GossipArgumentError | GatewayError) or status_of(error) >= 500


def test_each_caller_pays_for_its_own_checks_and_its_part_of_the_write(stand_with, monkeypatch):
    cpu_s = [0.0]
    meter = SharedMeter(CostConfig(), cpu_clock=lambda: cpu_s[0])
    stand = stand_with(meter)

    def taking(seconds, call):
        def timed(*args):
            cpu_s[0] += seconds
            return call(*args)

        return timed

    with held(stand):
        monkeypatch.setattr(stand.store, "put_many", taking(0.004, stand.store.put_many))
        charges = spy(monkeypatch, meter, "settle")
        advances = spy(monkeypatch, meter, "take")
        costly = Call(stand, end_user("u"), taking(0.1, lambda: [item()]), 100)
        cheap = Call(stand, end_user("v"), [item()], 300)
    paid = {}
    for call in (costly, cheap):
        assert call.answer[0].stored
        paid[call] = sum(us for payer, us in charges + advances if payer == call.request.payer)
    assert paid == pytest.approx({costly: 101_000, cheap: 3_000})


def test_a_withdrawn_request_is_not_stored(stand):
    with held(stand):
        call = Call(stand, operator(), [item()])
        call.request.withdrawn = True
    assert isinstance(call.answer, GatewayError)
    assert stand.store.stats().messages == 1


@pytest.mark.parametrize("size_bytes", [300, REQUEST_BYTES_MAX + 1])
@pytest.mark.parametrize("pressed", [False, True])
def test_a_request_that_is_cancelled_while_it_is_stored_is_announced_once(
    stand, driver, pressed, size_bytes
):
    driver.pressed = pressed
    message, decoding, cancelled = item(), threading.Event(), threading.Event()

    def decode():
        decoding.set()
        assert cancelled.wait(60)
        return Batch.from_items([message])

    async def request():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stand.relay.publish, operator(), decode, size_bytes)
            await trio.to_thread.run_sync(decoding.wait, 60)
            nursery.cancel_scope.cancel()
            cancelled.set()

    trio.from_thread.run(request, trio_token=stand._token)
    assert len(driver.sent) == 1
    assert stand.store.stats().messages == 1
    assert Call(stand, operator(), [item()]).answer[0].peers_sent == 3
