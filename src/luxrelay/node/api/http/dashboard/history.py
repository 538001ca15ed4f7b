"""The route that gives the dashboard a page of a topic's history as decoded records."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.encryption.keyring import has_keyring
from luxrelay.bus.model.history import HISTORY_LIMIT_DEFAULT, cursor_of
from luxrelay.bus.records.pack import record_id
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.dashboard.records import (
    LETTER_CHARS_MAX,
    ShownRecord,
    newest_first,
    record_json,
)
from luxrelay.node.api.http.exchange import HttpAnswer, HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import HISTORY_CURSOR, Param, hex_of, text_of
from luxrelay.node.api.http.routes import LIMIT, problem_answers
from luxrelay.node.api.http.subscribe_request import topic_of_query
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.fitness.assessment import Fitness
from luxrelay.node.core.history.topic_page import HistoryAnswer
from luxrelay.node.core.relay import Relay
from luxrelay.node.store import StoredMessage

PAGE_BYTES_MAX: Final = 2 * 1024 * 1024
"""A page ends with the message that takes its decoded records beyond this."""
_RECORD_BYTES: Final = 256
"""The approximate bytes that a record takes in a page, apart from its payload and attributes."""


def history_route(relay: Relay, bound_network: str) -> Route:
    """Return ``GET /dashboard/history``; tokens and limits apply as they do to ``/v1/history``."""

    def encode(found: HistoryAnswer, fitness: Fitness, *, is_encrypted: bool) -> Response:
        messages, cursor, size_bytes = [], found.page.next_cursor.hex(), 0
        for message in found.page.messages:
            records = list(
                newest_first(message.header, message.blob, message.excerpt, bound_network)
            )
            messages.append(_message_json(message, records))
            size_bytes += sum(map(_size_of, records))
            if size_bytes > PAGE_BYTES_MAX and message is not found.page.messages[-1]:
                cursor = cursor_of(message.header)
                break
        page = {"messages": messages, "nextCursor": cursor, "isEncrypted": is_encrypted}
        return as_json({**page, **fitness.impaired_json()})

    async def answer(request: HttpRequest) -> Response:
        values = request.values
        limit = values["limit"] or HISTORY_LIMIT_DEFAULT
        queries = relay.queries(request.caller)
        topic = topic_of_query(values)
        is_encrypted = False
        with suppress(GatewayError):  # the history says whether a topic may be read
            is_encrypted = any(map(has_keyring, queries.policy(topic).policies))
        encode_page = partial(encode, is_encrypted=is_encrypted)
        return await queries.history(topic, limit, values["before"] or b"", encode_page)

    content = {"application/json": {"type": "object"}}
    return Route(
        method="GET",
        path="/dashboard/history",
        scope=Scope.READ,
        by_topic=True,
        summary="The dashboard's records of a topic, the newest first",
        sentence="Made for the page of this node; its answer changes with it.",
        params=(
            Param(name="topic", kind=text_of(1, 1024), sentence="In place of the namespace."),
            Param(name="namespace", kind=hex_of(20), sentence="The topic's id."),
            replace(LIMIT, default=HISTORY_LIMIT_DEFAULT),
            Param(name="before", kind=HISTORY_CURSOR, sentence="As for /v1/history."),
        ),
        answers={200: HttpAnswer("One page.", content)} | problem_answers(404),
        handler=answer,
    )


def _size_of(record: ShownRecord) -> int:
    attributes = record.envelope.attributes if record.envelope else {}
    size_bytes = sum(len(name) + len(value) for name, value in attributes.items())
    if record.letter is not None:
        size_bytes += 2 * LETTER_CHARS_MAX
    return _RECORD_BYTES + size_bytes + len(record.payload or b"")


def _message_json(message: StoredMessage, records: list[ShownRecord]) -> dict[str, Any]:
    header = message.header

    def place_json(index: int | None) -> dict[str, str]:
        own_id = header.content_id if index is None else record_id(header.content_id, index)
        return {"id": to_hex(own_id), "cursor": cursor_of(header, index)}

    return {
        "namespaceId": to_hex(header.namespace_id),
        "seq": header.seq,
        "timestamp": header.timestamp,
        "contentId": to_hex(header.content_id),
        "sender": to_hex(header.sender_address),
        "records": [place_json(each.place) | record_json(each) for each in records],
    }
