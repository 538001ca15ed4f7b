"""Consumer groups, through `Subscriber` and through the frames of a WebSocket."""

import shutil
import sqlite3
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
import trio
from ports import held_port  # in tests/support

from luxrelay import AsyncClient, Client, DeadLetter, Group, Subscriber, connect
from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.client import Event, Gap, LaneSigner, Outgoing, TopicMessage
from luxrelay.client.core.groups import member as _member
from luxrelay.client.core.groups import prefetch as _prefetch
from luxrelay.client.core.groups import state as _state
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    GatewayError,
    NodeError,
)
from luxrelay.node.api.http import sessions
from luxrelay.node.api.http.multiplex import stream_table
from luxrelay.node.core.groups.storage import saver
from luxrelay.node.core.groups.storage.database import GroupDatabase
from luxrelay.node.core.groups.values import GroupStatus
from luxrelay.node.core.groups.waiting.id_table import IdTable
from luxrelay.node.store import RelayStoreConfig
from luxrelay.sync.messages import WireMessage

from .conftest import GENEROUS, PARENT, TOPIC, RunningGateway, now_ms
from .end_users import BrowserSocket, Issuer

DEAD = f"{TOPIC}/dead-letters"
PRIVATE = "/private/1/ledger"
WAIT_S = 60.0
Eventually = Callable[..., Any]


class Relay:
    """A gateway that can be restarted at its address, and the members that tests connect to it."""

    def __init__(
        self, folder: Path, stack: ExitStack, store: RelayStoreConfig | None = None, **settings: Any
    ) -> None:
        folder.mkdir()
        self.folder, self._stack, self._store = folder, stack, store
        self._config = replace(
            GENEROUS, listen=f"127.0.0.1:{held_port()}", gap_wait_ms=0, **settings
        )
        self.start()
        stack.callback(lambda: self.stand.stop())  # noqa: PLW0108  a restart replaces it
        self.token = self.stand.token("read", "publish")
        self.signer = LaneSigner(SigningKey.generate(), PARENT)

    def start(self) -> None:
        self.stand = RunningGateway(
            self.folder, self._config, named=[DEAD, PRIVATE], store=self._store
        )

    def publish(self, *payloads: bytes) -> list[Outgoing]:
        signed = [self.signer.sign(each, now_ms()) for each in payloads]
        self.stand.publish(signed)
        return signed

    def subscriber(self, topic: str = TOPIC, token: str | None = None, **more: Any) -> Subscriber:
        relay = connect(self.stand.address, self.token if token is None else token)
        subscriber = self._stack.enter_context(Client(relay)).subscribe(
            topic, **{"ack": "next"} | more
        )
        self._stack.callback(subscriber.close)
        return subscriber

    def member(self, token: str | None = None, **settings: Any) -> Subscriber:
        return self.subscriber(token=token, group=Group("billing", **settings))

    def socket(self, window: int = 0, **join: Any) -> BrowserSocket:
        socket = BrowserSocket(self.stand.address, self.token)
        self._stack.callback(socket.close)
        socket.send(type="join", topic=TOPIC, group="billing", **join)
        assert socket.until("joined")[-1]["type"] == "joined"
        socket.send(type="report", window=window)
        return socket

    def status(self) -> GroupStatus:
        (status,) = self.stand.relay.groups.statuses()
        return status

    def admin(self, call: str, *values: str) -> None:
        method = getattr(self.stand.relay.groups, call)
        trio.from_thread.run(method, TOPIC, "billing", *values, trio_token=self.stand._token)


@pytest.fixture
def relays(tmp_path: Path) -> Iterator[Callable[..., Relay]]:
    with ExitStack() as stack:
        yield lambda name="relay", **settings: Relay(tmp_path / name, stack, **settings)


@pytest.fixture
def relay(relays: Callable[..., Relay]) -> Relay:
    return relays()


def orders(count: int, first: int = 0) -> list[bytes]:
    return [b"order %d" % number for number in range(first, first + count)]


def one(subscriber: Subscriber) -> TopicMessage:
    message = subscriber.receive(WAIT_S)
    assert message is not None
    return message


