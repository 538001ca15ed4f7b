"""Tables that are turned on late take the same records, whatever each relay's log has missed."""

import json
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from packed import signed_pack
from relay_pages import PARENT, now_ms

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.record import records_of
from luxrelay.cli.node.store_tables import ImportedTables, table_lines
from luxrelay.client import LaneSigner
from luxrelay.errors import GatewayError
from luxrelay.node.cluster.tables import wire
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.tables import TableService, TableSettings
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.config import Durability
from luxrelay.node.store.tables.feed import read_feed
from luxrelay.node.store.tables.tables import TableRules

NAME = "/chat/1/room"
TTL_MS = 600_000
CONFIG = RelayStoreConfig(
    cold_store_ttl_ms=TTL_MS, namespace_quotas={PARENT: 200_000}, durability=Durability.OS
)
MEMBERSHIP = PeerMembership(b"own", [b"peer"])


class Relay:
    def __init__(self, world, name):
        self.world, self.folder, self.is_kept = world, world.folder / name, False
        self.open(CONFIG)

    def open(self, config):
        clock_ms = self.world.clock_ms
        self.store = RelayStore.open(self.folder, config, now_ms=clock_ms(), apply_ttl=id)
        self.world.stack.enter_context(self.store)
        self.tables = self.store.tables
        self.tables.follow(
            TableRules(name_if_kept=lambda _: NAME * self.is_kept, clock_ms=clock_ms)
        )
        self.tables.expect()
        settings = TableSettings(lambda _: self.is_kept, lambda: (NAME,))
        parts = {
            "names": TopicDirectory(self.store),
            "membership": MEMBERSHIP,
            "clock_ms": clock_ms,
        }
        self.copies = TableCopies(
            self.store, settings, admits_now=lambda *_: True, bound_network="", **parts
        )
        healthy = SimpleNamespace(of_topic=lambda _: SimpleNamespace(impaired={}))
        self.service = TableService(self.store, settings, fitness=healthy, **parts)

    def take(self, *messages):
        for each in messages:
            self.store.put_many([each], self.world.now)

    def values(self):
        """Turn the table on, and return it."""
        self.is_kept = True
        table = self.tables.open(PARENT, NAME)
        while not self.tables.advance(table, self.world.now):
            pass
        records = (x for each in read_feed(table, b"").entries for x in records_of(each.content))
        return {each.key: each.payload for each in records if not each.deleted}

    def pull(self, other, peer=b"peer", without=()):
        def ask(**request):
            answer = other.copies.answer(peer, {"topic": NAME, **request})
            return json.loads(json.dumps({k: x for k, x in answer.items() if k not in without}))

        listing = wire.listing_of(ask(cursor="", lostMs=self.copies.loss_for(peer, NAME)))
        if numbers := self.copies.lacking(peer, NAME, listing):
            self.copies.take(peer, NAME, wire.entries_of(ask(numbers=numbers))[0])


class World:
    """A value, its deletion by a busy sender, enough to evict that, and a later value."""

    def __init__(self, stack, folder):
        self.stack, self.folder, self.now = stack, folder, now_ms()
        self.stayed, self.missed = Relay(self, "stayed"), Relay(self, "missed")
        quiet, busy = (LaneSigner(SigningKey.generate(), PARENT) for _ in range(2))
        self.value = self.message(quiet, "deleted", b"1")
        self.deletion = self.message(busy, "deleted", None)
        self.flood = [self.message(busy, None, Random(n).randbytes(60_000)) for n in range(4)]
        self.current = self.message(quiet, "current", b"2")
        self.now += 10_000

    def clock_ms(self):
        return self.now

    def message(self, signer, key, value):
        self.now += 10
        row = value or b"", encode_fields(key=key, deleted=value is None)
        signed = signed_pack(signer, row, time_ms=self.now, version=2)
        header = MsgHeader.decode(signed.header)
        return IncomingMessage(header=header, blob=signed.blob, parent=PARENT, received_at=self.now)

    def evict(self):
        self.stayed.take(self.value, self.deletion, *self.flood, self.current)
        self.missed.take(self.value, self.current)

    def turn_on(self, *relays, pause_ms=500):
        for each in relays:
            each.values()
            self.now += pause_ms


