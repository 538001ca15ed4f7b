"""A caller's identity and permissions, and the check of them.

An idle gRPC subscription ends within 10 s of its token's expiry. An HTTP upload that has begun may
finish after its token expires, but not after it is revoked.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from ipaddress import ip_address
from itertools import filterfalse

from luxrelay.bus import NamespaceId
from luxrelay.bus.policies.authorization import key_address
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.topic_limit import TopicLimit


class Scope(Enum):
    """A permission of a token."""

    NOTHING = ""
    """The scope of calls that everybody may make."""
    READ = "read"
    PUBLISH = "publish"
    ADMIN = "admin"


@dataclass(frozen=True, slots=True)
class Caller:
    """The sender of a request, on any transport."""

    key: bytes
    """The key of its rate limits: a token's id, a JWT's subject, or an address."""
    scopes: frozenset[Scope]
    name: str = ""
    """The token's name; empty for an anonymous caller."""
    requests_per_s: int = 0
    """Its own rate; 0 for the gateway's."""
    publish_bytes_per_s: int = 0
    """Its own rate; 0 for the gateway's."""
    share: bytes = b""
    """Names its own part of its address's CPU budget, while it has a subscription."""
    topics: TopicLimit | None = None
    """The topics to which an end user's token is limited; None for every topic."""
    token_digest: bytes = b""
    """Distinguishes the JWTs of one subject, which share a ``key``."""
    expires_ms: int = 0
    """When its token expires, Unix milliseconds; 0 for never."""
    is_valid: Callable[[], bool] = field(default=lambda: True, compare=False)
    """Returns False once its token is revoked or has expired; call it on the loop."""
    senders: frozenset[bytes] | None = None
    """The addresses of the keys whose messages it may publish; None for every key."""
    names: tuple[str, ...] = field(default=(), compare=False)
    """The topics that its request names."""
    issued_ms: int = 0
    """When its token was made, or else the earliest time that is possible; Unix milliseconds."""
    is_revoked: Callable[[], bool] = field(default=lambda: False, compare=False)
    """Returns True once its token, user or issuer's key is withdrawn; call it on the loop."""
    reads_in_bulk: bool = field(default=False, compare=False)
    """Whether it has the CPU budget of the operator's tokens, although it is limited to topics."""
    trusted: bool = field(init=False, compare=False)
    """Whether it has a token of the operator, and so skips the default message rates."""
    user: bytes = field(init=False, compare=False)
    """Its ``key`` if it has an end user's token, one that is limited to topics; else empty."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "trusted", bool(self.name) and self.topics is None)
        object.__setattr__(self, "user", b"" if self.topics is None else self.key)

    @property
    def holder(self) -> str:
        """Who has the token, by its subject or its name; the same for a renewed one."""
        if self.token_digest:
            return f"user:{self.key.decode().removeprefix('jwt-')}"
        return f"token:{self.name}"

    def require_unrevoked(self) -> None:
        """Raise `GatewayError` if its token was revoked after its request was admitted.

        Expiry does not count: an upload that takes longer than a token lasts could never succeed.
        """
        if self.is_revoked():
            raise revoked(self.key)


def revoked(token_id: bytes) -> GatewayError:
    """Return the refusal of a token that is no longer valid."""
    where = f"token {token_id.decode()}"
    return GatewayError("the token was revoked or has expired", where=where, code="gateway.token")


def authorize(
    caller: Caller, scope: Scope, where: str = "", *, topics: Iterable[NamespaceId] | None = None
) -> None:
    """Check that a caller has a scope, and that its token allows the topics of a call.

    Args:
        caller: Who calls.
        scope: What the call needs.
        where: Names the call to an anonymous caller.
        topics: The namespaces of the topics that the call reads or writes. By default it concerns
            all of them, so a call that does not say is refused to a limited token.

    Raises:
        GatewayError: it has no token (``gateway.token``), or its token lacks the scope or a topic
            (``gateway.scope``).

    """
    if scope is Scope.NOTHING:
        return
    if scope not in caller.scopes:
        if not caller.name:
            raise GatewayError("the call needs a token", where=where, code="gateway.token")
        raise GatewayError(f"the token lacks the scope {scope.value!r}", code="gateway.scope")
    if caller.topics is None:
        return
    if topics is None:
        raise GatewayError(
            "the token is limited to topics, and this call concerns the whole relay",
            hint="use a token that is not limited to topics",
            code="gateway.scope",
        )
    limit = caller.topics
    covers = limit.covers_writing if scope is Scope.PUBLISH else limit.covers
    if (refused := next(filterfalse(covers, topics), None)) is not None:
        if limit.covers(refused):
            raise GatewayError(
                "the token may only read this topic",
                hint="/v1/limits lists what it allows",
                code="gateway.scope",
            )
        # Which topic is not said: that of a lane would be news to the caller.
        by_prefix = "; for a prefix, name the topic in the header Luxrelay-Topic"
        raise GatewayError(
            "the token does not allow this topic",
            hint=f"/v1/limits lists what it allows{by_prefix if limit.all_prefixes else ''}",
            code="gateway.scope",
        )


def authorize_senders(caller: Caller, key_fields: Iterable[bytes]) -> None:
    """Raise `GatewayError` (``gateway.scope``) unless a caller may publish what these keys sign."""
    if caller.senders is not None and not caller.senders >= set(map(key_address, set(key_fields))):
        raise GatewayError(
            "the token does not allow this sender's key",
            hint="get a token that lists the key's address",
            code="gateway.scope",
        )


def client_key(text: str) -> bytes:
    """Return what a client is counted under: its IPv4 address, or the /64 of its IPv6 one."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return b"?"
    mapped = getattr(address, "ipv4_mapped", None)
    return mapped.packed if mapped is not None else address.packed[:8]
