"""Decodes a subscription from a ``subscribe`` message or from the query of a URL."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.bus.model.requests import (
    BLOBS,
    GAP_WAIT_MS_MAX,
    HANDLED_BYTES,
    HANDLED_MAX,
    LAST_MAX,
    PREFIX_BYTES_MAX,
    RATE_MAX,
    SENDERS_MAX,
    SubscribeRequest,
)
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.bus.topics.patterns import PATTERNS_MAX, TopicPattern
from luxrelay.errors import BusArgumentError, GatewayError
from luxrelay.node.api.http.event_ids import JournalCursor
from luxrelay.node.api.http.json_objects import SocketMessage, json_field
from luxrelay.node.api.http.json_types import (
    BOOLEAN,
    HEX,
    NAMESPACE_ID,
    JsonType,
    array,
    enum,
    hex_string,
    integer,
    mapping,
)
from luxrelay.node.api.http.parameters import decode_pattern
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.subscriptions.values import sender_of_any

_NO_NAMESPACES: Final = "expected a list of namespace ids"


def _namespaces(config: GatewayConfig) -> JsonType:
    most = config.subscription_namespaces_max

    def decode(value: Any, where: str) -> tuple[NamespaceId, ...]:
        if not isinstance(value, list):
            raise GatewayError(_NO_NAMESPACES, where=where)
        if len(value) > most:
            raise GatewayError(f"more than {most} namespaces", where=where)
        return tuple(dict.fromkeys(NAMESPACE_ID.decode(each, where) for each in value))

    return JsonType(decode)


def _patterns(value: Any, where: str) -> tuple[TopicPattern, ...]:
    if not isinstance(value, list) or not 0 < len(value) <= PATTERNS_MAX:
        raise GatewayError(f"expected a list of 1 to {PATTERNS_MAX} patterns", where=where)
    return tuple(decode_pattern(each, where) for each in value)


def _seq(value: Any, where: str, alternative: str = "") -> int:
    if isinstance(value, str) and value.isascii() and value.isdecimal() and len(value) <= 20:
        value = int(value)
    if type(value) is not int or not 0 <= value <= c.MAX_U64:
        raise GatewayError(f"expected a sequence number{alternative}", where=where)
    return value


def _after(value: Any, where: str) -> int | None:
    return None if value == "latest" else _seq(value, where, ' or "latest"')


def _by_lane(config: GatewayConfig) -> JsonType:
    most = max(NAMED_MAX, config.subscription_lanes_max)
    return mapping(NAMESPACE_ID, JsonType(_seq), most, "lanes", indexed=True)


def _sender(value: Any, where: str) -> bytes:
    try:
        return sender_of_any(HEX.decode(value, where))
    except BusArgumentError as error:
        raise GatewayError(error.what, where=where) from error


def _prefix(value: Any, where: str) -> Any:
    if len(found := HEX.decode(value, where)) > PREFIX_BYTES_MAX:
        raise GatewayError(f"expected {PREFIX_BYTES_MAX} bytes at most", where=where)
    return found


PATTERNS: Final = JsonType(_patterns)
_GAP_WAIT: Final = integer(0, GAP_WAIT_MS_MAX, f"milliseconds up to {GAP_WAIT_MS_MAX}")
_RATE: Final = integer(0, RATE_MAX, f"messages a second up to {RATE_MAX}")
_LAST: Final = integer(1, LAST_MAX, f"a number from 1 to {LAST_MAX}")
_SINCE: Final = integer(1, c.MAX_U64, "Unix milliseconds above 0")
_HANDLED: Final = hex_string(HANDLED_BYTES, f"{2 * HANDLED_BYTES} hex digits each")


class SubscribeMessage(SocketMessage, SubscribeRequest):
    """The ``subscribe`` message; `decode_subscribe` also checks that its members fit together."""

    prefers_repeats: ClassVar[bool] = True

    namespaces: Sequence[NamespaceId] = json_field(_namespaces, ())
    patterns: Sequence[TopicPattern] = json_field(PATTERNS.or_null(()), ())
    after: int | None = json_field(JsonType(_after), 0)
    last: int = json_field(_LAST.or_null(0), 0)
    since_ms: int = json_field(_SINCE.or_null(0), 0, name="since")
    positions: Mapping[NamespaceId, int] = json_field(_by_lane, {})
    timestamps: Mapping[NamespaceId, int] = json_field(_by_lane, {})
    lanes: bool = json_field(BOOLEAN, True)
    gap_wait_ms: int | None = json_field(_GAP_WAIT, None)
    ordered: bool = json_field(BOOLEAN, False)
    senders: Sequence[bytes] = json_field(array(JsonType(_sender), SENDERS_MAX), ())
    max_rate: int = json_field(_RATE, 0)
    blobs: str = json_field(enum(*BLOBS, expected=f"one of {', '.join(BLOBS)}"), "held")
    displaced: bool = json_field(BOOLEAN, False)
    payload_prefix: bytes = json_field(JsonType(_prefix), b"")
    handled: frozenset[bytes] | None = json_field(
        array(_HANDLED, HANDLED_MAX).then(frozenset), None
    )
    progress: bool = json_field(BOOLEAN, False)
    format: str = json_field(enum("json", "binary"), "json")
    more: bool = json_field(BOOLEAN, False)
    """A `PositionsMessage` follows."""


class PositionsMessage(SocketMessage):
    """The ``positions`` message, with the positions for which a ``subscribe`` had no room."""

    positions: Mapping[NamespaceId, int] = json_field(_by_lane, {})
    timestamps: Mapping[NamespaceId, int] = json_field(_by_lane, {})
    more: bool = json_field(BOOLEAN, False)


def decode_subscribe(value: dict[str, Any], config: GatewayConfig) -> SubscribeMessage:
    """Return the request in a ``subscribe`` message.

    Raises:
        GatewayError: it is invalid; ``where`` names the member.

    """
    asked = SubscribeMessage.decode(value, "subscribe", config)
    if not (asked.namespaces or asked.patterns):
        raise GatewayError(_NO_NAMESPACES, where="subscribe.namespaces")
    if asked.patterns and (asked.namespaces or asked.ordered or not asked.lanes):
        what = "patterns go with neither topics, namespaces, ordered nor lanes: false"
        raise GatewayError(what, where="subscribe.patterns")
    if sum((bool(asked.last), bool(asked.since_ms), asked.after != 0)) > 1:
        raise GatewayError("expected only one of after, last and since", where="subscribe")
    if (asked.last or asked.since_ms) and not asked.lanes:
        raise GatewayError("last and since are for a topic with its lanes", where="subscribe.lanes")
    return replace(asked, timestamps=valid_timestamps(asked)) if asked.timestamps else asked


def valid_timestamps(message: SubscribeMessage | PositionsMessage) -> dict[NamespaceId, int]:
    """Return the timestamps of the lanes that have a position above 0 in the same message."""
    return {lane: ms for lane, ms in message.timestamps.items() if message.positions.get(lane)}


def message_of_query(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``subscribe`` message that the query of a WebSocket's handshake stands for."""
    plain = ("after", "lanes", "format", "ordered", "blobs", "displaced")
    given = {name: values[name] for name in (*plain, "last", "since") if values[name] is not None}
    if values["pattern"] is not None:
        given["patterns"] = [values["pattern"].text]
    return {"namespaces": [values["namespace"].hex()] if values["namespace"] else []} | given


