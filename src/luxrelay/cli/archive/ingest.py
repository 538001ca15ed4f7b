"""archive ingest: from relays or segment files into the tables, once or for ever."""

# PySpark inspects or pickles functions here, whose annotations name types that are not imported.
from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from luxrelay.cli.archive.arguments import (
    _add_retention,
    _retention_of,
    add_action,
    add_finality,
    add_relays,
    add_rules,
    add_tls,
    open_session,
    rules_of,
    show,
    statements_of,
    tls_of,
)
from luxrelay.cli.options.arguments import SubParsers, local_path, sync_addresses, whole_number
from luxrelay.cli.process.output import ProgressDisplay, printable
from luxrelay.errors import LuxRelayError, UsageError

if TYPE_CHECKING:
    from luxrelay.archive.inputs import Input
    from luxrelay.archive.pipeline import IngestReport
    from luxrelay.archive.progress import ArchiveProgress
    from luxrelay.archive.tables.batches import BatchReport


def register_ingest(actions: SubParsers) -> None:
    """Add the subcommand."""
    ingest = add_action(
        actions,
        "ingest",
        "read all messages that the relays have and the archive has not read yet",
        " --relay 127.0.0.1:9641 --relay 127.0.0.1:9661",
        _ingest,
    )
    add_relays(ingest, required=True)
    chosen = ingest.add_mutually_exclusive_group()
    chosen.add_argument(
        "--pattern",
        action="append",
        default=[],
        help="archive the topics whose names match, such as '/fleet/**'; repeatable",
    )
    chosen.add_argument(
        "--namespaces",
        default="all",
        metavar="TEXT",
        help="what to archive: all, or a comma-separated list of hex ids or of parent:HEX and "
        "topic:NAME (default "
        "%(default)s)",
    )
    ingest.add_argument(
        "--member",
        action="append",
        metavar="NAME",
        help="close a day once this member and the relays' own cluster have reported; repeatable "
        "(default: all members)",
    )
    ingest.add_argument(
        "--read-mode",
        choices=("all", "any"),
        default="all",
        help=(
            "read every relay and count copies, or read each range from one relay (default "
            "%(default)s)"
        ),
    )
    ingest.add_argument(
        "--compare-payloads",
        action="store_true",
        help="fetch payloads above 4 KiB from every relay too, to find all bad copies; slower",
    )
    ingest.add_argument(
        "--heads",
        choices=("contiguous", "latest"),
        default="contiguous",
        help="whether to wait for late messages before passing a gap (default %(default)s)",
    )
    ingest.add_argument(
        "--hole-patience-ms",
        type=whole_number(1, 86_400_000),
        default=60_000,
        metavar="MS",
        help=(
            "with contiguous heads, how long a lane waits for a missing message or payload before "
            "it goes on and leaves a gap (default %(default)s)"
        ),
    )
    ingest.add_argument(
        "--starting",
        default="earliest",
        metavar="TEXT",
        help="where the first run begins: earliest, latest or JSON offsets (default %(default)s)",
    )
    ingest.add_argument(
        "--allow-loss",
        action="store_true",
        help="accept messages that are already deleted, and topics that no readable relay has",
    )
    ingest.add_argument(
        "--rows-per-batch",
        type=whole_number(1, 10_000_000),
        default=200_000,
        metavar="N",
        help="rows per micro-batch (default %(default)s)",
    )
    ingest.add_argument(
        "--bytes-per-batch",
        type=whole_number(1, 1024**4),
        default=1024**3,
        metavar="N",
        help="bytes per micro-batch, with each message counted once (default %(default)s)",
    )
    add_rules(ingest)
    add_finality(ingest)
    add_tls(ingest)
    _add_running(ingest)
    ingest.add_argument("--json", action="store_true", help="print JSON")