def handle(subscriber: Subscriber, count: int) -> list[bytes]:
    payloads = [one(subscriber).payload for _ in range(count)]
    subscriber.ack()
    return payloads


def delivered(socket: BrowserSocket, count: int) -> list[dict[str, Any]]:
    return [socket.until("message")[-1] for _ in range(count)]


def payloads_of(messages: Sequence[dict[str, Any]]) -> list[bytes]:
    return [b64decode(each["blob"]) for each in messages]


def refusal(call: Callable[[], object]) -> ClientRefusedError:
    with pytest.raises(ClientRefusedError) as raised:
        call()
    return raised.value


def test_each_message_goes_to_one_member_of_each_group(
    relay: Relay, eventually: Eventually
) -> None:
    members, seen = [relay.member() for _ in range(3)], list[bytes]()
    all_busy = threading.Barrier(3, timeout=WAIT_S)

    def work(member: Subscriber) -> None:
        seen.append(one(member).payload)
        all_busy.wait()
        seen.extend(message.payload for message in member)

    threads = [threading.Thread(target=work, args=[each]) for each in members]
    for thread in threads:
        thread.start()
    relay.publish(*orders(200))
    eventually(lambda: relay.status().lag == 0)
    for member, thread in zip(members, threads, strict=True):
        member.close()
        thread.join(WAIT_S)
    assert sorted(seen) == sorted(orders(200))
    assert relay.status().redelivered == 0
    assert handle(relay.subscriber(group="audit"), 200) == orders(200)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_asynchronous_form(relay: Relay, backend: str) -> None:
    relay.publish(b"first", b"second")

    async def work() -> list[tuple[bytes, int]]:
        seen, connection = [], connect(relay.stand.address, relay.token)
        async with (
            AsyncClient(connection) as client,
            client.subscribe(TOPIC, group=Group("g", ordered=True), ack="next") as jobs,
        ):
            async for message in jobs:
                seen.append((message.payload, message.attempt))
                if len(seen) == 1:
                    await jobs.nak()
                elif len(seen) == 3:
                    break
        return seen

    assert anyio.run(work, backend=backend) == [(b"first", 1), (b"first", 2), (b"second", 1)]
    assert relay.status().lag == 0


def test_closing_returns_messages_and_only_an_exception_counts_an_attempt(relay: Relay) -> None:
    relay.publish(*orders(60))
    member = relay.member()
    assert [one(member).payload for _ in range(40)] == orders(40)
    member.close()
    with pytest.raises(ZeroDivisionError), relay.member() as member:
        _ = 1 / ((failed := one(member)).attempt - 1)
    member = relay.member()
    attempts = {each.payload: each.attempt for each in (one(member) for _ in range(21))}
    assert attempts == dict.fromkeys(orders(21, 39), 1) | {failed.payload: 2}


def test_a_lost_connection_passes_messages_to_another_member(relay: Relay) -> None:
    relay.publish(*orders(5))
    lost = relay.socket(window=5)
    first, *_ = delivered(lost, 5)
    lost.send(type="report", ack=[first["contentId"]], id=7, sync=True)
    assert lost.until("saved")[-1] == {"type": "saved", "id": 7}
    lost.close()
    member = relay.member()
    again = [one(member) for _ in range(4)]
    assert [(each.payload, each.attempt) for each in again] == [(x, 2) for x in orders(4, 1)]


def test_a_member_replaces_its_own_half_open_connection_in_a_full_group(
    relays: Callable[..., Relay], eventually: Eventually
) -> None:
    relay = relays(group_members_max=1)
    relay.publish(*orders(2))
    held, _ = delivered(relay.socket(window=2, member="w"), 2)
    (again,) = delivered(relay.socket(window=2, member="w", holding=[held["contentId"]]), 1)
    assert (payloads_of([again]), again["attempt"]) == (orders(1, 1), 1)
    eventually(lambda: relay.status().members == 1)


