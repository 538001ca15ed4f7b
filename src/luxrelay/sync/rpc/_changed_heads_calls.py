"""The client's side of ListChangedHeads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay._proto import relay_sync_pb2 as pb
from luxrelay._proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.connection import RelayConnection
from luxrelay.sync.rpc.frames import to_head

_CURSOR_BYTES_MAX: Final = 256


class ChangedHeadsQuery(NamedTuple):
    """A request; the horizon is of its parents and patterns, or with neither of all topics."""

    cursor: bytes = b""
    parents: Sequence[bytes] = ()
    patterns: Sequence[str] = ()
    without_heads: bool = False


class HorizonFields(NamedTuple):
    """The fields of the message ``Horizon``."""

    now_ms: int
    horizon_ms: int
    forgotten_ms: int
    unread_ms: int
    last_forgotten: Sequence[pb.ForgottenLane] = ()
    store_since_ms: int = 0
    """Since when the relay's store has been whole; 0 if that is not known."""
    topics: Mapping[bytes, int] = MappingProxyType({})
    """The horizons that are later than ``horizon_ms``, by the topic's id."""


class ChangedHeads(NamedTuple):
    """One answer; the fields are those of ``ListChangedHeadsResponse``."""

    heads: list[PeerHead]
    cursor: bytes
    has_more: bool
    restarted: bool
    horizon: HorizonFields | None = None


class ChangedHeadsCalls(RelayConnection):
    """The part of `RelaySyncClient` that calls ListChangedHeads."""

    def _changed_heads(self, wanted: ChangedHeadsQuery) -> Iterator[ChangedHeads]:
        """Yield the heads that have changed after a cursor, page by page.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used, or more than ``heads_max`` heads;
                ``unimplemented`` from an older relay.

        """
        count, pace = 0, self._pace()
        while True:
            page = self._changed_page(wanted)
            wanted, count = wanted._replace(cursor=page.cursor), count + len(page.heads)
            if count > self.config.heads_max:
                raise self._too_much(f"{self.config.heads_max} heads", "heads_max")
            pace.brought(len(page.heads), self.address)
            yield page
            pace.waits()
            if not page.has_more:
                return

    def _changed_page(self, wanted: ChangedHeadsQuery) -> ChangedHeads:
        request = pb.ListChangedHeadsRequest(
            cursor=wanted.cursor,
            horizon=pb.HorizonRequest(parent_ids=wanted.parents, patterns=wanted.patterns),
            without_heads=wanted.without_heads,
        )
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).ListChangedHeads(
                request, timeout=self.config.call_s
            )
        )
        if len(answer.next_cursor) > _CURSOR_BYTES_MAX or (answer.has_more and not answer.heads):
            raise self._bad("a cursor that leads nowhere")
        try:
            heads = [to_head(each, b"") for each in answer.heads]
        except ValueError as error:
            raise self._bad(str(error)) from None
        fields = answer.horizon
        times = fields.now_ms, fields.horizon_ms, fields.forgotten_ms, fields.unread_ms
        lanes = [x for x in fields.last_forgotten if len(x.namespace_id) == NAMESPACE_BYTES]
        horizon = HorizonFields(*times, lanes) if answer.HasField("horizon") else None
        return ChangedHeads(heads, answer.next_cursor, answer.has_more, answer.restarted, horizon)
