"""ECDSA on secp256k1: by libsecp256k1 (coincurve) where it is installed, else by OpenSSL.

coincurve verifies many times faster, but has no build for Python 3.14 yet. Both libraries
make the same signatures (RFC 6979 with SHA-256, the low s) and accept the same ones: r ‖ s in 64
bytes with 1 <= r < n and 1 <= s <= n/2, over a digest of 32 bytes. A library is loaded on first
use.

Source: LP-6411 §2.7, §2.8; decisions H25, H26.
"""

from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple

from luxrelay.errors import KeyFormatError

ORDER: Final = 0xFFFFFFFF_FFFFFFFF_FFFFFFFF_FFFFFFFE_BAAEDCE6_AF48A03B_BFD25E8C_D0364141
"""n, the order of the group (SEC 2, 2.4.1)."""
_ORDER: Final = ORDER.to_bytes(32, "big")
_HALF_ORDER: Final = (ORDER // 2).to_bytes(32, "big")
_ZERO: Final = bytes(32)


class CurveBackend(NamedTuple):
    """The curve's operations by one library."""

    key_pair: Callable[[bytes], tuple[bytes, Callable[[bytes], bytes]]]
    """Scalar from 1 to n - 1, in 32 bytes, to compressed key and a function that signs digests."""
    verifier: Callable[[bytes], Callable[[bytes, bytes], bool]]
    """Compressed key to a function of digest and signature; KeyFormatError when it is no key."""
    coordinates: Callable[[bytes], bytes]
    """Compressed key to the 64 bytes X ‖ Y; KeyFormatError when it is no key."""


@cache
def backend() -> CurveBackend:
    """Return the fastest backend that is installed."""
    try:
        return libsecp256k1()
    except ImportError:
        return openssl()


def _parsed[Point](public: bytes, parse: Callable[[bytes], Point]) -> Point:
    """Return the point of a compressed key, or raise KeyFormatError."""
    # the libraries also take 65-byte keys with prefix 04, 06 or 07: one key, one encoding
    if len(public) != 33 or public[0] not in (2, 3):
        raise KeyFormatError(
            "a secp256k1 key has 33 bytes and begins with 02 or 03", where="senderPubKey"
        )
    try:
        return parse(public)
    except ValueError as error:
        raise KeyFormatError("not a point on secp256k1", where="senderPubKey") from error


def libsecp256k1() -> CurveBackend:
    """Return the backend on coincurve.

    Raises:
        ImportError: coincurve is not installed.

    """
    from coincurve import PrivateKey, PublicKey  # noqa: PLC0415

    # coincurve's own verify takes DER only; these C functions take the 64 bytes a header carries
    from coincurve._libsecp256k1 import ffi, lib  # noqa: PLC0415
    from coincurve.context import GLOBAL_CONTEXT  # noqa: PLC0415

    context, signature_type = GLOBAL_CONTEXT.ctx, ffi.typeof("secp256k1_ecdsa_signature *")
    new, parse = ffi.new, lib.secp256k1_ecdsa_signature_parse_compact
    check = lib.secp256k1_ecdsa_verify

    def key_pair(scalar: bytes) -> tuple[bytes, Callable[[bytes], bytes]]:
        secret = PrivateKey(scalar)
        public = secret.public_key.format(compressed=True)
        # r ‖ s ‖ recovery id; libsecp256k1 always signs with the low s of the two
        return public, lambda digest: secret.sign_recoverable(digest, hasher=None)[:64]

    def verifier(public: bytes) -> Callable[[bytes, bytes], bool]:
        point = _parsed(public, PublicKey).public_key

        def verify(digest: bytes, signature: bytes) -> bool:
            # the C functions read 64 and 32 bytes, however many there are
            if len(digest) != 32 or len(signature) != 64:
                return False
            parsed = new(signature_type)
            try:
                if not (_ZERO < signature[:32] < _ORDER and _ZERO < signature[32:] <= _HALF_ORDER):
                    return False
                return bool(
                    parse(context, parsed, signature) and check(context, parsed, digest, point)
                )
            except TypeError:  # not bytes
                return False

        return verify

    def coordinates(public: bytes) -> bytes:
        return bytes(_parsed(public, PublicKey).format(compressed=False)[1:])

    return CurveBackend(key_pair, verifier, coordinates)


def openssl() -> CurveBackend:
    """Return the backend on `cryptography`."""
    from cryptography.exceptions import InvalidSignature  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec, utils  # noqa: PLC0415
    from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415

    curve = ec.SECP256K1()
    ecdsa = ec.ECDSA(utils.Prehashed(SHA256()), deterministic_signing=True)

    def parse(public: bytes) -> ec.EllipticCurvePublicKey:
        return ec.EllipticCurvePublicKey.from_encoded_point(curve, public)

    def key_pair(scalar: bytes) -> tuple[bytes, Callable[[bytes], bytes]]:
        secret = ec.derive_private_key(int.from_bytes(scalar), curve)
        point = secret.public_key().public_numbers()

        def sign(digest: bytes) -> bytes:
            r, s = utils.decode_dss_signature(secret.sign(digest, ecdsa))
            return r.to_bytes(32) + min(s, ORDER - s).to_bytes(32)

        return bytes([2 + point.y % 2]) + point.x.to_bytes(32), sign

    def verifier(public: bytes) -> Callable[[bytes, bytes], bool]:
        point = _parsed(public, parse)

        def verify(digest: bytes, signature: bytes) -> bool:
            try:
                r, s = int.from_bytes(signature[:32]), int.from_bytes(signature[32:])
                if len(signature) != 64 or not (0 < r < ORDER and 0 < s <= ORDER // 2):
                    return False
                point.verify(utils.encode_dss_signature(r, s), digest, ecdsa)
            except InvalidSignature, ValueError, TypeError:
                return False
            return True

        return verify

    def coordinates(public: bytes) -> bytes:
        point = _parsed(public, parse).public_numbers()
        return point.x.to_bytes(32) + point.y.to_bytes(32)

    return CurveBackend(key_pair, verifier, coordinates)
