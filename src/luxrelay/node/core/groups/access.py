"""Who may join a group, and where its dead letters may go.

An acknowledgement takes a message from the other members, and a dead letter is a write. So the
right to read a topic is not enough for either. A member chooses a dead letter's text and time, so
the relay signs one only while the group has a valid token that could publish there itself.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any, Final

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.groups import DEAD_LETTERS, JoinRequest
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.topics.topic_warning import carry_hint
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.groups.values import GroupRecord, GroupSettings

Hosts = Callable[[NamespaceId], bool]
_TOKENS_MAX: Final = 64
"""Tokens that one group remembers; one valid token is enough, so the earliest may go."""


class MemberTokens:
    """The tokens that a group's members have shown at this relay; use it on the loop.

    They outlast their connections, because a job that kills its worker fails only when that is
    gone. They are neither saved nor sent to peers: a setting from a file or a peer proves no right.
    """

    def __init__(self) -> None:
        self._callers: dict[bytes, Caller] = {}

    def add(self, caller: Caller) -> None:
        """Remember a member's token."""
        self.discard(caller)
        self._callers[caller.token_digest or caller.key] = caller
        if len(self._callers) > _TOKENS_MAX:
            del self._callers[next(iter(self._callers))]

    def discard(self, caller: Caller) -> None:
        """Forget a token that its member has replaced."""
        self._callers.pop(caller.token_digest or caller.key, None)

    def allow(self, topic: str) -> bool:
        """Return whether one of them is still valid, and allows dead letters in a topic."""
        self._callers = {key: each for key, each in self._callers.items() if each.is_valid()}
        return any(not _refusal(each, topic) for each in self._callers.values())


def owner_of(caller: Caller) -> str:
    """Return whose groups a caller may join; empty for those of the operator's applications."""
    return "" if caller.trusted and Scope.PUBLISH in caller.scopes else caller.holder


def topics_named(request: JoinRequest, record: GroupRecord | None) -> list[str]:
    """Return the topics that a join may use, for a token that is limited to prefixes."""
    current = record.settings.dead_letters if record else ""
    return [request.topic, request.dead_letters or current or request.topic + DEAD_LETTERS]


def require_reader(caller: Caller, topic: str) -> None:
    """Raise `GatewayError` unless the caller has a token that may read the topic."""
    if not caller.name:
        raise GatewayError("joining a group needs a token", where="join", code="gateway.token")
    authorize(caller, Scope.READ, topics=[topic_namespace(topic)])


def require_owner(caller: Caller, record: GroupRecord) -> None:
    """Raise `GatewayError` unless the group is the caller's."""
    # The first member of a queue's group becomes its owner, but an end user cannot.
    if (record.created_ms or caller.token_digest) and record.owner != owner_of(caller):
        if not owner_of(caller):  # only the operator may learn who it is
            raise _taken(record)
        raise GatewayError(
            f"the group {record.name!r} belongs to another token",
            where="join.group",
            hint="a token that is read-only or limited to topics shares groups only with tokens of "
            "the same name; choose another group, or have the operator delete this one",
            code="gateway.scope",
        )


def require_retrier(naming: Callable[[list[str]], Caller], letters: str) -> None:
    """Raise `GatewayError` unless a caller may say that dead letters of a topic were put back.

    That hides them from the next retry, so it needs the operator's word and the right to write.
    ``naming`` returns the caller of a request that names some topics.
    """
    jobs = letters.removesuffix(DEAD_LETTERS)
    authorize(caller := naming([jobs, letters]), Scope.READ, topics=[topic_namespace(letters)])
    if caller.token_digest or not caller.name:
        raise GatewayError(
            "only the operator's tokens may retry or skip dead letters", code="gateway.scope"
        )
    if _refusal(caller, letters):
        authorize(caller, Scope.PUBLISH, topics=[topic_namespace(jobs)])


def _taken(record: GroupRecord) -> GatewayError:
    kind, _, name = record.owner.partition(":")
    who = f"the end user {record.owner}" if kind == "user" else f"the restricted token {name!r}"
    revoke = f"revoke-user {record.owner}" if kind == "user" else "revoke"
    # The remedy is not a hint, because clients replace that of this code with their own.
    return GatewayError(
        f"the group {record.name!r} belongs to another token: {who} has created it; to free the "
        f"name, end its members with `luxrelay node token {revoke}`, then `luxrelay group delete`",
        where="join.group",
        code="gateway.scope",
    )


def settings_given(request: JoinRequest) -> dict[str, Any]:
    """Return the settings that a join names."""
    names = (each.name for each in fields(GroupSettings))
    given = {name: value for name in names if (value := getattr(request, name)) is not None}
    if request.ordered is None:  # a member gives the two as one setting
        del given["by_key"]
    return given


def settings_for(
    caller: Caller, request: JoinRequest, before: GroupSettings, hosts: Hosts
) -> GroupSettings:
    """Return a group's settings once the caller has joined; blocks.

    Raises:
        GatewayError: the relay does not carry a topic, or the caller may not publish dead letters.

    """
    _require_hosted(request.topic, hosts, "join.topic")
    settings = replace(before, **settings_given(request))
    if caller.senders is not None and request.dead_letters is None:
        # Such a token cannot write dead letters, even if the saved group names a topic for them.
        return replace(settings, dead_letters="")
    if settings.dead_letters and (settings.max_attempts or request.dead_letters):
        _require_writable(caller, settings.dead_letters, hosts)
        return settings
    # Without a limit of attempts only a rejection needs the topic, so any reader may join.
    topic = settings.dead_letters or request.topic + DEAD_LETTERS
    if len(topic.encode()) > MAX_PATH_BYTES:
        return settings
    try:
        _require_writable(caller, topic, hosts)
    except GatewayError:  # nobody asked for it, and the group loses nothing without it
        topic = ""
    return replace(settings, dead_letters=topic)


def require_dead_letters(caller: Caller, topic: str) -> None:
    """Raise `GatewayError` unless the relay may publish dead letters to a topic for the caller."""
    if refusal := _refusal(caller, topic):
        raise GatewayError(
            refusal,
            where="join.deadLetters",
            hint="use a token that may, or join without a limit of attempts",
            code="gateway.scope",
        )


def _refusal(caller: Caller, topic: str) -> str:
    """Return why a token allows no dead letters in a topic; empty if it does."""
    if caller.senders is not None:
        return "the token allows only certain signing keys, and dead letters have the relay's"
    naming = replace(caller, topics=caller.topics and caller.topics.for_request([topic]))
    try:
        authorize(naming, Scope.PUBLISH, topics=[topic_namespace(topic)])
    except GatewayError:
        return "the token may not publish to the group's dead-letter topic"
    return ""


def _require_writable(caller: Caller, topic: str, hosts: Hosts) -> None:
    require_dead_letters(caller, topic)
    _require_hosted(topic, hosts, "join.deadLetters")


def _require_hosted(topic: str, hosts: Hosts, where: str) -> None:
    if not hosts(topic_namespace(topic)):
        raise GatewayError(
            f"the relay does not carry {topic[:200]}",
            where=where,
            hint=carry_hint(topic),
            code="gateway.absent",
        )
