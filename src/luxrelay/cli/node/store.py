"""store: inspect, verify, clean, export and repair a relay's store."""

import argparse
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.bus import NamespaceId
from luxrelay.cli.node.store_import import export_line, register_import, state_lines
from luxrelay.cli.node.store_tables import table_lines
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.process.output import ProgressDisplay, print_json, printable, table
from luxrelay.errors import InputError, UsageError
from luxrelay.node.folder import STORE_FOLDER, complete_folder, topic_names
from luxrelay.node.store import (
    NamespaceHead,
    NamespaceQuery,
    RelayStore,
    RelayStoreConfig,
    StoredMessage,
    StoreStats,
)
from luxrelay.node.store.config import tool_config
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.node.store.maintenance.repair import salvage

if TYPE_CHECKING:
    import pyarrow as pa


def register(commands: SubParsers) -> None:
    """Add the command."""
    store = commands.add_parser(
        "store", help="inspect, verify, clean, export and repair a relay's store"
    )
    actions = store.add_subparsers(dest="action", metavar="ACTION", required=True)
    stats = add_command(
        actions,
        "stats",
        "show a store's statistics; the relay may be running",
        "luxrelay store stats relay-data --largest 10",
        _stats,
    )
    _add_folder(stats)
    stats.add_argument(
        "--largest",
        type=whole_number(0, 100_000),
        default=10,
        metavar="N",
        help="namespaces listed, largest first (default %(default)s)",
    )
    stats.add_argument("--json", action="store_true", help="print JSON")
    verify = add_command(
        actions,
        "verify",
        "check every row, checksum and the Merkle tree; exit 1 on any finding",
        "luxrelay store verify relay-data",
        _verify,
    )
    _add_folder(verify)
    verify.add_argument("--json", action="store_true", help="print JSON")
    gc = add_command(
        actions,
        "gc",
        "delete expired messages now; the relay must be stopped",
        "luxrelay store gc relay-data",
        _gc,
    )
    _add_folder(gc)
    gc.add_argument("--json", action="store_true", help="print JSON")
    _register_export(actions)
    register_import(actions)


def _register_export(actions: SubParsers) -> None:
    export = add_command(
        actions,
        "export",
        "write messages as JSON lines or segment files; the relay may be running",
        "luxrelay store export relay-data --out messages.jsonl",
        _export,
    )
    _add_folder(export)
    export.add_argument(
        "--namespace", metavar="HEX", help="only this namespace, 40 hex digits (default all)"
    )
    export.add_argument(
        "--out",
        type=local_path,
        metavar="PATH",
        help="file to write (default standard output); for segments a folder",
    )
    export.add_argument(
        "--format",
        choices=("json", "arrow", "parquet"),
        default="json",
        help="JSON lines, or segment files in one of two formats (default %(default)s)",
    )
    export.add_argument(
        "--relay",
        default="export:0",
        metavar="NAME",
        help="the relay's name in segment files, as the archive will show it (default %(default)s)",
    )
    export.add_argument(
        "--with-state",
        action="store_true",
        help=(
            "for a backup as JSON lines: include heads, watermarks and the usage of prepaid quotas"
        ),
    )

    repair = add_command(
        actions,
        "repair",
        "copy all readable messages that verify into a new folder; the relay must be stopped",
        "luxrelay store repair relay-data --out repaired",
        _repair,
    )
    _add_folder(repair)
    repair.add_argument(
        "--out", type=local_path, metavar="NEW", required=True, help="the new data folder"
    )
    repair.add_argument("--json", action="store_true", help="print JSON")


def _add_folder(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "folder",
        type=local_path,
        metavar="FOLDER",
        help="a relay's data folder, or the store in it",
    )


def _store_folder(given: Path) -> Path:
    inner = given / STORE_FOLDER
    return inner if fs.exists(inner / MARKER) else given


def _claimed_folder(given: Path) -> Path:
    """Return the folder of a store that is there: opening one to write would make it.

    Raises:
        InputError: there is none.

    """
    folder = _store_folder(given)
    if not fs.exists(folder / MARKER):
        raise InputError(
            "there is no store here",
            where=str(given),
            hint="give a relay's data folder, or the store in it",
        )
    return folder


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def open_read_only(arguments: argparse.Namespace) -> RelayStore:
    """Open the store that the arguments name, to read only."""
    return RelayStore.open_read_only(_store_folder(arguments.folder), now_ms=_now_ms())


def _stats(arguments: argparse.Namespace) -> int:
    with open_read_only(arguments) as store:
        stats, root, now_ms = store.stats(), store.tree_root(), _now_ms()
        heads = sorted(heads_of(store), key=lambda head: (-head.size_bytes, head.namespace_id))
        watermarks = {head.namespace_id: store.watermark(head.namespace_id) for head in heads}
        names_by_id, holds = store.topic_rows.read(), store.holds()
    shown = heads[: arguments.largest]
    summary = _summary(stats, root, now_ms)
    if arguments.json:
        rows = [head.answer(watermarks[head.namespace_id]).to_json() for head in shown]
        print_json({**summary, "holds": holds, "largest": rows})
        return 0
    print(table(("what", "value"), [*summary.items(), *(("hold", printable(x)) for x in holds)]))
    if shown:
        print()
        names = ("namespace", "messages", "bytes", "earliest", "contiguous", "latest", "archived")
        topics = topic_names(_store_folder(arguments.folder).resolve().parent)
        lines = [
            (
                *_head_row(head, watermarks[head.namespace_id]),
                printable(names_by_id.get(head.parent) or topics.of(head.parent)),
            )
            for head in shown
        ]
        print(table((*names, "topic"), lines))
    return 0


