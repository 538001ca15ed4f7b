"""`follow`: the events of one subscription, over any number of connections and relays.

After a failure it subscribes again behind the last position, so nothing is lost or repeated. What
came into a reported gap meanwhile is read from the relay's pages and delivered as late. A position
is valid at every relay, so it continues at the next when one fails, falls behind or is
impaired. Sequences that a relay skips in silence are yielded as a gap.

Plain streams run this loop: replies, `subscribe_async`, and `subscribe`, whose relays block instead
of suspending (`client/_io/no_loop.py`). A subscriber's `StreamFeed` shares only `Reconnection`.

Source: docs/reference/http.md.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any, Final, Generic

from luxrelay.bus._model.events import Dropped, Live, Missed, Progress, unheard
from luxrelay.bus._model.fitness import Service
from luxrelay.bus._model.requests import PATTERN_LANES_MAX
from luxrelay.bus.seq_ranges import NAMED_MAX, inside
from luxrelay.client._core.backoff import Retry, opening_s, patiently
from luxrelay.client._core.moving import leave_if_impaired
from luxrelay.client._core.ports import BasicRuntime, Limits, ReadRelay, Stream
from luxrelay.client._core.relay_choice import (
    FAULTS,
    Client,
    Fault,
    NotCarriedError,
    OlderRelayError,
    RelayChoice,
    Round,
    may_retry,
)
from luxrelay.client._core.subscriptions.holes import HoleFinder
from luxrelay.client._core.subscriptions.paging import RangePages
from luxrelay.client._core.witnesses.lag_check import LagCheck
from luxrelay.client._core.witnesses.turns import Witnesses
from luxrelay.client._wire.events import (
    Began,
    GroupEvent,
    HeadsReported,
    Receipts,
    StreamEvent,
    TopicNamed,
)
from luxrelay.client._wire.refusals import lacks_stored_start
from luxrelay.client.calls import Query
from luxrelay.client.session import LATEST, Place, Subscribe
from luxrelay.client.values import Event, Message, Reconnected
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

_OPTIONAL: Final = frozenset({"displaced", "handled", "payloadPrefix", "progress", "timestamps"})
"""Members of ``subscribe`` that are left out for a relay that does not know them."""

Lost = Callable[[ClientUnreachableError | ClientRefusedError], None]
"""Is called with each failure after which a subscription is tried again."""


def _apply(event: StreamEvent, place: Place, wanted: Subscribe) -> Event | Progress | None:
    """Move the place; return what the subscriber is to see of an event."""
    if isinstance(event, Message):
        header = event.header
        if header.namespace_id in place.gaps.ranges and not (event.late or event.completes):
            # Its relay has declared the gap in error, or is another than the one that did.
            event = replace(event, late=inside(place.gaps.ranges[header.namespace_id], header.seq))
        # Before the place moves: Ctrl-C may be raised at any call, and would skip the message.
        unwanted = wanted._lacks_prefix(event)  # noqa: SLF001
        return event if place.take(event) and not unwanted else None
    if isinstance(event, Live) and not wanted._filters:  # noqa: SLF001  it moves no position then
        return event
    if isinstance(event, Began):
        since_ms = place.complete_ms
        place.take(event)
        return Missed(since_ms) if 0 < since_ms < event.forgotten_ms else None
    if isinstance(event, Receipts | GroupEvent | HeadsReported | TopicNamed):
        return None
    return event if place.take(event) else None


def _unheard(event: StreamEvent, place: Place) -> Sequence[Missed]:
    return unheard(event.losses, place.complete_ms) if isinstance(event, Began) else ()


def _may_have_filled(event: Event | Progress, *, had_gaps: bool) -> bool:
    """A stream delivers what fills a gap, unless it has dropped that or was closed then."""
    return event.late > 0 if isinstance(event, Dropped) else had_gaps and isinstance(event, Live)


async def _refill(
    relay: ReadRelay, place: Place, wanted: Subscribe
) -> AsyncGenerator[Message, None]:
    """Yield what a relay has of the reported gaps, as a stream delivers it."""
    for lane, first, last in place.gaps.spans():
        pages = RangePages(Query(namespace_id=lane, after_seq=first - 1, to_seq=last))
        while pages.has_more:
            for each in (await pages.read(relay.page)).messages:
                if place.gaps.fill(each.header.namespace_id, each.header.seq) and wanted.wants(
                    each
                ):
                    place.gaps.read(each.header.encode())
                    yield replace(
                        each, late=True, blob=None if wanted.blobs == "none" else each.blob
                    )


class Reconnection(Generic[Client]):
    """Decides where and when a stream is opened again, and what it asks for."""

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
        self.optional = _OPTIONAL
        self._refused: set[str] = set()
        """The optional members that an older relay has refused since the last other failure."""

    @property
    def is_reconnecting(self) -> bool:
        """Whether the application is to hear of the stream that was just opened."""
        return bool(self.attempts) and not self._refused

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
        # An older relay would close the socket while it is sent more positions than it takes.
        # Reading so many lanes may have put the caller over its budget, which is no outage.
        limits = await patiently(self._runtime, relay.limits)
        request = self._request(wanted, place, limits, handled)
        return await patiently(self._runtime, partial(relay.open_stream, request)), request

    def _request(
        self, wanted: Subscribe, place: Place, limits: Limits, handled: Sequence[bytes] | None
    ) -> dict[str, Any]:
        most = limits.number("positionsMax", PATTERN_LANES_MAX if self._patterns else NAMED_MAX)
        positions = place.named(wanted.namespaces, int(most))
        if place.since_ms:  # the positions stand for the start, so an older relay can go on too
            wanted = replace(wanted, after=0, last=0, since_ms=place.since_ms)
            self.optional |= {"since"}
        elif place.complete_ms and all(each in positions for each in wanted.namespaces):
            after = 0 if wanted.after == LATEST else wanted.after
            wanted = replace(wanted, after=after, last=0, since_ms=0)
        if self._patterns:
            # A position of 0 under a pattern's id records that it has begun. All lanes are named,
            # so one without a position is new, and is read from its oldest message.
            if any(each in positions for each in wanted.namespaces):
                wanted = replace(wanted, last=0, since_ms=0)
            positions = {lane: seq for lane, seq in positions.items() if seq}
        frame = wanted._frame(positions, place.timestamps, handled)  # noqa: SLF001
        if self._patterns:
            del frame["namespaces"]
            frame["patterns"] = list(self._patterns)
        frame["progress"] = True
        return {name: value for name, value in frame.items() if name not in self._refused}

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
        for member in self.optional - self._refused:
            if f"subscribe.{member}" in fault.where:
                self._refused.add(member)
                return 0.0
        if isinstance(fault, ClientRefusedError) and lacks_stored_start(fault):
            feature = "a start at the last messages or at a time"
            fault = OlderRelayError.of(fault, feature, self.relays.place(relay))
        self._refused.clear()  # the next connection may reach an upgraded relay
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


async def follow(
    runtime: BasicRuntime,
    relays: RelayChoice[Any],
    wanted: Subscribe,
    place: Place,
    *,
    retry: Retry,
    lost: Lost | None,
    check: LagCheck | None = None,
) -> AsyncGenerator[Event | Progress, None]:
    """Yield events until closed; arguments and errors are those of `luxrelay.client.subscribe`.

    Without a ``check``, the other relays are polled for this subscription alone.
    """
    again: Reconnection[ReadRelay] = Reconnection(relays, retry, lost, runtime)
    check = check or LagCheck(runtime, relays, Witnesses(runtime, relays), wanted, place.position)

    with check.running():
        while True:
            relay = await again.best_relay(wanted, place)
            try:
                stream, request = await again.subscribe(relay, wanted, place, None)
                holes = HoleFinder(wanted, place, request)
                async with aclosing(stream):
                    check.watch.opened(relay, stream)
                    if again.is_reconnecting:
                        yield Reconnected(again.attempts)
                    had_gaps = bool(place.gaps.ranges)
                    while True:
                        for received in await stream.receive():
                            again.received(relay, received, wanted)
                            for event in (*_unheard(received, place), *holes.split(received)):
                                if (seen := _apply(event, place, wanted)) is None:
                                    continue
                                yield seen
                                if _may_have_filled(seen, had_gaps=had_gaps):
                                    async with aclosing(_refill(relay, place, wanted)) as filled:
                                        async for message in filled:
                                            yield message
            except FAULTS as fault:
                pause_s = again.failed(relay, fault)
            finally:
                check.watch.closed()
            await runtime.sleep(pause_s)
