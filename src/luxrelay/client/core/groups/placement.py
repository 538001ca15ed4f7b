"""`Placement`: finds a better relay for a member of a group than the one that it has.

Relays pass their members on to one of them, unless they cannot reach each other. For that case all
members follow one rule, whatever each has met before: use the first relay of the list that is
neither impaired nor behind. Of two that each lack messages of the other, neither is behind. Unlike
other clients, a member therefore returns to an earlier relay.

The client's witness reports heads, so a member at the first relay asks nothing while it is idle.
Heads are only claims: a relay is behind if another shows a verified message that it lacks, and has
caught up when it shows that message itself. The check outlasts reconnections, which a relay could
cause at will.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.core.activity import Signal
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.moving import impairment
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.topics import Topics
from luxrelay.client.core.witnesses.claims import LOOKUPS_MAX, TURN_PERIODS, HeadClaim, HeadClaims
from luxrelay.client.core.witnesses.lag_check import proof_of
from luxrelay.client.core.witnesses.polling import WitnessPoll

_RECENT_PERIODS: Final = 12
"""For this many periods of ``failover_s`` a relay is behind for lack of a job; after that the job
is taken to be finished, or the relay would never get its members back."""


class Destination(NamedTuple):
    """A better relay, and why the member's own is left; a return has no reason."""

    relay: ReadRelay
    why: str


