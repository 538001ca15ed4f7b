"""`JwtVerifier`: JSON Web Tokens that an application's backend signs for its users.

The configuration pins algorithm, issuer, audience and keys; a token's ``kid`` only chooses among
those keys, and nothing is fetched. PyJWT checks signature, issuer and audience. Times are checked
here, against the relay's injected clock.

Source: RFC 7519; RFC 8725; the claim ``scope`` is that of RFC 8693 §4.2.
"""

import re
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha3_256
from pathlib import Path
from typing import Any, Final

import jwt
from jwt.algorithms import OKPAlgorithm

from luxrelay.base.parsing.text import is_text
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.jwt_key_file import JwtKeyFile
from luxrelay.node.core.access.jwt_keys import Key, names_of
from luxrelay.node.core.access.revocations import user_id
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.config import GatewayConfig

with suppress(ValueError):  # a later PyJWT may know this name of RFC 9864
    jwt.register_algorithm("Ed25519", OKPAlgorithm())

JWT_CHARS_MAX: Final = 8192
VERIFIED_MAX: Final = 4096
"""Tokens whose signature is not verified again with each request."""
SKEW_MS: Final = 60_000
"""How far the issuer's clock may be ahead of the relay's."""
_SUBJECT_CHARS_MAX: Final = 255
_ANY_SENDER: Final = object()
_ADDRESS: Final = re.compile(r"(?:0x)?[0-9a-fA-F]{40}")
_SCOPES: Final = {"read": Scope.READ, "publish": Scope.PUBLISH}
"""A JWT is an end user's, so it never has the scope ``admin``."""


