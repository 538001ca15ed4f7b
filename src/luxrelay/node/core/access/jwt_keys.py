"""Parses the keys that verify JWTs, in the forms that issuers publish and operators write.

Every entry of a file is either used or named as skipped. No message quotes the file, which may
hold secrets; an entry is named by its line, its place in a set or its key id.

Source: RFC 7517 (JWK), RFC 7468 (PEM), RFC 9864 (the algorithm name ``Ed25519``).
"""

import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha3_256
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from jwt import PyJWK, PyJWTError
from jwt.algorithms import HMACAlgorithm

from luxrelay.base.parsing.text import clean, parse_json

KEYS_MAX: Final = 256
TRIED_MAX: Final = 8
"""Keys that one token is tried against, so that a forged one costs little."""
_SECRET_BYTES_MIN: Final = 32
"""RFC 7518 §3.2."""
_RSA_BITS: Final = range(2048, 8193)
EXPECTED: Final = {
    "HS256": f"a secret of at least {_SECRET_BYTES_MIN} bytes",
    "RS256": "an RSA public key of 2,048 to 8,192 bits",
    "ES256": "a P-256 public key",
    "EdDSA": "an Ed25519 public key",
}
_JWK_KINDS: Final = {"HS256": "oct", "RS256": "RSA", "ES256": "P-256", "EdDSA": "Ed25519"}
_PEM: Final = re.compile(
    r"-----BEGIN (?P<label>[A-Z0-9 ]+)-----(?:(?P<body>[^-]*)-----END (?P=label)-----)?|-----END "
)
# A random secret may begin with // or ;, so these begin a comment only on a line with a space.
_COMMENT: Final = re.compile(r"#|--\s|(?://|;).*\s")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/=\s]{40,}")
_PRIVATE: Final = "it has a private key, which only the issuer may have"

type Material = bytes | RSAPublicKey | EllipticCurvePublicKey | Ed25519PublicKey


@dataclass(frozen=True, slots=True)
class Key:
    """A key from the JWT key file, which verifies tokens."""

    kid: str
    """Its key id; empty if the file names none."""
    material: Material = field(repr=False)
    digest: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class KeySet:
    """The parsed keys of one file."""

    keys: dict[str, list[Key]]
    """Maps each key id to its keys."""
    digests: frozenset[bytes] = field(repr=False)
    skipped: tuple[str, ...]
    """A sentence for each entry that is not used."""

    def candidates(self, kid: str) -> list[Key]:
        """Return the keys that may have signed a token with this key id, or without one."""
        if kid:
            return self.keys.get(kid) or self.keys.get("", [])
        if len(self.digests) > TRIED_MAX:
            return self.keys.get("", [])
        return list({key.digest: key for keys in self.keys.values() for key in keys}.values())


class _UnusedError(Exception):
    """An entry is intact, but is not for this algorithm or use."""


type _Entry = tuple[str, str, Callable[[], object]]
"""An entry's name for people, its key id, and what loads it."""


def names_of(algorithm: str) -> list[str]:
    """Return what keys and tokens may call an algorithm."""
    return [algorithm, "Ed25519"] if algorithm == "EdDSA" else [algorithm]


def parse_keys(text: str, algorithm: str) -> KeySet:
    """Return the keys of a file that fit an algorithm; there may be none.

    Raises:
        ValueError: it is no key file, has a private key or too many keys, or has a damaged entry
            and no key.

    """
    keys: dict[str, list[Key]] = {}
    skipped, damaged = [], []
    for name, kid, load in list(_entries(text, algorithm)):
        try:
            material = _fitting(load(), algorithm)
        except _UnusedError as why:
            skipped.append(f"{name} {why}")
        except ValueError, TypeError, LookupError, UnsupportedAlgorithm, PyJWTError:
            damaged.append(f"{name} is damaged")
        else:
            key, named = Key(kid, material, _digest(material)), keys.setdefault(kid, [])
            if all(key.digest != each.digest for each in named):
                named.append(key)
    if damaged and not keys:
        raise ValueError(damaged[0])
    if (count := sum(map(len, keys.values()))) > KEYS_MAX:
        raise ValueError(f"it has {count} keys, and {KEYS_MAX} are allowed")
    if (count := max(map(len, keys.values()), default=0)) > TRIED_MAX:
        raise ValueError(f"it has {count} keys that no kid tells apart; {TRIED_MAX} are allowed")
    digests = frozenset(key.digest for named in keys.values() for key in named)
    return KeySet(keys, digests, (*damaged, *skipped))


def _entries(text: str, algorithm: str) -> Iterator[_Entry]:
    lines = [line.strip() for line in text.split("\n")]
    content = "\n".join("" if _COMMENT.match(line) else line for line in lines)
    if content.lstrip().startswith(("{", '["', "[{", "[\n", "[]")):
        return _of_json(content, algorithm)
    if algorithm == "HS256":
        return _secrets(lines)
    if _PEM.search(content) or not content.strip():
        return _of_pem(content)
    if _BASE64.fullmatch(content):  # as Keycloak's console shows a key or a certificate
        return iter([("the base64 text", "", partial(_of_der, content))])
    raise ValueError("it has neither PEM nor JSON")


def _secrets(lines: list[str]) -> Iterator[_Entry]:
    used = {}
    for number, line in enumerate(lines, 1):
        if not _COMMENT.match(line) and any(map(str.isalnum, line)):
            used[number] = line
        elif len(line) >= _SECRET_BYTES_MIN and " " not in line and any(map(str.isalnum, line)):
            yield f"line {number}", "", partial(_unused, "begins with #, so it is a comment")
    for number, line in used.items():
        # Whoever has a public key could sign tokens if it were taken for a secret (RFC 8725 §2.1).
        if "-----BEGIN" in line:
            raise ValueError("it has a key, not a secret")
        # A note beside a secret would sign tokens for anybody who can guess it.
        if len(line.split()) > 1 and (len(used) > 1 or re.search(r"\s#", line)):
            raise ValueError(f"line {number} has a space: give a comment its own line, behind #")
        if len(line.encode()) < _SECRET_BYTES_MIN:
            raise ValueError(f"the secret on line {number} is too short")
        yield f"line {number}", "", line.encode


