"""JWTs: what is pinned, what is refused and why, and the issuer's key file."""

import hmac
import json
import os
import random
from base64 import urlsafe_b64encode
from dataclasses import replace
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
)

from luxrelay.bus import (
    SignatureScheme,
    SigningKey,
    prove_key,
    proven_sender,
    sender_address,
    topic_namespace,
)
from luxrelay.errors import ConfigError, GatewayError
from luxrelay.node.core.access import jwts
from luxrelay.node.core.access.auth import Scope, authorize_senders
from luxrelay.node.core.access.jwts import JwtVerifier
from luxrelay.node.core.config import GatewayConfig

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

    def __init__(
        self, folder: Path, keys: str = pem(KEY), algorithm: str = "EdDSA", **more: str
    ) -> None:
        self.now_s: float = NOW_S
        self.path = folder / "keys"
        self.path.touch(0o600)
        self.path.write_text(keys)
        self.config = GatewayConfig(
            jwt_issuer="https://app.example.org",
            jwt_audience="relays",
            jwt_algorithm=algorithm,
            jwt_key_file=str(self.path),
            **more,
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
    "a numeric scope": (signed(scope=["read", 1]), "needs a scope"),
    "a sender as text": (signed(senders="ab" * 20), "list of addresses"),
    "a short sender": (signed(senders=["ab"]), "list of addresses"),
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


def test_claims_have_the_names_that_the_issuer_gives_them(tmp_path: Path) -> None:
    """A name may have dots of its own, or be a path."""
    names = {"subject": "oid", "scope": "realm_access.roles", "topics": "https://a.org/topics"}
    relay = Relay(tmp_path, **{f"jwt_{name}_claim": claim for name, claim in names.items()})
    claims = {"oid": "bob", "realm_access": {"roles": ["publish"]}, names["topics"]: ["/a/1/b"]}

    caller = relay.caller(signed(**claims))

    assert (caller.name, caller.scopes) == ("bob", {Scope.PUBLISH})
    assert caller.topics.covered() == {topic_namespace("/a/1/b")}
    with pytest.raises(GatewayError, match="lacks the claim oid"):
        relay.caller(signed())


def test_a_token_may_be_limited_to_senders(tmp_path: Path) -> None:
    """An empty list allows none."""
    relay, own, other = Relay(tmp_path), SigningKey.generate(), SigningKey.generate()
    address = proven_sender(prove_key(own, "alice at a.org"), "alice at a.org")

    authorize_senders(relay.caller(signed()), [other.public_field])
    authorize_senders(relay.caller(signed(senders=[f"0x{address.upper()}"])), [own.public_field])
    for senders in ([address], []):
        caller = relay.caller(signed(senders=senders))
        with pytest.raises(GatewayError, match="not allow this sender's key"):
            authorize_senders(caller, [own.public_field, other.public_field])


@pytest.mark.parametrize("scheme", SignatureScheme)
def test_a_proof_of_a_key_holds_for_its_statement_alone(scheme: SignatureScheme) -> None:
    key = SigningKey.generate(scheme)
    proof = prove_key(key, "alice at a.org")

    assert proven_sender(proof, "alice at a.org") == sender_address(key.public_field).hex()
    for wrong in (proof, f"{proof}.00", "", ".", "x.y"):
        assert proven_sender(wrong, "mallory at a.org") is None


def test_a_key_is_chosen_by_its_kid(tmp_path: Path) -> None:
    """Without a kid, a token is tried only against a short set."""
    keys = [ed25519.Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in range(20)]
    entries = [jwk(key.public_key(), "EdDSA") | {"kid": f"k{n}"} for n, key in enumerate(keys)]
    relay = Relay(tmp_path, json.dumps({"keys": entries}))

    assert relay.caller(signed(keys[19], {"alg": "Ed25519", "kid": "k19"})).name == "alice"
    for header, why in (({"kid": "k3"}, "not signed"), ({"kid": "x"}, "the kid"), ({}, "the kid")):
        with pytest.raises(GatewayError, match=why):
            relay.caller(signed(keys[19], {"alg": "EdDSA"} | header))
    assert Relay(tmp_path, json.dumps({"keys": entries[:8]})).caller(signed(keys[7]))
    assert Relay(tmp_path).caller(signed(KEY, {"alg": "EdDSA", "kid": "a PEM file has none"}))


WITHOUT_THE_KEY = {
    "another key": pem(SECOND_KEY),
    "another key and a damaged one": pem(SECOND_KEY) + pem(KEY)[:60],
    "an empty set": '{"keys": []}',
    "an empty file": "",
    "a comment": "".join(f"# {line}\n" for line in pem(KEY).splitlines()),
    "a key for encryption": json.dumps(jwk(KEY.public_key(), "EdDSA") | {"use": "enc"}),
}


@pytest.mark.parametrize("name", WITHOUT_THE_KEY)
def test_removing_a_key_ends_its_tokens(tmp_path: Path, name: str) -> None:
    """Also those that were verified before, and so their streams."""
    relay = Relay(tmp_path)
    caller = relay.caller(signed())

    relay.path.write_text(WITHOUT_THE_KEY[name])
    relay.now_s += 1

    assert not caller.is_valid()
    with pytest.raises(GatewayError, match="not signed by a key"):
        relay.caller(signed())
    assert ("no usable key" in relay.verifier.key_file.trouble()) != name.startswith("another")


@pytest.mark.parametrize("text", [None, "<html>502</html>", '{"keys": [', pem(KEY)[:60]])
def test_an_unreadable_file_keeps_the_keys_and_is_reported(tmp_path: Path, text: Any) -> None:
    relay = Relay(tmp_path)
    relay.path.unlink() if text is None else relay.path.write_text(text)
    relay.now_s += 1

    assert "were read last stay valid" in relay.verifier.key_file.trouble()
    assert relay.caller(signed()).is_valid()
    relay.path.write_text(pem(SECOND_KEY) + pem(KEY))
    relay.now_s += 1
    assert not relay.verifier.key_file.trouble()
    assert relay.caller(signed(SECOND_KEY)).is_valid()


def test_a_file_that_is_being_rewritten_ends_no_token(tmp_path: Path) -> None:
    """Until it has been empty for two seconds."""
    relay = Relay(tmp_path)
    caller = relay.caller(signed())
    relay.path.write_text("")
    os.utime(relay.path, (NOW_S, NOW_S))

    relay.now_s += 1
    assert caller.is_valid()
    relay.now_s += 1
    assert not caller.is_valid()


def test_a_shared_secret_is_private(tmp_path: Path) -> None:
    relay = Relay(tmp_path, f"{'t' * 40}\n{SECRET}\n", "HS256")
    assert relay.caller(jwt.encode(CLAIMS, jwt.Key.load(SECRET, "HS256"))).name == "alice"
    relay.path.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        Relay(tmp_path, SECRET, "HS256")


@pytest.mark.parametrize("name", ["jwt_issuer", "jwt_audience", "jwt_key_file"])
def test_nothing_stays_unpinned(tmp_path: Path, name: str) -> None:
    without: dict[str, Any] = {name: ""}
    with pytest.raises(ConfigError, match="belong together"):
        replace(Relay(tmp_path).config, **without)
