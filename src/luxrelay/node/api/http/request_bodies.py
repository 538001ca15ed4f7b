"""The JSON bodies of HTTP requests; a subscription is in `subscribe_request.py`.

A member is `unchecked` where the relay checks it, so that gRPC returns the same error.
"""

import re
from collections.abc import Sequence
from typing import Any, Final, Self

from luxrelay.base.parsing.text import clean, is_text
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.changes.change import LINE_BYTES_MAX, REQUEST_CHANGES_MAX
from luxrelay.bus.constants import HASH_BYTES, MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.erasure.orders import LISTING_LINE_BYTES_MAX, OrderScope
from luxrelay.bus.model.blocks import STATES
from luxrelay.bus.model.groups import GROUP_NAME, REPORTED_MAX
from luxrelay.bus.records.dead_letter import RETRIES_ASKED_MAX
from luxrelay.bus.records.envelope import KEY_BYTES_MAX
from luxrelay.errors import GatewayError, HeaderError
from luxrelay.node.api.http.exchange import parsed_json
from luxrelay.node.api.http.json_objects import JsonObject, json_field
from luxrelay.node.api.http.json_types import (
    BASE64,
    BOOLEAN,
    GROUP_START,
    HEX,
    NAMESPACE_ID,
    TOPIC,
    JsonType,
    array,
    checked,
    enum,
    hex_string,
    matching,
    string,
    unchecked,
)
from luxrelay.node.api.http.messages import too_many_items
from luxrelay.node.api.http.schemas import bytes_in_hex, ref
from luxrelay.node.cluster.erasure.book import PART_LINES_MAX
from luxrelay.node.core import admin
from luxrelay.node.core.access.topic_limit import TOPICS_MAX
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.topics.hosted import DOCUMENTS_MAX
from luxrelay.node.erasure.findings import EraseRequest

_ABSENT: Final = object()
_TARGETS_MAX: Final = 4096
_TRUSTED_MAX: Final = 256
_PEER_ID_CHARS_MAX: Final = 128


class RequestBody(JsonObject):
    """The whole body of a request."""

    @classmethod
    def parse(cls, body: bytes) -> Self:
        """Return the object in a body; raises `GatewayError`."""
        return cls.decode(parsed_json(body))

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """Tell someone who types the request which members there are."""
        where = where or "body"
        if not isinstance(value, dict):
            needed = [name for name in cls.members if name in cls.required] or cls.members
            raise GatewayError(f"expected an object with {' and '.join(needed)}", where=where)
        for name in value:
            if name not in cls.names:
                hint = f"the members are {', '.join(cls.members)}"
                what = f"there is no member {clean(name, 40)!r}"
                raise GatewayError(what, where=where, hint=hint)
        if missing := cls.missing(value):
            raise GatewayError(f"the member {missing!r} is missing", where=where)


def _header(value: Any, where: str) -> Any:
    """Return the bytes of LP-6411's JSON object, or of hex digits."""
    if isinstance(value, str):
        return HEX.decode(value, where)
    try:
        return MsgHeader.from_json(value).encode()
    except HeaderError as error:
        raise GatewayError(error.what, where=f"{where} {error.where}".strip()) from error


class PublishEntry(JsonObject):
    """One of the ``messages`` of a publish, also on a WebSocket."""

    header: bytes = json_field(JsonType(_header, {"anyOf": [ref("HeaderIn"), HEX.schema]}))
    blob: bytes = json_field(BASE64, b"")
    parent_id: bytes = json_field(NAMESPACE_ID.or_null(b""), b"")
    sidecar: bytes = json_field(BASE64, b"")

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """List the members."""
        if not cls.has_names(value):
            raise GatewayError(f"expected an object with {', '.join(cls.members)}", where=where)


def batch_of_json(messages: object, items_max: int) -> Batch:
    """Return the ``messages`` of a publish.

    Raises:
        GatewayError: they have another form; ``where`` names the message.

    """
    if not isinstance(messages, list) or not messages:
        raise GatewayError("expected a list of one message at least", where="messages")
    if len(messages) > items_max:
        raise too_many_items(items_max)
    batch = Batch()
    for index, each in enumerate(messages):
        entry = PublishEntry.decode(each, f"messages[{index}]")
        batch.add_published(entry.header, entry.blob, entry.parent_id, entry.sidecar)
    return batch


