"""A table's room, its setting, and what a crash, an export and a repair leave of it."""

import gc
import os
import subprocess
import sys
import tracemalloc
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from random import Random

import pytest
from packed import signed_pack
from relay_pages import PARENT, now_ms
from releases import source_of

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.record import records_of
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.node.erasure import table_keys
from luxrelay.node.erasure.table_keys import key_orders
from luxrelay.node.folder import DataFolder
from luxrelay.node.health.tables import table_problems
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.maintenance.repair import salvage
from luxrelay.node.store.tables import write
from luxrelay.node.store.tables.feed import read_feed, read_key, without_replaced
from luxrelay.node.store.tables.intake import TableIntake
from luxrelay.node.store.tables.tables import OFF_MS_MAX, TableRules
from luxrelay.node.store.tables.topic_table import TableEntry

NAME = "/chat/1/room"
TTL_MS = 60_000
CONFIG = RelayStoreConfig(cold_store_ttl_ms=TTL_MS)


class Shop:
    """A store whose topic has the setting while `is_kept`."""

    def __init__(self, stack, folder, config=CONFIG):
        self.now, self.is_kept = now_ms(), True
        self.change_sender()
        self.stack, self.folder, self.config = stack, folder, config
        self.open()

    def change_sender(self):
        self.signer = LaneSigner(SigningKey.generate(), PARENT)
        self.now += 1

    def open(self):
        self.store = self.stack.enter_context(
            RelayStore.open(self.folder, self.config, now_ms=self.now)
        )
        rules = TableRules(name_if_kept=lambda _: NAME * self.is_kept, clock_ms=lambda: self.now)
        self.store.tables.follow(rules)
        self.store.tables.expect()

    def message(self, values, *, ahead_ms=0, replicated=False, record_id=None):
        fields = partial(encode_fields, id=record_id)
        rows = [(x or b"", fields(key=key, deleted=x is None)) for key, x in values.items()]
        signed = signed_pack(self.signer, *rows, time_ms=self.now + ahead_ms, version=2)
        header = MsgHeader.decode(signed.header)
        return IncomingMessage(
            header=header,
            blob=signed.blob,
            parent=PARENT,
            received_at=self.now,
            replicated=replicated,
        )

    def put(self, values, **options):
        message = self.message(values, **options)
        (outcome,) = self.store.put_many([message], self.now)
        return self.store.why_full(message) if outcome is PutOutcome.FULL else ""

    def expire(self):
        self.now += 10 * TTL_MS
        self.store.expire(self.now)

    def table(self):
        table = self.store.tables.open(PARENT, NAME)
        while not self.store.tables.advance(table, self.now):
            pass
        return table

    def values(self):
        found = {}
        for entry in read_feed(self.table(), b"").entries:
            header = MsgHeader.decode(entry.header)
            content = Excerpt.decode(header, entry.content) if entry.is_excerpt else entry.content
            records = (x for x in records_of(content) if entry.records >> x.index & 1)
            found |= {x.key: x.payload for x in records if not x.deleted}
        return found

    def served(self, page):
        """Return every payload that a reader of a page gets, whether it counts or not."""
        is_logged = partial(self.store.tables.is_logged, now_ms=self.now)
        found = set()
        for entry in without_replaced(page.entries, is_logged):
            header = MsgHeader.decode(entry.header)
            content = Excerpt.decode(header, entry.content) if entry.is_excerpt else entry.content
            found |= {each.payload for each in records_of(content)}
        return found

    def warnings(self):
        return " ".join(each.text for each in table_problems(self.store, lambda: self.now))


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def shop(stack, tmp_path):
    DataFolder(tmp_path / "data").identity()
    return Shop(stack, tmp_path / "data" / "store")


def noise(number, size=20_000):
    return Random(number).randbytes(size)


def test_a_full_table_refuses_new_keys_until_some_are_deleted(stack, tmp_path):
    shop = Shop(stack, tmp_path, replace(CONFIG, namespace_quotas={PARENT: 200_000}))
    for number in range(10):
        assert not shop.put({f"S{number}": noise(number)})
        shop.expire()
    assert "delete keys, or raise its quota_bytes" in shop.put({"new": b"1"})
    assert "refuses new keys" in shop.warnings()
    assert not shop.put({"never written": None})
    assert not shop.put({"S0": noise(0, 90_000)})
    assert shop.put({"S1": b"changed"})
    assert not shop.put({"of a peer": b"1"}, replicated=True)

    assert not shop.put(dict.fromkeys(["S0", "S1"]))
    assert not shop.put({"new": b"1"})
    assert shop.values().keys() == {"new", "of a peer", *(f"S{n}" for n in range(2, 10))}


