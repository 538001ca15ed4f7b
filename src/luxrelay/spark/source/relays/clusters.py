"""Which of the listed relays exchange their messages, by their own word."""

from collections.abc import Collection, Mapping

from luxrelay.bus.model.resolution import OPEN_NETWORK, Resolution
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.resolved import ResolvedQuestions
from luxrelay.sync.rpc.client import RelaySyncClient


def memberships(options: SourceOptions, relays: Collection[str]) -> dict[str, Resolution | None]:
    """Return what each relay that answers says of its cluster and its partners.

    None stands for a relay that cannot name all those from which it gets messages, as on the open
    network.
    """

    def ask(_relay: str, client: RelaySyncClient) -> Resolution | None:
        try:
            found = client.resolved((), (), since_ms=0, until_ms=0)
        except SyncRemoteError:
            return None
        return found if found.relay and found.reason != OPEN_NETWORK else None

    answers, _ = ask_each(options, relays, ask)
    return answers


def clusters_of(said: Mapping[str, Resolution | None]) -> list[list[str]]:
    """Return the relays in groups between which no message passes; one group if that is unknown."""
    groups: list[list[str]] = []
    for relay, own in said.items():
        linked = [x for x in groups if any(_are_linked(own, said[other]) for other in x)]
        groups = [x for x in groups if x not in linked]
        groups.append([relay, *(other for group in linked for other in group)])
    return groups


def with_absent(
    options: SourceOptions, said: Mapping[str, Resolution | None], absent: Collection[str]
) -> list[list[str]]:
    """Return `clusters_of` with some relays that have never answered.

    Each is in the group that names it. The others form one more, unless they may be partners.
    """
    groups = clusters_of(said)
    answers = {relay: each for relay, each in said.items() if each}
    if not absent or not said or len(answers) < len(said):
        return groups
    peers = ResolvedQuestions(options).identify({x: [y] for x, y in answers.items()})
    left = [*absent]
    for group in groups:
        named = {name for relay in group for name in answers[relay].cluster}
        group.extend(relay for relay in left if (peers[relay] or relay) in named)
        left = [relay for relay in left if relay not in group]
    has_partners = any(each.firm for each in answers.values())
    return [*groups, left] if left and not has_partners else groups


def _are_linked(one: Resolution | None, other: Resolution | None) -> bool:
    if one is None or other is None or (one.firm and other.firm):  # partners may share any topic
        return True
    return one.relay in other.cluster or other.relay in one.cluster
