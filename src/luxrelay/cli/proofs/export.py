"""What `prove` and `archive prove` share: an export is verified while it is written."""

import argparse
import shlex
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.export import TopicRecords, export_lines
from luxrelay.bus.seals.lines import ExportReader, end_line, time_text
from luxrelay.bus.seals.seal import SealPeriod
from luxrelay.bus.seals.unaccounted import Unaccounted
from luxrelay.bus.seals.verdict import ExportVerdict, add_time
from luxrelay.bus.seals.verifier import ExportQuestion, verify_export
from luxrelay.cli.process.output import printable
from luxrelay.cli.proofs.verify_period import EXIT_CODES, finding_lines, verdict_lines


class WrittenExport(NamedTuple):
    """The result of `write_export`."""

    verdict: ExportVerdict
    unaccounted: list[str]
    """The causes, if the export fails only because records of deletions are incomplete. The file
    then lacks its last line, so that nobody takes its faults for a forgery."""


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
    unsealed: Sequence[tuple[str, SealPeriod]] = (),
) -> WrittenExport:
    """Write an export to standard output, and verify it.

    ``question`` requires each firm that has the topic. ``unsealed`` has further firms whose seals
    are absent, and is read after the records.
    """
    unaccounted, end = Unaccounted(), end_line()
    has_messages = not arguments.seals_only
    lines = export_lines(
        question.topic,
        question.period,
        records,
        messages=has_messages,
        payloads=not arguments.without_payload,
        unaccounted=unaccounted,
    )

    def written() -> Iterator[bytes]:
        for line in lines:
            if line != end:
                sys.stdout.buffer.write(line)
            yield line

    own = question._replace(erase_keys=None)
    verdict = verify_export(own, ExportReader(written(), "the export"), runs=has_messages)
    for member, day in unsealed:
        add_time(verdict.unsealed, member, day)
    if not (causes := unaccounted.causes_of(verdict)):
        sys.stdout.buffer.write(end)
    sys.stdout.flush()
    return WrittenExport(verdict, causes)


def report_export(
    arguments: argparse.Namespace, question: ExportQuestion, written: WrittenExport
) -> int:
    """Write a verdict to standard error, and return the exit code.

    Payloads that the user has chosen to leave out do not change the exit code.
    """
    verdict, causes = written
    if causes:
        summary = "unknown: records of deletions are incomplete, so this export was not finished"
        causes = [f"{'cause':10} {each}" for each in causes]
        print(summary, *causes, *finding_lines(verdict), sep="\n", file=sys.stderr)
        return EXIT_CODES["unknown"]
    lines = verdict_lines(question, verdict, seals_only=arguments.seals_only)
    answered = question._replace(network=verdict.network, erase_keys=verdict.erased_by)
    command = _command(answered, seals_only=arguments.seals_only)
    advice = _later_start(question, verdict), "An auditor checks it with:", printable(command)
    print(*lines, *filter(None, advice), sep="\n", file=sys.stderr)
    is_chosen = verdict.state == "partial" and arguments.without_payload and verdict.is_vouched_for
    return 0 if is_chosen else EXIT_CODES[verdict.state]


def _later_start(question: ExportQuestion, verdict: ExportVerdict) -> str:
    """Return which period to ask for, if it is only its beginning that a signer cannot tell."""
    since_ms, until_ms = question.period
    unknown = (x for _, x in verdict.doubts if x.kind == "unknown")
    match seq_ranges.union((x.since_ms, x.until_ms - 1) for x in unknown):
        case [(first, last)] if first == since_ms and last + 1 < until_ms:
            return f"To prove the rest of the period, export it with --since {time_text(last + 1)}"
    return ""


def subject_words(question: ExportQuestion) -> list[str]:
    """Return the options that name its topic and period."""
    since, until = map(time_text, question.period)
    return ["--topic", question.topic, "--since", since, "--until", until]


def _command(question: ExportQuestion, *, seals_only: bool) -> str:
    words = ["luxrelay", "verify", "FILE"]
    if seals_only:
        words.append("--seals-only")
    words += subject_words(question)
    if question.network:
        words += "--network", question.network
    for keys in question.signers:
        words += "--stored-by", ",".join(keys)
    for key in sorted(question.erase_keys or ()):
        words += "--erased-by", key.hex()
    return "  " + shlex.join(words)
