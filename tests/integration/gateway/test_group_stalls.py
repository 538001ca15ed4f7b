"""No input lets one group keep the relay's loop, or one kind of work keep a group."""

import threading

import pytest

from luxrelay import Group
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import PackHead, new_pack
from luxrelay.node.core.feed import AwaitedPeers
from luxrelay.node.core.groups.jobs.open_packs import OpenPacks
from luxrelay.node.core.groups.letters import dead_letters
from luxrelay.node.core.groups.waiting.ids import JobIds

from .conftest import TOPIC, now_ms
from .test_consumer_groups import WAIT_S, delivered, one, relays  # noqa: F401
from .test_finished_ids import member
from .test_group_keys import finish, publish, shop, worker  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


@pytest.mark.parametrize("ordered", ["key", True])
def test_the_repeats_in_a_pack_end_together(shop, monkeypatch, ordered):
    ends, end = [], OpenPacks._end
    monkeypatch.setattr(OpenPacks, "_end", lambda *given: ends.append(end(*given)))
    shop.relay.publish(new_pack(([b"a0"] * 1000, [encode_fields(id="1", key="a")] * 1000)))
    shop.relay.publish(new_pack(([b"a1"] * 2, [encode_fields(id="2", key="a")] * 2)))
    with shop.client.subscribe(TOPIC, group=Group("billing", ordered=ordered)) as jobs:
        assert finish(jobs, 2) == ["a0", "a1"]
    assert len(ends) <= 4


def test_copies_that_wait_for_their_first_are_not_compared_with_each_other(shop, monkeypatch):
    looks, is_near = [], JobIds._is_near
    monkeypatch.setattr(JobIds, "_is_near", lambda *given: looks.append(1) or is_near(*given))
    shop.relay.publish(new_pack(([b"a0"] * 500, [encode_fields(id="1")] * 500)), b"last")
    with shop.client.subscribe(TOPIC, group="billing", max_in_flight=2) as jobs:
        assert [one(jobs).text, one(jobs).text] == ["a0", "last"]
        assert len(looks) < 5000


def test_other_keys_are_read_between_two_batches_of_dead_letters(shop, monkeypatch, eventually):
    turns, store = threading.Semaphore(0), dead_letters.DeadLetters.publish

    def one_letter(letters, group, jobs):
        turns.acquire(timeout=WAIT_S)
        return store(letters, group, jobs[:1])

    monkeypatch.setattr(dead_letters.DeadLetters, "publish", one_letter)
    publish(shop, "a0", "b0", "c0", "d0")
    with worker(shop) as jobs:
        for job in [one(jobs) for _ in range(4)]:
            job.reject()
        eventually(lambda: shop.relay.status().running == 0)
        publish(shop, "e0")
        turns.release(3)
        try:
            assert one(jobs).text == "e0"
            assert shop.relay.status().dead_lettered < 4
        finally:
            turns.release()


def test_a_pack_with_ids_and_keys_is_expanded_once(shop, monkeypatch):
    shop.relay.socket(ordered="key")
    cells = [encode_fields(id=str(number), key=str(number)) for number in range(3)]
    expansions, columns = [], PackHead.columns
    monkeypatch.setattr(PackHead, "columns", lambda *x: expansions.append(1) or columns(*x))
    shop.relay.publish(new_pack(([b"x"] * 3, cells)))
    assert [each["index"] for each in delivered(member(shop.relay), 3)] == [0, 1, 2]
    assert len(expansions) == 1


def test_a_key_waits_for_a_missing_message_while_a_peer_delivers_a_backlog(shop, monkeypatch):
    feed = shop.relay.stand.relay.parts.feed
    monkeypatch.setattr(feed, "awaited_peers", lambda: AwaitedPeers(is_behind=True))
    blobs = [wrap(b"a%d" % number, MessageEnvelope(key="a")) for number in range(3)]
    first, second, third = (shop.relay.signer.sign(each, now_ms()) for each in blobs)
    shop.relay.stand.publish([first, third])
    with worker(shop) as jobs:
        assert finish(jobs, 1) == ["a0"]
        assert jobs.receive(0.3) is None
        shop.relay.stand.publish([second])
        assert finish(jobs, 2) == ["a1", "a2"]
