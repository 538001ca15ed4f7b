"""The client's side of GetResolved."""

from collections.abc import Sequence

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus.model.resolution import (
    Holder,
    MemberShare,
    PossibleLoss,
    Resolution,
    state_of,
)
from luxrelay.errors import SyncRemoteError
from luxrelay.sync.rpc.connection import RelayConnection


class ResolvedCalls(RelayConnection):
    """The part of `RelaySyncClient` that calls GetResolved."""

    def resolved(
        self,
        parents: Sequence[bytes] = (),
        patterns: Sequence[str] = (),
        *,
        since_ms: int = 0,
        until_ms: int = 0,
        members: Sequence[str] | None = None,
    ) -> Resolution:
        """Return whether the relay has all messages of a period; an archive says ``unknown``.

        Args:
            parents: The ids of topics whose names the relay knows.
            patterns: Names of topics, and up to 16 patterns. Without these and without ids, it asks
                about all that the relay carries. Ids and names may be 256 together.
            since_ms: The start of the period, Unix milliseconds.
            until_ms: Its end, which it excludes; 0 for the relay's present.
            members: The consortium members that count, besides the relay's cluster; None for all.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the relay refuses a pattern, the period or the name of a member.

        """
        request = pb.ResolvedRequest(
            parent_ids=parents,
            patterns=patterns,
            since_ms=since_ms,
            until_ms=until_ms,
            members=members,
            only_members=members is not None,
        )
        timeout_s = self.config.call_s
        try:
            found = self._unary(lambda x: RelaySyncStub(x).GetResolved(request, timeout=timeout_s))
        except SyncRemoteError as error:
            if error.unimplemented:
                return Resolution(state="unknown", reason="the server has no resolved time")
            raise
        losses = ((x.source, x.topic, x.since_ms, x.until_ms, x.reason) for x in found.losses)
        return Resolution(
            state=state_of(found.state),
            resolved_ms=found.resolved_ms if found.HasField("resolved_ms") else None,
            holders=tuple(Holder(each.source, each.resolved_ms) for each in found.holders),
            losses=tuple(PossibleLoss(*each) for each in losses),
            expired=found.expired,
            known_since_ms=found.known_since_ms,
            reason=found.reason,
            since_ms=found.since_ms,
            until_ms=found.until_ms,
            relay=found.relay,
            firm=found.firm,
            cluster=tuple(found.cluster),
            unlinked=tuple(found.unlinked),
            topics=tuple(found.topics),
            added_ms=tuple(sorted(found.added_ms.items())),
            members=tuple(MemberShare(x.name, (*x.topics,), (*x.excluded,)) for x in found.members),
        )
