"""The stream ``heads``: its request, and the loop that sends a `HeadWatch`.

Source: docs/development/multiplexing.md.
"""

from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.topics import WATCHED_TOPICS_MAX
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.event_json import json_text
from luxrelay.node.api.http.json_objects import JsonObject, json_field
from luxrelay.node.api.http.json_types import HEX, NAMESPACE_ID, TOPIC, array, integer
from luxrelay.node.api.http.multiplex.stream_socket import StreamSocket
from luxrelay.node.api.http.subscribe_request import PATTERNS
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.relay import Relay

_EVERY: Final = integer(100, 3_600_000, "milliseconds from 100 to 3,600,000")


class HeadsRequest(JsonObject):
    """The member ``heads`` of ``open``."""

    topics: Sequence[str] = json_field(array(TOPIC, WATCHED_TOPICS_MAX), ())
    namespaces: Sequence[NamespaceId] = json_field(array(NAMESPACE_ID, WATCHED_TOPICS_MAX), ())
    patterns: Sequence[TopicPattern] = json_field(PATTERNS, ())
    every_ms: int = json_field(_EVERY, 5000)
    cursor: bytes = json_field(HEX, b"")

    def __post_init__(self) -> None:
        if bool(self.patterns) == bool(self.topics or self.namespaces):
            raise GatewayError("expected either patterns, or topics or namespaces", where="heads")


async def send_heads(
    relay: Relay,
    caller: Caller,
    request: HeadsRequest,
    socket: StreamSocket,
    started: Callable[[], None],
) -> NoReturn:
    """Send reports until cancelled; raises `GatewayError` if the caller may read nothing."""
    if request.patterns:
        watching = relay.heads.of_patterns(caller, request.patterns, request.cursor)
    else:
        topics = list({*request.namespaces, *map(topic_namespace, request.topics)})
        named = relay.with_topics(caller, request.topics)
        watching = relay.heads.of_topics(named, topics, request.cursor)
    account = relay.rates.account(caller)
    with watching as watch:
        started()
        while True:
            if not watch.is_listing:
                await watch.wait()
            await account.charge(Price.TURN)
            async with socket.turn():
                ends, cursor = await watch.page()
                if ends or cursor:
                    heads = {"type": "heads", "heads": [each.to_json() for each in ends]}
                    text = json_text(heads | {"cursor": cursor} if cursor else heads)
                    account.settle(Price.ROW * len(ends) + price_of_bytes(len(text)))
                    await socket.send([text])
            if not watch.is_listing:
                await trio.sleep(request.every_ms / 1000)
