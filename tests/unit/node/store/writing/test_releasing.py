"""A queue releases finished jobs behind unfinished ones, and keeps a record of their runs."""

import random
from dataclasses import replace

import pytest

from luxrelay.bus.seq_ranges import minus, of_seqs
from luxrelay.node.store import PutOutcome, RelayStoreConfig
from luxrelay.node.store.maintenance.repair import salvage
from luxrelay.node.store.queues import Releasable

STORED, FULL, REFUSED = PutOutcome.STORED, PutOutcome.FULL, PutOutcome.LOST_SLOT
ALL = 10**9


class Queue:
    """A store with room for ten jobs of one sender, and a group that has finished all but some."""

    def __init__(self, forge, open_store, parent, now):
        self.forge, self.now, self.lane = forge, now, forge.lane(1)
        probe = open_store("probe")
        probe.put_many([self.job(1)], now)
        quotas, queues = {parent: 10 * probe.stats().size_bytes}, frozenset({parent})
        self._open = lambda name: open_store(name, namespace_quotas=quotas, queues=queues)
        self.unfinished, self.elsewhere, self.known_ms, self.settled_ms = {1}, [], now, 0
        self.open()

    def open(self, name="store"):
        self.store = self._open(name)
        self.store.queues.released = self._releasable

    def _releasable(self, _queue, head):
        last = min(self.unfinished, default=head.latest_seq + 1) - 1
        finished = minus([(1, head.latest_seq)], of_seqs(self.unfinished))
        return Releasable(last, self.known_ms, finished, self.elsewhere, self.settled_ms)

    def job(self, seq, **fields):
        return self.forge.in_lane(seq, 1, **{"at": self.now - 1000 + seq} | fields)

    def put(self, *seqs, replicated=False, **fields):
        jobs = (replace(self.job(x, **fields), replicated=replicated) for x in seqs)
        return [self.store.put_many([replace(x, received_at=self.now)], self.now)[0] for x in jobs]

    def runs(self):
        return [run[:2] for run in self.store.released_ranges(self.lane, 1, ALL, ALL)]

    def stored(self):
        return list(self.store.content_ids(self.lane, 1, ALL, ALL))

    def head(self):
        return self.store.head(self.lane)


@pytest.fixture
def queue(forge, open_store, parent, now):
    queue = Queue(forge, open_store, parent, now)
    yield queue
    assert queue.store.verify() == []


def test_one_record_stands_for_any_number_of_jobs(queue, open_store, now):
    assert queue.put(*range(1, 101)) == [STORED] * 100
    assert queue.runs() == queue.store.gaps(queue.lane) == [(2, 91)]
    assert (queue.head().floor, queue.head().contiguous_seq) == (0, 100)
    assert queue.store.expected(queue.lane) == []
    twin = open_store("twin")
    twin.put_many([queue.job(seq) for seq in queue.stored()], now)
    assert queue.store.tree_root() == twin.tree_root()


def test_it_is_full_only_of_unfinished_jobs(queue):
    queue.unfinished = set(range(1, 20, 2))
    assert queue.put(*range(1, 21)) == [STORED] * 19 + [FULL]
    assert queue.stored() == sorted(queue.unfinished)


def test_what_the_groups_may_not_know_stays(queue, now):
    queue.known_ms = now - 1
    assert queue.put(*range(1, 12))[-1] is FULL


@pytest.mark.parametrize("unfinished", [{1}, set()])
def test_what_the_archive_has_not_read_stays(queue, parent, unfinished):
    queue.unfinished = unfinished
    queue.store.set_watermark(queue.lane, parent, 3)
    queue.put(*range(1, 20))
    assert queue.stored()[: len(unfinished) + 1] == [*unfinished, 4]
    assert queue.store.finished_jobs(queue.lane) == [(1 + len(unfinished), 3)]
    assert "not archived yet" in queue.store.why_full(queue.job(20))


@pytest.mark.parametrize("how", ["running", "reopened", "repaired"])
@pytest.mark.parametrize("hole", [[], [(3, 3)]], ids=["whole", "above a hole"])
def test_a_peers_copy_is_refused_and_a_newer_job_is_not(queue, tmp_path, now, how, hole):
    queue.put(*(seq for seq in range(1, 31) if not (hole and seq == 3)))
    before = queue.head(), queue.runs()
    if how != "running":
        queue.store.close()
        if how == "repaired":
            salvage(tmp_path / "store", tmp_path / how, RelayStoreConfig.small())
        queue.open("store" if how == "reopened" else how)
    assert (queue.head(), queue.runs(), queue.store.expected(queue.lane)) == (*before, hole)
    assert queue.store.is_released(queue.lane, 9, queue.job(9).header.timestamp)
    assert queue.put(9, replicated=True) == [REFUSED]
    queue.unfinished.add(9)
    assert not queue.store.is_released(queue.lane, 9, now)
    assert queue.put(9, replicated=True, at=now) == [STORED]
    assert [last for _, last in queue.runs()][-2] == 8


