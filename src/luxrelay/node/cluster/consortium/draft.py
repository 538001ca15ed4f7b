"""`RosterDraft`: the next version of a roster, which follows all the given branches. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.bus import SigningKey
from luxrelay.errors import ConfigError
from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.extension import STAMPS_MAX, RosterExtension
from luxrelay.node.cluster.consortium.roster import (
    ADDRESSES_MAX,
    SHARED_MAX,
    Roster,
    RosterGrant,
    check_patterns,
    grants_of,
    overlapping,
    peer_of,
    uncovered,
)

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
        return Roster.signed(key, self.before.newest.name, version, listed, self.members)

    def _stamps(self, now_us: int) -> tuple[int, ...]:
        histories = [each.extension.stamps for each in self.before.versions]
        first = max(each[0] for each in histories)
        stamps = sorted({x for each in histories for x in each if x >= first})
        # The next stamps stand for versions with a copied extension. With a clock that is behind,
        # two copies must still get different stamps.
        taken = stamps[-1] + STAMPS_MAX
        stamps.append(now_us if now_us > taken else taken + 1 + now_us % _SPREAD_US)
        return tuple(stamps[-STAMPS_MAX:])

    def _extension(self, stamps: tuple[int, ...]) -> RosterExtension:
        before, grants = self.before, grants_of(self.share, self.members)
        earlier = (x for each in before.versions for x in each.extension.removed)
        present = {x for each in grants for x in (each.member, each.peer)}
        known = dict.fromkeys((*earlier, *before.relays, *before.members))
        return RosterExtension(
            stamps=stamps,
            share=tuple(overlapping(self.share, self.limits)),
            # A later member of the same name does not inherit a removed one's place in a limit.
            limits={pattern: to & set(self.members) for pattern, to in self.limits.items()},
            removed=tuple(x for x in known if x not in present)[-REMOVALS_MAX:],
            added=tuple(min(self._earlier_stamps(x), default=stamps[-1]) for x in grants),
        )

    def _earlier_stamps(self, grant: RosterGrant) -> Iterator[int]:
        """Yield when the branches have added a grant, or a pattern that covers it."""

        def addresses(members: Mapping[str, Sequence[str]]) -> set[str]:
            return {x for x in members[grant.member] if peer_of(x) == grant.peer}

        for each in self.before.versions:
            if grant.pattern:
                wider = (x for x in each.share if not uncovered([grant.pattern], [x]))
                yield from (each.added[RosterGrant(pattern=x)] for x in wider)
            elif grant in each.added and addresses(each.members) == addresses(self.members):
                yield each.added[grant]
