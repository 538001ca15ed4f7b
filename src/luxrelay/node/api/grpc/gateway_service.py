# ruff: noqa: N802 - methods have the names of relay_gateway.proto
"""The service RelayGateway: each method decodes a request, calls `Relay` and encodes."""

import json
from functools import partial
from typing import Final

import grpc
from google.protobuf.json_format import ParseDict

from luxrelay.base.proto import relay_gateway_pb2 as pb
from luxrelay.base.proto import relay_sync_pb2 as sync_pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayGatewayServicer
from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.adapters import call_credentials
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.api.grpc.search_service import search_response
from luxrelay.node.core.history.store_and_archive import Found
from luxrelay.node.core.queries import Policies, Queries
from luxrelay.node.core.relay import Relay
from luxrelay.node.sync.calls import CallTracker
from luxrelay.node.sync.set_answers import check_length

GAPS_MAX: Final = 10_000
"""Most gaps in one response."""
GAPS_DEFAULT: Final = 1_000
"""Gaps in one response when the request says 0."""
PAGE_BYTES: Final = 1024 * 1024
"""Header and blob bytes of a page of a search; one more message always fits into the frame."""


class GatewayServicer(RelayGatewayServicer):
    """Implements the gRPC service RelayGateway by calling `Relay`."""

    def __init__(self, relay: Relay, loop: LoopBridge, calls: CallTracker) -> None:
        self._relay = relay
        self._loop = loop
        self._calls = calls
        self._call = partial(calls.call, weigh=None)  # `Relay` has its own queue for the store

    @property
    def _queries(self) -> Queries:
        return self._relay.queries(call_credentials().caller)

    def ListPeers(
        self, _: pb.ListPeersRequest, context: grpc.ServicerContext
    ) -> pb.ListPeersResponse:
        """Return the connected peers with their scores."""
        with self._call("ListPeers", context):
            report = self._loop.call(self._queries.peers)
            return ParseDict(report, pb.ListPeersResponse(), ignore_unknown_fields=True)

    def ListPolicies(
        self, request: pb.ListPoliciesRequest, context: grpc.ServicerContext
    ) -> pb.ListPoliciesResponse:
        """Return the policies of all hosted namespaces, or of one."""
        with self._call("ListPolicies", context):
            if request.namespace_id:
                check_length("ListPoliciesRequest.namespace_id", request.namespace_id)
                found = [self._loop.call(self._queries.policy, request.namespace_id)]
            else:
                found = self._loop.call(self._queries.policies)
            return pb.ListPoliciesResponse(namespaces=map(_policies_frame, found))

    def PublishPolicy(
        self, request: pb.PublishPolicyRequest, context: grpc.ServicerContext
    ) -> pb.CarriedPolicies:
        """Take later versions of a policy."""
        with self._call("PublishPolicy", context):
            check_length("PublishPolicyRequest.namespace_id", request.namespace_id)
            publish = partial(self._relay.publish_policy, backdate=request.backdate)
            caller, documents = call_credentials().caller, list(request.documents)
            return _policies_frame(self._loop.run(publish, caller, request.namespace_id, documents))

    def SearchMessages(
        self, request: pb.SearchRequest, context: grpc.ServicerContext
    ) -> pb.SearchResponse:
        """Return a page by sender or by time."""

        def encode(page: Found) -> pb.SearchResponse:
            response = search_response(page, self._calls, descending=request.descending)
            response.partial = page.partial
            return response

        with self._call("SearchMessages", context) as call:
            if request.sender:
                check_length("SearchRequest.sender", request.sender, c.ADDRESS_BYTES)
            answer = self._loop.run(
                lambda: self._queries.search(
                    encode,
                    sender=request.sender or None,
                    from_ms=request.from_timestamp,
                    to_ms=request.to_timestamp,
                    limit=request.limit,
                    cursor=request.cursor,
                    descending=request.descending,
                    bytes_max=PAGE_BYTES,
                )
            )
            call.require_readable(answer.messages)
            return answer

    def ListGaps(self, request: pb.GapsRequest, context: grpc.ServicerContext) -> pb.GapsResponse:
        """Return what is missing below the latest sequence."""
        with self._call("ListGaps", context):
            check_length("GapsRequest.namespace_id", request.namespace_id)
            limit = min(request.limit or GAPS_DEFAULT, GAPS_MAX)
            gaps, head = self._loop.run(
                self._queries.gaps, NamespaceId(request.namespace_id), limit
            )
            return pb.GapsResponse(
                gaps=[sync_pb.SeqRange(first=first, last=last) for first, last in gaps],
                contiguous_seq=head.contiguous_seq,
                latest_seq=head.latest_seq,
            )

    def ReadBlob(
        self, request: pb.ReadBlobRequest, context: grpc.ServicerContext
    ) -> pb.ReadBlobResponse:
        """Return a part of a blob; one that begins past the end is OUT_OF_RANGE."""
        with self._call("ReadBlob", context) as call:
            check_length("ReadBlobRequest.commitment", request.commitment, c.HASH_BYTES)
            blob = self._loop.run(self._queries.blob, request.commitment)
            call.require_readable_blob(blob)
            if request.offset > len(blob):
                what, where = f"the blob has {len(blob)} bytes", request.commitment.hex()
                raise GatewayError(what, where=where, code="gateway.range")
            end = request.offset + request.length if request.length else len(blob)
            data = blob[request.offset : end]
            self._calls.counters.sent(size_bytes=len(data))
            return pb.ReadBlobResponse(data=data, size_bytes=len(blob))

    def DescribeNode(
        self, _: pb.DescribeRequest, context: grpc.ServicerContext
    ) -> pb.DescribeResponse:
        """Return the status and the limits that apply to clients."""
        with self._call("DescribeNode", context):
            return pb.DescribeResponse(
                status_json=json.dumps(self._loop.run(self._queries.status)),
                limits_json=json.dumps(self._loop.call(self._queries.limits)),
            )


def _policies_frame(found: Policies) -> pb.CarriedPolicies:
    return pb.CarriedPolicies(
        namespace_id=found.namespace_id,
        content_topic=found.content_topic,
        policy_hashes=found.hashes,
        policies=[each.encode() for each in found.policies],
    )
