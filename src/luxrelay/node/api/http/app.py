"""Admission of HTTP requests to the routes of one listener.

The checks run cheapest first: host name and web origin, path and method, caller, rate, scope,
parameters, type and length of the body. No part of a body is read before they pass. The origin is
checked for every request, with or without a token.

Source: docs/reference/http.md; RFC 6455 §10.2; RFC 6750.
"""

import re
from base64 import b64decode, b64encode, urlsafe_b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha1
from typing import Final

from luxrelay.base.gate import BrowserGate
from luxrelay.base.limits.cost import Payer, price_of_bytes
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus.records.announcement import (
    ACCEPT_PARAMETER,
    SUBPROTOCOL_OFFER,
)
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.anonymous_streams import StreamSlot, StreamSlots
from luxrelay.node.api.http.connection import Admission
from luxrelay.node.api.http.exchange import HttpRequest, MethodError, Response, Route, Stream
from luxrelay.node.api.http.multiplex.frames import WITNESS_OFFER
from luxrelay.node.api.http.parameters import parsed
from luxrelay.node.api.http.request_head import RequestHead
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.revocations import RevocationsPendingError
from luxrelay.node.core.access.topic_limit import TOPIC_HEADER, TOPICS_MAX, topics_in
from luxrelay.node.core.limits.client_rates import Rates, payer_of
from luxrelay.node.core.limits.cpu_account import UserInDebtError
from luxrelay.node.core.relay import Relay

TOKEN_PROTOCOL: Final = "luxrelay.token."  # noqa: S105  a prefix; the token comes behind it
"""Browsers cannot set headers of a WebSocket: the token may come as a subprotocol."""
TOPIC_PROTOCOL: Final = "luxrelay.topic."
"""A subprotocol with this prefix carries the name of a topic, in base64url."""
_HINTS: Final = {
    "Host": "add it to gateway.hosts",
    "Origin": "add it to gateway.cors_origins if its pages may call",
}
_REQUEST_HEADERS: Final = (
    "Authorization, Content-Type, Range, Last-Event-ID, Cache-Control, If-None-Match, If-Range, "
    "Luxrelay-Topic, Luxrelay-Publisher"
)
"""The request headers that CORS permits to an allowed origin."""
_TOKEN_TEXT: Final = re.compile(
    rb"lrt_[A-Za-z0-9_-]+|(?:(?<=earer )|(?<=\.token\.))[A-Za-z0-9_.-]+"
)
_HANDSHAKE: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


@dataclass(slots=True, kw_only=True)
class _Admitted(Admission):
    """A request with its route and caller."""

    request: HttpRequest
    route: Route
    rates: Rates
    body_bytes_max: int
    upgrade: Response | None
    known: bool
    user: bytes
    slot: StreamSlot | None
    """The stream slot, if the request opens a WebSocket."""

    async def answer(self, body: bytes) -> Response:
        request = self.request
        assert self.route.handler is not None, "a WebSocket is taken over"
        if body:  # its sender decides how long after the admission it arrives
            request.caller.require_unrevoked()
        PAYER.set(payer_of(request.caller))
        response = await self.route.handler(replace(request, body=body))
        self.rates.account(request.caller).settle(price_of_bytes(len(body) + len(response.body)))
        return response

    def read(self, count: int) -> float:
        return self.rates.read(payer_of(self.request.caller), count)

    async def take_over(self, stream: Stream, received: bytes) -> None:
        assert self.route.takeover is not None
        assert self.slot is not None
        PAYER.set(payer_of(self.request.caller))
        with self.rates.subscription(self.request.caller) as caller:
            # `read` charges the caller of `self.request`, so pongs are paid from the share too.
            self.request = replace(self.request, caller=caller)
            await self.route.takeover.take_over(self.request, self.slot, stream, received)

    def release(self) -> None:
        if self.route.takeover is not None and self.slot is not None:
            self.route.takeover.slots.leave(self.slot)


