"""The handlers of the public HTTP routes: each decodes a request, calls `Relay` and encodes.

Source: docs/reference/http.md; RFC 9110 §13, §14.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import Code, NamespaceId, topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.bus.encryption.keyring import has_keyring
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.history import HISTORY_LIMIT_DEFAULT
from luxrelay.bus.policies.policy_json import policy_to_json
from luxrelay.bus.policies.registry import PolicyRecord
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest
from luxrelay.bus.records.announcement import (
    has_new_pack,
    is_new_pack,
    unannounced,
)
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.exchange import (
    BYTES_TYPE,
    MESSAGES_TYPE,
    HttpRequest,
    Response,
    as_json,
)
from luxrelay.node.api.http.messages import (
    batch_of_bytes,
    message_json,
    quota_json,
    records,
)
from luxrelay.node.api.http.problem import failure
from luxrelay.node.api.http.replicas import answer_json, request_of_query
from luxrelay.node.api.http.request_bodies import NewMessages, NewPolicy, batch_of_json
from luxrelay.node.api.http.subscribe_request import topic_of_query
from luxrelay.node.cluster.replicas.replicas import shortfall_error
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.fitness.assessment import IMPAIRED, Fitness
from luxrelay.node.core.history.store_and_archive import Found
from luxrelay.node.core.history.topic_page import HistoryAnswer
from luxrelay.node.core.queries import MessagePage, Policies, Queries, WithParent
from luxrelay.node.core.relay import Relay
from luxrelay.node.store import NamespaceQuery, StoredMessage
from luxrelay.node.store.displaced.rows import Displacement
from luxrelay.sync.messages import PublishReceipt

_HEADER_GAPS: Final = 100
"""Gaps that fit into the header of a binary page; the store ends such a page before more."""
_HEADER_BYTES: Final = 8192
_RANGE: Final = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})", re.ASCII)
_PRIVATE: Final = "private, max-age=31536000, immutable"
_PUBLIC: Final = "public, max-age=60"
"""No erasure order reaches a shared cache, so it has to ask again soon."""
_REFUSED: Final = {
    Code.STORE_FULL: "store.full",
    Code.TABLE_FULL: "store.full",
    Code.LOCAL_FAULT: "store.io",
    Code.CONTENTION: "gateway.conflict",
    Code.SEQUENCE_GAP: "gateway.conflict",
    Code.RATE_LIMITED: "gateway.rate",
    Code.CATCHING_UP: "gateway.busy",
}
"""Error codes of refusals that are not the message's own fault alone."""


