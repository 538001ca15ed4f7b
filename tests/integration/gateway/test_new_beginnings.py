"""What a reader is told of a lane whose sequences were signed more than once."""

from itertools import count

import pytest
from packed import id_of

from luxrelay import connect
from luxrelay.bus import SigningKey
from luxrelay.client import Client, Gap, LaneSigner
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, TTL_MS, now_ms
from .test_contested_slots import Slot, so_far, subscriber


def gaps_of(events):
    return [(each.first, each.last, each.reason) for each in events if isinstance(each, Gap)]


@pytest.mark.parametrize(
    ("first", "last"), [(1, 2), (1, 3), (1, 5), (4, 5)], ids=["fewer", "as many", "more", "goes on"]
)
def test_the_gap_has_all_that_has_expired_unread(stand_with, tmp_path, first, last):
    """The second relay stands for the first after it has lost the lane."""
    before, after, key, signed_at = stand_with(), stand_with(), SigningKey.generate(), now_ms()
    signer, events = LaneSigner(key, PARENT), []
    before.publish(read := [signer.sign(b"old", signed_at - 50) for _ in range(3)])
    options = {"position": tmp_path / "position", "on_event": events.append}
    with subscriber(before, **options) as reader:
        assert len(so_far(before, reader)) == 3
    signer = LaneSigner(key, PARENT, next_seq=first)
    unread = [signer.sign(b"new", signed_at) for _ in range(first, last + 1)]
    after.publish(read[: first - 1] + unread)
    after.store.expire(signed_at + TTL_MS + 1)
    for _ in range(2):
        with subscriber(after, **options) as reader:
            assert so_far(after, reader) == []
    assert gaps_of(events) == [(first, last, "expired")]


def test_no_gap_follows_a_newer_displaced_message_that_was_read(stand, tmp_path):
    slot, events = Slot(stand), []
    while slot.loser is not slot.newer:
        slot = Slot(stand)
    slot.bring(slot.loser, slot.winner)
    options = {"position": tmp_path / "position", "on_event": events.append}
    with subscriber(stand, **options) as reader:
        assert len(so_far(stand, reader)) == 2
    stand.store.expire(slot.signed_at + TTL_MS + 2)
    with subscriber(stand, **options) as reader:
        assert so_far(stand, reader) == []
    assert gaps_of(events) == []


def test_what_was_read_between_two_contested_slots_is_not_missing(stand_with, tmp_path):
    """Three processes share a key, and the second relay has yet to hear from the first."""
    one, two, key, events = stand_with(), stand_with(), SigningKey.generate(), []
    signer, signed_at = LaneSigner(key, PARENT), now_ms() - 1000
    one.publish(read := [signer.sign(b"read", signed_at) for _ in range(4)])

    def winner(seq, later_ms):
        signers = (LaneSigner(key, PARENT, next_seq=seq) for _ in count())
        rivals = (x.sign(b"%d" % n, signed_at + later_ms) for n, x in enumerate(signers))
        return next(each for each in rivals if id_of(each) < id_of(read[seq - 1]))

    options = {"position": tmp_path / "position", "on_event": events.append}
    with subscriber(one, **options) as reader:
        assert len(so_far(one, reader)) == 4
    two.publish([read[0], winner(2, 50)])
    one.ingest.history(PARENT, [WireMessage((last := winner(4, 60)).header, last.blob)])
    relays = connect([f"http://{each.address}" for each in (one, two)])
    with Client(relays) as client, client.subscribe(TOPIC, **options) as reader:
        assert [reader.receive(30).header.seq for _ in range(2)] == [4, 2]
        assert so_far(one, reader) == []
    assert gaps_of(events) == []
