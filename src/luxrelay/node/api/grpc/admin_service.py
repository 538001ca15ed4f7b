# ruff: noqa: N802 - methods have the names of relay_gateway.proto
"""The service RelayAdmin: each method decodes a request, calls `Relay` and encodes."""

from functools import partial
from typing import Final

import grpc

from luxrelay.base.proto import relay_gateway_pb2 as pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayAdminServicer
from luxrelay.bus import NamespaceId
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.core.access.tokens import Token
from luxrelay.node.core.admin import TOPIC_LISTS, Admin
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.sync.calls import CallTracker
from luxrelay.node.sync.set_answers import check_length

TOKEN_ID_CHARS_MAX: Final = 64
"""Longest token id that a request may name; real ones have 8 characters."""


class AdminServicer(RelayAdminServicer):
    """Implements the gRPC service RelayAdmin by calling `Admin`."""

    def __init__(self, admin: Admin, loop: LoopBridge, calls: CallTracker) -> None:
        self._admin = admin
        self._loop = loop
        self._call = partial(calls.call, weigh=None)  # `Relay` has its own queue for the store

    def ListBans(self, _: pb.ListBansRequest, context: grpc.ServicerContext) -> pb.ListBansResponse:
        """Return every ban in force."""
        with self._call("ListBans", context):
            response = pb.ListBansResponse()
            for ban in self._loop.call(self._admin.bans):
                response.bans.add(peer_id=ban.peer_id, until_ms=ban.until_ms, reason=ban.reason)
            return response

    def Ban(self, request: pb.BanRequest, context: grpc.ServicerContext) -> pb.AdminDone:
        """Ban a peer and drop its connection."""
        with self._call("Ban", context):
            self._loop.run(self._admin.ban, request.peer_id, request.seconds, request.reason)
            return pb.AdminDone()

    def LiftBan(self, request: pb.PeerRequest, context: grpc.ServicerContext) -> pb.AdminDone:
        """End a ban early."""
        with self._call("LiftBan", context):
            self._loop.call(self._admin.lift_ban, request.peer_id)
            return pb.AdminDone()

    def Disconnect(self, request: pb.PeerRequest, context: grpc.ServicerContext) -> pb.AdminDone:
        """Drop a peer's connection."""
        with self._call("Disconnect", context):
            self._loop.run(self._admin.disconnect, request.peer_id)
            return pb.AdminDone()

    def ListFollowed(
        self, _: pb.ListFollowedRequest, context: grpc.ServicerContext
    ) -> pb.ListFollowedResponse:
        """Return the hosted namespaces."""
        with self._call("ListFollowed", context):
            carry, followed_max, entries = self._loop.call(self._admin.namespaces)[:3]
            return pb.ListFollowedResponse(
                carry=carry, followed_max=followed_max, namespaces=map(_hosted_frame, entries)
            )

    def Follow(
        self, request: pb.FollowRequest, context: grpc.ServicerContext
    ) -> pb.FollowedNamespace:
        """Host a namespace."""
        with self._call("Follow", context):
            entry, _ = self._loop.run(
                self._admin.follow,
                request.namespace_id or None,
                request.content_topic,
                list(request.documents),
            )
            return _hosted_frame(entry)

    def Unfollow(self, request: pb.UnfollowRequest, context: grpc.ServicerContext) -> pb.AdminDone:
        """Stop hosting a namespace."""
        with self._call("Unfollow", context):
            check_length("UnfollowRequest.namespace_id", request.namespace_id)
            self._loop.run(self._admin.unfollow, NamespaceId(request.namespace_id))
            return pb.AdminDone()

    def ListTokens(
        self, _: pb.ListTokensRequest, context: grpc.ServicerContext
    ) -> pb.ListTokensResponse:
        """Return every token without its text."""
        with self._call("ListTokens", context):
            tokens = self._loop.run(self._admin.tokens)
            return pb.ListTokensResponse(tokens=map(_token_frame, tokens))

    def NewToken(self, request: pb.NewTokenRequest, context: grpc.ServicerContext) -> pb.Token:
        """Create a token; its text is in this response only."""
        writable = request.topics, request.topic_prefixes
        read_only = request.read_topics, request.read_topic_prefixes
        limit = dict(zip(TOPIC_LISTS, (*writable, *read_only), strict=True))
        with self._call("NewToken", context):
            text, token = self._loop.run(
                lambda: self._admin.new_token(
                    request.name,
                    list(request.scopes),
                    days=request.days,
                    requests_per_s=request.requests_per_s,
                    publish_bytes_per_s=request.publish_bytes_per_s,
                    limit={name: list(given) for name, given in limit.items() if given},
                )
            )
            return _token_frame(token, text)

    def RevokeToken(self, request: pb.TokenRequest, context: grpc.ServicerContext) -> pb.Token:
        """Revoke a token."""
        with self._call("RevokeToken", context):
            if len(request.id) > TOKEN_ID_CHARS_MAX:
                raise GatewayError(
                    f"an id of {len(request.id)} characters",
                    where="TokenRequest.id",
                    hint=f"send {TOKEN_ID_CHARS_MAX} at most",
                )
            return _token_frame(self._loop.run(self._admin.revoke_token, request.id))


def _hosted_frame(entry: HostedNamespace) -> pb.FollowedNamespace:
    return pb.FollowedNamespace(
        namespace_id=entry.namespace_id,
        content_topic=entry.content_topic,
        origin=entry.origin,
        documents=len(entry.documents),
    )


def _token_frame(token: Token, text: str = "") -> pb.Token:
    return pb.Token(
        id=token.id,
        name=token.name,
        scopes=token.scopes,
        created_ms=token.created_ms,
        expires_ms=token.expires_ms,
        requests_per_s=token.requests_per_s,
        publish_bytes_per_s=token.publish_bytes_per_s,
        topics=token.topics,
        topic_prefixes=token.topic_prefixes,
        read_topics=token.read_topics,
        read_topic_prefixes=token.read_topic_prefixes,
        token=text,
    )
