"""topic create, set, describe, delete: the topics and patterns of a whole cluster."""

import argparse
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from luxrelay.base.settings.units import QUANTITIES
from luxrelay.bus.changes.change import (
    CARRIED,
    DELETED,
    ORIGIN,
    SHORTENED,
    TOPIC_SETTINGS,
    Change,
    Origin,
    SubjectKind,
)
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, TopicPattern, is_name
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.readers.display import readers_text, stated_readers
from luxrelay.cli.topic import related
from luxrelay.cli.topic.changing import (
    ClusterSession,
    add_signing,
    cluster_session,
    is_of_a_pattern,
)
from luxrelay.cli.topic.display import description_text, overview_text
from luxrelay.errors import BusArgumentError, ClientRefusedError, UsageError

_OPTIONS: Final = {
    "retention": "ttl_ms",
    "quota": "quota_bytes",
    "when-full": "when_full",
    "queue": "queue_groups",
    "keep-latest": "keep_latest",
    "packs": "packs",
    "compress": "compress",
}
"""The key of a ``[[namespace]]`` table for each option."""


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = commands.add_parser(
        "topic", help="create, change, describe and delete a cluster's topics"
    )
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    create = add_command(
        actions,
        "create",
        "have every relay carry a pattern, or a topic and its dead letters",
        "luxrelay topic create /shop/1/refunds --retention 30d",
        _create,
    )
    change = add_command(
        actions,
        "set",
        "change settings of a topic or a pattern at every relay",
        "luxrelay topic set /shop/1/orders --retention 30d --quota 10GiB",
        _set,
    )
    describe = add_command(
        actions,
        "describe",
        "show the settings of a topic or a pattern, their sources, and who has changed them",
        "luxrelay topic describe /shop/1/orders",
        _describe,
    )
    delete = add_command(
        actions,
        "delete",
        "delete a topic or a pattern with its messages, at every relay",
        "luxrelay topic delete /shop/1/refunds --key erase.key",
        _delete,
    )
    what = "a topic, or a pattern with * or **"
    describe.add_argument(
        "name", nargs="?", type=_name, metavar="NAME", help=f"{what} (default: a line for each)"
    )
    for command in create, change, delete:
        command.add_argument("name", type=_name, metavar="NAME", help=what)
    for command in create, change:
        _add_settings(command)
    change.add_argument(
        "--unset",
        action="append",
        default=[],
        choices=_OPTIONS,
        metavar="OPTION",
        help="leave this setting, such as retention, to the relays' files again; repeatable",
    )
    for command in create, change, delete:
        add_signing(command)
    for command in create, change, describe, delete:
        add_gateway(command)
        command.add_argument("--json", action="store_true", help="print JSON")


def _add_settings(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--retention",
        "--ttl",
        dest="ttl_ms",
        type=_quantity("milliseconds"),
        metavar="TIME",
        help="how long messages are kept, such as 12h or 30d",
    )
    parser.add_argument(
        "--quota",
        dest="quota_bytes",
        type=_quantity("bytes"),
        metavar="SIZE",
        help="how much is kept, such as 10GiB; the topics of a pattern share it",
    )
    parser.add_argument(
        "--when-full", choices=("refuse", "evict"), help="refuse new messages, or evict the oldest"
    )
    queue = parser.add_mutually_exclusive_group()
    queue.add_argument(
        "--queue",
        dest="queue_groups",
        action="append",
        metavar="GROUP",
        help="make it a queue for this consumer group; repeatable",
    )
    queue.add_argument(
        "--no-queue", dest="queue_groups", action="store_const", const=[], help="make it no queue"
    )
    for option, text in (
        ("--keep-latest", "keep the newest record of each record key"),
        ("--packs", "let senders pack records unasked"),
        ("--compress", "have senders compress their packs"),
    ):
        parser.add_argument(option, action=argparse.BooleanOptionalAction, help=text)