def test_a_timeout_passes_a_message_on_and_a_late_ack_still_counts(relay: Relay) -> None:
    relay.publish(b"slow")
    slow = relay.member(ack_wait_s=0.1, max_attempts=0)
    one(slow)
    other = relay.socket(window=1)
    assert delivered(other, 1)[0]["attempt"] > 1
    assert other.until("revoked")[-1] == {"type": "revoked"}
    slow.ack()
    assert relay.status().lag == 0
    relay.publish(b"next")
    assert one(slow).payload == b"next"


def test_messages_do_not_wait_behind_a_slow_one(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_state, "HOLD_S", 0.05)
    relay.publish(*orders(100))
    slow = relay.member()
    for _ in range(50):
        one(slow)
    other = relay.member()
    rest = [one(other) for _ in range(50)]
    assert sorted((x.payload, x.attempt) for x in rest) == [(x, 1) for x in orders(50, 50)]


def test_a_member_gives_back_what_it_fetched_once_its_jobs_are_slow(
    relay: Relay, monkeypatch: pytest.MonkeyPatch, eventually: Eventually
) -> None:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(AnyioRuntime, "monotonic", lambda _: clock.now)
    relay.publish(*orders(300))
    member = relay.member()
    handle(member, 100)
    eventually(lambda: relay.status().unacknowledged >= 50)
    for _ in range(20):
        one(member)
        clock.now += 0.4
    member.ack()
    eventually(lambda: relay.status().unacknowledged <= 1)
    assert relay.status().redelivered == 0


@pytest.mark.parametrize("size", [6, 100_000, MAX_BLOB_BYTES])
def test_a_dead_letter_wraps_the_original_and_is_signed_by_the_relay(
    relay: Relay, size: int
) -> None:
    (original, _) = relay.publish(b"p" * size, b"good")
    member = relay.member(max_attempts=2, ordered=True)
    for attempt in (1, 2):
        message = one(member)
        assert (message.payload, message.attempt) == (original.blob, attempt)
        member.nak()
    assert handle(member, 1) == [b"good"]
    wrapped = one(reader := relay.subscriber(DEAD))
    assert wrapped.header.sender_pub_key == relay.stand.relay.parts.identity.public_field
    letter = DeadLetter.decode(wrapped.payload)
    assert letter.part == (size == MAX_BLOB_BYTES)
    if letter.part:
        letter = DeadLetter.join(wrapped.payload, one(reader).payload)
    assert (letter.topic, letter.group, letter.attempts, letter.reason) == (
        TOPIC,
        "billing",
        2,
        "nak",
    )
    assert letter.header.encode() == original.header
    assert letter.payload == original.blob
    assert (relay.status().dead_lettered, relay.status().lag) == (1, 0)


def test_a_forged_dead_letter_is_refused(relay: Relay) -> None:
    relay.publish(b"pay 1")
    header = one(relay.subscriber()).header
    letter = DeadLetter(
        topic=TOPIC, group="g", attempts=1, reason="nak", header=header, payload=b"pay 1"
    )
    assert DeadLetter.decode(letter.encode()) == letter
    forged = replace(letter, payload=b"pay 9"), replace(letter, header=replace(header, seq=2))
    for data in (*(each.encode() for each in forged), b"", b"[]\n", b'{"deadLetter": 1}\n'):
        with pytest.raises(ClientRemoteError):
            DeadLetter.decode(data)


def test_a_restart_repeats_only_what_was_not_acknowledged(relay: Relay) -> None:
    relay.publish(*orders(6))
    socket = relay.socket(window=6)
    ids = [each["contentId"] for each in delivered(socket, 6)]
    socket.send(type="report", ack=[ids[0], ids[2], ids[5]], id=1, sync=True)
    socket.until("saved")
    shutil.copytree(relay.folder / "groups", relay.folder / "at the confirmation")
    relay.stand.stop()
    shutil.rmtree(relay.folder / "groups")
    (relay.folder / "at the confirmation").rename(relay.folder / "groups")
    relay.start()
    assert relay.status().lag == 3
    relay.publish(b"new")
    assert handle(relay.member(), 4) == [b"order 1", b"order 3", b"order 4", b"new"]
    assert relay.status().lag == 0


