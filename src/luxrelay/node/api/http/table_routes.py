"""The HTTP routes that read the table of a topic."""

from base64 import b64encode
from functools import partial
from typing import Any, Final

import trio

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.records.envelope import KEY_BYTES_MAX
from luxrelay.bus.records.record import record_of, records_of
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, is_name
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.exchange import HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import (
    FLAG,
    Param,
    cursor_of,
    hex_of,
    text_of,
    whole,
)
from luxrelay.node.api.http.routes import read
from luxrelay.node.api.http.subscribe_request import topic_of_query
from luxrelay.node.api.table_pages import message_of, page_of
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.tables import TableService, no_table
from luxrelay.node.store.tables.feed import CURSOR_BYTES, FeedEntry

WAIT_MS_MAX: Final = 30_000
TOPIC_PARAMS: Final = (
    Param(name="topic", kind=text_of(1, NAME_BYTES_MAX), sentence="Its name."),
    Param(name="namespace", kind=hex_of(NAMESPACE_BYTES), sentence="Its id, in place of the name."),
)
_WITHOUT_TABLE: Final = frozenset({"gateway.absent", "gateway.no_table"})
_ALL: Final = Param(
    name="all",
    kind=FLAG,
    default=False,
    sentence="Has no effect; a table has one record of each key.",
)


def table_routes(relay: Relay) -> list[Route]:
    """Return the routes that read tables, for the public listener."""
    return [
        read(
            "/v1/table",
            partial(_page, relay),
            "The newest record of each record key of a topic, and then their changes",
            "TablePage",
            *TOPIC_PARAMS,
            Param(
                name="cursor",
                kind=cursor_of(CURSOR_BYTES),
                default=b"",
                sentence="Of the previous page from the same relay.",
            ),
            _ALL,
            Param(
                name="wait_ms",
                kind=whole(0, WAIT_MS_MAX),
                default=0,
                sentence="How long to wait for a change, if the page would be empty.",
            ),
            sentence="The answer is 409 unless the topic has keep_latest.",
            by_topic=True,
            statuses=(404, 409),
        ),
        read(
            "/v1/table/key",
            partial(_key, relay),
            "The newest record of one record key",
            "TableKey",
            *TOPIC_PARAMS,
            Param(
                name="key",
                kind=text_of(1, KEY_BYTES_MAX),
                required=True,
                sentence="The record key.",
            ),
            _ALL,
            sentence="value is the record without its proof; null if the key has none.",
            by_topic=True,
            statuses=(404, 409),
        ),
    ]


async def tables_for(relay: Relay, request: HttpRequest) -> tuple[TableService, str]:
    """Return the service and the topic's name, once the caller may read that here."""
    topic, queries = topic_of_query(request.values), relay.queries(request.caller)
    queries.authorize_topic(topic)
    await queries.require_history()
    hosted = relay.parts.hosted
    name = request.values["topic"] or hosted.name_of(topic)
    if not (hosted.carries_name(name) if is_name(name) else hosted.carries(topic)):
        where = name or to_hex(topic)
        raise GatewayError("this node does not carry the topic", where=where, code="gateway.absent")
    if relay.parts.tables is None or not is_name(name):
        raise no_table(name or to_hex(topic))
    return relay.parts.tables, name


async def _page(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    try:
        return await _next_page(relay, request)
    except GatewayError as error:
        tables, name = relay.parts.tables, values["topic"]
        was_read = name and values["cursor"] and error.code in _WITHOUT_TABLE
        # A reader keeps its values after a refusal, so those of a deleted topic are withdrawn.
        if was_read and tables and (empty := tables.withdrawal(name)):
            return as_json(page_of(empty).to_json())
        raise


async def _next_page(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    tables, name = await tables_for(relay, request)
    deadline = trio.current_time() + values["wait_ms"] / 1000

    def encoded() -> tuple[Response, bool]:
        page = page_of(tables.page(name, values["cursor"]))
        has_news = bool(page.entries or page.erased or page.repeats or page.more or page.restart)
        return as_json(page.to_json()), has_news

    with tables.watching(topic_namespace(name)) as changed:
        while True:
            response, has_news = await relay.work.read(encoded)
            if has_news or (left_s := deadline - trio.current_time()) <= 0:
                return response
            await changed.wait(left_s)
            request.caller.require_unrevoked()


async def _key(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    tables, name = await tables_for(relay, request)

    def encoded() -> Response:
        answer = tables.get(name, values["key"])
        entries = answer.page.entries
        value = _value_json(entries[0]) if entries else None
        return as_json({**page_of(answer).to_json(), "value": value})

    return await relay.work.read(encoded)


def _value_json(entry: FeedEntry) -> dict[str, Any]:
    message, index = message_of(entry), entry.records.bit_length() - 1
    header = message.header
    if rows := rows_by_index(header, message.blob, message.excerpt):
        record = record_of(rows[index], index)
    else:
        (record,) = records_of(entry.content[: header.blob_len])
    return {
        "key": record.key,
        "payload": b64encode(record.payload).decode(),
        "attributes": dict(record.attributes),
        "id": record.id,
        "deleted": record.deleted,
        "sender": to_hex(header.sender_address),
        "timestamp": header.timestamp,
    }
