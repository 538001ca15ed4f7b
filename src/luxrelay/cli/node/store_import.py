"""store import: files of `store export` into a relay's store.

Nothing in the file is believed: each line proves itself by its header's signature, its blob by the
commitment, a lane by its derivation, its writer by the signed policies that the folder has. A line
that does not is named and left out; the others are stored. Heads and accounts of quotas have no
signature, so they count with ``--with-state`` only, and never lower what the store has. With a
lower head senders would sign a sequence twice; with a lower account a spent quota would pay again.

Source: LP-6411 §4; decisions J6, J11.
"""

import argparse
import json
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.textfile import chunks_of, read_lines
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import (
    MsgHeader,
    NamespaceId,
    VerdictKind,
    check_sidecar,
    lane,
    verify_header,
)
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.bound import verify_header_bound
from luxrelay.bus.erasure.orders import omitted_by
from luxrelay.bus.files.statements import NUMBER_PREFIX
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.rules.validity import UNKNOWN_POLICY, PolicyHistory, judge, judge_fee
from luxrelay.cli.node.store_tables import TABLE_LINES, ImportedTables
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.input import stdin_chunks
from luxrelay.cli.process.output import ProgressDisplay, print_json, printable
from luxrelay.errors import InputError, LuxRelayError
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile
from luxrelay.node.folder import STORE_FOLDER, complete_folder
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore
from luxrelay.node.store.config import tool_config
from luxrelay.node.store.namespaces import NamespaceState, check_names

_EXPORT_VERSION: Final = 1
LINE_BYTES_MAX: Final = 2 * (2 * c.MAX_BLOB_BYTES + 64 * 1024)
"""Longest line that is read; the largest message in hex, and room for its other fields."""
BATCH: Final = 256
"""Messages stored at a time."""
_NAMED_MAX: Final = 10
"""Lines that are named; all are counted."""
_MS_PER_HOUR: Final = 3_600_000
_HOURS_MAX: Final = 876_000
_LATER_MEMBERS: Final = {
    "floor_ms": "floorTimestamp",
    "evicted": "evictedSeq",
    "newest_ms": "newestTimestamp",
    "arrived_ms": "arrivedAt",
}
"""Fields of a head with their members, which an export may lack."""


def register_import(actions: SubParsers) -> None:
    """Add the subcommand."""
    add = add_command(
        actions,
        "import",
        "import JSON lines written by export; the relay must be stopped",
        "luxrelay store import relay-data messages.jsonl --ttl-hours 24",
        _import,
    )
    add.add_argument(
        "folder", type=local_path, metavar="FOLDER", help="a relay's data folder; created if absent"
    )
    add.add_argument(
        "file",
        type=local_path,
        metavar="FILE",
        help="JSON lines from `store export`; - for standard input",
    )
    add.add_argument(
        "--ttl-hours",
        type=whole_number(1, _HOURS_MAX),
        metavar="N",
        help=(
            "how long messages are kept, from their arrival at the first relay (default: each "
            "as long as it was kept there); older ones are skipped"
        ),
    )
    add.add_argument(
        "--bound",
        metavar="NETWORK",
        default="",
        help="name of the network, if it uses bound signatures",
    )
    add.add_argument(
        "--with-state",
        action="store_true",
        help=(
            "trust the unsigned heads, watermarks and quota accounts from export --with-state; "
            "use only for your own files"
        ),
    )
    add.add_argument("--json", action="store_true", help="print JSON")


def _put(
    store: RelayStore, state: ImportedState, batch: list[IncomingMessage], now_ms: int
) -> list[PutOutcome]:
    """Store messages, and record those that stay out."""
    results, by_outcome = store.put_many(batch, now_ms), defaultdict(list)
    for message, outcome in zip(batch, results, strict=True):
        by_outcome[outcome].append(message)
    state.keep_heads(by_outcome[PutOutcome.EXPIRED])
    if lost := by_outcome[PutOutcome.LOST_SLOT]:
        store.keep_losers(lost, now_ms)
    # As a peer's copy, an erased message leaves a record instead of a hole.
    if gone := [replace(each, replicated=True) for each in by_outcome[PutOutcome.ERASED]]:
        store.put_many(gone, now_ms)
    return results


