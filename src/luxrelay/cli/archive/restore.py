"""archive restore and serve: from the tables back to relays; they need no Java."""

import argparse
import signal
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

from luxrelay.cli.archive.arguments import add_out, add_rules, rules_of, show
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.process.output import ProgressDisplay, printable
from luxrelay.errors import ArchiveError, UsageError

if TYPE_CHECKING:
    from luxrelay.archive.query.serving import ArchiveStore
    from luxrelay.node.api.grpc.server import RelaySyncServer

_DAYS: Final = 30
_MS_PER_DAY: Final = 86_400_000


def register_restore(actions: SubParsers) -> None:
    """Add both subcommands."""
    restore = add_command(
        actions,
        "restore",
        "copy the archive into an empty relay store; exit 1 if the Merkle roots differ",
        "luxrelay archive restore --out archive --store relay-data/store --days 30",
        _restore,
    )
    add_out(restore)
    restore.add_argument(
        "--store",
        type=local_path,
        required=True,
        metavar="FOLDER",
        help="the store's folder; created if absent",
    )
    restore.add_argument(
        "--namespace", metavar="HEX", action="append", help="only this namespace; repeatable"
    )
    restore.add_argument(
        "--days",
        type=whole_number(1, 36_500),
        metavar="N",
        help=(
            f"skip messages older than this (default: {_DAYS}, or as long as their relay kept "
            "them if that is longer)"
        ),
    )
    add_rules(restore)
    restore.add_argument("--json", action="store_true", help="print JSON")
    _register_serve(actions)


def _register_serve(actions: SubParsers) -> None:
    serve = add_command(
        actions,
        "serve",
        "serve the archive on a sync port, like a relay with full history",
        "luxrelay archive serve --out archive --port 9651",
        _serve,
    )
    add_out(serve)
    serve.add_argument(
        "--port",
        type=whole_number(0, 65_535),
        default=9_651,
        metavar="N",
        help="TCP port; 0 picks a free one (default %(default)s)",
    )
    serve.add_argument(
        "--query-port",
        type=whole_number(0, 65_535),
        metavar="N",
        help="also serve queries over HTTP on this loopback port",
    )
    serve.add_argument(
        "--host",
        default="127.0.0.1",
        metavar="ADDRESS",
        help="listen address (default %(default)s)",
    )
    for name, text in (
        ("certificate", "certificate chain; without it the port is unencrypted"),
        ("key", "its private key, without a passphrase"),
        ("client-ca", "accept only clients with a certificate from these CAs"),
    ):
        serve.add_argument(
            f"--tls-{name}", type=local_path, metavar="FILE", help=f"PEM file: {text}"
        )
    serve.add_argument(
        "--refresh",
        type=whole_number(1, 86_400),
        default=60,
        metavar="SECONDS",
        help="interval between checks for new messages (default %(default)s)",
    )


