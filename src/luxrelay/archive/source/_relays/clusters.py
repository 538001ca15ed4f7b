"""Which of the listed relays exchange their messages, by their own word."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from luxrelay.archive.source._relays.asking import ask_each
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus._model.resolution import OPEN_NETWORK, Resolution
from luxrelay.errors import SyncRemoteError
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


def _are_linked(one: Resolution | None, other: Resolution | None) -> bool:
    if one is None or other is None or (one.firm and other.firm):  # partners may share any topic
        return True
    return one.relay in other.cluster or other.relay in one.cluster
