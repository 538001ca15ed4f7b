"""A sync port that also answers searches from its own store, as an archive's does."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import grpc

from luxrelay.base.proto import relay_gateway_pb2 as pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import (
    RelayGatewayServicer,
    add_RelayGatewayServicer_to_server,
)
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import SenderQuery, TimeQuery
from luxrelay.node.sync.backing import StoreRow, SyncStore
from luxrelay.node.sync.calls import CallTracker
from luxrelay.node.sync.pages import to_frame
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.tls import ServerTls


class SearchPage(Protocol):
    """Messages in the order of an index."""

    @property
    def messages(self) -> Sequence[StoreRow]:
        """The page's messages, at most as many as requested."""
        ...

    @property
    def has_more(self) -> bool:
        """Whether another page may follow."""
        ...

    @property
    def next_cursor(self) -> bytes:
        """Where that page begins."""
        ...


class SearchedStore(SyncStore, Protocol):
    """A store with indexes of time and of senders."""

    def query_time(self, query: TimeQuery, now_ms: int) -> SearchPage:
        """Return a page of all namespaces, ascending by timestamp."""
        ...

    def query_sender(self, query: SenderQuery, now_ms: int) -> SearchPage:
        """Return a page of a sender's messages, ascending by namespace and sequence."""
        ...


def search_response(page: SearchPage, calls: CallTracker, *, descending: bool) -> pb.SearchResponse:
    """Encode a page, and count it as sent."""
    frames = [to_frame(each) for each in page.messages]
    sent = sum(len(each.header) + len(each.blob_data) for each in frames)
    calls.counters.sent(messages=len(frames), size_bytes=sent)
    return pb.SearchResponse(
        messages=frames, has_more=page.has_more, next_cursor=page.next_cursor, descending=descending
    )


class SearchServicer(RelayGatewayServicer):
    """The search of RelayGateway; its other calls are UNIMPLEMENTED."""

    def __init__(
        self, store: SearchedStore, calls: CallTracker, clock_ms: Callable[[], int]
    ) -> None:
        self._store = store
        self._calls = calls
        self._clock_ms = clock_ms

    def SearchMessages(  # noqa: N802 - the name in relay_gateway.proto
        self, request: pb.SearchRequest, context: grpc.ServicerContext
    ) -> pb.SearchResponse:
        """Return a page by sender or by time."""
        with self._calls.call("SearchMessages", context) as call, call.turn() as turn:
            answer = search_response(
                self._page(request), self._calls, descending=request.descending
            )
            call.require_readable(answer.messages)
            turn.read(answer.ByteSize())
            return answer
        raise AssertionError  # the call above returns or aborts

    def _page(self, request: pb.SearchRequest) -> SearchPage:
        bounds: dict[str, Any] = {
            "from_time": request.from_timestamp,
            "to_time": request.to_timestamp,
            "limit": request.limit,
            "cursor": request.cursor,
            "descending": request.descending,
        }
        now_ms = self._clock_ms()
        if not request.sender:
            return self._store.query_time(TimeQuery(**bounds), now_ms)
        return self._store.query_sender(SenderQuery(sender=request.sender, **bounds), now_ms)


class SearchRpcServer(RelaySyncServer):
    """`RelaySyncServer` with `SearchServicer`; the arguments are the same."""

    services = (*RelaySyncServer.services, (pb.DESCRIPTOR, "RelayGateway"))

    def __init__(
        self,
        store: SearchedStore,
        config: SyncServerConfig,
        *,
        clock_ms: Callable[[], int],
        tls: ServerTls | None = None,
    ) -> None:
        super().__init__(store, config, clock_ms=clock_ms, tls=tls)
        # The generated class answers its other calls with UNIMPLEMENTED, whatever its stub says.
        self._search = SearchServicer(store, self._reading, clock_ms)  # type: ignore[abstract]

    def _serve(self, server: grpc.Server) -> None:
        super()._serve(server)
        add_RelayGatewayServicer_to_server(self._search, server)