def topic_of_query(values: Mapping[str, Any]) -> NamespaceId:
    """Return the topic that a query gives by name or by id."""
    if (values["topic"] is None) == (values["namespace"] is None):
        raise GatewayError(
            "expected either topic or namespace", where="query", hint="such as ?topic=/chat/1/room"
        )
    return NamespaceId(values["namespace"] or topic_namespace(values["topic"]))


def message_of_event_query(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``subscribe`` message that the query of an event stream stands for."""
    only_pattern = values["pattern"] and not (values["topic"] or values["namespace"])
    topic = None if only_pattern else topic_of_query(values)
    return message_of_query({**values, "namespace": topic, "format": "json"})


def decode_event_subscribe(
    message: Any, values: Mapping[str, Any], config: GatewayConfig
) -> SubscribeRequest:
    """Return the request of an event stream, which resumes after the id that its client sends."""
    if not isinstance(message, dict) or message.get("format", "json") != "json":
        raise GatewayError("expected a subscribe object with the format json", where="body")
    if message.get("more"):
        raise GatewayError("only a WebSocket takes more positions", where="subscribe.more")
    if (resumed := _event_id(values)) is not None:
        # A lane that the id does not name has begun since: "latest" would skip its messages.
        message = message | {"after": 0, "positions": {k.hex(): seq for k, seq in resumed.items()}}
        message["timestamps"] = {k.hex(): ms for k, ms in resumed.timestamps.items()}
        message |= {"last": None, "since": resumed.since_ms or None}
    if not values["follow"]:  # or it would end before what waits behind a gap
        message = message | {"gapWaitMs": 0}
    return replace(decode_subscribe(message, config), resumed=resumed is not None)


def event_cursor(values: Mapping[str, Any]) -> JournalCursor | None:
    """Return the cursor in the id that the client of an event stream sends."""
    return None if (resumed := _event_id(values)) is None else resumed.cursor


def event_packs(values: Mapping[str, Any]) -> Mapping[bytes, int]:
    """Return the packs that this id lies in, each with its next index."""
    return {} if (resumed := _event_id(values)) is None else resumed.packs


def _event_id(values: Mapping[str, Any]) -> Any:
    # A browser reconnects with the first URL and a newer header.
    return values["resume"] if values["last-event-id"] is None else values["last-event-id"]
