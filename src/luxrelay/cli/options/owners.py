"""--owner: the option by which a command that reads names who may write."""

import argparse
from collections.abc import Sequence

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client.core.senders import addresses
from luxrelay.errors import UsageError


def add_owner(parser: argparse.ArgumentParser, what: str, *, several: bool = False) -> None:
    """Add the option; ``what`` says what the command does only for admitted senders."""
    parser.add_argument(
        "--owner",
        action="append",
        default=[],
        metavar="[TOPIC=]ADDRESS" if several else "ADDRESS",
        help=f"{what} whose sender the signed policy of this owner admits"
        + "; repeat it with TOPIC= for topics of different owners, or of a pattern" * several,
    )


def add_encrypting_owner(parser: argparse.ArgumentParser) -> None:
    """Add the option to a command that sends."""
    parser.add_argument(
        "--owner",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="owner of the topic; if its signed policy lists readers, encrypt for them",
    )


def chosen_owners(
    arguments: argparse.Namespace, topics: Sequence[str], patterns: Sequence[str] = ()
) -> dict[str, bytes]:
    """Return the owner of each topic. One that would check nothing is an error."""
    found: dict[str, bytes] = {}
    for given in arguments.owner:
        topic, _, digits = given.rpartition("=")
        (address,) = addresses(digits, "--owner")
        if not (topic or topics):
            hint = "give TOPIC=ADDRESS for each topic"
            raise UsageError("a pattern has no owner", where="--owner", hint=hint)
        if topic and not (
            topic in topics or any(TopicPattern.parse(x).matches(topic) for x in patterns)
        ):
            raise UsageError(f"the command does not use the topic {topic!r}", where="--owner")
        for each in [topic] if topic else topics:
            if found.setdefault(each, address) != address:
                raise UsageError(f"the topic {each!r} has two owners", where="--owner")
    return found
