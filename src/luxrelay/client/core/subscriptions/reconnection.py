"""`Reconnection`: where and when a stream is opened again, and what it asks for.

A position is valid at every relay, so a stream continues at the next one when its own fails.

Source: docs/reference/http.md.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from luxrelay.bus.model.events import Live
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.requests import PATTERN_LANES_MAX
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.client.core.backoff import Retry, opening_s, patiently
from luxrelay.client.core.moving import leave_if_impaired
from luxrelay.client.core.ports import BasicRuntime, Limits, ReadRelay, Stream
from luxrelay.client.core.relay_choice import Fault, NotCarriedError, RelayChoice, Round, may_retry
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.client.core.subscriptions.request import LATEST, Subscribe
from luxrelay.client.wire.events import (
    StreamEvent,
)
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

Lost = Callable[[ClientUnreachableError | ClientRefusedError], None]
"""Is called with each failure after which a subscription is tried again."""


class Reconnection[Client]:
    """Chooses the relay, the pause and the request each time that one stream reconnects."""

    def __init__(
        self,
        relays: RelayChoice[Client],
        retry: Retry,
        lost: Lost | None,
        runtime: BasicRuntime,
        patterns: Sequence[str] = (),
    ) -> None:
        self.relays: RelayChoice[Client] = relays
        self._patterns = patterns
        """They are asked for instead of the namespaces, which are then their ids."""
        self.attempts = 0
        """Connections that failed since the last event."""
        self._retry, self._lost, self._runtime = retry, lost, runtime
        self._round: Round[Client] = Round(relays, doubts=True)
        self._failures = 0
        self._has_worked = False
        self._began_at = runtime.monotonic()

    def next_relay(self) -> Client:
        """Return the relay for the next connection."""
        return self._round.next_relay()

    async def best_relay(self, wanted: Subscribe, place: Place) -> Client:
        """Return the relay for the next subscription, after leaving an impaired one."""
        # A start is found in the relay's history.
        starts = (wanted.last or wanted.since_ms) and not place.positions
        await leave_if_impaired(self.relays, self.next_relay(), [Service.HISTORY] if starts else [])
        return self.next_relay()

    async def subscribe(
        self, relay: ReadRelay, wanted: Subscribe, place: Place, handled: Sequence[bytes] | None
    ) -> tuple[Stream, dict[str, Any]]:
        """Open a stream behind a place; return it with its request."""
        if len(place.positions) <= NAMED_MAX:
            request = self._request(wanted, place, Limits(), handled)
            return await relay.open_stream(request), request
        # How many positions a relay takes depends on its store.
        # Reading so many lanes may have put the caller over its budget, which is no outage.
        limits = await patiently(self._runtime, relay.limits)
        request = self._request(wanted, place, limits, handled)
        return await patiently(self._runtime, partial(relay.open_stream, request)), request

    def _request(
        self, wanted: Subscribe, place: Place, limits: Limits, handled: Sequence[bytes] | None
    ) -> dict[str, Any]:
        most = limits.number("positionsMax", PATTERN_LANES_MAX if self._patterns else NAMED_MAX)
        positions = place.named(wanted.namespaces, int(most))
        if place.since_ms:  # the positions stand for the start
            wanted = replace(wanted, after=0, last=0, since_ms=place.since_ms)
        elif place.complete_ms and all(each in positions for each in wanted.namespaces):
            after = 0 if wanted.after == LATEST else wanted.after
            wanted = replace(wanted, after=after, last=0, since_ms=0)
        if self._patterns:
            # A position of 0 under a pattern's id records that it has begun. All lanes are named,
            # so one without a position is new, and is read from its oldest message.
            if any(each in positions for each in wanted.namespaces):
                wanted = replace(wanted, last=0, since_ms=0)
            positions = {lane: seq for lane, seq in positions.items() if seq}
        frame = wanted.frame(positions, place.timestamps, handled)
        if self._patterns:
            del frame["namespaces"]
            frame["patterns"] = list(self._patterns)
        return frame

    def received(self, relay: Client, event: StreamEvent, wanted: Subscribe) -> None:
        """Note an event; raise if the relay does not carry a namespace that another one may."""
        self._failures = self.attempts = 0
        self._has_worked = True
        # Not before Live: a forged message in every relay's store has to end the subscription.
        if isinstance(event, Live):
            if self.relays.several and (absent := event.not_carried & set(wanted.namespaces)):
                raise NotCarriedError.of(absent)
            self._round.worked(relay)

    def worked(self, relay: Client) -> None:
        """Note that a subscription of another kind has become live."""
        self._failures, self._has_worked = 0, True
        self._round.worked(relay)

    def failed(self, relay: Client, fault: Fault) -> float:
        """Return the pause before the next attempt, seconds, or raise."""
        self.attempts += 1
        error = self._round.failed(relay, fault)
        if error is None:
            return self._retry.pause_s(1, self._runtime.rng)
        self._failures += 1
        first_s = opening_s(self._retry.first_contact_s or math.inf, error)
        too_late = not self._has_worked and self._runtime.monotonic() >= self._began_at + first_s
        last = too_late or self._failures == self._retry.attempts_max
        if last or not may_retry(error, known=self._has_worked):
            raise error
        if self._lost is not None and not isinstance(error, ClientRemoteError):
            self._lost(error)
        return self._retry.pause_s(self._failures, self._runtime.rng)
