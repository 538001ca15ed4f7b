"""Fetching blobs over simulated links, from honest peers and liars."""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from luxrelay.bus import sha3_commitment
from luxrelay.sync.fetch import (
    AskBlob,
    Blame,
    BlobFetch,
    BlobFetched,
    DropRequest,
    FetchConfig,
    GivenUp,
    WantedRange,
)

PIECE = 4_096
END = 100_000.0


@dataclass
class Peer:
    """A relay at the other end of a link."""

    rate: float
    """Bytes a second."""
    latency_s: float = 0.02
    holds: bool = True
    lies_from: int | None = None
    """It sends other bytes from here on."""
    cuts_after: int | None = None
    """It ends each answer after so many bytes."""
    silent: bool = False
    busy_for: int = 0
    """How often it says that it is busy."""
    line_free: float = 0.0
    streams: list[int] = field(default_factory=list)
    sent: int = 0
    asked: int = 0


class World:
    """A machine, its peers and the time."""

    def __init__(self, peers: dict[str, Peer], **changes: float) -> None:
        self.peers, self.now = peers, 0.0
        self.fetch = BlobFetch(
            lambda key, blob: sha3_commitment(blob) == key,
            FetchConfig(**changes),  # type: ignore[arg-type]
        )
        self.blobs: dict[bytes, bytes] = {}
        self.open: dict[int, tuple[str, bytes]] = {}
        self.events: list[tuple[float, int, str, int, bytes]] = []
        self.order = 0
        self.delivered: dict[bytes, float] = {}
        self.given_up: set[bytes] = set()
        self.blamed: list[str] = []

    def want(self, blob: bytes, peers: list[str] | None = None) -> None:
        """Begin to fetch one."""
        key = sha3_commitment(blob)
        self.blobs[key] = blob
        told = self.fetch.want(key, len(blob), peers or list(self.peers), self.now)
        assert told is WantedRange.ASKED
        self._act()

    def run(self, until: float = END) -> None:
        """Let time pass until everything has ended."""
        while self.fetch.wanted and self.now < until:
            wake_at = self.fetch.wake_at()
            first = min(self.events, default=None)
            if first is not None and (wake_at is None or first[0] <= wake_at):
                self.events.remove(first)
                self.now = max(self.now, first[0])
                self._happens(*first[1:])
            else:
                assert wake_at is not None, "nothing will ever happen"
                self.now = max(self.now, wake_at)
                self.fetch.wake(self.now)
            self._act()

    def _at(self, when: float, kind: str, number: int, data: bytes = b"") -> None:
        self.order += 1
        self.events.append((when, self.order, kind, number, data))

    def _act(self) -> None:
        for action in self.fetch.drain():
            match action:
                case AskBlob():
                    self._serve(action)
                case DropRequest(number):
                    if number in self.open:
                        name, _ = self.open.pop(number)
                        self.peers[name].streams.remove(number)
                case BlobFetched(key, blob):
                    assert blob == self.blobs[key]
                    self.delivered[key] = self.now
                case GivenUp(key):
                    self.given_up.add(key)
                case Blame():
                    self.blamed.append(action.peer)

    def _serve(self, ask: AskBlob) -> None:
        peer = self.peers[ask.peer]
        peer.asked += 1
        came = self.now + 2 * peer.latency_s
        if peer.busy_for:
            peer.busy_for -= 1
            self._at(came, "busy", ask.request)
            return
        if not peer.holds:
            self._at(came, "missing", ask.request)
            return
        blob = self.blobs[ask.commitment]
        if peer.lies_from is not None:
            blob = blob[: peer.lies_from] + bytes(255 - x for x in blob[peer.lies_from :])
        part = blob[ask.offset : ask.offset + ask.count]
        cut = peer.cuts_after is not None and peer.cuts_after < len(part)
        part = part[: peer.cuts_after] if cut else part
        self.open[ask.request] = (ask.peer, part)
        assert len(peer.streams) < 4
        peer.streams.append(ask.request)
        if not peer.silent:
            self._at(came, "began", ask.request, len(blob).to_bytes(4))
            self._at(came, "turn", ask.request)

    def _happens(self, _: int, kind: str, number: int, data: bytes) -> None:
        if kind in {"missing", "busy"}:
            getattr(self.fetch, kind)(number, self.now)
        elif number not in self.open and kind != "came":
            return
        elif kind == "began":
            self.fetch.began(number, int.from_bytes(data), self.now)
        elif kind == "turn":
            self._turn(number)
        elif kind == "came":
            self.fetch.came(number, data, self.now)
        elif kind == "end":
            name, _part = self.open.pop(number)
            self.peers[name].streams.remove(number)
            self.fetch.came(number, data, self.now)
            self.fetch.failed(number, self.now)

    def _turn(self, number: int) -> None:
        """Put one piece of a stream on the line; the streams of a peer take turns."""
        name, part = self.open[number]
        peer = self.peers[name]
        piece, left = part[:PIECE], part[PIECE:]
        peer.line_free = max(peer.line_free, self.now) + len(piece) / peer.rate
        peer.sent += len(piece)
        came = peer.line_free + peer.latency_s
        self.open[number] = (name, left)
        self._at(came, "came" if left else "end", number, piece)
        if left:
            self._at(peer.line_free, "turn", number)

    @property
    def sent(self) -> int:
        """Bytes on the wires."""
        return sum(peer.sent for peer in self.peers.values())


