"""A relay becomes ready although the table of its peer grows faster than it reads it."""

import json
from contextlib import ExitStack
from itertools import count
from types import SimpleNamespace

import pytest
import trio
from packed import signed_pack
from relay_pages import PARENT, now_ms
from trio.testing import MockClock

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.record import records_of
from luxrelay.client import LaneSigner
from luxrelay.node.cluster.tables import streams
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.tables import TableSettings
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.config import Durability
from luxrelay.node.store.tables import feed
from luxrelay.node.store.tables.tables import TableRules

NAME = "/chat/1/room"
OLD = {f"old {number}": b"1" for number in range(10)}
MEMBERSHIP = PeerMembership(b"own", [b"peer", b"other"])


class Relay:
    """A store that keeps the table of `NAME`."""

    def __init__(self, stack, folder, clock_ms):
        self.clock_ms = clock_ms
        config = RelayStoreConfig(durability=Durability.OS)
        self.store = stack.enter_context(RelayStore.open(folder, config, now_ms=clock_ms()))
        self.store.tables.follow(TableRules(name_if_kept=lambda _: NAME, clock_ms=clock_ms))
        self.store.tables.expect()
        self.copies = TableCopies(
            self.store,
            TableSettings(lambda _: True, lambda: (NAME,)),
            names=TopicDirectory(self.store),
            membership=MEMBERSHIP,
            admits_now=lambda *_: True,
            bound_network="",
            clock_ms=clock_ms,
        )

    def values(self):
        table = self.store.tables.open(PARENT, NAME)
        while not self.store.tables.advance(table, self.clock_ms()):
            pass
        page, entries = feed.FeedPage(more=True), []
        while page.more:
            page = feed.read_feed(table, page.cursor)
            entries += page.entries
        records = (x for each in entries for x in records_of(each.content))
        return {each.key: each.payload for each in records if not each.deleted}

    @property
    def is_incomplete(self):
        return NAME in self.store.tables.lacking


class Refill(streams.TableStreams):
    """A wiped relay that reads a peer's table; `meanwhile` runs before each request."""

    def __init__(self, stack, folder):
        self.now_ms = now_ms()
        self.signer = LaneSigner(SigningKey.generate(), PARENT)
        self.peer = Relay(stack, folder / "peer", lambda: self.now_ms)
        self.wiped = Relay(stack, folder / "wiped", lambda: self.now_ms)
        self.meanwhile = lambda _request: None
        self.requests = 0
        self.new_keys = (f"new {number}" for number in count())
        super().__init__(
            SimpleNamespace(peer_id=b"own"),
            self.wiped.copies,
            membership=MEMBERSHIP,
            meter=None,
            patterns=lambda: (NAME,),
            partners_wait_s=0,
            log_refilled=trio.lowlevel.checkpoint,
            clock_ms=lambda: self.now_ms,
        )
        for key, value in OLD.items():
            self.write(key, value)

    def write(self, key, value, *, by_link=False):
        """Store a record at the peer, a deletion for None."""
        self.now_ms += 1
        row = value or b"", encode_fields(key=key, deleted=value is None)
        signed = signed_pack(self.signer, row, time_ms=self.now_ms, version=2)
        header = MsgHeader.decode(signed.header)
        message = IncomingMessage(
            header=header, blob=signed.blob, parent=PARENT, received_at=self.now_ms
        )
        for relay in [self.peer] + [self.wiped] * by_link:
            relay.store.put_many([message], self.now_ms)

    def flood(self, *, by_link=False):
        """Write more than a page holds."""
        for _ in range(feed.PAGE_ROWS + 1):
            self.write(next(self.new_keys), b"1", by_link=by_link)

    async def _call(self, _, **request):
        self.requests += 1
        assert self.requests < 400
        self.meanwhile(request)
        return json.loads(json.dumps(self.peer.copies.answer(b"peer", request)))

    def follow(self, peer=b"peer", *, until=lambda: True):
        """Follow a peer until a pass ends with a condition true, and then lose the stream."""
        state = self._peers.setdefault(peer, streams._Peer())

        async def run():
            def passed():
                type(self)._stop_awaiting_absent(self)
                if until():
                    scope.cancel()

            self._stop_awaiting_absent = passed
            with trio.CancelScope() as scope:
                await self._talk(state, SimpleNamespace(peer=peer))

        trio.run(run)
        state.is_open = False
        assert state.compared == (NAME,)


