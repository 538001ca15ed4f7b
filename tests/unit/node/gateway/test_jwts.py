"""JWTs: what is pinned, what is refused and why, and the issuer's key file."""

import hmac
import json
import random
from base64 import urlsafe_b64encode
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from luxrelay._relay import jwts
from luxrelay._relay.auth import Scope
from luxrelay._relay.config import GatewayConfig
from luxrelay._relay.jwts import JwtVerifier
from luxrelay.bus import topic_namespace
from luxrelay.errors import ConfigError, GatewayError

NOW_S = 1_704_067_200
CLAIMS = {
    "iss": "https://app.example.org",
    "aud": "relays",
    "sub": "alice",
    "exp": NOW_S + 600,
    "scope": "openid read admin",
    "topics": ["/chat/1/room"],
}
KEY, SECOND_KEY = (ed25519.Ed25519PrivateKey.from_private_bytes(bytes([x]) * 32) for x in (1, 2))
SECRET = "s" * 32


def pem(key: Any) -> str:
    public: bytes = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return public.decode()


def jwk(key: Any, algorithm: str) -> Any:
    return jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)


def part(data: Any) -> str:
    raw = data if isinstance(data, bytes) else json.dumps(data).encode()
    return urlsafe_b64encode(raw).decode().rstrip("=")


def signed(key: Any = KEY, header: Any = None, **changes: Any) -> str:
    """Return a token that is put together here, so that it can be wrong in any way."""
    claims = {name: value for name, value in (CLAIMS | changes).items() if value is not None}
    text = f"{part(header or {'alg': 'EdDSA'})}.{part(claims)}"
    return f"{text}.{part(key.sign(text.encode()))}"


def signed_with_the_public_key_as_secret() -> str:
    text = f"{part({'alg': 'HS256'})}.{part(CLAIMS)}"
    return f"{text}.{part(hmac.digest(pem(KEY).encode(), text.encode(), 'sha256'))}"


class Relay:
    """A verifier with its key file and clock."""

    def __init__(self, folder: Path, keys: str = pem(KEY), algorithm: str = "EdDSA") -> None:
        self.now_s: float = NOW_S
        self.path = folder / "keys"
        self.path.touch(0o600)
        self.path.write_text(keys)
        self.config = GatewayConfig(
            jwt_issuer="https://app.example.org",
            jwt_audience="relays",
            jwt_algorithm=algorithm,
            jwt_key_file=str(self.path),
        )
        self.verifier = JwtVerifier(self.config, lambda: int(1000 * self.now_s), lambda: self.now_s)
        self.caller = self.verifier.caller


def test_a_jwt_is_an_end_user_with_its_topics(tmp_path: Path) -> None:
    """It is never trusted and never admin, and a subject's tokens share their limits."""
    relay = Relay(tmp_path)
    caller = relay.caller(signed(aud=["other", "relays"], nbf=NOW_S + 30, iat=NOW_S + 30))

    assert (caller.name, caller.scopes, caller.trusted) == ("alice", {Scope.READ}, False)
    assert caller.topics is not None
    assert caller.topics.covered() == {topic_namespace("/chat/1/room")}
    assert relay.caller(signed()).user == caller.user != relay.caller(signed(sub="bob")).user


