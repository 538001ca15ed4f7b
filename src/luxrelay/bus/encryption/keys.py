"""The X25519 keys of encrypted topics, and the two ciphers that use them. No I/O.

A reader's Ed25519 signing key serves as its X25519 key too, so a reader keeps one file. The two
uses are jointly secure (Thormarker, 2021), and libsodium has the map.

Source: RFC 9180; vectors/encryption/FORMAT.md.
"""

from hashlib import sha256
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from nacl import bindings
from nacl.exceptions import CryptoError

from luxrelay.bus.crypto.schemes import SCHEMES, SignatureScheme
from luxrelay.bus.keys import SigningKey
from luxrelay.errors import BusArgumentError

KEY_BYTES: Final = 32
KEY_ID_BYTES: Final = 8
TAG_BYTES: Final = 16
HPKE_BYTES: Final = KEY_BYTES + TAG_BYTES
"""What HPKE adds to a text."""
NONCE: Final = bytes(12)
"""Each AES-GCM key encrypts one text, so all can use the same nonce."""
READER_FIELD_BYTES: Final = SCHEMES[SignatureScheme.ED25519].key_field_bytes

_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def key_id(public_key: bytes) -> bytes:
    """Return the short name by which a record refers to a public key."""
    return sha256(b"lux.topickey.v1" + public_key).digest()[:KEY_ID_BYTES]


def public_key_of(secret: bytes) -> bytes:
    """Return the X25519 public key of a secret."""
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


def reader_public_key(key_field: bytes) -> bytes:
    """Return the X25519 form of a senderPubKey; raises `BusArgumentError` unless it is Ed25519."""
    if len(key_field) == READER_FIELD_BYTES and key_field[0] == SignatureScheme.ED25519:
        try:
            return bindings.crypto_sign_ed25519_pk_to_curve25519(key_field[1:])
        except CryptoError:
            pass
    raise BusArgumentError(
        "the owner and the readers of an encrypted topic need valid Ed25519 signing keys",
        where=f"0x{key_field.hex():.66}",
        hint="`luxrelay keys new FILE` makes one",
    )


def reader_secret(key: SigningKey) -> bytes:
    """Return the X25519 secret of an Ed25519 signing key."""
    return bindings.crypto_sign_ed25519_sk_to_curve25519(key.seed + key.public_field[1:])


def new_secret() -> bytes:
    """Return a random X25519 secret."""
    return X25519PrivateKey.generate().private_bytes_raw()


def is_usable(public_key: bytes) -> bool:
    """Return whether texts can be encrypted for what is said to be a public key."""
    try:
        hpke_encrypt(public_key, b"", b"")
    except BusArgumentError:
        return False
    return True


def hpke_encrypt(public_key: bytes, info: bytes, text: bytes) -> bytes:
    """Encrypt a text for a public key; raises `BusArgumentError` for a key of small order."""
    try:
        return _SUITE.encrypt(text, X25519PublicKey.from_public_bytes(public_key), info)
    except ValueError as error:
        raise BusArgumentError("it is no usable X25519 key", where=public_key.hex()) from error


def hpke_decrypt(secret: bytes, info: bytes, data: bytes) -> bytes | None:
    """Return the text; None unless it was encrypted for this secret's key with this ``info``."""
    try:
        return _SUITE.decrypt(data, X25519PrivateKey.from_private_bytes(secret), info)
    except InvalidTag, ValueError:
        return None