def _add_running(ingest: argparse.ArgumentParser) -> None:
    ingest.add_argument(
        "--handoff",
        action="store_true",
        help="report the archive's progress to the relays, so that they keep unread messages",
    )
    ingest.add_argument(
        "--segments", type=local_path, metavar="FOLDER", help="read segment files instead of relays"
    )
    ingest.add_argument(
        "--every",
        type=whole_number(1, 86_400),
        metavar="SECONDS",
        help="keep running until SIGTERM or Ctrl-C, and look for new messages at this interval",
    )
    for name, least, default, text in (
        ("derive", 1, 60, "update the derived tables and runs, apply finality and hand off"),
        ("compact", 0, 600, "merge small files; 0 is never"),
        ("retain", 0, 0, "delete messages past their retention class; 0 is never"),
    ):
        ingest.add_argument(
            f"--{name}-every",
            type=whole_number(least, 604_800),
            default=default,
            metavar="SECONDS",
            help=f"with --every, the interval at which to {text} (default %(default)s)",
        )
    _add_retention(ingest)
    ingest.add_argument(
        "--outage-timeout-ms",
        type=whole_number(0, 604_800_000),
        default=300_000,
        metavar="MS",
        help="how long to wait for relays that stop answering (default %(default)s)",
    )
    ingest.add_argument(
        "--restart-after",
        type=whole_number(1, 1_000_000),
        default=10,
        metavar="RUNS",
        help=(
            "with --every, restart Spark after this many failed queries, because each leaks some "
            "sockets and threads (default %(default)s)"
        ),
    )
    ingest.add_argument(
        "--metrics-port",
        type=whole_number(0, 65_535),
        metavar="N",
        help="serve /metrics for Prometheus",
    )
    ingest.add_argument(
        "--metrics-host",
        default="127.0.0.1",
        metavar="ADDRESS",
        help="listen address of /metrics, which needs no token (default %(default)s)",
    )
    ingest.add_argument(
        "--metrics-name",
        action="append",
        default=[],
        metavar="NAME",
        help="an allowed Host header for /metrics; repeatable",
    )


def _ingest(arguments: argparse.Namespace) -> int:
    if arguments.retain_every and arguments.every is None:
        raise UsageError("it needs --every", where="--retain-every", hint="or run archive retain")
    from luxrelay.archive.progress import (  # noqa: PLC0415  with the extra only
        ArchiveProgress,
        MetricsServer,
    )

    counted = ArchiveProgress()
    with ExitStack() as stack:
        if arguments.metrics_port is not None:
            host = arguments.metrics_host.strip("[]")
            served = stack.enter_context(
                MetricsServer(counted, arguments.metrics_port, host, arguments.metrics_name)
            )
            shown = f"[{host}]" if ":" in host else host
            print(f"http://{shown}:{served.port}/metrics", file=sys.stderr)
        stop = threading.Event()
        if arguments.every is not None:
            # Spark's own threads must not be cut off: stop is obeyed between two batches.
            for number in (signal.SIGTERM, signal.SIGINT):
                before = signal.signal(number, lambda *_: stop.set())
                stack.callback(signal.signal, number, before)
        return _ingest_with(arguments, counted, stop)


