"""The dashboard's routes: its files, and a WebSocket that sends the state every second.

A watcher gets the samples of the last minutes, then a state every second and each stored message
soon after its commit. What a watcher does not take is not kept for it: it gets the newest state and
the newest messages of the feed's short memory. The page searches topics through the public API,
and reads them through `history.py` and `table.py`, so tokens and limits apply as to any client.

Source: docs/how-to/monitor.md.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from importlib.resources import files
from typing import Any, Final

import trio

from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.anonymous_streams import StreamSlot, StreamSlots
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.dashboard.history import history_route
from luxrelay.node.api.http.dashboard.letters import OpenLetters
from luxrelay.node.api.http.dashboard.previews import previews_json
from luxrelay.node.api.http.dashboard.state import (
    SAMPLE_MS,
    DashboardSources,
    Samples,
    groups_state,
    network_state,
    stored_state,
)
from luxrelay.node.api.http.dashboard.table import table_route
from luxrelay.node.api.http.event_json import json_text
from luxrelay.node.api.http.exchange import (
    SUBPROTOCOL,
    HttpAnswer,
    HttpRequest,
    Response,
    Route,
    Stream,
)
from luxrelay.node.api.http.heartbeat import Heartbeat
from luxrelay.node.api.http.routes import problem_answers
from luxrelay.node.api.http.websocket import (
    CROWDED,
    GOING_AWAY,
    INTERNAL,
    SocketOverError,
    WebSocket,
)
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.latency import BUCKETS_MS
from luxrelay.node.core.limits.reader_memory import COPIES
from luxrelay.node.core.relay import Relay

WATCHERS_MAX: Final = 32
"""Dashboards open at once."""
LOOK_MS: Final = 200
"""Milliseconds between two looks at the feed for a watcher."""
_SCRIPTS: Final = (
    "script.js",
    "api.js",
    "dom.js",
    "groups.js",
    "history.js",
    "messages.js",
    "records.js",
    "relay.js",
    "settings.js",
    "table.js",
    "topics.js",
)
PAGE_FILES: Final = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/dashboard/style.css": ("style.css", "text/css; charset=utf-8"),
    **{f"/dashboard/{name}": (name, "text/javascript; charset=utf-8") for name in _SCRIPTS},
}
"""Path to file and content type."""
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


class Dashboard:
    """Serves the page and its watchers."""

    def __init__(self, sources: DashboardSources, relay: Relay) -> None:
        self.slots = StreamSlots(WATCHERS_MAX, WATCHERS_MAX)
        self.subprotocols: Sequence[str] = (SUBPROTOCOL,)
        self._heartbeat = Heartbeat(relay.config.ping_ms)
        self._sources = sources
        self._rates = relay.rates
        self._feed = relay.parts.feed
        self._work = relay.work
        self._memory = relay.memory
        self._config = relay.config
        self._groups = relay.recent_groups
        self._parked_jobs = relay.parked_jobs
        self._retried = relay.groups.retried
        self._letters = OpenLetters(sources.store)
        info = relay.parts.info
        self._bound_network: str = info["network"] if info.get("signing") == "bound" else ""
        self._reads = [each(relay, self._bound_network) for each in (history_route, table_route)]
        self._samples = Samples(sources)
        self._names = relay.parts.names
        self._tick = trio.Event()
        self._state: dict[str, Any] = {}
        self.watchers = 0
        """Dashboards open now."""

    async def sample(self) -> None:
        """Take samples for ever; read the state while somebody watches."""
        while True:
            sample = self._samples.take()
            if self.watchers:
                with suppress(LuxRelayError):  # busy, or the store is closing: the next second
                    read = partial(self._read_state, network_state(self._sources))
                    self._state = {**await self._work.run(read), "sample": sample}
            tick, self._tick = self._tick, trio.Event()
            tick.set()
            await trio.sleep(SAMPLE_MS / 1000)

    def _read_state(self, net: dict[str, Any]) -> dict[str, Any]:
        now_ms = self._sources.clock_ms()
        statuses = self._groups()
        parks = self._parked_jobs.describe(statuses, now_ms)
        groups = groups_state(statuses, parks, self._letters, self._retried.runs, now_ms)
        return stored_state(self._sources, net, self._names) | groups

    def routes(self) -> list[Route]:
        """Return the routes of the page and its WebSocket."""
        pages = [_page_route(path) for path in PAGE_FILES]
        live = Route(
            method="GET",
            path="/dashboard/live",
            scope=Scope.READ,
            summary="The dashboard's WebSocket",
            sentence="Made for the page of this node; its messages change with it.",
            answers={101: HttpAnswer("The WebSocket is open.")} | problem_answers(),
            takeover=self,
        )
        return [*pages, *self._reads, live]

    async def take_over(
        self, request: HttpRequest, slot: StreamSlot, stream: Stream, received: bytes
    ) -> None:
        """Serve one watcher until it leaves."""
        caller = request.caller
        account, bodies = self._rates.account(caller), Bodies(self._config.bodies_bytes_max)
        socket = WebSocket(stream, received, self._config, caller, account=account, bodies=bodies)
        self.watchers += 1
        try:
            with slot.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_state, socket)
                    nursery.start_soon(self._send_messages, socket)
                    with self._heartbeat.watching(socket, caller, nursery):
                        while True:
                            await socket.receive()  # what a watcher says does not matter
            await socket.close(CROWDED, "gateway.busy: others need the slot; use a token")
        except* SocketOverError, trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        except* GatewayError:
            await socket.close(CROWDED, "gateway.busy: readers use all the memory")
        except* trio.Cancelled:
            await socket.close(GOING_AWAY, "the node stops")
            raise
        except* Exception:
            await socket.close(INTERNAL, "gateway.fault: see the node's log")
            raise
        finally:
            socket.release()
            self.watchers -= 1

    async def _send_state(self, socket: WebSocket) -> None:
        await socket.send(
            [
                json_text(
                    {"type": "samples", "bounds": BUCKETS_MS, "samples": list(self._samples.kept)}
                )
            ]
        )
        while True:
            await self._tick.wait()
            if self._state:
                await socket.send([json_text({"type": "state", **self._state})])

    async def _send_messages(self, socket: WebSocket) -> None:
        told = 0
        while True:
            total, fresh = self._feed.since(told)
            if fresh:
                decode = partial(previews_json, fresh, self._names.name_of, self._bound_network)
                with self._memory.reading() as share:
                    await share.reserve()
                    shown = await self._work.wait_and_run(decode)
                    text = json_text({"type": "messages", "first": not told, "messages": shown})
                    share.hold(COPIES * len(text))
                    await socket.send([text])
                told = total
            await trio.sleep(LOOK_MS / 1000)


@cache
def page_file(name: str) -> bytes:
    """Return a file of the page."""
    return files("luxrelay.node.api.http.dashboard").joinpath(name).read_bytes()


def _page_route(path: str) -> Route:
    name, kind = PAGE_FILES[path]

    async def answer(request: HttpRequest) -> Response:
        await trio.lowlevel.checkpoint()
        body = page_file(name)
        tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
        kept = [
            ("ETag", tag),
            ("Cache-Control", "no-cache"),
            ("Content-Security-Policy", _POLICY),
            ("X-Frame-Options", "DENY"),
        ]
        if request.headers.get("if-none-match") == tag:
            return Response(status=304, headers=kept)
        return Response(content_type=kind, body=body, headers=kept)

    content = {kind.partition(";")[0]: {"type": "string"}}
    return Route(
        method="GET",
        path=path,
        scope=Scope.NOTHING,
        summary=f"The dashboard's {name}",
        answers={200: HttpAnswer("The file.", content), 304: HttpAnswer("The browser has it.")}
        | problem_answers(),
        handler=answer,
    )
