"""Which stored topics a start would send to members that could not have them in the last run."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.files import RosterFiles
from luxrelay.node.cluster.consortium.versions import put_in_force
from luxrelay.node.core.membership import PeerMembership

_SHOWN_MAX: Final = 20


def shared_past(
    files: RosterFiles,
    share: Sequence[str],
    relays: Sequence[bytes],
    stored: Mapping[str, int],
) -> Iterator[str]:
    """Yield warnings; ``relays`` are the firm's own, and ``stored`` has the messages by topic."""

    def membership(roster: RosterBranches | None, offered: Sequence[str]) -> PeerMembership:
        made = PeerMembership(relays[0], relays, offered)
        if roster is not None:
            put_in_force(roster, made)
        return made

    def partners(known: PeerMembership) -> list[str]:
        names = [each.name for each in known.members if each.peers.isdisjoint(relays)]
        return names if known is after or len(names) < len(known.members) else []

    last_share = files.last_share()
    before, after = membership(files.saved, last_share or ()), membership(files.at_start, share)
    earlier, members = set(partners(before)), partners(after)
    topics: dict[tuple[str, ...], list[str]] = {}
    for name in filter(after.shares, sorted(stored, key=lambda each: (-stored[each], each))):
        readers = (each for each in members if after.shares_with(each, name))
        if new := tuple(x for x in readers if not (x in earlier and before.shares_with(x, name))):
            topics.setdefault(new, []).append(name)
    unsure = ", unless they are shared already" * (last_share is None and files.saved is not None)
    for new, names in topics.items():
        more = f" and {len(names) - _SHOWN_MAX:,} more topics" * (len(names) > _SHOWN_MAX)
        yield (
            f"{sum(stored[each] for each in names):,} stored messages of "
            f"{', '.join(names[:_SHOWN_MAX])}{more} will cross to {', '.join(new)}{unsure}; "
            "to keep them, leave these topics out of consortium.share"
        )
