"""`GroupConnector`: finds the relay at which a member joins its group.

Relays pass their members on to one of them, unless they cannot reach each other or are of an
earlier release. For those cases all members follow one rule, whatever each has met before: use the
first relay of the list that is neither impaired nor behind. Of two that each lack messages of the
other, neither is behind.

Unlike other clients, a member therefore returns to an earlier relay, and waits ``failover_s`` for
its own before it tries a later one. It leaves a relay that answers only once it has joined another,
and one that is silent only after a new connection has failed too.

Heads are only claims: a relay is behind if another shows a verified message that it lacks, and has
caught up when it shows that message itself. One that has forged a job is tried last for a while.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from typing import Final

from luxrelay._model.fitness import Service
from luxrelay._model.groups import JoinRequest
from luxrelay.bus import ContentId, MsgHeader
from luxrelay.client._core.activity import LOG
from luxrelay.client._core.backoff import opening_s, patiently
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.comparison import Lag, LagComparison, Lanes
from luxrelay.client._core.moving import impairment
from luxrelay.client._core.ports import ReadRelay, Stream
from luxrelay.client._core.relay_choice import FAULTS, Fault, may_retry
from luxrelay.client._core.topics import Topics
from luxrelay.client._wire.events import StreamEvent
from luxrelay.client._wire.groups import Joined, NoGroupsError, join_frame
from luxrelay.client.calls import Query
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

_LIMITS: Final = {"gateway.groups_max", "gateway.user_groups_max", "gateway.group_members_max"}
_RECENT_PERIODS: Final = 12
"""For so many ``failover_s`` a relay is behind for lack of a job; after that the job is taken to be
finished, or the relay would never get its members back."""
_REJOIN_PERIODS: Final = 0.2
"""A fraction of ``failover_s``: enough to reconnect, and little delay if the relay is frozen."""
_DISTRUST_S: Final = 300.0
"""How long a relay that has forged a job is avoided; the cause may have been a proxy's fault."""
_PROOFS_MAX: Final = 4
"""Messages that one comparison asks a relay to show, however many its heads claim."""
_NEWER_FIELDS: Final = {"join.member", "join.holding", "join.timers"}


@dataclass(slots=True)
class JoinedStream:
    """A stream on which a group was joined."""

    relay: ReadRelay
    stream: Stream
    joined: Joined
    first: Sequence[StreamEvent]
    """The events that arrived with the confirmation."""
    knows_jobs: bool
    """The relay takes progress, rejections and their reasons."""