class RoutedApp:
    """Admits requests to the routes of one listener."""

    def __init__(
        self, routes: Sequence[Route], relay: Relay, *, anonymous: frozenset[Scope], listen: str
    ) -> None:
        """Take the routes, what a caller without a token may do, and the listening address."""
        self._routes = [(route.pattern, route) for route in routes]
        self._relay = relay
        self._rates = relay.rates
        self._config = config = relay.config
        self._anonymous = anonymous
        self._admin = any(route.scope is Scope.ADMIN for route in routes)
        """Whether this is the listener of admin calls."""
        hosts = (*config.hosts, listen.rpartition(":")[0])
        self._gate = BrowserGate(hosts, config.cors_origins, tls=bool(config.tls_certificate))
        self.refused: dict[str, int] = {}
        """Refusals by code."""

    async def admit(self, head: RequestHead) -> Admission:
        """Return the admitted request.

        Raises:
            GatewayError: it is refused.

        """
        try:
            try:
                return self._admit(head, user_waits=True)
            except UserInDebtError as debt:
                await debt.account.pay_off()
            except RevocationsPendingError as pending:
                await pending.hold()
            return self._admit(head)
        except GatewayError as error:
            self.refused[error.code] = self.refused.get(error.code, 0) + 1
            raise

    def charge(self, address: bytes) -> None:
        """Charge one request to a caller that is known only by its address.

        Raises:
            GatewayError: there is none left (``gateway.rate``).

        """
        self._rates.request_of(address)

    def connected(self, host: str) -> float:
        """Charge a connection of an address; return the seconds until it is within budget."""
        return self._rates.connected(host)

    def shows_token(self, head: bytes) -> bool:
        """Return whether the first bytes of a request hold a valid token; nothing is parsed."""
        found = _TOKEN_TEXT.search(head)
        return found is not None and self._relay.knows_token(found[0].decode())

    def proved(self, host: str, user: bytes) -> None:
        """Note that a connection of an address has shown a token, for the first time."""
        self._rates.proved(host, user)

    def read(self, host: str, count: int) -> float:
        """Charge reads of an address; return the seconds until it is within budget."""
        return self._rates.read(Payer.at(host), count)

    def _admit(self, head: RequestHead, *, user_waits: bool = False) -> Admission:
        try:
            self._check_gate(head)
            if head.method == "OPTIONS":
                preflight = self._preflight(head)
                self.charge(head.address)
                return preflight
            route, found = self._find(head)
            token = _bearer(head)
        except GatewayError:
            # Guessing names and paths costs the guesser's address its rate.
            self.charge(head.address)
            raise
        caller = self._relay.admit(
            token,
            head.address,
            route.scope,
            anonymous=self._anonymous,
            where=head.path[:80],
            user_waits=user_waits,
            by_topic=route.by_topic,
        )
        caller = self._relay.with_topics(caller, _topics(head))
        if route.bodies:
            _check_type(route, _content_type(head))
        values = parsed(route.params, {"path": found, "query": head.query, "header": head.headers})
        spoken = route.takeover.subprotocols if route.takeover else ()
        request = HttpRequest(
            method=head.method,
            path=head.path,
            headers=head.headers,
            values=values,
            body=b"",
            content_type=_content_type(head),
            caller=caller,
            subprotocol=next((each for each in spoken if each in _protocols(head)), ""),
            new_packs=_announces_packs(head) or not self._relay.parts.guards_format,
        )
        return _Admitted(
            request=request,
            route=route,
            rates=self._rates,
            body_bytes_max=self._body_bytes_max(route),
            upgrade=_handshake(head, request.subprotocol) if route.takeover else None,
            known=bool(caller.name),
            user=caller.user,
            # Last, so that a request which is refused neither takes a slot nor evicts anybody.
            slot=_slot(route.takeover.slots, caller, head) if route.takeover else None,
        )

    def _body_bytes_max(self, route: Route) -> int:
        most = self._config.body_bytes_max if route.bodies else 0
        return min(most, self._config.asking_bytes_max) if route.scope is Scope.READ else most

    def decorate(self, head: RequestHead, response: Response) -> None:
        """Add what every answer carries."""
        named = {name.lower() for name, _ in response.headers}
        for name, text in (
            ("X-Content-Type-Options", "nosniff"),
            ("Referrer-Policy", "no-referrer"),
            ("Cache-Control", "no-store"),
        ):
            if name.lower() not in named and response.status != 101:
                response.headers.append((name, text))
        origin = head.headers.get("origin", "")
        if self._gate.allows(origin):
            response.headers += [
                ("Access-Control-Allow-Origin", origin),
                (
                    "Access-Control-Expose-Headers",
                    "Luxrelay-Page, Luxrelay-Time, Retry-After, Content-Range, ETag",
                ),
            ]
        if self._config.cors_origins:
            # Also without an Origin, or a cache gives this answer to a page that cannot read it.
            response.headers.append(("Vary", "Origin"))

    def _find(self, head: RequestHead) -> tuple[Route, dict[str, str]]:
        methods: list[str] = []
        for pattern, route in self._routes:
            match = pattern.fullmatch(head.path)
            if match is None:
                continue
            if route.method == ("GET" if head.method == "HEAD" else head.method):
                return route, match.groupdict()
            methods.append(route.method)
        if methods:
            allowed = _allowed(methods)
            error = MethodError(
                f"the path does not take {head.method[:20]!r}",
                where=head.path[:80],
                hint="use " + " or ".join(each for each in allowed if each != "OPTIONS"),
            )
            error.allowed = tuple(allowed)
            raise error
        raise self._no_path(head)

    def _no_path(self, head: RequestHead) -> GatewayError:
        """Return the refusal of a path; for a path of the other listener, name that listener."""
        hint = "/openapi.json lists every path"
        if head.path.startswith("/admin/") and not self._admin:
            hint = "admin calls are on another port: gateway.admin_listen"
        elif head.path in {"/healthz", "/metrics"}:
            hint = "health and metrics are on another port: [http] listen"
        elif self._admin and not head.path.startswith("/admin/"):
            hint = "only /admin/v1/... is on this port; the other calls are on gateway.listen"
        return GatewayError(
            "there is no such path on this port",
            where=head.path[:80],
            hint=hint,
            code="gateway.absent",
        )

    def _preflight(self, head: RequestHead) -> Admission:
        origin = head.headers.get("origin", "")
        methods = sorted({r.method for p, r in self._routes if p.fullmatch(head.path)})
        if not methods:
            raise self._no_path(head)
        response = Response(status=204, headers=[("Allow", ", ".join(_allowed(methods)))])
        if self._gate.allows(origin):
            response.headers += [
                ("Access-Control-Allow-Methods", ", ".join(methods)),
                ("Access-Control-Allow-Headers", _REQUEST_HEADERS),
                ("Access-Control-Max-Age", "600"),
            ]
        payer = payer_of(Caller(key=head.address, scopes=frozenset()))
        return _Preflight(response, partial(self._rates.read, payer))

    def _check_gate(self, head: RequestHead) -> None:
        host = head.authority or head.headers.get("host")
        refusal = self._gate.refusal(host, head.headers.get("origin"))
        if refusal is not None:
            raise GatewayError(
                refusal.why, where=refusal.where, hint=_HINTS[refusal.where], code="gateway.origin"
            )


