"""Keyrings and records, from the owner and the sender to the reader."""

import copy
from dataclasses import replace

import pytest

from luxrelay.bus import SignatureScheme, sender_address
from luxrelay.bus.encryption.error_text import decrypt_error, encrypt_error
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.records import (
    OVERHEAD_BYTES,
    RecordDecryptor,
    RecordEncryptor,
    disclosed,
    row_of,
)
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.errors import BusArgumentError, DecryptionError, PolicyError
from luxrelay.testing.messages import NAMESPACE, signing_key

OWNER, LATE, GONE = (signing_key(number=n) for n in (1, 2, 3))
SENDER = bytes(range(20))
SECRETS = [bytes([n]) * 32 for n in (1, 2, 3)]
RING = Keyring.make(
    NAMESPACE,
    SECRETS,
    {OWNER.public_field: 0, LATE.public_field: 2},
    [sender_address(GONE.public_field)],
)


def pair():
    encryptor = RecordEncryptor(RING.public_key, NAMESPACE, SENDER)
    return encryptor, RecordDecryptor(RING.unlock(NAMESPACE, LATE))


def test_a_reader_has_the_keys_from_its_first_on():
    found = [list(RING.unlock(NAMESPACE, x).by_id.values()) for x in (OWNER, LATE, GONE)]
    assert found == [SECRETS, SECRETS[2:], []]
    assert repr(SECRETS[0]) not in repr(RING.unlock(NAMESPACE, OWNER))


def test_the_link_of_a_former_keyring_opens_nothing_of_the_next():
    later = Keyring.make(NAMESPACE, [*SECRETS, bytes([4]) * 32], {OWNER.public_field: 0})
    with pytest.raises(PolicyError, match="do not open"):
        replace(later, readers=RING.readers).unlock(NAMESPACE, LATE)


def test_a_policy_has_room_for_hundreds_of_readers_and_keeps_them():
    readers = {signing_key(number=n).public_field: 0 for n in range(1, 201)}
    ring = Keyring.make(NAMESPACE, SECRETS, readers)
    policy = ring.put_into(NamespacePolicy(owner=Identity(IdentityType.WALLET, SENDER)))
    assert Keyring.of(NamespacePolicy.decode(policy.encode())).readers == ring.readers
    with pytest.raises(BusArgumentError, match="49152"):
        replace(ring, readers=ring.readers * 3).put_into(policy)


def test_a_reader_needs_an_ed25519_key():
    with pytest.raises(BusArgumentError, match="Ed25519"):
        Keyring.make(NAMESPACE, SECRETS, {signing_key(SignatureScheme.SECP256K1).public_field: 0})


def test_records_keep_their_ids_and_keys_outside_and_all_else_inside():
    encryptor, decryptor = pair()
    cells = [b"", encode_fields({"who": "Alice"}, "7", "o-7"), encode_fields({"who": "Bob"})] * 100
    payloads = [b"order %d" % n for n in range(300)]
    encrypted, visible = encryptor.encrypt((payloads, cells))
    assert visible == [b"", encode_fields(None, "7", "o-7"), b""] * 100
    assert not any(word in b"".join(encrypted) for word in (b"order", b"Alice", b"who"))
    assert len(encrypted[0]) == len(payloads[0]) + OVERHEAD_BYTES
    assert decryptor.decrypt(SENDER, (encrypted, visible)) == (payloads, cells, {})


def test_no_data_key_is_used_twice_even_after_a_secret_has_run_out():
    encryptor, decryptor = pair()
    first, _ = encryptor.encrypt(([b""] * 65_535, None))
    rest = [encryptor.encrypt(([b""], None))[0][0] for _ in range(3)]
    assert len({each[98:] for each in (*first, *rest)}) == 65_538
    assert decryptor.decrypt(SENDER, (rest, None)) == ([b""] * 3, None, {})


def test_a_damaged_record_leaves_its_neighbours_readable():
    encryptor, decryptor = pair()
    payloads, _ = encryptor.encrypt(([b"a", b"b", b"c", b"d"], None))
    payloads[1], payloads[2] = payloads[1][:-1], b"clear"
    found = decryptor.decrypt(SENDER, (payloads, None))
    assert found.payloads == [b"a", b"", b"", b"d"]
    copied = copy.deepcopy(found.failures)
    assert {index: error.reason for index, error in copied.items()} == {1: "damaged", 2: "damaged"}


def test_a_data_key_discloses_one_record():
    encryptor, decryptor = pair()
    blob = wrap(b"first", MessageEnvelope({"a": "b"}, "7", 500, key="k"))
    (row, delay_ms), (other, _) = (row_of(encryptor.encrypt_blob(blob)) for _ in range(2))
    key = decryptor.data_key(SENDER, row[0])
    assert (disclosed(key, NAMESPACE, SENDER, row), delay_ms) == row_of(blob)
    with pytest.raises(DecryptionError):
        disclosed(key, NAMESPACE, SENDER, other)


def test_only_readers_get_the_text_of_an_error():
    reported = encrypt_error(RING.public_key, NAMESPACE, b"job", "no account: " + "ë" * 99)
    assert len(reported) <= 200
    assert (
        decrypt_error(RING.unlock(NAMESPACE, LATE), b"job", reported) == "no account: " + "ë" * 36
    )
    assert decrypt_error(RING.unlock(NAMESPACE, LATE), b"another job", reported) is None
    assert decrypt_error(RING.unlock(NAMESPACE, GONE), b"job", reported) is None
