"""--owner: the option by which a command that reads names who may write."""

import argparse
from collections.abc import Sequence

import anyio

from luxrelay.bus import MsgHeader
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client.client import AsyncClient
from luxrelay.client.connection import Connection
from luxrelay.client.core.owners.page import PageFilter
from luxrelay.client.core.senders import addresses
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message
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
            raise UsageError(f"the command does not read the topic {topic!r}", where="--owner")
        for each in [topic] if topic else topics:
            if found.setdefault(each, address) != address:
                raise UsageError(f"the topic {each!r} has two owners", where="--owner")
    return found


def admitted(
    relay: Connection, owners: dict[str, bytes], headers: Sequence[MsgHeader]
) -> set[bytes]:
    """Return the content ids of those verified headers of the one topic that count."""
    topics = Topics(owners)
    (parent,) = topics.names
    messages = [
        Message(header=x, blob=None, parent=parent, received_at=0, expires_at=0) for x in headers
    ]

    async def ask() -> list[Message]:
        async with AsyncClient(relay, owners=owners) as client:
            return await PageFilter(client._core, topics, ()).of(messages)  # noqa: SLF001

    return {each.header.content_id for each in anyio.run(ask)}
