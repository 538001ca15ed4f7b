"""Three stores get random records in any order, under faults; a dictionary checks the end."""

import json
import os
import random
import shutil
from typing import NamedTuple

import pytest
from packed import signed_pack

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import record_id
from luxrelay.bus.records.record import records_of
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.client import LaneSigner
from luxrelay.node.cluster.tables import wire
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.tables import TableSettings
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.erasure.table_keys import key_orders
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.config import Durability
from luxrelay.node.store.messages import PeerMessage
from luxrelay.node.store.tables.feed import read_feed, read_key
from luxrelay.node.store.tables.tables import TableRules

NAME = "/freight/1/shipments"
TOPIC = topic_namespace(NAME)
KEYS = [f"S{n}" for n in range(7)]
TTL_MS, WINDOW_MS = 600_000, 20_000
HISTORIES = int(os.environ.get("LUXRELAY_TABLE_HISTORIES", "6"))
FIRST_SEED = int(os.environ.get("LUXRELAY_TABLE_SEED", "0"))
CONFIG = RelayStoreConfig(cold_store_ttl_ms=TTL_MS, durability=Durability.OS)


class Written(NamedTuple):
    order: tuple
    sender: int
    key: str
    payload: bytes
    id: str | None
    deleted: bool
    name: bytes


class Relay:
    def __init__(self, world, folder):
        self.world, self.folder = world, folder
        self.open()

    def open(self):
        world = self.world
        world.now += 1
        self.store = store = RelayStore.open(self.folder, CONFIG, now_ms=world.now)
        store.tables.follow(
            TableRules(
                name_if_kept=lambda _: NAME,
                admits=lambda _, header: header.content_id not in world.refused,
                policies=lambda _: str(len(world.refused)),
                id_window_ms=WINDOW_MS,
                clock_ms=lambda: world.now,
            )
        )
        self.copies = TableCopies(
            store,
            TableSettings(lambda _: True, lambda: (NAME,)),
            names=TopicDirectory(store),
            membership=PeerMembership(b"own", [b"peer"]),
            admits_now=lambda *_: True,
            bound_network="",
            clock_ms=lambda: world.now,
        )
        self.cursors, self.view, self.cursor = {}, {}, b""
        self.obey(world.orders)

    def obey(self, orders):
        self.store.eraser.enforce(orders)
        self.store.eraser.sweep(orders)

    def take(self, messages):
        now = self.world.now
        live = (x for x in messages if x[0].timestamp + TTL_MS > now)
        incoming = [
            PeerMessage(header=x, blob=blob, parent=TOPIC, received_at=now, replicated=True)
            for x, blob in live
        ]
        self.store.put_many(incoming, now)

    def table(self):
        tables = self.store.tables
        table = tables.open(TOPIC, NAME)
        while not tables.advance(table, self.world.now):
            pass
        return table

    def pull(self, peer):
        def ask(**request):
            return json.loads(json.dumps(peer.copies.answer(b"peer", {"topic": NAME, **request})))

        more = True
        while more:
            self.table()
            epoch = self.copies.epoch_of(NAME)
            listing = wire.listing_of(ask(cursor=self.cursors.get((peer, epoch), "")))
            if self.world.rng.random() < 0.2:
                listing = listing._replace(erased=[*listing.erased, self.world.lie()])
            if numbers := self.copies.lacking(b"peer", NAME, listing):
                self.copies.take(b"peer", NAME, wire.entries_of(ask(numbers=numbers))[0])
            self.cursors[peer, epoch], more = listing.cursor, listing.more

    def follow(self):
        """Read the feed from where this relay's reader stands, and return what that has."""
        page = read_feed(self.table(), self.cursor)
        self.view, self.cursor = {} if page.restart else self.view, page.cursor
        for order, record in records_in(page):
            self.view[record.key] = max(self.view.get(record.key, (b"",)), (order, value(record)))
        for name, marks in page.marks:
            for key in [x for x in self.view if key_hash(TOPIC, x) == name]:
                if self.view[key][0] <= marks.floor:
                    del self.view[key]
        return {key: each[1] for key, each in self.view.items()}


