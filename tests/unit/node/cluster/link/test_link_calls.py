"""How many frames of stored messages are under way on a link."""

import math
import time
from collections import Counter
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import FrameError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.allowance import BURST_BYTES
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.calls import PeerCalls
from luxrelay.node.cluster.link.commits import CommitSender
from luxrelay.node.cluster.link.parts import StreamMetrics
from luxrelay.node.cluster.link.pushes import Push
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.cluster.link.wire import Disposition, Entry, Kind
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.linked_peers import LATE_MS

NOW, TOPIC = 1_700_000_000_000, topic_namespace("/fleet/1")


class Link:
    """A sender with messages of which each fills a frame; the test is its peer."""

    def __init__(self, monkeypatch, count=5):
        signer = LaneSigner(SigningKey.from_seed(SignatureScheme.ED25519, bytes(32)), TOPIC)
        headers = [MsgHeader.decode(signer.sign(b"on", NOW).header) for _ in range(count)]
        self.entries = [Entry.of(TOPIC, each) for each in headers]
        self._sent, self.frames = trio.open_memory_channel(math.inf)
        self.backlog = backlog = PeerBacklog(
            Selection(others=Share.WHOLE),
            lambda _: "",
            lambda _: None,
            peer=(b"peer", "peer"),
            cursor=b"cursor",
            unnamed_max=1,
        )
        self.calls = PeerCalls(SimpleNamespace(metrics=StreamMetrics()), self, backlog)
        monkeypatch.setattr(self.calls, "_load", self._load)
        monkeypatch.setattr("luxrelay.node.cluster.link.calls.TURN_S", math.inf)

    async def _load(self, wanted, **_):
        return [(wanted.pop(each), bytes(wire.BATCH_BYTES)) for each in list(wanted)]

    async def send(self, frames):
        for each in frames:
            self._sent.send_nowait(Kind(each[0]))

    async def received(self):
        """Return the kinds of the frames that come without a further answer."""
        await trio.sleep(1)
        count = self.frames.statistics().current_buffer_used
        return [self.frames.receive_nowait() for _ in range(count)]


def run(test):
    trio.run(test, clock=MockClock(autojump_threshold=0))


def test_the_next_frame_travels_while_the_peer_stores_one(monkeypatch):
    link, refused = Link(monkeypatch), []

    async def offer():
        refused.extend(await link.calls.offer(Kind.HISTORY, link.entries))

    async def test():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(offer)
            assert await link.received() == [Kind.OFFER]
            counts = []
            for answer in (b"\x01" * 5, b"", bytes([Disposition.AGAIN]), b"", b"", b""):
                link.calls.answered([answer])
                counts.append(len(await link.received()))
            assert counts == [2, 1, 1, 1, 0, 0]

    run(test)
    assert refused == [link.entries[1]]
    with pytest.raises(FrameError):
        link.calls.answered([b""])


@pytest.mark.parametrize(
    ("waited_s", "expected"),
    [(0, Kind.PROMPT_OFFER), (LATE_MS / 1000, Kind.OFFER)],
    ids=["in time", "late"],
)
def test_an_offer_says_whether_it_comes_in_time(monkeypatch, waited_s, expected):
    link = Link(monkeypatch)

    async def test():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.calls.open)
            await link.received()
            link.calls.answered([bytes([Kind.PROMPT_OFFER])])
            await link.received()
            due = time.monotonic() - waited_s
            nursery.start_soon(link.calls.offer, Kind.LIVE, link.entries, due)
            assert await link.received() == [expected]
            link.calls.answered([bytes(5)])

    run(test)


def test_a_peer_that_stops_answering_ends_the_stream(monkeypatch):
    link = Link(monkeypatch)

    async def test():
        with pytest.raises(trio.TooSlowError):
            await link.calls.send_whole(link.entries)

    run(test)


class FloodedLink(Link):
    """It always has a commit, and its peer wants everything and takes 10 ms for a frame."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch, count=60)
        monkeypatch.setattr("luxrelay.node.cluster.link.calls.TURN_S", 0)
        self.counts = Counter()
        self.peer = SimpleNamespace(id=b"peer")
        push = Push(0.0, [], [], bytes(wire.BATCH_BYTES))
        monkeypatch.setattr(self.backlog, "take_pushes", lambda room, _: [push] * (room > 0))

    async def send(self, frames):
        for each in frames:
            self._sent.send_nowait(each)

    async def answer(self, commits):
        async for frame in self.frames:
            await trio.sleep(0.01)
            kind = Kind(frame[0])
            self.counts[kind] += 1
            if kind is Kind.COMMIT:
                commits.answered([b"", b"", b""])
            elif kind is Kind.OFFER:
                self.calls.answered([b"\x01" * len(wire.decode(frame)[1])])
            else:
                self.calls.answered([b""])

    async def keep_offering(self):
        while True:
            await self.calls.offer(Kind.LIVE, self.entries)

    async def refill(self, flood):
        """Return how many frames of a kind pass during a refill, and in as long a time after it."""
        parts = SimpleNamespace(metrics=StreamMetrics(), shown=lambda *_: None)
        commits = CommitSender(parts, self, self.backlog, LoopWakeup())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.answer, commits)
            nursery.start_soon(commits.run if flood is Kind.COMMIT else self.keep_offering)
            await self.calls.offer(Kind.HISTORY, self.entries)
            during = self.counts[flood]
            await trio.sleep(trio.current_time())
            nursery.cancel_scope.cancel()
        return during, self.counts[flood] - during


@pytest.mark.parametrize("flood", [Kind.COMMIT, Kind.LIVE])
@pytest.mark.parametrize("is_first", [True, False])
def test_a_flood_gets_half_as_much_as_a_refill_until_that_has_ended(monkeypatch, flood, is_first):
    link = FloodedLink(monkeypatch)
    link.backlog.allowance.is_refilled = not is_first
    during, after = trio.run(link.refill, flood, clock=MockClock(autojump_threshold=0))
    assert link.counts[Kind.HISTORY] == 60
    share = 30 + BURST_BYTES // wire.BATCH_BYTES + 2
    assert 0 < during <= share if is_first else during > share
    assert after > share