class GroupConnector:
    """Joins one group again and again; ``holding`` returns what the application still works on."""

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        request: JoinRequest,
        holding: Callable[[], list[ContentId]],
    ) -> None:
        self._core, self._runtime = core, core.runtime
        self._relays = core.relays_for([request.topic], Service.GROUPS)
        self._topics = Topics(request.topic)
        self._scopes = self._topics.scopes
        self._forged: dict[int, tuple[float, str]] = {}
        """By a relay's index, until when it is avoided, and why."""
        self._lags: dict[ReadRelay, Lag] = {}
        """What each probe was last found to lack."""
        self._request, self._holding = request, holding
        self._last = self._relays.clients[0]
        self._opened = False
        self.needs_dead_letters = True

    async def connect(self) -> JoinedStream:
        """Join at the first relay that allows it; once that has worked, outages are waited out."""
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
                waits = self._runtime.now() < stay_until and not _is_impaired(faults[-1])
                stays = relay is self._last and waits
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
            if not relays.is_silent(probe) and await self._is_healthy(probe):
                return

    def _may_pass(self, fault: Fault) -> bool:
        return may_retry(fault, known=self._opened) and (self._opened or fault.where not in _LIMITS)

    async def better(self, link: JoinedStream) -> JoinedStream:
        """Return a link to a better relay, once there is one."""
        relays = self._relays
        if not relays.several:
            await self._runtime.flag().wait()
        index, comparison = relays.index(link.relay), LagComparison(self._scopes)
        own, earlier = relays.probes[index], relays.probes[:index]
        # Whether an earlier relay is ahead does not matter: the member goes there if it can.
        witnesses = cycle(relays.probes[index + 1 :])
        while True:
            if why := await impairment(relays, link.relay) or "":
                others = sorted((x for x in relays.probes if x is not own), key=relays.is_silent)
                if found := await self._join_first(others, self._is_healthy, why):
                    return found
            witness = next(witnesses, None)
            since_ms = self._recent_ms()
            sample = await comparison.sample(witness, since_ms) if witness else {}
            await self._runtime.sleep(relays.failover_s)
            if found := await self._join_first(earlier, partial(self._is_as_good, own), ""):
                return found
            with suppress(*FAULTS):
                if lag := await self._proven_lag(comparison, own, witness or own, sample, since_ms):
                    self._lags[own], later = lag, relays.probes[index + 1 :]
                    if found := await self._join_first(
                        later, partial(self._is_ahead, own), str(lag)
                    ):
                        return found

    async def _join_first(
        self, probes: Sequence[ReadRelay], suits: Callable[[ReadRelay], Awaitable[bool]], why: str
    ) -> JoinedStream | None:
        relays = self._relays
        for probe in probes:
            with suppress(*FAULTS):
                if not self._avoided_s(probe) and await suits(probe):
                    return self._use(await self._join(relays.clients[relays.index(probe)]), why)
        return None

    async def _is_healthy(self, probe: ReadRelay) -> bool:
        return await impairment(self._relays, probe) == ""

    async def _is_no_worse(self, own: ReadRelay, probe: ReadRelay) -> bool:
        """Accept the impairment of ``own`` too, so that members meet if all relays have it."""
        return await impairment(self._relays, probe) in {"", self._relays.impairment(own)}

    async def _is_ahead(self, own: ReadRelay, probe: ReadRelay) -> bool:
        """Return whether a relay has what ``own`` was found to lack, and all that it has."""
        lag = self._lags[own]
        return (
            await self._is_no_worse(own, probe)
            and await self._shows(probe, lag)
            and not await self._lacks(probe, own, self._recent_ms())
        )

    async def _is_as_good(self, own: ReadRelay, probe: ReadRelay) -> bool:
        if not await self._is_no_worse(own, probe):
            return False
        # While the member has jobs, older ones may wait behind them.
        lacks = await self._lacks(probe, own, 0 if self._holding() else self._recent_ms())
        return not lacks or await self._lacks(own, probe, self._recent_ms())

    def _recent_ms(self) -> int:
        return self._core.relay_time_ms() - round(1000 * _RECENT_PERIODS * self._relays.failover_s)

    async def _lacks(self, probe: ReadRelay, of: ReadRelay, since_ms: int) -> bool:
        """Return whether a relay lacks one of another's messages since a time."""
        comparison = LagComparison(self._scopes)
        if known := self._lags.get(probe):
            head = await of.head(known.lane)
            has_it = head.messages and head.latest_seq >= known.latest
            is_recent = has_it and head.latest_timestamp >= since_ms
            if is_recent and not await self._shows(probe, known) and await self._shows(of, known):
                return True
        sample = await comparison.sample(of, since_ms)
        if not await comparison.lag(probe, sample):
            return False
        await self._runtime.sleep(self._relays.failover_s)  # they may be on their way
        if lag := await self._proven_lag(comparison, probe, of, sample, since_ms):
            self._lags[probe] = lag
        return lag is not None

    async def _proven_lag(
        self,
        comparison: LagComparison,
        probe: ReadRelay,
        of: ReadRelay,
        sample: Lanes,
        since_ms: int,
    ) -> Lag | None:
        """Return what a relay lacks of another's sample, if the other shows that message."""
        for _ in range(_PROOFS_MAX):
            lag = await comparison.lag(probe, sample)
            if lag is None or await self._shows(of, lag, since_ms):
                return lag
            del sample[lag.lane]
        return None

    async def _shows(self, probe: ReadRelay, lag: Lag, since_ms: int = 0) -> bool:
        """Return whether a relay gives a verified message that reaches the end of a lag."""
        with suppress(*FAULTS):
            page = await probe.page(Query(namespace_id=lag.lane, after_seq=lag.latest - 1, limit=1))
            return any(
                each.header.namespace_id == lag.lane
                and each.header.seq >= lag.latest
                and each.header.timestamp >= since_ms
                and self._topics.find(each)
                for each in page.messages
            )
        return False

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
        since_ms = request.member_since_ms or joined.created_ms
        self._request = replace(request, latest=False, member_since_ms=since_ms)
        self._last, self._opened = link.relay, True
        return link

    async def _join(self, relay: ReadRelay) -> JoinedStream:
        # The group may exist at an earlier relay, with messages that it has not handled.
        latest = self._request.latest and relay is self._relays.clients[0]
        request = replace(self._request, latest=latest, holding=self._holding())
        try:
            return await self._ask(relay, request)
        except ClientRefusedError as error:
            if error.where not in _NEWER_FIELDS:
                raise
        return await self._ask(relay, replace(request, member="", holding=(), job_timers=False))

    async def _ask(self, relay: ReadRelay, request: JoinRequest) -> JoinedStream:
        stream = await relay.open_stream(join_frame(request))
        try:
            while True:
                events = await stream.receive()
                if joined := next((each for each in events if isinstance(each, Joined)), None):
                    return JoinedStream(
                        relay, stream, joined, events, knows_jobs=bool(request.member)
                    )
        except BaseException:
            await stream.aclose()
            raise


def _is_impaired(fault: Fault) -> bool:
    return isinstance(fault, ClientRefusedError) and fault.problem.get("code") == "gateway.impaired"


def _is_local(fault: Fault) -> bool:
    """Return whether a fault is one relay's; after any other, a second group would be no help."""
    if not isinstance(fault, ClientRefusedError) or isinstance(fault, NoGroupsError):
        return True
    refused = fault.problem.get("code") in {"gateway.scope", "gateway.request", "gateway.rate"}
    return not refused and fault.where not in _LIMITS
