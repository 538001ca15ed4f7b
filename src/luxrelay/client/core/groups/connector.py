"""`GroupConnector`: joins a member's group at one relay after another.

A member that has lost its relay tries the others at once, because its leases end after `LEASE_S`.
Only the first join waits ``failover_s`` for the first relay, which alone may start a group at the
end. A member leaves a relay that answers only once it has joined where `Placement` says, and one
that is silent only after a new connection has failed too. A relay that has forged a job is tried
last for a while.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.groups import JoinRequest
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import opening_s, patiently
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.firms import RelayMemory
from luxrelay.client.core.groups.earlier_run import EarlierRun
from luxrelay.client.core.groups.placement import Destination, Placement
from luxrelay.client.core.ports import ReadRelay, Stream
from luxrelay.client.core.relay_choice import FAULTS, Fault, is_impaired, may_retry
from luxrelay.client.core.status import impairment_at
from luxrelay.client.core.topics import Topics
from luxrelay.client.wire.events import StreamEvent
from luxrelay.client.wire.groups import Joined, join_frame
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

_LIMITS: Final = {"gateway.groups_max", "gateway.user_groups_max", "gateway.group_members_max"}
_REFUSED_PERIODS: Final = 3
"""How long a relay that has not taken the member is no destination, so that the next is tried."""
_REJOIN_PERIODS: Final = 0.2
"""A fraction of ``failover_s``: enough to reconnect, and little delay if the relay is frozen."""
_DISTRUST_S: Final = 300.0
"""How long a relay that has forged a job is avoided; the cause may have been a proxy's fault."""


@dataclass(slots=True)
class JoinedStream:
    """A stream on which a group was joined."""

    relay: ReadRelay
    stream: Stream
    joined: Joined
    first: Sequence[StreamEvent]
    """The events that arrived with the confirmation."""
    holding: Sequence[ContentId]
    """The jobs that the join has named."""


