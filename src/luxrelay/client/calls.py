"""Calls of a gateway as values: the request, and the reading of its answer.

Both clients, the blocking one and the asynchronous one, run the same calls.

Source: docs/reference/http.md; P18, P22, P23.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import urlencode

from luxrelay.bus import MessageId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import Gap, Head, SeqRange
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.verdict import Receipt
from luxrelay.client.values import (
    Checks,
    CountedQuota,
    FollowedNamespace,
    Outgoing,
    Page,
    decode_records,
)
from luxrelay.client.wire.fitness import impairments_of
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    LuxRelayError,
)

JSON_TYPE: Final = "application/json"
MESSAGES_TYPE: Final = "application/vnd.luxrelay.messages"
RESUMES_MAX: Final = 8
"""Times that one reading of a blob is gone on with."""


@dataclass(frozen=True, slots=True)
class GatewayResponse:
    """The status, headers and body of a gateway's HTTP response."""

    status: int
    headers: Mapping[str, str]
    """Lower-case names."""
    body: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Call[Result]:
    """An HTTP request to a gateway, with the function that decodes its response."""

    method: str = "GET"
    target: str
    read: Callable[[GatewayResponse], Result]
    """Makes the result; any wrong form raises and becomes `ClientRemoteError`."""
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    taken: frozenset[int] = frozenset({200})
    """Statuses that `read` takes; others raise `ClientRefusedError`."""

    def result(self, answer: GatewayResponse) -> Result:
        """Return the result of an answer.

        Raises:
            ClientRefusedError: the relay refused.
            ClientRemoteError: the answer cannot be used.
        """
        if answer.status not in self.taken or _is_error_page(answer):
            raise refused(answer)
        try:
            return self.read(answer)
        except LuxRelayError:
            raise
        except (
            ValueError,
            KeyError,
            TypeError,
            AttributeError,
            ArithmeticError,
            RecursionError,
        ) as error:
            raise ClientRemoteError(
                f"unexpected response format: {error!r}"[:200], where=self.target[:100]
            ) from error


def _json_object(answer: GatewayResponse) -> dict[str, Any]:
    try:
        parsed = json.loads(answer.body)
    except ValueError, RecursionError:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def _is_error_page(answer: GatewayResponse) -> bool:
    """Return whether a proxy has answered in the gateway's place, with whatever status."""
    if answer.status < 300:
        return answer.headers.get("content-type", "").startswith("text/html")
    parsed = _json_object(answer)
    return "receipts" not in parsed and not isinstance(parsed.get("code"), str)


def refused(answer: GatewayResponse) -> ClientRefusedError:
    """Return the error that an answer stands for."""
    problem = _json_object(answer)
    if isinstance(problem.get("code"), str):
        code = problem["code"]
        error = ClientRefusedError(
            f"{code}: {problem.get('detail', 'no reason given')}"[:300],
            where=str(problem.get("where", ""))[:200],
            hint=str(problem["hint"])[:300] if problem.get("hint") else None,
        )
    elif 300 <= answer.status < 400 and (location := answer.headers.get("location")):
        error = ClientRefusedError(
            f"status {answer.status} redirects to {location[:200]!r}",
            hint=(
                "redirects are not followed, so that the token is not sent elsewhere: if the "
                "relay has moved, use its new address"
            ),
        )
    elif answer.status == 413:
        error = ClientRefusedError(
            "status 413: the request is too large for a proxy in front of the relay",
            hint="raise the proxy's limit to gateway.body_bytes_max (nginx: client_max_body_size)",
        )
    elif answer.status in {502, 503, 504}:
        error = ClientRefusedError(
            f"status {answer.status}: a proxy in front cannot reach the relay",
            hint="is the relay running?",
        )
    else:
        error = ClientRefusedError(
            f"status {answer.status} without the error details that a gateway sends",
            hint="Check the address and the port: this is another service, or a proxy in front; "
            "a relay's gateway is on gateway.listen",
        )
    error.status, error.problem = answer.status, problem
    error.retry_after = _retry_after_s(answer, problem)
    return error


