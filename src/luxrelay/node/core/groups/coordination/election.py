"""`Election`: chooses the coordinator of each group, the relay that hands out its jobs.

*Candidacies.* A relay whose client joins a group stands for election, unless it knows of a
candidacy. Each relay backs the best candidacy that it knows, and announces its route to that relay
to all its links. A route lists its relays, so none runs in a circle, and peers need not form a full
mesh. A relay that learns of a better candidacy drops its own.

*Agreement.* A new candidacy hands out nothing until all relays that can be reached have agreed (the
echo algorithm, with extinction). A relay agrees when its links back the same candidacy, those
behind it have agreed, and it has sent its progress towards the candidate. So of simultaneous
candidacies one serves, and it knows what the others have finished. A peer that never agrees delays
it by `AGREE_S`.

*Rank.* A candidacy that serves beats one that does not, so a relay that returns takes nothing over.
When a partition heals, the candidacy that kept more links wins, and then the older. Only fitness
comes before all this: a fit relay with clients takes a group from one that stays impaired. One that
has deleted unfinished jobs is not fit for that group either, and a relay that still has them takes
it even without clients.

*Pauses.* A relay that has not run for `PAUSE_S` may have been given up by its peers. Its
candidacies then begin again, and need a new agreement.

This is no consensus: relays that cannot reach each other have a coordinator each.

A member is at most six links from the coordinator.

Does no I/O.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, NamedTuple

from luxrelay.node.core.groups.values import GroupKey

AGREE_S: Final = 8.0
"""How long a candidacy waits for agreement."""
PAUSE_S: Final = 2.0
"""Well below the silence after which peers end their links; `wake` must come more often."""
ALONE_S: Final = 5.0
"""How long a relay without links waits for one, after its start or a pause."""
RELINK_S: Final = 2.0
"""How long a relay waits for a link after the loss of its last link, whose stream may only have
been reset."""
IDLE_S: Final = 15.0
"""How long a candidacy outlasts its last member, whose jobs are reserved here and nowhere else."""
IMPAIRED_S: Final = 3.0
"""How long a coordinator may be impaired. Relays that start together recover at different times."""
PATH_MAX: Final = 6
"""Relays of one route."""
ROUTES_MAX: Final = 131_072
"""Routes of one peer; twice the highest ``gateway.groups_max``."""


class Condition(Enum):
    """How well a relay can serve groups."""

    FIT = auto()
    IMPAIRED = auto()
    REFUSING = auto()


@dataclass(frozen=True, slots=True)
class Candidacy:
    """A relay's bid to coordinate a group."""

    relay: bytes
    since_ms: int
    """Distinguishes the candidacies of one relay. Between relays it only breaks ties."""
    fit: bool = True
    serving: bool = False
    support: int = 0
    """The links that it has kept since all of them last backed it."""

    @property
    def name(self) -> tuple[bytes, int]:
        """What stays the same for its whole life."""
        return self.relay, self.since_ms

    @property
    def rank(self) -> tuple[bool, bool, int, int, bytes]:
        """The higher wins."""
        return self.fit, self.serving, self.support, -self.since_ms, self.relay


@dataclass(frozen=True, slots=True)
class GroupRoute:
    """The candidacy that a relay backs."""

    claim: Candidacy
    """Frames between relays have the field by this name."""
    path: tuple[bytes, ...] = ()
    """The relays after this one, up to the candidate; empty at the candidate."""
    agreed: bool = False
    """Whether the candidacy is agreed; this is set only while it does not serve yet."""

    @property
    def next_hop(self) -> bytes | None:
        """The peer to which members are passed on; None at the candidate."""
        return self.path[0] if self.path else None


class Attendance(NamedTuple):
    """Who is at this relay for a group."""

    clients: int = 0
    """Its own connections, wherever they are served, and also those that wait to join."""
    members: int = 0
    """Counts the members that the relay serves, whichever relay they are connected to."""
    able: bool = True
    """False while it cannot read the group's messages."""
    lacks_jobs: bool = False
    """It has deleted unfinished jobs that a peer has."""
    keeps_jobs: bool = False
    """It is such a peer."""


class Flush(NamedTuple):
    """Send all progress along a route, and then call `Election.flushed` with this."""

    key: GroupKey
    peer: bytes
    claim: tuple[bytes, int]


class Decisions(NamedTuple):
    """What the driver has to do."""

    routes: dict[GroupKey, GroupRoute | None]
    """The routes that have changed, for all peers; None for one that has ended."""
    flushes: list[Flush]