class _Preflight(Admission):
    """The answer to a browser that asks before it sends."""

    body_bytes_max = 0
    upgrade = None
    known = False
    user = b""

    def __init__(self, response: Response, paid: Callable[[int], float]) -> None:
        self._response = response
        self._paid = paid

    def read(self, count: int) -> float:
        return self._paid(count)

    async def answer(self, body: bytes) -> Response:
        del body
        return self._response

    async def take_over(self, stream: Stream, received: bytes) -> None:
        raise AssertionError((stream, received))

    def release(self) -> None:
        pass


def _allowed(methods: Sequence[str]) -> list[str]:
    """Return what `Allow` has for a path with these routes: the same in every answer."""
    return sorted({*methods, "OPTIONS", *(["HEAD"] if "GET" in methods else [])})


def _content_type(head: RequestHead) -> str:
    return head.headers.get("content-type", "").partition(";")[0].strip().lower()


def _check_type(route: Route, content_type: str) -> None:
    if content_type not in route.bodies:
        raise GatewayError(
            f"the call does not take {content_type[:80] or 'a body without a type'!r}",
            where="Content-Type",
            hint="send " + " or ".join(route.bodies),
            code="gateway.media",
        )


def _bearer(head: RequestHead) -> str | None:
    given = head.headers.get("authorization")
    # A login for a proxy in front may be passed on, in place of our header or as a second one.
    others = (x for x in (given or "").split(", ") if not x.lower().startswith("basic "))
    kind, _, text = ", ".join(others).partition(" ")
    if kind.lower() == "bearer":
        return text.strip()
    for name in _protocols(head):
        if name.startswith(TOKEN_PROTOCOL):
            return name.removeprefix(TOKEN_PROTOCOL)
    if given is not None:
        raise GatewayError(
            "only Bearer tokens are known", where="Authorization", code="gateway.token"
        )
    return None


