"""The client's side of ListChangedHeads."""

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.connection import RelayConnection
from luxrelay.sync.rpc.frames import to_head

IDS_MAX: Final = 256
"""Parents, and namespaces, that a request may name."""
_CURSOR_BYTES_MAX: Final = 256


class ChangedHeadsQuery(NamedTuple):
    """The fields of ``ListChangedHeadsRequest`` and of its ``HorizonRequest``."""

    cursor: bytes = b""
    parents: Sequence[bytes] = ()
    patterns: Sequence[str] = ()
    without_heads: bool = False
    selected: bool = False
    namespaces: Sequence[bytes] = ()
    recall_since_ms: int | None = None
    recall_cursor: bytes = b""


class HorizonFields(NamedTuple):
    """What a relay says of the lanes that it no longer lists; see the message ``Horizon``."""

    now_ms: int
    horizon_ms: int
    forgotten_ms: int
    unread_ms: int
    last_forgotten: Sequence[pb.ForgottenLane] = ()
    store_since_ms: int = 0
    """The time since which the relay's store has been whole; 0 if that is not known."""
    topics: Mapping[bytes, int] = MappingProxyType({})
    """The horizons that are later than ``horizon_ms``, by the topic's id."""


class RecallPage(NamedTuple):
    """How the ``last_forgotten`` of an answer continue those before; by default they do not."""

    cursor: bytes = b""
    has_more: bool = False
    restarted: bool = True


class ChangedHeads(NamedTuple):
    """One answer; the fields are those of ``ListChangedHeadsResponse``."""

    heads: list[PeerHead]
    cursor: bytes
    has_more: bool
    restarted: bool
    horizon: HorizonFields | None = None
    selected: bool = False
    unlisted: Sequence[bytes] = ()
    recall: RecallPage = RecallPage()


class ChangedHeadsCalls(RelayConnection):
    """The part of `RelaySyncClient` that calls ListChangedHeads."""

    def _changed_heads(self, wanted: ChangedHeadsQuery) -> Iterator[ChangedHeads]:
        """Yield the heads that have changed after a cursor, page by page.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used, or more than ``heads_max`` heads;
                ``unimplemented`` from an archive.

        """
        count, pace = 0, self._pace()
        while True:
            page = self._changed_page(wanted)
            brought = len(page.heads) + len(page.unlisted)
            wanted, count = wanted._replace(cursor=page.cursor), count + brought
            if count > self.config.heads_max:
                raise self._too_much(f"{self.config.heads_max} heads", "heads_max")
            pace.brought(brought, self.address)
            yield page
            pace.waits()
            if not page.has_more:
                return

    def _changed_page(self, wanted: ChangedHeadsQuery) -> ChangedHeads:
        request = pb.ListChangedHeadsRequest(
            cursor=wanted.cursor,
            horizon=pb.HorizonRequest(
                parent_ids=wanted.parents,
                patterns=wanted.patterns,
                namespace_ids=wanted.namespaces,
                recall_since_ms=wanted.recall_since_ms,
                recall_cursor=wanted.recall_cursor,
            ),
            without_heads=wanted.without_heads,
            selected=wanted.selected,
        )
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).ListChangedHeads(
                request, timeout=self.config.call_s
            )
        )
        fields, is_empty = answer.horizon, not (answer.heads or answer.unlisted)
        cursor_bytes = max(len(answer.next_cursor), len(fields.recall_cursor))
        if cursor_bytes > _CURSOR_BYTES_MAX or (answer.has_more and is_empty):
            raise self._bad("a cursor that leads nowhere")
        try:
            heads = [to_head(each, b"") for each in answer.heads]
        except ValueError as error:
            raise self._bad(str(error)) from None
        times = fields.now_ms, fields.horizon_ms, fields.forgotten_ms, fields.unread_ms
        lanes = [x for x in fields.last_forgotten if len(x.namespace_id) == NAMESPACE_BYTES]
        is_anew = fields.recall_restarted or not fields.recall_cursor
        return ChangedHeads(
            heads,
            answer.next_cursor,
            answer.has_more,
            answer.restarted,
            HorizonFields(*times, lanes, fields.store_since_ms)
            if answer.HasField("horizon")
            else None,
            answer.selected,
            answer.unlisted,
            RecallPage(fields.recall_cursor, fields.recall_has_more, is_anew),
        )
