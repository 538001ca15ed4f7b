"""Many subscribers of one topic share reads of the store, and each gets what it asked for (P94)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import islice
from typing import Any

import pytest

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.client import (
    NO_RETRY,
    Event,
    LaneSigner,
    Live,
    Message,
    Subscribe,
    Waiting,
    subscribe,
)
from luxrelay.node.gateway.websocket import LANES_AT_ONCE
from luxrelay.sync.report import LaneEnd

from .conftest import PARENT, Stand, now_ms

pytestmark = pytest.mark.slow
WISHES = ("held", "none", "held", "later", "none", "held")


def live(stack: ExitStack, stand: Stand, blobs: str) -> Iterator[Event]:
    """Return a subscription that has been told everything so far."""
    wanted = Subscribe(namespaces=[PARENT], blobs=blobs)
    client = stack.enter_context(stand.client())
    events = stack.enter_context(closing(subscribe(client, wanted, retry=NO_RETRY)))
    assert isinstance(next(events), Live)
    return events


@pytest.mark.parametrize("size", [10, 60_000], ids=["small", "more than a page holds"])
def test_subscribers_at_one_place_share_a_read_and_keep_their_wishes(
    stand: Stand, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """A message in each of more lanes than are read at once."""
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in range(LANES_AT_ONCE + 6)]
    sent = [signer.sign(bytes([n]) * size, now_ms()) for n, signer in enumerate(signers)]
    query, asked = stand.store.query, list[Any]()
    with ExitStack() as stack, stand.client("publish") as client:
        streams = {number: live(stack, stand, blobs) for number, blobs in enumerate(WISHES)}
        monkeypatch.setattr(stand.store, "query", lambda *a: asked.append(a) or query(*a))
        assert all(receipt.stored for receipt in client.publish(sent))
        for number, events in streams.items():
            told = [each for each in islice(events, len(sent)) if isinstance(each, Message)]
            assert {each.header: each.blob for each in told} == {
                MsgHeader.decode(each.header): None if WISHES[number] == "none" else each.blob
                for each in sent
            }
    if size < 100:  # a socket that is full sets its subscriber back, and it reads by itself
        assert len(asked) < 3 * len(signers)


def test_live_is_told_behind_every_lane_of_a_replay(stand: Stand) -> None:
    """Lanes that found no room in a turn are read in the next, and not forgotten."""
    signers = [LaneSigner(SigningKey.generate(), PARENT) for _ in range(LANES_AT_ONCE)]
    with stand.client("publish", "read") as client:
        for signer in signers:
            client.publish([signer.sign(b"x", now_ms()) for _ in range(9)])
        with closing(subscribe(client, Subscribe(namespaces=[PARENT]), retry=NO_RETRY)) as events:
            *told, last = islice(events, 9 * len(signers) + 1)
    assert all(isinstance(each, Message) for each in told)
    assert isinstance(last, Live)
    assert {last.positions[signer.namespace_id] for signer in signers} == {9}


def test_an_end_is_told_although_its_note_was_dropped(stand: Stand) -> None:
    """Reading every lane again does not find it: it stands in no store (P93)."""
    lane = LaneSigner(SigningKey.generate(), PARENT).namespace_id
    with ExitStack() as stack:
        events = live(stack, stand, "held")
        stand.feed._pending_max = 0
        stand.feed.lacking([LaneEnd(lane, PARENT, 1, 3)])
        assert (next(events), stand.feed.overflows) == (Waiting(lane, 1, 3), 1)