def test_an_acknowledgement_during_an_outage_is_sent_afterwards(relay: Relay) -> None:
    relay.publish(b"before")
    member = relay.member()
    one(member)
    relay.stand.stop()
    assert member.receive(0) is None
    relay.start()
    relay.publish(b"after")
    assert handle(member, 1) == [b"after"]
    assert relay.status().lag == 0


@pytest.mark.parametrize(
    "signed_again",
    [pytest.param(3, id="shorter", marks=pytest.mark.long), pytest.param(8, id="longer")],
)
@pytest.mark.parametrize("listening", [True, False], ids=["while it runs", "while it is down"])
@pytest.mark.parametrize("kept", [0, 2], ids=["lost", "restored"])
def test_a_state_that_outlives_its_store_skips_nothing(
    relay: Relay, kept: int, listening: bool, signed_again: int
) -> None:
    store, groups = relay.folder / "store", relay.folder / "groups"
    relay.publish(*orders(2))
    relay.stand.stop()
    shutil.copytree(store, relay.folder / "backup")
    relay.start()
    relay.publish(*orders(4, 2))
    with relay.member() as member:
        handle(member, 6)
    relay.stand.stop()
    shutil.rmtree(store)
    if kept:
        (relay.folder / "backup").rename(store)
    if not listening:
        groups.rename(relay.folder / "aside")
    relay.start()
    # Without its store nothing keeps a sender's clock from being behind.
    relay.signer = LaneSigner(relay.signer._key, PARENT, next_seq=kept + 1)
    at_ms = now_ms() + 1 if kept else now_ms() - 20_000
    relay.stand.publish([relay.signer.sign(each, at_ms) for each in orders(signed_again, 100)])
    if not listening:
        relay.stand.stop()
        (relay.folder / "aside").rename(groups)
        relay.start()
    assert handle(relay.member(), signed_again) == orders(signed_again, 100)


@pytest.mark.parametrize("listening", [True, False], ids=["while it runs", "while it is down"])
def test_a_further_message_in_a_finished_slot_is_delivered(relay: Relay, listening: bool) -> None:
    """A rival wins a slot of a lane, and a second sender shares one of the topic itself."""
    key, at_ms = relay.signer._key, now_ms()
    rivals = [LaneSigner(key, PARENT).sign(each, at_ms) for each in (b"one", b"other")]
    winner, loser = sorted(rivals, key=lambda each: MsgHeader.decode(each.header).content_id)
    relay.signer.next_seq = 2

    def shared(blob: bytes) -> Outgoing:
        signer = LaneSigner(SigningKey.generate(), PARENT)
        signer.namespace_id = PARENT
        return signer.sign(blob, at_ms)

    relay.stand.publish([loser, relay.signer.sign(b"after it", at_ms), shared(b"first")])
    with relay.member() as member:
        handle(member, 3)
    if not listening:
        relay.stand.on_loop(relay.stand.feed._listeners.clear)
    later = [WireMessage(header=x.header, blob=x.blob) for x in (winner, shared(b"second"))]
    assert all(verdict.accepted for verdict in relay.stand.ingest.history(PARENT, later))
    if not listening:
        relay.stand.stop()
        relay.start()
    member, seen = relay.member(), set[bytes]()
    while not {winner.blob, b"second"} <= seen:
        seen.add(one(member).payload)
    assert seen == {winner.blob, b"second"}
    member.ack()
    member.close()
    relay.stand.stop()
    relay.start()
    relay.publish(b"after the restart")
    assert handle(relay.member(), 1) == [b"after the restart"]
    assert relay.status().lag == 0


def test_a_gap_is_reported_and_filled_after_a_restart(relay: Relay) -> None:
    first, missing, last = (relay.signer.sign(each, now_ms()) for each in orders(3))
    relay.stand.publish([first, last])
    events: list[Event] = []
    with relay.subscriber(group="billing", on_event=events.append) as member:
        assert handle(member, 2) == [b"order 0", b"order 2"]
    assert events == [Gap(relay.signer.namespace_id, 2, 2, "missing")]
    relay.stand.stop()
    relay.start()
    relay.stand.publish([missing])
    assert handle(relay.member(), 1) == [b"order 1"]