def test_only_a_refusal_that_no_earlier_message_of_the_request_can_end_is_final(stack, tmp_path):
    shop = Shop(stack, tmp_path, replace(CONFIG, namespace_quotas={PARENT: 200_000}))
    for number in range(10):
        shop.put({f"S{number}": noise(number)})
        shop.expire()
    request = {"new": b"1"}, {"S1": b"changed"}, {"newer": b"1"}, {"S2": None}, {"newest": b"1"}
    messages = [replace(shop.message(each), request=1) for each in request]
    final, behind = PutOutcome.TABLE_FULL, PutOutcome.LOST_SLOT
    assert shop.store.put_many(messages, shop.now) == [final, behind, final, behind, behind]


def test_a_full_table_leaves_room_for_others(stack, tmp_path):
    shop = Shop(stack, tmp_path, replace(CONFIG, max_storage_bytes=1_000_000))
    number = 0
    while not shop.put({f"S{number}": noise(number)}):
        number += 1
        shop.expire()
    other = topic_namespace("/chat/1/other")
    assert number > 10
    assert shop.store.table_intake.room(other).limit_bytes > 100_000


def test_a_deleted_topic_loses_its_records_and_an_empty_table_its_place(shop):
    shop.put({"old": b"1"})
    deleted_ms, tables = shop.now + 5, shop.store.tables
    shop.now += 10
    shop.put({"new": b"2"})
    assert shop.values().keys() == {"old", "new"}
    tables.follow(replace(tables.rules, deleted_ms=lambda _: deleted_ms))
    assert shop.values() == {"new": b"2"}

    deleted_ms = shop.now + 5
    tables.drop_if_unused(shop.table())
    assert len(tables) == 1  # the log would open it again
    shop.expire()
    tables.drop_if_unused(shop.table())
    assert len(tables) == 0
    shop.put({"again": b"3"})
    assert shop.values() == {"again": b"3"}


@pytest.mark.parametrize("is_late", [False, True], ids=["at once", "after the next write"])
@pytest.mark.parametrize("way", ["deleted", "erased"])
def test_a_topic_that_was_emptied_has_its_ids_free_again(shop, way, is_late):
    shop.put({"S1": b"old"}, record_id="7")
    assert shop.values() == {"S1": b"old"}
    ended_ms, tables = shop.now + 5, shop.store.tables
    shop.now += 10
    if is_late:
        shop.put({"S1": b"new"}, record_id="7")
        assert shop.values() == {"S1": b"old"}
    if way == "deleted":
        tables.follow(replace(tables.rules, deleted_ms=lambda _: ended_ms))
    else:
        orders = [Order(OrderScope.TOPIC, PARENT, ended_ms)]
        shop.store.eraser.enforce(orders)
        shop.store.eraser.sweep(orders)
    if not is_late:
        shop.put({"S1": b"new"}, record_id="7")
    assert shop.values() == {"S1": b"new"}
    shop.now += 1
    shop.put({"S1": b"a repeat"}, record_id="7")
    assert shop.values() == {"S1": b"new"}


def test_another_sender_can_reuse_the_recent_ids_of_an_erased_one(shop):
    shop.put({"long ago": b"wrong"}, record_id="6")
    shop.now += shop.store.tables.rules.id_window_ms
    shop.put({"without an id": b"wrong"})
    shop.put({"S1": b"wrong"}, record_id="7")
    assert len(shop.values()) == 3
    orders = [Order(OrderScope.SENDER, shop.message({"S1": b""}).header.sender_address, shop.now)]
    orders += key_orders(shop.store, orders)
    shop.store.eraser.enforce(orders)
    shop.store.eraser.sweep(orders)
    shop.change_sender()
    shop.put({"S1": b"right"}, record_id="7")
    assert (shop.values(), len(orders)) == ({"S1": b"right"}, 2)


def test_a_sparse_pack_is_cut(shop):
    shop.put({f"S{n}": noise(n, 100) for n in range(200)})
    shop.put(dict.fromkeys((f"S{n}" for n in range(190)), b"small"))
    before = shop.table().state.size_bytes
    shop.store.tables.cut(shop.table(), shop.now)
    assert shop.table().state.size_bytes < before - 15_000
    assert shop.values()["S195"] == noise(195, 100)


