"""Keys that sign and verify headers.

A key knows its scheme and the senderPubKey field; what its scheme does stands in one table, with a
row for each library. The exact lengths of key and signature are checked here, before any library
sees the bytes.

A row turns a seed into a public key and a function that signs, and a public key into a function
that verifies. A verifying function answers True or False and never raises; a public key that its
library cannot parse is a KeyFormatError, and a seed that gives no key a BusArgumentError.

What each scheme signs is the 32-byte header hash: Ed25519 and ML-DSA take it as their message
(pure mode, ML-DSA with the empty context), ECDSA takes it as the digest, without a further hash.

Parsed keys of secp256k1 and ML-DSA are kept in bounded caches, because parsing costs a sixth of
a secp256k1 verification and a twentieth of an ML-DSA-65 one. Ed25519 is verified by `ed25519`. The
libraries only read a parsed key, so threads share it; they release the interpreter lock while they
verify.

Source: LP-6411 §2.7, §2.8; decisions H5, H6, H7, H25, H26.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import mldsa
from nacl import bindings

from luxrelay.bus.crypto import ed25519, secp256k1
from luxrelay.bus.crypto.schemes import SCHEMES, SIGNATURE_FLAGS, SignatureScheme
from luxrelay.errors import BusArgumentError, KeyFormatError

if TYPE_CHECKING:
    from luxrelay.bus.header import MsgHeader

type Sign = Callable[[bytes], bytes]
"""Message to detached signature."""
type Verify = Callable[[bytes, bytes], bool]
"""Message and signature of the exact length to True or False."""

SECP256K1_KEYS_MAX: Final = 4096
"""Parsed secp256k1 keys kept, about 0.7 KiB each."""
ML_DSA_KEYS_MAX: Final = 1024
"""Parsed keys kept of each ML-DSA size, about 13 KiB each."""

SECP256K1_ORDER: Final = secp256k1.ORDER
"""n, the order of the group of secp256k1."""
_ED25519_SEED: Final = 32
_ED25519_KEY: Final = 32
_ED25519_SIGNATURE: Final = 64


class KeyPair(NamedTuple):
    """The public key and the signing function that a seed yields."""

    public: bytes
    """The public key without its scheme byte."""
    sign: Sign
    """Signs with the secret half, which it alone holds."""


class Algorithm(NamedTuple):
    """The implementation of one signature scheme."""

    seed_bytes: int
    """Length of a seed."""
    key_pair: Callable[[bytes], KeyPair]
    """Seed to key pair; BusArgumentError when the seed gives none."""
    verifier: Callable[[bytes], Verify]
    """Makes the verifier of a public key without its scheme byte; may raise `KeyFormatError`."""


def _ed25519_pair(seed: bytes) -> KeyPair:
    public, secret = bindings.crypto_sign_seed_keypair(seed)

    def sign(message: bytes) -> bytes:
        signed: bytes = bindings.crypto_sign(message, secret)
        return signed[:_ED25519_SIGNATURE]

    return KeyPair(public, sign)


def _ed25519_verifier(public: bytes) -> Verify:
    def verify(message: bytes, signature: bytes) -> bool:
        return ed25519.verify_batch([(public, message, signature)])[0]

    return verify


def _secp256k1_pair(seed: bytes) -> KeyPair:
    if not 0 < int.from_bytes(seed) < SECP256K1_ORDER:  # a chance of 2^-127 for a random seed
        raise BusArgumentError(
            "the seed is not a scalar from 1 to n - 1", where="SigningKey", hint="draw another"
        )
    public, sign_digest = secp256k1.backend().key_pair(seed)

    def sign(digest: bytes) -> bytes:
        if len(digest) != 32:
            raise BusArgumentError("secp256k1 signs a digest of 32 bytes", where="SigningKey.sign")
        return sign_digest(digest)

    return KeyPair(public, sign)


@lru_cache(maxsize=SECP256K1_KEYS_MAX)
def _secp256k1_verifier(public: bytes) -> Verify:
    """Return ECDSA over the digest, with 1 <= r < n and low s, so that it is not malleable."""
    return secp256k1.backend().verifier(public)


type _MlDsaPrivate = type[mldsa.MLDSA65PrivateKey | mldsa.MLDSA87PrivateKey]
type _MlDsaPublic = type[mldsa.MLDSA65PublicKey | mldsa.MLDSA87PublicKey]


def _ml_dsa(private_type: _MlDsaPrivate, public_type: _MlDsaPublic) -> Algorithm:
    """Return the row of one ML-DSA size: FIPS 204 pure mode with the empty context."""

    def key_pair(seed: bytes) -> KeyPair:
        try:
            secret = private_type.from_seed_bytes(seed)
        except (ValueError, UnsupportedAlgorithm) as error:
            raise BusArgumentError(
                "the seed gives no ML-DSA key here", where="SigningKey"
            ) from error
        return KeyPair(secret.public_key().public_bytes_raw(), secret.sign)

    @lru_cache(maxsize=ML_DSA_KEYS_MAX)
    def verifier(public: bytes) -> Verify:
        try:
            check = public_type.from_public_bytes(public).verify
        except (ValueError, UnsupportedAlgorithm) as error:
            raise KeyFormatError("not an ML-DSA key", where="senderPubKey") from error

        def verify(message: bytes, signature: bytes) -> bool:
            try:
                check(signature, message)
            except InvalidSignature, ValueError, TypeError, RuntimeError:
                return False
            return True

        return verify

    return Algorithm(32, key_pair, verifier)


_ML_DSA_65: Final = _ml_dsa(mldsa.MLDSA65PrivateKey, mldsa.MLDSA65PublicKey)
_ML_DSA_87: Final = _ml_dsa(mldsa.MLDSA87PrivateKey, mldsa.MLDSA87PublicKey)


def _hybrid_pair(seed: bytes) -> KeyPair:
    """Return both pairs as one; the halves of the seed are independent secrets."""
    classical = _ed25519_pair(seed[:_ED25519_SEED])
    quantum = _ML_DSA_65.key_pair(seed[_ED25519_SEED:])

    def sign(message: bytes) -> bytes:
        return classical.sign(message) + quantum.sign(message)

    return KeyPair(classical.public + quantum.public, sign)


def _hybrid_verifier(public: bytes) -> Verify:
    """Return a verifier of both halves; Ed25519 first, because it costs a third as much."""
    classical = _ed25519_verifier(public[:_ED25519_KEY])
    quantum = _ML_DSA_65.verifier(public[_ED25519_KEY:])

    def verify(message: bytes, signature: bytes) -> bool:
        return classical(message, signature[:_ED25519_SIGNATURE]) and quantum(
            message, signature[_ED25519_SIGNATURE:]
        )

    return verify


ALGORITHMS: Final[dict[SignatureScheme, Algorithm]] = {
    SignatureScheme.ED25519: Algorithm(_ED25519_SEED, _ed25519_pair, _ed25519_verifier),
    SignatureScheme.SECP256K1: Algorithm(32, _secp256k1_pair, _secp256k1_verifier),
    SignatureScheme.ML_DSA_65: _ML_DSA_65,
    SignatureScheme.ML_DSA_87: _ML_DSA_87,
    SignatureScheme.HYBRID_ED25519_ML_DSA_65: Algorithm(64, _hybrid_pair, _hybrid_verifier),
}
"""The implementation of each signature scheme."""


SIGNING_SCHEMES: Final = frozenset(ALGORITHMS)
"""Schemes this build signs with and verifies: all of them."""


class SigningKey:
    """A secret key; never shown by ``repr`` and never logged."""

    __slots__ = ("_seed", "_sign", "public_field", "scheme")

    def __init__(self, scheme: SignatureScheme, seed: bytes) -> None:
        """Derive the pair of ``seed``; use `generate` or `from_seed`."""
        algorithm = ALGORITHMS.get(scheme)
        if algorithm is None:
            raise BusArgumentError(
                f"scheme {scheme!r} is not one of 1 to 5", where="SigningKey", hint="use ED25519"
            )
        if len(seed) != algorithm.seed_bytes:
            raise BusArgumentError(
                f"a seed of {SignatureScheme(scheme).name} has {algorithm.seed_bytes} bytes",
                where="SigningKey",
            )
        self._seed = bytes(seed)
        pair = algorithm.key_pair(self._seed)
        self._sign = pair.sign
        self.scheme = SignatureScheme(scheme)
        self.public_field: bytes = bytes([scheme]) + pair.public
        """The senderPubKey field: scheme byte and public key."""

    @classmethod
    def generate(cls, scheme: SignatureScheme = SignatureScheme.ED25519) -> SigningKey:
        """Return a new key from libsodium's random generator.

        The two halves of a hybrid key are generated independently.
        """
        return cls(scheme, bindings.randombytes(ALGORITHMS[scheme].seed_bytes))

    @classmethod
    def from_seed(cls, scheme: SignatureScheme, seed: bytes) -> SigningKey:
        """Return the key of a seed.

        Args:
            scheme: Which scheme.
            seed: 32 bytes: the seed of Ed25519 and ML-DSA, the secret scalar of secp256k1; 64
                bytes for the hybrid: the Ed25519 seed, then the one of ML-DSA-65.

        Raises:
            BusArgumentError: the seed has another length, or is not a scalar from 1 to n - 1.
        """
        return cls(scheme, seed)

    @property
    def seed(self) -> bytes:
        """The secret bytes that `from_seed` takes, for key files."""
        return self._seed

    def sign(self, message: bytes) -> bytes:
        """Return the detached signature over ``message``.

        ML-DSA signatures are hedged: two over one message differ and both verify.

        Raises:
            BusArgumentError: secp256k1 and ``message`` is not 32 bytes long: it signs a digest.

        """
        return self._sign(message)

    def sign_header(self, header: MsgHeader) -> MsgHeader:
        """Return ``header`` with this key, its signature flags and its signature.

        Source: LP-6411 §2.8, H7.
        """
        flags = (header.flags & ~SIGNATURE_FLAGS) | SCHEMES[self.scheme].flags
        return header.signed(flags, self.public_field, self.sign)

    def __repr__(self) -> str:
        return f"SigningKey({self.scheme.name}, {_short(self.public_field)})"


class VerifyKey:
    """A public key as a header carries it."""

    __slots__ = ("_signature_bytes", "_verify", "field", "scheme")

    def __init__(self, field: bytes) -> None:
        """Parse a senderPubKey field; see `from_field`."""
        spec = SCHEMES.get(field[0]) if field else None
        if spec is None:
            raise KeyFormatError("sigType is not one of 1 to 5", where="senderPubKey")
        if len(field) != spec.key_field_bytes:
            raise KeyFormatError(
                f"{spec.scheme.name} takes {spec.key_field_bytes} bytes, found {len(field)}",
                where="senderPubKey",
            )
        self.field = bytes(field)
        self.scheme = spec.scheme
        self._signature_bytes = spec.signature_bytes
        self._verify = ALGORITHMS[spec.scheme].verifier(self.field[1:])

    @classmethod
    def from_field(cls, field: bytes) -> VerifyKey:
        """Return the key of a senderPubKey field (scheme byte and key).

        Raises:
            KeyFormatError: unknown scheme, wrong length, or a secp256k1 key that is not a
                compressed point of the curve. An Ed25519 key of small order is found by `verify`.

        Source: LP-6411 §2.7; 11-25, 11-26.
        """
        return cls(field)

    def verify(self, message: bytes, signature: bytes) -> bool:
        """Return True when ``signature`` over ``message`` is valid; never raises.

        A secp256k1 key takes ``message`` as the 32-byte digest itself.

        Source: LP-6411 §2.8, H25, H26; 11-28, 11-31.
        """
        return len(signature) == self._signature_bytes and self._verify(message, signature)

    def __repr__(self) -> str:
        return f"VerifyKey({self.scheme.name}, {_short(self.field)})"


def verify_header(header: MsgHeader) -> bool:
    """Return True when the header's signature over its hash is valid; never raises.

    Source: LP-6411 §2.8; 11-28.
    """
    field, signature = header.sender_pub_key, header.signature
    spec = SCHEMES.get(field[0]) if field else None
    if spec is None or len(field) != spec.key_field_bytes:
        return False
    if len(signature) != spec.signature_bytes:
        return False
    try:  # without a VerifyKey: making one costs a fiftieth of a secp256k1 verification
        verify = ALGORITHMS[spec.scheme].verifier(field[1:])
    except KeyFormatError:
        return False
    return verify(header.header_hash, signature)


def _short(field: bytes) -> str:
    return f"{field[:17].hex()}{'…' if len(field) > 17 else ''}"
