"""The identities of peers that use secp256k1, as Ethereum's and Waku's nodes do.

Source: libp2p's specification of peer ids: a compressed key, and ECDSA in DER over SHA-256.
"""

import hashlib
from typing import NoReturn, Self

from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from libp2p.crypto.keys import KeyType, PublicKey

from luxrelay.bus.crypto import secp256k1
from luxrelay.errors import KeyFormatError


class Secp256k1PublicKey(PublicKey):
    """A peer's secp256k1 public key, which verifies its signatures for libp2p.

    Bytes that are not a key raise `ValueError`, as with libp2p's other keys.
    """

    def __init__(self, data: bytes) -> None:
        try:
            self._verify = secp256k1.backend().verifier(data)
        except KeyFormatError as error:
            raise ValueError(error.what) from error
        self._data = data

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Return the key with these 33 bytes."""
        return cls(data)

    def to_bytes(self) -> bytes:
        """Return the compressed key."""
        return self._data

    def get_type(self) -> KeyType:
        """Return its number in libp2p's messages."""
        return KeyType.Secp256k1

    def verify(self, data: bytes, signature: bytes) -> bool:
        """Return whether this key has signed the data."""
        try:
            compact = b"".join(each.to_bytes(32) for each in decode_dss_signature(signature))
        except ValueError, OverflowError:
            return False
        return self._verify(hashlib.sha256(data).digest(), compact)


class Secp256k1PrivateKey:
    """libp2p has it in a table; a relay's own identity is always Ed25519."""

    @staticmethod
    def from_bytes(_data: bytes) -> NoReturn:
        """Raise `ValueError`."""
        raise ValueError("a relay's identity is an Ed25519 key")