class Handlers:
    """One method for each route of `public_routes`."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def _queries(self, request: HttpRequest) -> Queries:
        return self._relay.queries(request.caller)

    async def publish(self, request: HttpRequest) -> Response:
        """Publish signed messages; the response is sent when they are durable."""
        items_max = self._relay.config.publish_items_max

        def decode() -> Batch:
            if request.content_type == MESSAGES_TYPE:
                return batch_of_bytes(request.body, items_max)
            return batch_of_json(NewMessages.parse(request.body).messages, items_max)

        caller, size_bytes = request.caller, len(request.body)
        wanted, fitness = request_of_query(request.values), self._relay.parts.fitness.current
        publisher = request.headers.get("luxrelay-publisher", "")
        with self._relay.repeats.attempt(caller.key, publisher, request.body) as corrected:
            if not isinstance(wanted, ReplicaRequest):
                receipts = corrected(await self._relay.publish(caller, decode, size_bytes, wanted))
                members: dict[str, Any] = {"receipts": [each.to_json() for each in receipts]}
                error = _refusal(receipts, fitness)
            else:
                answer = await self._relay.publish_replicated(caller, decode, size_bytes, wanted)
                members = answer_json(answer, corrected(answer.receipts))
                error = _refusal(answer.receipts, fitness) or shortfall_error(answer, wanted)
        members |= fitness.impaired_json()
        return as_json(members) if error is None else failure(error, **members)

    async def receipt(self, request: HttpRequest) -> Response:
        """Return the current receipt of a message."""
        return as_json((await self._queries(request).receipt(request.values["digest"])).to_json())

    async def quota(self, request: HttpRequest) -> Response:
        """Return the use of a prepaid quota."""
        return as_json(quota_json(self._queries(request).quota(request.values["account"])))

    async def query(self, request: HttpRequest) -> Response:
        """Return one page of a namespace."""
        values = request.values
        if 0 < values["to_seq"] < values["after_seq"]:
            raise GatewayError(
                "to_seq lies below after_seq", where="query to_seq", hint="send 0 for the latest"
            )
        query = NamespaceQuery(
            namespace_id=values["namespace"],
            from_seq=values["after_seq"],
            to_seq=values["to_seq"],
            from_time=values["from_ms"],
            to_time=values["to_ms"],
            descending=values["descending"],
            offset=values["offset"],
            gaps_max=_HEADER_GAPS - 1 if request.accepts(MESSAGES_TYPE) else 0,
        )

        def encode(found: MessagePage) -> Response:
            page = found.page if _takes_excerpts(request) else found.page.without_excerpts()
            about = {
                "complete": found.complete and page is found.page,
                "hasMore": page.has_more,
                "nextCursor": page.next_cursor.hex(),
                "earliestSeq": page.earliest_seq,
                "lastSeq": page.last_seq,
                "gaps": gaps_json(page.gaps),
            }
            if page.unanswered:
                about["unanswered"] = True
            return _page(request, [(each, found.parent) for each in page.messages], about)

        return await self._queries(request).page(query, values["limit"], values["cursor"], encode)

    async def search(self, request: HttpRequest) -> Response:
        """Return messages of all namespaces by time, or of one sender."""
        values = request.values

        def encode(page: Found) -> Response:
            about = {
                "complete": not (page.has_more or page.partial),
                "hasMore": page.has_more,
                "nextCursor": page.next_cursor.hex(),
            }
            return _page(request, self._queries(request).with_parents(page.messages), about)

        return await self._queries(request).search(
            encode,
            sender=values["sender"],
            from_ms=values["from_ms"],
            to_ms=values["to_ms"],
            limit=values["limit"],
            cursor=values["cursor"],
            descending=values["descending"],
            bytes_max=self._relay.config.page_bytes_max,
        )

    async def history(self, request: HttpRequest) -> Response:
        """Return the newest messages of a topic."""
        values = request.values
        topic = topic_of_query(values)

        def encode(found: HistoryAnswer, fitness: Fitness) -> Response:
            page = found.page
            about: dict[str, Any] = {
                "complete": not (page.has_more or Service.HISTORY in fitness.impaired),
                "hasMore": page.has_more,
                "nextCursor": page.next_cursor.hex(),
                **fitness.impaired_json(),
            }
            if found.contested:
                about["contested"] = True
            if found.losses:
                about["dropped"] = [
                    {"namespaceId": f"0x{x.namespace_id.hex()}", "first": x.first, "last": x.last}
                    for x in found.losses
                ]
            messages = [(each, topic) for each in reversed(page.messages)]
            return _page(request, messages, about, found.contested)

        limit, before = values["limit"] or HISTORY_LIMIT_DEFAULT, values["before"] or b""
        return await self._queries(request).history(
            topic, limit, before, encode, displaced=bool(values["displaced"])
        )

    async def message(self, request: HttpRequest) -> Response:
        """Return every candidate of a slot."""

        def encode(found: list[WithParent]) -> Response:
            _require_readable(request, found)
            return as_json({"messages": [message_json(*each) for each in found], "missing": []})

        return await self._queries(request).slot(request.values["message"], encode)

    async def displacements(self, request: HttpRequest) -> Response:
        """Return a page of the messages that lost their slot."""

        def encode(page: list[Displacement], has_more: bool) -> Response:
            displaced = [
                {
                    "digest": to_hex(each.digest),
                    "contentId": to_hex(each.content_id),
                    "namespaceId": to_hex(each.namespace_id),
                    "seq": each.seq,
                    "supersededBy": to_hex(each.winner),
                    "displacedAt": each.displaced_at,
                    "expiresAt": each.expires_at,
                }
                for each in page
            ]
            return as_json({"displaced": displaced, "hasMore": has_more})

        values = request.values
        return await self._queries(request).displacements(
            values["after"] or b"", values["limit"], encode
        )

    async def displaced(self, request: HttpRequest) -> Response:
        """Return a message that lost its slot."""

        def encode(message: StoredMessage, parent: NamespaceId) -> Response:
            _require_readable(request, [(message, parent)])
            return as_json(message_json(message, parent))

        return await self._queries(request).displaced(request.values["digest"], encode)

    async def heads(self, request: HttpRequest) -> Response:
        """Return the heads of a namespace and its lanes, or of all namespaces."""
        fitness = self._relay.parts.fitness.current

        def encode(heads: list[Head], cursor: bytes) -> Response:
            listed = [each.to_json() for each in heads]
            return as_json({"heads": listed, "nextCursor": cursor.hex(), **fitness.to_json()})

        values = request.values
        return await self._queries(request).heads(
            values["parent"], values["limit"], values["cursor"], encode
        )

    async def head(self, request: HttpRequest) -> Response:
        """Return the head of a namespace."""
        fitness = self._relay.parts.fitness.current  # first, or it could vouch for an older head
        head = await self._queries(request).head(request.values["namespace"])
        own = {"peerId": self._relay.parts.info.get("peerId", "")}  # for clients of a balancer
        return as_json({**head.to_json(), **fitness.to_json(), **own})

    async def gaps(self, request: HttpRequest) -> Response:
        """Return what is missing below the latest sequence."""
        gaps, head = await self._queries(request).gaps(
            request.values["namespace"], request.values["limit"]
        )
        return as_json(
            {
                "gaps": gaps_json(gaps),
                "contiguousSeq": head.contiguous_seq,
                "latestSeq": head.latest_seq,
            }
        )

    async def blob(self, request: HttpRequest) -> Response:
        """Return a blob, or the requested range of it."""
        commitment: bytes = request.values["commitment"]
        blob = await self._queries(request).blob(commitment)
        if not request.new_packs and is_new_pack(blob):
            raise unannounced()
        # A shared cache gives a public answer to anybody, even if a token fetched it (RFC 9111
        # §3.5). Loopback's exemption is not enough: a proxy on this machine may ask for a login.
        caching = _PUBLIC if self._relay.config.anonymous == "anybody" else _PRIVATE
        return _ranged(request.headers, blob, f'"{commitment.hex()}"', caching)

    async def peers(self, request: HttpRequest) -> Response:
        """Return the connected peers."""
        return as_json(self._queries(request).peers())

    async def policies(self, request: HttpRequest) -> Response:
        """Return the policies of all hosted namespaces, and the patterns that are carried."""
        queries = self._queries(request)
        policies = [policies_json(each) for each in queries.policies()]
        return as_json({"policies": policies, "patterns": queries.patterns()})

    async def policy(self, request: HttpRequest) -> Response:
        """Return the policies of one namespace."""
        return as_json(policies_json(self._queries(request).policy(request.values["namespace"])))

    async def policy_documents(self, request: HttpRequest) -> Response:
        """Return a page of a namespace's signed documents."""
        values = request.values
        page = self._queries(request).policy_page(values["namespace"], values["cursor"])
        documents, cursor = list(map(to_hex, page.documents)), page.cursor.hex()
        return as_json({"documents": documents, "nextCursor": cursor, "hasMore": page.has_more})

    async def publish_policy(self, request: HttpRequest) -> Response:
        """Take later versions of a namespace's policy."""
        body = NewPolicy.parse(request.body)
        found = await self._relay.publish_policy(
            request.caller, request.values["namespace"], body.documents, backdate=body.backdate
        )
        return as_json(policies_json(found))

    async def topic(self, request: HttpRequest) -> Response:
        """Return the namespace of a content topic, and to a publisher whether partners get it."""
        topic: str = request.values["content_topic"]
        named = {"namespaceId": to_hex(topic_namespace(topic)), "contentTopic": topic}
        shared = Scope.PUBLISH in request.caller.scopes and self._relay.parts.is_shared(topic)
        return as_json({**named, "shared": True} if shared else named)

    async def status(self, request: HttpRequest) -> Response:
        """Return the status document."""
        return as_json(await self._queries(request).status())

    async def limits(self, request: HttpRequest) -> Response:
        """Return the limits that apply to clients, the time to sign by, and what is impaired."""
        impaired = self._relay.parts.fitness.current.impaired_json()
        response = as_json({**self._queries(request).limits(), **impaired})
        response.headers.append(("Luxrelay-Time", str(self._relay.parts.clock_ms())))
        return response


