"""JWT key files in the forms that issuers publish and operators write."""

import json
from base64 import b64encode
from datetime import UTC, datetime

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from luxrelay.errors import ConfigError
from luxrelay.node.core.access.jwt_key_file import read_keys

KEY, AUTHORITY = (rsa.generate_private_key(65537, 2048) for _ in range(2))
EDWARDS = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32))
SECRET = "0123456789abcdef" * 2
NOTE = "the secret of our shop's backend, since May"


def public(key, encoding=Encoding.PEM, form=PublicFormat.SubjectPublicKeyInfo):
    data = key.public_key().public_bytes(encoding, form)
    return (data if encoding is Encoding.PEM else b64encode(data)).decode()


def certificate(key, subject="shop", issuer="shop"):
    names = [x509.Name.from_rfc4514_string(f"CN={each}") for each in (issuer, subject)]
    day = datetime(2020, 1, 1, tzinfo=UTC)
    made = x509.CertificateBuilder(*names, key.public_key(), 1, day, day).sign(AUTHORITY, SHA256())
    return made.public_bytes(Encoding.PEM).decode()


def jwk(key, algorithm="RS256", **members):
    entry = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return {name: value for name, value in entry.items() if name != "key_ops"} | members


def key_set(*entries):
    return json.dumps({"keys": entries}, indent=1)


@pytest.fixture
def read(tmp_path):
    def read(text, algorithm="RS256", encoding="utf-8"):
        (path := tmp_path / "keys").touch(0o600)
        path.write_text(text, encoding)
        found = read_keys(path, algorithm)
        keys = [(key.kid, key.material) for named in found.keys.values() for key in named]
        return keys, list(found.skipped)

    return read


CHAIN = ["".join(certificate(KEY).splitlines()[1:-1])]
SIGNING = jwk(KEY.public_key(), kid="a", use="sig", x5t="a", x5c=CHAIN)
FORMS = {
    "a public key": (public(KEY), "", []),
    "PKCS #1": (public(KEY, form=PublicFormat.PKCS1), "", []),
    "a certificate with notes": (f"subject=CN=shop\n{certificate(KEY)}", "", []),
    "escaped line ends": (public(KEY).replace("\n", "\\n"), "", []),
    "one key twice": (public(KEY) + certificate(KEY), "", []),
    "a chain": (
        certificate(AUTHORITY, "root", "root") + certificate(KEY, "shop", "root"),
        "",
        ["the PEM block on line 1 is the issuer of another certificate in the file"],
    ),
    "a key of another kind": (
        f"# old\n{public(EDWARDS)}{public(KEY)}",
        "",
        ["the PEM block on line 2 is not an RSA public key of 2,048 to 8,192 bits"],
    ),
    "Auth0": (key_set(SIGNING | {"alg": "RS256"}), "a", []),
    "Entra": (key_set(SIGNING | {"issuer": "https://a.org/{tenantid}/v2.0"}), "a", []),
    "Keycloak": (
        key_set(jwk(AUTHORITY.public_key(), kid="b", alg="RSA-OAEP", use="enc"), SIGNING),
        "a",
        ["the key 'b' is not for verifying signatures"],
    ),
    "a realm": (json.dumps({"realm": "r", "public_key": public(KEY, Encoding.DER)}), "", []),
    "base64": (public(KEY, Encoding.DER), "", []),
    "Firebase": (json.dumps({"a": certificate(KEY)}), "a", []),
    "one JWK": (json.dumps(SIGNING), "a", []),
    "only x5c": (key_set({"kty": "RSA", "x5c": CHAIN}), "", []),
    "other entries": (
        key_set({"kty": "RSA", "n": 1}, SIGNING | {"kid": "b", "alg": "PS256"}, SIGNING),
        "a",
        ["key 1 is damaged", "the key 'b' has the alg 'PS256', not RS256"],
    ),
}


@pytest.mark.parametrize("name", FORMS)
def test_each_entry_is_used_or_named(read, name):
    """Also as Windows saves the file."""
    text, kid, skipped = FORMS[name]

    assert read(text) == ([(kid, KEY.public_key())], skipped)
    assert read(text.replace("\n", "\r\n"), encoding="utf-16") == read(text)


def test_curves(read):
    p256 = ec.generate_private_key(ec.SECP256R1())
    edwards = jwk(EDWARDS.public_key(), "EdDSA", alg="Ed25519")
    both = key_set(jwk(p256.public_key(), "ES256"), edwards)

    for algorithm, key in (("ES256", p256), ("EdDSA", EDWARDS)):
        for text in (both, public(key), certificate(key)):
            assert read(text, algorithm)[0] == [("", key.public_key())]


@pytest.mark.parametrize("line", [f"# {NOTE}", f"  // {NOTE}", f"; {NOTE}", "=" * 40, ""])
def test_a_comment_is_no_secret(read, line):
    assert read(f"{line}\n{SECRET}\n", "HS256") == ([("", SECRET.encode())], [])


def test_secrets_in_other_forms(read):
    """A passphrase, a secret that looks like a comment, and a JWK."""
    assert read(f"#{SECRET}\n{NOTE}", "HS256") == (
        [("", NOTE.encode())],
        ["line 1 begins with #, so it is a comment"],
    )
    assert read(key_set(jwk(SECRET.encode(), "HS256", kid="a")), "HS256") == (
        [("a", SECRET.encode())],
        [],
    )


PRIVATE = EDWARDS.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
REFUSED = {
    "a public key as a secret": ("HS256", public(KEY), "not a secret"),
    "a public JWK as a secret": ("HS256", key_set(SIGNING), "is not a secret"),
    "a short secret": ("HS256", "password", "line 1 is too short"),
    "a note without a mark": ("HS256", f"{SECRET}\n{NOTE}", "line 2 has a space"),
    "a note behind a secret": ("HS256", f"{SECRET}  # new", "line 1 has a space"),
    "a private key": ("EdDSA", PRIVATE, "private key"),
    "a private JWK": ("EdDSA", key_set(jwk(EDWARDS, "EdDSA")), "private key"),
    "another kind of key": ("EdDSA", public(KEY), "line 1 is not an Ed25519 public key"),
    "too many": ("HS256", "\n".join(f"{SECRET}{n}" for n in range(9)), "9 keys that no kid"),
    "far too many": (
        "HS256",
        key_set(*(jwk(SECRET.encode(), "HS256", kid=f"{n}") for n in range(257))),
        "257 keys",
    ),
    "an issuer's error": ("RS256", '{"error": "not found"}', "expected a JWK Set"),
    "an OpenID configuration": ("RS256", '{"jwks_uri": "https://a.org/k"}', "its jwks_uri"),
    "half a key": ("RS256", public(KEY)[:200], "line 1 is damaged"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_wrong_file_is_refused_with_its_cause(read, name):
    algorithm, text, why = REFUSED[name]
    with pytest.raises(ConfigError, match=why) as caught:
        read(text, algorithm)
    assert SECRET not in str(caught.value)