def _import(arguments: argparse.Namespace) -> int:
    from luxrelay.node.changes.deleting import count_deleted  # noqa: PLC0415  it loads gRPC
    from luxrelay.node.core.topics.policy_store import read_histories  # noqa: PLC0415  as above

    folder, now_ms = arguments.folder / STORE_FOLDER, time.time_ns() // 1_000_000
    source, refused = str(arguments.file), Refusals()
    outcomes: Counter[PutOutcome] = Counter()
    why = ""
    progress = ProgressDisplay()
    orders = OrderFile(arguments.folder / ORDERS_FILE).orders()
    with ExitStack() as stack:
        lines = _lines_of(arguments.file)
        first = next(lines, b"")
        with suppress(ValueError):  # a damaged line is reported with the others
            _check_version(parse_json(first), source)
        store = stack.enter_context(RelayStore.open(folder, tool_config(), now_ms=now_ms))
        store.eraser.enforce(orders)
        deleted_before = count_deleted(store, arguments.folder, now_ms)
        state = ImportedState(store, believed=arguments.with_state)
        tables = ImportedTables(store, arguments.bound, now_ms, believed=arguments.with_state)
        names: list[object] = []
        found = proven(
            chain([first], lines),
            source,
            refused,
            now_ms,
            arguments.bound,
            state=lambda line: (tables if line["state"] in TABLE_LINES else state).take(line),
            named=names.append,
            histories=read_histories(arguments.folder, now_ms),
            expiry=partial(_expiry, arguments, now_ms),
        )
        for batch in _batches(found):
            store.topic_rows.restore(names)
            names.clear()
            results = _put(store, state, batch, now_ms)
            outcomes.update(results)
            if not why and PutOutcome.FULL in results:
                why = store.why_full(batch[results.index(PutOutcome.FULL)])
            progress.update(f"{outcomes.total():,} messages read")
        tables.write()
        state.write()
        deleted = max(0, count_deleted(store, arguments.folder, now_ms) - deleted_before)
    outcomes[PutOutcome.STORED] -= deleted
    progress.close()
    print(complete_folder(arguments.folder), state.summary(), sep="\n", file=sys.stderr)
    for line in refused.named:
        print(printable(line), file=sys.stderr)
    if refused.count > len(refused.named):
        print(f"and {refused.count - len(refused.named):,} more lines", file=sys.stderr)
    full = outcomes[PutOutcome.FULL]
    if arguments.json:
        print_json(
            {
                "stored": outcomes[PutOutcome.STORED],
                "held": outcomes[PutOutcome.DUPLICATE],
                "tooOld": outcomes[PutOutcome.EXPIRED],
                "fullSlots": outcomes[PutOutcome.LOST_SLOT],
                "refused": refused.count,
                "noRoom": full,
            }
        )
    else:
        print(
            f"{outcomes[PutOutcome.STORED]:,} messages stored, {outcomes[PutOutcome.DUPLICATE]:,} "
            f"already present, {outcomes[PutOutcome.EXPIRED]:,} too old, "
            f"{outcomes[PutOutcome.LOST_SLOT]:,} from full slots, {refused.count:,} refused"
        )
    if erased := outcomes[PutOutcome.ERASED]:
        print(f"{erased:,} erased messages were left out", file=sys.stderr)
    if deleted:
        print(f"{deleted:,} messages stay deleted, by the cluster's changes", file=sys.stderr)
    if expired := outcomes[PutOutcome.EXPIRED]:
        hint = "to restore them, import into a new folder with a --ttl-hours that covers their age"
        print(f"{expired:,} messages have expired and were left out; {hint}", file=sys.stderr)
    if full:
        print(f"{full:,} did not fit into the store; the first: {why}", file=sys.stderr)
    return 1 if refused.count or full else 0


