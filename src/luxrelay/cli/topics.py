"""topics: the topics whose names a relay knows, with what it stores of them."""

import argparse
import sys
from itertools import islice
from typing import Final

from luxrelay.base.settings.units import duration_text
from luxrelay.base.times import utc_text
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.cli.options.arguments import SubParsers, add_command, whole_number
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.output import payload_line, print_json, table
from luxrelay.client.io.failover import relays_of
from luxrelay.client.io.probe import leave_impaired
from luxrelay.client.wire import directory

_HEADINGS: Final = (
    "topic",
    "messages",
    "bytes",
    "lanes",
    "retention",
    "quota used",
    "last message (UTC)",
)


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "topics",
        "list a relay's topics with their counts and last activity",
        "luxrelay topics '/fleet/1/*'",
        _run,
    )
    parser.add_argument(
        "pattern",
        nargs="?",
        default="**",
        metavar="PATTERN",
        help="* stands for one part of a name, and a last ** for the rest (default: every topic)",
    )
    add_gateway(parser)
    parser.add_argument(
        "--count", type=whole_number(1, directory.TOPICS_MAX), metavar="N", help="list the first N"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run(arguments: argparse.Namespace) -> int:
    listing = directory.TopicPager(arguments.pattern)
    with chosen_relays(arguments).client() as client:
        leave_impaired(relays_of(client))
        while not listing.ended and len(listing.topics) < (arguments.count or sys.maxsize):
            listing.take(client.call(listing.call()))
    topics, unnamed = list(islice(listing.topics, arguments.count)), listing.unnamed
    if arguments.json:
        print_json({"topics": [each.to_json() for each in topics], "unnamed": unnamed})
        return 0
    print(table(_HEADINGS, list(map(_row, topics))))
    if unnamed:
        words = "topics with messages whose names the relay does not know, and no pattern matches"
        print(f"luxrelay: {words}: {unnamed:,}", file=sys.stderr)
    return 0


def _row(topic: TopicInfo) -> tuple[object, ...]:
    last = utc_text(topic.last_timestamp) if topic.last_timestamp else "-"
    name = payload_line(topic.name.encode())
    retention = duration_text(topic.ttl_ms) if topic.ttl_ms else "-"
    used = f"{100 * topic.used_bytes // topic.quota_bytes} %" if topic.quota_bytes else "-"
    return name, topic.messages, topic.size_bytes, topic.lanes, retention, used, last