def _summary(stats: StoreStats, root: bytes, now_ms: int) -> dict[str, Any]:
    oldest = stats.oldest_timestamp
    return {
        "messages": stats.messages,
        "namespaces": stats.namespaces,
        "sizeBytes": stats.size_bytes,
        "windowSeconds": max(0, now_ms - oldest) // 1000 if oldest else 0,
        "heldForArchive": stats.held,
        "namespacesArchived": stats.handoffs,
        "merkleRoot": "0x" + root.hex(),
    }


def _head_row(head: NamespaceHead, watermark: int | None) -> tuple[object, ...]:
    return (
        head.namespace_id.hex(),
        head.messages,
        head.size_bytes,
        head.earliest_seq,
        head.contiguous_seq,
        head.latest_seq,
        "–" if watermark is None else f"{watermark:,}",
    )


def _verify(arguments: argparse.Namespace) -> int:
    with open_read_only(arguments) as store:
        findings = store.verify()
        checked = store.stats().messages
        lost = [] if store.loss is None else store.loss.lines()
        lost += [f"the relay has met damage: {store.damage}"] if store.damage else []
    findings = [*lost, *findings]
    if arguments.json:
        print_json({"messages": checked, "findings": findings})
        return 1 if findings else 0
    for finding in findings:
        print(finding)
    print(f"{checked:,} messages checked, {len(findings):,} findings", file=sys.stderr)
    return 1 if findings else 0


def _repair(arguments: argparse.Namespace) -> int:
    old, new = _claimed_folder(arguments.folder), arguments.out
    if fs.exists(new) and (not fs.is_dir(new) or any(new.iterdir())):
        raise UsageError("the folder for the repaired store is not empty", where=str(new))
    found = salvage(old, new / STORE_FOLDER, RelayStoreConfig())
    print(complete_folder(new, old.parent if old.name == STORE_FOLDER else None), file=sys.stderr)
    code = 1 if not found.messages and (found.expected or found.damaged or found.refused) else 0
    if arguments.json:
        print_json(
            {
                "messages": found.messages,
                "fewer": max(0, found.expected - found.messages),
                "blobsLost": found.blobs_lost,
                "damaged": found.damaged,
                "refused": found.refused,
                "manifestRebuilt": bool(found.rebuilt),
            }
        )
        return code
    print(
        f"{found.messages:,} messages salvaged, {max(0, found.expected - found.messages):,} fewer "
        f"than were counted, {found.blobs_lost:,} without their blob"
    )
    if found.damaged or found.refused or found.rebuilt:
        print(
            f"damage at {found.damaged:,} places, {found.refused:,} rows refused"
            + (", the manifest was rebuilt" if found.rebuilt else ""),
            file=sys.stderr,
        )
    return code


def _gc(arguments: argparse.Namespace) -> int:
    config = tool_config()
    removed, again = 0, True
    progress = ProgressDisplay()
    with RelayStore.open(_claimed_folder(arguments.folder), config, now_ms=_now_ms()) as store:
        while again:
            cycle = store.expire(_now_ms())
            removed += cycle.removed_count
            again = cycle.hit_limit
            progress.update(f"{removed:,} messages removed")
        left = store.stats().messages
    progress.close()
    if arguments.json:
        print_json({"removed": removed, "left": left})
    else:
        print(f"{removed:,} messages removed, {left:,} left")
    return 0


def _export(arguments: argparse.Namespace) -> int:
    chosen = None
    if arguments.namespace is not None:
        chosen = NamespaceId(hex_bytes(arguments.namespace, 20, "--namespace"))
    if arguments.format != "json":
        return export_segments(arguments, chosen)
    count = 0

    def lines(store: RelayStore) -> Iterator[bytes]:
        nonlocal count
        names = [chosen] if chosen else [head.namespace_id for head in heads_of(store)]
        topics = store.topic_rows.read()
        for name in names:
            for shown in _lane_json(store, name, topics, with_state=arguments.with_state):
                yield export_line(shown)
                count += 1
        yield from map(export_line, table_lines(store, chosen, with_state=arguments.with_state))
        for entry in state_lines(store, chosen, topics) if arguments.with_state else ():
            yield export_line(entry)

    with open_read_only(arguments) as store:
        if arguments.out is None:
            for line in lines(store):
                sys.stdout.write(line.decode())
        else:
            _write_lines(arguments.out, lines(store))
    print(f"{count:,} messages exported", file=sys.stderr)
    return 0


