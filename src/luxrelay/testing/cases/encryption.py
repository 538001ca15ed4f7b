"""Vectors of encrypted topics: keyrings, records, their disclosure, and workers' errors.

The cases are built from the reference page and not by the encryptor, whose HPKE is random.
"""

import hmac
from base64 import b64encode
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.encryption.error_text import decrypt_error
from luxrelay.bus.encryption.keyring import Keyring, Reader, TopicSecrets
from luxrelay.bus.encryption.keys import NONCE, key_id, public_key_of, reader_public_key
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER, RecordDecryptor, disclosed
from luxrelay.bus.records.fields import Row, decode_fields
from luxrelay.errors import DecryptionError, PolicyError
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.cases.owners import address
from luxrelay.testing.messages import NAMESPACE, signing_key

_OWNER, _LATE, _REMOVED, _STRANGER, _SENDER = 1, 2, 3, 4, 5
"""Numbers of test keys."""
_SECRETS: Final = [bytes([number]) * 32 for number in (0x11, 0x22, 0x33)]
_SENDERS_SECRET: Final = bytes(range(32))
_TEXT: Final = b"order 7"
_LINE: Final = b"REQ1 " + b"0123456789abcdef" * 2 + b" 1704067200000\n"


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    good = _payload()
    opening: dict[str, tuple[bytes, bytes]] = {
        "a payload alone": (good, b""),
        "an id, a record key and attributes": _row(b"R17\0o-7", b"\0a\0\xc3\xa9\0b\0"),
        "attributes without a cell": (_payload(b"\0a\x001"), b""),
        "a deletion": (_payload(text=b"", cell=b"D\0o-7"), b"D\0o-7"),
        "the 258th record of a secret": (_payload(number=257), b""),
        "the last record of a secret": (_payload(number=0xFFFF), b""),
        "a request": (_payload(line=_LINE), b""),
    }
    cases = [Case(name, _given(row), {"opens": True}) for name, row in opening.items()]
    old = _payload(key=0), b""
    cases.append(Case("the oldest key, for the owner", _given(old, _OWNER), {"opens": True}))
    cases.append(
        Case("a later reader's first key", _given((_payload(key=1), b"")), {"opens": True})
    )
    yield "valid-records", cases

    damaged: dict[str, tuple[bytes, bytes]] = {
        "clear text": (_TEXT, b""),
        "no payload": (b"", b"D\0o-7"),
        "the marker alone": (ENCRYPTED_MARKER, b""),
        "a record that is cut": (good[:97], b""),
        "an unknown key id": (_flipped(good, 8), b""),
        "a changed secret": (_flipped(good, 60), b""),
        "an ephemeral key of small order": (good[:16] + bytes(32) + good[48:], b""),
        "a changed number": (_flipped(good, 97), b""),
        "a changed body": (_flipped(good, 135), b""),
        "another sender's record": (_payload(sender=_STRANGER), b""),
        "another topic's record": (_payload(topic=bytes(20)), b""),
        "no commitment": (_payload(zeros=bytes(31) + b"\1"), b""),
        "attributes beyond the body": (_payload(length=99), b""),
        "attributes that lengthen the record key": _row(b"R\0o-7", b"x\0a\0b"),
        "another record key": (_payload(cell=b"R\0o-7"), b"R\0o-8"),
        "a request line that was added": (_LINE + good, b""),
        "a name without a value": (_payload(b"\0a"), b""),
        "a repeated name": (_payload(b"\0a\0x\0a\0y"), b""),
        "a reserved name": (_payload(b"\0luxrelay.key\0x"), b""),
        "a value that is not UTF-8": (_payload(b"\0a\0\xff"), b""),
        "attributes outside": (good, b"R\0\0a\0b"),
    }
    cases = [Case(name, _given(row), {"reason": "damaged"}) for name, row in damaged.items()]
    cases += [
        Case("a key from before the reader", _given(old), {"reason": "earlier"}),
        Case("a removed reader", _given((good, b""), _REMOVED), {"reason": "removed"}),
        Case("no reader", _given((good, b""), _STRANGER), {"reason": "not_listed"}),
    ]
    ring = _keyring()
    unusable = {
        "a keyring of a later format": b"\2" + ring[1:],
        "a keyring that is cut": ring[:-1],
        "a keyring with a byte too many": ring + b"\0",
        "a public key that is not the last key": _flipped(ring, 1),
        "a changed secret in the keyring": _flipped(ring, 35 + 56 + 8),
        "another topic's keyring": _keyring(bytes(20)),
    }
    for name, data in unusable.items():
        given = _given((good, b"")) | {"keyring": to_hex(data)}
        cases.append(Case(name, given, {"reason": "keyring"}))
    yield "reject-records", cases

    yield "disclosures", list(_disclosures())
    yield "errors", list(_errors())


