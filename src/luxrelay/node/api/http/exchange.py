"""An HTTP request, its response and the route that describes both.

A `Route` says once what a path takes and returns. Requests are checked against it and the OpenAPI
document is generated from it, so the two cannot differ.
"""

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import trio

from luxrelay.base.http.connection import BufferedResponse
from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.anonymous_streams import StreamSlot, StreamSlots
from luxrelay.node.api.http.parameters import Param
from luxrelay.node.core.access.auth import Caller, Scope

JSON_TYPE: Final = "application/json"
MESSAGES_TYPE: Final = "application/vnd.luxrelay.messages"
"""Messages as bytes; docs/reference/http.md gives the layout."""
BYTES_TYPE: Final = "application/octet-stream"
SUBPROTOCOL: Final = "luxrelay.v1"
_SLICE_ITEMS: Final = 16
_encode: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """One status that a route may give."""

    sentence: str
    content: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Content type to JSON Schema."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRequest:
    """A request whose parameters fit its route."""

    method: str
    path: str
    headers: Mapping[str, str]
    """Lower-case names; of a repeated one the last."""
    values: Mapping[str, Any]
    """Parameters, parsed, with defaults."""
    body: bytes
    content_type: str
    """The media type without parameters, in lower case; empty without a body."""
    caller: Caller
    subprotocol: str = ""
    new_packs: bool = True
    """Whether it may get packs of the newest format."""
    """What the handshake of a WebSocket has selected."""

    def accepts(self, content_type: str) -> bool:
        """Return True when the client asks for this type by name."""
        return content_type in self.headers.get("accept", "")


class OpenBody(Protocol):
    """The body of an answer whose length is not known; the caller bounds each wait."""

    chunked: bool
    """Bodies that agree in this agree in `framed`."""

    def framed(self, data: bytes) -> bytes:
        """Return more of it in the form that is written."""

    async def write(self, framed: bytes | memoryview) -> None:
        """Send what `framed` has made, or the next part of that."""

    def write_now(self, framed: bytes) -> int:
        """Return how much of it the socket has taken at once."""

    async def end(self) -> None:
        """Say that it is complete."""

    async def left(self) -> None:
        """Return when the client closes its side, or sends anything."""


@dataclass(slots=True, kw_only=True)
class Response(BufferedResponse):
    """An answer, whole in memory unless it is streamed; the routes bound its bytes."""

    streamed: Callable[[OpenBody], Awaitable[None]] | None = None
    """Writes the body in place of ``body``; the connection ends with it."""


Handler = Callable[[HttpRequest], Awaitable[Response]]
Stream = trio.abc.Stream


class Takeover(Protocol):
    """A handler that takes a connection over after its WebSocket handshake."""

    slots: StreamSlots
    """A handshake is accepted only with one of them."""
    subprotocols: Sequence[str]
    """What it speaks, the preferred one first."""

    async def take_over(
        self, request: HttpRequest, slot: StreamSlot, stream: Stream, received: bytes
    ) -> None:
        """Serve one after its handshake; ``received`` came behind the request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One call of the API."""

    method: str
    path: str
    """The path has its parameters in braces, as in ``/v1/blobs/{commitment}``."""
    scope: Scope
    by_topic: bool = False
    """Its handler passes the caller to `Relay`, which applies a token's topic limit. Any other
    route that needs a scope is refused to a limited token."""
    summary: str
    sentence: str = ""
    params: tuple[Param, ...] = ()
    bodies: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Content types that the body may have, with their JSON Schema."""
    answers: Mapping[int, HttpAnswer]
    handler: Handler | None = None
    takeover: Takeover | None = None
    """Speaks WebSocket; None for a plain call. One of the two is given."""

    @property
    def pattern(self) -> re.Pattern[str]:
        """What its paths look like."""
        return re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", self.path))


class MethodError(GatewayError):
    """A path that does not take the method; ``allowed`` are those that it takes."""

    default_code = "gateway.method"
    allowed: tuple[str, ...] = ()


def as_json(value: Any, status: int = 200, **headers: str) -> Response:
    """Return a JSON answer."""
    return Response(
        status=status,
        body=f"{_encoded(value)}\n".encode(),
        headers=[(name.replace("_", "-"), text) for name, text in headers.items()],
    )


def _encoded(value: Any) -> str:
    """Return JSON, with the long lists of an object in slices.

    The encoder holds the GIL for a whole call, so a page in one call would stop the event loop.
    """
    if not isinstance(value, dict) or not any(map(_is_long, value.values())):
        return _encode(value)
    members = []
    for key, each in value.items():
        name = _encode({key: 0})[1:-2]  # with the colon; a key that is a number becomes text
        if _is_long(each):
            starts = range(0, len(each), _SLICE_ITEMS)
            slices = [_encode(each[start : start + _SLICE_ITEMS])[1:-1] for start in starts]
            members.append(f"{name}[{','.join(slices)}]")
        else:
            members.append(f"{name}{_encode(each)}")
    return f"{{{','.join(members)}}}"


def _is_long(value: object) -> bool:
    return isinstance(value, list) and len(value) > _SLICE_ITEMS


def parsed_json(body: bytes) -> Any:
    """Return the JSON value of a body; see `luxrelay.base.parsing.text.parse_json`.

    Raises:
        GatewayError: it is not JSON that every reader takes alike, or nested too deeply.

    """
    try:
        return parse_json(body)
    except ValueError as error:
        raise GatewayError(f"the body is not JSON: {error}"[:200], where="body") from error
