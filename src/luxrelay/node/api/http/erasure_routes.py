"""The routes by which an operator erases from another machine.

A token only lets the caller in; the signature of an order is its authority.

Source: docs/reference/http.md.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from luxrelay.bus.erasure.orders import ORDERS_MAX
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.change_routes import require_operator
from luxrelay.node.api.http.exchange import JSON_TYPE, HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import Param, whole
from luxrelay.node.api.http.request_bodies import ErasureSearch, NewOrders
from luxrelay.node.api.http.routes import ok, problem_answers, read
from luxrelay.node.api.http.schemas import ref
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.relay import Relay

if TYPE_CHECKING:
    from luxrelay.node.erasure.calls import ErasureCalls


def erasure_routes(relay: Relay) -> list[Route]:
    """Return those of the public listener."""
    start = Param(
        name="start", kind=whole(0, 2 * ORDERS_MAX), default=0, sentence="Lines to leave out."
    )
    return [
        read(
            "/v1/cluster/erasures",
            partial(_standing, relay),
            "How far this relay and its peers have erased",
            "ErasureStanding",
            statuses=(404,),
        ),
        read(
            "/v1/cluster/erasures/orders",
            partial(_lines, relay),
            "A page of this relay's erasure orders; the last is empty",
            "ErasureOrders",
            start,
            statuses=(404,),
        ),
        Route(
            method="POST",
            path="/v1/cluster/erasures/preview",
            scope=Scope.READ,
            summary="What an erasure would delete, and its unsigned orders",
            bodies={JSON_TYPE: ref("ErasureSearch")},
            answers=ok("Nothing has changed.", "ErasureFindings") | problem_answers(404, 415),
            handler=partial(_preview, relay),
        ),
        Route(
            method="POST",
            path="/v1/cluster/erasures",
            scope=Scope.PUBLISH,  # the body of a reader is too small for the list of an order
            summary="Erase at all relays, by signed orders",
            bodies={JSON_TYPE: ref("NewOrders")},
            answers=ok("They are saved at this relay.", "ErasureStanding")
            | problem_answers(404, 409, 415),
            handler=partial(_give, relay),
        ),
    ]


async def _standing(relay: Relay, request: HttpRequest) -> Response:
    return await _answer(relay, request, lambda calls: calls.standing())


async def _lines(relay: Relay, request: HttpRequest) -> Response:
    return await _answer(relay, request, lambda calls: calls.lines(request.values["start"]))


async def _preview(relay: Relay, request: HttpRequest) -> Response:
    body = ErasureSearch.parse(request.body)
    return await _answer(relay, request, lambda calls: calls.preview(body.request()))


async def _give(relay: Relay, request: HttpRequest) -> Response:
    body = NewOrders.parse(request.body)
    return await _answer(relay, request, lambda calls: calls.give(body.orders))


async def _answer(
    relay: Relay, request: HttpRequest, call: Callable[[ErasureCalls], dict[str, Any]]
) -> Response:
    require_operator(request)
    if (calls := relay.parts.erasures) is None:
        raise GatewayError("this relay takes no erasure orders", code="gateway.absent")
    return as_json(await relay.work.run(partial(call, calls)))
