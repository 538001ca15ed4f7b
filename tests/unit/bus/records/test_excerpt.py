"""A pack's second signature, and excerpts."""

import hashlib
import random
from base64 import b64decode
from dataclasses import replace

import pytest

from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.header import MsgHeader, sha3_commitment
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.records.envelope import unwrap
from luxrelay.bus.records.excerpt import (
    SIGNATURE_ATTRIBUTE,
    Excerpt,
    sign_pack,
    signature_overhead,
)
from luxrelay.bus.records.pack import (
    RECORDS_MAX,
    encode_attributes,
    pack,
    record_id,
    record_index,
    rows_of,
)
from luxrelay.errors import ProofError

KEY = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
SEED = bytes(range(32))
PLACE = {"namespace": bytes(20), "seq": 3, "timestamp": 1000}


def header_of(blob, key=KEY):
    return key.sign_header(
        MsgHeader(
            namespace_id=bytes(20),
            seq=3,
            timestamp=1000,
            blob_commitment=sha3_commitment(blob),
            blob_len=len(blob),
            policy_hash=bytes(32),
        )
    )


def signed(rows, key=KEY):
    blob = sign_pack(pack(rows), key, **PLACE, seed=SEED)
    return header_of(blob, key), blob


def rows_for(count):
    return [
        (b"record %05d;" % n, encode_attributes({"n": f"value {n:05}"} if n % 3 else {}))
        for n in range(count)
    ]


@pytest.mark.parametrize("count", [1, 63, 64, 65, 472, RECORDS_MAX])
def test_an_excerpt_has_the_chosen_records_and_nothing_of_the_others(count):
    rows = rows_for(count)
    header, blob = signed(rows)
    assert rows_of(blob) == rows
    whole = Excerpt.of_pack(header, blob)
    kept = sorted(random.Random(count).sample(range(count), min(count, 40) // 2))
    data = whole.only(kept).encode()
    again = Excerpt.decode(header, data)
    assert again.rows == {index: rows[index] for index in kept}
    assert again.without(kept[:1]).encode() == whole.only(kept[1:]).encode()
    assert SEED not in data
    salts = hashlib.shake_128(SEED).digest(16 * count)
    assert len(again.omitted) == count - len(kept)
    for index in again.omitted:
        assert rows[index][0] not in data
        assert b"value %05d" % index not in data
        assert salts[16 * index : 16 * index + 16] not in data


def test_the_signature_is_that_of_the_documented_hash():
    header, blob = signed([(b"a", b""), (b"bc", b"\0")])
    salts = hashlib.shake_128(SEED).digest(32)
    leaves = (salts[:16] + b"\0\0\0\0a", salts[16:] + b"\0\0\0\1\0bc")
    branch = hashlib.sha256(b"".join(hashlib.sha256(each).digest() for each in leaves)).digest()
    fields = bytes(20) + (3).to_bytes(8) + (1000).to_bytes(8) + header.blob_len.to_bytes(4)
    text = b"luxrelay/records/1" + fields + b"\0\2" + hashlib.sha256(branch).digest()
    value = b64decode(unwrap(blob)[0].attributes[SIGNATURE_ATTRIBUTE])
    assert value == SEED + KEY.sign(hashlib.sha3_256(text).digest())


def test_no_changed_byte_of_an_excerpt_passes():
    header, blob = signed(rows_for(3))
    data = Excerpt.of_pack(header, blob).without([1]).encode()
    for at in range(len(data)):
        with pytest.raises(ProofError):
            Excerpt.decode(header, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


@pytest.mark.parametrize("scheme", list(SignatureScheme))
def test_every_scheme_signs_a_pack_again_at_the_stated_size(scheme):
    key, rows = SigningKey.generate(scheme), rows_for(5)
    first = sign_pack(pack(rows), key, **PLACE | {"seq": 2}, seed=SEED)
    assert Excerpt.of_pack(header_of(first, key), first) is None
    blob = sign_pack(first, key, **PLACE, seed=SEED)
    assert len(blob) == len(pack(rows)) + signature_overhead(scheme)
    header = header_of(blob, key)
    assert Excerpt.decode(header, Excerpt.of_pack(header, blob).only([4]).encode()).count == 5


def test_a_pack_without_a_valid_second_signature_has_no_excerpts():
    _, blob = signed(rows_for(3))
    envelope, payload = unwrap(blob)
    others = (
        b"plain",
        pack(rows_for(3)),
        blob.replace(b"record 00001", b"record 00009"),
        replace(envelope, attributes={SIGNATURE_ATTRIBUTE: "é"}).encode() + payload,
        replace(envelope, delay_ms=5).encode() + payload,
    )
    assert [Excerpt.of_pack(header_of(each), each) for each in others] == [None] * 5


def test_ids_of_records_are_distinct_and_lead_back():
    pack_id = hashlib.sha3_256(b"pack").digest()
    ids = [record_id(pack_id, index) for index in range(RECORDS_MAX)]
    assert [record_index(pack_id, each) for each in ids] == list(range(RECORDS_MAX))
    assert record_index(pack_id, pack_id) is None
    assert record_index(pack_id, ids[0][:-1] + b"?") is None
