"""The HTTP routes for block announcements."""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.blocks import RECENT_MAX, STATES, Block
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.event_stream import NDJSON_TYPE, SSE_TYPE, EventStream
from luxrelay.node.api.http.exchange import (
    JSON_TYPE,
    HttpAnswer,
    HttpRequest,
    Response,
    Route,
    as_json,
)
from luxrelay.node.api.http.parameters import Param, one_of, whole
from luxrelay.node.api.http.request_bodies import NewBlock
from luxrelay.node.api.http.routes import STREAM_PARAMS, ok, problem_answers
from luxrelay.node.api.http.schemas import ref
from luxrelay.node.api.http.streams import Streams, refuse_embedding
from luxrelay.node.api.http.websocket import NORMAL, SLOW, SocketOverError
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.relay import Relay

_PARAMS: Final = (
    Param(
        name="state",
        kind=one_of(*STATES, "all"),
        default="finalized",
        sentence="Which announcements to send.",
    ),
    Param(name="from_height", kind=whole(0, MAX_U64), default=0, sentence="The lowest height."),
    *STREAM_PARAMS,
)
_AT_ONCE: Final = 64
"""Announcements that are encoded in one turn of the loop."""


class BlockRoutes:
    """The routes of both listeners, and their handlers."""

    def __init__(self, relay: Relay, streams: Streams) -> None:
        self._blocks = relay.blocks
        self._streams = streams

    def public(self) -> Route:
        """Return the route that subscribes."""
        content = {NDJSON_TYPE: ref("Block"), SSE_TYPE: {"type": "string"}}
        events = HttpAnswer("Blocks, with the events live, ping and end between them.", content)
        return Route(
            method="GET",
            path="/v1/blocks",
            scope=Scope.READ,
            summary="Subscribe to block announcements",
            sentence=f"The relay replays up to {RECENT_MAX} recent ones, then sends new ones.",
            params=_PARAMS,
            answers={200: events} | problem_answers(404),
            by_topic=True,
            handler=self._subscribe,
        )

    def admin(self) -> Route:
        """Return the route that announces."""
        return Route(
            method="POST",
            path="/admin/v1/blocks",
            scope=Scope.ADMIN,
            summary="Announce a proposed or finalized block",
            sentence="A validator signs it with its identity key. Repeating the call is safe.",
            bodies={JSON_TYPE: ref("NewBlock")},
            answers=ok("It is announced.", "AnnouncedBlock") | problem_answers(409, 415, 422),
            handler=self._announce,
        )

    async def _announce(self, request: HttpRequest) -> Response:
        body = NewBlock.parse(request.body)
        block, peers = await self._blocks.announce(body.state, body.height, body.hash)
        return as_json({"block": block.to_json(), "peersSent": peers})

    async def _subscribe(self, request: HttpRequest) -> Response:
        await trio.lowlevel.checkpoint()
        refuse_embedding(request)
        self._blocks.require(request.caller, _states(request))
        return self._streams.respond(request, self._serve)

    async def _serve(
        self,
        request: HttpRequest,
        stream: EventStream,
        nursery: trio.Nursery,
        on_subscribed: Callable[[], None],
    ) -> None:
        on_subscribed()
        nursery.start_soon(stream.wait_closed)
        blocks, position = self._blocks.recent()
        await _send(request, stream, blocks)
        await stream.send_plain([{"type": "live"}])
        code, reason = NORMAL, "the recent blocks are sent"
        try:
            while request.values["follow"]:
                blocks, position = await self._blocks.after(position)
                await _send(request, stream, blocks)
        except GatewayError as error:
            code, reason = SLOW, f"{error.code}: {error.what}"
        await stream.close(code, reason)
        raise SocketOverError(code)


def _states(request: HttpRequest) -> Sequence[str]:
    return STATES if request.values["state"] == "all" else (request.values["state"],)


async def _send(request: HttpRequest, stream: EventStream, blocks: Sequence[Block]) -> None:
    states, lowest = _states(request), request.values["from_height"]
    wanted = [each for each in blocks if each.state in states and each.height >= lowest]
    for start in range(0, len(wanted), _AT_ONCE):
        await stream.send_plain(each.to_json() for each in wanted[start : start + _AT_ONCE])
