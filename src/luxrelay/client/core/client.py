"""`ClientCore`: what all lanes, subscriptions and requests of one client share.

That is the choice of a relay, the pauses between attempts, and what each relay has said of its
limits, its network and its clock.

Whether signatures are bound decides which messages are valid, so it is not left to the relay whose
messages are checked. Unless the application has chosen, opening asks all relays, and most decide.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from luxrelay.bus.model.fitness import Service
from luxrelay.bus.topics.topic_warning import carried_summary, carry_hint
from luxrelay.client.core.activity import LOG, Activity, FairSemaphore, Signal
from luxrelay.client.core.backoff import RETRY, WAIT_S
from luxrelay.client.core.clock import RelayClocks
from luxrelay.client.core.decryption import Decryption
from luxrelay.client.core.lanes.congestion import Congestion
from luxrelay.client.core.lanes.outage import OutagePauses
from luxrelay.client.core.lanes.shared_address import SharedAddress
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.core.moving import BackgroundCheck, leave_if_impaired
from luxrelay.client.core.network import (
    ChosenChecks,
    NetworkIdentity,
    bound_network_of,
    disagreement,
    majority,
)
from luxrelay.client.core.owners.presence import RelayPresence
from luxrelay.client.core.ports import Job, LaneRelay, Limits, Runtime
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice, Round, may_retry
from luxrelay.client.core.witnesses.turns import Witnesses
from luxrelay.client.values import Checks
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    LuxRelayError,
)

if TYPE_CHECKING:
    from luxrelay.bus import NamespaceId
    from luxrelay.client.core.owners.watch import PolicyWatch

_LIMITS_FRESH_S: Final = 5.0
"""For this long, one answer serves all lanes that begin at a relay."""
_OTHER_CLOCKS_S: Final = 2.0
"""Seconds for which the other relays are waited for, when the clocks differ."""
_OTHER_VOTES_S: Final = 1.0
"""Seconds for which opening waits for relays that neither answer nor refuse the connection."""
_REPORTED_S: Final = 5.0
_BATCHES_MAX: Final = 1024
"""Signed and unanswered at once; those of further lanes would grow too old while they wait."""


@dataclass(slots=True)
class _Known:
    """What one relay has said of itself last."""

    answered: Signal
    limits: Limits | None = None
    answered_at: float = -math.inf
    asking: bool = False


class ClientCore[Port: LaneRelay]:
    """The relays of one client.

    Args:
        runtime: Time and tasks.
        relays: In the order of preference.
        connect_s: Seconds for which relays that have never answered are tried.
        failover_s: Seconds for which a relay that is away is waited for.
        explain: May add to an error before the application gets it.
    """

    def __init__(
        self,
        runtime: Runtime,
        relays: RelayChoice[Port],
        connect_s: float = 0.0,
        failover_s: float = 5.0,
        explain: Callable[[Exception], None] = lambda _: None,
    ) -> None:
        self.runtime = runtime
        self.relays: RelayChoice[Port] = relays
        self.connect_s, self.failover_s = connect_s, failover_s
        self.busy_max_s = math.inf
        """The application's limit on how long opening waits for a busy relay."""
        self._reported = self._incomplete = "", -math.inf
        self.explain = explain
        self.network = NetworkIdentity()
        self.bound_network = ""
        """The name that signatures cover; empty in a network with those of LP-6411."""
        self._is_bound_by_choice = False
        self._votes: dict[str, str] = {}
        """What each relay, by its address, has last said of `bound_network`."""
        self._peer_ids: dict[str, object] = {}
        """Maps each relay to the peer id that it gave when it first answered."""
        self.first_limits = Limits()
        """The limits that the first relay to answer has stated."""
        self.is_open = False
        """One has, so the network is known; nothing is signed or verified before."""
        self.batches = FairSemaphore(runtime, _BATCHES_MAX)
        """A lane takes one before it signs."""
        self.outage = OutagePauses(runtime)
        self.congestion = Congestion(runtime)
        self.address = SharedAddress(runtime)
        """It stays empty if several relays are listed."""
        self.senders_check = BackgroundCheck(runtime)
        self.owners: dict[NamespaceId, PolicyWatch] = {}
        """The policy watch of each topic whose owner the application has named."""
        self.decryption = Decryption(self)
        self.presences = [RelayPresence() for _ in relays.clients]
        self.readers: WeakSet[Activity] = WeakSet()
        """Its subscriptions and members, from when they are open."""
        self.witnesses = Witnesses(runtime, relays)
        self.uplinks: list[Uplink] = [
            getattr(each, "uplink", None) or Uplink(runtime, measured=False)
            for each in relays.clients
        ]
        """The uplink to each relay; a transport that measures its link has its own."""
        self._known = [_Known(Signal(runtime)) for _ in relays.clients]
        # Not the loop's time: uvloop's stands still during a turn, which would look like an error.
        self.clocks = RelayClocks(runtime.monotonic, runtime.wall_ms, relays.places)
        self._comparing = FairSemaphore(runtime, 1)

    def relays_for(
        self, topics: Sequence[str], service: Service = Service.SUBSCRIBE
    ) -> RelayChoice[Port]:
        """Return the relays for calls about some topics; all users move to another together."""
        return self.relays.map(lambda relay: relay.naming(topics), service, topics)

    async def open(self, topics: Sequence[str] = ()) -> None:
        """Learn the network from the relays that answer, unless it is known."""
        if not self.is_open:
            relays = self.relays_for(topics)
            await self.first(partial(self.any_relay, relays, partial(self.limits, relays)))

    async def limits(
        self, relays: RelayChoice[Port], relay: Port, *, fresh: bool = False
    ) -> Limits:
        """Return a relay's limits; raise `ClientRemoteError` if it is of another network."""
        limits = await self._limits(relays, relay, fresh=fresh)
        if not self.is_open:
            await self._comparing.acquire()
            with self._comparing.releasing():
                if not self.is_open:
                    await self._learn_network(relays, relay)
            self._admit(relays.index(relay), limits)
        if relay in relays.clients:
            await self.compare_clocks(relays, relay, self.runtime.wall_ms)
        return limits

    async def compare_clocks(
        self, relays: RelayChoice[Port], relay: Port, clock_ms: Callable[[], int]
    ) -> None:
        """Ask the other relays for their time, if a clock is contradicted; log a large error."""
        index = relays.index(relay)
        if self.clocks.needs_others(index, clock_ms):
            await self._ask_other_clocks(relays, relay, clock_ms)
        self.clocks.report(index, clock_ms)

    async def _ask_other_clocks(
        self, relays: RelayChoice[Port], relay: Port, clock_ms: Callable[[], int]
    ) -> None:
        index, clocks, runtime = relays.index(relay), self.clocks, self.runtime

        async def ask(other: Port, began: float) -> None:
            with suppress(*FAULTS):
                await self._limits(relays, other, fresh=True)
            waiting.remove(other)
            if waiting and not clocks.most_agree(index, began, clock_ms):
                await runtime.sleep(_OTHER_CLOCKS_S)

        await self._comparing.acquire()
        with self._comparing.releasing():
            if clocks.needs_others(index, clock_ms):
                began = runtime.monotonic()
                if waiting := relays.responsive_others(relay):
                    with runtime.timeout(_OTHER_CLOCKS_S):
                        await runtime.race([partial(ask, each, began) for each in waiting])
                clocks.compared(index, began)

    async def _limits(self, relays: RelayChoice[Port], relay: Port, *, fresh: bool) -> Limits:
        known, began = self._known[relays.index(relay)], self.runtime.now()
        if known.asking and not fresh:
            await known.answered.wait()
            if relays.is_silent(relay, within_s=self.runtime.now() - began):
                raise ClientUnreachableError("no answer in time", where=relays.place(relay))
        fresh = fresh or self.clocks.is_outdated(relays.index(relay))
        if known.limits and not fresh and self.runtime.now() - known.answered_at < _LIMITS_FRESH_S:
            return known.limits
        known.asking, asked_at = True, self.runtime.monotonic()
        try:
            limits = await relay.limits()
            self._votes[relays.place(relay)] = bound_network_of(limits.document)
            if self.is_open:
                self._admit(relays.index(relay), limits)
            known.limits, known.answered_at = limits, self.runtime.now()
            self._note_identity(relays.place(relay), limits.document.get("peerId"))
            self.clocks.heard(relays.index(relay), limits.time_ms, asked_at)
            relays.note(relay, limits.impaired)
            if not relays.several:
                self.address.note(limits)
        finally:
            known.asking = False
            known.answered.notify()
        return limits

    def _note_identity(self, place: str, peer_id: object) -> None:
        if peer_id and place not in self._peer_ids:
            if same := next((x for x, each in self._peer_ids.items() if each == peer_id), None):
                LOG.warning("%s and %s are one relay, so neither checks the other", same, place)
            self._peer_ids[place] = peer_id

    async def identify_all(self) -> None:
        """Ask the relays that opening has not waited for who they are."""
        for relay in self.relays.probes:
            if self._known[self.relays.index(relay)].limits is None:
                with suppress(*FAULTS):
                    await self._limits(self.relays, relay, fresh=False)

    async def _learn_network(self, relays: RelayChoice[Port], relay: Port) -> None:
        """Open the client, after ``relay`` has answered."""
        own, runtime, count = relay.checks, self.runtime, len(relays.clients)
        self._is_bound_by_choice = isinstance(own, ChosenChecks) or bool(own.bound_network)
        self.bound_network = own.bound_network

        async def ask(other: Port) -> None:
            with suppress(*FAULTS):
                await self._limits(relays, other, fresh=False)
            waiting.remove(other)
            said = [
                (bound_network_of(x.document), str(NetworkIdentity.of(x.document)))
                for known in self._known
                if (x := known.limits)
            ]
            if waiting and 2 * max(map(said.count, said)) <= count:
                await runtime.sleep(_OTHER_VOTES_S)

        others = relays.responsive_others(relays.clients[relays.index(relay)])
        if waiting := [] if self._is_bound_by_choice else others:
            with runtime.timeout(_OTHER_VOTES_S):
                await runtime.race([partial(ask, each) for each in waiting])
        if not self._is_bound_by_choice and majority(self._votes) is None:
            raise disagreement(self._votes)
        # Likewise the network, or a first relay could shut the others out by naming another.
        order = sorted(range(count), key=lambda index: index != relays.index(relay))
        answers = {index: limits for index in order if (limits := self._known[index].limits)}
        named = {
            index: NetworkIdentity.of(limits.document)
            for index, limits in answers.items()
            if self._is_bound_by_choice
            or bound_network_of(limits.document) == majority(self._votes)
        }
        first = min(named, key=lambda index: sum(map(named[index].differs, named.values())))
        self.network, self.first_limits, self.is_open = named[first], answers[first], True
        for index, limits in answers.items():
            with suppress(ClientRemoteError):
                self._admit(index, limits)

    def _admit(self, index: int, limits: Limits) -> None:
        """Follow the votes; raise for a relay of another network, and forget what it has said."""
        try:
            self._join(NetworkIdentity.of(limits.document), self.relays.places[index])
            if not self._is_bound_by_choice:
                self._follow_votes(bound_network_of(limits.document))
        except ClientRemoteError:
            self._known[index].limits = None
            self.clocks.heard(index, None, 0.0)
            raise

    def _follow_votes(self, vote: str) -> None:
        bound = majority(self._votes)
        if bound is not None and bound != self.bound_network:
            self.bound_network = bound
            for each in (*self.relays.clients, *self.relays.probes):
                each.checks = Checks(bound_network=bound)
        if vote != self.bound_network:
            raise disagreement(self._votes)

    def _join(self, network: NetworkIdentity, place: str) -> None:
        if not self.relays.several:
            self.network = network
        elif self.network.differs(network):
            theirs, ours = str(network)[:100], str(self.network)[:100]
            raise ClientRemoteError(
                f"the relay is in the network {theirs!r}, not in {ours!r}",
                where=place,
                hint="list only relays of one network",
            )
        else:
            self.network = self.network.completed(network)

    def known_limits(self, index: int, clock_ms: Callable[[], int]) -> Limits | None:
        """Return a relay's last answer, unless the relays have to be asked for their time."""
        if self.clocks.is_outdated(index) or self.clocks.needs_others(index, clock_ms):
            return None
        return self._known[index].limits

    def announced_replicas(self, index: int | None = None) -> int:
        """Return the default of one relay, or the lowest above 1 that any has announced."""
        if index is not None and (own := self._known[index].limits) is not None:
            return own.default_replicas
        stated = (each.limits.default_replicas for each in self._known if each.limits)
        return min((each for each in stated if each > 1), default=1)

    def relay_time_ms(self) -> int:
        """Return the machine's clock, corrected by the relays'."""
        wall_ms = self.runtime.wall_ms
        return wall_ms() + self.clocks.offset_ms(self.relays.index(self.relays.current), wall_ms)

    def report_outage(self, error: LuxRelayError) -> None:
        """Log a failure that is waited out; once, however many lanes and streams meet it."""
        self.relays.note_outage(self.runtime.wall_ms())
        (what, at), now = self._reported, self.runtime.now()
        if error.what != what or now - at > _REPORTED_S:
            self._reported = error.what, now
            LOG.warning("%s; trying again", "; ".join(filter(None, (error.what, error.where))))

    def report_incomplete(self, reason: str, what: str = "history") -> None:
        """Log that history or a table may lack messages; once while the reason stays the same."""
        (known, at), now = self._incomplete, self.runtime.now()
        self._incomplete = reason, now
        if reason != known or now - at > WAIT_S:
            LOG.warning("%s may lack messages; %s", what, reason)

    def pause_s(self, failures: int) -> float:
        """Return the pause after a number of failures in a row."""
        return RETRY.pause_s(failures, self.runtime.rng)

    async def any_relay[Result](
        self,
        relays: RelayChoice[Port],
        ask: Callable[[Port], Awaitable[Result]],
        *,
        doubts: bool = False,
    ) -> Result:
        """Return the answer of the best relay that gives one; each is asked once."""
        attempts = Round(relays, doubts=doubts)
        if self.is_open:
            await leave_if_impaired(relays, attempts.next_relay())
        return await attempts.first_answer(ask)

    async def first[Result](self, call: Job[Result]) -> Result:
        """Return the result of a call at opening; a busy relay has longer than an absent one."""
        began, failures = self.runtime.now(), 0
        busy: LuxRelayError | None = None
        while True:
            try:
                if busy is None:
                    return await call()
                with self.runtime.timeout(began + self.busy_max_s - self.runtime.now()):
                    return await call()
                break
            except (ClientUnreachableError, ClientRefusedError) as error:
                retry_after_s = error.retry_after if isinstance(error, ClientRefusedError) else None
                left_s = (
                    began + max(self.connect_s, WAIT_S if retry_after_s else 0) - self.runtime.now()
                )
                if not may_retry(error) or left_s <= 0:
                    raise
                if isinstance(error, ClientRefusedError) and error.renewable:
                    self.report_outage(error)  # it may be the wrong token, and the wait long
                busy = error if retry_after_s else None
                if retry_after_s and self.runtime.now() + retry_after_s >= began + self.busy_max_s:
                    raise
            failures += 1
            await self.runtime.sleep(min(left_s, retry_after_s or self.pause_s(failures)))
        raise busy

    async def not_carried(self, topic: str) -> ClientRefusedError:
        """Return the error for a topic that the relay does not carry, with some that it does."""
        others, relay = "", self.relays.current
        with suppress(LuxRelayError):
            others = f" (it {carried_summary(await relay.carried_topics())})"
        error = ClientRefusedError(
            f"the relay does not carry {topic}{others}",
            where=self.relays.place(relay),
            hint=carry_hint(topic),
        )
        error.status = 404
        return error