def _ingest_with(
    arguments: argparse.Namespace, counted: ArchiveProgress, stop: threading.Event
) -> int:
    from luxrelay.archive.pipeline import _once  # noqa: PLC0415  as above
    from luxrelay.archive.service import IngestService, ServiceConfig  # noqa: PLC0415  with the extra only
    from luxrelay.spark.source.losses import missed_text  # noqa: PLC0415  as above

    progress, rules = ProgressDisplay(), rules_of(arguments)
    source, statements = _input_of(arguments, rules.network), statements_of(arguments)
    progress.step("starting Spark")
    warned: dict[str, str] = {}

    def told(batch: BatchReport) -> None:
        counted.batch(batch, time.time_ns() // 1_000_000)
        progress.update(f"batch {batch.batch}: {batch.rows:,} rows in {batch.seconds:.1f} s")

    def ended(report: IngestReport | LuxRelayError) -> None:
        if isinstance(report, LuxRelayError):
            counted.failed()
            print(f"luxrelay: {printable(str(report))}", file=sys.stderr)
            return
        counted.run(report)
        for relay, why in report.handoff.refused.items() if report.handoff else ():
            print(f"luxrelay: {relay} refused the watermark: {printable(why)}", file=sys.stderr)
        if report.unserved:
            print(
                f"luxrelay: {len(report.unserved):,} namespace(s), such as"
                f" {report.unserved[0].hex()}, are not being archived: their relays are away, or"
                " the token no longer allows them. Start those relays or renew the token; to stop"
                " archiving these topics, leave them out of --pattern or --namespaces",
                file=sys.stderr,
            )
        if report.missed:
            print(f"luxrelay: {missed_text(report.missed)}", file=sys.stderr)
        for relay, stands in report.standings.items():
            warning = stands.warning(relay)
            if warning and warning != warned.get(relay):
                print(f"luxrelay: {warning}", file=sys.stderr)
            warned[relay] = warning
        progress.update(f"run ended: {report.records:,} records, {report.rejected:,} rejected")

    with open_session(arguments) as session:
        if arguments.every is not None:
            config = ServiceConfig(
                every_s=arguments.every,
                derive_s=arguments.derive_every,
                compact_s=arguments.compact_every,
                retain_s=arguments.retain_every,
                retention=_retention_of(arguments),
                rules=rules,
                statements=statements,
                outage_s=arguments.outage_timeout_ms / 1000,
                restart_after=arguments.restart_after,
            )
            IngestService(
                session, source, arguments.out, config, stop=stop, progress=told, told=ended
            ).run()
            progress.close()
            return 0
        done = _once(session, source, arguments.out, told, rules, statements=statements)
    ended(done)
    progress.close()
    show(arguments, _ingest_json(done))
    return 1 if done.unserved and not arguments.allow_loss else 0


def _input_of(arguments: argparse.Namespace, network: str | None = None) -> Input:
    from luxrelay.archive.inputs import RelayInput, SegmentInput  # noqa: PLC0415  with the extra only

    if arguments.segments is not None:
        return SegmentInput(arguments.segments, fail_on_data_loss=not arguments.allow_loss)
    return RelayInput(
        relays=arguments.relay or sync_addresses(None),
        namespaces=arguments.namespaces,
        read_mode=arguments.read_mode,
        heads=arguments.heads,
        starting=arguments.starting,
        fail_on_data_loss=not arguments.allow_loss,
        rows_per_batch=arguments.rows_per_batch,
        bytes_per_batch=arguments.bytes_per_batch,
        compare_payloads=arguments.compare_payloads,
        tasks=arguments.tasks,
        hole_patience_ms=arguments.hole_patience_ms,
        outage_timeout_ms=arguments.outage_timeout_ms,
        tls=tls_of(arguments),
        handoff=arguments.handoff,
        patterns=arguments.pattern,
        network=network,
        members=arguments.member,
    )


def _ingest_json(done: IngestReport) -> dict[str, Any]:
    gaps = done.derived
    behind = [relay for relay, stands in done.standings.items() if stands.warning(relay)]
    return {
        "batches": len(done.batches),
        "rows": done.rows,
        "messages": done.messages,
        "records": done.records,
        "rejected": done.rejected,
        "ephemeral": done.ephemeral,
        "erased": done.erased,
        "refetched": done.refetched,
        "lost": done.lost,
        "openGaps": gaps.open_gaps if gaps else None,
        "missing": gaps.missing if gaps else None,
        "unreadRelays": ", ".join(done.unread) if done.unread else "none",
        "unservedNamespaces": len(done.unserved),
        "relaysBehind": ", ".join(behind) or "none",
        "handedOff": sum(done.handoff.told.values()) if done.handoff else None,
        "seconds": round(done.seconds, 1),
    }
