"""A relay becomes ready although the tables of its peer grow faster than it reads them."""

from collections import Counter
from types import SimpleNamespace

import trio
from trio.testing import MockClock

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.cluster.tables import streams, wire
from luxrelay.node.core.membership import PeerMembership

PAGE_MS = LIVE_TOLERANCE_MS // 3


class FloodedPeer(streams.TableStreams):
    """Its two feeds never end; each page has one entry, dated `PAGE_MS` after the one before."""

    def __init__(self):
        self.pages = Counter()
        copies = SimpleNamespace(
            wants=lambda *_: True,
            epoch_of=lambda _: 1,
            lacking=lambda *_: [1],
            take=lambda *_: None,
            note_fault=lambda *_: None,
        )
        super().__init__(
            SimpleNamespace(peer_id=b"own"),
            copies,
            membership=PeerMembership(b"own", [b"peer"]),
            meter=None,
            patterns=lambda: ("/fleet/**",),
            partners_wait_s=0,
            log_refilled=trio.lowlevel.checkpoint,
            clock_ms=lambda: 0,
        )

    async def _call(self, _, **request):
        if "since" in request:
            return {"tables": ["/fleet/1/a", "/fleet/1/b"], "revision": 1, "more": False}
        if "cursor" in request:
            self.pages[request["topic"]] += 1
            assert self.pages.total() < 100
            return {"entries": [], "erased": [], "restart": False, "cursor": "00", "more": True}
        header = SimpleNamespace(timestamp=self.pages[request["topic"]] * PAGE_MS)
        return [SimpleNamespace(header=header)], 1


def test_a_flooded_table_holds_up_neither_the_refill_nor_the_other_tables(monkeypatch):
    monkeypatch.setattr(wire, "entries_of", lambda answer: answer)

    async def follow():
        peer, state = FloodedPeer(), streams._Peer()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer._talk, state, SimpleNamespace(peer=b"peer"))
            while state.compared is None:
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        return peer.pages

    assert trio.run(follow, clock=MockClock()) == {"/fleet/1/a": 4, "/fleet/1/b": 4}


def test_the_refill_waits_a_minute_for_a_peer_that_is_slow_to_answer():
    async def never_answer(*_, **__):
        await trio.sleep_forever()

    async def attempts():
        peer, state, found = FloodedPeer(), streams._Peer(), []
        peer._peers[b"peer"] = state
        peer._call = never_answer
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer._talk, state, SimpleNamespace(peer=b"peer"))
            for pause_s in 1, 55, 5:
                await trio.sleep(pause_s)
                found.append((await peer.attempt()).progressed)
            nursery.cancel_scope.cancel()
        return found

    assert trio.run(attempts, clock=MockClock(autojump_threshold=0)) == [True, True, False]