def _refusal(receipts: Sequence[PublishReceipt], fitness: Fitness) -> GatewayError | None:
    """Return the error for the first message that is not stored, if there is one."""
    refused = next((each for each in receipts if not each.stored), None)
    if refused is None:
        return None
    impaired = refused.code == Code.CATCHING_UP and fitness.refuses(Service.PUBLISH)
    error = GatewayError(
        refused.reason or "the message was not accepted",
        where=f"messages[{receipts.index(refused)}]",
        code=IMPAIRED if impaired else _REFUSED.get(Code(refused.code), "gateway.refused"),
    )
    error.retry_after_ms = max(each.retry_after_ms for each in receipts if not each.stored)
    return error


def gaps_json(gaps: Sequence[tuple[int, int]]) -> list[dict[str, int]]:
    """Return ranges of sequences as JSON."""
    return [{"first": first, "last": last} for first, last in gaps]


def policies_json(found: Policies) -> dict[str, Any]:
    """Return the policies of a namespace as JSON."""
    return {
        "namespaceId": to_hex(found.namespace_id),
        "contentTopic": found.content_topic,
        "policyHashes": [to_hex(each) for each in found.hashes],
        "policies": [policy_to_json(each) for each in found.policies],
        "versions": [
            _version_json(each) | {"origin": origin}
            for origin, records in (("configured", found.configured), ("received", found.received))
            for each in records
        ],
        **_first_document(found.configured),
        "rivals": [_version_json(x) | {"document": to_hex(x.document)} for x in found.rivals],
        "closures": [
            {"policyHash": to_hex(each.policy_hash), "messages": len(each.listed)}
            for each in found.closures
        ],
        "packs": found.packs.unasked,
        "packsWithinBurst": found.packs.within_burst,
        "packObstacle": found.packs.obstacle,
        "packFormat": found.packs.format,
        "compress": found.packs.compress,
        "retirements": [
            {"address": to_hex(each.address), "messages": each.messages}
            for each in found.retirements
        ],
    }


