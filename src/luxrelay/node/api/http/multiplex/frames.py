"""The frames that a client sends on a multiplexed WebSocket, each declared once, and their decoder.

What the two subprotocols share is declared with the first one: a subscription in
`subscribe_request.py`, a join and a report in `group_frames.py`, messages in `request_bodies.py`.
"""

import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.json_objects import JsonObject, json_field, undecoded
from luxrelay.node.api.http.json_types import (
    BOOLEAN,
    NAMESPACE_ID,
    NUMBER_MAX,
    TOPIC,
    JsonType,
    array,
    checked,
    string,
    unchecked,
)
from luxrelay.node.api.http.replicas import ReplicaMembers
from luxrelay.node.api.http.subscribe_request import PositionsMessage
from luxrelay.node.core.access.topic_limit import TOPICS_MAX

SUBPROTOCOL: Final = "luxrelay.v2"
PARTS_OFFER: Final = "luxrelay.parts"
"""A client offers this subprotocol to ask for long messages in parts."""
WITNESS_OFFER: Final = "luxrelay.witness"
"""This subprotocol marks a socket that only watches heads, and must not displace a subscriber."""
CREDIT_BYTES: Final = 1024 * 1024
"""What a subscription starts with, unless its ``open`` says otherwise."""
LANES_MAX: Final = 256
"""Lanes that one request may name."""
_LENGTH_BYTES: Final = 4
_MEMO_BYTES: Final = 1024
_ID: Final = re.compile(rb'"id": ?([0-9]+)')
_ID_DIGITS: Final = re.compile(rb"0|[1-9][0-9]{0,14}")


def is_number(value: object) -> bool:
    """Return whether a value can be the id of a request or of a stream."""
    return type(value) is int and 0 <= value <= NUMBER_MAX


_NUMBER: Final = checked(is_number, "a whole number below 2^53")
_OBJECT: Final = checked(lambda x: isinstance(x, dict), "an object")
_TOKEN: Final = checked(lambda x: isinstance(x, str) and x.isascii(), "a token")
_TOPICS: Final = array(TOPIC, TOPICS_MAX)


class LaneEntry(JsonObject):
    """A lane that a request asks about."""

    topic: str = json_field(TOPIC, "")
    namespace: NamespaceId | None = json_field(NAMESPACE_ID, None)
    """Names the topic by its id, if the client withholds the name."""
    lane: NamespaceId = json_field(NAMESPACE_ID)
    empty: bool = json_field(BOOLEAN, False)
    """A publish stores nothing unless the lane has no sequence yet."""

    @property
    def parent(self) -> NamespaceId:
        """The id of its topic."""
        return self.namespace or topic_namespace(self.topic)

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """Require one of ``topic`` and ``namespace`` as well."""
        _OBJECT.decode(value, where)
        if not cls.has_names(value) or ("topic" in value) == ("namespace" in value):
            raise GatewayError("expected lane, and either topic or namespace", where=where)


_LANES: Final = array(JsonType(LaneEntry.decode), LANES_MAX)


class ClientFrame(JsonObject):
    """The base of the frames that a client sends on a multiplexed WebSocket.

    Each subclass is a frame, whose ``type`` is the class's name in lower case.
    """

    ignored = ("type",)


class Publish(ClientFrame):
    """A frame that asks the relay to store messages."""

    id: int = json_field(_NUMBER)
    topics: Sequence[str] = json_field(_TOPICS, ())
    publisher: str = json_field(string(64), "")
    lanes: Sequence[LaneEntry] = json_field(_LANES, ())
    messages: object = json_field(unchecked(), None)
    """The messages, if the frame came as text; a worker thread decodes them."""
    replication: dict[str, Any] = undecoded(ReplicaMembers)


class Lanes(ClientFrame):
    """Describe lanes to their sender."""

    id: int = json_field(_NUMBER)
    lanes: Sequence[LaneEntry] = json_field(_LANES)


class Refresh(ClientFrame):
    """A frame that replaces the connection's token."""

    id: int = json_field(_NUMBER)
    token: str = json_field(_TOKEN)


class Open(ClientFrame):
    """Start a subscription, join a group, or watch heads."""

    stream: int = json_field(_NUMBER)
    credit: int = json_field(_NUMBER, CREDIT_BYTES)
    subscribe: dict[str, Any] | None = json_field(_OBJECT, None)
    join: dict[str, Any] | None = json_field(_OBJECT, None)
    heads: dict[str, Any] | None = json_field(_OBJECT, None)

    def __post_init__(self) -> None:
        if (self.subscribe, self.join, self.heads).count(None) != 2:
            raise GatewayError("expected either subscribe, join or heads", where="open")


