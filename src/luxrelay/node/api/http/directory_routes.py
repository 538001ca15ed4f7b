"""The HTTP routes that list topics by name, and the lanes that have changed."""

import json
from functools import partial
from typing import Final

from luxrelay.bus.answers import Head
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.topics import CHANGED_TOPICS_MAX, ChangedLanes
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.topics.patterns import EVERY_NAME
from luxrelay.node.api.http.exchange import HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import PATTERN, Param, cursor_of, hex_of, several, text_of
from luxrelay.node.api.http.routes import LIMIT, read
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.topics.listing import SEARCHED_MAX, Listed

_PARAMS: Final = (
    Param(
        name="pattern",
        kind=PATTERN,
        sentence="Such as /fleet/1/* or /fleet/**; without it every name.",
    ),
    LIMIT,
    Param(
        name="cursor",
        kind=cursor_of(NAMESPACE_BYTES + MAX_PATH_BYTES),
        default=b"",
        sentence="nextCursor of the previous page, from any relay.",
    ),
)


def directory_routes(relay: Relay) -> list[Route]:
    """Return those of the public listener."""
    return [
        read(
            "/v1/directory",
            partial(_topics, relay),
            "Topics whose names the relay knows, in the order of their names",
            "Directory",
            *_PARAMS,
            Param(name="namespace", kind=hex_of(20), sentence="Only the topic with this id."),
            Param(
                name="contains",
                kind=text_of(1, 256),
                default="",
                sentence="Only names with this text, in any case. A page looks at "
                f"{SEARCHED_MAX:,} names at most, so go on while there is a nextCursor.",
            ),
            sentence="A name is text that a publisher chose: escape it before you show it.",
            by_topic=True,
        ),
        read(
            "/v1/directory/heads",
            partial(_heads, relay),
            "Heads of the lanes of all topics that match a pattern",
            "Heads",
            *_PARAMS,
            by_topic=True,
        ),
        read(
            "/v1/changes",
            partial(_changes, relay),
            "Lanes that have changed since an earlier call, the newest change first",
            "Changes",
            *_PARAMS[:2],
            Param(
                name="namespaces",
                kind=several(hex_of(NAMESPACE_BYTES), CHANGED_TOPICS_MAX),
                sentence="The ids of topics, with commas between them, instead of a pattern.",
            ),
            Param(
                name="cursor",
                kind=cursor_of(64),
                default=b"",
                sentence="nextCursor of this relay's previous answer.",
            ),
            sentence="Unless `complete` is true, older changes are left out.",
            by_topic=True,
        ),
    ]


async def _changes(relay: Relay, request: HttpRequest) -> Response:
    def encode(changed: ChangedLanes) -> Response:
        return as_json(changed.to_json())

    queries, values = relay.queries(request.caller), request.values
    wanted = values["namespaces"] or values["pattern"] or EVERY_NAME
    return await queries.changes(wanted, values["limit"], values["cursor"], encode)


async def _topics(relay: Relay, request: HttpRequest) -> Response:
    def encode(listed: Listed) -> Response:
        topics = [each.to_json() for each in listed.topics]
        value = {"topics": topics, "nextCursor": listed.cursor.hex(), "unnamed": listed.unnamed}
        # In ASCII, so that no name can steer the terminal of somebody who uses curl.
        return Response(body=json.dumps(value, separators=(",", ":")).encode() + b"\n")

    queries, values = relay.queries(request.caller), request.values
    wanted = values["namespace"] or values["pattern"] or EVERY_NAME
    return await queries.topics(
        wanted, values["limit"], values["cursor"], encode, values["contains"]
    )


async def _heads(relay: Relay, request: HttpRequest) -> Response:
    fitness = relay.parts.fitness.current

    def encode(heads: list[Head], cursor: bytes) -> Response:
        listed = [each.to_json() for each in heads]
        return as_json({"heads": listed, "nextCursor": cursor.hex(), **fitness.to_json()})

    queries, values = relay.queries(request.caller), request.values
    pattern = values["pattern"] or EVERY_NAME
    return await queries.pattern_heads(pattern, values["limit"], values["cursor"], encode)