def _expiry(
    arguments: argparse.Namespace, now_ms: int, line: dict[str, Any], message: IncomingMessage
) -> int:
    """Return when a line's message expires: as in the original store, unless told otherwise."""
    begins_ms = min(message.received_at, message.header.timestamp)
    expires_at = line.get("expiresAt")
    if arguments.ttl_hours or type(expires_at) is not int or expires_at <= begins_ms:
        expires_at = begins_ms + (arguments.ttl_hours or 1) * _MS_PER_HOUR
    if arguments.with_state and line.get("awaitsArchive") is True:
        expires_at = max(expires_at, now_ms + 1)  # the relay then holds it for the archive again
    return min(expires_at, begins_ms + _HOURS_MAX * _MS_PER_HOUR)


def _lines_of(file: Path) -> Iterator[bytes]:
    try:
        with ExitStack() as stack:
            piped = str(file) == "-"
            chunks = stdin_chunks() if piped else chunks_of(stack.enter_context(file.open("rb")))
            yield from read_lines(chunks, LINE_BYTES_MAX, cut_long=True)
    except OSError as error:
        raise InputError(f"cannot read it: {error.strerror}", where=str(file)) from error


@dataclass(slots=True)
class Refusals:
    """Lines that were no messages: how many, and what was wrong with the first of them."""

    count: int = 0
    named: list[str] = field(default_factory=list)

    def add(self, line: str) -> None:
        """Count one refusal."""
        self.count += 1
        if len(self.named) < _NAMED_MAX:
            self.named.append(line)


def export_line(members: dict[str, Any]) -> bytes:
    """Return a line of an export. Each has the version: users split, filter and join such files."""
    return json.dumps({**members, "formatVersion": _EXPORT_VERSION}).encode() + b"\n"


def _check_version(line: Any, where: str = "") -> None:
    if isinstance(line, dict):
        check_version(
            line.get("formatVersion", 1),  # the first exports had no number
            supported=_EXPORT_VERSION,
            name="the export",
            where=where,
            error=InputError,
        )


def state_lines(
    store: RelayStore, chosen: NamespaceId | None, topics: Mapping[NamespaceId, str]
) -> Iterator[dict[str, Any]]:
    """Yield what a store knows beside its messages, as `ImportedState` reads it."""
    for state in store.states():
        if chosen in {None, state.namespace_id}:
            yield {
                "state": "head",
                "namespaceId": "0x" + state.namespace_id.hex(),
                "parentId": "0x" + state.parent.hex(),
                "floorSeq": state.floor,
                "latestSeq": state.latest,
                "finalizedSeq": state.finalized,
                "latestHeaderHash": "0x" + state.latest_hash.hex(),
                "latestTimestamp": state.latest_timestamp,
                "watermark": state.watermark,
                **{member: getattr(state, name) for name, member in _LATER_MEMBERS.items()},
                **({"topic": topics[state.parent]} if state.parent in topics else {}),
            }
    for key, value in store.documents.items():
        if not key.startswith(NUMBER_PREFIX):  # how far this relay has read its finality file
            yield {"state": "document", "key": "0x" + key.hex(), "value": "0x" + value.hex()}