def _lane_json(
    store: RelayStore, lane: NamespaceId, topics: Mapping[NamespaceId, str], *, with_state: bool
) -> Iterator[dict[str, Any]]:
    parent = store.head(lane).parent
    named = {"topic": topics[parent]} if parent in topics else {}
    archived = store.watermark(lane) if with_state else None
    for message in messages_of(store, lane):
        shown = _message_json(message, parent)
        if sidecar := _sidecar_of(store, message):
            shown["sidecar"] = "0x" + sidecar.hex()
        if archived is not None and message.seq > archived:
            shown["awaitsArchive"] = True
        yield shown | named


def _write_lines(path: Path, lines: Iterable[bytes]) -> None:
    """Write a file that is there whole or not at all; into a pipe or a device, as they come.

    Raises:
        InputError: it cannot be written.

    """
    try:
        target = path.resolve()  # behind a link, which stays
        if fs.exists(target) and not fs.is_file(target):
            with target.open("wb") as stream:
                stream.writelines(lines)
        else:
            write_whole(target, lines)
    except OSError as error:
        raise InputError(f"cannot write it: {error.strerror}", where=str(path)) from error


def heads_of(store: RelayStore) -> Iterator[NamespaceHead]:
    """Yield every head of a store."""
    cursor = b""
    while True:
        heads, cursor = store.heads(None, cursor, 0)
        yield from heads
        if not cursor:
            return


def messages_of(store: RelayStore, namespace: NamespaceId) -> Iterator[StoredMessage]:
    """Yield everything a namespace holds, also expired and displaced: a copy omits nothing."""
    cursor = b""
    while True:
        query = NamespaceQuery(namespace_id=namespace, cursor=cursor, held=True)
        page = store.query(query, _now_ms())
        yield from page.messages
        if not page.has_more:
            break
        cursor = page.next_cursor
    displaced = (x for x in store.losers.entries(0, namespace) if x.namespace_id == namespace)
    yield from (row.message for row in map(store.losers.read, displaced) if row)


def _message_json(message: StoredMessage, parent: NamespaceId) -> dict[str, Any]:
    return {
        "namespaceId": "0x" + message.namespace_id.hex(),
        "parentId": "0x" + parent.hex() if any(parent) else None,
        "seq": message.seq,
        "timestamp": message.timestamp,
        "receivedAt": message.received_at,
        "expiresAt": message.expires_at,
        "header": "0x" + message.header_bytes.hex(),
        "blob": None if message.blob is None else "0x" + message.blob.hex(),
        **({"excerpt": "0x" + message.excerpt.hex()} if message.excerpt else {}),
    }


def _sidecar_of(store: RelayStore, message: StoredMessage) -> bytes | None:
    """Return the TFHE sidecar of a message; None when it is not here."""
    reference = message.header.tfhe_sidecar if message.sidecar_len else None
    return None if reference is None else store.get_blob(reference.commitment)


def export_segments(arguments: argparse.Namespace, chosen: NamespaceId | None) -> int:
    """Write segments below ``--out`` and return the exit code."""
    from luxrelay.spark.source.segment_files import write_segments  # noqa: PLC0415  with the extra only

    if arguments.out is None:
        raise UsageError("segments need a folder", where="--out")
    if arguments.with_state:
        raise UsageError("segments can contain only messages", where="--with-state")
    with open_read_only(arguments) as store:
        heads = [head for head in heads_of(store) if chosen in {None, head.namespace_id}]
        paths = write_segments(
            arguments.out,
            _batches(store, heads, arguments.relay),
            prefix=f"{time.time_ns() // 1_000_000:014}",  # above the names of exports before
            kind=arguments.format,
        )
    print(f"{len(paths):,} segments in {arguments.out}", file=sys.stderr)
    return 0


def _batches(store: RelayStore, heads: list[NamespaceHead], relay: str) -> Iterator[pa.RecordBatch]:
    import pyarrow as pa  # noqa: PLC0415  with the extra only

    from luxrelay.spark.rows.schema import EXCERPT, RAW  # noqa: PLC0415  as above
    from luxrelay.spark.source.segment_files import SEGMENT_BYTES, SEGMENT_ROWS  # noqa: PLC0415

    schema = RAW.arrow().append(pa.field(EXCERPT, pa.binary()))
    rows: list[dict[str, object]] = []
    size = 0
    for head in heads:
        for message in messages_of(store, head.namespace_id):
            sidecar = _sidecar_of(store, message)
            rows.append(
                {
                    "relay": relay,
                    "namespace": message.namespace_id,
                    "seq": message.seq,
                    "header": message.header_bytes,
                    "blob": message.blob or None,
                    "received_at": message.received_at,
                    "expires_at": message.expires_at,
                    "finality": message.finality,
                    "parent": head.parent,
                    "sidecar": sidecar,
                    EXCERPT: message.excerpt or None,
                }
            )
            size += len(message.excerpt)
            size += len(message.header_bytes) + len(message.blob or b"") + len(sidecar or b"")
            if len(rows) >= SEGMENT_ROWS or size >= SEGMENT_BYTES:
                yield pa.RecordBatch.from_pylist(rows, schema=schema)
                rows, size = [], 0
    if rows:
        yield pa.RecordBatch.from_pylist(rows, schema=schema)
