"""Lanes that are read together: their order, and what a page costs."""

import random
from collections import Counter

import pytest

from luxrelay.node.core.subscriptions.backlog import UnreadLanes
from luxrelay.node.store import NamespaceQuery
from luxrelay.node.store.reading.merge import LaneFrom
from luxrelay.node.store.rocks import RocksTable

ROOMY = {
    "max_storage_bytes": 1 << 30,
    "namespace_quota_bytes": 1 << 29,
    "namespaces_max": 10_000,
}


def drain(store, topic, positions, now, *, limit=256, width=256, max_bytes=0, from_ms=()):
    """Read lanes as a subscriber does; return their messages."""
    backlog, found, positions, cursors = UnreadLanes(), [], dict(positions), {}
    for lane in positions:
        backlog.add(lane, topic, dict(from_ms).get(lane, 0))
    while backlog:
        ((_, keys, until),) = backlog.take(width)
        lanes = [LaneFrom(ms, x, positions[x], cursors.get(x, b"")) for ms, x in keys]
        page = store.merge(lanes, until, limit, max_bytes, now)
        found += page.messages
        positions |= {each.namespace_id: each.seq for each in page.messages}
        cursors |= {lane: end.cursor for lane, end in page.ends.items()}
        for ms, lane in keys:
            next_ms = page.ends[lane].next_ms if lane in page.ends else ms
            if next_ms is not None:
                backlog.add(lane, topic, next_ms)
    return found


def order(header):
    return header.timestamp, header.namespace_id, header.seq, header.content_id


@pytest.fixture
def reads(monkeypatch):
    """Counts the seeks and rows of scans."""
    counts, scan = Counter(), RocksTable.scan

    def counted(*arguments):
        counts["seeks"] += 1
        for row in scan(*arguments):
            counts["rows"] += 1
            yield row

    monkeypatch.setattr(RocksTable, "scan", counted)
    return counts


@pytest.mark.parametrize(
    "bounds", [{}, {"limit": 1}, {"limit": 3, "width": 2}, {"width": 1}, {"max_bytes": 1}]
)
def test_the_order_is_that_of_history(forge, open_store, parent, now, bounds):
    """With equal timestamps, holes, a slot of two senders, and several slices."""
    rng, store = random.Random(69), open_store(**ROOMY)
    messages = [forge.message(1, sender=sender, blob=b"x" * 5000) for sender in (1, 2)]
    for sender in range(1, 7):
        times = sorted(now - 30_000 * rng.randrange(1, 10) for _ in range(8))
        seqs = sorted(rng.sample(range(1, 12), 8))
        messages += [forge.in_lane(seq, sender, at=at) for seq, at in zip(seqs, times, strict=True)]
    store.put_many(messages, now)

    found = drain(store, parent, {x.header.namespace_id: 0 for x in messages}, now, **bounds)

    assert [order(x.header) for x in found] == sorted(order(x.header) for x in messages)


@pytest.mark.parametrize("limit", [1, 256])
def test_a_lane_keeps_its_order_when_its_time_goes_back(forge, open_store, parent, now, limit):
    """Nothing is skipped, and the marks are those of a query."""
    rng, store = random.Random(4), open_store(**ROOMY)
    store.put_many(
        [
            forge.in_lane(seq, sender, at=now - rng.randrange(9))
            for sender in (1, 2, 3)
            for seq in (1, 2, 3, 5, 6, 7, 8)
        ],
        now,
    )
    lanes = {forge.lane(sender): sender for sender in (1, 2, 3)}
    found = drain(store, parent, lanes, now, limit=limit)

    assert any(each.regressed for each in found)
    for lane, after in lanes.items():
        page = store.query(NamespaceQuery(namespace_id=lane, from_seq=after), now).messages
        store.mark_regressed(page)
        own = [(x.seq, x.regressed) for x in found if x.namespace_id == lane]
        assert own == [(x.seq, x.regressed) for x in page]


def test_expired_rows_are_passed_in_bounded_pages(forge, open_store, parent, now):
    store = open_store(**ROOMY, page_rows_max=256, page_messages_max=256, page_messages_default=9)
    old = now - store.config.cold_store_ttl_ms + 1000
    store.put_many([forge.in_lane(seq, 1, at=old) for seq in range(1, 301)], now)
    store.put_many([forge.in_lane(301, 1), forge.in_lane(1, 2, at=now + 1)], now)
    lane = forge.lane(1)

    page = store.merge([LaneFrom(0, lane, 0)], None, 0, 0, now + 2000)
    found = drain(store, parent, {lane: 0, forge.lane(2): 0}, now + 2000)

    assert (page.messages, page.ends[lane].expired_seq) == ([], 256)
    assert [each.seq for each in found] == [301, 1]


@pytest.mark.parametrize(
    ("senders", "each", "seeks_max"), [(1, 600, 3), (3, 200, 9), (600, 1, 600)]
)
def test_a_page_costs_one_seek_for_each_of_its_lanes(
    forge, open_store, parent, now, reads, *, senders, each, seeks_max
):
    store = open_store(**ROOMY)
    messages = [
        forge.in_lane(1 + n // senders, 1 + n % senders, at=now + n) for n in range(senders * each)
    ]
    store.put_many(messages, now)
    firsts = {x.header.namespace_id: x.header.timestamp for x in messages if each == 1}
    reads.clear()

    found = drain(store, parent, {x.header.namespace_id: 0 for x in messages}, now, from_ms=firsts)

    assert [x.timestamp for x in found] == [x.header.timestamp for x in messages]
    assert reads["seeks"] <= seeks_max
    assert reads["rows"] <= len(messages) + 2 * seeks_max * (each > 1)


def test_a_lane_far_behind_reads_no_rows_of_the_others(forge, open_store, parent, now, reads):
    store = open_store(**ROOMY)
    store.put_many([forge.in_lane(1 + n // 20, 1 + n % 20, at=now + n) for n in range(600)], now)
    reads.clear()

    found = drain(store, parent, {forge.lane(1): 0, forge.lane(2): 29, forge.lane(3): 29}, now)

    assert len(found) == 32
    assert reads == {"seeks": 3, "rows": 34}


def test_topics_take_turns_and_a_lane_keeps_its_lowest_key():
    backlog = UnreadLanes()
    for lane, topic, from_ms in (
        (b"a", b"1", 7),
        (b"b", b"1", 5),
        (b"c", b"2", 9),
        (b"d", b"1", 1),
    ):
        backlog.add(lane, topic, from_ms)
    backlog.add(b"a", b"1", 3)
    backlog.add(b"b", b"1", 8)
    backlog.discard(b"d")

    assert backlog.take(1) == [(b"1", [(3, b"a")], (5, b"b"))]
    assert backlog.take(9) == [(b"2", [(9, b"c")], None), (b"1", [(5, b"b")], None)]
    assert not backlog