class ImportedState:
    """Heads and documents on their way into a store; none is ever lowered."""

    def __init__(self, store: RelayStore, *, believed: bool) -> None:
        """Write into ``store``; lines that are not ``believed`` are only counted."""
        self._store = store
        self._believed = believed
        self._heads: list[NamespaceState] = []
        self._names: list[object] = []
        self._lines = 0

    def take(self, line: dict[str, Any]) -> None:
        """Take a line of `state_lines`.

        Raises:
            LuxRelayError: it is none, or the store refuses it.

        """
        if line["state"] == "head":
            head = _head(line)
            if self._believed:
                self._names.append(line.get("topic"))
                self._add(head)
        elif line["state"] == "document":
            from luxrelay.node.core.commit.fees import is_fee_document  # noqa: PLC0415  it loads gRPC

            key, value = _bytes(line, "key"), _bytes(line, "value")
            if not is_fee_document(key, value):
                raise InputError("expected the account of a quota", where="key or value")
            # Big-endian counts behind equal limits: the greater bytes have paid more.
            if self._believed and value > self._store.documents.get(key, b""):
                self._store.documents[key] = value
        else:
            raise InputError("expected head or document", where="state")
        self._lines += 1

    def keep_heads(self, expired: Iterable[IncomingMessage]) -> None:
        """A message that is too old to be stored still proves that its sequence was used."""
        for message in expired:
            header = message.header
            self._add(
                NamespaceState(
                    namespace_id=header.namespace_id,
                    parent=message.parent,
                    floor=header.seq,
                    latest=header.seq,
                    latest_hash=header.header_hash,
                    latest_timestamp=header.timestamp,
                )
            )

    def _add(self, head: NamespaceState) -> None:
        self._heads.append(head)
        if len(self._heads) == BATCH:
            self.write()

    def write(self) -> None:
        """Everything taken is durable."""
        heads, self._heads = self._heads, []
        self._store.topic_rows.restore(self._names)
        self._names.clear()
        self._store.resume(heads)

    def summary(self) -> str:
        """Return what was done, and what follows when nothing was."""
        if self._believed and self._lines:
            return f"{self._lines:,} heads and accounts restored"
        why = f"{self._lines:,} skipped" if self._lines else "the file has none"
        return (
            f"no heads or accounts restored ({why}): a lane without messages restarts at 1 and a "
            "spent quota can be spent again, unless export and import both have --with-state"
        )


def _head(line: dict[str, Any]) -> NamespaceState:
    def number(name: str) -> int:
        found = line.get(name)
        if type(found) is not int or not 0 <= found <= c.MAX_U64:
            raise InputError("expected a 64-bit integer", where=name)
        return found

    name, parent, digest = (
        _bytes(line, k) for k in ("namespaceId", "parentId", "latestHeaderHash")
    )
    check_names(name, parent, where="namespaceId or parentId")
    if len(digest) != c.HASH_BYTES:
        raise InputError(f"expected {c.HASH_BYTES} bytes", where="latestHeaderHash")
    later: dict[str, Any] = {x: number(y) for x, y in _LATER_MEMBERS.items() if y in line}
    return NamespaceState(
        namespace_id=NamespaceId(name),
        parent=NamespaceId(parent),
        floor=number("floorSeq"),
        latest=number("latestSeq"),
        finalized=number("finalizedSeq"),
        latest_hash=digest,
        latest_timestamp=number("latestTimestamp"),
        watermark=None if line.get("watermark") is None else number("watermark"),
        **later,
    )


def proven(
    lines: Iterable[bytes],
    source: str,
    refused: Refusals,
    now_ms: int,
    bound: str = "",
    *,
    state: Callable[[dict[str, Any]], None] | None = None,
    named: Callable[[object], None] = lambda _: None,
    histories: Mapping[NamespaceId, PolicyHistory] | None = None,
    expiry: Callable[[dict[str, Any], IncomingMessage], int] = lambda _line, _message: 0,
) -> Iterator[IncomingMessage]:
    """Yield the messages of lines that prove themselves; what is wrong with others is listed.

    Args:
        lines: JSON lines.
        source: What the file is called.
        refused: Takes ``source:line: what is wrong`` for each line that is no message.
        now_ms: Unix milliseconds; nothing comes from beyond it.
        bound: Name of a network with bound signatures; empty for LP-6411's own.
        state: Takes the lines of `state_lines`; without it they are refused.
        named: Takes what each message's line says of its topic.
        histories: The signed policies by which messages must be valid.
        expiry: Returns when a line's message expires; 0 leaves it to the store.
    """
    for number, line in enumerate(lines, 1):
        if len(line) > LINE_BYTES_MAX:
            refused.add(f"{source}:{number}: a line of more than {LINE_BYTES_MAX:,} bytes")
            continue
        if not line.strip():
            continue
        try:
            value = parse_json(line)
            _check_version(value)
            if state is not None and isinstance(value, dict) and "state" in value:
                state(value)
            else:
                message = _message(value, now_ms, bound)
                if histories and message.parent in histories:
                    _require_valid(message.header, histories[message.parent])
                named(value.get("topic"))
                yield replace(message, expires_at=expiry(value, message))
        except (LuxRelayError, ValueError) as error:
            refused.add(f"{source}:{number}: {error}")


