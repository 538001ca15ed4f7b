"""The warnings about a roster: against the configuration, and against what the peers have. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.peers import RosterStatement
from luxrelay.node.cluster.consortium.roster import uncovered
from luxrelay.node.core.fitness.assessment import Problem

_MERGE: Final = (
    "give the steward the files of `luxrelay consortium fetch`; it runs `luxrelay consortium "
    "merge` on them, and repeats any change that is missing"
)
_warning = partial(Problem, failing=False)


def roster_problems(
    roster: RosterBranches, own: str, cluster: Collection[str], share: Sequence[str]
) -> Iterator[Problem]:
    """Report where a roster and a relay's configuration disagree; peer ids are text."""
    named = f"version {roster.newest.version} of the roster"
    if own not in roster.relays:
        text = f"{named} does not list this relay, so it has no partners: removed, or not yet added"
        remedy = (
            "send the steward what `luxrelay node id --config FILE --address` prints, and copy the "
            "new roster over this relay's"
        )
        yield _warning("roster-unlisted", text, remedy)
    elif others := {roster.relays[x] for x in cluster if x in roster.relays} - {roster.relays[own]}:
        text = (
            f"gossip.peers has a relay of {', '.join(sorted(others))}, which therefore gets every "
            "topic and group, also after a removal"
        )
        yield _warning("roster-cluster", text, "list only this firm's relays there")
    if rest := uncovered(share, roster.share):
        text = f"{named} does not share all of {', '.join(rest)}; the rest stays in this firm"
        remedy = "ask the steward for `luxrelay consortium share`, or narrow consortium.share"
        yield _warning("roster-share", text, remedy)
    if roster.others:
        numbers = " and ".join(str(each.version) for each in roster.versions)
        text = f"the steward has signed the versions {numbers} on different copies of the roster"
        text = "; ".join([text, *roster.differences])
        yield _warning("roster-conflict", text, _MERGE)


def limited_topic_problems(topics: Collection[str]) -> Iterator[Problem]:
    """Report the topics that this firm has written to, and that the roster limits to others."""
    if topics:
        more = f" and {len(topics) - 1:,} more" if len(topics) > 1 else ""
        text = (
            f"the messages of the topic {min(topics)}{more} stay in this firm, because the roster "
            "limits such topics to other members"
        )
        remedy = "publish under another name, or ask the steward to add this firm to the limit"
        yield _warning("roster-limit", text, remedy)


def peer_problems(
    roster: RosterBranches,
    statements: Mapping[str, RosterStatement],
    cluster: Collection[str],
    withheld: Mapping[str, Sequence[str]],
) -> Iterator[Problem]:
    """Report the peers that have no roster, or that limits cut off; peer ids are text."""

    def named(peers: Iterable[str]) -> str:
        return ", ".join(f"{x} of {roster.relays.get(x, 'this firm')}" for x in sorted(peers))

    if bare := [peer for peer, x in statements.items() if x.version is None]:
        is_own = not set(bare).isdisjoint(cluster)
        topics = "this firm's topics, also the private ones," if is_own else "what it is sent"
        text = (
            f"the relay {named(bare)} has no roster, so it ignores limits and passes {topics} to "
            "every relay in its gossip.peers; to anybody if it is open"
        )
        remedy = "give it the table [consortium] and the roster's file, and restart it"
        yield _warning("roster-missing", text, remedy)
    if waiting := {peer: x for peer, x in withheld.items() if x}:
        limited = ", ".join(sorted(set[str]().union(*waiting.values())))
        text = f"the relay {named(waiting)} is not sent {limited}: it has not confirmed the limit"
        remedy = "every relay of its cluster needs this version of the roster"
        yield _warning("roster-limit", text, remedy)
    own = {peer: x for peer, x in statements.items() if peer in cluster and x.version is not None}
    if behind := [peer for peer, x in own.items() if x.lacks(roster.limits)]:
        text = f"the roster of the relay {named(behind)} lacks a limit, so it is sent no message"
        remedy = "check that it runs, and has a roster of the same steward with every limit"
        yield _warning("roster-limit", text, _MERGE if roster.others else remedy)
