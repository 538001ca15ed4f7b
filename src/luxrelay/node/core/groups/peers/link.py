"""`PeerLink`: what is due to one peer of the groups' progress, and what that peer has said."""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId
from luxrelay.node.core.groups.jobs.returning import RETURN_WAIT_S
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.letters.retried import RetriedLetters
from luxrelay.node.core.groups.letters.retries import PeerCopy, Retries
from luxrelay.node.core.groups.peers.absence import Absence
from luxrelay.node.core.groups.peers.exchange import GroupOffer
from luxrelay.node.core.groups.peers.failure_outbox import FailureOutbox
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import (
    FinishedMessage,
    Generation,
    GroupKey,
    GroupRecord,
    LostJobs,
    LostPeriod,
    RetriedRange,
)

AGAIN_S: Final = 1.0
"""Between two offers of what a peer could not confirm, and two signs of life."""
JOURNAL_MAX: Final = 131_072
"""Entries of finished messages that wait for one peer; further ones are read from the store."""
UNSETTLED_MAX: Final = 131_072
"""Lanes that wait to be offered to one peer; beyond that, it is offered all lanes."""


class Replica(Protocol):
    """The groups of this relay, as their replication to peers needs them."""

    @property
    def runners(self) -> Mapping[GroupKey, GroupRunner]:
        """Those that exist."""

    @property
    def deleted(self) -> Mapping[GroupKey, Generation]:
        """Those that were deleted."""

    @property
    def retried(self) -> RetriedLetters:
        """The dead letters that were put back."""

    def offer(self, key: GroupKey) -> GroupOffer | None:
        """Return a group without its lanes."""

    async def merge(self, offer: GroupOffer, peer: bytes) -> GroupOffer | None:
        """Take a peer's group; return the answer, or None if the group is not ours."""

    async def merge_deleted(self, answer: GroupOffer) -> None:
        """Take a peer's word on the finished messages that it has deleted."""


@dataclass(slots=True, eq=False)
class PeerLink:
    """What is due to one peer, and what it has said."""

    peer: PeerId
    absence: Absence
    journal: deque[tuple[GroupRecord, FinishedMessage]] = field(default_factory=deque)
    journal_entries: int = 0
    failures: FailureOutbox = field(default_factory=FailureOutbox)
    retried: frozenset[RetriedRange] = frozenset()
    """What it has got of them."""
    told: dict[GroupKey, frozenset[LostJobs]] = field(default_factory=dict)
    told_periods: dict[GroupKey, frozenset[LostPeriod]] = field(default_factory=dict)
    """The confirmed losses that it has got."""
    parks: dict[GroupKey, tuple[ParkedKeys, int]] = field(default_factory=dict)
    """The version of each group's parked keys that it has got."""
    retries: dict[GroupKey, tuple[Retries, int]] = field(default_factory=dict)
    """The same for the retries."""
    copies: dict[GroupKey, PeerCopy] = field(default_factory=dict)
    """What it has done with the last of them."""
    changed: set[GroupKey] = field(default_factory=set)
    """The groups whose record or members have changed."""
    unsettled: set[tuple[GroupKey, NamespaceId]] = field(default_factory=set)
    everything: bool = True
    again_at: float = 0.0
    spans_at: float = 0.0
    due: trio.Event = field(default_factory=trio.Event)
    hurry: trio.Event = field(default_factory=trio.Event)
    """Ends the pause between two rounds."""
    begun: int = 0
    ended: int = 0
    """The numbers of the last round that was begun, and of the last that the peer has answered."""
    has_ended: trio.Event = field(default_factory=trio.Event)
    declines: bool = False
    asks: int = 0
    """Its last request for everything."""
    answers: int = 0
    """Our last such request that it has served."""
    offered: int = 0
    """Our last such request since which it has answered an offer of everything."""
    members: dict[GroupKey, tuple[int, int]] = field(default_factory=dict)
    """Its members of each group, and their jobs."""
    heard_at: float = -math.inf
    answered_at: float = -math.inf

    def unsettle(self, key: GroupKey, lanes: Iterable[NamespaceId]) -> None:
        """Have some lanes of a group offered to it."""
        if not self.everything:
            self.unsettled.update((key, name) for name in lanes)
        if len(self.unsettled) > UNSETTLED_MAX:
            self.everything = True
            self.unsettled = set()
            self.due.set()

    def add_finished(
        self,
        record: GroupRecord,
        handled: Sequence[FinishedMessage],
        entries: Sequence[int],
    ) -> None:
        """Have finished messages named to it; ``entries`` are their running totals, from 0."""
        room = bisect_right(entries, JOURNAL_MAX - self.journal_entries) - 1
        self.journal_entries += entries[room]
        self.journal.extend((record, each) for each in handled[:room])
        self.unsettle(record.key, {each.namespace_id for each in handled[room:]})

    def ran_until_ms(self, now_ms: int) -> int:
        """Return until when its members may have run jobs that it has not told of."""
        # A peer that has run for longer than that without a word was the other side of a split.
        ago_s = max(0.0, trio.current_time() - self.heard_at - RETURN_WAIT_S)
        return now_ms - round(1000 * ago_s)


def expect_return(groups: Replica, keys: Iterable[GroupKey], since: float) -> None:
    """Tell some groups that a peer has not served their members since a time."""
    for runner in filter(None, map(groups.runners.get, keys)):
        runner.expect_return(since)