def _require_valid(header: MsgHeader, history: PolicyHistory) -> None:
    verdict = judge(header, history).verdict
    if verdict is UNKNOWN_POLICY:
        hint = "let the relay fetch the version from its peers, then import again"
        raise InputError(verdict.reason, hint=hint)
    if not verdict.accepted or not (verdict := judge_fee(header, history)).accepted:
        raise InputError(verdict.reason)


def _message(value: Any, now_ms: int, bound: str) -> IncomingMessage:
    if not isinstance(value, dict):
        raise InputError("expected a JSON object")
    data = _bytes(value, "header")
    header = MsgHeader.decode(data)
    signed = verify_header_bound(header, bound) if bound else verify_header(header)
    if not signed:
        raise InputError("the header's signature is invalid")
    parent = _parent(value, header)
    blob = _bytes(value, "blob") if value.get("blob") is not None else None
    if blob is not None:
        verdict = check_wire_blob(header, blob)
        if verdict.kind is VerdictKind.REJECT:
            raise InputError(
                "the blob does not match the header's commitment", where=verdict.reason
            )
        if not verdict.accepted:
            blob = None  # of a kind that this installation cannot check; the header proves itself
    sidecar = _bytes(value, "sidecar") if value.get("sidecar") is not None else None
    if sidecar is not None:
        verdict = check_sidecar(header, sidecar)
        if not verdict.accepted:
            raise InputError("the sidecar does not match the header", where=verdict.reason)
    received = value.get("receivedAt")
    if not isinstance(received, int) or isinstance(received, bool):
        raise InputError("expected Unix milliseconds", where="receivedAt")
    if max(header.timestamp, received) > now_ms + c.WRONG_CLOCK_MAX_MS:
        raise InputError("it is over a century in the future", where="timestamp or receivedAt")
    # A relay with a wrong clock has acknowledged it; its time to live runs from now.
    received = now_ms if received > now_ms + c.LIVE_TOLERANCE_MS else received
    return IncomingMessage(
        header=header,
        blob=blob,
        parent=parent,
        received_at=received,
        sidecar=sidecar,
        excerpt=b"" if blob else _excerpt(value, header),
    )


def _excerpt(value: dict[str, Any], header: MsgHeader) -> bytes:
    if value.get("excerpt") is None:
        return b""
    if not omitted_by(header, excerpt := _bytes(value, "excerpt")):
        raise InputError("the excerpt does not match the header")
    return excerpt


def _parent(value: dict[str, Any], header: MsgHeader) -> NamespaceId:
    if value.get("parentId") is None:
        return header.namespace_id
    parent = NamespaceId(_bytes(value, "parentId"))
    if len(parent) != c.NAMESPACE_BYTES:
        raise InputError(f"expected {c.NAMESPACE_BYTES} bytes", where="parentId")
    if header.namespace_id not in {parent, lane(parent, header.sender_pub_key)}:
        raise InputError("the namespace is not a lane of its parentId")
    return parent


def _bytes(value: dict[str, Any], name: str) -> bytes:
    text = value.get(name)
    try:
        return from_hex(text if isinstance(text, str) else "?")
    except ValueError as error:
        raise InputError(str(error), where=name) from None


def _batches(messages: Iterable[IncomingMessage]) -> Iterator[list[IncomingMessage]]:
    batch: list[IncomingMessage] = []
    for message in messages:
        batch.append(message)
        if len(batch) == BATCH:
            yield batch
            batch = []
    if batch:
        yield batch