@dataclass(slots=True)
class _Contest:
    """What this relay knows of one group."""

    attendance: Attendance = field(default_factory=Attendance)
    heard: dict[bytes, GroupRoute] = field(default_factory=dict)
    route: GroupRoute | None = None
    agree_by: float = 0.0
    kept_until: float = -math.inf
    flush: Flush | None = None
    is_flushed: bool = False

    @property
    def own(self) -> Candidacy | None:
        return self.route.claim if self.route and not self.route.path else None


class Election:
    """Chooses the coordinator of each group, which is the relay that hands out its jobs.

    One instance serves all groups of a relay. Call `drain` after any input.

    Args:
        own_id: This relay's peer id.
        listed: How many peers are configured.
        now: Monotonic seconds.
        epoch_ms: The Unix milliseconds at which the monotonic clock was 0.
    """

    def __init__(self, own_id: bytes, listed: int, now: float, epoch_ms: int) -> None:
        self._id, self._listed, self._epoch_ms = own_id, listed, epoch_ms
        self._contests: dict[GroupKey, _Contest] = {}
        self._links: dict[bytes, set[GroupKey]] = {}
        """The peers that are heard, with the groups of their routes."""
        self._declining: set[bytes] = set()
        self._condition, self._impaired_at = Condition.FIT, math.inf
        self._ran_at, self._alone_at = now, now + ALONE_S
        self._last_ms = 0
        self._decisions = Decisions({}, [])

    def route(self, key: GroupKey) -> GroupRoute | None:
        """Return the way to a group's coordinator, if it has one."""
        return contest.route if (contest := self._contests.get(key)) else None

    def routes(self) -> dict[GroupKey, GroupRoute]:
        """Return what a new link is sent first."""
        return {key: each.route for key, each in self._contests.items() if each.route}

    def followers(self, key: GroupKey) -> list[bytes]:
        """Return the peers whose route for a group leads through this relay."""
        heard = contest.heard if (contest := self._contests.get(key)) else {}
        return [peer for peer, route in heard.items() if route.next_hop == self._id]

    def may_deliver(self, key: GroupKey, now: float) -> bool:
        """Return whether no other relay can have the right to a group's jobs."""
        route = self.route(key)
        is_ours = route is None or (route.claim.serving and not route.path)
        return is_ours and now - self._ran_at < PAUSE_S

    @property
    def is_outnumbered(self) -> bool:
        """Whether the peers that it cannot reach are at least half of all relays."""
        return 2 * (1 + len(self._links) + len(self._declining)) <= 1 + self._listed

    def drain(self) -> Decisions:
        """Remove and return what is to be done."""
        decisions, self._decisions = self._decisions, Decisions({}, [])
        return decisions

    # Inputs.

    def attend(self, key: GroupKey, attendance: Attendance, now: float) -> None:
        """Learn who is here for a group."""
        self._run(now)
        contest = self._contests.setdefault(key, _Contest())
        if contest.attendance.members:
            contest.kept_until = now + IDLE_S
        contest.attendance = attendance
        self._decide([key], now)

    def hear(
        self, peer: bytes, routes: Iterable[tuple[GroupKey, GroupRoute | None]], now: float
    ) -> None:
        """Take a peer's changed routes; the first call for a link has all of them."""
        self._run(now)
        if not self._links:  # what it lacked without peers is no reason to lose its groups now
            self._impaired_at = max(self._impaired_at, now)
        is_new, keys, changed = peer not in self._links, self._links.setdefault(peer, set()), []
        self._declining.discard(peer)
        for key, route in routes:
            if route is None and key in keys:
                keys.remove(key)
                del self._contests[key].heard[peer]
            elif route is not None and (key in keys or len(keys) < ROUTES_MAX):
                keys.add(key)
                self._contests.setdefault(key, _Contest()).heard[peer] = route
            changed.append(key)
        self._decide(self._contests if is_new else changed, now)

    def lose(self, peer: bytes, now: float, *, declines: bool = False) -> None:
        """Record that there is no link to a peer; with ``declines`` it will not have one."""
        self._run(now)
        (self._declining.add if declines else self._declining.discard)(peer)
        if peer in self._links:
            for key in self._links.pop(peer):
                del self._contests[key].heard[peer]
            self._alone_at = max(self._alone_at, now + RELINK_S)
        self._decide(self._contests, now)

    def flushed(self, flush: Flush, now: float) -> None:
        """Record that a `Flush` is done."""
        self._run(now)
        if (contest := self._contests.get(flush.key)) and contest.flush is flush:
            contest.is_flushed = True
            self._decide([flush.key], now)

    def wake(self, condition: Condition, now: float) -> None:
        """Learn this relay's condition, and end the waits that are over."""
        self._run(now)
        self._condition = condition
        self._impaired_at = math.inf if condition is Condition.FIT else min(self._impaired_at, now)
        self._decide(
            (key for key, x in self._contests.items() if x.own or x.attendance.clients), now
        )

    # Decisions.

    def _run(self, now: float) -> None:
        paused, self._ran_at = now - self._ran_at >= PAUSE_S, now
        if paused:
            self._alone_at = now + ALONE_S
            for key, contest in self._contests.items():
                if contest.own:
                    self._set(key, contest, GroupRoute(self._new_candidacy(contest, now)))

    def _decide(self, keys: Iterable[GroupKey], now: float) -> None:
        for key in list(keys):
            if (contest := self._contests.get(key)) is None:
                continue
            best = self._best_heard(contest)
            own = self._own_candidacy(contest, best, now)
            if own is not None and (best is None or own.rank > best.claim.rank):
                self._set(key, contest, GroupRoute(self._advanced(contest, own, now)))
            else:
                self._set(key, contest, best and self._with_agreement(key, contest, best))
            if not (contest.route or contest.heard or any(contest.attendance[:2])):
                del self._contests[key]

    def _set(self, key: GroupKey, contest: _Contest, route: GroupRoute | None) -> None:
        if route != contest.route:
            contest.route = self._decisions.routes[key] = route

    def _best_heard(self, contest: _Contest) -> GroupRoute | None:
        """Return a route to the best candidacy of another relay."""
        current = contest.route

        def preference(route: GroupRoute) -> tuple[int, bool, int, bytes]:
            # An agreement is collected along routes, so they stay as they are until it is over.
            stays = current is not None and current.next_hop == route.next_hop
            moves = route.claim.serving or not stays
            return -route.claim.since_ms, moves, len(route.path), route.path[0]

        routes = [
            GroupRoute(route.claim, (peer, *route.path))
            for peer, route in contest.heard.items()
            if self._id not in route.path and len(route.path) < PATH_MAX
            # A linked candidate's own word is newer than any other relay's.
            if route.claim.relay == peer or route.claim.relay not in self._links
        ]
        by_candidate = {x.claim.relay: x for x in sorted(routes, key=preference, reverse=True)}
        return max(by_candidate.values(), key=lambda each: each.claim.rank, default=None)

    def _own_candidacy(
        self, contest: _Contest, best: GroupRoute | None, now: float
    ) -> Candidacy | None:
        clients, members, able, lacks_jobs, keeps_jobs = contest.attendance
        if self._condition is Condition.REFUSING or not able:
            return None
        if (own := contest.own) is not None:
            if not (clients or members or now < contest.kept_until):
                return None
            support = min(own.support, len(self._links))
            return replace(own, fit=self._is_fit(contest, now), support=support)
        is_better = self._condition is Condition.FIT and not lacks_jobs
        replaces = best is not None and not best.claim.fit and is_better
        if replaces and keeps_jobs:
            contest.kept_until = now + IDLE_S  # until the other relay's members have come
            return self._new_candidacy(contest, now)
        return self._new_candidacy(contest, now) if clients and (best is None or replaces) else None

    def _is_fit(self, contest: _Contest, now: float) -> bool:
        return now < self._impaired_at + IMPAIRED_S and not contest.attendance.lacks_jobs

    def _new_candidacy(self, contest: _Contest, now: float) -> Candidacy:
        self._last_ms = max(self._last_ms + 1, self._epoch_ms + round(1000 * now))
        contest.agree_by = now + AGREE_S
        return Candidacy(self._id, self._last_ms, self._is_fit(contest, now))

    def _advanced(self, contest: _Contest, own: Candidacy, now: float) -> Candidacy:
        """Return this relay's candidacy with what its links have said of it."""
        expects = not self._links and now < self._alone_at and len(self._declining) < self._listed
        if not expects and self._is_backed(contest, own):
            return replace(own, serving=True, support=len(self._links))
        return replace(own, serving=True) if now >= contest.agree_by else own

    def _is_backed(self, contest: _Contest, claim: Candidacy) -> bool:
        """Return whether all links back a candidacy, and those behind this relay have agreed."""
        return len(contest.heard) == len(self._links) and all(
            route.claim.name == claim.name
            and (claim.serving or route.agreed or route.next_hop != self._id)
            for route in contest.heard.values()
        )

    def _with_agreement(self, key: GroupKey, contest: _Contest, route: GroupRoute) -> GroupRoute:
        if route.claim.serving or not self._is_backed(contest, route.claim):
            contest.flush = None
            return route
        if (flush := Flush(key, route.path[0], route.claim.name)) != contest.flush:
            contest.flush, contest.is_flushed = flush, False
            self._decisions.flushes.append(flush)
        return replace(route, agreed=contest.is_flushed)
