"""What `prove` and `archive prove` share: an export is verified while it is written."""

from __future__ import annotations

import argparse
import shlex
import sys
from collections.abc import Collection, Iterator, Sequence

from luxrelay.bus._seals.export import TopicRecords, export_lines
from luxrelay.bus._seals.lines import ExportReader, time_text
from luxrelay.bus._seals.seal import SealPeriod
from luxrelay.bus._seals.verifier import ExportQuestion, verify_export
from luxrelay.cli._verify_period import EXIT_CODES, verdict_lines
from luxrelay.cli.output import printable


def add_export_options(parser: argparse.ArgumentParser) -> None:
    """Add the option that both commands have beside the period and --without-payload."""
    parser.add_argument(
        "--seals-only",
        action="store_true",
        help="leave out the messages; an auditor keeps this file for `verify --seals`",
    )


def write_export(
    arguments: argparse.Namespace,
    question: ExportQuestion,
    records: TopicRecords,
) -> int:
    """Write an export to standard output, and its verdict to standard error; return the exit code.

    ``question`` requires each firm that has the topic. Content that the user has chosen to leave
    out does not change the exit code.
    """
    topic, period, _ = question
    has_messages, has_payloads = not arguments.seals_only, not arguments.without_payload

    def written() -> Iterator[bytes]:
        for line in export_lines(
            topic, period, records, messages=has_messages, payloads=has_payloads
        ):
            sys.stdout.buffer.write(line)
            yield line

    verdict = verify_export(question, ExportReader(written(), "the export"), runs=has_messages)
    sys.stdout.flush()
    lines = list(verdict_lines(question, verdict))
    if not has_messages:
        lines = [x for x in lines if not x.startswith(("verified:", "messages "))]
    print(*lines, "An auditor checks it with:", sep="\n", file=sys.stderr)
    print(printable(_command(topic, period, question.signers, has_messages)), file=sys.stderr)
    is_chosen = verdict.state == "partial" and not (has_payloads or verdict.erased)
    return 0 if is_chosen else EXIT_CODES[verdict.state]


def _command(
    topic: str, period: SealPeriod, signers: Sequence[Collection[str]], has_messages: bool
) -> str:
    words = ["luxrelay", "verify", *(["FILE"] if has_messages else ["EXPORT", "--seals", "FILE"])]
    words += (
        "--topic",
        topic,
        "--since",
        time_text(period.since_ms),
        "--until",
        time_text(period.until_ms),
    )
    words += (word for keys in signers for word in ("--stored-by", ",".join(keys)))
    return "  " + shlex.join(words)
