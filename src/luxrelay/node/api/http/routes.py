"""The public routes as one table: parameters and answers of each call.

The OpenAPI document and the checks of requests are both made from it.

Source: docs/reference/http.md.
"""

from dataclasses import replace
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.bus.model.history import HISTORY_LIMIT_DEFAULT
from luxrelay.bus.model.requests import LAST_MAX
from luxrelay.node.api.http.event_ids import EVENT_ID
from luxrelay.node.api.http.event_stream import NDJSON_TYPE, SSE_TYPE
from luxrelay.node.api.http.exchange import (
    BYTES_TYPE,
    JSON_TYPE,
    MESSAGES_TYPE,
    Handler,
    HttpAnswer,
    Route,
)
from luxrelay.node.api.http.handlers import Handlers
from luxrelay.node.api.http.parameters import (
    FLAG,
    HISTORY_CURSOR,
    PATTERN,
    Param,
    cursor_of,
    hex_of,
    one_of,
    text_of,
    whole,
)
from luxrelay.node.api.http.problem import CONTENT_TYPE
from luxrelay.node.api.http.replicas import REPLICA_PARAMS
from luxrelay.node.api.http.schemas import Schema, ref
from luxrelay.node.api.http.streams import Streams
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.queries import LIMIT_DEFAULT
from luxrelay.node.store.config import OFFSET_MAX

_U64: Final = whole(0, c.MAX_U64)
_BINARY: Final[Schema] = {"type": "string", "format": "binary"}

NAMESPACE: Final = Param(
    name="namespace", place="path", kind=hex_of(20), sentence="Namespace id, 40 hex digits."
)
_TOPIC: Final = Param(name="topic", kind=text_of(1, 1024), sentence="In place of the namespace.")
LIMIT: Final = Param(
    name="limit",
    kind=_U64,
    default=LIMIT_DEFAULT,
    sentence="Maximum number of entries, capped at the limit; 0 means the default.",
)
_CURSOR: Final = Param(
    name="cursor",
    kind=cursor_of(84),
    default=b"",
    sentence="nextCursor of the previous page of the same query at the same node.",
)
_DESCENDING: Final = Param(
    name="descending",
    kind=FLAG,
    default=False,
    sentence="The same messages from the upper end of the range; not by sender.",
)
_OFFSET: Final = Param(
    name="offset",
    kind=whole(0, OFFSET_MAX),
    default=0,
    sentence="Stored matches to skip before the first page; a cursor is stable.",
)
_FROM_MS: Final = Param(
    name="from_ms", kind=_U64, default=0, sentence="Timestamps from here on, Unix milliseconds."
)
_TO_MS: Final = Param(
    name="to_ms", kind=_U64, default=0, sentence="Timestamps up to here, inclusive; 0 = no bound."
)


def problem_answers(*statuses: int) -> dict[int, HttpAnswer]:
    """Return the failures that a call may give, each a problem."""
    words = {
        400: "The request is invalid.",
        401: "A token is missing, unknown or expired.",
        403: "The token's scopes or topics, or the web origin, do not allow it.",
        404: "Nothing is stored under this id.",
        409: "Another message holds the slot; the receipt names the next sequence.",
        413: "The body is too large.",
        415: "A content type that the call does not take.",
        416: "The range lies outside the blob.",
        422: "The node refused a message; its receipt says why.",
        429: "The caller is too fast; see Retry-After.",
        503: "The node is busy or cannot write to disk; see Retry-After.",
        507: "The store or the namespace is full; the detail names the limit.",
    }
    every = {400, 401, 403, 413, 429, 503, *statuses}
    return {each: HttpAnswer(words[each], {CONTENT_TYPE: ref("Problem")}) for each in sorted(every)}


def ok(sentence: str, schema: str) -> dict[int, HttpAnswer]:
    """Return a success with a JSON body."""
    return {200: HttpAnswer(sentence, {JSON_TYPE: ref(schema)})}


def _page_answers(sentence: str) -> dict[int, HttpAnswer]:
    content = {JSON_TYPE: ref("Page"), MESSAGES_TYPE: _BINARY}
    return {200: HttpAnswer(sentence, content)} | problem_answers()


def read(
    path: str,
    handler: Handler,
    summary: str,
    schema: str,
    *params: Param,
    scope: Scope = Scope.READ,
    by_topic: bool = False,
    statuses: tuple[int, ...] = (),
    sentence: str = "",
) -> Route:
    """Return a GET route with a JSON answer."""
    return Route(
        method="GET",
        path=path,
        scope=scope,
        by_topic=by_topic,
        summary=summary,
        sentence=sentence,
        params=params,
        answers=ok(summary + ".", schema) | problem_answers(*statuses),
        handler=handler,
    )