def _topics(head: RequestHead) -> Iterator[str]:
    """Yield the topics that a request names; a garbled name merely matches nothing."""
    yield from topics_in(head.headers.get(TOPIC_HEADER, ""))
    yield from (value for name, value in head.query.items() if name == "topic")
    for name in _protocols(head)[:TOPICS_MAX]:
        if name.startswith(TOPIC_PROTOCOL):
            with suppress(ValueError):
                yield urlsafe_b64decode(name.removeprefix(TOPIC_PROTOCOL) + "==").decode()


def _protocols(head: RequestHead) -> list[str]:
    return [p.strip() for p in head.headers.get("sec-websocket-protocol", "").split(",")]


def _announces_packs(head: RequestHead) -> bool:
    accept = head.headers.get("accept", "")
    return ACCEPT_PARAMETER in accept or SUBPROTOCOL_OFFER in _protocols(head)


def _slot(slots: StreamSlots, caller: Caller, head: RequestHead) -> StreamSlot:
    return slots.borrow(caller) if WITNESS_OFFER in _protocols(head) else slots.take(caller)


def _handshake(head: RequestHead, subprotocol: str) -> Response:
    """Return the 101 of RFC 6455 §4.2.2.

    Raises:
        GatewayError: the request is no WebSocket handshake of version 13.

    """
    if head.method != "GET" or head.version != "1.1":
        raise GatewayError("a handshake is a GET of HTTP/1.1", where="request line")
    # Some proxies add a length of 0 to every request.
    if int(head.headers.get("content-length", "0")) or "transfer-encoding" in head.headers:
        raise GatewayError("a handshake has no body", where="headers")
    key = head.headers.get("sec-websocket-key", "")
    try:
        sound = len(b64decode(key, validate=True)) == 16
    except ValueError:
        sound = False
    upgrades = head.headers.get("upgrade", "").lower() == "websocket"
    connection = [p.strip() for p in head.headers.get("connection", "").lower().split(",")]
    if not (sound and upgrades and "upgrade" in connection):
        raise GatewayError(
            "the path speaks WebSocket only", where=head.path[:80], hint="open a WebSocket there"
        )
    if head.headers.get("sec-websocket-version") != "13":
        raise GatewayError("WebSocket of another version", where="Sec-WebSocket-Version")
    accept = b64encode(sha1(key.encode() + _HANDSHAKE, usedforsecurity=False).digest()).decode()
    headers = [
        ("Upgrade", "websocket"),
        ("Connection", "Upgrade"),
        ("Sec-WebSocket-Accept", accept),
    ]
    if subprotocol:
        headers.append(("Sec-WebSocket-Protocol", subprotocol))
    return Response(status=101, headers=headers)
