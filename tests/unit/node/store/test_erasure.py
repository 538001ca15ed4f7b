"""A store deletes what orders cover, keeps it out, and takes it out of its files."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path
from random import Random

import pytest
from old_retries import originals_after

from luxrelay.bus import lane, topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, PutOutcome, layout
from luxrelay.node.store.erasure.letters import LetterIndex
from luxrelay.node.store.rocks import Database, RocksTable

TOPIC = "/store/1/tests/proto"
LETTERS = topic_namespace("/elsewhere")
SECRET = Random(1).randbytes(60)
BY_HEADER = [each for each in OrderScope if each is not OrderScope.KEY]
ROOMY = {"max_storage_bytes": 2**30, "namespace_quota_bytes": 2**30, "namespaces_max": 10_000}


@pytest.fixture
def store(open_store):
    return open_store()


@pytest.fixture
def message(forge, parent):
    def make(seq, blob=b"harmless", sender=1, **more):
        return forge.message(
            seq, sender=sender, blob=blob, namespace=forge.lane(sender), parent=parent, **more
        )

    return make


@pytest.fixture
def letter_of(forge, now):
    def make(job, seq=1, topic=TOPIC, **more):
        fields = {"group": "g", "attempts": 1, "reason": "reject"}
        blob = DeadLetter(topic=topic, header=job.header, payload=job.blob, **fields).encode()
        own = lane(LETTERS, forge.key(9).public_field)
        return forge.message(
            seq, sender=9, at=now + 5, blob=blob, namespace=own, parent=LETTERS, **more
        )

    return make


@pytest.fixture
def retry_of(message, now):
    def make(job, seq=1, **fields):
        envelope, payload = unwrap(job.blob)
        named = originals_after(job.header, envelope or MessageEnvelope())
        blob = wrap(payload, MessageEnvelope(retry=True, originals=named, **fields))
        return message(seq, blob, sender=8, at=now + 9)

    return make


def erase(store, *orders):
    store.eraser.enforce(orders)
    count = store.eraser.sweep(orders)
    store.eraser.purge()
    assert store.verify() == []
    return count


def order_for(message):
    return Order(OrderScope.MESSAGE, message.header.content_id, message.header.timestamp)


def files_with(folder, secret=SECRET):
    found = []
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):  # the store renames files meanwhile
            found += [path.name] * (secret in path.read_bytes())
    return found


def seqs(store, name, now):
    return [each.seq for each in store.query(NamespaceQuery(namespace_id=name), now).messages]


@pytest.mark.parametrize("padding", [0, 70_000])
@pytest.mark.parametrize("reopened", [False, True])
def test_no_file_has_the_payload_its_dead_letter_or_a_displaced_copy(
    open_store, message, letter_of, now, tmp_path, *, padding, reopened
):
    store, blob = open_store(max_storage_bytes=2**24), SECRET + bytes(padding)
    rivals = [replace(message(2, blob, nonce=n), replicated=True) for n in (1, 2)]
    loser, winner = sorted(rivals, key=lambda each: each.header.content_id, reverse=True)
    letter = letter_of(winner)
    nested = letter_of(letter, 3, "/elsewhere")
    stored = [message(1), loser, winner, message(3), letter, letter_of(message(1), 2), nested]
    assert set(store.put_many(stored, now)) == {PutOutcome.STORED}
    assert store.displacements(now)
    if reopened:
        store.close()
        store = open_store(max_storage_bytes=2**24)
    assert files_with(tmp_path)

    assert erase(store, Order(OrderScope.MESSAGE, winner.header.message_id, now)) == 4

    assert files_with(tmp_path) == []
    assert seqs(store, winner.header.namespace_id, now) == [1, 3]
    assert seqs(store, letter.header.namespace_id, now) == [2]
    assert set(store.put_many([loser, winner, letter], now)) == {PutOutcome.ERASED}
    assert store.keep_losers([loser], now) == [False]
    assert files_with(tmp_path) == []


def test_the_bytes_of_a_message_that_was_deleted_before_its_order_go_too(
    open_store, message, now, tmp_path
):
    with open_store() as store:
        store.put_many([secret := message(1, SECRET), message(2, at=now + 1)], now)
    store = open_store()
    store.expire(now + store.config.ttl_ms_of(secret.parent))
    assert not store.has(secret.header.content_id)
    assert erase(store, order_for(secret)) == 0
    assert files_with(tmp_path) == []


@pytest.mark.parametrize("scope", [OrderScope.SENDER, OrderScope.TOPIC, OrderScope.LANE])
def test_an_order_reaches_its_time_and_its_scope(store, forge, message, parent, now, *, scope):
    targets = {OrderScope.TOPIC: parent, OrderScope.LANE: forge.lane(1)}
    order = Order(scope, targets.get(scope, message(1).header.sender_address), now)
    store.put_many([message(1), message(2), message(3, at=now + 1), message(1, sender=2)], now)

    erase(store, order)

    assert seqs(store, forge.lane(1), now) == [3]
    assert seqs(store, forge.lane(2), now) == ([] if scope is OrderScope.TOPIC else [1])
    (gap,) = store.head(forge.lane(1)).deleted(0, 2)
    assert (gap.first, gap.last, gap.final, gap.erased) == (1, 2, True, True)
    outcomes = store.put_many([message(4), message(4, at=now + 1)], now)
    assert outcomes == [PutOutcome.ERASED, PutOutcome.STORED]


def test_a_lane_keeps_its_head_and_what_expires_later_is_not_called_evicted(
    open_store, forge, message, parent, now
):
    with open_store() as store:
        store.put_many(stored := [message(seq) for seq in range(1, 5)], now)
        erase(store, order_for(stored[1]), order_for(stored[3]))
    store = open_store()
    head = store.head(forge.lane(1))
    assert (head.contiguous_seq, head.latest_header_hash) == (4, stored[3].header.header_hash)
    assert store.put_many([message(4, b"of a second process")], now) == [PutOutcome.LOST_SLOT]

    store.expire(now + store.config.ttl_ms_of(parent))

    gaps = [(x.first, x.reason, x.erased) for x in store.head(forge.lane(1)).deleted(0, 4)]
    assert gaps[:3] == [(1, "expired", False), (2, "evicted", True), (3, "expired", False)]


def test_a_copy_of_a_peer_leaves_no_hole_and_a_refused_client_no_trace(store, forge, message, now):
    store.eraser.enforce([Order(OrderScope.LANE, forge.lane(x), now) for x in (1, 2)])
    copies = [replace(message(seq), replicated=True) for seq in (2, 1)]
    store.put_many([*copies, message(3, at=now + 1), message(1, sender=2)], now)

    head = store.head(forge.lane(1))
    assert (head.floor, head.contiguous_seq, head.erased) == (2, 3, ((1, 2),))
    assert store.head(forge.lane(2)).latest_seq == 0
    assert store.verify() == []


def test_a_dead_letter_whose_payload_comes_later_is_erased_then(store, message, letter_of, now):
    erase(store, order_for(job := message(1, SECRET)))
    store.put_many([replace(letter_of(job, with_blob=False), replicated=True)], now)

    assert store.put_many([replace(letter_of(job), replicated=True)], now) == [PutOutcome.ERASED]
    assert store.stats().messages == 0


def test_the_bare_header_of_a_letter_that_a_peer_has_erased_goes_and_stays_out(
    store, forge, message, letter_of, now
):
    bare = replace(letter_of(message(1, SECRET), with_blob=False), replicated=True)
    lanes = [bare.header.namespace_id, forge.lane(2)]
    store.eraser.name_relays([bare.header.sender_pub_key])
    store.eraser.enforce([order_for(message(1, SECRET))])
    store.put_many([bare, message(1, sender=2, with_blob=False)], now)
    assert store.eraser.lanes_of_letters() == {lanes[0]}

    store.eraser.close_holes({each: [(1, 1)] for each in lanes})

    assert store.put_many([bare], now) == [PutOutcome.ERASED]
    assert [seqs(store, each, now) for each in lanes] == [[], [1]]


def test_bare_letters_go_however_many_other_payloads_are_missing(
    open_store, message, letter_of, now, monkeypatch
):
    monkeypatch.setattr("luxrelay.node.store.erasure.search._LACKING_MAX", 4)
    store, jobs = open_store(**ROOMY), [message(seq, SECRET) for seq in (1, 2, 3, 4)]
    bare = [letter_of(job, job.header.seq, with_blob=False) for job in jobs]
    others = [message(seq, bytes([seq]), sender=2, with_blob=False) for seq in range(1, 30)]
    store.eraser.name_relays([bare[0].header.sender_pub_key])
    store.put_many([*others, *bare], now)
    (name,) = store.eraser.lanes_of_letters()

    store.eraser.close_holes({name: [(1, 2), (4, 4)]})

    assert (seqs(store, name, now), store.head(name).erased) == ([3], ((1, 2), (4, 4)))
    # A reader's request makes the relay fetch a payload, which it finds by this index.
    assert store._header_lacking(others[-1].header.blob_commitment, now) == others[-1].header


@pytest.mark.parametrize("scope", BY_HEADER)
@pytest.mark.parametrize("indexed", [True, False])
def test_retries_and_their_dead_letters_go_with_the_original(
    open_store, message, letter_of, retry_of, *, parent, now, tmp_path, scope, indexed
):
    job, later = message(1, SECRET), message(2, b"of later", at=now + 1)
    first = retry_of(job, 2, pack=True)
    copies = [first, letter_of(first), retry_of(first, 3), retry_of(letter_of(job), 4)]
    with open_store() as store:
        store.put_many([message(1, sender=8, at=now + 9), *copies, retry_of(later, 5)], now)
        if not indexed:
            store._database.drop(layout.LETTERS)
    store, header = open_store(), job.header
    targets = header.content_id, header.namespace_id, parent, header.sender_address

    assert erase(store, Order(scope, dict(zip(BY_HEADER, targets, strict=True))[scope], now)) == 4

    assert seqs(store, first.header.namespace_id, now) == [1, 5]
    assert store.put_many([retry_of(job, 6)], now) == [PutOutcome.ERASED]
    assert files_with(tmp_path) == []


@pytest.mark.parametrize("failing", ["create", "write"])
@pytest.mark.parametrize("first", ["nothing", "purge", "a letter", "a message"])
def test_a_store_without_its_index_opens_on_a_full_disk_and_erases_later(
    open_store, message, letter_of, *, now, tmp_path, failing, first
):
    def fail(database, *_):
        raise database._write_failed(OSError("IO error: No space left on device"))

    job, other = message(1, SECRET), message(2)
    with open_store() as store:
        store.put_many([job, other, letter := letter_of(job)], now)
        store._database.drop(layout.LETTERS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, failing, fail)
        store = open_store()
        assert seqs(store, job.header.namespace_id, now) == [1, 2]
        with pytest.raises(StoreError, match="No space"):
            store.eraser.sweep([order_for(job)])
        with pytest.raises(StoreError, match="No space"):
            store.eraser.purge(b"mark")
        assert store.eraser.checkpoint() == b""

    # Neither a mark nor a new letter may make the index look complete.
    if first == "purge":
        store.eraser.purge(b"mark")
    elif first != "nothing":
        store.put_many([letter_of(other, 2) if first == "a letter" else message(3)], now)
    if first != "nothing":
        assert len(list(store.eraser.find([order_for(job)]))) == 2

    assert erase(store, order_for(job)) == 2
    assert 1 not in seqs(store, letter.header.namespace_id, now)
    assert files_with(tmp_path) == []


@pytest.mark.parametrize("is_new", [True, False], ids=["new store", "index missing"])
def test_reads_do_not_wait_for_the_index_after_a_full_disk(
    open_store, message, now, monkeypatch, is_new
):
    def fail(database, *_):
        raise database._write_failed(OSError("IO error: No space left on device"))

    def read_meanwhile(_):
        found.append(pool.submit(seqs, store, first.header.namespace_id, now).result(10))
        return iter(())

    store, found = open_store(), []
    store.put_many([first := message(1)], now)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "write", fail)
        if not is_new:
            store.close()
            store = open_store()
        with pytest.raises(StoreError, match="No space"):
            store.put_many([message(2)], now)
    monkeypatch.setattr(LetterIndex, "_stored", read_meanwhile)
    monkeypatch.setattr(store._recovery, "_next", 0)
    with ThreadPoolExecutor(1) as pool:
        store.put_many([message(2)], now)

    assert found == ([] if is_new else [[1]])


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_a_compaction_that_meets_a_full_disk_fails_the_purge_until_there_is_room(
    open_store, message, now, tmp_path, monkeypatch
):
    with open_store() as store:
        store.put_many([secret := message(1, SECRET), message(2)], now)
    store, compact, links = open_store(), Database.compact, []

    def without_room(database, table):
        last = max(int(x.stem) for x in database.path.iterdir() if x.stem.isdigit())
        links.extend(database.path / f"{last + n:06}.sst" for n in range(1, 20))
        for each in links:
            each.symlink_to("/dev/full")
        return compact(database, table)

    store.eraser.sweep([order_for(secret)])
    with monkeypatch.context() as patched:
        patched.setattr(Database, "compact", without_room)
        with pytest.raises(StoreError, match="rewriting the files"):
            store.eraser.purge(b"mark")
    for each in filter(Path.is_symlink, links):
        each.unlink()
    assert (store.eraser.checkpoint(), bool(files_with(tmp_path))) == (b"", True)

    with suppress(StoreError):
        store.close()
    open_store().eraser.purge()
    assert files_with(tmp_path) == []


def test_a_compaction_that_did_nothing_fails_the_purge(store, message, now, monkeypatch):
    """RocksDB refuses one after a failed write, and counts no error for that."""
    store.put_many([secret := message(1, SECRET), message(2)], now)
    store.eraser.sweep([order_for(secret)])
    monkeypatch.setattr(RocksTable, "file_numbers", lambda _: {7})
    with pytest.raises(StoreError, match="rewriting the files"):
        store.eraser.purge()


def test_a_sweep_that_leaves_a_message_fails(store, message, now, monkeypatch):
    store.put_many([secret := message(1, SECRET)], now)
    monkeypatch.setattr(type(store._writer), "erase", lambda *_: None)
    with pytest.raises(StoreError, match="still stored"):
        store.eraser.sweep([order_for(secret)])


def test_a_peer_closes_only_holes_and_a_message_still_fills_them(store, forge, message, now):
    name = forge.lane(1)
    store.put_many([message(1), message(4)], now)
    by_content = order_for(message(2))._replace(slot=message(2).header.message_id)
    store.eraser.enforce([by_content, Order(OrderScope.MESSAGE, message(3).header.message_id, 1)])
    assert store.eraser.lanes_with_holes() == [name]

    store.eraser.close_holes({name: [(1, 2**60)]})

    head = store.head(name)
    assert (head.contiguous_seq, head.latest_seq, head.erased) == (4, 4, ((2, 3),))
    store.put_many([replace(message(3), replicated=True)], now)
    assert (seqs(store, name, now), store.head(name).erased) == ([1, 3, 4], ((2, 2),))
    assert store.verify() == []


@pytest.mark.parametrize("scope", BY_HEADER)
def test_a_peers_word_closes_no_hole_without_an_order_for_it(
    store, forge, message, parent, now, *, scope
):
    def order(sender):
        header = message(1, sender=sender).header
        topic = parent if sender == 1 else LETTERS
        targets = header.message_id, header.namespace_id, topic, header.sender_address
        return Order(scope, dict(zip(BY_HEADER, targets, strict=True))[scope], now - 1)

    name = forge.lane(1)
    store.put_many([message(2), message(4)], now)
    found = []
    for sender in (2, 1):
        store.eraser.enforce([order(sender)])
        store.eraser.close_holes({name: [(1, 4)]})
        found.append(store.head(name).erased)
    assert found == [(), ((1, 1),)]


def test_letters_that_an_earlier_release_has_stored_are_found_and_the_mark_is_void(
    open_store, message, letter_of, now, tmp_path
):
    job = message(1, SECRET)
    with open_store() as store:
        store.put_many([letter_of(message(2)), letter_of(job, 2)], now)
        store.eraser.purge(b"mark")
    with open_store() as store:
        assert store.eraser.checkpoint() == b"mark"
        store._database.drop(layout.LETTERS)
    store = open_store()

    assert store.eraser.checkpoint() == b""
    assert erase(store, order_for(job)) == 1
    assert files_with(tmp_path) == []


def test_the_index_of_letters_does_not_outgrow_them(store, message, letter_of, now):
    for seq in range(1, 31):
        store.put_many([letter_of(job := message(seq), seq)], now)
        store.eraser.sweep([order_for(job)])
    assert len(list(store._database.keys(layout.LETTERS, b"", b""))) <= 15


@pytest.fixture
def work(monkeypatch):
    """Lists the calls that reach RocksDB, and each row of a scan."""
    calls = []

    def count(owner, name):
        real = getattr(owner, name)

        def call(*arguments):
            calls.append(name)
            found = real(*arguments)
            return (calls.append("row") or x for x in found) if name in {"scan", "keys"} else found

        monkeypatch.setattr(owner, name, call)

    for name in ("get", "scan", "keys"):
        count(RocksTable, name)
    for name in ("write", "sync", "compact"):
        count(Database, name)
    return calls


def test_an_order_for_one_message_costs_the_same_in_ten_times_the_store(
    open_store, message, letter_of, now, work
):
    """Lanes, dead letters and displaced messages grow too, and it is the first after a start."""
    costs = []
    for lanes, length in ((3, 10), (10, 30)):
        stored = [message(y + 1, sender=x + 11) for x in range(lanes) for y in range(length)]
        letters = [letter_of(each, n + 1) for n, each in enumerate(stored)]
        rivals = [message(y // 2 + 1, nonce=y) for y in range(lanes * length // 5)]
        rivals.sort(key=lambda each: each.header.content_id, reverse=True)
        with open_store(f"{lanes}", **ROOMY) as store:
            store.put_many([*stored, *letters, *(replace(x, replicated=True) for x in rivals)], now)
            assert len(store.displacements(now)) == len(rivals) // 2
        store = open_store(f"{lanes}", **ROOMY)
        work.clear()
        store.eraser.enforce(orders := [order_for(stored[6])])
        assert store.eraser.sweep(orders) == 2
        store.eraser.purge()
        costs.append(sorted(work))
    assert costs[0] == costs[1]


def test_a_put_makes_the_same_calls_beside_one_order_of_each_kind_and_100_000(
    open_store, message, now
):
    rng, calls = Random(2), []
    for count in (4, 100_000):
        store = open_store(f"{count}")
        scopes = islice(cycle(BY_HEADER), count)
        store.eraser.enforce([Order(x, rng.randbytes(20), now) for x in scopes])
        store.put_many([message(1)], now)
        batch, made = [message(2)], []
        sys.setprofile(lambda frame, *_, made=made: made.append(frame.f_code.co_filename))
        try:
            outcomes = store.put_many(batch, now)
        finally:
            sys.setprofile(None)
        assert outcomes == [PutOutcome.STORED]
        # The garbage collector and the store's background threads add calls of their own.
        calls.append([x for x in made if "luxrelay" in x and "durability" not in x])
    assert calls[0] == calls[1]
