"""The routes of the admin listener and their handlers; each needs the scope ``admin``.

Source: docs/reference/http.md.
"""

from typing import Any

from luxrelay.base.parsing.wire import to_hex
from luxrelay.node.api.http.exchange import (
    JSON_TYPE,
    HttpAnswer,
    HttpRequest,
    Response,
    Route,
    as_json,
)
from luxrelay.node.api.http.parameters import Param, text_of
from luxrelay.node.api.http.request_bodies import NewBan, NewFollowed, NewToken
from luxrelay.node.api.http.routes import NAMESPACE, ok, problem_answers, read
from luxrelay.node.api.http.schemas import ref
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.admin import Admin
from luxrelay.node.core.topics.hosted import HostedNamespace


class AdminHandlers:
    """One method for each route of `admin_routes`."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    async def tokens(self, _: HttpRequest) -> Response:
        """Return every token without its secret."""
        return as_json({"tokens": [token.view() for token in await self._admin.tokens()]})

    async def new_token(self, request: HttpRequest) -> Response:
        """Create a token; its text is in this response only."""
        body = NewToken.parse(request.body)
        text, token = await self._admin.new_token(
            body.name,
            body.scopes,
            days=body.days,
            requests_per_s=body.requests_per_s,
            publish_bytes_per_s=body.publish_bytes_per_s,
            limit=body.limit,
        )
        return as_json({**token.view(), "token": text}, 201)

    async def revoke_token(self, request: HttpRequest) -> Response:
        """Revoke a token."""
        return as_json((await self._admin.revoke_token(request.values["token_id"])).view())

    async def disconnect(self, request: HttpRequest) -> Response:
        """Drop a peer's connection."""
        await self._admin.disconnect(request.values["peer_id"])
        return Response(status=204)

    async def bans(self, _: HttpRequest) -> Response:
        """Return every ban in force."""
        bans = [
            {"peerId": each.peer_id, "untilMs": each.until_ms, "reason": each.reason}
            for each in self._admin.bans()
        ]
        return as_json({"bans": bans})

    async def new_ban(self, request: HttpRequest) -> Response:
        """Ban a peer."""
        body = NewBan.parse(request.body)
        await self._admin.ban(body.peer_id, body.seconds, body.reason)
        return Response(status=204)

    async def lift_ban(self, request: HttpRequest) -> Response:
        """End a ban early."""
        self._admin.lift_ban(request.values["peer_id"])
        return Response(status=204)

    async def namespaces(self, _: HttpRequest) -> Response:
        """Return the hosted namespaces."""
        carry, followed_max, entries, in_cluster = self._admin.namespaces()
        namespaces = [_hosted_json(each) for each in entries]
        relay = {"carry": carry, "followedMax": followed_max, "inCluster": in_cluster}
        return as_json({**relay, "namespaces": namespaces})

    async def follow(self, request: HttpRequest) -> Response:
        """Host a namespace."""
        body = NewFollowed.parse(request.body)
        entry, new = await self._admin.follow(body.namespace_id, body.content_topic, body.documents)
        return as_json(_hosted_json(entry), 201 if new else 200)

    async def unfollow(self, request: HttpRequest) -> Response:
        """Stop hosting a namespace."""
        await self._admin.unfollow(request.values["namespace"])
        return Response(status=204)


def _hosted_json(entry: HostedNamespace) -> dict[str, Any]:
    return {
        "namespaceId": to_hex(entry.namespace_id),
        "contentTopic": entry.content_topic,
        "origin": entry.origin,
        "documents": len(entry.documents),
    }


def admin_routes(admin: AdminHandlers) -> list[Route]:
    """Return the routes of the admin listener."""
    token_id = Param(
        name="token_id", place="path", kind=text_of(1, 64), sentence="The token's id, 8 hex digits."
    )
    peer_id = Param(
        name="peer_id", place="path", kind=text_of(1, 128), sentence="The peer's id, base58."
    )
    return [
        *_following_routes(admin),
        read("/admin/v1/tokens", admin.tokens, "Every token", "Tokens", scope=Scope.ADMIN),
        Route(
            method="POST",
            path="/admin/v1/tokens",
            scope=Scope.ADMIN,
            summary="Make a token",
            bodies={JSON_TYPE: ref("NewToken")},
            answers={
                201: HttpAnswer("The token; its text is shown once.", {JSON_TYPE: ref("Token")})
            }
            | problem_answers(415),
            handler=admin.new_token,
        ),
        Route(
            method="DELETE",
            path="/admin/v1/tokens/{token_id}",
            scope=Scope.ADMIN,
            summary="Revoke a token",
            params=(token_id,),
            answers=ok("The token is revoked.", "Token") | problem_answers(404),
            handler=admin.revoke_token,
        ),
        read("/admin/v1/bans", admin.bans, "Every ban in force", "Bans", scope=Scope.ADMIN),
        Route(
            method="POST",
            path="/admin/v1/bans",
            scope=Scope.ADMIN,
            summary="Ban a peer",
            sentence="Of two bans the one that lasts longer counts.",
            bodies={JSON_TYPE: ref("NewBan")},
            answers={204: HttpAnswer("The peer is banned.")} | problem_answers(415),
            handler=admin.new_ban,
        ),
        Route(
            method="DELETE",
            path="/admin/v1/bans/{peer_id}",
            scope=Scope.ADMIN,
            summary="Lift a ban",
            params=(peer_id,),
            answers={204: HttpAnswer("The ban is lifted.")} | problem_answers(404),
            handler=admin.lift_ban,
        ),
        Route(
            method="DELETE",
            path="/admin/v1/connections/{peer_id}",
            scope=Scope.ADMIN,
            summary="Disconnect a peer",
            params=(peer_id,),
            answers={204: HttpAnswer("It is disconnected.")} | problem_answers(404),
            handler=admin.disconnect,
        ),
    ]


def _following_routes(admin: AdminHandlers) -> list[Route]:
    return [
        read(
            "/admin/v1/namespaces",
            admin.namespaces,
            "Every namespace that the node follows",
            "FollowedNamespaces",
            scope=Scope.ADMIN,
        ),
        Route(
            method="POST",
            path="/admin/v1/namespaces",
            scope=Scope.ADMIN,
            summary="Follow a namespace",
            sentence="With its signed policies, or by its default policy without; restarts "
            "included. One that is followed already gets the policies that are given.",
            bodies={JSON_TYPE: ref("NewFollowed")},
            answers={
                200: HttpAnswer("It is followed already.", {JSON_TYPE: ref("FollowedNamespace")}),
                201: HttpAnswer("It is followed.", {JSON_TYPE: ref("FollowedNamespace")}),
            }
            | problem_answers(409, 415),
            handler=admin.follow,
        ),
        Route(
            method="DELETE",
            path="/admin/v1/namespaces/{namespace}",
            scope=Scope.ADMIN,
            summary="Stop following a namespace",
            sentence="Its stored messages stay until they expire.",
            params=(NAMESPACE,),
            answers={204: HttpAnswer("It is not followed.")} | problem_answers(404, 409),
            handler=admin.unfollow,
        ),
    ]
