"""The administrative calls of `Relay`: tokens, bans, connections, namespaces and groups."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.errors import GatewayError, PolicyError
from luxrelay.node.core.access.tokens import Token
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.groups.registry import Groups
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import BannedPeer, RelayParts
from luxrelay.node.core.topics.hosted import DOCUMENTS_MAX, HostedNamespace

DAYS_MAX: Final = 3650
BAN_S_MAX: Final = DAYS_MAX * 86_400
REQUESTS_PER_S_MAX: Final = 1_000_000
BYTES_PER_S_MAX: Final = 2**40
REASON_CHARS_MAX: Final = 200
TOPIC_CHARS_MAX: Final = 256
TOPIC_LISTS: Final = ("topics", "topicPrefixes", "readTopics", "readTopicPrefixes")
"""What limits a new token, in the order of `TopicLimit.of`."""


class Hosting(NamedTuple):
    """Which namespaces a relay hosts."""

    carry: str
    """``open`` or ``listed``."""
    followed_max: int
    namespaces: Sequence[HostedNamespace]
    in_cluster: bool
    """Whether it lists peers, which do not follow what it does."""


class Admin:
    """Calls for callers that `Relay.admit` has authorized with the scope ``admin``.

    Arguments of the type ``object`` come unchecked from a client and are validated here, so that
    every transport returns the same `GatewayError` for them.
    """

    def __init__(self, parts: RelayParts, work: WorkerPool, groups: Groups) -> None:
        self._parts = parts
        self._work = work
        self._groups = groups

    async def tokens(self) -> list[Token]:
        """Return the tokens that are not revoked."""
        return await self._work.run(self._parts.revoked_tokens.valid)

    async def new_token(
        self,
        name: object,
        scopes: object,
        *,
        days: object,
        requests_per_s: object,
        publish_bytes_per_s: object,
        limit: Mapping[str, object],
    ) -> tuple[str, Token]:
        """Create a token; return its text, which is not stored, and its record.

        ``limit`` has those of `TOPIC_LISTS` that the request gives.
        """
        if not isinstance(name, str):
            raise GatewayError("expected text", where="name")
        if not isinstance(scopes, list) or not all(isinstance(each, str) for each in scopes):
            raise GatewayError("expected a list of scopes", where="scopes")
        topics = _topic_limit(limit)
        create = partial(
            self._parts.tokens.new,
            name,
            scopes,
            self._parts.clock_ms(),
            days=_whole(days, DAYS_MAX, "days"),
            requests_per_s=_whole(requests_per_s, REQUESTS_PER_S_MAX, "requestsPerS"),
            publish_bytes_per_s=_whole(publish_bytes_per_s, BYTES_PER_S_MAX, "publishBytesPerS"),
            topics=topics.names if topics else (),
            topic_prefixes=topics.prefixes if topics else (),
            read_topics=topics.read_names if topics else (),
            read_topic_prefixes=topics.read_prefixes if topics else (),
        )
        return await self._work.run(create)

    async def revoke_token(self, token_id: str) -> Token:
        """Revoke a token and return its record; the peers are told afterwards."""
        revoke = self._parts.revoked_tokens.revoke_token
        return await self._work.run(partial(revoke, token_id, self._parts.clock_ms()))

    async def disconnect(self, peer_id: str) -> None:
        """Drop a peer's connection; it may connect again."""
        if not await self._parts.peers.disconnect(peer_id):
            raise GatewayError(
                "no such peer is connected",
                where=peer_id[:80],
                hint="GET /v1/peers of the gateway lists the peers",
                code="gateway.absent",
            )

    def bans(self) -> list[BannedPeer]:
        """Return every ban in force."""
        return self._parts.peers.bans()

    async def ban(self, peer_id: object, seconds: object, reason: object) -> None:
        """Ban a peer and drop its connection."""
        if type(seconds) is not int or not 1 <= seconds <= BAN_S_MAX:
            raise GatewayError(f"expected a whole number from 1 to {BAN_S_MAX}", where="seconds")
        if not isinstance(reason, str) or not 1 <= len(reason) <= REASON_CHARS_MAX:
            what = f"expected text of 1 to {REASON_CHARS_MAX} characters"
            raise GatewayError(what, where="reason")
        if not (isinstance(peer_id, str) and await self._parts.peers.ban(peer_id, seconds, reason)):
            raise GatewayError("expected a peer id in base58", where="peerId")

    def lift_ban(self, peer_id: str) -> None:
        """End a ban early."""
        if not self._parts.peers.lift(peer_id):
            raise GatewayError(
                "no such peer is banned",
                where=peer_id[:80],
                hint="GET /admin/v1/bans lists the bans",
                code="gateway.absent",
            )

    def namespaces(self) -> Hosting:
        """Return the hosted namespaces."""
        hosted = self._parts.hosted
        carry = "open" if hosted.everything else "listed"
        peers = self._parts.group_peers
        return Hosting(carry, hosted.followed_max, hosted.entries(), bool(peers and peers.listed))

    async def follow(
        self, namespace_id: bytes | None, topic: object, documents: Sequence[bytes]
    ) -> tuple[HostedNamespace, bool]:
        """Host a namespace, given by id or topic, durably; return it and whether it is new."""
        if (
            not isinstance(topic, str)
            or len(topic) > TOPIC_CHARS_MAX
            or bool(topic) == (namespace_id is not None)
        ):
            raise GatewayError("expected either namespaceId or contentTopic", where="body")
        namespace = topic_namespace(topic) if namespace_id is None else _namespace(namespace_id)
        hosted = self._parts.hosted
        add = partial(hosted.follow, namespace, content_topic=topic, documents=_signed(documents))
        try:
            with _writing():
                new = await self._work.run(add)
        except PolicyError as error:
            where = f"documents: {error.where}"
            raise GatewayError(error.what, where=where, hint=error.hint) from error
        await self._work.wait_and_run(self._parts.names.learn_configured)
        (entry,) = (each for each in hosted.entries() if each.namespace_id == namespace)
        return entry, new

    async def unfollow(self, namespace_id: NamespaceId) -> None:
        """Stop hosting a namespace."""
        with _writing():
            removed = await self._work.run(partial(self._parts.hosted.unfollow, namespace_id))
        if not removed:
            raise GatewayError(
                "the node does not follow the namespace",
                where=namespace_id.hex(),
                hint="GET /admin/v1/namespaces shows what it follows",
                code="gateway.absent",
            )

    async def reset_group(self, topic: object, name: object, to: object) -> None:
        """Have a consumer group go on from ``earliest``, ``latest`` or a time."""
        await self._groups.reset(_text(topic, "topic"), _text(name, "group"), to)

    async def delete_group(self, topic: object, name: object) -> None:
        """Delete a consumer group that has no members."""
        await self._groups.delete(_text(topic, "topic"), _text(name, "group"))