def test_a_deletion_by_another_sender_frees_the_room(shop):
    shop.put({"S1": noise(1)})
    shop.change_sender()
    shop.put({"S1": None})
    assert shop.table().state.size_bytes < 1000


TWO_SENDERS = """
import os, pathlib, sys, time
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig

folder, name = sys.argv[1:]
topic, now = topic_namespace(name), int(time.time() * 1000)
with RelayStore.open(pathlib.Path(folder), RelayStoreConfig(), now_ms=now) as store:
    table = store.tables.open(topic, name)
    for age_ms, value in ((2, os.urandom(20_000)), (1, b"new")):
        blob = MessageEnvelope(key="S1").encode() + value
        header = LaneSigner(SigningKey.generate(), topic).sign(blob, now - age_ms).header
        message = {"header": MsgHeader.decode(header), "blob": blob, "parent": topic}
        store.put_many([IncomingMessage(**message, received_at=now)], now)
    while not store.tables.advance(table, now):
        pass
"""


@pytest.mark.slow
def test_a_table_of_the_last_release_frees_the_records_of_earlier_senders(stack, tmp_path):
    variables = os.environ | {"PYTHONPATH": str(source_of())}
    subprocess.run([sys.executable, "-c", TWO_SENDERS, tmp_path, NAME], env=variables, check=True)
    shop = Shop(stack, tmp_path)
    assert shop.store.tables.find(PARENT).state.size_bytes > 20_000
    assert shop.values() == {"S1": b"new"}
    assert shop.table().state.size_bytes < 1000


def test_a_replaced_record_of_a_pack_leaves_with_the_log(shop):
    values = {f"S{n}": noise(n, 1000) for n in range(20)}
    shop.put(values)
    shop.put({"S7": None})
    assert values["S7"] in shop.served(read_feed(shop.table(), b""))  # the whole pack is cheaper

    shop.now += TTL_MS
    current = set(values.values()) - {values["S7"]}
    assert shop.served(read_feed(shop.table(), b"")) == {b"", *current}
    assert shop.served(read_key(shop.table(), "S8")) == {values["S8"]}


def test_a_pack_that_has_lost_few_records_is_cut_at_a_limited_pace(shop):
    shop.put({f"S{n}": noise(n, 10_000) for n in range(20)})
    shop.put({"S7": None})
    table = shop.table()
    assert table.state.size_bytes > 200_000
    assert table.is_trim_due(shop.now)
    shop.store.tables.trim(table, shop.now)
    assert table.state.size_bytes < 195_000

    shop.put({"S8": None})
    assert not shop.table().is_trim_due(shop.now + 5000)
    assert table.is_trim_due(shop.now + 60_000)


def test_a_record_from_the_future_waits_and_is_reported(shop):
    shop.put({"S1": b"now"})
    shop.put({"S1": b"later"}, ahead_ms=20_000)
    assert shop.values() == {"S1": b"now"}
    assert "dated in the future" in shop.warnings()
    shop.now += 20_000
    assert (shop.values(), shop.warnings()) == ({"S1": b"later"}, "")


def test_a_value_returns_when_the_policy_turns_out_to_refuse_what_has_replaced_it(shop):
    shop.put({"S1": b"admitted"})
    shop.put({"S1": b"refused", "S2": b"refused"})
    cursor = read_feed(shop.table(), b"").cursor
    rules = shop.store.tables.rules

    strict = replace(rules, admits=lambda _, header: header.seq == 1, policies=lambda _: "2")
    shop.store.tables.follow(strict)
    assert shop.values() == {"S1": b"admitted"}
    assert read_feed(shop.table(), cursor).restart

    shop.expire()
    shop.store.tables.follow(replace(rules, policies=lambda _: "the owner has listed it"))
    assert shop.values() == {"S1": b"refused", "S2": b"refused"}


def test_a_crash_between_the_log_and_the_table_loses_nothing(shop, monkeypatch):
    shop.put({"S1": b"old"})
    assert shop.values()
    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(TableIntake, "_append", lambda *_: exit_now())
        shop.put({"S1": b"new"})
    shop.store.close()
    shop.open()
    assert shop.values() == {"S1": b"new"}


def exit_now():
    raise SystemExit


def test_a_new_table_begins_with_the_messages_that_have_not_expired(shop):
    shop.is_kept = False
    shop.put({"expired, but still on the disk": b"1"})
    shop.now += TTL_MS
    shop.put({"young": b"2"})
    shop.is_kept = True
    assert shop.values() == {"young": b"2"}