def blob_of(size: int, seed: int = 1) -> bytes:
    """Return bytes that are no others."""
    return random.Random(seed).randbytes(size)


@given(
    rate=st.floats(1_000, 1e7),
    latency_s=st.floats(0, 0.3),
    size=st.integers(1, 300_000),
    cut=st.none() | st.integers(20_000, 200_000),
)
@settings(max_examples=60, deadline=None)
def test_one_holder_delivers_at_any_rate(
    rate: float, latency_s: float, size: int, cut: int | None
) -> None:
    """From 8 kbit/s on a blob comes, its bytes once, however often the link is cut."""
    world = World({"a": Peer(rate, latency_s, cuts_after=cut), "b": Peer(rate, holds=False)})
    world.want(blob_of(size))
    world.run()
    assert len(world.delivered) == 1
    assert not world.blamed
    assert world.sent <= 1.2 * size + PIECE
    asks = 1 if cut is None else 1 + size // cut
    assert world.now <= 1.1 * size / rate + asks * (4 * latency_s + 2 * PIECE / rate) + 2


@given(
    rates=st.lists(st.floats(1_000, 1e6), min_size=2, max_size=6),
    latencies=st.lists(st.floats(0, 1.0), min_size=6, max_size=6),
    size=st.integers(100_000, 400_000),
)
@settings(max_examples=60, deadline=None)
def test_many_holders_send_it_once_and_a_half_at_most(
    rates: list[float], latencies: list[float], size: int
) -> None:
    """Another is asked before the first byte only, and left when it is not the first."""
    peers = {f"p{i}": Peer(rate, latencies[i]) for i, rate in enumerate(rates)}
    world = World(peers)
    world.want(blob_of(size))
    world.run()
    assert len(world.delivered) == 1
    # Who is dropped has been sent a message, under way for one latency.
    on_wire = sum(PIECE + peer.rate * 2 * peer.latency_s for peer in peers.values())
    assert world.sent <= 1.2 * size + min(on_wire, 2 * size)
    assert not world.blamed


@given(
    honest=st.integers(1, 3),
    liars=st.lists(
        st.tuples(st.integers(0, 100_000), st.none() | st.integers(5_000, 90_000)), max_size=4
    ),
    cut=st.none() | st.integers(20_000, 90_000),
    seed=st.integers(0, 1_000),
)
@settings(max_examples=120, deadline=None)
def test_a_liar_costs_one_more_fetch_and_nobody_honest_is_blamed(
    honest: int, liars: list[tuple[int, int | None]], cut: int | None, seed: int
) -> None:
    """Whoever sends other bytes is blamed, alone; one more fetch each, and one to be sure."""
    size = 100_000
    peers = {f"h{i}": Peer(50_000, cuts_after=cut) for i in range(honest)}
    for i, (lies_from, ends) in enumerate(liars):
        peers[f"l{i}"] = Peer(50_000, lies_from=lies_from, cuts_after=ends)
    names = list(peers)
    random.Random(seed).shuffle(names)
    world = World({name: peers[name] for name in names})
    world.want(blob_of(size))
    world.run()
    assert len(world.delivered) == 1
    assert all(name.startswith("l") for name in world.blamed)
    sure = 1 + (len(liars) + 1 if liars else 0)
    assert world.sent <= size * sure + len(peers) * 2 * PIECE


