"""The routes by which an operator reads and changes the topics and tokens of a cluster.

They are on the public listener, because an admin listener is local to its machine. A token only
lets the caller in; the signature of a change is its authority.

Source: docs/reference/http.md.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from luxrelay.bus.topics.patterns import NAME_BYTES_MAX
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.exchange import JSON_TYPE, HttpRequest, Response, Route, as_json
from luxrelay.node.api.http.parameters import Param, text_of
from luxrelay.node.api.http.request_bodies import NewChanges, TokenRequest
from luxrelay.node.api.http.routes import ok, problem_answers, read
from luxrelay.node.api.http.schemas import ref
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.relay import Relay

if TYPE_CHECKING:
    from luxrelay.node.changes.calls import ChangeCalls


def change_routes(relay: Relay) -> list[Route]:
    """Return those of the public listener."""
    return [
        read(
            "/v1/cluster/topics",
            partial(_describe, relay),
            "The settings of topics and patterns, each with its source",
            "TopicSettings",
            Param(
                name="name",
                kind=text_of(0, NAME_BYTES_MAX),
                sentence="Only this topic or pattern, with all its changes; empty for none.",
            ),
            statuses=(404,),
        ),
        Route(
            method="POST",
            path="/v1/cluster/changes",
            scope=Scope.READ,
            summary="Change topics or tokens at all relays",
            sentence="Send them again, or their `ids`, to learn how far they have come. With "
            "`preview` they need no signature, nothing changes, and the answer says what they "
            "would delete.",
            bodies={JSON_TYPE: ref("NewChanges")},
            answers=ok("They are saved at this relay.", "ChangeStandings")
            | problem_answers(404, 409, 415),
            handler=partial(_submit, relay),
        ),
        Route(
            method="POST",
            path="/v1/cluster/tokens",
            scope=Scope.READ,
            summary="List or revoke tokens, by a signed request",
            bodies={JSON_TYPE: ref("TokenRequest")},
            answers=ok("It is done at this relay.", "TokenOutcome") | problem_answers(404, 415),
            handler=partial(_revoke, relay),
        ),
    ]


async def _describe(relay: Relay, request: HttpRequest) -> Response:
    return await _answer(relay, request, lambda calls: calls.describe(request.values["name"]))


async def _submit(relay: Relay, request: HttpRequest) -> Response:
    body = NewChanges.parse(request.body)
    if body.preview:
        return await _answer(relay, request, lambda calls: calls.preview(body.changes))
    return await _answer(relay, request, lambda calls: calls.submit(body.changes, body.ids))


async def _revoke(relay: Relay, request: HttpRequest) -> Response:
    body = TokenRequest.parse(request.body)
    require_operator(request)
    if (calls := relay.parts.revoking) is None:
        raise GatewayError("this relay takes no signed requests", code="gateway.absent")
    return as_json(await relay.work.run(partial(calls.answer, body.request)))


def require_operator(request: HttpRequest) -> None:
    """Raise `GatewayError` unless the caller has a token that is not an end user's."""
    if not request.caller.trusted:  # a gateway may let anybody read
        raise GatewayError("the call needs a token", where=request.path, code="gateway.token")
    if request.caller.token_digest:
        raise GatewayError("the call is not for end users", code="gateway.scope")


async def _answer(
    relay: Relay, request: HttpRequest, call: Callable[[ChangeCalls], dict[str, Any]]
) -> Response:
    require_operator(request)
    if (calls := relay.parts.changes) is None:
        raise GatewayError("this relay takes no changes", code="gateway.absent")
    return as_json(await relay.work.run(partial(call, calls)))
