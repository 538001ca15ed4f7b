"""`TopicInterceptor`: applies a token's topic limit to the gateway's gRPC methods.

RelaySync's servicer reads the store without `Relay`, because the sync port uses it too; its
requests are therefore checked here, and those that list or search get a `TopicScope`. A method
that neither table names is refused to a limited token, so a new one cannot forget the limit.
"""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import grpc

from luxrelay.base.limits.metering import PAYER
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import NamespaceId
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.adapters import call_credentials
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.access.topic_limit import TOPIC_HEADER, topics_in
from luxrelay.node.core.access.visibility import Visibility
from luxrelay.node.core.limits.client_rates import payer_of
from luxrelay.node.core.queries import Queries
from luxrelay.node.core.relay import Relay
from luxrelay.node.sync.calls import gateway_status
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE

_PACKAGE: Final = "/lux.relay.v1."
type _Handler = "grpc.RpcMethodHandler[Any, Any]"

_CHECKED_BY_RELAY: Final = frozenset(
    {
        "RelayNode/Publish",
        "RelayNode/PublishReplicated",
        "RelayNode/Subscribe",
        "RelayNode/GetReceipts",
        "RelayNode/GetQuotas",
        "RelayGateway/ListPolicies",
        "RelayGateway/PublishPolicy",
        "RelayGateway/SearchMessages",
        "RelayGateway/ListGaps",
        "RelayGateway/ReadBlob",
    }
)
"""Methods that pass their caller to `Relay`."""


async def _lanes(queries: Queries, request: pb.SyncRequest) -> None:
    named = [each.namespace_id for each in request.lanes]
    await queries.require([*named, request.namespace_id] if request.namespace_id else named)


async def _parent(queries: Queries, request: pb.ListHeadsRequest | pb.ListHeldRequest) -> None:
    await queries.require([request.parent_id])


async def _parents(queries: Queries, request: pb.ResolvedRequest) -> None:
    if request.parent_ids:
        await queries.require(request.parent_ids)


async def _sealed(queries: Queries, request: pb.SealRequest) -> None:
    queries.authorize_topic(NamespaceId(request.parent_id))


async def _displaced(queries: Queries, request: pb.ListDisplacedRequest) -> None:
    if request.parent_id:
        await queries.require([request.parent_id])


async def _contents(queries: Queries, request: pb.GetMessagesRequest) -> None:
    if not request.content_ids:  # the answer by slots applies no scope
        await queries.require([])


async def _scoped(queries: Queries, request: object) -> None:
    """Let a request pass whose answer the servicer limits by the `TopicScope`."""


async def _namespace(
    queries: Queries, request: pb.DigestsRequest | pb.PolicyDocumentsRequest
) -> None:
    await queries.require([request.namespace_id])


async def _head(queries: Queries, request: pb.NamespaceHeadRequest) -> Any:
    if await queries.sees(request.namespace_id):
        return None
    head = await queries.head(NamespaceId(request.namespace_id))
    if head.latest_seq:  # the caller's own lane, which has just had its first message
        return None
    return pb.NamespaceHeadResponse(
        namespace_id=head.namespace_id,
        parent_id=head.namespace_id,
        window_start_ms=head.window_start_ms,
    )


async def _blob(absent: Callable[[], Any], queries: Queries, request: Any) -> Any:
    return None if await queries.sees_blob(request.commitment) else absent()


_CHECKS: Final[dict[str, Callable[[Queries, Any], Awaitable[Any]]]] = {
    "RelaySync/SyncNamespace": _lanes,
    "RelaySync/ListHeads": _parent,
    "RelaySync/ListHeld": _parent,
    "RelaySync/ListDisplaced": _displaced,
    "RelaySync/GetMessages": _contents,
    "RelaySync/ListChangedHeads": _scoped,
    "RelaySync/ListTopics": _scoped,
    "RelaySync/GetResolved": _parents,
    "RelaySync/GetSeal": _sealed,
    "RelaySync/GetDigests": _namespace,
    "RelaySync/ListPolicyDocuments": _namespace,
    "RelaySync/GetNamespaceHead": _head,
    "RelaySync/GetBlob": partial(_blob, pb.GetBlobResponse),
    "RelaySync/GetBlobParts": partial(_blob, pb.BlobPart),
}
"""Each raises, returns the response to send instead, or returns None to let the request pass."""


class TopicInterceptor(grpc.ServerInterceptor):
    """Runs after `AuthInterceptor` has admitted the caller; created on the loop."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._loop = LoopBridge()

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], _Handler | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler | None:
        """Return the handler of a call, with the check before it."""
        handler, method = continuation(handler_call_details), handler_call_details.method
        if handler is None or not method.startswith(_PACKAGE):  # health and reflection
            return handler
        behaviour: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream

        def checked(request: Any, context: grpc.ServicerContext) -> Any:
            instead = self._check(method.removeprefix(_PACKAGE), request, context)
            if instead is None:
                return behaviour(request, context)
            return _only(instead) if handler.response_streaming else instead

        make: Any = grpc.unary_unary_rpc_method_handler
        if handler.request_streaming:
            make = grpc.stream_stream_rpc_method_handler
        elif handler.response_streaming:
            make = grpc.unary_stream_rpc_method_handler
        made: _Handler = make(checked, handler.request_deserializer, handler.response_serializer)
        return made

    def _check(self, method: str, request: Any, context: grpc.ServicerContext) -> Any:
        credentials = call_credentials()
        named = (str(value) for key, value in context.invocation_metadata() if key == TOPIC_HEADER)
        credentials.caller = self._relay.with_topics(credentials.caller, topics_in(",".join(named)))
        if credentials.caller.topics is None or method in _CHECKED_BY_RELAY:
            return None
        TOPIC_SCOPE.set(Visibility(self._relay.parts, credentials.caller))
        try:
            return self._loop.run(self._run_check, credentials.caller, method, request)
        except GatewayError as error:
            context.abort(*gateway_status(error, context))

    async def _run_check(self, caller: Caller, method: str, request: Any) -> Any:
        if method not in _CHECKS:
            authorize(caller, Scope.READ)  # without topics, so it refuses
        PAYER.set(payer_of(caller))
        return await _CHECKS[method](self._relay.queries(caller), request)


def _only(frame: Any) -> Iterator[Any]:
    yield frame