def _text(value: object, where: str) -> str:
    if not isinstance(value, str):
        raise GatewayError("expected text", where=where)
    return value


def _topic_limit(given: Mapping[str, object]) -> TopicLimit | None:
    """Return None if no list is given; empty lists are refused, not taken for every topic."""
    if not given:
        return None
    try:
        return TopicLimit.of(*(given.get(name, ()) for name in TOPIC_LISTS))
    except ValueError as error:
        raise GatewayError(str(error), where="topics") from error


def _whole(value: object, maximum: int, where: str) -> int:
    if type(value) is not int or not 0 <= value <= maximum:
        raise GatewayError(f"expected a whole number up to {maximum}", where=where)
    return value


def _namespace(value: bytes) -> NamespaceId:
    if len(value) != c.NAMESPACE_BYTES or not any(value):
        raise GatewayError("expected a namespace id of 20 bytes, not all zero", where="namespaceId")
    return NamespaceId(value)


def _signed(documents: Sequence[bytes]) -> list[SignedPolicy]:
    if len(documents) > DOCUMENTS_MAX:
        raise GatewayError(f"expected a list of {DOCUMENTS_MAX} at most", where="documents")
    policies = []
    for index, each in enumerate(documents):
        try:
            policies.append(SignedPolicy.decode(each))
        except PolicyError as error:
            raise GatewayError(error.what, where=f"documents[{index}]", hint=error.hint) from error
    return policies


@contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise GatewayError(
            f"the list of followed namespaces cannot be written: {error.strerror}",
            where="data_dir",
            hint="check the relay's disk; nothing has changed",
            code="gateway.fault",
        ) from error