def _name(text: str) -> str:
    if not is_name(text):
        raise argparse.ArgumentTypeError(f"expected text of 1 to {NAME_BYTES_MAX:,} bytes")
    return text


def _quantity(unit: str) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not (number := QUANTITIES[unit].parse(text)):
            raise argparse.ArgumentTypeError(f"expected {QUANTITIES[unit].forms}")
        return number

    return parse


def _given(arguments: argparse.Namespace) -> dict[str, Any]:
    values = {name: getattr(arguments, name) for name in TOPIC_SETTINGS}
    return {name: value for name, value in values.items() if value is not None}


def _create(arguments: argparse.Namespace) -> int:
    values = {CARRIED: True, **dict.fromkeys(TOPIC_SETTINGS), **_given(arguments)}
    with cluster_session(arguments) as session:
        topic = _described(session, arguments.name)
        if related.is_being_deleted(topic):
            hint = "wait until every relay has the deletion, or withdraw it with `topic set`"
            raise UsageError("it is about to be deleted", where=arguments.name, hint=hint)
        if topic["set"].get(CARRIED) and not _has(topic, values):
            hint = f"change it with `luxrelay topic set {shlex.quote(arguments.name)}`"
            raise UsageError("it exists, with other settings", where=arguments.name, hint=hint)
        changes = []
        if not _is_made(session, topic, values) or topic.get("origin") == Origin.PATTERN:
            is_new = not topic["set"].get(CARRIED) or topic.get("origin")
            changes.append(
                _change_of(session, topic, values | ({ORIGIN: Origin.OWN} if is_new else {}))
            )
        changes += related.new_letters(session, topic)
        return _make(arguments, session, topic, changes, "created")


def _set(arguments: argparse.Namespace) -> int:
    values, unset = _given(arguments), {_OPTIONS[each] for each in arguments.unset}
    if not (values or unset) or not unset.isdisjoint(values):
        raise UsageError("expected some settings, each once", hint="--help lists them")
    with cluster_session(arguments) as session:
        topic = _existing(_described(session, arguments.name))
        values |= {CARRIED: True, **dict.fromkeys(unset)}
        after = {name: each["value"] for name, each in topic["settings"].items()} | values
        if after["queue_groups"] and values.get("when_full") == "evict":
            hint = "eviction would delete jobs; add --no-queue"
            raise UsageError("a queue cannot evict", where=arguments.name, hint=hint)
        if "quota_bytes" in unset and topic["carriedBy"] == "cluster" and topic.get("origin") == "":
            values[ORIGIN] = Origin.OWN  # a topic that 0.9.0 has changed returns to its pattern's
        changes = [] if _is_made(session, topic, values) else [_change_of(session, topic, values)]
        if values.get("queue_groups"):
            changes += related.new_letters(session, topic)
        if is_withdrawn := related.is_being_deleted(topic):
            changes += related.withdrawals(session, topic)
        code = _make(arguments, session, topic, changes, "changed")
        if is_withdrawn:
            _note("the deletion that was waiting is withdrawn")
        if values.get("ttl_ms"):
            source = session.describe(arguments.name)[0]["settings"]["ttl_ms"]["source"]
            if source.startswith("jobs of"):
                _note(f"dead letters stay at least as long as the {source}")
        return code


