"""The options for the settings of a consumer group."""

import argparse
from typing import Any

from luxrelay.bus.model.groups import ATTEMPTS_MAX, WAIT_MS_MAX
from luxrelay.cli.options.arguments import (
    whole_number,
)
from luxrelay.client.group import Group
from luxrelay.errors import UsageError


def add_group_settings(options: argparse._ArgumentGroup, ordered_also: str = "") -> None:
    """Add the options that `chosen_group` reads; ``ordered_also`` ends the help of --ordered."""
    order = options.add_mutually_exclusive_group()
    order.add_argument(
        "--ordered-by-key",
        action="store_true",
        default=None,
        help="deliver each record key's jobs one at a time, in order, and other keys side by side",
    )
    order.add_argument(
        "--ordered",
        action=argparse.BooleanOptionalAction,
        help="deliver each sender's messages one at a time, in order" + ordered_also,
    )
    options.add_argument(
        "--ack-wait-s",
        type=whole_number(1, WAIT_MS_MAX // 1000),
        metavar="N",
        help="seconds before an unacknowledged message goes to another member (a new group: 30)",
    )
    options.add_argument(
        "--max-attempts",
        type=whole_number(0, ATTEMPTS_MAX),
        metavar="N",
        help="deliveries before a message is a dead letter, 0 for no limit (a new group: 5)",
    )
    options.add_argument(
        "--dead-letters", metavar="TOPIC", help="their topic (a new group: TOPIC/dead-letters)"
    )
    options.add_argument(
        "--ids-per-sender",
        action=argparse.BooleanOptionalAction,
        help="run jobs of different senders also if they have the same id or record key",
    )


def chosen_group(arguments: argparse.Namespace) -> Group | None:
    """Return the group that the arguments name, with the settings that they give."""
    names = "ordered", "ack_wait_s", "max_attempts", "dead_letters", "ids_per_sender"
    given = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    by_key: dict[str, Any] = {"ordered": "key"} if arguments.ordered_by_key else {}
    if arguments.group is not None:
        return Group(arguments.group, **given | by_key)
    for name in ["ordered_by_key"] if by_key else given:
        raise UsageError("it needs --group", where=f"--{name.replace('_', '-')}")
    return None
