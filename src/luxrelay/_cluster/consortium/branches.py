"""`RosterBranches`: the roster in force, given all versions that a relay has seen. Pure.

Usually the newest version follows all others, and is the roster. A version that is signed on an old
copy of the file begins a second branch, whatever its number. The branch that began first is then
*taken*. Of the others only the restrictions count: removals, limits and a narrower share. So no
restriction is undone by a version that has not seen it, and none is ignored.

The result depends only on the set of versions, so relays that exchange theirs agree.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import product, starmap
from typing import Final

from luxrelay._cluster.consortium.roster import Roster, overlapping, peer_of, uncovered
from luxrelay._relay.membership import TopicLimits
from luxrelay.bus._patterns import TopicPattern

BRANCHES_MAX: Final = 8
SEPARATOR: Final = b"\x00"
"""Between rosters in a frame or a file; JSON has no such byte."""


@dataclass(frozen=True)
class RosterBranches:
    """The last version of each branch; all are of one steward."""

    taken: Roster
    others: tuple[Roster, ...] = ()

    @property
    def versions(self) -> tuple[Roster, ...]:
        """All of them, the taken one first."""
        return self.taken, *self.others

    def joined(self, versions: Iterable[Roster]) -> RosterBranches:
        """Return the state after seeing further versions; this object if none is new."""
        seen = {each.rank: each for each in (*versions, *self.versions)}.values()
        last = [each for each in seen if not any(x.supersedes(each) for x in seen)]
        if {each.rank for each in last} == {each.rank for each in self.versions}:
            return self

        def since_fork(roster: Roster) -> list[int]:
            stamps = roster.extension.stamps
            return [x for x in stamps if not all(each.extension.follows(x) for each in last)]

        taken, *others = sorted(sorted(last, key=lambda x: x.rank, reverse=True), key=since_fork)
        # If there are too many, those without any effect are dropped first.
        alone = RosterBranches(taken).terms
        others.sort(key=lambda each: RosterBranches(taken, (each,)).terms == alone)
        joined = RosterBranches(taken, tuple(others[: BRANCHES_MAX - 1]))
        return self if joined == self else joined

    @property
    def terms(self) -> tuple[object, ...]:
        """Equal for two states that admit the same relays to the same topics."""
        return self.members, set(self.share), self.limits

    @cached_property
    def _removed(self) -> set[str]:
        """The members and relays that only the other branches have removed."""
        removals = (x for each in self.others for x in each.extension.removed.items())
        return {name for name, stamp in removals if not self.taken.extension.follows(stamp)}

    @cached_property
    def members(self) -> Mapping[str, tuple[str, ...]]:
        """The addresses of each member's relays."""
        return {
            name: kept
            for name, addresses in self.taken.members.items()
            if (kept := tuple(x for x in addresses if self._removed.isdisjoint((name, peer_of(x)))))
        }

    @cached_property
    def relays(self) -> Mapping[str, str]:
        """The member's name by peer id."""
        return {peer_of(x): name for name, addresses in self.members.items() for x in addresses}

    @cached_property
    def share(self) -> tuple[str, ...]:
        """The topics and patterns that members may share."""
        share = self.taken.share
        for each in self.others:
            if not self.taken.extension.follows(each.extension.narrowed):
                pairs = product(map(TopicPattern.parse, share), map(TopicPattern.parse, each.share))
                share = tuple(sorted({x.text for x in starmap(TopicPattern.common, pairs) if x}))
        return share

    @cached_property
    def limits(self) -> TopicLimits:
        """The members that may have the topics of each limited pattern."""
        limits, everybody = dict[str, frozenset[str]](), frozenset(self.members)
        for each in self.versions:
            for pattern, (to, stamp) in each.extension.limits.items():
                if each is self.taken or not self.taken.extension.follows(stamp):
                    limits[pattern] = limits.get(pattern, everybody) & to
        return limits

    @cached_property
    def left_out(self) -> list[str]:
        """What a branch has and is not in force, in words; without what was removed by name."""
        removed = {name for each in self.versions for name in each.extension.removed}
        found = set[str]()
        for each in self.versions:
            for peer, name in each.relays.items():
                if peer not in self.relays and removed.isdisjoint((name, peer)):
                    found.add(f"the relay {peer} of {name}")
            found.update(f"the shared pattern {x}" for x in uncovered(each.share, self.share))
            for pattern, (to, _) in each.extension.limits.items():
                if pattern not in self.limits:
                    found.add(f"the limit of {pattern}")
                names = to - self.limits.get(pattern, to) - removed
                found.update(f"{name} in the limit of {pattern}" for name in names)
        return sorted(found)

    @cached_property
    def single(self) -> Roster:
        """The version for a relay of 0.5.0, which keeps only one: that which undoes least."""

        def undone(roster: Roster) -> tuple[int, int]:
            admitted = roster.relays.keys() - self.relays.keys()
            return len(overlapping(self.limits, roster.listed)), len(admitted)

        return min(self.versions, key=undone)

    @cached_property
    def encoded(self) -> bytes:
        """All versions, for a frame or a file."""
        return SEPARATOR.join(each.encoded for each in self.versions)