@pytest.mark.parametrize("had_table", [False, True])
def test_a_table_shows_no_value_whose_deletion_was_evicted_before(stack, tmp_path, had_table):
    shop = Shop(stack, tmp_path, replace(CONFIG, namespace_quotas={PARENT: 200_000}))
    kept = {"kept": b"0"} if had_table else {}
    if had_table:
        shop.put(kept)
        shop.store.tables.note_off(shop.table(), shop.now)
    shop.is_kept = False
    shop.put({"deleted": b"1", "replaced": b"1"})
    shop.change_sender()  # the largest lane is evicted first
    shop.put({"deleted": None, "replaced": b"2"})
    for number in range(12):
        shop.now += 1
        shop.put({"busy": noise(number)})
    for table in shop.store.tables:
        shop.store.tables.fold(table, shop.now)
    shop.is_kept = True
    assert shop.values() == kept | {"busy": noise(11)}


def test_a_table_without_the_setting_follows_only_its_own_keys(shop):
    shop.put(dict.fromkeys(["stays", "changed", "deleted"], b"old"))
    stale = [
        TableEntry(MsgHeader.decode(each.header), each.content)
        for each in read_feed(shop.table(), b"").entries
    ]
    shop.is_kept = False
    shop.store.tables.note_off(table := shop.table(), shop.now)
    shop.put({"changed": b"new", "deleted": None, "passes by": b"new"})
    shop.store.tables.note_off(table, shop.now)
    shop.expire()
    shop.put({"still in the log": b"new"})

    shop.is_kept = True
    shop.store.table_intake.add(shop.table(), stale, shop.now)  # from a relay that was away
    assert shop.values() == {"stays": b"old", "changed": b"new", "still in the log": b"new"}


def test_a_table_without_the_setting_takes_the_deletions_of_new_keys(shop):
    shop.put({"stays": b"1"})
    shop.is_kept = False
    shop.store.tables.note_off(table := shop.table(), shop.now)
    value = shop.message({"new": b"1"})
    shop.put({"new": None})
    shop.store.tables.fold(table, shop.now)
    shop.expire()

    shop.is_kept = True
    shop.store.table_intake.add(shop.table(), [TableEntry(value.header, value.blob)], shop.now)
    assert shop.values() == {"stays": b"1"}


@pytest.mark.parametrize("searched_max", [100, 3])
def test_an_erasure_uncovers_no_older_value_in_a_later_table(shop, monkeypatch, searched_max):
    monkeypatch.setattr(table_keys, "SEARCHED_MAX", searched_max)
    shop.is_kept = False
    shop.put({"erased": b"old", "stays": b"old"})
    for _ in range(3):
        shop.now += 1
        shop.put({"other": b"1"})
    shop.now += 1
    erased = shop.message({"erased": b"new", "rewritten": b"wrong", "only": b"1"})
    shop.store.put_many([erased], shop.now)
    shop.put({"rewritten": b"right"})

    header = erased.header
    orders = [Order(OrderScope.MESSAGE, header.content_id, shop.now, slot=header.message_id)]
    orders += key_orders(shop.store, orders)
    shop.store.eraser.enforce(orders)
    shop.store.eraser.sweep(orders)
    shop.is_kept = True
    assert shop.values() == {"stays": b"old", "other": b"1", "rewritten": b"right"}
    assert len(orders) == (2 if searched_max == 100 else 3)


def test_a_table_that_had_no_room_while_it_was_off_begins_again(stack, tmp_path):
    shop = Shop(stack, tmp_path, replace(CONFIG, namespace_quotas={PARENT: 200_000}))
    shop.put({f"S{n}": b"small" for n in range(5)})
    shop.is_kept = False
    shop.store.tables.note_off(shop.table(), shop.now)
    for number in range(5):
        shop.expire()
        assert not shop.put({f"S{number}": noise(number, 120_000)})
    shop.expire()
    shop.is_kept = True
    assert shop.values() == {}


def test_a_table_without_the_setting_is_deleted_after_a_week(shop):
    shop.put({"S1": b"1"})
    table = shop.table()
    for later_ms, keys in ((0, 1), (OFF_MS_MAX, 1), (OFF_MS_MAX + 1, 0)):
        shop.store.tables.note_off(table, shop.now + later_ms)
        assert table.state.keys == keys


def test_a_relay_that_was_stopped_for_that_week_does_not_go_on_with_its_table(shop):
    shop.put({"S1": b"1"})
    shop.store.tables.note_off(shop.table(), shop.now)
    shop.now += OFF_MS_MAX + 1
    assert shop.values() == {}