class NewMessages(RequestBody):
    """The body of ``POST /v1/messages``, which publishes messages."""

    messages: object = json_field(unchecked(type="array", items=ref("PublishItem"), minItems=1))
    """The messages stay unchecked here, since `batch_of_json` parses them."""

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """Name the only member."""
        if not cls.has_names(value):
            raise GatewayError('expected an object with "messages"', where=where or "body")


def _hex_text(value: Any, where: str) -> Any:
    if not isinstance(value, str):
        raise GatewayError("expected hex digits", where=where)
    return HEX.decode(value, where)


_HEX_TEXT: Final = JsonType(_hex_text, {"type": "string"})
_DOCUMENTS: Final = array(_HEX_TEXT, DOCUMENTS_MAX, indexed=True)


def _policy_documents(value: Any, where: str) -> Any:
    array(checked(lambda x: isinstance(x, str), "hex digits"), DOCUMENTS_MAX).decode(value, where)
    return _DOCUMENTS.decode(value, where)


class NewPolicy(RequestBody):
    """The body of ``POST /v1/namespaces/{namespace}/policy``, which adds policy versions."""

    documents: Sequence[bytes] = json_field(
        JsonType(_policy_documents, {**_DOCUMENTS.schema, "minItems": 1})
    )
    backdate: bool = json_field(BOOLEAN, False)


class NewFollowed(RequestBody):
    """The body of ``POST /admin/v1/namespaces``, which makes the relay follow a namespace."""

    namespace_id: bytes | None = json_field(
        JsonType(_HEX_TEXT.or_null().decode, bytes_in_hex(NAMESPACE_BYTES)), None
    )
    content_topic: object = json_field(
        unchecked(type="string", minLength=1, maxLength=admin.TOPIC_CHARS_MAX), ""
    )
    documents: Sequence[bytes] = json_field(_DOCUMENTS, ())


def _up_to(most: int, least: int = 0) -> JsonType:
    return unchecked(type="integer", minimum=least, maximum=most)


_TOPICS: Final = unchecked(**array(TOPIC, TOPICS_MAX).schema)


class NewToken(RequestBody):
    """The body of ``POST /admin/v1/tokens``, which creates a token."""

    name: object = json_field(unchecked(type="string", pattern="^[A-Za-z0-9._@ -]{1,64}$"))
    scopes: object = json_field(
        unchecked(type="array", items={"enum": ["read", "publish", "admin"]}, minItems=1)
    )
    days: object = json_field(_up_to(admin.DAYS_MAX), 0)
    requests_per_s: object = json_field(_up_to(admin.REQUESTS_PER_S_MAX), 0)
    publish_bytes_per_s: object = json_field(_up_to(admin.BYTES_PER_S_MAX), 0)
    topics: object = json_field(_TOPICS, _ABSENT)
    topic_prefixes: object = json_field(_TOPICS, _ABSENT)
    read_topics: object = json_field(_TOPICS, _ABSENT)
    read_topic_prefixes: object = json_field(_TOPICS, _ABSENT)

    @property
    def limit(self) -> dict[str, object]:
        """The limit of the lists that are given; null must not pass for "every topic"."""
        lists = self.topics, self.topic_prefixes, self.read_topics, self.read_topic_prefixes
        return {k: v for k, v in zip(admin.TOPIC_LISTS, lists, strict=True) if v is not _ABSENT}


class NewBan(RequestBody):
    """The body of ``POST /admin/v1/bans``, which bans a peer."""

    peer_id: object = json_field(unchecked(type="string", minLength=1))
    seconds: object = json_field(_up_to(admin.BAN_S_MAX, least=1))
    reason: object = json_field(
        unchecked(type="string", minLength=1, maxLength=admin.REASON_CHARS_MAX)
    )


class NewBlock(RequestBody):
    """The body of ``POST /admin/v1/blocks``, which reports the state of a block."""

    state: object = json_field(unchecked(enum=list(STATES)))
    height: object = json_field(_up_to(MAX_U64))
    hash: bytes = json_field(
        matching(re.compile("(0x)?[0-9a-fA-F]{64}"), "64 hex digits").then(from_hex)
    )


