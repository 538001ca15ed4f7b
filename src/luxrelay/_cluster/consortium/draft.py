"""`RosterDraft`: the next version of a roster, which follows all the given branches. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from luxrelay._cluster.consortium.branches import RosterBranches
from luxrelay._cluster.consortium.extension import STAMPS_MAX, RosterExtension, RosterLimit
from luxrelay._cluster.consortium.roster import (
    ADDRESSES_MAX,
    SHARED_MAX,
    Roster,
    check_patterns,
    overlapping,
    peer_of,
    uncovered,
)
from luxrelay.bus import SigningKey
from luxrelay.errors import ConfigError

REMOVALS_MAX: Final = ADDRESSES_MAX
_TOPIC_ENTRIES_MAX: Final = 26
"""Entries that patterns and limits may fill. The history fits into the rest, so that a removal can
always be signed."""
_SPREAD_US: Final = 2**20


class RosterDraft:
    """Change `share`, `members` and `limits`, then call `signed`."""

    def __init__(self, before: RosterBranches) -> None:
        self.before = before
        self.share = list(before.share)
        self.members = {name: list(addresses) for name, addresses in before.members.items()}
        self.limits = dict(before.limits)

    def signed(self, key: SigningKey, now_us: int) -> Roster:
        """Return the version.

        Raises:
            ConfigError: a name, an address or a pattern is not valid, or there are too many.

        """
        check_patterns(self.share, self.limits)
        version = 1 + max(each.version for each in self.before.versions)
        extension = self._extension(self._stamps(now_us))
        topics = RosterExtension(stamps=(1,), share=tuple(self.share), limits=extension.limits)
        if len(topics.entries(version)) > _TOPIC_ENTRIES_MAX:
            what = "the roster's patterns and limits are too large"
            raise ConfigError(what, hint="one pattern, such as '/freight/**', covers many topics")
        listed = [each for each in self.share if each not in extension.share]
        while listed and len(listed) + len(extension.entries(version)) > SHARED_MAX:
            extension = replace(extension, share=(listed.pop(), *extension.share))
        listed += extension.entries(version)
        return Roster.signed(key, self.before.taken.name, version, listed, self.members)

    def _stamps(self, now_us: int) -> tuple[int, ...]:
        histories = [each.extension.stamps for each in self.before.versions]
        first = max(each[0] for each in histories)
        stamps = sorted({x for each in histories for x in each if x >= first})
        # The next stamps stand for versions that 0.5.0 signs. With a clock that is behind, two
        # copies must still get different stamps.
        taken = stamps[-1] + STAMPS_MAX
        stamps.append(now_us if now_us > taken else taken + 1 + now_us % _SPREAD_US)
        return tuple(stamps[-STAMPS_MAX:])

    def _extension(self, stamps: tuple[int, ...]) -> RosterExtension:
        before, stamp = self.before, stamps[-1]
        earlier = [each.extension for each in before.versions]
        removed, limits = dict[str, int](), dict[str, RosterLimit]()
        for name, old in (x for each in earlier for x in each.removed.items()):
            # A restriction that two branches have made gets a stamp that neither of them follows.
            removed[name] = old if removed.get(name, old) == old else stamp
        removed |= dict.fromkeys((*before.relays, *before.members), stamp)
        present = {*self.members, *(peer_of(x) for each in self.members.values() for x in each)}
        gone = sorted((x for x in removed if x not in present), key=removed.__getitem__)
        for pattern, to in self.limits.items():
            olds = {each.limits[pattern].stamp for each in earlier if pattern in each.limits}
            is_same = len(olds) == 1 and before.limits.get(pattern) == to
            # A later member of the same name does not inherit a removed one's place in a limit.
            limits[pattern] = RosterLimit(to & set(self.members), olds.pop() if is_same else stamp)
        narrowed = {each.narrowed for each in earlier}
        narrows = len(narrowed) > 1 or uncovered(before.share, self.share)
        return RosterExtension(
            stamps=stamps,
            share=tuple(overlapping(self.share, limits)),
            limits=limits,
            removed={name: removed[name] for name in gone[-REMOVALS_MAX:]},
            narrowed=stamp if narrows else narrowed.pop(),
        )