def test_messages_that_expired_unhandled_are_a_reported_gap(relay: Relay) -> None:
    lane, store = relay.signer.namespace_id, relay.stand.store
    store.skip_to(lane, PARENT, 10)  # before the group exists, so not its loss
    relay.member().close()
    store.skip_to(lane, PARENT, 14)
    relay.signer.next_seq = 15
    relay.publish(b"kept")
    events: list[Event] = []
    assert handle(relay.subscriber(group="billing", on_event=events.append), 1) == [b"kept"]
    assert events == [Gap(lane, 11, 14, "expired")]
    assert relay.status().expired == 4


def test_latest_counts_for_a_new_group_only(relay: Relay) -> None:
    relay.publish(b"old")
    relay.subscriber(group="billing", start="latest").close()
    relay.publish(b"new")
    assert handle(relay.subscriber(group="billing", start="latest"), 1) == [b"new"]


def test_an_earlier_member_rewinds_a_lost_group_that_was_created_at_the_latest(
    relay: Relay,
) -> None:
    relay.publish(b"unhandled")
    relay.socket(start="latest")
    assert payloads_of(delivered(relay.socket(window=1, memberSince=1), 1)) == [b"unhandled"]


def lose_groups(relay: Relay) -> None:
    relay.stand.stop()
    shutil.rmtree(relay.folder / "groups")
    relay.start()


@pytest.mark.parametrize("after_another", [False, True])
def test_a_restarted_worker_rewinds_a_lost_group(
    relay: Relay, caplog: pytest.LogCaptureFixture, after_another: bool
) -> None:
    relay.subscriber(group="billing", start="latest").close()
    relay.publish(b"waiting")
    lose_groups(relay)
    if after_another:  # a worker on a new machine
        relay.socket(start="latest")
    for expected in (b"waiting", b"next"):
        with relay.subscriber(group="billing", start="latest") as worker:
            relay.publish(b"next")
            assert handle(worker, 1) == [expected]
    assert caplog.text.count("no longer has the group billing") == 1


def test_a_deleted_group_begins_at_the_latest_again(relay: Relay, eventually: Eventually) -> None:
    relay.subscriber(group="billing", start="latest").close()
    eventually(lambda: not relay.status().members)
    relay.publish(b"unwanted")
    relay.admin("delete")
    worker = relay.subscriber(group="billing", start="latest")
    relay.publish(b"new")
    assert handle(worker, 1) == [b"new"]


def test_reset_and_delete(relay: Relay, eventually: Eventually) -> None:
    relay.publish(*orders(3))
    member = relay.member()
    handle(member, 3)
    relay.admin("reset", "earliest")
    assert handle(member, 3) == orders(3)
    with pytest.raises(GatewayError, match="1 connected members"):
        relay.admin("delete")
    member.close()
    relay.publish(b"unwanted")
    relay.admin("reset", "latest")
    assert relay.status().lag == 0
    eventually(lambda: not relay.status().members)
    relay.admin("delete")
    assert relay.stand.relay.groups.statuses() == list(relay.folder.glob("groups/*.sqlite*")) == []


def test_a_damaged_state_repeats_and_a_newer_one_stops_the_start(relay: Relay) -> None:
    relay.publish(*orders(2))
    with relay.member() as member:
        handle(member, 2)
    relay.stand.stop()
    (path,) = relay.folder.glob("groups/*.sqlite*")
    whole = path.read_bytes()
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA user_version = 3")
    shutil.copytree(relay.folder, relay.folder.with_name("copy"))
    with pytest.raises(NodeError, match="format version 3"):
        RunningGateway(relay.folder.with_name("copy"), GENEROUS)
    path.write_bytes(whole[:40])
    relay.start()
    assert handle(relay.member(), 2) == orders(2)
    assert path.with_suffix(".unreadable").read_bytes() == whole[:40]