@pytest.mark.parametrize("way", ["export", "repair"])
def test_exports_and_repairs_keep_values_deletions_and_erasures(shop, stack, tmp_path, way):
    shop.put(dict.fromkeys(["stays", "deleted", "erased"], b"1"))
    shop.put({"deleted": None})
    orders = [Order.of_key(PARENT, key_hash(PARENT, "erased"), shop.now + 5)]
    shop.store.eraser.enforce(orders)
    shop.store.eraser.sweep(orders)
    shop.expire()
    shop.store.close()

    if way == "repair":
        salvage(shop.folder, tmp_path / "new" / "store", CONFIG)
    else:
        data, file = str(shop.folder.parent), str(tmp_path / "export")
        assert not main(["store", "export", data, "--with-state", "--out", file])
        assert not main(["store", "import", str(tmp_path / "new"), file, "--with-state"])
    restored = Shop(stack, tmp_path / "new" / "store")
    restored.now = shop.now
    restored.put(dict.fromkeys(["deleted", "erased"], b"old"), ahead_ms=-10 * TTL_MS - 1)
    assert restored.values() == {"stays": b"1"}
    assert (restored.table().state.keys, restored.store.verify()) == (3, [])


def test_what_a_peer_brings_after_its_erasure_reaches_no_file(shop):
    secret = Random(1).randbytes(48)
    rows = (secret, encode_fields(key="erased")), (b"1", encode_fields(key="stays"))
    signed = signed_pack(shop.signer, *rows, time_ms=shop.now, version=2)
    shop.store.eraser.enforce([Order.of_key(PARENT, key_hash(PARENT, "erased"), shop.now)])

    entry = TableEntry(MsgHeader.decode(signed.header), signed.blob)
    shop.store.table_intake.add(shop.table(), [entry], shop.now)

    assert (shop.values(), shop.table().state.keys) == ({"stays": b"1"}, 2)
    shop.put({"durable": b"1"})
    assert not [x for x in shop.folder.rglob("*") if x.is_file() and secret in x.read_bytes()]


@pytest.mark.slow
@pytest.mark.parametrize("is_folded_between", [False, True])
@pytest.mark.parametrize("sources", [("log", "peer", "peer"), ("peer", "peer", "log")])
def test_a_record_is_merged_once_however_many_peers_bring_it(
    shop, monkeypatch, sources, is_folded_between
):
    values = {f"S{number}": b"v" for number in range(100)}
    message, table, hashed = shop.message(values, record_id="first"), shop.table(), []
    part = TableEntry(message.header, message.blob, records=(1 << 60) - 1)
    monkeypatch.setattr(write, "key_hash", lambda *key: hashed.append(key) or key_hash(*key))
    for source in sources:
        if source == "log":
            shop.store.put_many([message], shop.now)
        else:
            shop.store.table_intake.add(table, [part], shop.now)
        if is_folded_between:
            shop.table()
    assert shop.values() == values
    assert len(hashed) == len(values)


def test_small_puts_pass_a_flood_that_keeps_a_table_at_its_limit(shop, monkeypatch):
    limit_bytes, step_bytes = 200_000, 50_000
    for module in "intake", "tables":
        monkeypatch.setattr(f"luxrelay.node.store.tables.{module}.WAITING_BYTES_MAX", limit_bytes)
    for module in "upkeep", "tables":
        monkeypatch.setattr(f"luxrelay.node.store.tables.{module}.STEP_BYTES", step_bytes)
    table, waits = shop.table(), 0
    # These stand for the large put of another thread, which is still folding its own share.
    flood = [shop.message({f"F{n}": noise(n)}) for n in range(30)]
    table.append([TableEntry(x.header, x.blob) for x in flood], table.database.batch())
    before_bytes = table.waiting_bytes
    for number in range(40):
        folded = table.state.folded
        shop.put({f"S{number}": noise(number, 4500)})
        waits += table.state.folded > folded
        assert limit_bytes < table.waiting_bytes < before_bytes + step_bytes
    assert 3 <= waits <= 4


def test_memory_does_not_grow_with_the_keys(shop):
    def add(first):
        for start in range(first, first + 20_000, 4000):
            shop.put({f"S{n}": b"v" for n in range(start, start + 4000)})
        return shop.table().state.keys

    add(0)
    tracemalloc.start()
    try:
        assert add(20_000) == 40_000
        gc.collect()  # it also empties the lists of free objects
        assert tracemalloc.get_traced_memory()[0] < 200_000
    finally:
        tracemalloc.stop()