def _disclosures() -> Iterator[Case]:
    def given(payload: bytes, number: int) -> Json:
        return _record((payload, b"")) | {"dataKey": to_hex(_data_key(number))}

    yield Case("its data key", given(_payload(b"\0a\0b", number=3), 3), {"opens": True})
    yield Case("the next record's data key", given(_payload(number=3), 4), {"opens": False})
    yield Case("no commitment", given(_payload(zeros=b"\1" * 32), 0), {"opens": False})


def _errors() -> Iterator[Case]:
    text, job_id = "no such customer: Zoë", bytes(range(32))
    for name, key, expected in (("a worker's error", 2, text), ("of an earlier key", 0, None)):
        public_key = public_key_of(_SECRETS[key])
        info = b"lux.error.v1" + NAMESPACE + job_id
        data = key_id(public_key) + _hpke(public_key, info, text.encode())
        given = _reader(_LATE) | {"error": "encrypted:" + b64encode(data).decode()}
        given["jobId"] = to_hex(job_id)
        yield Case(name, given, {"text": expected})


def _reader(number: int) -> Json:
    seed = signing_key(number=number).seed
    return {"topic": to_hex(NAMESPACE), "keyring": to_hex(_keyring()), "readerSeed": to_hex(seed)}


def _record(row: Row) -> Json:
    named = {"topic": NAMESPACE, "sender": address(_SENDER), "payload": row[0], "cell": row[1]}
    return {name: to_hex(value) for name, value in named.items()}


def _row(cell: bytes, attributes: bytes) -> Row:
    return _payload(attributes, cell=cell), cell


def _given(row: Row, reader: int = _LATE) -> Json:
    return _reader(reader) | _record(row)


def _flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def _expand(key: bytes, info: bytes, size: int = 32) -> bytes:
    return hmac.digest(key, info + b"\1", sha256)[:size]


def _hpke(public_key: bytes, info: bytes, text: bytes) -> bytes:
    """Encrypt as RFC 9180 does in its base mode, with an ephemeral key made from the arguments."""

    def extract(suite: bytes, salt: bytes, label: bytes, material: bytes) -> bytes:
        return hmac.digest(salt, b"HPKE-v1" + suite + label + material, sha256)

    def expand(suite: bytes, key: bytes, label: bytes, context: bytes, size: int) -> bytes:
        return _expand(key, size.to_bytes(2) + b"HPKE-v1" + suite + label + context, size)

    kem, suite = b"KEM\0\x20", b"HPKE\0\x20\0\1\0\2"
    ephemeral = X25519PrivateKey.from_private_bytes(sha256(public_key + info + text).digest())
    encapsulated = ephemeral.public_key().public_bytes_raw()
    agreed = ephemeral.exchange(X25519PublicKey.from_public_bytes(public_key))
    extracted = extract(kem, b"", b"eae_prk", agreed)
    shared = expand(kem, extracted, b"shared_secret", encapsulated + public_key, 32)
    context = b"\0" + extract(suite, b"", b"psk_id_hash", b"")
    context += extract(suite, b"", b"info_hash", info)
    secret = extract(suite, shared, b"secret", b"")
    cipher = AESGCM(expand(suite, secret, b"key", context, 32))
    nonce = expand(suite, secret, b"base_nonce", context, 12)
    return encapsulated + cipher.encrypt(nonce, text, None)


