"""resolved: whether a relay has all messages of a period."""

import argparse
from collections.abc import Iterator, Sequence
from typing import Final

from luxrelay.base.times import utc_text
from luxrelay.bus.model.resolution import PossibleLoss, Resolution
from luxrelay.cli.options.arguments import SubParsers, add_command, whole_number
from luxrelay.cli.options.dates import add_period
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.output import payload_line, print_json
from luxrelay.client import Client

EXIT_CODES: Final = {"complete": 0, "open": 3, "lost": 4, "unknown": 5}
_WAIT_S_MAX: Final = 24 * 3600
_TOPICS_SHOWN: Final = 8
_SUMMARIES: Final = {
    "complete": "every message of the period has reached the relay",
    "open": "messages of the period may still arrive",
    "lost": "the period is closed, and messages may be missing",
}


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "resolved",
        "say whether a period is complete (exit code 0), open (3), lost (4) or unknown (5)",
        "luxrelay resolved /orders --since 'yesterday Europe/Oslo' --until 'today Europe/Oslo'",
        _run,
    )
    parser.add_argument("topic", metavar="TOPIC", help="a name, or a pattern such as '/freight/**'")
    add_period(parser, required=True, end="now")
    parser.add_argument(
        "--member",
        action="append",
        metavar="NAME",
        help="count only this member and the relay's own cluster; repeatable (default: all)",
    )
    parser.add_argument(
        "--wait",
        type=whole_number(0, _WAIT_S_MAX),
        default=0,
        metavar="SECONDS",
        help="wait this long while the period is open (default: 0)",
    )
    add_gateway(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run(arguments: argparse.Namespace) -> int:
    period = arguments.topic, arguments.since, arguments.until
    with Client(chosen_relays(arguments)) as client:
        found = client.resolved(*period, members=arguments.member, timeout_s=arguments.wait)
    if arguments.json:
        print_json(found.to_json())
    else:
        for line in _lines(found):
            print(payload_line(line.encode(errors="replace")))
    return EXIT_CODES[found.state]


def _lines(found: Resolution) -> Iterator[str]:
    yield f"{found.state}: {_SUMMARIES.get(found.state, found.reason)}"
    if found.reason and found.state != "unknown":
        yield found.reason
    yield f"period {utc_text(found.since_ms)} to {utc_text(found.until_ms)} UTC"
    if found.relay:
        yield f"relay {found.relay}" + f" of {found.firm}" * bool(found.firm)
    if found.topics:
        yield f"covers {_some(found.topics)} from its own cluster"
    for each in found.members:
        excluded = f", except {_some(each.excluded)}" if each.excluded else ""
        yield f"covers {_some(each.topics)} from {each.name}{excluded}"
    if found.state == "unknown" and found.known_since_ms:
        yield f"known since {utc_text(found.known_since_ms + 999)} UTC"
    if found.resolved_ms is not None:
        yield f"resolved until {utc_text(found.resolved_ms)} UTC"
    yield from (f"held by {x.source} at {utc_text(x.resolved_ms)} UTC" for x in found.holders)
    yield from map(loss_line, found.losses)
    if found.expired:
        yield "part of the period is older than the messages that this relay keeps"


def _some(topics: Sequence[str]) -> str:
    more = len(topics) - _TOPICS_SHOWN
    return " ".join(topics[:_TOPICS_SHOWN]) + f" and {more} more (see --json)" * (more > 0)


def loss_line(loss: PossibleLoss) -> str:
    """Return a loss in whole seconds that cover it; the caller escapes the line."""
    period = f"{utc_text(loss.since_ms)} to {utc_text(loss.until_ms + 999)} UTC"
    return f"possible loss ({loss.reason}): {loss.topic} from {loss.source}, {period}"
