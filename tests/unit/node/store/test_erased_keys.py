"""One order erases a record key wherever it turns up, and proves only what it lists."""

from dataclasses import replace
from random import Random

import pytest
from old_retries import originals_after

from luxrelay.bus import SigningKey, lane
from luxrelay.bus.erasure import listing
from luxrelay.bus.erasure.erase_keys import is_genuine, statement_of
from luxrelay.bus.erasure.listing import ListedMessage, encode_lists
from luxrelay.bus.erasure.orders import Erasures, Order
from luxrelay.bus.records.body import columns_of
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack
from luxrelay.bus.records.record import records_of
from luxrelay.node.store import PutOutcome

from .test_erased_records import SEED, store, stored
from .test_erasure import LETTERS, TOPIC, erase, files_with

__all__ = ["store"]
SECRET = Random(7).randbytes(32)


@pytest.fixture
def packed(forge, now):
    def make(seq, *keys):
        rows = [(SECRET if x == "ann" else b"other", encode_fields(key=x)) for x in keys]
        place = {"namespace": forge.lane(1), "seq": seq, "timestamp": now}
        blob = sign_pack(new_pack(columns_of(rows)), forge.key(1), seed=SEED, **place)
        return replace(forge.in_lane(seq, 1, blob=blob), replicated=True)

    return make


@pytest.fixture
def plain(forge):
    def make(seq, key, payload=SECRET, **more):
        return forge.in_lane(seq, 1, blob=wrap(payload, MessageEnvelope(key=key)), **more)

    return make


def order_of(topic, until_ms, *listed):
    (part,) = encode_lists(listed)
    return Order.of_record_key(topic, "ann", until_ms)._replace(listing=part)


def keys_left(message):
    content = Excerpt.decode(message.header, message.excerpt) if message.excerpt else message.blob
    return [each.key for each in records_of(content)]


def test_records_go_by_their_key_although_no_list_has_them(
    store, packed, plain, *, parent, now, tmp_path
):
    mixed, emptied = packed(1, "ann", "bob", "ann"), packed(2, "ann", "ann")
    alone, other = plain(3, "ann"), plain(4, "bob", b"other")
    later = plain(5, "ann", b"new", at=now + 1)
    store.put_many([mixed, emptied, alone, other, later], now)

    assert erase(store, order_of(parent, now)) == 3

    left = [stored(store, each, now) for each in (mixed, emptied, alone, other, later)]
    assert [each and keys_left(each) for each in left] == [["bob"], None, None, ["bob"], ["ann"]]
    assert not files_with(tmp_path, SECRET)


def test_a_peers_copy_is_cut_and_a_clients_write_is_refused(store, packed, plain, *, parent, now):
    erase(store, order_of(parent, now))
    sent = [replace(packed(1, "ann", "bob"), replicated=False), plain(1, "ann")]
    assert store.put_many(sent, now) == [PutOutcome.ERASED] * 2

    assert store.put_many([copy := packed(1, "ann", "bob")], now) == [PutOutcome.STORED]
    assert keys_left(stored(store, copy, now)) == ["bob"]


def test_dead_letters_and_retries_go_also_after_their_job_has_expired(
    store, packed, plain, forge, *, parent, now, tmp_path
):
    job, pack = plain(1, "ann"), packed(2, "bob", "ann")
    whole = Excerpt.of_pack(pack.header, pack.blob)
    about = {"topic": TOPIC, "group": "g", "attempts": 1, "reason": "reject"}
    letters = [
        DeadLetter(**about, header=job.header, payload=job.blob),
        *(
            DeadLetter(
                **about, header=pack.header, payload=None, index=x, excerpt=whole.only([x]).encode()
            )
            for x in (1, 0)
        ),
    ]
    own = lane(LETTERS, forge.key(9).public_field)
    later = {"at": now + 5}
    copies = [
        forge.message(seq, sender=9, blob=each.encode(), namespace=own, parent=LETTERS, **later)
        for seq, each in enumerate(letters, 1)
    ]
    named = originals_after(job.header, MessageEnvelope())
    retry = wrap(SECRET, MessageEnvelope(retry=True, key="ann", originals=named))
    copies.append(forge.in_lane(1, 3, blob=retry, **later))
    store.put_many(copies, now)

    erase(store, order_of(parent, now))

    assert [bool(stored(store, each, now)) for each in copies] == [False, False, True, False]
    assert not files_with(tmp_path, SECRET)


def test_a_peer_may_omit_only_what_the_list_has(packed, plain, parent, now):
    pack, alone, unlisted = packed(1, "ann", "bob", "ann"), plain(2, "ann"), plain(3, "ann")
    listed = ListedMessage.of(pack.header, 0b101), ListedMessage.of(alone.header)
    erasures = Erasures([order_of(parent, now, *listed)])
    whole = Excerpt.of_pack(pack.header, pack.blob)

    omissions = [0, 2], [1], [0, 1]
    accepted = [erasures.justifies(pack.header, whole.without(x).encode()) for x in omissions]
    assert accepted == [True, False, False]
    assert [erasures.names_slot(x.header.message_id) for x in (alone, unlisted)] == [True, False]


def test_the_signature_covers_the_list(plain, parent, now):
    one, other = (order_of(parent, now, ListedMessage.of(plain(x, "ann").header)) for x in (1, 2))
    signed = one.signed(SigningKey.generate())

    assert is_genuine(statement_of(signed.encode()))
    assert not is_genuine(signed._replace(listing=other.listing))
    assert not is_genuine(signed._replace(topic=LETTERS))
    assert statement_of(signed._replace(listing=one.listing[:-1]).encode()) is None


def test_a_long_list_is_divided_without_loss(monkeypatch):
    monkeypatch.setattr(listing, "LIST_BYTES_MAX", 400)
    rng = Random(1)
    messages = [
        ListedMessage(bytes([x % 3]) * 20, x + 1, x, rng.randbytes(32), rng.getrandbits(x))
        for x in range(50)
    ]
    parts = list(encode_lists(messages))

    assert max(map(len, parts)) <= 400
    assert [x for part in parts for x in listing.decode_list(part)] == sorted(messages)
