"""`ClientStatus`: whether a client is well, for a service's readiness probe.

A relay is asked each time. An idle publisher or a subscriber with a full queue would not notice an
outage, and a service that is not ready gets no traffic that would show its end.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final

from luxrelay.client.core.activity import Activity, Disconnection
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.errors import LuxRelayError

STATUS_TIMEOUT_S: Final = 2.0
_HEAD_START_SHARE: Final = 0.25
"""The share of the timeout that the relay in use gets before the others are asked. They are asked
at once if it fails."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientStatus:
    """The result of ``status()`` of a client or a subscriber."""

    connected: bool
    """A relay has just accepted its token, and none of its subscriptions is interrupted. A relay
    interrupts those that it cannot serve."""
    disconnected_since: datetime | None = None
    """When the outage was first noticed; None while it is connected."""
    reason: str = ""
    """Why it is not connected."""
    lag_s: float | None = None
    """The age in seconds of the oldest message that is being handled or waits for that; 0 if there
    is none. A client gives that of its slowest subscriber. None without a subscriber, and in a
    group, whose backlog the relay reports."""
    impaired: str = ""
    """Why the relay that serves a subscription may lack messages, for example because it hears none
    of its peers; empty if it reports no trouble. The lag cannot include such messages."""


def status_of(outage: Disconnection | None, lag_s: float | None = None) -> ClientStatus:
    """Return the status of a client with this outage, or without one."""
    if outage is None:
        return ClientStatus(connected=True, lag_s=lag_s)
    since = datetime.fromtimestamp(outage.since_ms / 1000, UTC)
    return ClientStatus(
        connected=False, disconnected_since=since, reason=outage.reason, lag_s=lag_s
    )


async def read_status(
    core: ClientCore[ReadRelay], readers: Iterable[Activity], timeout_s: float
) -> ClientStatus:
    """Return the status of a client's connection together with some of its readers."""
    asked_ms = core.runtime.wall_ms()
    reason = await _probe(core, timeout_s)
    since_ms = core.relays.note_outage(asked_ms if reason else None)
    outages, lags = [Disconnection(since_ms, reason) if since_ms else None], []
    impaired = ""
    for each in readers:
        # No outage: the last relay that is left is impaired too, and its readers must stay ready.
        impaired = impaired or each.impairment()
        outages.append(each.outage)
        lags += [] if (lag_ms := each.lag_ms()) is None else [lag_ms]
    outage = min(filter(None, outages), default=None)
    if outage is not None:  # whatever was published since then waits too
        outage = outage._replace(reason=reason or outage.reason)
        lags += [core.runtime.wall_ms() - outage.since_ms] * bool(lags)
    return replace(status_of(outage, max(0, *lags) / 1000 if lags else None), impaired=impaired)


def impairment_at(relays: RelayChoice[ReadRelay], relay: ReadRelay) -> str:
    """Return an `Activity.impairment` for the relay that is in use."""
    return (why := relays.impairment(relay)) and f"{relays.place(relay)}: {why}"


async def _probe(core: ClientCore[ReadRelay], timeout_s: float) -> str:
    """Return why no relay serves the client; empty if one does."""
    runtime, relays, faults = core.runtime, core.relays, list[str]()
    current, has_failed = relays.current, runtime.flag()

    async def ask(relay: ReadRelay) -> str:
        if relay is not current:
            await has_failed.wait(_HEAD_START_SHARE * timeout_s)
        try:
            relays.note(relay, (await relay.limits()).impaired)
        except LuxRelayError as error:
            if getattr(error, "status", 0) != 429:  # a rate only slows the client
                faults.append(f"{relays.place(relay)}: {error.what}")
                has_failed.set()
                await runtime.sleep(timeout_s * (len(faults) < len(relays.clients)))
                return faults[0]
        return ""

    with runtime.timeout(timeout_s):
        return await runtime.race([partial(ask, x) for x in (current, *relays.others(current))])
    return faults[0] if faults else f"no relay has answered within {timeout_s:g} s"
