"""Packs of format 2: what a `Packer` makes, and what proofs and erasures cost."""

import hashlib
import json
import random
from base64 import b64decode
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.header import MsgHeader, sha3_commitment
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.excerpt import SIGNATURE_ATTRIBUTE, Excerpt, sign_pack
from luxrelay.bus.records.fields import Fields, decode_fields, encode_fields
from luxrelay.bus.records.pack import (
    PACK_BYTES_MAX,
    RECORDS_MAX,
    delay_of,
    expanded_size,
    format_of,
    new_pack,
    record_count,
    rows_of,
)
from luxrelay.bus.records.packer import Packer
from luxrelay.bus.records.record import records_of
from luxrelay.client.core.message import MessageSource
from luxrelay.errors import BusArgumentError, ProofError

KEY = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
SEED = bytes(range(32))
LANE = bytes(range(20))


def signed(payloads, cells=None, *, claimed=None, **options):
    blob = new_pack((payloads, cells), **options)
    blob = sign_pack(blob, KEY, namespace=LANE, seq=3, timestamp=9, seed=SEED, columns=claimed)
    header = MsgHeader(
        namespace_id=LANE,
        seq=3,
        timestamp=9,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=bytes(32),
    )
    return KEY.sign_header(header), blob


def events(count):
    rng = random.Random(count)
    return [json.dumps({"n": n, "at": rng.randrange(10**6)}).encode() for n in range(count)]


def salt_of(index):
    seed = SEED
    for digit in f"{index:03x}":
        seed = hashlib.shake_128(seed).digest(256)[16 * int(digit, 16) :][:16]
    return seed


@pytest.mark.parametrize("count", [1, 4, 5, 17, 300])
def test_the_signature_is_that_of_the_documented_hash(count):
    payloads, cells = events(count), [b"R%d\0" % n for n in range(count)]
    header, blob = signed(payloads, cells, compress=True, delay_ms=7)
    nodes = [
        hashlib.sha256(salt_of(n) + len(cells[n]).to_bytes(4) + cells[n] + payloads[n]).digest()
        for n in range(count)
    ]
    while len(nodes) > 1:
        starts = range(0, len(nodes), 4)
        nodes = [hashlib.sha256(b"".join(nodes[at : at + 4])).digest() for at in starts]
    fields = LANE + (3).to_bytes(8) + (9).to_bytes(8) + header.blob_len.to_bytes(4)
    text = b"luxrelay/records/2" + fields + count.to_bytes(2) + (7).to_bytes(8) + nodes[0]
    value = b64decode(unwrap(blob)[0].attributes[SIGNATURE_ATTRIBUTE])
    assert value == SEED + KEY.sign(hashlib.sha3_256(text).digest())


@pytest.mark.parametrize("count", [2, 16, 17, 257, 1000, RECORDS_MAX])
def test_erasures_in_turn_leave_the_other_records_and_nothing_of_the_erased(count):
    payloads, rng = events(count), random.Random(count)
    header, blob = signed(payloads, delay_ms=7)
    held, left = Excerpt.of_pack(header, blob), dict(enumerate(payloads))
    for share in (0, 0.02, 0.5):
        erased = rng.sample(sorted(left), min(len(left), 1 + int(share * count)))
        data = held.without(erased).encode()
        held = Excerpt.decode(header, data)
        left = {index: payload for index, payload in left.items() if index not in erased}
        assert {index: row[0] for index, row in held.rows.items()} == left
        assert (held.delay_ms, delay_of(None, data)) == (7, 7)
        assert data == Excerpt.of_pack(header, blob).only(left).encode()
        for index in erased[:20]:
            assert payloads[index] not in data
            assert salt_of(index) not in data
        assert SEED not in data