def test_many_blobs_on_a_narrow_link_come_in_order_and_once() -> None:
    """Thirty blobs at one megabit a second: the oldest first, each once, line full."""
    world = World({"a": Peer(125_000, 0.02), "b": Peer(125_000, 0.02)})
    blobs = [blob_of(100_000, seed) for seed in range(30)]
    for blob in blobs:
        world.want(blob, ["a", "b"])
    world.run()
    assert len(world.delivered) == 30
    assert world.sent <= 1.05 * 3_000_000
    assert world.now <= 1.2 * 3_000_000 / 250_000
    first = sorted(world.delivered, key=world.delivered.__getitem__)[:10]
    assert {sha3_commitment(blob) for blob in blobs[:8]} <= set(first)


def test_a_busy_peer_is_asked_again_and_a_silent_one_left() -> None:
    """Busy is no answer about the blob; silence ends a request, not the search."""
    world = World({"silent": Peer(1e5, silent=True), "busy": Peer(1e5, busy_for=3)})
    world.want(blob_of(50_000))
    world.run()
    assert len(world.delivered) == 1
    assert world.peers["busy"].asked == 4
    assert not world.blamed


def test_a_crawling_peer_is_left_when_there_is_another() -> None:
    """A byte now and then holds a blob up no longer than `silence_s`; alone it may crawl."""
    world = World({"slow": Peer(300), "good": Peer(1e5)}, crawl_bytes_per_s=400)
    world.want(blob_of(50_000))
    world.run()
    assert world.now < 60
    assert world.peers["good"].sent < 50_000
    alone = World({"slow": Peer(300)}, crawl_bytes_per_s=400)
    alone.want(blob_of(50_000))
    alone.run()
    assert len(alone.delivered) == 1
    assert alone.sent == 50_000


def test_what_came_is_kept_for_the_next_time() -> None:
    """A search that ends in the middle is gone on with; the budget bounds what is kept."""
    world = World({"a": Peer(1e5, cuts_after=30_000)}, tries_max=1, absent_s=1.0)
    blob = blob_of(50_000)
    world.want(blob)
    world.run()
    assert world.given_up
    world.now += 2
    world.want(blob)
    world.run()
    assert world.delivered
    assert world.sent == 50_000
    assert world.fetch.totals.resumed == 1


def test_partial_bytes_and_links_are_bounded() -> None:
    """partial_bytes_max and links_max: what does not fit waits, what is kept gives way."""
    limit = 2 * 1024 * 1024
    peers = {f"p{i}": Peer(1e6, cuts_after=900_000) for i in range(8)}
    world = World(peers, partial_bytes_max=limit, tries_max=1, links_max=4, requests_max=3)
    for seed in range(8):
        world.want(blob_of(1_000_000, seed), [f"p{seed}"])
        assert world.fetch.partial_bytes <= limit
    world.run()
    assert len(world.given_up) == 8
    assert 0 < world.fetch.partial_bytes <= limit
    assert world.fetch.links <= 4


def test_a_hedge_waits_while_the_peer_brings_another_blob() -> None:
    """A narrow link answers late; nobody else is asked while bytes come from it."""
    world = World({"a": Peer(20_000), "b": Peer(1e6)}, hedge_s=0.5)
    for seed in range(3):
        world.want(blob_of(60_000, seed), ["a"] if seed < 2 else ["a", "b"])
    world.run(until=5.0)
    assert world.fetch.totals.hedged == 0


@pytest.mark.parametrize("told", [True, False])
def test_whoever_says_to_have_it_now_is_asked(told: bool) -> None:
    """21-37: a peer that had it not is asked again when it says that it has."""
    world = World({"a": Peer(1_000), "b": Peer(1e6, holds=False)}, crawl_bytes_per_s=2_000)
    blob = blob_of(60_000)
    world.want(blob, ["b", "a"])
    world.run(until=5.0)
    world.peers["b"].holds = True
    if told:
        world.fetch.heard(sha3_commitment(blob), ["b"], world.now)
        world._act()
    world.run()
    assert bool(world.peers["b"].sent) is told
    assert (world.now < 40) is told


def test_what_came_another_way_ends_the_fetch() -> None:
    """A blob that gossip brought is asked for no longer; everybody waiting is told."""
    world = World({"a": Peer(1_000)})
    blob = blob_of(60_000)
    world.want(blob)
    world.run(until=5.0)
    (shown,) = world.fetch.under_way(8)
    assert (shown.length, shown.peers) == (60_000, ("a",))
    assert 0 < shown.position < 60_000
    world.fetch.have(sha3_commitment(blob), world.now)
    world._act()
    assert (world.fetch.wanted, world.given_up) == (0, {sha3_commitment(blob)})
    assert not world.open
    assert world.fetch.partial_bytes == 0