def public_routes(handlers: Handlers, streams: Streams) -> list[Route]:
    """Return the routes of the public listener."""
    return [
        _publish(handlers),
        *_messages(handlers),
        _history(handlers),
        *_namespaces(handlers),
        _publish_policy(handlers),
        _blob(handlers),
        *_displaced(handlers),
        read(
            "/v1/receipts/{digest}",
            handlers.receipt,
            "What has become of a published message",
            "Receipt",
            Param(
                name="digest",
                place="path",
                kind=hex_of(32),
                sentence="SHA3-256 of the header as published, 64 hex digits.",
            ),
            scope=Scope.PUBLISH,
            statuses=(404,),
            sentence="fate says whether it is still stored; a superseded one must be signed again "
            "at expectedSeq. seenBack grows while peers announce the message to the node.",
            by_topic=True,
        ),
        read(
            "/v1/quotas/{account}",
            handlers.quota,
            "What the node has counted of a prepaid quota",
            "Quota",
            Param(
                name="account",
                place="path",
                kind=hex_of(32),
                sentence="The quota's hash, 64 hex digits, as `luxrelay fees show` prints it.",
            ),
            sentence="charged is false, and all else zero, for a quota that paid nothing here; "
            "/v1/limits names the issuers whose quotas count.",
            by_topic=True,
        ),
        read("/v1/peers", handlers.peers, "Connected peers with their scores", "Peers"),
        read(
            "/v1/policies",
            handlers.policies,
            "Policies of the carried namespaces",
            "Policies",
            by_topic=True,
        ),
        read("/v1/status", handlers.status, "The node at a glance", "Status"),
        read(
            "/v1/topics",
            handlers.topic,
            "The namespace of a content topic",
            "Namespace",
            Param(
                name="content_topic",
                kind=text_of(1, 1024),
                required=True,
                sentence="Such as /chat/1/room.",
            ),
            scope=Scope.NOTHING,
        ),
        read(
            "/v1/limits",
            handlers.limits,
            "The limits that apply to a client",
            "Limits",
            scope=Scope.NOTHING,
        ),
        *_subscriptions(streams),
    ]


def _publish(handlers: Handlers) -> Route:
    return Route(
        method="POST",
        path="/v1/messages",
        scope=Scope.PUBLISH,
        summary="Publish signed messages",
        sentence="Answered when every message has its verdict and is durable. Publishing a message "
        "again is safe: what is stored already is answered as stored. When one is not stored, the "
        "status is that of the first such message and the problem carries all receipts. With "
        "replicas, a message that too few relays have signed for in time gives 503.",
        params=REPLICA_PARAMS,
        bodies={JSON_TYPE: ref("Publish"), MESSAGES_TYPE: _BINARY},
        answers=ok("Every message is stored.", "Receipts") | problem_answers(409, 415, 422, 507),
        by_topic=True,
        handler=handlers.publish,
    )


def _messages(handlers: Handlers) -> list[Route]:
    sender = Param(name="sender", kind=hex_of(20), sentence="Only this sender's address.")
    return [
        Route(
            method="GET",
            path="/v1/messages",
            scope=Scope.READ,
            summary="Messages of all namespaces, by time or sender",
            params=(sender, _FROM_MS, _TO_MS, _DESCENDING, LIMIT, _CURSOR),
            answers=_page_answers("One page."),
            by_topic=True,
            handler=handlers.search,
        ),
        read(
            "/v1/messages/{message}",
            handlers.message,
            "Every message of a slot",
            "Found",
            Param(
                name="message",
                place="path",
                kind=hex_of(32),
                sentence="SHA3-256(namespaceId ‖ seq), 64 hex digits.",
            ),
            statuses=(404,),
            by_topic=True,
        ),
    ]