def _retry_after_s(answer: GatewayResponse, problem: Mapping[str, object]) -> float | None:
    """Return when to try again, seconds: what the problem says in milliseconds, or the header."""
    after_ms = problem.get("retryAfterMs")
    if isinstance(after_ms, int) and not isinstance(after_ms, bool) and after_ms >= 0:
        return after_ms / 1000
    header = next((v for n, v in answer.headers.items() if n.lower() == "retry-after"), "")
    digits = header.strip()
    return float(digits) if re.fullmatch(r"[0-9]{1,9}", digits, re.ASCII) else None


def publish(messages: Sequence[Outgoing]) -> Call[list[Receipt]]:
    """Return the call that publishes messages; a refused one is in its receipt, not an error."""
    if not messages:
        raise ClientArgumentError("nothing to publish", where="publish")

    def read(answer: GatewayResponse) -> list[Receipt]:
        parsed = json.loads(answer.body)
        if "receipts" not in parsed:
            raise refused(answer)
        return _receipts(parsed, len(messages))

    return Call(
        method="POST",
        target="/v1/messages",
        read=read,
        headers={"Content-Type": MESSAGES_TYPE},
        body=b"".join([part for each in messages for part in each._parts()]),  # noqa: SLF001
        taken=frozenset({200, 409, 422, 429, 503, 507}),
    )


def _receipts(members: Mapping[str, Any], count: int) -> list[Receipt]:
    if len(receipts := list(map(Receipt.of, members["receipts"]))) != count:
        raise ClientRemoteError("receipts that do not match the messages", where="publish")
    return receipts


def receipt(digest: bytes) -> Call[Receipt]:
    """Return the call for what has become of a message published there."""
    return Call(
        target=f"/v1/receipts/{_hex(digest, c.HASH_BYTES)}",
        read=lambda answer: Receipt.of(json.loads(answer.body)),
    )


