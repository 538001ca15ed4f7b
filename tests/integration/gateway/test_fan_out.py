"""Many subscribers of one topic share reads of the store, and each gets what it asked for."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import chain, islice, repeat, takewhile
from typing import Any

import pytest
import trio
from plain_stream import Subscribe, subscribe

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.client import NO_RETRY, Event, LaneSigner, Live, Message, Waiting
from luxrelay.node.api.http.paid_reads import PaidReads
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.subscriptions import live_chunks
from luxrelay.sync import PublishItem
from luxrelay.sync.report import ClaimedTail

from .conftest import PARENT, RunningGateway, now_ms

pytestmark = pytest.mark.slow
WISHES = ("held", "none", "held", "later", "none", "held")


def live(stack: ExitStack, stand: RunningGateway, blobs: str) -> Iterator[Event]:
    """Return a subscription that has been told everything so far."""
    wanted = Subscribe(namespaces=[PARENT], blobs=blobs)
    client = stack.enter_context(stand.client())
    events = stack.enter_context(closing(subscribe(client, wanted, retry=NO_RETRY)))
    assert isinstance(next(events), Live)
    return events


@pytest.mark.parametrize(
    "size", [10, 5_000, 60_000], ids=["small", "of the database", "more than a page holds"]
)
def test_subscribers_at_one_place_share_a_read_and_keep_their_wishes(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """A message in each of many lanes."""
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in range(70)]
    sent = [signer.sign(bytes([n]) * size, now_ms()) for n, signer in enumerate(signers)]
    query, asked = stand.store.query, list[Any]()
    with ExitStack() as stack, stand.client("publish") as client:
        streams = {number: live(stack, stand, blobs) for number, blobs in enumerate(WISHES)}
        monkeypatch.setattr(stand.store, "query", lambda *a: asked.append(a) or query(*a))
        merge = stand.store.merge
        monkeypatch.setattr(
            stand.store, "merge", lambda *a, **k: asked.extend(a[0]) or merge(*a, **k)
        )
        assert all(receipt.stored for receipt in client.publish(sent))
        for number, events in streams.items():
            told = [each for each in islice(events, len(sent)) if isinstance(each, Message)]
            assert {each.header: each.blob for each in told} == {
                MsgHeader.decode(each.header): None if WISHES[number] == "none" else each.blob
                for each in sent
            }
    from_memory = stand.service.stats().streams.from_memory
    if size < 100:
        assert (asked, from_memory) == ([], len(WISHES) * len(signers))
    elif size < 10_000:  # a socket that is full sets its subscriber back, and it reads by itself
        assert (len(signers) <= len(asked) < 3 * len(signers), from_memory) == (True, 0)


def test_memory_and_database_take_turns_in_one_lane(stand: RunningGateway) -> None:
    """More than a page, with large blobs between; over WebSocket and as events."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    count = stand.config.subscription_page + 40
    sent = [signer.sign(bytes(5_000 if n % 290 == 3 else 9), now_ms()) for n in range(count)]
    path = f"/v1/events?namespace={PARENT.hex()}&format=ndjson"
    with ExitStack() as stack:
        streams = [live(stack, stand, "held") for _ in range(2)]
        stand.publish(sent[:5])
        for events in streams:
            assert seqs(events, 5) == [1, 2, 3, 4, 5]
        stand.publish(sent[5:])
        for events in streams:
            assert seqs(events, count - 5) == list(range(6, count + 1))
    assert stand.service.stats().streams.from_memory > count
    lines = map(json.loads, stand.fetch(f"{path}&follow=false").body.splitlines())
    told = [each["header"]["seq"] for each in lines if each["type"] == "message"]
    assert told == list(range(1, count + 1))


def seqs(events: Iterator[Event], count: int) -> list[int]:
    """Return the sequences of the next events, which are messages; a late one is negative."""
    told = [each for each in islice(events, count) if isinstance(each, Message)]
    return [-each.header.seq if each.late else each.header.seq for each in told]


def test_a_rival_of_what_memory_gave_is_told_late(stand: RunningGateway) -> None:
    """Also when its note stands in one run with new messages."""
    ann, ben = SigningKey.generate(), SigningKey.generate()
    plain = MsgHeader.decode(LaneSigner(ann, PARENT).sign(b"x", now_ms()).header)

    def publish(key: SigningKey, *numbers: int) -> None:
        headers = (key.sign_header(replace(plain, namespace_id=PARENT, seq=n)) for n in numbers)
        items = [PublishItem(header=each.encode(), blob=b"x") for each in headers]
        assert all(receipt.stored for receipt in stand.client_ingest.publish(items))

    with ExitStack() as stack:
        events = live(stack, stand, "held")
        publish(ann, 1, 2)
        assert (seqs(events, 2), stand.service.stats().streams.from_memory) == ([1, 2], 2)
        publish(ben, 1, 2, 3)
        assert sorted(seqs(events, 3)) == [-2, -1, 3]
    publish(ann, 4, 5)
    wanted = Subscribe(namespaces=[PARENT], after=3)  # its own task reads these from memory
    with stand.client() as client, closing(subscribe(client, wanted, retry=NO_RETRY)) as events:
        assert seqs(events, 3) == [4, 5]
        publish(ben, 5)
        assert seqs(events, 1) == [-5]