def test_an_acknowledgement_is_not_confirmed_before_it_is_saved(
    relay: Relay, monkeypatch: pytest.MonkeyPatch, eventually: Eventually
) -> None:
    relay.publish(b"order")
    socket, failures = relay.socket(window=1), []
    (message,) = delivered(socket, 1)

    def fail(*_: object) -> None:
        failures.append(None)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(saver, "_RETRY_S", 0.01)
    with monkeypatch.context() as full:
        full.setattr(IdTable, "add", fail)
        socket.send(type="report", ack=[message["contentId"]], id=1, sync=True)
        eventually(lambda: len(failures) > 1)
        relay.publish(b"next")
        assert [each["type"] for each in socket.until("message")] == ["message"]
    assert socket.until("saved")[-1] == {"type": "saved", "id": 1}


def test_work_is_done_in_batches(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the timers out of the way, the counts do not depend on the machine's speed."""
    for module, name in ((_member, "LINGER_S"), (_state, "HOLD_S"), (saver, "SAVE_S")):
        monkeypatch.setattr(module, name, 3600.0)
    monkeypatch.setattr(_prefetch, "AHEAD_S", 1e6)
    calls: list[str] = []

    def counted(name: str, call: Callable[..., Any], *values: Any) -> Any:
        calls.append(name)
        return call(*values)

    relay.publish(*orders(2000))
    member = relay.member(ack_wait_s=3600)
    for owner, name in (
        (GroupDatabase, "save"),
        (stream_table, "apply_report"),
        (sessions.WebSocketMemberSink, "send"),
    ):
        call = partial(counted, name, getattr(owner, name))
        monkeypatch.setattr(owner, name, lambda *values, call=call: call(*values))
    assert handle(member, 2000) == orders(2000)
    assert 1 <= calls.count("save") <= 2
    assert 8 <= calls.count("apply_report") <= 100
    assert 8 <= calls.count("send") <= 100


# Who may do what.


def test_a_group_needs_a_token_for_its_topic(relay: Relay) -> None:
    assert refusal(lambda: relay.member(token="")).status == 401
    for token in (relay.stand.token("publish"), relay.stand.token("read", topics=[PRIVATE])):
        socket = BrowserSocket(relay.stand.address, token)
        if socket.status == 101:
            socket.send(type="join", topic=TOPIC, group="billing")
            assert socket.until("joined")[-1]["problem"]["code"] == "gateway.scope"
        socket.close()
    assert "does not carry" in refusal(lambda: relay.subscriber("/other", group="g")).what
    assert relay.stand.relay.groups.statuses() == []


def test_a_reader_cannot_drain_the_group_of_another(
    relays: Callable[..., Relay], tmp_path: Path
) -> None:
    issuer = Issuer(tmp_path)
    relay = relays(**issuer.settings)
    relay.publish(b"order")
    limited = partial(relay.stand.token, "read", "publish", topics=[TOPIC, DEAD])
    holders = {
        "operator": [relay.token, relay.stand.token("read", "publish")],
        "tester": [limited(), limited(), relay.stand.token("read")],
        "alice": [issuer.token("alice"), issuer.token("alice", 700)],
        "impostor": [issuer.token("tester")],
    }
    for name, (first, *same) in holders.items():
        group = Group(name, max_attempts=0)
        for token in (first, *same):
            relay.subscriber(token=token, group=group).close()
        for other in holders.keys() - {name}:
            error = refusal(partial(relay.subscriber, token=holders[other][0], group=group))
            assert (error.status, "belongs to another token" in error.what) == (403, True)
    assert [each.lag for each in relay.stand.relay.groups.statuses()] == [1] * 4


@pytest.mark.parametrize(
    "grant",
    [{"scopes": ["read"]}, {"scopes": ["read", "publish"], "topics": [TOPIC]}],
    ids=["read-only", "limited"],
)
def test_dead_letters_need_the_right_to_publish_there(relay: Relay, grant: dict[str, Any]) -> None:
    token = relay.stand.token(*grant["scopes"], topics=grant.get("topics", ()))
    assert refusal(lambda: relay.member(token, dead_letters=PRIVATE)).status == 403
    relay.publish(b"poison")
    with relay.member(token, max_attempts=1, ack_wait_s=0.1) as member:
        one(member)
        member.nak()
        assert one(member).attempt > 1
    assert (relay.status().dead_letters, relay.status().dead_lettered) == ("", 0)
    relay.member(relay.stand.token("read", "publish", topic_prefixes=[TOPIC])).close()
    assert relay.status().dead_letters == DEAD
    assert refusal(lambda: relay.member(token)).status == 403


def test_the_limits(relays: Callable[..., Relay]) -> None:
    relay = relays(
        groups_max=4, user_groups_max=1, group_members_max=2, group_unacknowledged_max=10
    )
    relay.publish(*orders(30))
    socket = relay.socket(window=256)
    first, *_ = delivered(socket, 10)
    assert (relay.status().unacknowledged, relay.status().lag) == (10, 30)
    socket.send(type="report", ack=[first["contentId"]])
    assert payloads_of(delivered(socket, 1)) == [b"order 10"]
    assert relay.status().unacknowledged == 10
    relay.member()
    assert refusal(relay.member).where == "gateway.group_members_max"
    a, b, c = (relay.stand.tokens.new(name, ["read"], now_ms())[0] for name in "abc")
    relay.stand.token("read")  # makes the relay read the file again
    relay.subscriber(token=a, group="a")
    assert refusal(lambda: relay.subscriber(token=a, group="a2")).where == "gateway.user_groups_max"
    relay.subscriber(token=b, group="b")
    assert "restricted tokens" in refusal(lambda: relay.subscriber(token=c, group="c")).what
    relay.subscriber(group="fourth")
    assert "has 4 groups" in refusal(lambda: relay.subscriber(group="fifth")).what


def test_invalid_frames_are_refused_by_name(relay: Relay) -> None:
    joins: list[dict[str, Any]] = [
        {"group": "../x"}, {"group": "x" * 65}, {"topic": ""}, {"topic": 7}, {"start": []},
        {"ordered": 1}, {"ackWaitMs": 0}, {"maxAttempts": -1}, {"deadLetters": TOPIC}, {"more": 1},
        {"member": ""}, {"holding": ["00" * 32] * 257}, {"timers": "none"},
    ]  # fmt: skip
    for change in joins:
        socket = BrowserSocket(relay.stand.address, relay.token)
        socket.send(**{"type": "join", "topic": TOPIC, "group": "g"} | change)
        assert socket.until("joined")[-1]["problem"]["where"] == f"join.{next(iter(change))}"
        socket.close()
    socket = relay.socket()
    reports: list[dict[str, Any]] = [
        {"ack": ["00"]}, {"ack": ["00" * 32] * 4097}, {"nak": []}, {"release": {"00" * 32: -1}},
        {"window": 513}, {"id": "1"}, {"more": 1}, {"progress": 1}, {"reject": [1]},
        {"errors": {"00" * 32: "x" * 201}}, {"ackRecords": {"00" * 32: "-1"}},
        {"ackRecords": {"00" * 32: "f" * 1024, "11" * 32: "1"}},
    ]  # fmt: skip
    for report in reports:
        socket.send(type="report", **report)
        assert socket.until()[-1]["problem"]["where"] == f"report.{next(iter(report))}"


def test_mistakes_in_the_client(relay: Relay, tmp_path: Path) -> None:
    for mistake in (
        lambda: Group("two words"),
        lambda: Group("g", ack_wait_s=float("nan")),
        lambda: Group("g", max_attempts=-1),
        lambda: relay.subscriber(group="g", position=tmp_path / "position"),
        lambda: relay.subscriber().nak(),
        lambda: relay.member().nak(),
    ):
        with pytest.raises(ClientArgumentError):
            mistake()


@pytest.mark.slow
def test_members_move_to_the_second_relay_and_return_to_the_first(
    relays: Callable[..., Relay], eventually: Eventually
) -> None:
    first, second = relays("first"), relays("second")
    second.stand.stop()
    shutil.copy(first.folder / "tokens.json", second.folder)
    second.start()
    connection = connect([first.stand.address, second.stand.address], first.token, failover_s=0.3)
    with (
        Client(connection) as client,
        client.subscribe(TOPIC, group="billing", start="latest", ack="next") as member,
    ):
        first.stand.stop()
        second.publish(b"during the outage")
        assert handle(member, 1) == [b"during the outage"]
        first.start()
        eventually(lambda: (first.status().members, second.status().members) == (1, 0))
