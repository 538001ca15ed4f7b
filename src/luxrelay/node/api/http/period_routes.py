"""The HTTP routes that say whether a period is complete, and sign what it has."""

import json
from functools import partial
from typing import Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import topic_namespace
from luxrelay.bus.constants import HASH_BYTES, MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.seals.collect import SealRequest
from luxrelay.bus.seals.orders import OrderQuery
from luxrelay.bus.seals.seal import (
    CURSOR_BYTES_MAX,
    DAY_MS,
    RUN_MESSAGES_MAX,
    TIME_MAX_MS,
    SealPeriod,
)
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, is_name
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.exchange import HttpRequest, Response, Route
from luxrelay.node.api.http.parameters import FLAG, Param, cursor_of, hex_of, text_of, whole
from luxrelay.node.api.http.routes import read
from luxrelay.node.core.relay import Relay

_TIME_MS: Final = whole(0, MAX_U64)


def period_routes(relay: Relay) -> list[Route]:
    """Return the routes about periods and seals, for the public listener."""
    return [_resolved_route(relay), _seal_route(relay), _orders_route(relay)]


def _resolved_route(relay: Relay) -> Route:
    return read(
        "/v1/resolved",
        partial(_resolved, relay),
        "Whether this relay has all messages of a period",
        "Resolution",
        Param(
            name="topic",
            kind=text_of(1, NAME_BYTES_MAX),
            required=True,
            sentence="A name, or a pattern such as /freight/**.",
        ),
        Param(name="since_ms", kind=_TIME_MS, required=True, sentence="Start, Unix milliseconds."),
        Param(name="until_ms", kind=_TIME_MS, default=0, sentence="End, exclusive; 0 is now."),
        Param(
            name="members",
            kind=text_of(0, 8192),
            sentence="Only these members of a consortium, with commas between them. The relay's "
            "own cluster always counts.",
        ),
        sentence="It answers at once. The resolved time advances once a second.",
        by_topic=True,
    )


async def _resolved(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    members = None if values["members"] is None else set(values["members"].split(",")) - {""}
    period = values["since_ms"], values["until_ms"]
    found = await relay.queries(request.caller).resolved(values["topic"], period, members)
    # In ASCII, because a partner chooses the names in its losses.
    return Response(body=json.dumps(found.to_json(), separators=(",", ":")).encode() + b"\n")


def _seal_route(relay: Relay) -> Route:
    return read(
        "/v1/seals",
        partial(_seal, relay),
        "A relay's signed list of what it has stored of a topic in a period",
        "SealPart",
        Param(name="topic", kind=text_of(1, NAME_BYTES_MAX), required=True, sentence="Its name."),
        Param(name="since_ms", kind=_TIME_MS, required=True, sentence="Start, Unix milliseconds."),
        Param(name="until_ms", kind=_TIME_MS, required=True, sentence="End, exclusive."),
        Param(
            name="signer",
            kind=text_of(0, 64),
            default="",
            sentence="One of the answer's signers, whose seal this relay then fetches.",
        ),
        Param(
            name="start",
            kind=cursor_of(CURSOR_BYTES_MAX),
            default=b"",
            sentence="Where the part before has stopped.",
        ),
        Param(
            name="exact",
            kind=FLAG,
            default=False,
            sentence="Cut this relay's runs to the period, also if it has their other messages.",
        ),
        sentence="The period must lie within one UTC day. The answer is 404 if the signer cannot "
        "be reached, or refuses.",
        by_topic=True,
        statuses=(404,),
    )


async def _seal(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    if not is_name(values["topic"]):
        raise GatewayError(f"a name has {NAME_BYTES_MAX} bytes at most", where="query topic")
    topic, period = (
        topic_namespace(values["topic"]),
        SealPeriod(values["since_ms"], values["until_ms"]),
    )
    asked = SealRequest(
        topic, period, values["signer"], values["start"], values["topic"], values["exact"]
    )
    found = await relay.queries(request.caller).seal(asked)
    erased = [
        {
            "namespaceId": to_hex(each.lane),
            "first": each.first,
            "last": each.last,
            "oldestMs": each.oldest_ms,
            "newestMs": each.newest_ms,
        }
        for each in found.erased
    ]
    answer = {
        "note": found.note,
        "signers": found.signers,
        "erased": erased,
        "lacksErased": found.lacks_erased,
    }
    return Response(body=json.dumps(answer, separators=(",", ":")).encode() + b"\n")


def _orders_route(relay: Relay) -> Route:
    seq = whole(1, MAX_U64)
    return read(
        "/v1/erasure-orders",
        partial(_orders, relay),
        "The signed orders that have erased records of a pack, or messages of a lane",
        "ErasureOrders",
        Param(name="topic", kind=text_of(1, NAME_BYTES_MAX), required=True, sentence="Its name."),
        Param(name="pack", kind=hex_of(HASH_BYTES), default=b"", sentence="A pack's content id."),
        Param(name="lane", kind=hex_of(NAMESPACE_BYTES), default=b"", sentence="Without a pack."),
        Param(name="first", kind=seq, default=1, sentence="The lane's first sequence."),
        Param(name="last", kind=seq, default=1, sentence=f"Of {RUN_MESSAGES_MAX:,} at most."),
        Param(
            name="time_ms",
            kind=whole(0, TIME_MAX_MS),
            default=0,
            sentence="Any time on the UTC day of these messages.",
        ),
        sentence="`luxrelay prove` puts them into an export.",
        by_topic=True,
    )


async def _orders(relay: Relay, request: HttpRequest) -> Response:
    values = request.values
    if not is_name(values["topic"]):
        raise GatewayError(f"a name has {NAME_BYTES_MAX} bytes at most", where="query topic")
    if not 0 <= values["last"] - values["first"] < RUN_MESSAGES_MAX:
        raise GatewayError(f"expected 1 to {RUN_MESSAGES_MAX:,} sequences", where="query last")
    if bool(values["pack"]) == bool(values["lane"]):
        raise GatewayError("give either pack or lane", where="query")
    place = values["lane"], values["time_ms"] // DAY_MS, values["first"], values["last"]
    query = OrderQuery(topic_namespace(values["topic"]), values["pack"], *place)
    lines = await relay.queries(request.caller).erasure_orders(query)
    answer = {"orders": [each.decode() for each in lines]}
    return Response(body=json.dumps(answer, separators=(",", ":")).encode() + b"\n")
