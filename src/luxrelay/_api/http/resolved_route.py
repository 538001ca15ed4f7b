"""The HTTP route that says whether a period is complete."""

from __future__ import annotations

import json
from functools import partial

from luxrelay._api.http.exchange import HttpRequest, Response, Route
from luxrelay._api.http.parameters import Param, text_of, whole
from luxrelay._api.http.routes import read
from luxrelay._relay.relay import Relay
from luxrelay.bus._patterns import NAME_BYTES_MAX
from luxrelay.bus.constants import MAX_U64


def resolved_route(relay: Relay) -> Route:
    """Return it for the public listener."""
    time_ms = whole(0, MAX_U64)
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
        Param(name="since_ms", kind=time_ms, required=True, sentence="Start, Unix milliseconds."),
        Param(name="until_ms", kind=time_ms, default=0, sentence="End, exclusive; 0 is now."),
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