class GroupConnector:
    """Joins one group again and again; ``holding`` returns what the application still works on."""

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        request: JoinRequest,
        holding: Callable[[], list[ContentId]],
        memory: RelayMemory,
    ) -> None:
        self._core, self._runtime = core, core.runtime
        self._relays = core.relays_for([request.topic], Service.GROUPS)
        self.placement = Placement(core, self._relays, Topics(request.topic), holding)
        """Whoever opens the member runs it."""
        self._forged: dict[int, tuple[float, str]] = {}
        """Maps a relay's index to until when it is avoided, and why."""
        self._request, self._holding = request, holding
        self._last = self._relays.clients[0]
        first = self._relays.place(self._last)
        self._earlier = EarlierRun(memory, first, request) if request.latest else None
        self._moving: Destination | None = None
        """Where `better` is joining."""
        self._opened = False
        self.needs_dead_letters = True

    def impairment(self, link: JoinedStream) -> str:
        """See `Activity.impairment`."""
        return impairment_at(self._relays, link.relay)

    async def connect(self) -> JoinedStream:
        """Join at the first relay that allows it; once that has worked, outages are waited out."""
        # A join ends the member's earlier stream, and that end may come first and cancel `better`.
        if link := await self._move():
            return link
        stay_until, failures = self._runtime.now() + self._relays.failover_s, 0
        while True:
            faults: list[Fault] = []
            await self._update_ranks()
            why = self._distrust(self._last) or self._relays.impairment(self._last)
            if self._relays.is_silent(self._last) and (link := await self._rejoin()):
                return self._use(link, "")
            # A relay that has just timed out has had its ``failover_s``.
            rank = partial(self._relays.rank, silent_within_s=self._relays.failover_s)
            for relay in sorted(self._relays.clients, key=lambda x: (self._avoided_s(x), rank(x))):
                try:
                    return self._use(await self._own_instead_of(await self._join(relay)), why)
                except FAULTS as fault:
                    faults.append(fault)
                why = faults[-1].what if relay is self._last else why
                waits = self._runtime.now() < stay_until and not is_impaired(faults[-1])
                stays = relay is self._last and waits and not self._opened
                if not _is_local(faults[-1]) or (stays and self._may_pass(faults[-1])):
                    break
            passing = next(filter(self._may_pass, faults), None)
            if not _is_local(faults[-1]) and not self._may_pass(faults[-1]):
                raise faults[-1]
            first_s = opening_s(self._core.connect_s, passing or faults[0])
            late = not self._opened and self._runtime.now() > stay_until + first_s
            if passing is None or late:
                raise passing or faults[0]
            if not failures:
                self._core.report_outage(passing)
            failures += 1
            await self._runtime.sleep(self._core.pause_s(failures))

    async def forged(self, link: JoinedStream, error: ClientRemoteError) -> None:
        """Avoid a relay that has forged a job, or raise the error if no other is listed."""
        relays = self._relays
        if not relays.several:
            raise error
        again = self._avoided_s(link.relay)  # so no other relay serves the member now
        self._forged[relays.index(link.relay)] = self._runtime.now() + _DISTRUST_S, error.what
        self.placement.avoid(link.relay, _DISTRUST_S)
        if again:
            self._core.report_outage(error)
            await self._runtime.sleep(relays.failover_s)

    def _avoided_s(self, relay: ReadRelay) -> float:
        until, _ = self._forged.get(self._relays.index(relay), (0.0, ""))
        return max(0.0, until - self._runtime.now())

    def _distrust(self, relay: ReadRelay) -> str:
        """Return why a relay is avoided; empty if it is not."""
        return self._forged[self._relays.index(relay)][1] if self._avoided_s(relay) else ""

    async def payload(self, link: JoinedStream, header: MsgHeader) -> bytes | None:
        """Return the verified payload of a job; None if no relay gives it now.

        Raises:
            ClientRemoteError: the link's relay has altered it, or withholds what another has.
        """
        fetch = partial(link.relay.blob, header.blob_commitment)
        with suppress(ClientUnreachableError, ClientRefusedError):
            link.relay.checks.check(header, blob := await patiently(self._runtime, fetch))
            return blob
        for other in self._relays.responsive_others(link.relay):
            try:
                other.checks.check(header, await other.blob(header.blob_commitment))
            except FAULTS:
                continue
            what = "it does not give a payload that another relay has"
            raise ClientRemoteError(what, where=f"sequence {header.seq}")
        return None

    async def _rejoin(self) -> JoinedStream | None:
        """Retry the last relay briefly: the member's own connection may have been at fault."""
        last = self._last
        if self._opened and not self._relays.impairment(last) and not self._avoided_s(last):
            with (
                suppress(*FAULTS),
                self._runtime.timeout(_REJOIN_PERIODS * self._relays.failover_s),
            ):
                return await self._join(last)
        return None

    async def _own_instead_of(self, link: JoinedStream) -> JoinedStream:
        """Return the link to use; a line may come back while a later relay has its turn."""
        if self._relays.index(link.relay) <= self._relays.index(self._last):
            return link
        try:
            own = await self._rejoin()
        except BaseException:
            await link.stream.aclose()
            raise
        if own is None:
            return link
        await link.stream.aclose()
        return own

    async def _update_ranks(self) -> None:
        """Before an impaired relay is passed over, ask up to the first that is not."""
        relays = self._relays
        for probe in relays.probes if any(map(relays.impairment, relays.probes)) else ():
            if not relays.is_silent(probe) and await self.placement.is_healthy(relays.index(probe)):
                return

    def _may_pass(self, fault: Fault) -> bool:
        return may_retry(fault, known=self._opened) and (self._opened or fault.where not in _LIMITS)

    async def better(self) -> JoinedStream:
        """Return a link to a better relay, once there is one."""
        while True:
            self._moving = await self.placement.destination()
            if link := await self._move():
                return link

    async def _move(self) -> JoinedStream | None:
        """Join at the destination, if there is one and it takes the member."""
        if self._moving is None:
            return None
        (relay, why), link = self._moving, None
        try:
            link = self._use(await self._join(relay), why)
        except FAULTS:
            self.placement.avoid(relay, _REFUSED_PERIODS * self._relays.failover_s)
        self._moving = None
        return link

    def _use(self, link: JoinedStream, why: str) -> JoinedStream:
        request, joined = self._request, link.joined
        if link.relay is not self._last:
            words = "%sthe group %s continues at %s, which may repeat what was handled elsewhere"
            left = f"relay {self._relays.place(self._last)}: {why}; " if why else ""
            LOG.warning(words, left, request.group, self._relays.place(link.relay))
        for name, value in join_frame(request).items():
            if name in joined.previous:
                words = (
                    "this member has changed %s of the group %s from %.80r to %r, for all members"
                )
                LOG.warning(words, name, request.group, joined.previous[name], value)
        endless = joined.max_attempts and not joined.dead_letters
        if endless and self.needs_dead_letters and not self._opened:
            LOG.warning(
                "the group %s retries failed messages without end: the relay does not carry "
                "%s/dead-letters, or the token may not publish to it",
                request.group,
                request.topic,
            )
        if self._earlier:
            self._earlier.save(joined)
        since_ms = request.member_since_ms or joined.created_ms
        self._request = replace(request, latest=False, member_since_ms=since_ms)
        self._last, self._opened = link.relay, True
        self.placement.joined(link.relay)
        return link

    async def _join(self, relay: ReadRelay) -> JoinedStream:
        link, earlier = await self._join_once(relay), self._earlier
        if self._request.member_since_ms or not (earlier and earlier.is_lost(link.joined)):
            return link
        self._request = replace(self._request, latest=False, member_since_ms=earlier.created_ms)
        await link.stream.aclose()
        return await self._join_once(relay)

    async def _join_once(self, relay: ReadRelay) -> JoinedStream:
        # The group may exist at an earlier relay, with messages that it has not handled.
        latest = self._request.latest and relay is self._relays.clients[0]
        request = replace(self._request, latest=latest, holding=self._holding())
        stream = await relay.open_stream(join_frame(request))
        try:
            while True:
                events = await stream.receive()
                if joined := next((each for each in events if isinstance(each, Joined)), None):
                    return JoinedStream(relay, stream, joined, events, request.holding)
        except BaseException:
            await stream.aclose()
            raise


def _is_local(fault: Fault) -> bool:
    """Return whether a fault is one relay's; after any other, a second group would be no help."""
    if not isinstance(fault, ClientRefusedError):
        return True
    refused = fault.problem.get("code") in {"gateway.scope", "gateway.request", "gateway.rate"}
    return not refused and fault.where not in _LIMITS