def test_the_floor_passes_the_records_when_the_job_before_them_goes(queue):
    queue.put(*range(1, 31))
    queue.unfinished = {25}
    queue.put(31)
    assert (queue.runs(), queue.head().floor, queue.stored()[0]) == ([], 21, 22)
    assert queue.put(9, replicated=True) == [REFUSED]


@pytest.mark.parametrize("after_ms", [0, 3_600_000], ids=["one by one", "with their slice"])
def test_the_records_expire(queue, now, after_ms):
    queue.put(1, 2, *range(4, 31))
    queue.store.expire(now + queue.store.config.cold_store_ttl_ms + after_ms)
    assert (queue.runs(), queue.head().floor, queue.store._ledger.released.lanes) == ([], 30, set())


def test_a_hole_that_peers_have_finished_is_closed_once_none_can_fill_it(queue, now):
    queue.put(1, 10, 20)
    queue.elsewhere = [(2, 15)]
    queue.store.close_finished_holes(queue.lane)
    assert queue.store.expected(queue.lane) == [(2, 9), (11, 19)]
    queue.settled_ms = now + 1
    queue.store.close_finished_holes(queue.lane)
    assert (queue.store.expected(queue.lane), queue.head().contiguous_seq) == ([(16, 19)], 15)
    assert queue.put(5, 17, replicated=True) == [REFUSED, STORED]


@pytest.mark.parametrize("seed", range(3))
def test_no_unfinished_job_goes_whatever_the_order(queue, seed):
    rng, arrivals = random.Random(seed), list(range(1, 121))
    arrivals.sort(key=lambda seq: seq + rng.randrange(8))
    queue.unfinished, had = set(arrivals), set()
    for seq in arrivals:
        assert queue.put(seq, replicated=True) == [STORED]
        had.add(seq)
        queue.unfinished -= {x for x in sorted(had) if rng.random() < 0.2}
        stored = set(queue.stored())
        assert had & queue.unfinished <= stored
        assert queue.store.expected(queue.lane) == minus([(1, max(had))], of_seqs(had))
        assert queue.runs() == minus(of_seqs(had - stored), [(0, queue.head().floor)])
        if gone := sorted(had - stored):
            assert queue.put(rng.choice(gone), replicated=True) == [REFUSED]


def awaits_partners(store, now):
    """Let the groups have finished every job from 5 on, while a partner may bring those before."""
    store.queues.released = lambda _queue, head: Releasable(
        head.latest_seq, now, [(5, ALL)], passable_ms=0, has_partners=True
    )


@pytest.mark.parametrize("how", ["running", "reopened", "repaired"])
def test_holes_that_a_partner_may_fill_take_no_room(queue, forge, tmp_path, now, how):
    awaits_partners(queue.store, now)
    queue.put(5, 6)
    for sender in range(2, 30):
        assert queue.store.put_many([forge.in_lane(5, sender, at=now)], now) == [STORED]
    if how != "running":
        queue.store.close()
        if how == "repaired":
            salvage(tmp_path / "store", tmp_path / how, RelayStoreConfig.small())
        queue.open("store" if how == "reopened" else how)
        awaits_partners(queue.store, now)
    assert (queue.stored(), queue.store.expected(queue.lane)) == ([], [(1, 4)])
    assert queue.put(*range(1, 7), replicated=True) == [STORED] * 4 + [REFUSED] * 2


def test_such_holes_take_no_lanes_and_end_with_their_jobs(forge, open_store, parent, now):
    store = open_store(namespaces_max=10, queues=frozenset({parent}))
    awaits_partners(store, now)
    for sender in range(1, 16):
        assert store.put_many([forge.in_lane(5, sender, at=now)], now) == [STORED]
    ttl_ms, lanes = store.config.cold_store_ttl_ms, list(map(forge.lane, range(1, 16)))
    store.expire(now + ttl_ms - 1)
    assert [store.expected(each) for each in lanes] == [[(1, 4)]] * 15
    store.expire(now + 2 * ttl_ms)
    assert not any(map(store.expected, lanes))
    assert (store._ledger.released.lanes, store.verify()) == (set(), [])