@pytest.fixture
def world(tmp_path):
    with ExitStack() as stack:
        yield World(stack, tmp_path)


@pytest.mark.parametrize("first", ["stayed", "missed"])
@pytest.mark.parametrize("asks", ["stayed", "missed"])
def test_a_value_whose_deletion_was_evicted_enters_no_table(world, first, asks):
    world.evict()
    relays = world.stayed, world.missed
    world.turn_on(*(relays if first == "stayed" else reversed(relays)))
    one, other = relays if asks == "stayed" else reversed(relays)
    one.pull(other)
    assert one.values() == {"current": b"2"}
    other.pull(one)
    assert other.values() == {"current": b"2"}


def test_readers_wait_for_the_word_of_a_peer_that_has_no_table_yet(world):
    world.evict()
    world.turn_on(missed := world.missed)
    assert (page := missed.service.page(NAME, b"").page).more
    assert not page.entries
    with pytest.raises(GatewayError, match="being built"):
        missed.service.get(NAME, "deleted")
    assert missed.copies.awaiting(b"peer") == [NAME]

    missed.pull(world.stayed)
    assert not missed.copies.awaiting(b"peer")
    found = [missed.service.get(NAME, key).page.entries for key in ("deleted", "current")]
    assert list(map(len, found)) == [0, 1]


@pytest.mark.parametrize("is_on_before", [False, True])
def test_a_value_that_a_longer_retention_revives_enters_no_table(world, is_on_before):
    stayed, missed = world.stayed, world.missed
    stayed.take(world.value, world.deletion)
    missed.take(world.value)
    world.now += 3 * TTL_MS
    stayed.store.expire(world.now)
    if is_on_before:
        world.turn_on(stayed)
    for each in stayed, missed:
        each.store.close()
        each.open(replace(CONFIG, cold_store_ttl_ms=100 * TTL_MS))
    assert missed.values() == {"deleted": b"1"}

    world.turn_on(stayed)
    missed.pull(stayed)
    stayed.pull(missed)
    assert stayed.values() == missed.values() == {}


@pytest.mark.parametrize("without", [(), ("start", "lostMs")], ids=["this release", "0.9.0"])
def test_a_later_table_takes_all_of_an_older_one(world, without):
    early, late = world.missed, world.stayed
    world.turn_on(early)
    early.pull(late)
    early.take(world.value, world.current)
    late.take(world.value, *world.flood, world.current)
    world.now += 1000
    assert late.values() == {"current": b"2"}

    for _ in range(2):
        late.pull(early, without=without)
        early.pull(late, without=without)
    assert early.values() == late.values() == {"deleted": b"1", "current": b"2"}


def test_neither_a_partner_nor_a_late_peer_takes_a_value_out_of_a_table(world, monkeypatch):
    monkeypatch.setattr(MEMBERSHIP, "may_have", lambda *_: True)
    world.evict()
    world.turn_on(world.stayed, world.missed)
    world.missed.pull(world.stayed, b"partner")
    assert len(world.missed.values()) == 2

    late = Relay(world, "late")
    late.take(world.value, world.deletion, *world.flood)
    world.missed.store.close()
    world.missed.open(CONFIG)
    world.turn_on(late)
    world.missed.pull(late)
    assert len(world.missed.values()) == 2


def test_an_import_keeps_the_start(world):
    world.evict()
    world.turn_on(world.stayed)
    imported = ImportedTables(world.missed.store, "", world.now, believed=False)
    for line in table_lines(world.stayed.store, None, with_state=False):
        imported.take(json.loads(json.dumps(line)))
    imported.write()
    assert world.missed.values() == {"current": b"2"}
