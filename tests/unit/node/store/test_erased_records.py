"""A store takes single records out of packs and out of its files, and keeps the others."""

import time
from dataclasses import replace
from random import Random

import pytest

from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.pack import pack, record_id
from luxrelay.cli.main import main
from luxrelay.node.store import NamespaceQuery, PutOutcome, TopicQuery
from luxrelay.node.store.erasure import search
from luxrelay.node.store.maintenance.repair import salvage
from luxrelay.spark.rows.decode import check_batch
from luxrelay.spark.source.segment_files import read_segment

from .test_erasure import LETTERS, ROOMY, TOPIC, erase, files_with

FIRST, SECOND, SEED = (Random(each).randbytes(32) for each in range(3))


@pytest.fixture
def store(open_store):
    return open_store(**ROOMY)


@pytest.fixture
def packed(forge, now):
    def make(seq, *payloads, signed=True, **more):
        blob = pack([(each, b"") for each in payloads])
        if signed:
            place = {"namespace": forge.lane(1), "seq": seq, "timestamp": now}
            blob = sign_pack(blob, forge.key(1), seed=SEED, **place)
        return replace(forge.in_lane(seq, 1, blob=blob, **more), replicated=True)

    return make


def order_for(message, index, *, placed=True):
    pack_id = message.header.content_id
    return Order(OrderScope.MESSAGE, record_id(pack_id, index), 1, slot=pack_id * placed)


def payloads(message):
    assert message.blob is None
    return {x: y[0] for x, y in Excerpt.decode(message.header, message.excerpt).rows.items()}


def stored(store, message, now):
    found, _ = store.get_contents([message.header.content_id], now)
    return found[0] if found else None


@pytest.mark.parametrize("padding", [0, 9_000])
def test_records_leave_the_files_one_by_one_and_the_last_takes_the_message(
    open_store, store, packed, forge, *, parent, now, tmp_path, padding
):
    message, lane = packed(2, FIRST, b"kept" + bytes(padding), SECOND), forge.lane(1)
    store.put_many([forge.in_lane(1, 1), message, forge.in_lane(3, 1)], now)
    assert files_with(tmp_path, FIRST)

    assert erase(store, order_for(message, 0)) == 1
    assert not files_with(tmp_path, FIRST)
    assert not files_with(tmp_path, message.blob[: message.blob.index(b"\xfflux.pack")])
    assert erase(store, order_for(message, 2)) == 1
    assert not files_with(tmp_path, SECOND)

    store.close()
    store = open_store(**ROOMY)
    page = store.query(NamespaceQuery(namespace_id=lane), now)
    newest = store.query_topic(TopicQuery(topic=parent), now).messages
    assert page.messages == newest[::-1]
    assert payloads(page.messages[1]) == {1: b"kept" + bytes(padding)}
    assert (page.gaps, page.without_excerpts().gaps) == ([], [(2, 2)])
    assert (store.head(lane).erased, store.head(lane).partly_erased) == ((), ((2, 2),))
    assert store.get_blob(message.header.blob_commitment) is None
    assert store.is_whole(message.header.content_id, now)
    assert not store.lacking(b"", 100, 100, now).found

    erase(store, order_for(message, 1))
    assert (store.head(lane).erased, store.head(lane).partly_erased) == (((2, 2),), ())
    assert store.head(lane).messages == 2


def test_a_pack_that_comes_after_the_order_or_again_is_stored_without_the_record(
    store, packed, now, tmp_path
):
    early, late = packed(1, FIRST, b"kept"), packed(2, b"kept", FIRST)
    store.put_many([replace(early, blob=None)], now)
    erase(store, order_for(early, 0), order_for(late, 1))

    assert store.put_many([early, late], now) == [PutOutcome.DUPLICATE, PutOutcome.STORED]
    assert store.put_many([early, late], now) == [PutOutcome.DUPLICATE] * 2

    assert [payloads(stored(store, x, now)) for x in (early, late)] == [{1: b"kept"}, {0: b"kept"}]
    assert (files_with(tmp_path, FIRST), store.verify()) == ([], [])


def test_a_displaced_pack_keeps_its_other_records(store, packed, now, tmp_path):
    rivals = [packed(1, FIRST, SECOND, b"kept", nonce=each) for each in (1, 2)]
    store.put_many(sorted(rivals, key=lambda each: each.header.content_id, reverse=True), now)

    for index, secret in enumerate([FIRST, SECOND]):
        assert erase(store, *(order_for(each, index) for each in rivals)) == 2
        assert not files_with(tmp_path, secret)

    (entry,) = store.displacements(now)
    assert entry.whole
    assert store._records_in([store.head(rivals[0].header.namespace_id)]) == 2
    assert payloads(store.losers.read(entry).message) == {2: b"kept"}


@pytest.mark.parametrize("kind", ["arrow", "parquet", "json"])
def test_an_export_has_the_excerpts_of_both_packs_of_a_slot(
    store, packed, now, tmp_path, monkeypatch, *, kind
):
    monkeypatch.setattr(time, "time_ns", lambda: now * 1_000_000)
    rivals = [packed(1, FIRST, each) for each in (b"one", b"other")]
    out = tmp_path / "out"
    store.put_many(rivals, now)
    erase(store, *(order_for(each, 0) for each in rivals))

    assert (
        main(["store", "export", str(tmp_path / "store"), "--out", str(out), "--format", kind]) == 0
    )

    if kind == "json":
        assert main(["store", "import", str(tmp_path / "again"), str(out)]) == 0
        out = tmp_path / "segments"
        words = "--out", str(out), "--format", "arrow"
        assert main(["store", "export", str(tmp_path / "again"), *words]) == 0
    (path,) = out.iterdir()
    rows = [row for each in read_segment(path) for row in check_batch(each).to_pylist()]
    assert [(row["code"], row["omitted"]) for row in rows] == [(0, [0])] * 2
    kept = (Excerpt.decode(MsgHeader.decode(x["header"]), x["excerpt"]).rows for x in rows)
    assert sorted(each[1][0] for each in kept) == [b"one", b"other"]
    assert not files_with(tmp_path, FIRST)