class Placement:
    """Checks periodically whether a group's member should move to another relay.

    Relays are identified by index. ``has_jobs`` says whether the application is working on a job.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        relays: RelayChoice[ReadRelay],
        topics: Topics,
        has_jobs: Callable[[], object],
    ) -> None:
        self._core, self._runtime, self._relays = core, core.runtime, relays
        self._topics, self._has_jobs = topics, has_jobs
        self._claims = self._new_claims(self._recent_ms)
        self._lags: dict[int, ReportedHead] = {}
        """What each relay was last found to lack."""
        self._avoided: dict[int, float] = {}
        """Maps each relay's index to the time until which no member moves there."""
        self._own: int | None = None
        self._found: Destination | None = None
        self._changed = Signal(core.runtime)

    def joined(self, relay: ReadRelay) -> None:
        """Learn where the member is."""
        if (own := self._relays.index(relay)) != self._own:
            self._own, self._found = own, None
            self._changed.notify()

    def avoid(self, relay: ReadRelay, seconds: float) -> None:
        """Choose other relays than this one for a while."""
        self._avoided[self._relays.index(relay)] = self._runtime.now() + seconds

    async def destination(self) -> Destination:
        """Return a better relay, once there is one."""
        while (found := self._found) is None:
            await self._changed.wait()
        self._found = None
        return found

    async def run(self) -> NoReturn:
        """Check once a period, until cancelled."""
        try:
            while self._own is None or not self._relays.several:
                await self._changed.wait()
            await self._look(self._from_impaired)
            while True:
                await self._runtime.sleep(self._relays.failover_s)
                await self._core.witnesses.attend(self._claims, self._own)
                for look in self._from_impaired, self._back, self._from_lagging:
                    if await self._look(look):
                        break
        finally:
            self._core.witnesses.release(self._claims)

    async def _look(self, look: Callable[[int], Awaitable[Destination | None]]) -> bool:
        own = self._own or 0
        with suppress(*FAULTS):
            if (found := await look(own)) is not None and own == self._own:
                self._found = found
                self._changed.notify()
                return True
        return False

    async def _first(
        self, among: Iterable[int], suits: Callable[[int], Awaitable[bool]], why: str
    ) -> Destination | None:
        for index in among:
            with suppress(*FAULTS):
                if self._avoided.get(index, 0.0) <= self._runtime.now() and await suits(index):
                    return Destination(self._relays.clients[index], why)
        return None

    async def _from_impaired(self, own: int) -> Destination | None:
        relays = self._relays
        if not (why := await impairment(relays, relays.clients[own])):
            return None
        others = sorted((x for x in relays.probes if relays.index(x) != own), key=relays.is_silent)
        return await self._first(map(relays.index, others), self.is_healthy, why)

    async def _back(self, own: int) -> Destination | None:
        # Whether an earlier relay is ahead does not matter: the member goes there if it can.
        return await self._first(range(own), partial(self._is_as_good, own), "")

    async def _from_lagging(self, own: int) -> Destination | None:
        claims, later = self._claims, range(own + 1, len(self._relays.probes))
        for witness in list(claims.accounts):
            unmet = claims.unmet(witness, self._runtime.now(), self._relays.failover_s)
            unproven = claims.accounts[witness].unproven
            lag = await self._proven_lag(claims, own, witness, unmet) if witness in later else None
            if claims.accounts[witness].unproven > unproven:
                continue  # it may not have answered, and would not repeat a head that is dropped
            for claim in (each for each in unmet if each.end != lag):  # that is tried again
                claims.drop(witness, claim, self._runtime.now())
            if lag is not None:
                self._lags[own], why = lag, f"it is behind in lane {lag.lane.hex()[:12]}"
                return await self._first(later, partial(self._is_ahead, own), why)
        return None

    async def is_healthy(self, index: int) -> bool:
        """Return whether a relay answers, and does not call itself impaired."""
        return await impairment(self._relays, self._relays.probes[index]) == ""

    async def _is_no_worse(self, own: int, other: int) -> bool:
        """Accept the impairment of ``own`` too, so that members meet if all relays have it."""
        relays = self._relays
        shared = relays.impairment(relays.probes[own])
        return await impairment(relays, relays.probes[other]) in {"", shared}

    async def _is_ahead(self, own: int, other: int) -> bool:
        """Return whether a relay has what ``own`` was found to lack, and all that it has."""
        return (
            await self._is_no_worse(own, other)
            and bool(await self._shows(other, self._lags[own]))
            and not await self._lacks(other, own, self._recent_ms())
        )

    async def _is_as_good(self, own: int, other: int) -> bool:
        if not await self._is_no_worse(own, other):
            return False
        # While the member has jobs, older ones may wait behind them.
        lacks = await self._lacks(other, own, 0 if self._has_jobs() else self._recent_ms())
        return not lacks or await self._lacks(own, other, self._recent_ms())

    def _recent_ms(self) -> int:
        return self._core.relay_time_ms() - round(1000 * _RECENT_PERIODS * self._relays.failover_s)

    def _new_claims(self, since_ms: Callable[[], int]) -> HeadClaims:
        topics, probes = self._topics, self._relays.probes
        return HeadClaims(topics.scopes, topics.named, probes, lambda x: x.timestamp >= since_ms())

    async def _lacks(self, index: int, of: int, since_ms: int) -> bool:
        """Return whether a relay lacks one of another's messages since a time."""
        known, now = self._lags.get(index), self._runtime.now
        is_recent = known is not None and known.timestamp >= since_ms
        if (
            known
            and is_recent
            and not await self._shows(index, known)
            and await self._shows(of, known)
        ):
            return True
        claims = self._new_claims(lambda: since_ms)
        await WitnessPoll(self._relays.probes[of], of, now).run([claims], until=now())
        if not await self._proven_lag(claims, index, of, newest := claims.unmet(of, now(), 0)):
            return False
        await self._runtime.sleep(self._relays.failover_s)  # it may be on its way
        if lag := await self._proven_lag(claims, index, of, newest):
            self._lags[index] = lag
        return lag is not None

    async def _proven_lag(
        self, claims: HeadClaims, index: int, witness: int, unmet: list[HeadClaim]
    ) -> ReportedHead | None:
        """Return a head that a relay admits it lacks, and whose message the witness shows."""
        turn_s = TURN_PERIODS * self._relays.failover_s
        for claim in unmet[:LOOKUPS_MAX]:
            head = await self._relays.probes[index].head((end := claim.end).lane)
            if max(head.latest_seq, head.floor_seq) < end.seq:
                shows = await self._shows(witness, end)
                claims.answered(witness, claim, self._runtime.now(), turn_s, shows=shows)
                if shows:
                    return end
        return None

    async def _shows(self, index: int, end: ReportedHead) -> bool | None:
        with suppress(*FAULTS):
            message = await proof_of(self._relays.probes[index], end)
            return message is not None and self._topics.find(message) is not None
        return None
