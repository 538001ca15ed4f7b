"""archive: the subcommands that fill, check, maintain and query an archive."""

import argparse
from pathlib import Path

from luxrelay.cli.archive.arguments import (
    _add_retention,
    _retention_of,
    add_action,
    add_finality,
    add_relays,
    add_tls,
    open_session,
    removed,
    show,
    statements_of,
    tls_of,
)
from luxrelay.cli.archive.audit import register_audit
from luxrelay.cli.archive.ingest import register_ingest
from luxrelay.cli.archive.people import register_people
from luxrelay.cli.archive.query import register_query
from luxrelay.cli.archive.register import register_catalog
from luxrelay.cli.archive.restore import register_restore
from luxrelay.cli.options.arguments import (
    SubParsers,
    local_path,
)
from luxrelay.errors import UsageError


def register(commands: SubParsers) -> None:
    """Add the command."""
    archive = commands.add_parser(
        "archive", help="archive the relays' messages; query and audit the archive"
    )
    actions = archive.add_subparsers(dest="action", metavar="ACTION", required=True)
    register_ingest(actions)
    register_audit(actions)
    report = add_action(
        actions, "report", "write an HTML report on the archive", " --to a.html", _report
    )
    report.add_argument(
        "--to",
        type=local_path,
        default=Path("archive.html"),
        metavar="FILE",
        help="HTML file to write (default %(default)s)",
    )
    add_relays(report, required=False)
    add_tls(report)
    compact = add_action(actions, "compact", "merge small files into larger ones", "", _compact)
    compact.add_argument("--json", action="store_true", help="print JSON")
    retain = add_action(
        actions, "retain", "delete messages that have outlived their retention class", "", _retain
    )
    _add_retention(retain)
    retain.add_argument("--json", action="store_true", help="print JSON")
    register_people(actions)
    finality = add_action(
        actions,
        "finality",
        "apply signed finality statements to archived messages",
        " --finality FILE --finality-signer HEX --network NAME",
        _finality,
    )
    add_finality(finality)
    finality.add_argument("--network", metavar="NAME", help="network of the statements")
    finality.add_argument("--json", action="store_true", help="print JSON")
    register_query(actions)
    register_catalog(actions)
    register_restore(actions)


def _report(arguments: argparse.Namespace) -> int:
    from luxrelay.archive import audit, report  # noqa: PLC0415  with the extra only
    from luxrelay.archive.pipeline import derive  # noqa: PLC0415  as above
    from luxrelay.archive.query.overview import overview  # noqa: PLC0415  as above

    with open_session(arguments) as session:
        derive(session, out=arguments.out)
        found = audit(session, out=arguments.out, relays=arguments.relay, tls=tls_of(arguments))
    print(report(overview(arguments.out, found), out=arguments.to))
    return 0


def _compact(arguments: argparse.Namespace) -> int:
    from luxrelay.archive import compact  # noqa: PLC0415  with the extra only

    with open_session(arguments) as session:
        done = compact(session, out=arguments.out)
    show(
        arguments,
        {
            "filesBefore": done.files_before,
            "filesAfter": done.files_after,
            "rewritten": done.compacted,
            "seconds": round(done.seconds, 1),
        },
    )
    return 0


def _retain(arguments: argparse.Namespace) -> int:
    from luxrelay.archive import retain  # noqa: PLC0415  with the extra only

    config = _retention_of(arguments)
    with open_session(arguments) as session:
        done = retain(session, out=arguments.out, config=config)
    show(arguments, removed(done))
    return 0


def _finality(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.upkeep.statements import apply_finality  # noqa: PLC0415  with the extra only

    statements = statements_of(arguments)
    if statements is None:
        raise UsageError("give a file, its signers and their network", where="--finality")
    with open_session(arguments) as session:
        done = apply_finality(session, out=arguments.out, statements=statements)
    counts = {"statements": done.applied, "refused": done.refused, "messages": done.messages}
    show(arguments, counts | ({"warnings": len(done.warnings)} if done.warnings else {}))
    return 1 if done.refused else 0
