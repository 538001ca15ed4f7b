"""`PositionUpload`: the positions of a subscription that do not fit into its request."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from heapq import nlargest
from typing import Any, Final

import trio

from luxrelay.bus.model.requests import BulkPositions
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.subscribe_request import (
    PositionsMessage,
    SubscribeMessage,
    valid_timestamps,
)
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.subscriptions.budget import Owner, PositionReservation

_EXCESS: Final = 8
"""A client may send this many times the positions that are kept."""


class PositionUpload:
    """Collects ``positions`` frames; methods raise `GatewayError`."""

    def __init__(self, relay: Relay, caller: Caller, request: SubscribeMessage) -> None:
        authorize(caller, Scope.READ, topics=())
        self._config, self._request = relay.config, request
        self._positions = BulkPositions(request.positions)
        self._timestamps = BulkPositions(request.timestamps)
        self._most = relay.subscriptions.positions_max
        self._received = len(request.positions)
        self._reservation = PositionReservation(
            relay.subscriptions.budget, Owner(caller.key, caller.trusted)
        )
        self._deadline = trio.CancelScope()
        self.complete = trio.Event()

    @property
    def request(self) -> SubscribeMessage:
        """The request with all positions so far."""
        return replace(self._request, positions=self._positions, timestamps=self._timestamps)

    def counted(self) -> AbstractContextManager[None]:
        """Enclose all waits until the subscription, which counts the positions again."""
        return self._reservation.held()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Enclose the wait for the frames, each of which may take ``request_ms``."""
        self.extend()
        with self._deadline:
            yield
        if self._deadline.cancelled_caught:
            raise GatewayError("the rest of the positions did not come", code="gateway.slow")

    def add(self, frame: Any) -> None:
        """Take a frame."""
        if not isinstance(frame, dict) or frame.get("type", "positions") != "positions":
            raise GatewayError("expected the rest of the positions", where="type")
        more = frame.get("more", False)
        if self.complete.is_set() or not (PositionsMessage.has_names(frame) and type(more) is bool):
            what = "expected positions, timestamps and more, after a frame with more"
            raise GatewayError(what, where="positions")
        part = PositionsMessage.decode(frame, "subscribe", self._config)
        before = len(self._positions)
        self._positions |= part.positions
        self._timestamps |= valid_timestamps(part)
        # Each frame must bring something, or it could keep the upload open for ever.
        self._received += len(self._positions) - before
        if more and (len(self._positions) == before or self._received > _EXCESS * self._most):
            what = f"expected new lanes in each frame, and about {self._most:,} at most in all"
            raise GatewayError(what, where="positions")
        if len(self._positions) > self._most + more * self._most // 8:
            self._drop_oldest()
        self._reservation.set(len(self._positions))
        if self._reservation.refusal is not None:
            raise self._reservation.refusal
        self.extend()
        if not more:
            self.complete.set()

    def _drop_oldest(self) -> None:
        """Keep the newest lanes. A client may know more, from a relay with a higher limit."""
        times = self._timestamps
        kept = nlargest(self._most, self._positions, key=lambda lane: times.get(lane, 0))
        self._positions = BulkPositions((lane, self._positions[lane]) for lane in kept)
        self._timestamps = BulkPositions((lane, times[lane]) for lane in kept if lane in times)

    def extend(self) -> None:
        """Wait ``request_ms`` from now."""
        self._deadline.deadline = trio.current_time() + self._config.request_ms / 1000