def _history(handlers: Handlers) -> Route:
    return Route(
        method="GET",
        path="/v1/history",
        scope=Scope.READ,
        summary="The newest messages of a topic, of all senders",
        sentence="They are ordered by timestamp, lane, sequence and content id, the oldest first.",
        params=(
            _TOPIC,
            Param(name="namespace", kind=hex_of(20), sentence="The topic's id."),
            replace(LIMIT, default=HISTORY_LIMIT_DEFAULT),
            Param(
                name="before",
                kind=HISTORY_CURSOR,
                sentence="nextCursor of a page from any relay, or the cursor of a message. If that "
                "is inside a pack, the page ends with the whole pack.",
            ),
            Param(
                name="displaced",
                kind=FLAG,
                default=False,
                sentence="Also the messages that lost their sequence to another.",
            ),
        ),
        answers=_page_answers("One page.") | problem_answers(404),
        by_topic=True,
        handler=handlers.history,
    )


def _displaced(handlers: Handlers) -> list[Route]:
    return [
        read(
            "/v1/displaced",
            handlers.displacements,
            "Stored messages that lost their slot to another with the same sequence",
            "Displacements",
            Param(name="after", kind=hex_of(32), sentence="The last digest of the page before."),
            LIMIT,
            sentence="They are kept until they expire, unless there are too many.",
            by_topic=True,
        ),
        read(
            "/v1/displaced/{digest}",
            handlers.displaced,
            "A message that lost its slot",
            "Message",
            Param(
                name="digest",
                place="path",
                kind=hex_of(32),
                sentence="SHA3-256 of the header as published, 64 hex digits.",
            ),
            statuses=(404,),
            by_topic=True,
        ),
    ]


def _namespaces(handlers: Handlers) -> list[Route]:
    parent = Param(name="parent", kind=hex_of(20), sentence="Only this namespace and its lanes.")
    query = (
        NAMESPACE,
        Param(name="after_seq", kind=_U64, default=0, sentence="Only sequences above this one."),
        Param(name="to_seq", kind=_U64, default=0, sentence="Up to it, inclusive; 0 = latest."),
        _OFFSET,
        _FROM_MS,
        _TO_MS,
        _DESCENDING,
        LIMIT,
        _CURSOR,
    )
    gap_limit = Param(name="limit", kind=whole(1, 10_000), default=1000, sentence="Most gaps.")
    return [
        read(
            "/v1/namespaces",
            handlers.heads,
            "Heads of a namespace and its lanes, or of all",
            "Heads",
            parent,
            LIMIT,
            _CURSOR,
            by_topic=True,
        ),
        read(
            "/v1/namespaces/{namespace}",
            handlers.head,
            "How far a namespace reaches",
            "Head",
            NAMESPACE,
            by_topic=True,
        ),
        read(
            "/v1/namespaces/{namespace}/gaps",
            handlers.gaps,
            "What is missing below the latest sequence",
            "Gaps",
            NAMESPACE,
            gap_limit,
            by_topic=True,
        ),
        Route(
            method="GET",
            path="/v1/namespaces/{namespace}/messages",
            scope=Scope.READ,
            summary="Messages of a namespace, ascending by sequence",
            sentence="With Accept: application/vnd.luxrelay.messages the messages come as bytes "
            "and the rest of the answer in the header Luxrelay-Page.",
            params=query,
            answers=_page_answers("One page; complete says whether anything is missing in it."),
            by_topic=True,
            handler=handlers.query,
        ),
        read(
            "/v1/namespaces/{namespace}/policy",
            handlers.policy,
            "The policies in force in a namespace",
            "Policy",
            NAMESPACE,
            statuses=(404,),
            by_topic=True,
        ),
        read(
            "/v1/namespaces/{namespace}/policy/documents",
            handlers.policy_documents,
            "The signed documents that say who may write",
            "PolicyDocuments",
            NAMESPACE,
            replace(_CURSOR, sentence="nextCursor of the last answer, also of a last page."),
            sentence="The changes of owner, the newest version, closures and retirements, in hex; "
            "with a cursor, only what is new.",
            statuses=(404,),
            by_topic=True,
        ),
    ]


def _publish_policy(handlers: Handlers) -> Route:
    problem = {CONTENT_TYPE: ref("Problem")}
    return Route(
        method="POST",
        path="/v1/namespaces/{namespace}/policy",
        scope=Scope.PUBLISH,
        by_topic=True,
        summary="Publish later versions of a policy, or a closure of lanes",
        sentence="Signed by the owner, in hex, oldest first. The relay saves all or none, and "
        "passes them on. A start more than 30 s ago needs backdate. Repeating a call is harmless.",
        params=(NAMESPACE,),
        bodies={JSON_TYPE: ref("NewPolicy")},
        answers=ok("The relay has these versions.", "Policy")
        | problem_answers(415)
        | {
            404: HttpAnswer("The relay has no signed policy for the namespace.", problem),
            409: HttpAnswer("Another document has this version, or a closure is early.", problem),
        },
        handler=handlers.publish_policy,
    )


