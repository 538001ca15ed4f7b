"""query and head: stored messages and heads of a relay."""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from luxrelay.base.times import time_text
from luxrelay.bus import MsgHeader, NamespaceId, check_sidecar
from luxrelay.bus.records.fields import plain_blob
from luxrelay.bus.records.pack import delay_of, record_id
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.bus.seq_ranges import minus
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_context_name,
    add_namespace,
    add_relay,
    chosen_namespace,
    open_relay,
    whole_number,
)
from luxrelay.cli.options.envelope import envelope_json, labelled
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.errors import HeaderError, SyncRemoteError, SyncUnreachableError
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.messages import SyncStatus, WireMessage

_U64 = 2**64 - 1
_GAPS_NAMED = 10
_DISPLACED_PAGES_MAX = 4_096
"""More than a store can fill; it ends a list that a faulty relay never ends."""


class _Listed(NamedTuple):
    """A plain message, or a record with the blob that it would have alone."""

    header: MsgHeader
    message: WireMessage
    place: int | None = None
    """The record's index in its pack."""


def register(commands: SubParsers) -> None:
    """Add both commands."""
    query = add_command(
        commands,
        "query",
        "list the messages of one namespace in sequence order; exit with 1 if some are missing",
        "luxrelay query --namespace 9a37ec99238e5e156f7cdaca9ab0ed137bdc5fae --limit 20",
        _query,
    )
    add_relay(query)
    add_context_name(query, "--relay")
    add_namespace(query)
    _add_bounds(query)
    query.add_argument("--descending", action="store_true", help="newest first in each namespace")
    query.add_argument(
        "--sidecars",
        action="store_true",
        help="fetch the TFHE sidecars that the relay has, verify them, and print them in the JSON",
    )
    query.add_argument("--json", action="store_true", help="print JSON")

    head = add_command(
        commands,
        "head",
        "show a relay's heads for a namespace and its lanes",
        "luxrelay head --topic /chat/1/room",
        _head,
    )
    add_relay(head)
    add_context_name(head, "--relay")
    add_namespace(head)
    head.add_argument("--json", action="store_true", help="print JSON")


def _add_bounds(query: argparse.ArgumentParser) -> None:
    query.add_argument(
        "--lanes", action="store_true", help="the namespace's lanes instead of the namespace itself"
    )
    query.add_argument(
        "--from-seq",
        type=whole_number(0, _U64),
        default=0,
        metavar="N",
        help="start after this sequence number",
    )
    query.add_argument(
        "--to-seq",
        type=whole_number(0, _U64),
        default=0,
        metavar="N",
        help="last sequence number; 0 = latest",
    )
    query.add_argument(
        "--from-ms",
        type=whole_number(0, _U64),
        default=0,
        metavar="MS",
        help="earliest timestamp, Unix milliseconds",
    )
    query.add_argument(
        "--to-ms",
        type=whole_number(0, _U64),
        default=0,
        metavar="MS",
        help="latest timestamp, inclusive; 0 = no limit",
    )
    query.add_argument(
        "--limit",
        type=whole_number(1, 10_000),
        default=100,
        metavar="N",
        help="messages per namespace, and the rest of the last one's pack (default %(default)s)",
    )