class Positions(ClientFrame):
    """Continue the positions of a subscription by pattern."""

    stream: int = json_field(_NUMBER)
    part: dict[str, Any] = undecoded(PositionsMessage)


class Credit(ClientFrame):
    """Let a subscription send more."""

    stream: int = json_field(_NUMBER)
    bytes: int = json_field(_NUMBER)


class Report(ClientFrame):
    """Settle the messages of a group's member."""

    stream: int = json_field(_NUMBER)
    report: dict[str, Any] = undecoded()
    """A `ReportMessage`; decoding it is only paid for if the stream is open."""


class Close(ClientFrame):
    """A frame that ends a stream."""

    stream: int = json_field(_NUMBER)


class Ping(ClientFrame):
    """A frame that asks for a ``pong``."""

    id: int | None = json_field(_NUMBER, None)


class Watch(ClientFrame):
    """Ask what the relay can do, and for a ``fitness`` frame whenever that changes."""

    id: int = json_field(_NUMBER)


FRAMES: Final = {each.__name__.lower(): each for each in ClientFrame.__subclasses__()}
"""The class of each client frame, by its ``type``."""


def type_of(value: object) -> type[ClientFrame] | None:
    """Return the kind of frame that a parsed message claims to be."""
    name = value.get("type") if isinstance(value, dict) else None
    return FRAMES.get(name) if isinstance(name, str) else None


def name_count(value: object) -> int:
    """Return at most how many topics and lanes `decode` finds in a parsed request."""
    if not isinstance(value, dict):
        return 0
    topics, lanes = value.get("topics"), value.get("lanes")
    count = min(len(topics), TOPICS_MAX) if isinstance(topics, list) else 0
    return count + (2 * min(len(lanes), LANES_MAX) if isinstance(lanes, list) else 0)


def split(message: str | bytes) -> tuple[bytes, memoryview | None]:
    """Return the JSON of a message, and the bytes that follow it in a binary one.

    Raises:
        GatewayError: a binary message ends inside its JSON.

    """
    if isinstance(message, str):
        return message.encode("utf-8", "surrogatepass"), None
    end = _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES], "big")
    if end > len(message):
        raise GatewayError("the message ends inside its JSON", where="length")
    return message[_LENGTH_BYTES:end], memoryview(message)[end:]


def decode(value: Any, *, binary: bool) -> ClientFrame:
    """Return the frame in the parsed JSON of a message.

    Raises:
        GatewayError: it is invalid; ``where`` names the member.

    """
    kind = type_of(value)
    if kind is None or (binary and kind is not Publish):
        expected = "publish" if binary else ", ".join(FRAMES)
        raise GatewayError(f"expected an object whose type is one of: {expected}", where="type")
    frame = kind.decode(value, value["type"])
    if kind is Publish and binary == ("messages" in value):
        raise GatewayError("expected messages either in JSON or as bytes", where="publish.messages")
    return frame


class KnownPublish(NamedTuple):
    """A ``publish`` that is an earlier one with another id."""

    id: int
    frame: Publish
    price_us: float


class PublishMemo:
    """The last plain ``publish`` of a connection; most that follow differ only in id and body."""

    def __init__(self) -> None:
        self._around = b"", b""
        """Its JSON before and after the id."""
        self._frame: Publish | None = None
        self._price_us = 0.0

    def keep(self, text: bytes, frame: Publish, price_us: float) -> None:
        """Remember a frame that was decoded from the JSON of a binary message."""
        # Without nested objects, the only member named "id" is the frame's own.
        plain = len(text) <= _MEMO_BYTES and not (
            frame.lanes or frame.replication.keys() - {"replicas"}
        )
        if plain and (found := _ID.search(text)):
            self._around = text[: found.start(1)], text[found.end(1) :]
            self._frame, self._price_us = frame, price_us

    def find(self, text: bytes) -> KnownPublish | None:
        """Return the remembered frame if a text differs from it only in its id."""
        before, after = self._around
        if self._frame and text.startswith(before) and text.endswith(after):
            number = text[len(before) : len(text) - len(after)]
            if _ID_DIGITS.fullmatch(number):
                return KnownPublish(int(number), self._frame, self._price_us)
        return None


def without_names(subscribe: dict[str, Any]) -> tuple[dict[str, Any], Sequence[str]]:
    """Return a subscription with its ``topics`` among its ``namespaces``, and those names."""
    rest = dict(subscribe)
    topics = _TOPICS.decode(rest.pop("topics", []), "subscribe.topics")
    if isinstance(given := rest.get("namespaces", []), list):
        rest["namespaces"] = [*given, *(topic_namespace(each).hex() for each in topics)]
    return rest, topics
