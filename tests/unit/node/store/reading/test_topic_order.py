"""Pages of a topic across its lanes: their order, their cost, and the index behind them."""

import random
from collections import Counter

import pytest

from luxrelay.errors import StoreArgumentError, StoreError
from luxrelay.node.store import RelayStore, RelayStoreConfig, TopicQuery, layout
from luxrelay.node.store.maintenance import topic_index
from luxrelay.node.store.rocks import Database, RocksTable

TTL = 600_000
ROOMY = {"max_storage_bytes": 1 << 30, "namespace_quota_bytes": 1 << 29, "namespaces_max": 10_000}


def order(header):
    return header.timestamp, header.namespace_id, header.seq, header.content_id


def newest_first(messages):
    return sorted((order(each.header) for each in messages), reverse=True)


def walk(store, topic, now, limit=7, **bounds):
    """Return the order of all pages."""
    found, cursor = [], b""
    while True:
        query = TopicQuery(topic=topic, before=cursor, limit=limit, **bounds)
        page = store.query_topic(query, now)
        assert len(page.messages) <= limit
        found += [order(each.header) for each in page.messages]
        if not page.has_more:
            return found
        cursor = page.next_cursor


@pytest.fixture
def room(forge, now):
    """Five senders over several slices, with equal timestamps and with some that go backwards."""
    rng = random.Random(62)
    times = [now - 1000 * rng.randrange(300) for _ in range(12)]
    lanes = [
        forge.in_lane(seq, sender, at=rng.choice(times))
        for sender in range(1, 6)
        for seq in range(1, 9)
    ]
    return [*lanes, *(forge.message(1, sender=sender, blob=b"x" * 5000) for sender in (1, 2))]


def test_stores_agree_whatever_the_order_of_arrival(forge, open_store, room, parent, now):
    other = forge.message(1, namespace=b"\xff" * 20)
    for name, messages in (("a", room), ("b", room[::-1])):
        store = open_store(name)
        store.put_many([*messages, other], now)

        assert walk(store, parent, now) == newest_first(room)
        assert walk(store, parent, now, max_bytes=1) == newest_first(room)
        assert walk(store, b"\xff" * 20, now) == newest_first([other])
        assert store.verify() == []


def test_a_full_last_page_has_no_cursor(open_store, room, parent, now):
    store = open_store()
    store.put_many(room, now)

    page = store.query_topic(TopicQuery(topic=parent, limit=len(room)), now)

    assert (len(page.messages), page.has_more, page.next_cursor) == (len(room), False, b"")


def test_expired_messages_are_left_out_before_they_are_deleted(open_store, room, parent, now):
    store = open_store(page_rows_max=3)
    store.put_many(room, now)
    later = now + TTL - 150_000
    alive = newest_first(each for each in room if each.header.timestamp + TTL > later)
    assert 0 < len(alive) < len(room)

    assert walk(store, parent, later) == alive
    assert len(store.newest_keys(parent, 100, later)) == len(alive)
    store.expire(later)
    assert walk(store, parent, later) == alive
    assert store.verify() == []


def test_a_displaced_message_leaves_the_page(forge, open_store, parent, now):
    rivals = [forge.in_lane(1, 1, at=now - each) for each in range(2)]
    winner, loser = sorted(rivals, key=lambda each: each.header.content_id)
    store = open_store()
    store.put_many([loser], now)
    store.put_many([winner], now)

    assert walk(store, parent, now) == newest_first([winner])
    assert store.verify() == []


@pytest.mark.parametrize("together", [False, True])
def test_a_lane_joins_its_topic_when_its_parent_becomes_known(
    forge, open_store, parent, now, together
):
    store = open_store()
    orphans = [forge.message(seq, namespace=forge.lane(1), at=now - 9 + seq) for seq in (1, 2, 3)]
    named = forge.in_lane(4, 1)
    store.put_many(orphans[:1], now)
    for batch in [[*orphans[1:], named]] if together else [orphans[1:], [named]]:
        store.put_many(batch, now)

    assert walk(store, parent, now) == newest_first([*orphans, named])
    assert walk(store, forge.lane(1), now) == []
    assert store.verify() == []


@pytest.mark.parametrize("fields", [{"before": b"short"}, {"limit": -1}, {"topic": b""}])
def test_refuse_a_bad_query(parent, fields):
    with pytest.raises(StoreArgumentError):
        TopicQuery(**{"topic": parent} | fields)


def test_a_page_costs_by_its_size(forge, open_store, parent, now, monkeypatch):
    """The same reads with 2 senders or 300, at the newest end or deep in the past."""
    reads = Counter()
    get, scan_back = RocksTable.get, RocksTable.scan_back

    def counted_get(table, key):
        reads["gets"] += 1
        return get(table, key)

    def counted_scan(table, *arguments):
        reads["seeks"] += 1
        for row in scan_back(table, *arguments):
            reads["rows"] += 1
            yield row

    for senders, each in ((2, 60), (300, 5)):
        store = open_store(str(senders), slice_ms=10**9, **ROOMY)
        slots = [(seq, sender) for seq in range(1, each + 1) for sender in range(senders)]
        messages = [forge.in_lane(*slot, at=now - 2000 + n) for n, slot in enumerate(slots)]
        store.put_many(messages, now)
        deep = store.newest_keys(parent, len(messages) - 60, now)[-1]
        for before in (b"", deep):
            reads.clear()
            with monkeypatch.context() as patch:
                patch.setattr(RocksTable, "get", counted_get)
                patch.setattr(RocksTable, "scan_back", counted_scan)
                patch.setattr(RocksTable, "scan", None)
                patch.setattr(RocksTable, "keys", None)
                page = store.query_topic(TopicQuery(topic=parent, before=before, limit=50), now)

            assert len(page.messages) == 50
            assert reads == {"seeks": 1, "rows": 51, "gets": 50}


@pytest.fixture
def rolled_back(open_store, room, now, tmp_path):
    """A store with an incomplete index: some rows are missing, and one is left over."""
    with open_store() as store:
        store.put_many(room, now)
        batch = store._database.batch()
        for each in store._ledger.slices.live:
            first, *others = each.table.keys(b"", b"", layout.TOPICS)
            batch.delete_rows(each.table, [layout.TOPICS + key for key in others])
            stale = layout.TOPICS + first[:-1] + bytes([first[-1] ^ 1])
            batch.put_rows(each.table, [(stale, layout.u64(now + TTL))])
        store._database.write(batch)
        store._database.drop(layout.INDEXED)
    return tmp_path / "store"


@pytest.mark.parametrize("writes", [0, 1, 4, 9])
def test_an_interrupted_build_of_the_index_is_done_again(
    rolled_back, open_store, room, monkeypatch, writes
):
    parent, now = room[0].parent, max(each.received_at for each in room)
    monkeypatch.setattr(topic_index, "ROWS_PER_BATCH", 4)
    write, left = Database.write, [writes]

    def fail_later(database, batch):
        if not left[0]:
            raise StoreError("no space left")
        left[0] -= 1
        write(database, batch)

    with monkeypatch.context() as patch:
        patch.setattr(Database, "write", fail_later)
        with pytest.raises(StoreError):
            open_store()
    with RelayStore.open_read_only(rolled_back, RelayStoreConfig.small(), now_ms=now) as reader:
        assert reader.verify() == []

    with open_store() as store:
        assert walk(store, parent, now) == newest_first(room)
        assert store.verify() == []
        sequence = store._database.sequence()
    assert open_store()._database.sequence() == sequence, "a complete index is not built again"