def _query(arguments: argparse.Namespace) -> int:
    namespace = chosen_namespace(arguments)
    shown: list[_Listed] = []
    statuses: dict[NamespaceId, SyncStatus] = {}
    with open_relay(arguments) as relay:
        heads = list(relay.list_heads(namespace)) if arguments.lanes else []
        chosen = [h.namespace_id for h in heads if h.latest_seq] if arguments.lanes else [namespace]
        for each in chosen:
            page = relay.sync_page(
                each,
                arguments.from_seq,
                arguments.to_seq,
                arguments.limit,
                from_time=arguments.from_ms,
                to_time=arguments.to_ms,
                descending=arguments.descending,
            )
            listed, is_cut = _limited(page.messages, arguments.limit, relay.address)
            statuses[each] = replace(page.status, has_more=True) if is_cut else page.status
            shown += listed
        lacks_some = any(_lacks_some(relay, *each) for each in statuses.items())
        slots = {(x.header.namespace_id, x.header.seq) for x in shown}
        rivals = [x for each in _displaced(relay, namespace, slots) for x in _listed(*each)]
        if arguments.sidecars:
            shown = [
                _Listed(h, replace(m, sidecar=_sidecar(relay, h, m)), at) for h, m, at in shown
            ]
    more = any(status.has_more for status in statuses.values())
    if arguments.json:
        print_json(
            {
                "messages": [_as_json(*each) for each in shown],
                "displaced": [_as_json(*each) for each in rivals],
                "hasMore": more,
                "complete": bool(statuses) and all(x.complete for x in statuses.values()),
                "gaps": [
                    {"namespaceId": "0x" + name.hex(), "first": gap.first, "last": gap.last}
                    for name, status in statuses.items()
                    for gap in status.gaps
                ],
            }
        )
        return int(lacks_some)
    rows = [
        (
            h.namespace_id.hex()[:12],
            h.seq,
            time_text(h.timestamp, "%F %T.%f"),
            h.blob_len if index is None else len(m.blob),
            _payload(h, m, index),
        )
        for h, m, index in shown + rivals
    ]
    print(table(("namespace", "seq", "timestamp", "bytes", "payload"), rows))
    if rivals:
        words = f"the last {len(rivals):,} of these rows repeat a sequence that was signed twice"
        print(f"luxrelay: {words}", file=sys.stderr)
    if not rows:
        words = (
            "nothing here" if arguments.lanes else "nothing here; --lanes shows what senders wrote"
        )
        print(f"luxrelay: {words}", file=sys.stderr)
    if more:
        bound = "lower --to-seq" if arguments.descending else "--from-seq"
        print(f"more messages follow: raise --limit or {bound}")
    for name, status in statuses.items():
        if words := _missing(status):
            print(f"luxrelay: {name.hex()[:12]} is not complete: {words}", file=sys.stderr)
    return int(lacks_some)


def _lacks_some(relay: RelaySyncClient, namespace: NamespaceId, status: SyncStatus) -> bool:
    """Return whether a page has gaps that no erasure explains."""
    gaps = [(each.first, each.last) for each in status.gaps]
    try:
        return bool(gaps and minus(gaps, relay.get_head(namespace).erased))
    except SyncUnreachableError:  # a relay that has just started serves pages, but no head
        return True


def _limited(
    messages: Sequence[WireMessage], limit: int, address: str
) -> tuple[list[_Listed], bool]:
    """Return whole sequences up to a limit of records, and whether any are left."""
    found: list[_Listed] = []
    for message in messages:
        header = _decode(message, address)
        if len(found) >= limit and header.seq != found[-1].header.seq:
            return found, True
        found += _listed(header, message)
    return found, False


def _listed(header: MsgHeader, message: WireMessage) -> list[_Listed]:
    if not (rows := rows_by_index(header, message.blob, message.excerpt)):
        return [_Listed(header, message)]
    delay_ms = delay_of(message.blob, message.excerpt)
    blobs = {index: plain_blob(row, delay_ms) for index, row in rows.items()}
    return [_Listed(header, replace(message, blob=blob), index) for index, blob in blobs.items()]


def _displaced(
    relay: RelaySyncClient, namespace: NamespaceId, slots: set[tuple[NamespaceId, int]]
) -> list[tuple[MsgHeader, WireMessage]]:
    """Return the messages that have lost some sequences to others."""
    found: dict[bytes, tuple[MsgHeader, WireMessage]] = {}
    cursor = b""
    for _ in range(_DISPLACED_PAGES_MAX if slots else 0):
        try:
            page = relay._list_displaced(namespace, cursor)  # noqa: SLF001
        except SyncRemoteError as error:
            if error.unimplemented:
                break
            raise
        for each in page.messages:
            header = _decode(each.message, relay.address)
            if (header.namespace_id, header.seq) in slots:
                found[header.content_id] = header, each.message
        if not page.has_more:
            break
        cursor = page.next_cursor
    return sorted(found.values(), key=lambda each: (each[0].namespace_id, each[0].seq))