REFUSED = {
    "another key": (signed(SECOND_KEY), "not signed by a key"),
    "a key in the header": (
        signed(SECOND_KEY, {"alg": "EdDSA", "jwk": jwk(SECOND_KEY.public_key(), "EdDSA")}),
        "not signed by a key",
    ),
    "no algorithm": (f"{part({'alg': 'none'})}.{part(CLAIMS)}.", "another algorithm"),
    "the public key as a secret": (signed_with_the_public_key_as_secret(), "another algorithm"),
    "an unknown critical header": (signed(header={"alg": "EdDSA", "crit": ["x"], "x": 1}), "malf"),
    "another issuer": (signed(iss="https://app.example"), "another issuer"),
    "no issuer": (signed(iss=None), "lacks the claim iss"),
    "another audience": (signed(aud="relay"), "another audience"),
    "no audience": (signed(aud=None), "lacks the claim aud"),
    "expired": (signed(exp=NOW_S), "has expired"),
    "no expiry": (signed(exp=None), "lacks the claim exp"),
    "expiry in milliseconds": (signed(exp=1000 * NOW_S), "jwt_lifetime_max_ms"),
    "infinite expiry": (signed(exp=float("inf")), "jwt_lifetime_max_ms"),
    "expiry not a number": (signed(exp=float("nan")), "has expired"),
    "expiry as text": (signed(exp=str(NOW_S + 60)), "Unix seconds"),
    "not valid yet": (signed(nbf=NOW_S + 61), "not valid yet"),
    "no subject": (signed(sub=None), "lacks the claim sub"),
    "an empty subject": (signed(sub=""), "needs a subject"),
    "a numeric subject": (signed(sub=7), "sub or jti is not text"),
    "half a character": (signed(sub="\ud800"), "needs a subject"),
    "scopes as a list": (signed(scope=["read"]), "needs a scope"),
    "no topics": (signed(topics=None), "needs topics"),
    "an empty list of topics": (signed(topics=[]), "needs topics"),
    "a topic as text": (signed(topics="/chat/1/room"), "needs topics"),
    "an empty prefix": (signed(topic_prefixes=[""]), "needs topics"),
    "too long": (signed(pad="x" * 8192), "at most 8,192"),
    "deep nesting": (f"{part(b'[' * 5000)}.e30.AA", "malformed"),
    "no JWT": ("a.b", "malformed"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_wrong_jwt_is_refused_with_its_reason(tmp_path: Path, name: str) -> None:
    text, why = REFUSED[name]
    with pytest.raises(GatewayError, match=why) as caught:
        Relay(tmp_path).caller(text)
    assert caught.value.code == "gateway.token"


def test_odd_claims_and_headers_raise_nothing_else(tmp_path: Path) -> None:
    relay, rng = Relay(tmp_path), random.Random(47)
    odd: list[Any] = [
        0,
        -1,
        10**400,
        1e308,
        True,
        "",
        "\ud800",
        "\0",
        [],
        [[]],
        [None],
        {},
        {"a": 1},
    ]
    codes = set()
    for _ in range(400):
        header = {"alg": "EdDSA", rng.choice(["alg", "kid", "crit", "b64", "x"]): rng.choice(odd)}
        claim = rng.choice([*CLAIMS, "nbf", "iat", "jti", "topic_prefixes"])
        try:
            relay.caller(signed(KEY, rng.choice([header, None]), **{claim: rng.choice(odd)}))
        except GatewayError as error:
            codes.add(error.code)
    assert codes == {"gateway.token"}


def test_a_verified_jwt_is_remembered_until_it_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its signature is checked once, and the table of such tokens has a limit."""
    monkeypatch.setattr(jwts, "VERIFIED_MAX", 2)
    relay = Relay(tmp_path)
    caller = relay.caller(signed())
    assert relay.caller(signed()) is caller
    for subject in "ab":
        relay.caller(signed(sub=subject))
    assert relay.caller(signed()) is not caller

    relay.now_s += 599.999
    assert caller.is_valid()
    relay.now_s = NOW_S + 600
    assert not caller.is_valid()
    with pytest.raises(GatewayError, match="has expired"):
        relay.caller(signed())


def test_keys_are_rotated_in_a_running_relay(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Removing a key ends its tokens; a broken file changes nothing and is logged."""
    relay = Relay(tmp_path)
    old = relay.caller(signed())
    for keys in (pem(SECOND_KEY) + pem(KEY), "broken"):
        relay.path.write_text(keys)
        relay.now_s += 1
        assert relay.caller(signed(SECOND_KEY)).is_valid()
        assert old.is_valid()
    assert caplog.messages == ["the changed JWT key file is ignored"]

    relay.path.write_text(pem(SECOND_KEY))
    relay.now_s += 1
    assert not old.is_valid()
    with pytest.raises(GatewayError, match="not signed by a key"):
        relay.caller(signed())


@pytest.mark.parametrize(
    ("algorithm", "make"),
    [
        ("EdDSA", ed25519.Ed25519PrivateKey.generate),
        ("ES256", lambda: ec.generate_private_key(ec.SECP256R1())),
        ("RS256", lambda: rsa.generate_private_key(65537, 2048)),
    ],
    ids=["EdDSA", "ES256", "RS256"],
)
def test_public_keys_as_pem_or_jwk_set(
    tmp_path: Path, algorithm: str, make: Callable[[], Any]
) -> None:
    """Keys of other kinds or uses in an issuer's set are passed over."""
    key = make()
    token, entry = jwt.encode(CLAIMS, key, algorithm), jwk(key.public_key(), algorithm)
    key_set = json.dumps({"keys": [{"kty": "EC", "crv": "P-384"}, entry]})
    for keys in (pem(key), key_set):
        assert Relay(tmp_path, keys, algorithm).caller(token).name == "alice"
    with pytest.raises(ConfigError, match="0 keys"):
        Relay(tmp_path, json.dumps({"keys": [entry | {"use": "enc"}]}), algorithm)


def test_a_shared_secret_is_private(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"{'t' * 40}\n{SECRET}\n", "HS256")
    assert relay.caller(jwt.encode(CLAIMS, SECRET, "HS256")).name == "alice"
    relay.path.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        Relay(tmp_path, SECRET, "HS256")


PRIVATE = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
WRONG_KEYS = {
    "a public key as a secret": ("HS256", pem(KEY), "not a secret"),
    "a short secret": ("HS256", "password", "too short"),
    "a private key": ("EdDSA", PRIVATE, "private key"),
    "a private JWK": ("EdDSA", json.dumps({"keys": [jwk(KEY, "EdDSA")]}), "private key"),
    "another kind of key": ("RS256", pem(KEY), "0 keys for RS256"),
    "too many": ("EdDSA", pem(KEY) * 9, "9 keys"),
    "no set": ("EdDSA", "{}", "expected a JWK Set"),
    "a broken JWK": ("EdDSA", '{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": 1}]}', "be used"),
    "nothing": ("EdDSA", "", "0 keys"),
}


@pytest.mark.parametrize("name", WRONG_KEYS)
def test_a_wrong_key_file_is_refused(tmp_path: Path, name: str) -> None:
    algorithm, keys, why = WRONG_KEYS[name]
    with pytest.raises(ConfigError, match=why):
        Relay(tmp_path, keys, algorithm)


@pytest.mark.parametrize("name", ["jwt_issuer", "jwt_audience", "jwt_key_file"])
def test_nothing_stays_unpinned(tmp_path: Path, name: str) -> None:
    without: dict[str, Any] = {name: ""}
    with pytest.raises(ConfigError, match="belong together"):
        replace(Relay(tmp_path).config, **without)
