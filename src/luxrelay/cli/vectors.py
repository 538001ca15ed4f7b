"""vectors write, check: the conformance vectors, also against another implementation."""

import argparse
from pathlib import Path

from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.process.output import print_json
from luxrelay.errors import VectorError
from luxrelay.testing.vectors import VectorReport, check_vectors, foreign_answers, write_vectors

_SHOWN_MAX = 20
"""Most failures printed; the count is always complete."""


def register(commands: SubParsers) -> None:
    """Add the command."""
    vectors = commands.add_parser("vectors", help="write and check the conformance vectors")
    actions = vectors.add_subparsers(dest="action", metavar="ACTION", required=True)
    write = add_command(
        actions,
        "write",
        "write every vector file and list those that changed",
        "luxrelay vectors write --dir vectors",
        _write,
    )
    check = add_command(
        actions,
        "check",
        "compare the vectors with this implementation, or with another program",
        'luxrelay vectors check --dir vectors --against "node my-relay.mjs"',
        _check,
    )
    for parser in (write, check):
        parser.add_argument(
            "--dir",
            type=local_path,
            default=Path("vectors"),
            metavar="DIR",
            help="the folder that contains one subfolder per kind (default %(default)s)",
        )
    check.add_argument(
        "--against",
        metavar="CMD",
        help="a program that answers each input line, a JSON object, with one such line",
    )
    for flag, metavar, what in (
        ("--allow-skip", "KIND", "a kind, or kind/file.json, whose cases may be skipped"),
        ("--allow-omit", "KIND:KEY", "a key that answers of this kind may leave out"),
    ):
        check.add_argument(
            flag, action="append", default=[], metavar=metavar, help=f"{what}; may be repeated"
        )
    check.add_argument("--json", action="store_true", help="print JSON")


def _write(arguments: argparse.Namespace) -> int:
    try:
        changed = write_vectors(arguments.dir)
    except ModuleNotFoundError as error:
        raise VectorError(
            "writing needs deterministic ML-DSA signatures",
            where=str(error.name),
            hint="pip install dilithium-py; checking does not need it",
        ) from error
    except OSError as error:
        raise VectorError(
            f"cannot write: {error}", where=str(arguments.dir), hint="choose another --dir"
        ) from error
    for name in changed:
        print(f"changed {name}")
    print(f"{len(changed)} of the files changed")
    return 0


def _check(arguments: argparse.Namespace) -> int:
    answers = foreign_answers(arguments.against) if arguments.against is not None else None
    report = check_vectors(
        arguments.dir, answers, allow_skip=arguments.allow_skip, allow_omit=arguments.allow_omit
    )
    if arguments.json:
        failures = [[each.file, each.case, each.difference] for each in report.failures]
        print_json({"right": report.passed, "skipped": report.skipped, "wrong": failures})
    else:
        _print(report)
    return 1 if report.failures else 0


def _print(report: VectorReport) -> None:
    for failure in report.failures[:_SHOWN_MAX]:
        print(f"{failure.file}: {failure.case}: {failure.difference}")
    if len(report.failures) > _SHOWN_MAX:
        print(f"and {len(report.failures) - _SHOWN_MAX} more")
    print(f"{report.passed} right, {len(report.failures)} wrong, {report.skipped} skipped")