def _missing(status: SyncStatus) -> str:
    """Return what a page lacks; empty when it lacks nothing."""
    if status.gaps:
        named = ", ".join(f"{gap.first} to {gap.last}" for gap in status.gaps[:_GAPS_NAMED])
        rest = " …" if len(status.gaps) > _GAPS_NAMED else ""
        return f"{sum(gap.size for gap in status.gaps):,} missing ({named}{rest})"
    if status.complete or status.has_more:
        return ""
    if status.earliest_seq:
        return f"the relay has it from sequence {status.earliest_seq} on"
    return "its messages have been deleted from the relay"


def _head(arguments: argparse.Namespace) -> int:
    namespace = chosen_namespace(arguments)
    with open_relay(arguments) as relay:
        heads = [head for head in relay.list_heads(namespace) if head.latest_seq]
    if arguments.json:
        print_json([head.to_json() for head in heads])
        return 0
    rows = [
        (
            head.namespace_id.hex(),
            "lane" if head.namespace_id != head.parent_id else "parent",
            head.earliest_seq,
            head.contiguous_seq,
            head.latest_seq,
            head.messages,
            head.size_bytes,
        )
        for head in heads
    ]
    names = ("namespace", "kind", "earliest", "contiguous", "latest", "signed messages", "bytes")
    print(table(names, rows))
    if not rows:
        print(
            "luxrelay: nothing here: the relay has no message of the namespace or its lanes",
            file=sys.stderr,
        )
    return 0


def _decode(message: WireMessage, address: str) -> MsgHeader:
    try:
        return MsgHeader.decode(message.header)
    except HeaderError as error:
        raise SyncRemoteError(
            f"the relay sent a malformed header: {error.what}", where=address
        ) from error


def _sidecar(relay: RelaySyncClient, header: MsgHeader, message: WireMessage) -> bytes:
    """Return the sidecar of a message, checked; empty when the relay has none.

    Raises:
        SyncRemoteError: it is not the one that the header refers to.

    """
    reference = header.tfhe_sidecar
    if reference is None or not message.sidecar_len:
        return b""
    found = relay.get_blob(reference.commitment)
    if found is None:
        return b""
    verdict = check_sidecar(header, found)
    if not verdict.accepted:
        raise SyncRemoteError(f"sequence {header.seq}: {verdict.reason}", where=relay.address)
    return found


def _as_json(header: MsgHeader, message: WireMessage, index: int | None) -> dict[str, Any]:
    held = bool(message.blob) or not header.blob_len or index is not None
    shown = {
        "header": header.to_json(),
        "headerHash": "0x" + header.header_hash.hex(),
        "blob": "0x" + message.blob.hex() if held else None,
        "receivedAt": message.received_at,
        "expiresAt": message.expires_at,
        **envelope_json(message.blob[: header.blob_len]),
    }
    if index is not None:
        shown |= {"contentId": "0x" + record_id(header.content_id, index).hex(), "index": index}
    if header.tfhe_sidecar is not None:
        shown["sidecarHeld"] = message.sidecar_len > 0
        if message.sidecar:
            shown["sidecar"] = "0x" + message.sidecar.hex()
    return shown


def _payload(header: MsgHeader, message: WireMessage, index: int | None) -> str:
    if header.blob_len and not message.blob and index is None:
        return "(the relay has only the header)"
    payload, label = labelled(message.blob[: header.blob_len])
    return _preview(payload) + label


def _preview(blob: bytes) -> str:
    text = blob[:120].decode(errors="replace")
    shown = printable(text)
    return shown[:60] + ("…" if len(shown) > 60 or len(blob) > 120 else "")