def _keyring(topic: bytes = NAMESPACE) -> bytes:
    links, keys = [b"\x77" * 32], {}
    for secret in _SECRETS:
        wrapper = AESGCM(_expand(links[-1], b"lux.keyring.v1 wrap"))
        keys[key_id(public_key_of(secret))] = wrapper.encrypt(NONCE, secret, topic)
        links.append(_expand(links[-1], b"lux.keyring.v1 next"))
    readers = []
    for number, first in ((_OWNER, 0), (_LATE, 1)):
        field = signing_key(number=number).public_field
        link = _hpke(reader_public_key(field), b"lux.keyring.v1" + topic, links[first])
        readers.append(Reader(field, first, link))
    return Keyring(public_key_of(_SECRETS[-1]), keys, readers, [address(_REMOVED)]).encode()


def _data_key(number: int) -> bytes:
    cipher = Cipher(algorithms.AES256(_SENDERS_SECRET), modes.CTR(bytes(16))).encryptor()
    return cipher.update(bytes(32 * (number + 1)))[-32:]


def _payload(
    attributes: bytes = b"",
    *,
    text: bytes = _TEXT,
    key: int = 2,
    number: int = 0,
    sender: int = _SENDER,
    topic: bytes = NAMESPACE,
    zeros: bytes = bytes(32),
    length: int = 0,
    line: bytes = b"",
    cell: bytes = b"",
) -> bytes:
    public_key, context = public_key_of(_SECRETS[key]), topic + address(sender)
    wrapped = _hpke(public_key, b"lux.record.v1" + context, _SENDERS_SECRET)
    clear = zeros + (length or len(attributes)).to_bytes(2) + attributes + text
    body = AESGCM(_data_key(number)).encrypt(
        NONCE, clear, context + bytes([len(line)]) + line + cell
    )
    return line + ENCRYPTED_MARKER + key_id(public_key) + wrapped + number.to_bytes(2) + body


def answer(given: Json) -> Json:
    """Return what a reader, or the holder of a data key, makes of a record or an error."""
    if "error" in given:
        return {"text": decrypt_error(_secrets(given), from_hex(given["jobId"]), given["error"])}
    sender, row = from_hex(given["sender"]), (from_hex(given["payload"]), from_hex(given["cell"]))
    try:
        if "dataKey" in given:
            key = from_hex(given["dataKey"])
            return _opened(disclosed(key, from_hex(given["topic"]), sender, row))
        decryptor = RecordDecryptor(_secrets(given))
    except DecryptionError as error:
        return {"opens": False, "reason": error.reason}
    except PolicyError:
        return {"opens": False, "reason": "keyring"}
    payloads, cells, failures = decryptor.decrypt(sender, ([row[0]], [row[1]]))
    if failures:
        return {"opens": False, "reason": failures[0].reason}
    opened = _opened((payloads[0], cells[0] if cells else b""))
    return opened | {"dataKey": to_hex(decryptor.data_key(sender, row[0]))}


def _secrets(given: Mapping[str, str]) -> TopicSecrets:
    key = SigningKey.from_seed(SignatureScheme.ED25519, from_hex(given["readerSeed"]))
    return Keyring.decode(from_hex(given["keyring"])).unlock(from_hex(given["topic"]), key)


def _opened(row: Row) -> Json:
    attributes = [list(each) for each in decode_fields(row[1]).attributes.items()]
    return {"opens": True, "payload": to_hex(row[0]), "attributes": attributes}