def _first_document(configured: Sequence[PolicyRecord]) -> dict[str, str]:
    """Return the first version of an encrypted topic, of which its owner may keep no file."""
    is_wanted = configured and has_keyring(configured[0].policy)
    return {"firstDocument": to_hex(configured[0].document)} if is_wanted else {}


def _version_json(record: PolicyRecord) -> dict[str, Any]:
    return {
        "version": record.policy.version,
        "policyHash": to_hex(record.policy_hash),
        "activationMs": record.activation_ms,
    }


def _takes_excerpts(request: HttpRequest) -> bool:
    """Return False for a reader of bytes that would take an excerpt for a blob still to come."""
    return not request.accepts(MESSAGES_TYPE) or request.accepts("excerpts=1")


def _require_readable(request: HttpRequest, found: list[WithParent]) -> None:
    if not request.new_packs and has_new_pack(message for message, _ in found):
        raise unannounced()


def _page(
    request: HttpRequest,
    found: list[WithParent],
    about: dict[str, Any],
    contested: Collection[tuple[NamespaceId, int]] = (),
) -> Response:
    _require_readable(request, found)
    if request.accepts(MESSAGES_TYPE):
        text = json.dumps(about, separators=(",", ":"))
        if len(text) > _HEADER_BYTES:
            text = json.dumps(
                {**about, "gaps": about["gaps"][:_HEADER_GAPS]}, separators=(",", ":")
            )
        if not _takes_excerpts(request):
            found = [each for each in found if not each[0].excerpt]
        body = records(found, contested)
        return Response(content_type=MESSAGES_TYPE, body=body, headers=[("Luxrelay-Page", text)])
    return as_json(
        {
            "messages": [
                message_json(x, parent, contested=(x.namespace_id, x.seq) in contested)
                for x, parent in found
            ],
            **about,
        }
    )


def _ranged(headers: Mapping[str, str], blob: bytes, tag: str, caching: str) -> Response:
    """Return the whole or a part, as RFC 9110 §13 and §14 say; several ranges get the whole."""
    kept = [("ETag", tag), ("Accept-Ranges", "bytes"), ("Cache-Control", caching)]
    kept.append(("Content-Security-Policy", "sandbox"))  # peers choose these bytes
    if is_new_pack(blob):
        kept.append(("Vary", "Accept"))
    known = [
        each.strip().removeprefix("W/") for each in headers.get("if-none-match", "").split(",")
    ]
    if tag in known or "*" in known:
        return Response(status=304, headers=kept)
    asked = _RANGE.fullmatch(headers.get("range", "").strip())
    current = headers.get("if-range", tag) == tag
    if asked is None or not current or not (asked[1] or asked[2]):
        return Response(content_type=BYTES_TYPE, body=blob, headers=kept)
    if asked[1]:
        first, last = int(asked[1]), min(int(asked[2] or len(blob)), len(blob) - 1)
        backwards = bool(asked[2]) and int(asked[2]) < first
    else:
        first, last = max(0, len(blob) - int(asked[2])), len(blob) - 1
        backwards = False
    if backwards:
        return Response(content_type=BYTES_TYPE, body=blob, headers=kept)
    if first >= len(blob):
        error = GatewayError(f"the blob has {len(blob)} bytes", where="Range", code="gateway.range")
        response = failure(error)
        response.headers.append(("Content-Range", f"bytes */{len(blob)}"))
        return response
    kept.append(("Content-Range", f"bytes {first}-{last}/{len(blob)}"))
    return Response(status=206, content_type=BYTES_TYPE, body=blob[first : last + 1], headers=kept)