def test_a_newcomer_is_given_no_run_of_before_it_came(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., Any]
) -> None:
    """While nobody follows, nothing is noted, and no turn passes."""
    monkeypatch.setattr(live_chunks, "SHARED_MS", 3_600_000)
    signer = stand.store_line(1)
    wanted = Subscribe(namespaces=[signer.namespace_id])  # its parent has nothing in memory
    for count in (1, 2):
        with stand.client() as client, closing(subscribe(client, wanted, retry=NO_RETRY)) as told:
            assert len(list(takewhile(lambda each: not isinstance(each, Live), told))) == count
        eventually(lambda: not stand.feed.followers)
        stand.publish([signer.sign(b"x", now_ms())])


def test_live_is_told_behind_every_lane_of_a_replay(stand: RunningGateway) -> None:
    """Lanes that found no room in a turn are read in the next, and not forgotten."""
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in range(64)]
    with stand.client("publish", "read") as client:
        for signer in signers:
            client.publish([signer.sign(b"x", now_ms()) for _ in range(9)])
        with closing(subscribe(client, Subscribe(namespaces=[PARENT]), retry=NO_RETRY)) as events:
            *told, last = islice(events, 9 * len(signers) + 1)
    assert all(isinstance(each, Message) for each in told)
    assert isinstance(last, Live)
    assert {last.positions[signer.namespace_id] for signer in signers} == {9}


def test_an_end_is_told_although_its_note_was_dropped(stand: RunningGateway) -> None:
    """Reading every lane again does not find it: it stands in no store."""
    lane = LaneSigner(SigningKey.generate(), PARENT).namespace_id
    with ExitStack() as stack:
        events = live(stack, stand, "held")
        stand.feed._pending_max = 0
        stand.feed.lacking([ClaimedTail(lane, PARENT, 1, 3)])
        assert (next(events), stand.feed.overflows) == (Waiting(lane, 1, 3), 1)


def test_who_has_everything_is_written_to_at_once(stand: RunningGateway) -> None:
    """Message by message; not who wants less, and a rival that follows is still told late."""
    ann, ben = SigningKey.generate(), SigningKey.generate()
    plain = MsgHeader.decode(LaneSigner(ann, PARENT).sign(b"x", now_ms()).header)

    def publish(key: SigningKey, seq: int) -> None:
        header = key.sign_header(replace(plain, namespace_id=PARENT, seq=seq))
        assert stand.client_ingest.publish([PublishItem(header=header.encode(), blob=b"x")])[
            0
        ].stored

    with ExitStack() as stack:
        streams = {blob: live(stack, stand, "held" if blob else "none") for blob in (b"x", None)}
        for seq in range(1, 21):
            publish(ann, seq)
            for blob, events in streams.items():
                told = next(events)
                assert isinstance(told, Message)
                assert (told.header.seq, told.blob) == (seq, blob)
        counted = stand.on_loop(lambda: replace(stand.service.stats().streams))
        assert counted.messages == 40
        assert 10 < counted.at_once <= 20  # the first may find the task still awake
        publish(ben, 20)
        assert [seqs(events, 1) for events in streams.values()] == [[-20], [-20]]


@pytest.mark.parametrize("taken", [0, 7])
def test_what_a_socket_does_not_take_at_once_follows_in_order(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch, taken: int
) -> None:
    """The rest of a frame, and of an answer, is sent without a further message."""
    send_now = PaidReads.send_now
    monkeypatch.setattr(PaidReads, "send_now", lambda self, data: send_now(self, data[:taken]))
    signer = LaneSigner(SigningKey.generate(), PARENT)
    with ExitStack() as stack, stand.client("publish") as client:
        events = live(stack, stand, "held")
        for seq in range(1, 11):
            assert client.publish([signer.sign(b"x", now_ms())])[0].stored
            assert seqs(events, 1) == [seq]
    assert stand.service.stats().streams.at_once


def test_who_owes_is_not_written_to_at_once(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It waits in its task until it may cost more, and loses nothing (P33)."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    with ExitStack() as stack:
        events = live(stack, stand, "held")
        answers: Iterator[float] = repeat(0.0)
        monkeypatch.setattr(CpuAccount, "try_charge", lambda *_: next(answers))
        for seq in range(1, 6):
            answers = chain((0.001, 0.001), repeat(0.0))
            stand.publish([signer.sign(b"x", now_ms())])
            assert seqs(events, 1) == [seq]
    assert stand.service.stats().streams.at_once == 0


def test_a_fault_in_the_feeds_turn_does_not_end_the_loop(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The subscriber's own task reads again."""
    signer, newest = LaneSigner(SigningKey.generate(), PARENT), stand.store.newest
    faults = 0

    def failing(*asked: Any, **more: Any) -> Any:
        nonlocal faults
        if "live feed" in trio.lowlevel.current_task().name:
            faults += 1
            raise RuntimeError
        return newest(*asked, **more)

    with ExitStack() as stack:
        events = live(stack, stand, "held")
        monkeypatch.setattr(stand.store, "newest", failing)
        for seq in range(1, 6):
            stand.publish([signer.sign(b"x", now_ms())])
            assert seqs(events, 1) == [seq]
    assert faults
