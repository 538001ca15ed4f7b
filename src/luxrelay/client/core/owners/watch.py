"""`PolicyWatch`: keeps one topic's `OwnerPolicy` up to date, for all readers of a client.

A *round* asks all relays at once, and its documents take effect together at its end. So a relay
that is quick to serve an old version decides nothing. A round needs one answer, and waits a period
(``failover_s``) for the others. A relay that has missed that is *late*: it is still asked, and
all topics together wait for it only briefly. Rounds begin when messages arrive, so an idle topic
costs no request.

A relay that has missed a round, or failed as in an outage, is *absent*. It may have the version
that admits a sender, so refusals wait for it. Its absence uses up an allowance of one turn, which
grows back slowly while it answers. So a dead relay costs one turn, and one that alternates a fifth
of the time.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policies.policy_pages import PAGES_MAX, PolicyPage, node_cursor
from luxrelay.client.core.activity import LOG, Activity
from luxrelay.client.core.backoff import WAIT_S, patiently
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.core.owners.presence import RelayPresence
from luxrelay.client.core.ports import Limits, ReadRelay, Runtime
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice, may_retry
from luxrelay.client.core.witnesses.claims import TURN_PERIODS
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    PolicyError,
)

SavedPolicies = dict[NamespaceId, tuple[bytes, Version]]
"""The named owner and the newest policy version of each topic."""
FRESH_PERIODS: Final = 3
"""No message is judged by a round that began longer ago."""
_REST_S: Final = 0.2
"""The pause between two rounds of asking the relays."""
_REGAINED_SHARE: Final = 0.25
"""The share of the time for which a relay answers that is added to its allowance."""
_OVERDRAWN_PERIODS: Final = 2
"""A wait ends with a round, so after the allowance. That excess has to be regained too."""


class _WatchingClient(Protocol):
    """What a watch needs of the `ClientCore` that keeps it."""

    runtime: Runtime
    explain: Callable[[Exception], None]
    failover_s: float
    network: NetworkIdentity
    presences: list[RelayPresence]

    def relays_for(self, topics: Sequence[str]) -> RelayChoice[ReadRelay]: ...
    async def limits(self, relays: RelayChoice[ReadRelay], relay: ReadRelay) -> Limits: ...


@dataclass(slots=True)
class _Source:
    """One relay as a source of the policy; times are those at which rounds began."""

    index: int
    presence: RelayPresence
    cursor: bytes = b""
    is_asking: bool = False
    done_for: float = -math.inf
    """The last round for which it has answered or failed."""
    fault: Exception | None = None
    progress_at: float = -math.inf
    """When it last gave a page that was news, and had more."""
    is_absent: bool = False
    allowance_periods: float = TURN_PERIODS

    def account(self, began: float, now: float, periods: float) -> None:
        """Note the end of a round that has an answer, so many periods after the last round's."""
        left = self.allowance_periods + periods * (-1 if self.is_absent else _REGAINED_SHARE)
        self.allowance_periods = min(max(left, -_OVERDRAWN_PERIODS), TURN_PERIODS)
        is_outage = self.fault is not None and may_retry(self.fault, known=True)
        self.is_absent = self.done_for < began or is_outage
        if self.is_absent:
            self.presence.absent_since = min(self.presence.absent_since, now)


