"""`Assessor`: decides what a relay can do now. Pure.

*Input*: the problems that the relay's checks observe at this moment, and the services that its
configured peers offer. A check says only what is so; `rules` says what follows.

*Troubles*: a problem becomes a trouble after its rule's grace period, and stays one until it has
been absent for a quiet period. That period doubles each time the trouble comes back soon after its
end, so a relay on a disk that fails now and then stays aside instead of flapping.

*Services*: each has the strongest effect among the troubles. Whether a service is impaired depends
on this relay alone, and a peer offers only what is not impaired there. So relays never yield to
each other in a circle, and when all have one trouble, all serve. For the same reason a trouble in
its quiet period refuses nothing that no peer offers.

*Bounds*: one entry for each name of a check, and those are fixed.

For the trouble ``unfilled``, empty peers do not count at an empty relay.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from luxrelay.bus.model.fitness import Service
from luxrelay.errors import GatewayError
from luxrelay.node.core.fitness.rules import (
    CUT_OFF,
    NOT_SERVING,
    READERS,
    RULES,
    Effect,
    Rule,
    rule_of,
)

RELAPSE_S: Final = 60.0
"""A trouble that is back within this time after its end gets a longer quiet period."""
QUIET_MAX_S: Final = 40.0
RETRY_MS: Final = 1_000
IMPAIRED: Final = "gateway.impaired"


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that an operator should know while it lasts."""

    check: str
    """A fixed short name, such as ``catch-up``."""
    text: str
    """What is wrong, with numbers."""
    remedy: str
    """What to do about it."""
    failing: bool = True
    """True makes the relay unhealthy; False only warns. What an unauthenticated client can cause
    must only warn, or that client could take the relay out of its load balancer."""

    @property
    def is_routine(self) -> bool:
        """Whether it comes with every start."""
        return self.is_trouble and rule_of(self.check).routine

    @property
    def is_trouble(self) -> bool:
        """Whether it has consequences; otherwise it is only shown."""
        return self.failing or rule_of(self.check).also_warning


class Offers(NamedTuple):
    """The services that some configured peer can give in full."""

    known: Collection[Service] = ()
    """The services that a peer has reported, while its report is fresh."""
    presumed: Collection[Service] = ()
    """The services of a connected peer that has not reported them as impaired."""


class Impairment(NamedTuple):
    """Why a service is not what it should be."""

    trouble: str
    reason: str
    refused: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Fitness:
    """What a relay can do; the default is a healthy one."""

    ready: bool = True
    """Whether it passes its health check."""
    troubles: Mapping[str, bool] = field(default_factory=dict)
    """Maps each trouble's name to True while it is observed, False in its quiet period."""
    impaired: Mapping[Service, Impairment] = field(default_factory=dict)
    problems: Sequence[Problem] = field(default=(), compare=False)
    """Troubles and warnings for an operator, the failing ones first."""

    def refuses(self, service: Service) -> bool:
        """Return whether a service is refused."""
        return service in self.impaired and self.impaired[service].refused

    def refusal(self, service: Service) -> GatewayError:
        """Return the error for a service that is refused."""
        what = f"this relay refuses {service} for now: {self.impaired[service].reason}"
        error = GatewayError(what, where=service, code=IMPAIRED)
        error.retry_after_ms = RETRY_MS
        return error

    def offered(self) -> list[Service]:
        """Return the services for which a peer may send its clients here."""
        if NOT_SERVING in self.troubles:
            return []
        return [each for each in Service if each not in self.impaired]

    def impaired_json(self) -> dict[str, Any]:
        """Return the member ``impaired``, which is left out while nothing is."""
        services = {name.value: each._asdict() for name, each in self.impaired.items()}
        return {"impaired": services} if services else {}

    def to_json(self) -> dict[str, Any]:
        """Return the JSON members that report this state to a client."""
        return {"ready": self.ready, **self.impaired_json()}


@dataclass(slots=True)
class _Course:
    """The recent history of one check."""

    problem: Problem
    quiet_s: float
    since: float = math.inf
    """The time since which the trouble is observed without a break."""
    seen_at: float = -math.inf
    ended_at: float = -math.inf
    counts: bool = False

    def observe(self, problem: Problem, now: float) -> None:
        rule = rule_of(problem.check)
        self.problem, self.since, self.seen_at = problem, min(self.since, now), now
        if not self.counts and now - self.since >= rule.grace_s:
            relapsed = now - self.ended_at < RELAPSE_S
            self.quiet_s = min(2 * self.quiet_s, QUIET_MAX_S) if relapsed else rule.quiet_s
            self.counts = True

    def miss(self, now: float) -> None:
        self.since = math.inf
        if reason := rule_of(self.problem.check).reason:  # its last figures are out of date
            self.problem = replace(self.problem, text=f"until a few seconds ago: {reason}")
        if self.counts and now - self.seen_at >= self.quiet_s:
            self.counts, self.ended_at = False, now


class Assessor:
    """Turns observations into a `Fitness`; ``has_peers`` is false for a lone relay."""

    def __init__(self, *, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._courses: dict[str, _Course] = {}

    def assess(self, problems: Iterable[Problem], offers: Offers, now: float) -> Fitness:
        """Return the answer for what is observed, and what the peers offer, at ``now``."""
        observed: dict[str, Problem] = {}
        warnings = []
        for problem in problems:
            if problem.is_trouble:
                observed.setdefault(problem.check, problem)
            else:
                warnings.append(problem)
        for name, problem in observed.items():
            new = _Course(problem, rule_of(name).quiet_s)
            self._courses.setdefault(name, new).observe(problem, now)
        for name in self._courses.keys() - observed.keys():
            self._courses[name].miss(now)
        found = [each.problem for each in self._courses.values() if each.counts]
        troubles = {each.check: each.check in observed for each in found}
        ready = not any(each.failing for each in found)
        if any(each.failing and not each.is_routine for each in found):
            found = [each for each in found if not each.is_routine]
        return Fitness(
            ready=ready,
            troubles=troubles,
            impaired=self._impaired(troubles, offers),
            problems=sorted([*found, *warnings], key=lambda each: not each.failing),
        )

    def _impaired(self, troubles: Mapping[str, bool], offers: Offers) -> dict[Service, Impairment]:
        impaired: dict[Service, Impairment] = {}
        for name, rule in RULES.items():
            for service, effect in self._effects(rule).items() if name in troubles else ():
                # A peer's receipt does not replace ours: the publisher wants both.
                yields = service in offers.known and service is not Service.RECEIPTS
                if service is rule.presuming and CUT_OFF not in troubles:
                    yields = yields or service in offers.presumed
                refused = (effect is Effect.REFUSED and troubles[name]) or (
                    effect >= Effect.YIELDED and yields
                )
                if service not in impaired or refused > impaired[service].refused:
                    impaired[service] = Impairment(name, rule.reason, refused)
        return impaired

    def _effects(self, rule: Rule) -> Mapping[Service, Effect]:
        if rule.lagging is None or not self._has_peers:
            return rule.effects
        return {**dict.fromkeys(READERS, rule.lagging), **rule.effects}
