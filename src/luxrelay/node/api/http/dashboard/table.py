"""The route that gives the dashboard the newest records of a topic's keys, decoded."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.records.envelope import KEY_BYTES_MAX
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.dashboard.records import newest_first, record_json
from luxrelay.node.api.http.exchange import HttpAnswer, HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import Param, text_of
from luxrelay.node.api.http.routes import problem_answers
from luxrelay.node.api.http.table_routes import TOPIC_PARAMS, tables_for
from luxrelay.node.api.table_pages import message_of
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.tables import TableAnswer

RECORDS_MAX: Final = 50
"""The most records in a list; the page finds the others by their record keys."""
LISTED_BYTES_MAX: Final = 4096
"""The most bytes of each payload that a list shows."""


def table_route(relay: Relay, bound_network: str) -> Route:
    """Return ``GET /dashboard/table``; tokens and limits apply as they do to ``/v1/table``."""

    def records(found: TableAnswer, bytes_max: int | None) -> Iterator[dict[str, Any]]:
        for entry in found.page.entries:
            message = message_of(entry)
            header = message.header
            signed = {
                "seq": header.seq,
                "timestamp": header.timestamp,
                "sender": to_hex(header.sender_address),
            }
            shown = newest_first(header, message.blob, message.excerpt, bound_network)
            for each in shown:
                if entry.records >> (each.place or 0) & 1:
                    yield signed | record_json(each, bytes_max=bytes_max)

    async def answer(request: HttpRequest) -> Response:
        key = request.values["key"]

        def encode() -> Response:
            found = tables.get(name, key) if key else tables.page(name, b"")
            shown = list(islice(records(found, None if key else LISTED_BYTES_MAX), RECORDS_MAX))
            is_erased = bool(key) and any(marks.floor for _, marks in found.page.marks)
            table = {
                "keys": tables.count_keys(name),
                "records": shown,
                "more": found.page.more or len(shown) == RECORDS_MAX,
                "isErased": is_erased and not shown,
                "incomplete": found.incomplete,
            }
            return as_json({"table": table})

        try:
            tables, name = await tables_for(relay, request)
            return await relay.work.read(encode)
        except GatewayError as error:
            # The page asks for every topic, and a browser logs each refusal.
            if error.code == "gateway.no_table":
                return as_json({"table": None})
            raise

    content = {"application/json": {"type": "object"}}
    return Route(
        method="GET",
        path="/dashboard/table",
        scope=Scope.READ,
        by_topic=True,
        summary="The dashboard's newest records of a topic's keys",
        sentence="Made for the page of this node; its answer changes with it.",
        params=(
            *TOPIC_PARAMS,
            Param(name="key", kind=text_of(1, KEY_BYTES_MAX), sentence="Only this key."),
        ),
        answers={200: HttpAnswer("Some records.", content)} | problem_answers(404),
        handler=answer,
    )