class JwtVerifier:
    """Verifies the JSON Web Tokens that an application's backend signs for its users.

    It is used from the loop only; ``clock`` is monotonic seconds.

    Raises:
        ConfigError: the key file cannot be used.
    """

    def __init__(
        self, config: GatewayConfig, clock_ms: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        self._config = config
        self._clock_ms = clock_ms
        self.key_file = JwtKeyFile(Path(config.jwt_key_file), config.jwt_algorithm, clock_ms, clock)
        self._verified: OrderedDict[bytes, Caller] = OrderedDict()

    def caller(self, text: str) -> Caller:
        """Return who sent a JWT.

        Raises:
            GatewayError: it is not valid (``gateway.token``); says why.

        """
        if len(text) > JWT_CHARS_MAX or not text.isascii():
            raise _refused("format", f"is not ASCII of at most {JWT_CHARS_MAX:,} characters")
        digest = sha3_256(text.encode()).digest()
        caller = self._verified.pop(digest, None)
        if caller is None or not caller.is_valid():
            caller = self._verify(text, digest)
        self._verified[digest] = caller
        if len(self._verified) > VERIFIED_MAX:
            self._verified.popitem(last=False)
        return caller

    def _verify(self, text: str, digest: bytes) -> Caller:
        claims, key = self._claims(text)
        config, expires_ms = self._config, self._expiry_ms(claims)
        subject = _claim(claims, config.jwt_subject_claim)
        if not (isinstance(subject, str) and is_text(subject)) or not (
            0 < len(subject) <= _SUBJECT_CHARS_MAX
        ):
            raise _refused("sub", f"needs a subject of 1 to {_SUBJECT_CHARS_MAX} characters")
        scope = _claim(claims, config.jwt_scope_claim)
        words = scope.split() if isinstance(scope, str) else scope
        if not (isinstance(words, list) and all(isinstance(each, str) for each in words)):
            raise _refused("scope", 'needs a scope such as "read publish" or ["read", "publish"]')
        names = config.jwt_topics_claim, config.jwt_topic_prefixes_claim
        read_only = config.jwt_read_topics_claim, config.jwt_read_topic_prefixes_claim
        try:
            topics = TopicLimit.of(*(_claim(claims, name, ()) for name in (*names, *read_only)))
        except ValueError as error:
            raise _refused("topics", f"needs {' or '.join(names)}: {error}") from None
        return Caller(
            # By subject, or a user would get new limits with each new token.
            key=b"jwt-" + user_id(subject).encode(),
            scopes=frozenset(_SCOPES[each] for each in words if each in _SCOPES),
            name=subject,
            topics=topics,
            senders=_senders(_claim(claims, config.jwt_senders_claim, _ANY_SENDER)),
            token_digest=digest,
            expires_ms=int(expires_ms),
            issued_ms=self._issue_ms(claims, expires_ms),
            is_valid=partial(self._is_valid, expires_ms, key),
            is_revoked=partial(self._is_removed, key),
        )

    def _claims(self, text: str) -> tuple[dict[str, Any], Key]:
        """Return the claims of a token, and the key that has signed it."""
        config = self._config
        try:
            header = jwt.get_unverified_header(text)
        except jwt.PyJWTError as error:
            raise _explained(error) from None
        names = names_of(config.jwt_algorithm)
        # PyJWT binds a key to one name, and the token may choose only among those of ours.
        algorithm = header["alg"] if header.get("alg") in names else config.jwt_algorithm
        keys = self.key_file.current()
        candidates = keys.candidates(header.get("kid", ""))
        if keys.keys and not candidates:
            raise _refused("kid", "needs the kid of a key in gateway.jwt_key_file")
        for key in candidates:
            try:
                claims = jwt.decode(
                    text,
                    jwt.Key.load(key.material, algorithm),
                    algorithms=[algorithm],
                    issuer=config.jwt_issuer,
                    audience=config.jwt_audience,
                    options={
                        "require": ["exp"],
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                    },
                )
            except jwt.InvalidSignatureError:
                continue
            except jwt.PyJWTError as error:
                raise _explained(error) from None
            return claims, key
        raise _refused("signature", "is not signed by a key in gateway.jwt_key_file")

    def _expiry_ms(self, claims: dict[str, Any]) -> int:
        expires, begins, now_ms = claims["exp"], claims.get("nbf", 0), self._clock_ms()
        if not {type(expires), type(begins)} <= {int, float}:
            raise _refused("exp", "needs exp and nbf as Unix seconds")
        # Each comparison is false for NaN.
        if not now_ms < 1000 * expires:
            raise _refused("exp", "has expired")
        if not 1000 * expires <= now_ms + SKEW_MS + self._config.jwt_lifetime_max_ms:
            raise _refused("lifetime", "is valid for longer than gateway.jwt_lifetime_max_ms")
        if not 1000 * begins <= now_ms + SKEW_MS:
            raise _refused("nbf", "is not valid yet")
        return int(1000 * expires)

    def _issue_ms(self, claims: dict[str, Any], expires_ms: int) -> int:
        issued = claims.get("iat")
        # A time far ahead, such as one in milliseconds, would escape every revocation.
        if isinstance(issued, int | float) and 0 < 1000 * issued <= self._clock_ms() + SKEW_MS:
            return int(1000 * issued)
        return max(0, expires_ms - SKEW_MS - self._config.jwt_lifetime_max_ms)

    def _is_valid(self, expires_ms: int, key: Key) -> bool:
        return self._clock_ms() < expires_ms and not self._is_removed(key)

    def _is_removed(self, key: Key) -> bool:
        return key.digest not in self.key_file.current().digests


def _claim(claims: dict[str, Any], name: str, default: object = None) -> Any:
    """Return the claim of that name, or else the one at that path, such as ``realm.roles``."""
    if name in claims:
        return claims[name]
    found: Any = claims
    for part in name.split("."):
        found = found.get(part) if isinstance(found, dict) else None
    if found is None and default is None:
        raise _refused(name, f"lacks the claim {name}")
    return default if found is None else found


def _senders(claim: object) -> frozenset[bytes] | None:
    if claim is _ANY_SENDER:
        return None
    if not isinstance(claim, list) or not all(_ADDRESS.fullmatch(str(each)) for each in claim):
        raise _refused("senders", "needs its senders as a list of addresses of 40 hex digits")
    return frozenset(bytes.fromhex(str(each)[-40:]) for each in claim)


def _explained(error: jwt.PyJWTError) -> GatewayError:
    """Return a refusal in our own words: the library's may quote the token."""
    match error:
        case jwt.InvalidAlgorithmError():
            return _refused("alg", "has another algorithm than gateway.jwt_algorithm")
        case jwt.InvalidIssuerError():
            return _refused("iss", "has another issuer than gateway.jwt_issuer")
        case jwt.InvalidAudienceError():
            return _refused("aud", "has another audience than gateway.jwt_audience")
        case jwt.MissingRequiredClaimError(claim=claim):
            return _refused(claim, f"lacks the claim {claim}")
    return _refused("format", "is malformed, or its sub or jti is not text")


def _refused(part: str, what: str) -> GatewayError:
    hint = "get a new token from its issuer"
    return GatewayError(f"the JWT {what}", where=f"JWT {part}", hint=hint, code="gateway.token")
