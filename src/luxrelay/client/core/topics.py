"""`Topics`: the topics of one subscriber, and the one that a message was signed for."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import chain
from typing import Final, cast
from urllib.parse import quote

from luxrelay.bus import NamespaceId, lane, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.unnamed_topic import UnnamedTopic as UnnamedTopic  # noqa: PLC0414
from luxrelay.client.values import Message
from luxrelay.errors import BusArgumentError, ClientArgumentError, ClientRemoteError

NAMES_CHARS_MAX: Final = 4096
"""Size of the header that names topics."""
_lane: Final = lru_cache(maxsize=1024)(lane)
"""Each message is looked up when it arrives, and again when the application takes it."""


def checked_topic(topic: object) -> str:
    """Return one topic; raise `ClientArgumentError` for anything else."""
    if not isinstance(topic, str):
        what, hint = (
            f"str is expected, not {type(topic).__name__}",
            'give one topic as text, such as "/chat/1/room"',
        )
        raise ClientArgumentError(what, where="topic", hint=hint)
    return topic


def name_or_id(topic: object) -> str:
    """Return a topic's name, or an `UnnamedTopic` for an id; raise as `checked_topic` does."""
    if isinstance(topic, bytes) and len(topic) == NAMESPACE_BYTES:
        return UnnamedTopic(topic.hex())
    return checked_topic(topic)


def require_record_key(key: str, where: str = "key") -> None:
    """Raise `ClientArgumentError` unless a record can have this key."""
    try:
        MessageEnvelope(key=key, deleted=True).encode()
    except BusArgumentError as error:
        raise ClientArgumentError(error.what, where=where) from error


def namespace_of(topic: object) -> NamespaceId:
    """Return the id of one topic; raise `ClientArgumentError` for anything else."""
    if isinstance(topic, UnnamedTopic):
        return topic.id
    try:
        return topic_namespace(checked_topic(topic))
    except UnicodeEncodeError as error:
        raise ClientArgumentError("the topic is not UTF-8", where="topic") from error


class Topics:
    """One or more topics, by name or by id, each once, in the order given."""

    def __init__(self, given: object) -> None:
        is_list = isinstance(given, Iterable) and not isinstance(given, str | bytes)
        listed = list(cast("Iterable[object]", given)) if is_list else [given]
        if not listed or not all(isinstance(each, str | bytes) for each in listed):
            raise ClientArgumentError(
                "one topic or a list of topics is expected",
                where="topic",
                hint='give text, such as "/chat/1/room" or ["/orders/1/new", "/orders/1/paid"]',
            )
        names = [name_or_id(each) for each in listed]
        if len({isinstance(each, UnnamedTopic) for each in names}) > 1:
            hint = "open a subscriber for each kind"
            raise ClientArgumentError("names and ids are mixed", where="topic", hint=hint)
        self.names: dict[NamespaceId, str] = {
            namespace_of(x): x if isinstance(x, UnnamedTopic) else str(x) for x in names
        }
        """Maps each topic's namespace id to its name."""

    @property
    def scopes(self) -> Sequence[NamespaceId | str]:
        """What to ask a relay for, to get the heads of all their lanes."""
        return list(self.names)

    @property
    def named(self) -> Sequence[str]:
        """The topics that calls about them have to name."""
        return list(self.names.values())

    async def look_up(self, relay: ReadRelay, topic: NamespaceId) -> None:
        """Let `includes` and `find` know whether a topic is one of them; here they always do."""

    def follow(self, name: str) -> None:
        """Take the name of the topic whose messages a stream sends next; here all are known."""

    def includes(self, topic: NamespaceId) -> bool:
        """Return whether a topic is among the subscriber's."""
        return topic in self.names

    def name_of(self, topic: NamespaceId | None, claimed: str | None = None) -> str | None:
        """Return the name of a gap's topic, given the id and the name that a relay has sent."""
        del claimed
        if topic is None:
            return self.named[0] if len(self.names) == 1 else None
        return self.names.get(topic)

    def covering(self, name: str | None) -> Sequence[NamespaceId]:
        """Return the keys of `names` under which a topic is read."""
        return () if name is None else [namespace_of(name)]

    def forget_unused(self, horizon_ms: int, now_ms: int, queued: Iterable[NamespaceId]) -> None:
        """Drop the learnt names that the horizon has passed; here there are none."""

    def split(self, count_max: int) -> list[Topics]:
        """Return the topics in parts that each fit one stream, and their names one header."""
        parts: list[list[str]] = [[]]
        chars = 0
        for name in self.names.values():
            size = len(quote(name)) + 1
            if parts[-1] and (len(parts[-1]) >= count_max or chars + size > NAMES_CHARS_MAX):
                parts.append([])
                chars = 0
            parts[-1].append(name)
            chars += size
        return [self] if len(parts) == 1 else [Topics(each) for each in parts]

    def find(self, message: Message) -> str | None:
        """Return the topic of a message; None if it has another.

        The parent is only the relay's word. The signed lane proves it, by the sender's key.
        """
        header = message.header
        for parent in chain((message.parent,), self.names):
            if parent in self.names and (
                header.namespace_id == parent
                or header.namespace_id == _lane(parent, header.sender_pub_key)
            ):
                return self.names[parent]
        return None

    def is_parent(self, message: Message) -> bool:
        """Return whether a message is of one of the topics, and names that one as its parent."""
        header, parent = message.header, message.parent
        name = header.namespace_id
        return self.includes(parent) and name in (parent, _lane(parent, header.sender_pub_key))

    def checked(self, message: Message) -> Message:
        """Return a message with the parent that its lane proves; raises as `of` does."""
        if self.is_parent(message):
            return message
        return replace(message, parent=namespace_of(self.of(message)))

    def of(self, message: Message) -> str:
        """Return the topic of a message that a relay has sent for these topics.

        Raises:
            ClientRemoteError: it has another.

        """
        if (name := self.find(message)) is None:
            where = f"lane {message.header.namespace_id.hex()[:12]}"
            raise ClientRemoteError("the relay sent a message of another topic", where=where)
        return name
