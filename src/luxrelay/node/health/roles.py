"""The health checks of what a node's role in an open network requires of it."""

import time
from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.gossip.roles import NodeRole
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.blobs.missing import Lack, WantedBlobs
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.mesh.only_copies.table import SHOWN_MS
from luxrelay.node.net.gossip_state import GossipState

OVERDUE_S: Final = 30.0
"""Enough to ask the peers for a payload, and to dial some providers."""


def dialling_problems(config: NodeConfig, gossip: GossipState) -> Iterator[Problem]:
    """Warn if peers say that they cannot dial this node, and none says that it can.

    The most distant peers decide, because a neighbour behind the same firewall proves nothing.
    A light node needs no address: its peers fetch over the connections that it opens.
    """
    if not config.peering.bootstrap or config.peering.role == NodeRole.LIGHT:
        return
    links = [each for each in gossip.links.copy().values() if each.reached_us is not None]
    farthest = min((each.nearness for each in links), default=0)
    reports = [each.reached_us for each in links if each.nearness == farthest]
    if reports and not any(reports):
        who = "distant peer" if any(each.reached_us for each in links) else "peer"
        text = (
            f"no {who} can dial this node ({len(reports):,} have tried), so only those "
            "that it dials itself get its messages and payloads"
        )
        remedy = (
            "open the port of gossip.listen; behind a NAT, forward it and give the public address "
            "in gossip.announce; then restart"
        )
        yield Problem("undialable", text, remedy, failing=False)


class MissingPayloads:
    """Warns a DA operator of the payloads that it lacks. Anybody can publish a header alone."""

    def __init__(
        self, wanted: WantedBlobs, *, relists: bool, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Without ``relists``, a payload that the full list has evicted is given up."""
        self._wanted, self._relists, self._clock = wanted, relists, clock
        self._before = self._seen = 0
        self._seen_at = 0.0
        self._since: dict[Lack, float] = {}

    def problems(self) -> Iterator[Problem]:
        """Report the payloads that are overdue, and those that were lately given up."""
        total = self._wanted.expired + (0 if self._relists else self._wanted.forgotten)
        now = self._clock()
        if total > self._seen:
            self._seen, self._seen_at = total, now
        elif 1000 * (now - self._seen_at) > SHOWN_MS:
            self._before = total
        self._since = {each: self._since.get(each, now) for each in self._wanted.prefetched()}
        overdue = sum(now - since >= OVERDUE_S for since in self._since.values())
        expired = total - self._before
        if overdue or expired:
            text = f"no peer has supplied the payloads of {overdue:,} stored headers"
            text += f", and {expired:,} more were given up" * bool(expired)
            remedy = "their publishers' nodes must be dialable, or have a peer that keeps payloads"
            yield Problem("missing-payloads", text, remedy, failing=False)