def _of_pem(text: str) -> Iterator[_Entry]:
    """Yield the blocks; text between them is explanatory (RFC 7468 §5.2)."""
    if "PRIVATE KEY" in text:
        raise ValueError(_PRIVATE)
    blocks = list(_PEM.finditer(text))
    bodies = [each["body"] or "" for each in blocks if each["label"] == "CERTIFICATE"]
    authorities = {issuer for body in bodies if (issuer := _issuer_of(body)) is not None}
    for block in blocks:
        line = text.count("\n", 0, block.start()) + 1
        yield f"the PEM block on line {line}", "", partial(_of_block, block, authorities)


def _issuer_of(body: str) -> x509.Name | None:
    """Return who issued a certificate, unless it did so itself."""
    try:
        certificate = x509.load_der_x509_certificate(_decoded(body))
        issuer, subject = certificate.issuer, certificate.subject
    except ValueError:
        return None  # reported when its turn comes
    return None if issuer == subject else issuer


def _of_block(block: re.Match[str], authorities: set[x509.Name]) -> object:
    label, body = block["label"], block["body"]
    if label is None:
        raise _UnusedError("has no BEGIN line")
    if label not in {"CERTIFICATE", "PUBLIC KEY", "RSA PUBLIC KEY"}:
        raise _UnusedError(f"is of the type {label}")
    if label != "CERTIFICATE":
        return load_der_public_key(_decoded(body or ""))
    certificate = x509.load_der_x509_certificate(_decoded(body or ""))
    if certificate.subject in authorities:  # the rest of a chain must not sign tokens
        raise _UnusedError("is the issuer of another certificate in the file")
    return certificate.public_key()


def _decoded(body: str) -> bytes:
    """Decode base64, whose line ends may be escaped as in JSON or an environment variable."""
    return b64decode(re.sub(r"\s|\\[rn]", "", body), validate=True)


def _of_der(body: str) -> object:
    try:
        return load_der_public_key(_decoded(body))
    except ValueError:
        return x509.load_der_x509_certificate(_decoded(body)).public_key()


def _of_json(text: str, algorithm: str) -> Iterator[_Entry]:
    try:
        document = parse_json(text)
    except ValueError as error:
        raise ValueError(f"it is not JSON: {clean(error, 120)}") from None
    match document:
        case {"keys": list(entries)} | list(entries):
            yield from _of_jwks(entries, algorithm)
        case {"kty": _}:
            yield from _of_jwks([document], algorithm)
        case {"public_key": str(body), "realm": _}:  # a realm of Keycloak
            yield "public_key", "", partial(_of_der, body)
        case {"jwks_uri": _}:
            raise ValueError("it is an OpenID configuration: save what its jwks_uri returns")
        case _ if all(isinstance(x, str) and "-----BEGIN" in x for x in document.values()):
            for kid, pem in document.items():  # Firebase: a certificate for each key id
                yield from ((_named(kid), kid, load) for _, _, load in _of_pem(pem))
        case _:
            raise ValueError('expected a JWK Set: {"keys": [...]}')


def _named(kid: str) -> str:
    return f"the key {clean(kid, 64)!r}"


def _of_jwks(entries: list[Any], algorithm: str) -> Iterator[_Entry]:
    for number, entry in enumerate(entries, 1):
        if not isinstance(entry, dict):
            raise ValueError('expected a JWK Set: {"keys": [...]}')  # noqa: TRY004  a file's content
        if "d" in entry or ("k" in entry and algorithm != "HS256"):
            raise ValueError(_PRIVATE)
        kid = entry["kid"] if isinstance(entry.get("kid"), str) else ""
        yield _named(kid) if kid else f"key {number}", kid, partial(_of_jwk, entry, algorithm)


def _of_jwk(entry: dict[str, Any], algorithm: str) -> object:
    if entry.get("use", "sig") != "sig" or "verify" not in entry.get("key_ops", ["verify"]):
        raise _UnusedError("is not for verifying signatures")
    if entry.get("alg", algorithm) not in names_of(algorithm):
        raise _UnusedError(f"has the alg {clean(entry['alg'], 20)!r}, not {algorithm}")
    if "x5c" in entry and not {"n", "x"} & entry.keys():
        return _of_der(entry["x5c"][0])
    if _JWK_KINDS[algorithm] not in (entry["kty"], entry.get("crv")):
        raise _UnusedError(f"is not {EXPECTED[algorithm]}")
    return PyJWK(entry, algorithm).key


def _unused(why: str) -> object:
    raise _UnusedError(why)


def _fitting(key: object, algorithm: str) -> Material:
    match algorithm, key:
        case "HS256", bytes() as secret if len(secret) >= _SECRET_BYTES_MIN:
            return HMACAlgorithm(HMACAlgorithm.SHA256).prepare_key(secret)
        case "RS256", RSAPublicKey() as rsa if rsa.key_size in _RSA_BITS:
            return rsa
        case "ES256", EllipticCurvePublicKey(curve=SECP256R1()) as p256:
            return p256
        case "EdDSA", Ed25519PublicKey() as ed25519:
            return ed25519
    raise _UnusedError(f"is not {EXPECTED[algorithm]}")


def _digest(key: Material) -> bytes:
    if not isinstance(key, bytes):
        key = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return sha3_256(key).digest()