class PolicyWatch(Activity):
    """Keeps one topic's owner policy up to date; it asks nothing until `refresh` is called."""

    def __init__(self, core: _WatchingClient, name: str, owner: bytes) -> None:
        super().__init__(core)
        self.name, self._core, self._relays = name, core, core.relays_for([name])
        self.policy = self._merged = OwnerPolicy(topic_namespace(name), owner)
        """``policy`` dates from the end of the last round; ``_merged`` adds what has come since."""
        self.began_at = self.fresh_until = -math.inf
        """When the last round that a relay answered began, and until when its result is fresh."""
        self._sources = [_Source(index, each) for index, each in enumerate(core.presences)]
        self._asked_at = self._ended_at = -math.inf
        self._is_running = False
        self._fault: Exception | None = None
        """Why the last round has failed."""
        self.other_owner: bytes | None = None
        """Whose policy a relay has served while the named owner had none."""
        self._has_warned = False
        self._node_source = 0
        """The relay that gave the last node."""
        self._keyring: tuple[Version | None, Keyring | None] = None, None

    @property
    def keyring(self) -> Keyring | None:
        """That of the newest version, if the topic is encrypted; any thread may read it.

        Raises:
            PolicyError: the keyring is malformed, or the newest version has dropped it.
        """
        newest, (known, keyring) = self.policy.newest, self._keyring
        if newest is not None and newest is not known:
            keyring = Keyring.of(newest.record.policy)
            self._keyring = newest, keyring
        if keyring is None and newest is not None and self._merged.key_ids:
            # Honest relays refuse such a version, but a dishonest one may have kept it.
            what = (
                f"the topic is encrypted, but a relay shows a version {newest.number} without keys"
            )
            hint = "leave that relay out, or have the owner sign a later version with the keys"
            raise PolicyError(what, where=self.name, hint=hint)
        return keyring

    @property
    def has_absent_relay(self) -> bool:
        """Whether `policy` lacks the answer of a relay."""
        return any(each.is_absent for each in self._sources)

    def awaited(self) -> str | None:
        """Return the place of an absent relay for which a refusal has to wait."""
        for each in self._sources:
            if not each.is_absent or each.allowance_periods <= 0:
                continue
            if self._ended_at - each.presence.absent_since < TURN_PERIODS * self._core.failover_s:
                return self._relays.place(self._relays.clients[each.index])
        return None

    def resume(self, saved: Version) -> None:
        """Take a version that an earlier run has verified."""
        self.policy, self._merged = self.policy.with_newest(saved), self._merged.with_newest(saved)

    def is_fresh(self) -> bool:
        """Return whether `policy` may be used; a round begins early, so that nobody has to wait."""
        now = self._runtime.now()
        if now >= self._asked_at + self._core.failover_s:
            self._start()
        return now < self.fresh_until

    async def refresh(self, since: float) -> None:
        """Return after a round that began at a time or later, if `policy` is then fresh.

        Raises:
            PolicyError: the policy cannot be judged.
            LuxRelayError: no relay has answered; the error is that of a call.
        """
        called_at = self._runtime.now()
        while self.began_at < since or self._runtime.now() >= self.fresh_until:
            if self._fault is not None and not self._is_running and self._ended_at > called_at:
                raise self._fault
            if self.closed:
                raise ClientUnreachableError("the client is closed", where=self.name)
            self._start()
            await self._change()
        newest, network = self.policy.newest, self._core.network.name
        if newest is not None and newest.document.network != network:
            what = f"the owner's policy is for the network {newest.document.network!r}"
            hint = "list relays of that network, or start without the saved position"
            raise PolicyError(f"{what}, not for {network[:100]!r}", where=self.name, hint=hint)
        if obstacle := self.policy.obstacle:
            hint = "have the owner list keys or addresses, or read the topic without `owners`"
            what = f"{obstacle}, which a client cannot check"
            raise PolicyError(what, where=self.name, hint=hint)

    async def keyring_for_sending(self) -> Keyring | None:
        """Return `keyring` once it is fresh; without any version, raise `PolicyError`.

        A sender must not take a missing policy for a plain one, since relays could hide it.
        """
        called_at = self._runtime.now()
        if not self.is_fresh():
            await self.refresh(-math.inf)
        if self.policy.newest is None:
            await self.refresh(called_at)
        if self.policy.newest is None:
            raise PolicyError(
                f"no relay shows a policy of the named owner {self.policy.named.hex()}, so it is "
                "not known whether the topic is encrypted",
                where=self.name,
                hint="check the address; the owner makes a policy with `luxrelay readers add` or "
                "`luxrelay policy publish`. To send without one, name no owner for this topic",
            )
        return self.keyring

    async def fetch(self, node: bytes) -> None:
        """Get a node of a retired key's list, or raise `ClientUnreachableError`."""
        relays = self._relays
        sources = sorted(self._sources, key=lambda x: (x.is_absent, x.index != self._node_source))
        for source in sources:
            relay = (relays.probes or relays.clients)[source.index]
            patience_s = WAIT_S if source is sources[-1] else self._core.failover_s
            with suppress(*FAULTS), self._runtime.timeout(patience_s):
                page = await self._page(relay, node_cursor(node))
                if self.policy.nodes.take(node, page.documents):
                    self._node_source = source.index
                    return
        what = "no relay gives the owner's list of a retired key's messages"
        raise ClientUnreachableError(what, where=self.name)

    def _start(self) -> None:
        if not self._is_running:
            self._is_running = True
            self._spawn(self._round)

    async def _round(self) -> None:
        runtime, period_s, sources = self._runtime, self._core.failover_s, self._sources
        try:
            await runtime.sleep(max(0.0, self._ended_at + _REST_S - runtime.now()))
            began = self._asked_at = runtime.now()
            for source in sources:
                if not source.is_asking:
                    source.is_asking = True
                    self._spawn(partial(self._ask, source))
            while waiting := [each for each in sources if each.done_for < began]:
                has_answer = any(x.done_for == began and x.fault is None for x in sources)
                until = max(self._deadline(x, began) for x in waiting) if has_answer else math.inf
                if runtime.now() >= until:
                    break
                await self._change(until - runtime.now())
            for source in waiting:
                source.presence.is_late = True
            faults = [x.fault for x in sources if x.done_for == began and x.fault is not None]
            if len(faults) == len(sources):
                self._fault = max(faults, key=_weight)
            else:
                self.policy, self.began_at, self._fault = self._merged, began, None
                self.fresh_until = max(began + FRESH_PERIODS * period_s, runtime.now() + period_s)
                for source in sources:
                    source.account(
                        began, runtime.now(), (runtime.now() - self._ended_at) / period_s
                    )
                self._warn_of_other_owner()
        finally:
            self._is_running, self._ended_at = False, runtime.now()
            self._changes.notify()

    def _warn_of_other_owner(self) -> None:
        # No error, since any relay can sign such a policy.
        if self.other_owner and self.policy.newest is None and not self._has_warned:
            self._has_warned = True
            words = "%s: relays serve a policy of %s, and none of the named owner %s"
            LOG.warning(words, self.name, self.other_owner.hex(), self.policy.named.hex())

    def _deadline(self, source: _Source, began: float) -> float:
        period_s, current = self._core.failover_s, self._relays.index(self._relays.current)
        until = source.presence.deadline(began, period_s, is_current=source.index == current)
        return max(until, source.progress_at + period_s)

    async def _ask(self, source: _Source) -> None:
        """Read a relay's documents, and again if another round has begun meanwhile."""
        try:
            while source.done_for < (asked_at := self._asked_at):
                started_at, presence = self._runtime.now(), source.presence
                try:
                    await self._read(source)
                except Exception as fault:  # noqa: BLE001  also a token callback's; `refresh` raises it
                    source.fault = fault
                else:
                    source.fault, presence.absent_since = None, math.inf
                    presence.is_late = False
                presence.is_late |= self._runtime.now() >= started_at + self._core.failover_s
                source.done_for = asked_at
                self._changes.notify()
        finally:
            source.is_asking = False

    async def _read(self, source: _Source) -> None:
        relays, core = self._relays, self._core
        relay = (relays.probes or relays.clients)[source.index]
        for _ in range(PAGES_MAX):
            page = await self._page(relay, source.cursor)
            if not core.network.name:  # the first relay to answer has not said it
                await core.limits(relays, relay)
            before, self._merged = (
                self._merged,
                self._merged.merged(page.documents, core.network.name),
            )
            if self.other_owner is None:
                self.other_owner = self._merged.other_owner(page.documents, core.network.name)
            source.cursor = page.cursor
            if not page.has_more:
                return
            if self._merged is not before:  # only the owner's signatures buy a relay more time
                source.progress_at = self._runtime.now()
        raise ClientRemoteError("the policy's documents have no end", where=relays.place(relay))

    async def _page(self, relay: ReadRelay, cursor: bytes) -> PolicyPage:
        place, ask = (
            self._relays.place(relay),
            partial(relay.policy_page, self.policy.topic, cursor),
        )
        try:
            with self._runtime.timeout(WAIT_S):
                return await patiently(self._runtime, ask)
        except ClientRefusedError as error:
            error.where = f"{self.name} at {place}"
            raise
        raise ClientUnreachableError("no answer in time", where=place)


def _weight(fault: Exception) -> tuple[bool, bool]:
    """Order the faults of a round: it has failed for good only if it has at every relay."""
    return may_retry(fault, known=True), isinstance(fault, PolicyError)