@pytest.mark.parametrize("probed", [False, True])
def test_an_order_that_names_no_pack_finds_it(store, packed, forge, now, monkeypatch, *, probed):
    monkeypatch.setattr(search, "RECORDS_MAX", 2 if probed else 4_096)
    message = packed(1, b"kept", FIRST)
    store.put_many([message, forge.in_lane(2, 1), forge.in_lane(3, 1)], now)
    assert erase(store, order_for(message, 1, placed=False)) == 1
    assert payloads(stored(store, message, now)) == {0: b"kept"}


def test_a_pack_that_cannot_be_cut_stays_until_all_its_records_are_named(
    store, packed, forge, now, tmp_path
):
    unsigned, short, plain = (
        packed(1, FIRST, b"", signed=False),
        packed(2, b""),
        forge.in_lane(3, 1),
    )
    fields = {"topic": TOPIC, "group": "g", "attempts": 1, "reason": "reject"}
    copy = DeadLetter(header=unsigned.header, payload=unsigned.blob, **fields).encode()
    letter = forge.message(1, sender=9, blob=copy, namespace=LETTERS)
    store.put_many([unsigned, short, plain, letter], now)

    assert erase(store, order_for(unsigned, 0), order_for(short, 1), order_for(plain, 0)) == 1
    uncut = []
    store.eraser.sweep([order_for(unsigned, 0)], uncut.append)
    assert stored(store, unsigned, now).blob == unsigned.blob
    assert uncut == [unsigned.header.content_id]

    assert erase(store, order_for(unsigned, 0), order_for(unsigned, 1)) == 1
    assert not files_with(tmp_path, FIRST)
    assert [stored(store, each, now).blob for each in (short, plain)] == [short.blob, plain.blob]
    assert store.put_many([unsigned], now) == [PutOutcome.ERASED]


def test_an_erasure_takes_no_room_from_a_topic(open_store, packed, forge, now):
    store = open_store(namespace_quota_bytes=8_000)
    message = packed(1, FIRST, *[b""] * 1_000)
    assert store.put_many([message], now) == [PutOutcome.STORED]
    before = store.head(forge.lane(1)).size_bytes

    erase(store, order_for(message, 0))

    assert len(stored(store, message, now).excerpt) > 8_000
    assert store.head(forge.lane(1)).size_bytes <= before
    assert store.put_many([forge.in_lane(2, 1)], now) == [PutOutcome.STORED]
    assert (len(payloads(stored(store, message, now))), store.verify()) == (1_000, [])

    peer = open_store("peer", namespace_quota_bytes=8_000)
    erase(peer, order_for(message, 0))
    assert peer.put_many([message], now) == [PutOutcome.STORED]
    assert peer.head(forge.lane(1)).size_bytes <= before


def test_an_excerpt_expires_when_its_pack_would(store, packed, forge, now):
    store.put_many([message := packed(1, FIRST, SECOND)], now)
    expires_at = stored(store, message, now).expires_at
    erase(store, order_for(message, 0))

    assert payloads(stored(store, message, expires_at - 1)) == {1: SECOND}
    assert stored(store, message, expires_at) is None
    store.expire(expires_at + 86_400_000)
    head = store.head(forge.lane(1))
    assert (head.messages, head.size_bytes, store.verify()) == (0, 0, [])


@pytest.mark.parametrize("scope", [OrderScope.SENDER, OrderScope.TOPIC])
def test_a_wider_order_takes_the_excerpt(store, packed, parent, now, tmp_path, *, scope):
    store.put_many([message := packed(1, FIRST, SECOND)], now)
    erase(store, order_for(message, 0))
    target = parent if scope is OrderScope.TOPIC else message.header.sender_address
    assert erase(store, Order(scope, target, now)) == 1
    assert not files_with(tmp_path, SECOND)


def test_a_backup_brings_back_the_records_of_dropped_orders(store, packed, forge, now):
    store.put_many([message := packed(1, b"a", b"b", b"c")], now)
    erase(store, *(orders := [order_for(message, 0), order_for(message, 1)]))

    store.eraser.orders.replace(orders[:1])
    store.put_many([message], now)
    assert payloads(stored(store, message, now)) == {1: b"b", 2: b"c"}
    store.eraser.orders.replace([])
    store.put_many([message], now)
    assert stored(store, message, now).blob == message.blob
    assert (store.head(forge.lane(1)).partly_erased, store.verify()) == ((), [])


def test_a_repair_keeps_the_excerpt(open_store, store, packed, now, tmp_path):
    store.put_many([message := packed(1, FIRST, b"kept")], now)
    erase(store, order_for(message, 0))
    store.close()
    assert salvage(tmp_path / "store", tmp_path / "new", store.config).blobs_lost == 0
    assert payloads(stored(open_store("new", **ROOMY), message, now)) == {1: b"kept"}


def test_orders_justify_only_the_genuine_excerpts_that_omit_nothing_else(packed):
    message, other = packed(1, b"a", b"b", b"c"), packed(2, b"a", b"b", b"c")
    erasures = Erasures([order_for(message, 0), order_for(message, 1)])

    def justifies(of, *omitted):
        excerpt = Excerpt.of_pack(of.header, of.blob).without(omitted).encode()
        return erasures.justifies(message.header, excerpt)

    assert justifies(message, 0)
    assert justifies(message, 0, 1)
    assert not justifies(message, 0, 2)
    assert not justifies(other, 0)