def _restore(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.reader import ArchiveReader  # noqa: PLC0415  with the extra only
    from luxrelay.archive.rows.schema import TOPICS  # noqa: PLC0415  as above
    from luxrelay.archive.upkeep.recovery import restore  # noqa: PLC0415  as above
    from luxrelay.node.changes.deleting import count_deleted  # noqa: PLC0415  of the extra node
    from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile  # noqa: PLC0415  of the extra node
    from luxrelay.node.folder import STORE_FOLDER, complete_folder  # noqa: PLC0415  of the extra node
    from luxrelay.node.store import RelayStore  # noqa: PLC0415  of the extra node
    from luxrelay.node.store.config import tool_config  # noqa: PLC0415  of the extra node

    names = [hex_bytes(text, 20, "--namespace") for text in arguments.namespace or ()]
    reader, now_ms = ArchiveReader(arguments.out), time.time_ns() // 1_000_000
    span = (arguments.days or _DAYS) * _MS_PER_DAY
    config = replace(tool_config(), cold_store_ttl_ms=span)
    orders, progress = OrderFile(arguments.store.parent / ORDERS_FILE).orders(), ProgressDisplay()
    with RelayStore.open(arguments.store, config, now_ms=now_ms) as store:
        if store.stats().messages:
            raise UsageError(
                "the store is not empty", where=str(arguments.store), hint="name a new folder"
            )
        store.eraser.enforce(orders)
        store.topic_rows.restore(reader.names(TOPICS).values())
        done = restore(
            reader,
            store,
            now_ms=now_ms,
            namespaces=names or None,
            rules=rules_of(arguments),
            progress=lambda read: progress.update(f"{read:,} messages read"),
            stay_ms=0 if arguments.days else span,
        )
        deleted = count_deleted(store, arguments.store.parent, now_ms)
    progress.close()
    if deleted:
        print(f"{deleted:,} messages stay deleted, by the cluster's changes", file=sys.stderr)
    if done.expired:
        hint = "to restore them, name a new folder and raise --days"
        print(f"{done.expired:,} messages were too old and left out; {hint}", file=sys.stderr)
    if arguments.store.name == STORE_FOLDER:
        print(complete_folder(arguments.store.parent), file=sys.stderr)
    show(
        arguments,
        {
            "read": done.read,
            "stored": done.stored - deleted,
            "surplusOfContestedSlots": done.surplus,
            "refused": done.refused,
            "expired": done.expired,
            "full": done.full,
            "root": "0x" + done.root.hex(),
            "whole": done.whole,
        },
    )
    return 0 if done.whole else 1


def _serve(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.serving import ArchiveStore  # noqa: PLC0415  with the extra only
    from luxrelay.archive.query.store_query import (  # noqa: PLC0415  as above
        StoreQueryServer,
        StoreQueryService,
    )

    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    store = ArchiveStore(arguments.out)
    server = server_of(arguments, store)
    place = f"{arguments.host}:{server.start()}"
    print(f"serving {arguments.out} at {place}", file=sys.stderr, flush=True)
    try:
        with ExitStack() as stack:
            seen: list[Refreshed] = [store]
            if arguments.query_port is not None:
                service = StoreQueryService(arguments.out)
                asked = stack.enter_context(StoreQueryServer(service, arguments.query_port))
                where = f"http://127.0.0.1:{asked.port}/v1/messages"
                print(f"serving store queries at {where}", file=sys.stderr, flush=True)
                seen.append(service)
            keep_fresh(seen, stop, arguments.refresh)
    finally:
        server.stop(5)
    return 0


def server_of(arguments: argparse.Namespace, store: ArchiveStore) -> RelaySyncServer:
    """Return the server that the options describe; it is not started yet.

    Raises:
        UsageError: a certificate without its key, or clients' authorities without either.
        SyncArgumentError: a file cannot be read or is not what it should be.

    """
    from luxrelay.node.api.grpc.search_service import SearchRpcServer  # noqa: PLC0415  gRPC
    from luxrelay.sync.rpc.config import SyncServerConfig  # noqa: PLC0415  gRPC
    from luxrelay.sync.rpc.tls import ServerTls  # noqa: PLC0415  gRPC

    certificate, key = arguments.tls_certificate, arguments.tls_key
    if (certificate is None) != (key is None):
        raise UsageError("a certificate and its key must be given together", where="--tls-key")
    if arguments.tls_client_ca is not None and certificate is None:
        raise UsageError(
            "client certificates require TLS on the port",
            where="--tls-client-ca",
            hint="give --tls-certificate and --tls-key as well",
        )
    tls = None
    if certificate is not None:
        tls = ServerTls.from_files(certificate, key, arguments.tls_client_ca)
    return SearchRpcServer(
        store,
        SyncServerConfig(host=arguments.host, port=arguments.port),
        clock_ms=lambda: time.time_ns() // 1_000_000,
        tls=tls,
    )


class Refreshed(Protocol):
    """A reader of the tables that is refreshed periodically."""

    def refresh(self) -> None:
        """Load the current version of the tables."""


def keep_fresh(seen: Sequence[Refreshed], stop: threading.Event, every_s: float) -> None:
    """Refresh the readers until ``stop``; a failure is printed, and retried next time."""
    while not stop.wait(every_s):
        for each in seen:
            try:
                each.refresh()
            except ArchiveError as error:
                print(f"luxrelay: {printable(str(error))}", file=sys.stderr, flush=True)
