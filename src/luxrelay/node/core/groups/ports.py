"""What a group needs of the parts that talk to other relays."""

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from luxrelay.bus import NamespaceId
from luxrelay.node.core.groups.values import (
    FinishedMessage,
    GroupActivity,
    GroupKey,
    GroupRecord,
    JobFailure,
    RetriedRange,
)


class Peers(Protocol):
    """The other relays, as a group sees them."""

    def changed(
        self,
        record: GroupRecord,
        handled: Sequence[FinishedMessage],
        lanes: Collection[NamespaceId],
    ) -> None:
        """Record that a group has changed, has finished messages, or has moved on in lanes."""

    def moved(self, record: GroupRecord, lanes: Collection[NamespaceId]) -> None:
        """Learn of a peer's progress in lanes, which the others may lack; it is not urgent."""

    def failed(self, record: GroupRecord, failures: Sequence[JobFailure]) -> None:
        """Learn of failed attempts."""

    async def add_retried(self, runs: Sequence[RetriedRange]) -> None:
        """Remember retried dead letters, and pass the new ones on; raises `GatewayError`."""

    async def flush_all(self) -> None:
        """Return once those that answer know what has changed; the caller sets the deadline."""

    def members(self, key: GroupKey) -> int:
        """Return how many members a group has there."""

    def running(self, key: GroupKey) -> int:
        """Return how many jobs those members have."""

    def lost_until_ms(self, key: GroupKey) -> int:
        """Return until when one may have run jobs that it has not told of; 0 if none may."""

    async def tips(self, key: GroupKey, deadline: float) -> Mapping[NamespaceId, int]:
        """Ask them for the last sequence of each lane that has grown since the last call."""

    def connected(self) -> tuple[int, int]:
        """Return how many are connected, and how many are configured."""


class GroupRole(Protocol):
    """This relay's part in a group that other relays share; see `Coordination`."""

    def may_deliver(self, key: GroupKey) -> bool:
        """Return whether it may hand out jobs, and make dead letters."""

    def clients(self, key: GroupKey) -> int:
        """Return how many members are connected to it."""

    def coordinator(self, key: GroupKey) -> str:
        """Return the id of the coordinator."""

    def activity(self, key: GroupKey) -> GroupActivity | None:
        """Return what the coordinator says, if that is another relay."""
