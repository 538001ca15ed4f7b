"""`RosterBranches`: the roster in force, given all versions that a relay has seen. Pure.

Usually the newest version follows all others, and is the roster. A version that is signed on an old
copy of the file begins a second branch, whatever its number. Nothing shows which branch the steward
means: a version that was sent out and then abandoned looks like one that an old copy has missed.
So none is preferred. What any branch has added counts, unless another has removed it, and the
limits of all apply. No branch can thus undo a restriction, or drop what it has never had.

The result depends only on the set of versions, so relays that exchange theirs agree.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.cluster.consortium.roster import (
    Roster,
    RosterGrant,
    overlapping,
    peer_of,
    uncovered,
)
from luxrelay.node.core.membership import TopicLimits

BRANCHES_MAX: Final = 8
SEPARATOR: Final = b"\x00"
"""Separates rosters in a frame or a file; JSON has no such byte."""


@dataclass(frozen=True)
class RosterBranches:
    """The last version of each branch; all are of one steward."""

    newest: Roster
    """The roster with the highest version."""
    others: tuple[Roster, ...] = ()

    @property
    def versions(self) -> tuple[Roster, ...]:
        """All of them, the newest first."""
        return self.newest, *self.others

    def joined(self, versions: Iterable[Roster]) -> RosterBranches:
        """Return the state after seeing further versions; this object if none is new."""
        seen = {each.rank: each for each in (*versions, *self.versions)}.values()
        last = [each for each in seen if not any(x.supersedes(each) for x in seen)]
        if {each.rank for each in last} == {each.rank for each in self.versions}:
            return self
        newest, *others = sorted(last, key=lambda each: each.rank, reverse=True)

        def only_adds(other: Roster) -> bool:
            alone, both = RosterBranches(newest), RosterBranches(newest, (other,))
            gone = alone.relays.keys() - both.relays.keys() or uncovered(alone.share, both.share)
            return not gone and (alone.removed, alone.limits) == (both.removed, both.limits)

        others.sort(key=only_adds)  # if there are too many, those are dropped first
        joined = RosterBranches(newest, tuple(others[: BRANCHES_MAX - 1]))
        return self if joined == self else joined

    @property
    def terms(self) -> tuple[object, ...]:
        """Equal for two states that admit the same relays to the same topics."""
        return self.members, set(self.share), self.limits

    @cached_property
    def removed(self) -> set[str]:
        """The members and relays that a branch has removed, and has not added again."""
        return {
            name
            for each in self.versions
            for name in each.extension.removed
            if name not in each.members and name not in each.relays
        }

    def _aware_of(self, roster: Roster, grant: RosterGrant) -> list[Roster]:
        """Return the other branches that have had a grant; one that lacks it has dropped it."""
        # Without a record of additions, all that a version lists may have been removed since.
        stamp = roster.added[grant] if roster.extension.added else 0
        return [x for x in self.versions if x is not roster and x.extension.follows(stamp)]

    def _counts(self, roster: Roster, grant: RosterGrant) -> bool:
        is_kept = all(grant in each.added for each in self._aware_of(roster, grant))
        return is_kept and self.removed.isdisjoint(grant)

    @cached_property
    def members(self) -> Mapping[str, tuple[str, ...]]:
        """The addresses of each member's relays."""
        relays = (
            (stamp, grant, each)
            for each in self.versions
            for grant, stamp in each.added.items()
            if grant.peer
            and self._counts(each, grant)
            and self._counts(each, RosterGrant(grant.member))
        )
        # The latest word on a relay gives its addresses.
        latest = {x.peer: (x.member, each) for _, x, each in sorted(relays, key=lambda x: x[0])}
        members = dict[str, list[str]]()
        for peer, (name, roster) in latest.items():
            addresses = (x for x in roster.members[name] if peer_of(x) == peer)
            members.setdefault(name, []).extend(addresses)
        return {name: tuple(sorted(members[name])) for name in sorted(members)}

    @cached_property
    def relays(self) -> Mapping[str, str]:
        """The member's name by peer id."""
        return {peer_of(x): name for name, addresses in self.members.items() for x in addresses}

    @cached_property
    def share(self) -> tuple[str, ...]:
        """The topics and patterns that members may share."""
        share = list[str]()
        for each in self.versions:
            for pattern in each.share:
                parts = {TopicPattern.parse(pattern)}
                for other in self._aware_of(each, RosterGrant(pattern=pattern)):
                    if uncovered([pattern], other.share):
                        kept = map(TopicPattern.parse, other.share)
                        parts = {part for y in kept for x in parts if (part := x.common(y))}
                share += sorted(x.text for x in parts)
        return tuple(dict.fromkeys(share))

    @cached_property
    def limits(self) -> TopicLimits:
        """The members that may have the topics of each limited pattern."""
        limits, everybody = dict[str, frozenset[str]](), frozenset(self.members)
        for each in self.versions:
            for pattern, to in each.extension.limits.items():
                limits[pattern] = limits.get(pattern, everybody) & to
        return limits

    @cached_property
    def differences(self) -> list[str]:
        """How each point on which the branches differ is decided, in words."""
        *stated, in_force = map(_in_words, (*map(RosterBranches, self.versions), self))
        disputed = in_force.union(*stated) - in_force.intersection(*stated)
        return [f"{x} is {'taken' if x in in_force else 'not taken'}" for x in sorted(disputed)]

    @cached_property
    def single(self) -> Roster:
        """The version for the roster's own file, which holds only one: that which undoes least."""

        def undone(roster: Roster) -> tuple[int, int, int]:
            admitted = roster.relays.keys() - self.relays.keys()
            return len(overlapping(self.limits, roster.listed)), len(admitted), -len(roster.relays)

        return min(self.versions, key=undone)

    @cached_property
    def encoded(self) -> bytes:
        """All versions, for a frame or a file."""
        return SEPARATOR.join(each.encoded for each in self.versions)


def _in_words(roster: RosterBranches) -> set[str]:
    return {
        *(f"the relay {peer} of {name}" for peer, name in roster.relays.items()),
        *(f"the shared pattern {each}" for each in roster.share),
        *(f"the limit of {each}" for each in roster.limits),
        *(f"{name} in the limit of {x}" for x, to in roster.limits.items() for name in to),
    }