def _blob(handlers: Handlers) -> Route:
    whole_blob = {BYTES_TYPE: _BINARY}
    return Route(
        method="GET",
        path="/v1/blobs/{commitment}",
        scope=Scope.READ,
        summary="A blob, whole or a range of it",
        params=(
            Param(
                name="commitment",
                place="path",
                kind=hex_of(32),
                sentence="What the header commits to, 64 hex digits.",
            ),
        ),
        answers={
            200: HttpAnswer("The blob.", whole_blob),
            206: HttpAnswer("The range asked for.", whole_blob),
            304: HttpAnswer("The client has it."),
        }
        | problem_answers(404, 416),
        by_topic=True,
        handler=handlers.blob,
    )


_SUBSCRIPTION: Final = (
    Param(name="namespace", kind=hex_of(20), sentence="Subscribe to it at once."),
    Param(
        name="pattern", kind=PATTERN, sentence="Or to all topics that match, such as /fleet/1/*."
    ),
    Param(
        name="after",
        kind=text_of(1, 20),
        default="0",
        sentence='Begin after this sequence, or at "latest".',
    ),
    Param(name="last", kind=whole(1, LAST_MAX), sentence="Begin with so many stored messages."),
    Param(
        name="since", kind=whole(1, c.MAX_U64), sentence="Begin at this time, Unix milliseconds."
    ),
    Param(name="lanes", kind=FLAG, default=True, sentence="With the lanes of the namespace."),
    Param(
        name="ordered",
        kind=FLAG,
        default=False,
        sentence="As a validator reads: exactly the next sequence, or nothing.",
    ),
    Param(
        name="blobs",
        kind=one_of("held", "later", "none"),
        default="held",
        sentence="Payloads that are here, also those that come later, or none.",
    ),
    Param(
        name="displaced",
        kind=FLAG,
        default=False,
        sentence="Also send an event when a delivered message loses its slot.",
    ),
)


def _stream(streams: Streams) -> Route:
    return Route(
        method="GET",
        path="/v1/stream",
        scope=Scope.NOTHING,
        summary="A WebSocket: subscribe from a sequence, publish",
        sentence="With a namespace the subscription begins at once; otherwise send a subscribe "
        'message, such as {"type":"subscribe","namespaces":["0x…"]}. See the schema Event. '
        "With the subprotocol luxrelay.v2, one connection carries many subscriptions.",
        params=(
            *_SUBSCRIPTION,
            Param(
                name="format",
                kind=one_of("json", "binary"),
                default="json",
                sentence="How messages come.",
            ),
        ),
        answers={101: HttpAnswer("The WebSocket is open.")} | problem_answers(),
        takeover=streams,
    )


STREAM_PARAMS: Final = (
    Param(
        name="format",
        kind=one_of("ndjson", "sse"),
        sentence="Without it sse for Accept: text/event-stream, else ndjson.",
    ),
    Param(
        name="follow",
        kind=FLAG,
        default=True,
        sentence="False ends the stream after the stored messages.",
    ),
)


def _subscriptions(streams: Streams) -> list[Route]:
    both = (
        *STREAM_PARAMS,
        Param(name="resume", kind=EVENT_ID, sentence="Resume after the event with this id."),
        Param(name="last-event-id", place="header", kind=EVENT_ID, sentence="As resume; wins."),
    )
    content = {NDJSON_TYPE: ref("Event"), SSE_TYPE: {"type": "string"}}
    events = {
        200: HttpAnswer("An endless stream with one event in each line or data field.", content)
    }
    get = Route(
        method="GET",
        path="/v1/events",
        scope=Scope.READ,
        summary="Subscribe as Server-Sent Events or as lines of JSON",
        sentence="The events are those of the WebSocket, each with an id to resume by.",
        params=(_TOPIC, *_SUBSCRIPTION, *both),
        answers=events | problem_answers(),
        by_topic=True,
        handler=streams.events,
    )
    post = replace(
        get,
        method="POST",
        summary="Subscribe with the WebSocket's subscribe message as the body",
        params=both,
        bodies={
            JSON_TYPE: {
                "type": "object",
                "anyOf": [{"required": ["namespaces"]}, {"required": ["patterns"]}],
            }
        },
        answers=events | problem_answers(415),
    )
    return [_stream(streams), get, post]