def quota(account: bytes) -> Call[CountedQuota]:
    """Return the call for what a relay has counted of a prepaid quota."""
    return Call(
        target=f"/v1/quotas/{_hex(account, c.HASH_BYTES)}",
        read=lambda answer: CountedQuota.of(json.loads(answer.body)),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """A query for the messages of one namespace; all conditions must match."""

    namespace_id: NamespaceId
    """The namespace or lane, 20 bytes."""
    after_seq: int = 0
    """Selects only the sequences above this one."""
    to_seq: int = 0
    """Last sequence, inclusive; 0 for the latest."""
    from_ms: int = 0
    """Earliest timestamp, Unix milliseconds."""
    to_ms: int = 0
    """Latest timestamp, inclusive; 0 for no limit."""
    limit: int = 1000
    """Page size; the relay may return fewer messages."""
    offset: int = 0
    """Matches to skip before the first page, 10,000 at most. Prefer cursors, which are stable."""
    cursor: str = ""
    """``next_cursor`` of the previous page."""
    descending: bool = False
    """Highest sequence first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """A query across all namespaces, in timestamp order."""

    from_ms: int = 0
    """Earliest timestamp, Unix milliseconds."""
    to_ms: int = 0
    """Latest timestamp, inclusive; 0 for no limit."""
    limit: int = 1000
    """Page size; the relay may return fewer messages."""
    cursor: str = ""
    """``next_cursor`` of the previous page."""
    descending: bool = False
    """Newest first."""


def query(wanted: Query | Search, checks: Checks) -> Call[Page]:
    """Return the call for one page of a namespace, or of all by time."""
    path = "/v1/messages"
    fields: dict[str, int | str] = {}
    if isinstance(wanted, Query):
        path = f"/v1/namespaces/{_hex(wanted.namespace_id, c.NAMESPACE_BYTES)}/messages"
        fields = {"after_seq": wanted.after_seq, "to_seq": wanted.to_seq}
        if wanted.offset:
            fields["offset"] = wanted.offset
    fields |= {"from_ms": wanted.from_ms, "to_ms": wanted.to_ms}
    fields |= {"limit": wanted.limit, "cursor": wanted.cursor}
    if wanted.descending:
        fields["descending"] = "true"
    return _page(f"{path}?{urlencode(fields)}", checks, of_lane=isinstance(wanted, Query))


def history(
    topic: NamespaceId, limit: int, before: str, checks: Checks, *, displaced: bool = False
) -> Call[Page]:
    """Return the call for the newest messages of a topic, or those before a cursor."""
    fields = {"namespace": _hex(topic, c.NAMESPACE_BYTES), "limit": limit, "before": before}
    fields["displaced"] = "true" if displaced else ""
    return _page(f"/v1/history?{urlencode({k: v for k, v in fields.items() if v})}", checks)


def _page(target: str, checks: Checks, *, of_lane: bool = False) -> Call[Page]:
    def read(answer: GatewayResponse) -> Page:
        about = json.loads(answer.headers["luxrelay-page"])
        if not of_lane:
            about |= {"earliestSeq": 0, "gaps": []}
        return Page(
            messages=list(decode_records(answer.body, checks)),
            complete=about["complete"] is True,
            has_more=about["hasMore"] is True,
            next_cursor=str(about["nextCursor"]),
            earliest_seq=int(about["earliestSeq"]),
            gaps=[SeqRange(int(gap["first"]), int(gap["last"])) for gap in about["gaps"]],
            unanswered=about.get("unanswered") is True,
            impaired=impairments_of(about).get(Service.HISTORY, ""),
            contested=about.get("contested") is True,
            dropped=[_dropped(each) for each in about.get("dropped", ())],
        )

    return Call(target=target, read=read, headers={"Accept": f"{MESSAGES_TYPE};excerpts=1"})


def _dropped(loss: Mapping[str, Any]) -> Gap:
    lane = NamespaceId(bytes.fromhex(str(loss["namespaceId"]).removeprefix("0x")))
    return Gap(lane, int(loss["first"]), int(loss["last"]), "displaced")


def head(namespace_id: NamespaceId) -> Call[Head]:
    """Return the call for the head of a namespace."""
    return Call(
        target=f"/v1/namespaces/{_hex(namespace_id, c.NAMESPACE_BYTES)}",
        read=lambda answer: Head.of(json.loads(answer.body)),
    )


def heads(
    parent: NamespaceId | None, cursor: str, limit: int = 1000
) -> Call[tuple[list[Head], str]]:
    """Return the call for a page of heads and the next cursor."""
    fields = {"limit": str(limit), "cursor": cursor}
    if parent is not None:
        fields["parent"] = _hex(parent, c.NAMESPACE_BYTES)

    def read(answer: GatewayResponse) -> tuple[list[Head], str]:
        parsed = json.loads(answer.body)
        return [Head.of(each) for each in parsed["heads"]], str(parsed["nextCursor"])

    return Call(target=f"/v1/namespaces?{urlencode(fields)}", read=read)


def gaps(namespace_id: NamespaceId) -> Call[list[SeqRange]]:
    """Return the call for what is missing below the latest sequence."""

    def read(answer: GatewayResponse) -> list[SeqRange]:
        return [SeqRange(int(g["first"]), int(g["last"])) for g in json.loads(answer.body)["gaps"]]

    return Call(target=f"/v1/namespaces/{_hex(namespace_id, c.NAMESPACE_BYTES)}/gaps", read=read)


def blob(commitment: bytes, first: int, last: int | None) -> Call[bytes]:
    """Return the call for a blob, or for its bytes from ``first`` to ``last`` inclusive."""
    if first < 0 or (last is not None and last < first):
        raise ClientArgumentError(
            "the first byte of a range must not be after the last", where="blob"
        )
    headers = {}
    if first or last is not None:
        headers["Range"] = f"bytes={first}-{'' if last is None else last}"
    return Call(
        target=f"/v1/blobs/{_hex(commitment, c.HASH_BYTES)}",
        read=lambda answer: answer.body,
        headers=headers,
        taken=frozenset({206 if headers else 200}),
    )


class BlobReading:
    """A blob that is read, and gone on with at the byte reached when a connection is lost.

    Args:
        commitment: 32 bytes.
        first: The first byte wanted.
        last: The last one, inclusive; None for the end.

    """

    def __init__(self, commitment: bytes, first: int, last: int | None) -> None:
        self._commitment, self._first, self._last = commitment, first, last
        self._came = bytearray()
        self._left = RESUMES_MAX

    def call(self) -> Call[bytes]:
        """Return the call for what has not come."""
        return blob(self._commitment, self._first + len(self._came), self._last)

    def whole(self, rest: bytes) -> bytes:
        """Return all that was asked for, with what the last call brought."""
        return bytes(self._came) + rest

    def broke(self, error: ClientUnreachableError) -> None:
        """Keep what came; return when it is worth another call.

        Raises:
            ClientUnreachableError: the error; nothing came, or there were too many.

        """
        self._came += error.came
        self._left -= 1
        if not error.came or not self._left:
            raise error


def described(path: str) -> Call[dict[str, Any]]:
    """Return the call for a JSON object that is shown as it is: status, limits, peers."""

    def read(answer: GatewayResponse) -> dict[str, Any]:
        parsed = json.loads(answer.body)
        if not isinstance(parsed, dict):
            raise TypeError(parsed)
        return parsed

    return Call(target=path, read=read)


_FOLLOWED: Final = "/admin/v1/namespaces"


def followed() -> Call[list[FollowedNamespace]]:
    """Return the call that lists what a relay follows; it needs the admin listener."""
    return Call(
        target=_FOLLOWED,
        read=lambda answer: [
            FollowedNamespace.of(each) for each in json.loads(answer.body)["namespaces"]
        ],
    )


def follow(
    namespace_id: NamespaceId | None, content_topic: str, documents: Sequence[bytes]
) -> Call[FollowedNamespace]:
    """Return the call that has a relay follow a namespace."""
    if (namespace_id is None) == (not content_topic):
        raise ClientArgumentError("give either namespace_id or content_topic", where="follow")
    body: dict[str, object] = {"documents": [each.hex() for each in documents]}
    if namespace_id is None:
        body["contentTopic"] = content_topic
    else:
        body["namespaceId"] = _hex(namespace_id, c.NAMESPACE_BYTES)
    return Call(
        method="POST",
        target=_FOLLOWED,
        read=lambda answer: FollowedNamespace.of(json.loads(answer.body)),
        headers={"Content-Type": JSON_TYPE},
        body=json.dumps(body).encode(),
        taken=frozenset({200, 201}),
    )


def _policy(namespace_id: NamespaceId) -> Call[dict[str, Any]]:
    return described(f"/v1/namespaces/{_hex(namespace_id, c.NAMESPACE_BYTES)}/policy")


def _publish_policy(
    namespace_id: NamespaceId, documents: Sequence[bytes], *, backdate: bool
) -> Call[dict[str, Any]]:
    body = {"documents": [each.hex() for each in documents], "backdate": backdate}
    return replace(
        _policy(namespace_id),
        method="POST",
        headers={"Content-Type": JSON_TYPE},
        body=json.dumps(body).encode(),
    )


def unfollow(namespace_id: NamespaceId) -> Call[None]:
    """Return the call that ends the following of a namespace."""
    return Call(
        method="DELETE",
        target=f"{_FOLLOWED}/{_hex(namespace_id, c.NAMESPACE_BYTES)}",
        read=lambda answer: None,  # noqa: ARG005  the status says it
        taken=frozenset({204}),
    )


def announce_block(state: str, height: int, block_hash: bytes) -> Call[int]:
    """Return the call that has a validator announce a block."""
    body = {"state": state, "height": height, "hash": _hex(block_hash, c.HASH_BYTES)}
    return Call(
        method="POST",
        target="/admin/v1/blocks",
        read=lambda answer: int(json.loads(answer.body)["peersSent"]),
        headers={"Content-Type": JSON_TYPE},
        body=json.dumps(body).encode(),
    )


def slot(message_id: MessageId) -> str:
    """Return the path of a slot."""
    return f"/v1/messages/{_hex(message_id, c.HASH_BYTES)}"


def _hex(value: bytes, length: int) -> str:
    if len(value) != length:
        raise ClientArgumentError(f"an id of {len(value)} bytes", where=f"expected {length}")
    return value.hex()