class GroupName(RequestBody):
    """The body of ``POST /admin/v1/groups/delete``, which deletes a group."""

    topic: object = json_field(unchecked(type="string"))
    group: object = json_field(unchecked(type="string"))


class GroupReset(GroupName):
    """The body of ``POST /admin/v1/groups/reset``, which moves a group's position."""

    to: object = json_field(unchecked(**GROUP_START.schema))


class GroupRetry(RequestBody):
    """The body of ``POST /v1/groups/retry``, which has a group run dead letters again."""

    topic: str = json_field(TOPIC)
    group: str = json_field(matching(GROUP_NAME, "the name of a group"))
    dead_letters: str = json_field(TOPIC)
    letter_ids: Sequence[ContentId] = json_field(array(hex_string(HASH_BYTES), RETRIES_ASKED_MAX))
    again: bool = json_field(BOOLEAN, False)
    trust: Sequence[str] = json_field(array(string(_PEER_ID_CHARS_MAX), _TRUSTED_MAX), ())


class NewRetries(RequestBody):
    """The body of ``POST /v1/retries``, which marks dead letters as retried or skipped."""

    topic: str = json_field(TOPIC)
    content_ids: Sequence[ContentId] = json_field(array(hex_string(HASH_BYTES), REPORTED_MAX))
    skipped: bool = json_field(BOOLEAN, False)


class NewChanges(RequestBody):
    """The body of ``POST /v1/cluster/changes``, which submits or previews signed changes."""

    changes: Sequence[str] = json_field(array(string(LINE_BYTES_MAX), REQUEST_CHANGES_MAX))
    preview: bool = json_field(BOOLEAN, False)
    ids: Sequence[bytes] = json_field(array(hex_string(HASH_BYTES), REQUEST_CHANGES_MAX), ())


class TokenRequest(RequestBody):
    """The body of ``POST /v1/cluster/tokens``, which carries a request for a token."""

    request: str = json_field(string(LINE_BYTES_MAX))


class ErasureSearch(RequestBody):
    """The body of ``POST /v1/cluster/erasures/preview``, which asks what would be erased."""

    scope: str = json_field(enum("message", "sender", "topic", "key"))
    targets: Sequence[bytes] = json_field(array(HEX, _TARGETS_MAX))
    record_keys: Sequence[str] = json_field(array(string(KEY_BYTES_MAX), _TARGETS_MAX), ())
    whole_pack: bool = json_field(BOOLEAN, False)

    def request(self) -> EraseRequest:
        """Return the relay's request; raises `GatewayError` if the members do not fit the scope."""
        scope = OrderScope(self.scope)
        size = HASH_BYTES if scope is OrderScope.MESSAGE else NAMESPACE_BYTES
        if {len(each) for each in self.targets} != {size}:
            raise GatewayError(f"expected ids of {size} bytes", where="targets")
        are_texts = all(each and is_text(each) for each in self.record_keys)
        is_keyed = bool(self.record_keys) and are_texts and len(self.targets) == 1
        if not is_keyed if scope is OrderScope.KEY else self.record_keys:
            what = "record keys need the scope key, and that needs them and one topic"
            raise GatewayError(what, where="recordKeys")
        return EraseRequest(scope, self.targets, list(self.record_keys), self.whole_pack)


class NewOrders(RequestBody):
    """The body of ``POST /v1/cluster/erasures``, which submits signed erasure orders."""

    orders: Sequence[str] = json_field(array(string(LISTING_LINE_BYTES_MAX), PART_LINES_MAX))


BODY_SCHEMAS: Final = {
    "ErasureSearch": ErasureSearch.schema(),
    "TokenRequest": TokenRequest.schema(),
    "NewOrders": NewOrders.schema(),
    "NewChanges": NewChanges.schema(),
    "Publish": NewMessages.schema(),
    "GroupRetry": GroupRetry.schema(),
    "NewRetries": NewRetries.schema(),
    "PublishItem": PublishEntry.schema(),
    **{
        each.__name__: each.schema()
        for each in (NewPolicy, NewFollowed, NewToken, NewBan, NewBlock, GroupName, GroupReset)
    },
}
"""Maps the names that routes refer to, to their schemas."""
