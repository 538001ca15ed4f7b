"""prove: export a period of a topic from a relay, with the seals of all relays that have it."""

import argparse
import shlex
import sys
import time
from collections.abc import Collection
from typing import Final

from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.seals.lines import time_text
from luxrelay.bus.seals.seal import DAY_MS, SealPeriod
from luxrelay.bus.seals.verdict import ExportVerdict
from luxrelay.bus.seals.verifier import ExportQuestion
from luxrelay.bus.topics.patterns import is_name, looks_like_pattern
from luxrelay.cli.options.arguments import SubParsers, add_command, whole_number
from luxrelay.cli.options.dates import add_period
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.output import printable
from luxrelay.cli.proofs.export import (
    add_export_options,
    report_export,
    subject_words,
    write_export,
)
from luxrelay.cli.proofs.relay_records import RelayRecords
from luxrelay.cli.proofs.verify_period import EXIT_CODES, period_of
from luxrelay.errors import BusArgumentError

_DAYS_MAX: Final = 32
"""A relay can sign for no more."""
_WAIT_S: Final = 90
"""A period closes about 35 s after its end, and the runs that reach beyond it as much later."""
_EXPIRED: Final = (
    "expired: relays have deleted messages that the period needs, for their age or for room, so "
    "this export is incomplete.\nExport the period from an archive, or raise store.ttl_ms for "
    "later ones:"
)


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "prove",
        "export a period of a topic with the relays' seals; the exit codes are those of `verify`",
        "luxrelay prove /orders --since yesterday --until today > day.proof",
        _run,
    )
    parser.add_argument("topic", metavar="TOPIC", help="its name")
    add_period(parser, required=True, end="now")
    parser.add_argument("--without-payload", action="store_true", help="leave out the payloads")
    add_export_options(parser)
    parser.add_argument(
        "--wait",
        type=whole_number(0, 24 * 3600),
        default=_WAIT_S,
        metavar="SECONDS",
        help=f"wait this long for a period that has ended and is still open (default: {_WAIT_S})",
    )
    add_gateway(parser)


def _run(arguments: argparse.Namespace) -> int:
    topic: str = arguments.topic
    if not is_name(topic) or looks_like_pattern(topic):
        raise BusArgumentError("an export has one topic; give its name", where="TOPIC")
    # Up to the next whole second, which is easier to pass on to the auditor.
    now_ms = (int(time.time()) + 1) * 1000
    period = period_of(arguments.since, now_ms if arguments.until is None else arguments.until)
    if period.until_ms - period.since_ms > _DAYS_MAX * DAY_MS:
        what = f"a relay signs for the last 30 days, so the period may have {_DAYS_MAX} at most"
        raise BusArgumentError(what, hint="export a longer one with `luxrelay archive prove`")
    with chosen_relays(arguments).client() as client:
        records = RelayRecords(client, topic, arguments.wait, _warn, is_exact=arguments.seals_only)
        question = ExportQuestion(topic, period, _required(records, period))
        written = write_export(arguments, question, records)
        day_ms = period.day * DAY_MS  # a run that could not be cut begins before the period
        if written.unaccounted or not (
            _only_lacks(written.verdict, own=question.signers[0])
            and _has_deleted(records.resolved(period._replace(since_ms=day_ms)))
        ):
            return report_export(arguments, question, written)
    print(_EXPIRED, file=sys.stderr)
    words = ["luxrelay", "archive", "prove", "--out", "ARCHIVE", *subject_words(question)]
    print(printable(f"  {shlex.join(words)}"), file=sys.stderr)
    return EXIT_CODES["failed"]


def _has_deleted(found: Resolution) -> bool:
    """Return whether messages were deleted at this relay, or before they could reach it."""
    return found.expired or any(each.reason == "deleted" for each in found.losses)


def _only_lacks(verdict: ExportVerdict, own: Collection[str]) -> bool:
    """Return whether all that is wrong is that messages are missing which this firm has stored."""
    lanes = {each.lane for each in verdict.faults if each.signer in own}
    is_explained = all(each.kind == "missing" and each.lane in lanes for each in verdict.faults)
    return bool(lanes) and is_explained and not verdict.unsealed


def _required(records: RelayRecords, period: SealPeriod) -> list[list[str]]:
    """Return the relays of this firm, and those of each member that can vouch for the period."""
    own, firms = records.survey(period), dict[str, list[str]]()
    for signer, firm in records.signers.items():
        firms.setdefault(firm, []).append(signer)
    required, whole = [firms.pop(records.signers[own])], records.resolved(period)
    is_known = whole.state != "unknown"
    for each in (x for x in whole.members if x.name not in firms):
        _warn(f"the export has no seal of {each.name}, which does not share the topic now")
    for firm, signers in sorted(firms.items()):
        if is_known and (found := records.resolved(period, [firm])).state == "unknown":
            is_later = period.since_ms < found.known_since_ms < period.until_ms
            advice = f"; they do with --since {time_text(found.known_since_ms)}" if is_later else ""
            _warn(f"the seals of {firm} do not count, because {found.reason}{advice}")
        else:
            required.append(signers)
    return required


def _warn(sentence: str) -> None:
    print(f"luxrelay: {printable(sentence)}", file=sys.stderr)