@pytest.fixture
def refill(tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "PAGE_ROWS", 6)
    monkeypatch.setattr(feed, "PAGE_BYTES", 2000)
    monkeypatch.setattr(streams, "_POLL_S", 0)
    with ExitStack() as stack:
        yield Refill(stack, tmp_path)


@pytest.mark.parametrize("by_link", [False, True])
def test_a_refill_needs_only_what_the_peer_had_when_it_began(refill, by_link):
    refill.meanwhile = lambda _: refill.flood(by_link=by_link)
    refill.follow()
    assert refill.wiped.values().items() >= OLD.items()
    assert refill.requests <= 20


def test_a_turn_ends_within_a_listing_and_the_next_one_goes_on(refill, monkeypatch):
    monkeypatch.setattr(feed, "PAGE_ROWS", 40)
    numbers = []

    def meanwhile(request):
        if refill.requests == 1:
            refill.flood()
        monkeypatch.setattr(feed, "PAGE_BYTES", 1 if "numbers" in request else 100_000)
        numbers.extend(request.get("numbers", [])[:1])

    refill.meanwhile = meanwhile
    refill.follow()
    assert len(refill.wiped.values()) <= len(OLD) + 8
    refill.follow(until=lambda: not refill.wiped.is_incomplete)
    assert refill.wiped.values() == refill.peer.values()
    assert len(numbers) == len(set(numbers))


def test_a_table_is_incomplete_until_it_has_what_replaced_the_unread_records(refill):
    def meanwhile(_):
        refill.flood()
        if refill.requests == 1:
            for _ in range(10):
                refill.flood()
            refill.write("old 8", b"2")
            refill.write("old 9", None)

    refill.meanwhile = meanwhile
    refill.follow()
    assert "old 8" not in refill.wiped.values()
    assert refill.wiped.is_incomplete
    refill.meanwhile = lambda _: None
    refill.follow(until=lambda: not refill.wiped.is_incomplete)
    values = refill.wiped.values()
    assert (values["old 8"], values.get("old 9")) == (b"2", None)
    assert values == refill.peer.values()


def test_a_record_that_is_replaced_between_listing_and_fetch_is_followed_up(refill):
    refill.follow()
    refill.write("late", b"1")
    refill._peers[b"peer"].tables[NAME].was_level = False

    def replace_once(request):
        if "numbers" in request and refill.peer.values()["late"] == b"1":
            refill.write("late", b"2")
            refill.peer.values()

    refill.meanwhile = replace_once
    refill.follow()
    assert (refill.wiped.values().get("late"), refill.wiped.is_incomplete) == (b"2", False)


def test_a_peer_that_has_left_keeps_a_table_incomplete_only_until_another_has_served_it(refill):
    refill.meanwhile = lambda _: refill.flood()
    refill.follow()
    assert refill.wiped.is_incomplete
    refill.meanwhile = lambda _: None
    refill.follow(b"other")
    assert not refill.wiped.is_incomplete
    assert refill.wiped.values() == refill.peer.values()


def test_the_refill_waits_a_minute_for_a_peer_that_is_slow_to_answer(refill):
    async def never_answer(*_, **__):
        await trio.sleep_forever()

    async def attempts():
        state = refill._peers[b"peer"] = streams._Peer()
        refill._call = never_answer
        found = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refill._talk, state, SimpleNamespace(peer=b"peer"))
            for pause_s in 1, 55, 5:
                await trio.sleep(pause_s)
                found.append((await refill.attempt()).progressed)
            nursery.cancel_scope.cancel()
        return found

    assert trio.run(attempts, clock=MockClock(autojump_threshold=0)) == [True, True, False]
