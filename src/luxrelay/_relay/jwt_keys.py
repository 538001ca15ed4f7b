"""Reads the keys that verify JWTs: PEM public keys, a JWK Set, or shared secrets."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, TypeAlias

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from jwt import PyJWK, PyJWTError
from jwt.algorithms import HMACAlgorithm

from luxrelay._textfile import read_text
from luxrelay.errors import ConfigError
from luxrelay.text import clean, parse_json

KEYS_MAX: Final = 8
"""Keys of the file; a forged token is tried against each."""
_FILE_BYTES_MAX: Final = 256 * 1024
_SECRET_BYTES_MIN: Final = 32
"""RFC 7518 §3.2."""
_RSA_BITS: Final = range(2048, 8193)
_PEM: Final = re.compile(r"-----BEGIN PUBLIC KEY-----[^-]+-----END PUBLIC KEY-----")
_EXPECTED: Final = {
    "HS256": f"one secret of at least {_SECRET_BYTES_MIN} bytes on each line",
    "RS256": "RSA public keys of 2,048 to 8,192 bits, as PEM or as a JWK Set",
    "ES256": "P-256 public keys, as PEM or as a JWK Set",
    "EdDSA": "Ed25519 public keys, as PEM or as a JWK Set",
}

Key: TypeAlias = bytes | RSAPublicKey | EllipticCurvePublicKey | Ed25519PublicKey


def read_keys(path: Path, algorithm: str) -> list[Key]:
    """Return the keys of a file that fit an algorithm.

    Raises:
        ConfigError: the file cannot be read, has no such key or too many, or has a private key.

    """
    secret = algorithm == "HS256"
    try:
        text = read_text(path, _FILE_BYTES_MAX, private=secret).strip()
        keys = _secrets(text) if secret else _public_keys(text, algorithm)
        why = "" if 0 < len(keys) <= KEYS_MAX else f"it has {len(keys)} keys for {algorithm}"
    except OSError as error:
        why = str(error.strerror)
    except (ValueError, UnsupportedAlgorithm, PyJWTError) as error:
        why = clean(error, 120)
    if why:
        raise ConfigError(
            f"the JWT key file cannot be used: {why}",
            where=str(path),
            hint=f"{algorithm} needs {_EXPECTED[algorithm]}; {KEYS_MAX} at most",
        )
    return keys


def _secrets(text: str) -> list[Key]:
    # Whoever has a public key could sign tokens if it were taken for a secret (RFC 8725 §2.1).
    if "-----BEGIN" in text or text.startswith("{"):
        raise ValueError("it has a key, not a secret")
    secrets = [line.strip().encode() for line in text.splitlines() if line.strip()]
    if any(len(each) < _SECRET_BYTES_MIN for each in secrets):
        raise ValueError("a secret is too short")
    return [HMACAlgorithm(HMACAlgorithm.SHA256).prepare_key(each) for each in secrets]


def _public_keys(text: str, algorithm: str) -> list[Key]:
    if "PRIVATE KEY" in text:
        raise ValueError("it has a private key, which only the issuer may have")
    found: list[object]
    if text.startswith("{"):
        found = _of_jwk_set(text, algorithm)
    else:
        found = [load_pem_public_key(each.encode()) for each in _PEM.findall(text)]
    keys: list[Key] = []
    for key in found:
        match algorithm, key:
            case "RS256", RSAPublicKey() as rsa if rsa.key_size in _RSA_BITS:
                keys.append(rsa)
            case "ES256", EllipticCurvePublicKey(curve=SECP256R1()) as p256:
                keys.append(p256)
            case "EdDSA", Ed25519PublicKey() as ed25519:
                keys.append(ed25519)
    return keys


def _of_jwk_set(text: str, algorithm: str) -> list[object]:
    """Return the signing keys of an algorithm; an issuer's set often has others too."""
    entries = parse_json(text).get("keys")
    if not isinstance(entries, list) or not all(isinstance(each, dict) for each in entries):
        raise ValueError('expected a JWK Set: {"keys": [...]}')
    if any("d" in each or "k" in each for each in entries):
        raise ValueError("it has a private key, which only the issuer may have")
    kind = {"RS256": "RSA", "ES256": "P-256", "EdDSA": "Ed25519"}[algorithm]
    return [
        PyJWK(each, algorithm).key
        for each in entries
        if kind in (each.get("kty"), each.get("crv"))
        and (each.get("use", "sig"), each.get("alg", algorithm)) == ("sig", algorithm)
    ]