def _delete(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        topic, changes = _described(session, arguments.name), list[Change]()
        if not _is_deleted(session, topic):
            changes += related.kept_letters(session, _existing(topic))
            changes.append(session.change_of(topic, {CARRIED: False}))
            changes += related.deletions(session, topic)
        code = _make(arguments, session, topic, changes, "deleted")
        (topic,) = session.describe(arguments.name)
        if is_of_a_pattern(topic):
            carrier = topic["carriedBy"]
            _note(f"the {carrier} matches the name, so the relays still take new messages for it")
        if staying := related.staying(session, topic):
            _note(f"topics that were created by name stay, such as {', '.join(staying[:3])}")
    return code


def _note(words: str) -> None:
    print(f"luxrelay: {printable(words)}", file=sys.stderr)


def _described(session: ClusterSession, name: str) -> dict[str, Any]:
    """Return a topic or a pattern; a star within a part is a mistake, unless that topic exists."""
    (topic,) = session.describe(name)
    is_listed = topic["carriedBy"] in {"cluster", "file", "follow"}
    if "*" in name and not (is_listed or topic["changes"] or topic.get("newestMs")):
        try:
            TopicPattern.parse(name)
        except BusArgumentError as error:
            raise UsageError(error.what, where="NAME", hint=error.hint) from error
    return topic


def _existing(topic: dict[str, Any]) -> dict[str, Any]:
    if not topic["carriedBy"]:
        hint = "check the spelling; `luxrelay topic create` adds it"
        raise UsageError(f"the relay has no such {topic['kind']}", where=topic["name"], hint=hint)
    return topic


def _change_of(
    session: ClusterSession, topic: Mapping[str, Any], values: Mapping[str, Any]
) -> Change:
    """Return a change of settings; only of a shorter retention does the preview decide more."""
    before_ms = topic["settings"]["ttl_ms"]["value"]
    is_no_shorter = "ttl_ms" in values and (values["ttl_ms"] or before_ms) >= before_ms
    return session.change_of(topic, {**values, SHORTENED: False} if is_no_shorter else values)


def _has(topic: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    return all(topic["set"].get(name) == value for name, value in values.items())


def _is_made(session: ClusterSession, topic: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    """Return whether an earlier change does all that a command asks for.

    The same command again is how an operator learns that every relay has it by now.
    """
    lacks_key = any(not session.is_erase_key(each["key"]) for each in related.waiting(topic))
    is_open = topic["conflicts"] or topic["hasUnlistedKey"] or lacks_key
    return _has(topic, values) and not is_open


def _is_deleted(session: ClusterSession, topic: Mapping[str, Any]) -> bool:
    """Return whether an earlier deletion covers every message, so that a command confirms it."""
    if not topic["carriedBy"]:
        return bool(topic["deletedMs"])
    if not (related.is_being_deleted(topic) and _is_made(session, topic, {CARRIED: False})):
        return False
    return bool(topic.get("newestMs", 0) <= topic["set"][DELETED])


def _make(
    arguments: argparse.Namespace,
    session: ClusterSession,
    topic: Mapping[str, Any],
    changes: Sequence[Change],
    verb: str,
) -> int:
    outcome = session.make(changes) if changes else session.await_earlier(topic["latest"])
    if arguments.json:
        print_json({"name": arguments.name, **outcome.to_json()})
    else:
        is_done = any(each.state == "in force" for each in outcome.relays)
        state = f"is {verb}" if is_done else f"will be {verb}"
        print(f"{printable(arguments.name)} {state}: {outcome.summary()}")
    return outcome.report()


def _describe(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        topics = session.describe(arguments.name)
        readers = _readers(arguments, topics[0]) if arguments.name else []
        if arguments.json:
            listed = {"readers": readers} if readers else {}
            print_json(topics[0] | listed if arguments.name else topics)
        else:
            print(description_text(topics[0]) if arguments.name else overview_text(topics))
            if readers:
                print(f"\nIt is encrypted for these readers:\n{readers_text(readers)}")
        return 1 if arguments.name and not topics[0]["carriedBy"] else 0


def _readers(arguments: argparse.Namespace, topic: Mapping[str, Any]) -> list[dict[str, Any]]:
    if topic["kind"] == SubjectKind.TOPIC and topic["carriedBy"]:
        # A token may be allowed to describe a topic, and not to read it.
        with suppress(ClientRefusedError), chosen_relays(arguments).client() as client:
            return stated_readers(client, topic["name"])
    return []
