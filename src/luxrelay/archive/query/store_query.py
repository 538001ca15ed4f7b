"""`StoreQueryService`: LP-6440's queries of an archive, over HTTP and with proofs; no JVM.

Theory of operation
-------------------
*Decides* which query the parameters describe, and how its result is encoded.
*Does not know* tables; `query` reads them.
A query names a namespace, a sender, a blob or a span of time, and returns a page of messages with a
cursor. Each message is returned as its signed bytes, so that the client can verify it, and on
request with a proof of inclusion in the root of its namespace and day. A record of a pack has that
pack's header and no blob; its proof is the pack's, with an excerpt that discloses no other record.
*Bounds*: ``LIMIT_MAX`` messages and ``PAGE_BYTES_MAX`` payload bytes a page; ``CALLS_MAX``
queries at once, answered one after the other; an idle client is disconnected.

Source: LP-6440 (queries by namespace, time, sender and blob, proofs of inclusion); decisions P20,
P21, S16.
"""

import json
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from luxrelay.archive.loopback import LoopbackServer
from luxrelay.archive.query.answers import PLACE_BYTES, ArchivedMessage, ArchivePage
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.root import Root
from luxrelay.base.http.pages import Page
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.errors import ArchiveArgumentError, LuxRelayError, SyncArgumentError
from luxrelay.spark.rows.schema import MAX_I64, MAX_TIMESTAMP_MS
from luxrelay.sync.cursors import CursorSeal

PAGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Payload bytes of one answer, unless one message alone has more."""
CALLS_MAX: Final = 16
"""Most concurrent queries; further ones are refused, and may retry."""
QUERY_CHARS_MAX: Final = 2_048
"""Characters of the parameters of one question."""
TIMEOUT_S: Final = 10
"""Longest that a client may say nothing, seconds."""
_PATH: Final = "/v1/messages"
_IDS: Final = {"namespace": 20, "sender": 20, "blob": 32}
_NUMBERS: Final = {"fromSeq": 1, "toSeq": MAX_I64, "fromMs": 0, "toMs": MAX_TIMESTAMP_MS}
_KNOWN: Final = (*_IDS, *_NUMBERS, "limit", "cursor", "proof", "descending")
_CURSOR_KEY: Final = b"luxrelay archive"
"""This key is no secret: a cursor is valid in every copy of an archive, and grants no access."""


class StoreQueryService:
    """Answers questions to the archive at ``path``; any thread may ask.

    Raises:
        ArchiveError: ``archive.foreign`` or ``archive.setup``.

    """

    def __init__(self, path: Root) -> None:
        self._lock = threading.Lock()
        self._reader = ArchiveReader(path, page_bytes_max=PAGE_BYTES_MAX)

    def refresh(self) -> None:
        """Load the current version of the tables.

        Raises:
            ArchiveError: they cannot be read now; what was seen before stays.

        """
        with self._lock:
            self._reader.refresh()

    def answer(self, question: Mapping[str, str]) -> dict[str, Any]:
        """Return a page as a value of JSON: messages, and the cursor of the next page or "".

        Args:
            question: ``namespace`` (with ``fromSeq`` and ``toSeq``, both included), ``sender``,
                ``blob``, or ``fromMs`` and ``toMs``, which also narrow a namespace or a sender;
                ``limit``, ``cursor``, ``proof`` = ``true``, and for a namespace or times
                ``descending`` = ``true``.

        Raises:
            ArchiveArgumentError: it is none, or a value is out of range.
            ArchiveError: a table cannot be read.

        """
        unknown = sorted(set(question) - set(_KNOWN))
        if unknown:
            raise _wrong(unknown[0], f"give {', '.join(_KNOWN)}")
        for flag in ("proof", "descending"):
            if question.get(flag, "false") not in {"true", "false"}:
                raise _wrong(flag, "give true or false")
        with self._lock:
            asked = [question.get(name) for name in (*_IDS, *_NUMBERS, "descending")]
            cursor = _bytes(question, "cursor", None) or b""
            page = sealed_page(asked, cursor, partial(self._page, question))
            proof = question.get("proof") == "true"
            messages = messages_json(self._reader, page.messages, proof=proof)
        return {"messages": messages, "nextCursor": page.next_cursor.hex()}

    def _page(self, question: Mapping[str, str], cursor: bytes) -> ArchivePage:
        limit = _number(question, "limit", 100)
        descending = question.get("descending") == "true"
        ids = {name: _bytes(question, name, size) for name, size in _IDS.items()}
        named = {name: value for name, value in ids.items() if value is not None}
        numbers = {name: _number(question, name, most) for name, most in _NUMBERS.items()}
        timed = bool({"fromMs", "toMs"} & set(question))
        sequenced = bool({"fromSeq", "toSeq"} & set(question))
        times, reader = (numbers["fromMs"], numbers["toMs"]), self._reader
        if descending and set(named) - {"namespace"}:
            raise _wrong("descending", "it needs a namespace or a time range")
        if set(named) == {"namespace"} and not timed:
            return reader.by_namespace(
                named["namespace"],
                from_seq=numbers["fromSeq"],
                to_seq=numbers["toSeq"],
                limit=limit,
                cursor=cursor,
                descending=descending,
            )
        if not sequenced and set(named) == {"sender"}:
            from_ms, to_ms = times
            return reader.by_sender(
                named["sender"], from_ms=from_ms, to_ms=to_ms, limit=limit, cursor=cursor
            )
        if not sequenced and set(named) == {"blob"} and not timed:
            return reader.by_blob(named["blob"], limit=limit, cursor=cursor)
        if not sequenced and timed and not set(named) - {"namespace"}:
            return reader.by_time(
                *times,
                namespace_id=named.get("namespace"),
                limit=limit,
                cursor=cursor,
                descending=descending,
            )
        raise ArchiveArgumentError(
            "these parameters cannot be combined",
            where="question",
            hint="give namespace with sequences or times, sender, blob, or times alone",
        )


def sealed_page(
    question: Sequence[object], cursor: bytes, read: Callable[[bytes], ArchivePage]
) -> ArchivePage:
    """Return the page at a cursor that holds for one question alone.

    Args:
        question: Its ids, bounds and order, as values of JSON.
        cursor: ``next_cursor`` of the page before; empty for the first.
        read: Returns the page behind a position.

    Raises:
        ArchiveArgumentError: no page of this question gave the cursor.
    """
    seal = CursorSeal(_CURSOR_KEY, json.dumps(question).encode(), b"")
    try:
        # A saved cursor may be a bare position, which is shorter than any sealed one.
        position = cursor if len(cursor) == PLACE_BYTES else seal.open(cursor)
    except SyncArgumentError:
        raise ArchiveArgumentError(
            "bad cursor: it does not belong to this query",
            where="cursor",
            hint="repeat the query that returned it, or omit it",
        ) from None
    page = read(position)
    return replace(page, next_cursor=seal.seal(page.next_cursor))


def messages_json(
    reader: ArchiveReader, messages: Sequence[ArchivedMessage], *, proof: bool
) -> list[dict[str, Any]]:
    """Return messages as values of JSON, on request with their proofs; null without a root yet."""
    values = list(map(_message_json, messages))
    for value, found in zip(values, reader.prove_all(messages), strict=True) if proof else ():
        value["proof"] = found and {
            "day": found[0].day,
            "count": found[0].count,
            "index": found[0].index,
            "path": ["0x" + node.hex() for node in found[0].path],
            "root": "0x" + found[1].hex(),
        }
    excerpts = lru_cache(1)(_excerpt_of)  # a pack's records follow each other
    for value, each in zip(values, messages, strict=True) if proof else ():
        if each.is_packed:
            whole = excerpts(each.header, each.blob, each.excerpt)
            value["excerpt"] = whole and "0x" + whole.only([each.index]).encode().hex()
    return values


def _excerpt_of(data: bytes, blob: bytes | None, excerpt: bytes | None) -> Excerpt | None:
    header = MsgHeader.decode(data)
    return Excerpt.decode(header, excerpt) if excerpt else Excerpt.of_pack(header, blob or b"")


def _message_json(message: ArchivedMessage) -> dict[str, Any]:
    blob, payload = None if message.is_packed else message.blob, message.body
    value: dict[str, Any] = {
        "namespaceId": "0x" + message.place.namespace_id.hex(),
        "seq": message.place.seq,
        "timestamp": message.place.timestamp,
        "contentId": "0x" + message.place.content_id.hex(),
        "header": "0x" + message.header.hex(),
        "headerHash": "0x" + MsgHeader.decode(message.header).header_hash.hex(),
        "blob": None if blob is None else "0x" + blob.hex(),
        "payload": None if payload is None else "0x" + payload.hex(),
        "receivedAt": message.received_at,
        "expiresAt": message.expires_at,
        "finality": message.finality,
        "copies": message.copies,
    }
    if message.is_packed:
        value |= {"packId": "0x" + message.pack_id.hex(), "index": message.index}
        value["attributes"] = dict(message.attributes)
        named = {"id": message.id, "key": message.key, "deleted": message.deleted}
        value |= {name: each for name, each in named.items() if each}
    if message.sidecar is not None:
        value["sidecar"] = "0x" + message.sidecar.hex()
    return value


class StoreQueryServer(LoopbackServer):
    """Serves ``GET /v1/messages?…``; a context manager.

    Args:
        service: Who answers.
        port: TCP port on the loopback; 0 lets the system choose.

    Raises:
        ArchiveError: ``archive.argument``: the port cannot be had.

    """

    def __init__(self, service: StoreQueryService, port: int) -> None:
        def answer(target: str) -> Page:
            return _json(*_answered(service, target))

        busy = _json(503, {"detail": "too many concurrent queries; try again"})
        super().__init__(answer, port, busy=busy, calls_max=CALLS_MAX, timeout_s=TIMEOUT_S)


def _json(status: int, value: dict[str, Any]) -> Page:
    return status, "application/json", json.dumps(value).encode() + b"\n"


def _answered(service: StoreQueryService, target: str) -> tuple[int, dict[str, Any]]:
    """Return the status and the body of one request; never raises for what a client sent."""
    try:
        path, query = urlsplit(target)[2:4]
        if path != _PATH:
            return 404, {"detail": f"see {_PATH}"}
        if len(query) > QUERY_CHARS_MAX:
            return 414, {"detail": f"more than {QUERY_CHARS_MAX} characters of parameters"}
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query))
        if len({name for name, _ in pairs}) != len(pairs):
            return 400, {"detail": "a parameter is given twice"}
        return 200, service.answer(dict(pairs))
    except ArchiveArgumentError as error:
        return 400, _problem(error)
    except LuxRelayError as error:
        return 500, _problem(error)
    except ValueError:
        return 400, {"detail": "the parameters cannot be read"}


def _problem(error: LuxRelayError) -> dict[str, Any]:
    return {"detail": error.what, "where": error.where, "hint": error.hint, "code": error.code}


def _bytes(question: Mapping[str, str], name: str, size: int | None) -> bytes | None:
    text = question.get(name)
    if text is None:
        return None
    try:
        return from_hex(text, size)
    except ValueError as error:
        raise _wrong(name, str(error)) from None


def _number(question: Mapping[str, str], name: str, default: int) -> int:
    text = question.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and len(text) <= 19 and int(text) <= MAX_I64):
        raise _wrong(name, "give a number from 0 to 2^63-1")
    return int(text)


def _wrong(name: str, hint: str) -> ArchiveArgumentError:
    return ArchiveArgumentError(f"{name[:40]!r} cannot be used", where="question", hint=hint)