def test_no_changed_byte_of_an_excerpt_passes():
    header, blob = signed(events(20), [b"R\0k"] * 20, delay_ms=1)
    data = Excerpt.of_pack(header, blob).only([0, 16, 17, 18, 19]).encode()
    for at in range(len(data)):
        with pytest.raises(ProofError):
            Excerpt.decode(header, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


def test_a_pack_whose_signed_root_is_of_other_records_has_no_excerpts():
    header, blob = signed([b"a", b"b"], claimed=([b"a", b"c"], None))
    assert rows_of(blob) == [(b"a", b""), (b"b", b"")]
    assert Excerpt.of_pack(header, blob) is None


def test_a_dead_letter_adds_under_1500_bytes_and_keeps_all_fields():
    cell = encode_fields({"a": "1"}, "order-17", "S17", deleted=True)
    header, blob = signed([b""] * RECORDS_MAX, [cell] * RECORDS_MAX, compress=True, delay_ms=2000)
    excerpt = Excerpt.of_pack(header, blob).only([1234]).encode()
    letter = DeadLetter(
        topic="/freight/1/shipments",
        group="workers",
        attempts=5,
        reason="nak",
        header=header,
        payload=None,
        index=1234,
        excerpt=excerpt,
    )
    assert len(letter.encode()) < 1500 + len(cell)
    (record,) = DeadLetter.decode(letter.encode()).records
    assert (record.attributes, record.id, record.key) == ({"a": "1"}, "order-17", "S17")
    assert (record.deleted, record.index) == (True, 1234)


@pytest.mark.parametrize("payloads", [events(RECORDS_MAX), [b"same"] * RECORDS_MAX])
def test_one_erasure_adds_under_a_kilobyte_to_a_compressed_pack(payloads):
    header, blob = signed(payloads, compress=True)
    assert len(Excerpt.of_pack(header, blob).without([1234]).encode()) < len(blob) + 1024


def test_the_size_of_a_compressed_pack_is_rounded_and_bounds_its_expansion():
    sizes = {len(new_pack((events(count), None), compress=True)) for count in range(100, 140)}
    assert len(sizes) <= 3
    blob = new_pack(([bytes(500_000)], None), compress=True)
    assert len(blob) < 500_000 / 15 < expanded_size(blob) <= 16 * len(blob)
    assert rows_of(blob) == [(bytes(500_000), b"")]


def test_a_pack_that_states_too_large_an_expansion_is_not_expanded():
    without_padding = new_pack(([bytes(500_000) + b"end"], None), compress=True)[:1000]
    assert (rows_of(without_padding), expanded_size(without_padding)) == (None, 1000)


def test_no_damaged_pack_stops_a_reader():
    rng = random.Random(1)
    for compress in (False, True):
        blob = new_pack((events(30), [b"Rid\0key\0a\0b"] * 30), compress=compress)
        for _ in range(500):
            damaged = bytearray(blob)
            damaged[rng.randrange(rng.choice((60, len(blob))))] = rng.randrange(256)
            assert 1 <= len(records_of(bytes(damaged))) <= record_count(bytes(damaged))


def test_a_frame_that_does_not_expand_is_one_plain_record():
    blob = new_pack((events(100), None), compress=True).replace(b"\x28\xb5\x2f\xfd", bytes(4))
    assert (record_count(blob), rows_of(blob), len(records_of(blob))) == (100, None, 1)


def mixed_records():
    rng = random.Random(1)
    payloads = [*events(9000), *(rng.randbytes(3000) for _ in range(200)), bytes(200_000), b""]
    payloads += [rng.randbytes(MAX_BLOB_BYTES - 40), *events(10)]
    ids = (f"id-{n}" if n // 1000 == 3 else None for n in range(len(payloads)))
    return payloads, [
        encode_fields(id=x, key=f"S{n}" * (n < 4000) or None) for n, x in enumerate(ids)
    ]


@pytest.mark.parametrize(
    ("version", "compress", "delay_ms", "blobs_max"),
    [
        (0, False, 0, 10_000),
        (1, False, 0, 1030),
        (1, False, 5, 10_000),
        (2, False, 5, 30),
        (2, True, 0, 24),
    ],
)
def test_a_packer_keeps_every_record_in_order_and_within_the_limit(
    version, compress, delay_ms, blobs_max
):
    payloads, cells = mixed_records()
    options = {"version": version, "compress": compress, "delay_ms": delay_ms}
    blobs = list(Packer().blobs(payloads, cells, bytes_max=PACK_BYTES_MAX - 200, **options))
    records = [record for blob, _ in blobs for record in records_of(blob)]
    assert [each.payload for each in records] == payloads
    assert [(x.id, x.key) for x in records] == [decode_fields(cell)[1:3] for cell in cells]
    assert len(blobs) <= blobs_max
    for blob, count in blobs:
        assert (len(records_of(blob)), delay_of(blob)) == (count, delay_ms)
        assert format_of(blob) <= version
        assert len(blob) <= (MAX_BLOB_BYTES if count == 1 else PACK_BYTES_MAX - 200)


TEXT = st.text("ab é\0\ud800=", max_size=4) | st.text("k", min_size=250, max_size=260)


@given(
    st.dictionaries(TEXT | st.just("luxrelay.key"), TEXT, max_size=2),
    st.none() | TEXT | st.just(17),
    st.none() | TEXT | st.just(b"k"),
    st.booleans(),
)
def test_a_cell_takes_just_what_an_envelope_takes(attributes, job_id, key, deleted):
    fields = Fields(attributes, job_id, key, deleted)
    try:
        head = fields.envelope().encode()
    except BusArgumentError:
        with pytest.raises(BusArgumentError):
            encode_fields(*fields)
    else:
        cell = encode_fields(*fields)
        assert decode_fields(cell) == fields
        (read,) = MessageSource(None, new_pack(([b""], [cell])), "", "").messages()
        assert (read.attributes, read.id, read.key, read.deleted) == fields
        assert unwrap(head)[0] == fields.envelope()


def test_names_that_were_valid_before_spare_no_other_check():
    names = [str(number) for number in range(64)]
    full = encode_fields(dict.fromkeys(names, ""))

    assert encode_fields(dict.fromkeys(names, "")) == full
    for fields in (
        (dict.fromkeys(names, ""), None, "k"),
        ({"0": "a\0"},),
        ({"0": 1},),
        ({"0": "v" * 16_384},),
        ({"0": ""}, "é" * 128),
        ({"0": ""}, None, "é" * 513),
    ):
        with pytest.raises(BusArgumentError):
            encode_fields(*fields)


def test_a_subclass_of_text_changes_no_field():
    from markupsafe import Markup

    for _ in range(2):  # the first call has to check the name
        cell = encode_fields({Markup("a"): Markup("<b>")}, "<i>", Markup("<k>"))
        assert decode_fields(cell) == Fields({"a": "<b>"}, "<i>", "<k>")


def test_a_retry_keeps_its_key_and_its_flags():
    envelope = MessageEnvelope(retry=True, groups=("workers",), key="S17", deleted=True)
    assert unwrap(envelope.encode())[0] == envelope
    assert envelope.encode()[:17] == replace(envelope, key=None, deleted=False).encode()[:17]