def value(record):
    return None if record.deleted else record.payload


def records_in(page):
    for entry in page.entries:
        header = MsgHeader.decode(entry.header)
        content = Excerpt.decode(header, entry.content) if entry.is_excerpt else entry.content
        start = header.timestamp.to_bytes(8) + header.namespace_id + header.seq.to_bytes(8)
        for record in records_of(content):
            if entry.records >> record.index & 1:
                yield start + header.content_id + record.index.to_bytes(2), record


class World:
    def __init__(self, folder, seed):
        self.rng, self.folder, self.now = random.Random(seed), folder, 1_800_000_000_000
        self.keys = [
            SigningKey.from_seed(SignatureScheme.ED25519, bytes([n + 1]) * 32) for n in range(3)
        ]
        self.signers = [LaneSigner(each, TOPIC) for each in self.keys]
        self.messages, self.written, self.orders = [], [], []
        self.refused, self.floors, self.erasures = set(), {}, []
        self.young = 0
        """The records from here on are in every log's time to live."""
        self.relays = [Relay(self, folder / str(n)) for n in range(3)]

    def lie(self):
        """Return a peer's claim that a key is erased for ever."""
        return key_hash(TOPIC, self.rng.choice(KEYS)), b"\xff" * 70

    def fields(self):
        rng, recent = self.rng, [x for x in self.written[self.young :][-12:] if x.id]
        if recent and rng.random() < 0.25:
            old = rng.choice(recent)
            payload = old.payload if old.deleted or rng.random() < 0.7 else rng.randbytes(8)
            return old.key, payload, old.id, old.deleted
        deleted = rng.random() < 0.15
        payload = b"" if deleted else rng.randbytes(150)
        return rng.choice(KEYS), payload, rng.choice([None, rng.randbytes(4).hex()]), deleted

    def publish(self):
        rng = self.rng
        sender = rng.randrange(3)
        # Only the last sender's clock runs ahead, since a lane's timestamps never fall.
        at = self.now + (rng.choice([0, 0, 25_000]) if sender == 2 else 0)
        records = [self.fields() for _ in range(rng.choice([1, 1, 3, 12]))]
        is_retry = len(records) == 1 and rng.random() < 0.2
        if len(records) == 1:
            key, payload, job, deleted = records[0]
            envelope = MessageEnvelope({}, job, retry=is_retry, key=key, deleted=deleted)
            signed = self.signers[sender].sign(envelope.encode() + payload, at)
        else:
            rows = [(x[1], encode_fields(None, x[2], x[0], x[3])) for x in records]
            signed = signed_pack(self.signers[sender], *rows, time_ms=at, version=2)
        header = MsgHeader.decode(signed.header)
        for index, each in enumerate(() if is_retry else records):
            order = header.timestamp, header.namespace_id, header.seq, header.content_id, index
            name = record_id(header.content_id, index) if len(records) > 1 else header.content_id
            self.written.append(Written(order, sender, *each, name))
        self.messages.append((header, signed.blob))
        rng.choice(self.relays).take(self.messages[-1:])

    def deliver(self):
        some = self.rng.sample(self.messages, min(len(self.messages), 4))
        self.rng.choice(self.relays).take(some)

    def wait(self):
        self.now += self.rng.choice([1, 500, 8_000])

    def read(self):
        self.rng.choice(self.relays).follow()

    def cut(self):
        relay = self.rng.choice(self.relays)
        relay.store.tables.cut(relay.table(), self.now)
        if self.rng.random() < 0.5:
            relay.store.tables.trim(relay.table(), self.now)

    def compare(self):
        first, second = self.rng.sample(self.relays, 2)
        first.pull(second)

    def heal(self, relays):
        for relay in relays:
            relay.take(self.messages)
        for _ in range(2):
            for relay in relays:
                for peer in relays:
                    if peer is not relay:
                        relay.pull(peer)

    def expire(self):
        """One relay may be away meanwhile, and has missed whatever it lacks."""
        self.heal(self.rng.sample(self.relays, self.rng.choice([2, 3])))
        self.now += TTL_MS + 60_000
        self.young = len(self.written)
        for relay in self.relays:
            relay.store.expire(self.now)

    def back_up(self):
        relay = self.rng.choice(self.relays)
        relay.store.close()
        shutil.rmtree(self.folder / "backup", ignore_errors=True)
        shutil.copytree(relay.folder, self.folder / "backup")
        relay.open()

    def lose(self):
        """Wipe or restore a relay, after the others have what it has."""
        self.now += 30_000
        self.heal(self.relays)
        relay = self.rng.choice(self.relays)
        relay.store.close()
        shutil.rmtree(relay.folder)
        if (self.folder / "backup").exists() and self.rng.random() < 0.6:
            shutil.copytree(self.folder / "backup", relay.folder)
        relay.open()

    def refuse(self):
        """The owner's policy refuses a message that no log has lost yet."""
        self.heal(self.relays)
        newest = {x.order[3] for x in self.written[self.young :]}
        # What it has replaced must still be in the log.
        older = {x.key for x in self.written[: self.young]}
        newest -= {x.order[3] for x in self.written if x.key in older}
        if newest:
            self.refused.add(self.rng.choice(sorted(newest)))

    def erase(self):
        self.heal(self.relays)
        key = self.rng.choice(KEYS)
        newest = self.newest().get(key)
        if newest is None or self.rng.random() < 0.5:
            orders = [Order.of_key(TOPIC, key_hash(TOPIC, key), self.now)]
            floor = (self.now + 1,)
        else:
            slot = newest.order[3]
            orders = [Order(OrderScope.MESSAGE, newest.name, self.now, slot=slot)]
            orders += key_orders(self.relays[0].store, orders)  # as the command does
            floor = (newest.order[0] + 1,)
        self.floors[key] = max(floor, self.floors.get(key, ()))
        self.erasures.append((key, floor, len(self.written)))
        self.orders += orders
        self.now += 1
        for relay in self.relays:
            relay.obey(orders)

    def was_erased(self, record, before):
        """An erasure frees a key's ids for the records that are written after it."""
        later = self.written.index(before)
        return any(
            key == record.key and record.order < floor and count <= later
            for key, floor, count in self.erasures
        )

    def is_repeat(self, record):
        return record.id and any(
            (x.key, x.id) == (record.key, record.id)
            and x.order < record.order
            and record.order[0] - x.order[0] < WINDOW_MS
            and x.order[3] not in self.refused
            and not self.was_erased(x, before=record)
            for x in self.written
        )

    def newest(self):
        found = {}
        for each in sorted(self.written):
            counts = each.order[0] <= self.now + 1000 and each.order[3] not in self.refused
            if counts and each.order > self.floors.get(each.key, ()) and not self.is_repeat(each):
                found[each.key] = each
        return found

    def check(self):
        self.heal(self.relays)
        expected = {key: value(each) for key, each in self.newest().items()}
        for relay in self.relays:
            assert relay.follow() == expected
            table = relay.table()
            for key in KEYS:
                found = records_in(read_key(table, key))
                assert {x.key: value(x) for _, x in found}.get(key, 0) == expected.get(key, 0)
            assert table.waiting_bytes == 0

    def run(self):
        steps = {
            self.publish: 30, self.deliver: 12, self.wait: 10, self.read: 8, self.compare: 6,
            self.cut: 4, self.check: 2, self.expire: 2, self.erase: 2, self.refuse: 2,
            self.back_up: 1, self.lose: 1,
        }  # fmt: skip
        for step in self.rng.choices(list(steps), list(steps.values()), k=120):
            step()
        self.check()
        self.expire()
        self.check()


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + HISTORIES))
def test_all_relays_and_readers_end_with_the_table_of_a_dictionary(tmp_path, seed):
    world = World(tmp_path, seed)
    try:
        world.run()
    finally:
        for relay in world.relays:
            relay.store.close()
        shutil.rmtree(tmp_path)
