"""topic create, set, describe, delete: the topics and patterns of a whole cluster."""

import argparse
import shlex
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final

from luxrelay.base.settings.units import QUANTITIES
from luxrelay.bus.changes.change import CARRIED, TOPIC_SETTINGS
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, is_name
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.topic.changing import ClusterSession, add_signing, cluster_session
from luxrelay.cli.topic.display import description_text, overview_text
from luxrelay.errors import UsageError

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
        ("--keep-latest", "keep the newest record of each key"),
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
        (topic,) = session.describe(arguments.name)
        if _is_being_deleted(topic):
            hint = "wait until every relay has the deletion, or withdraw it with `topic set`"
            raise UsageError("it is about to be deleted", where=arguments.name, hint=hint)
        if topic["set"].get(CARRIED) and any(topic["set"].get(k) != v for k, v in values.items()):
            hint = f"change it with `luxrelay topic set {shlex.quote(arguments.name)}`"
            raise UsageError("it exists, with other settings", where=arguments.name, hint=hint)
        return _make(arguments, session, topic, values, "created")


def _set(arguments: argparse.Namespace) -> int:
    values, unset = _given(arguments), {_OPTIONS[each] for each in arguments.unset}
    if not (values or unset) or not unset.isdisjoint(values):
        raise UsageError("expected some settings, each once", hint="--help lists them")
    with cluster_session(arguments) as session:
        topic = _existing(session, arguments.name)
        values |= {CARRIED: True, **dict.fromkeys(unset)}
        after = {name: each["value"] for name, each in topic["settings"].items()} | values
        if after["queue_groups"] and values.get("when_full") == "evict":
            hint = "eviction would delete jobs; add --no-queue"
            raise UsageError("a queue cannot evict", where=arguments.name, hint=hint)
        return _make(arguments, session, topic, values, "changed")


def _delete(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        topic = _existing(session, arguments.name)
        code = _make(arguments, session, topic, {CARRIED: False}, "deleted")
        carrier = session.describe(arguments.name)[0]["carriedBy"]
    if carrier.startswith("pattern"):
        words = f"the {carrier} matches the name, so the relays still take new messages for it"
        print(f"luxrelay: {printable(words)}", file=sys.stderr)
    return code


def _lacking_letters(session: ClusterSession, topic: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the description of a topic's dead letters, if the relay does not carry them."""
    name = topic["name"] + DEAD_LETTERS
    if topic["kind"] != "topic" or topic["name"].endswith(DEAD_LETTERS) or not is_name(name):
        return None
    (letters,) = session.describe(name)
    return None if letters["carriedBy"] else letters


def _waiting(topic: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [each for each in topic["changes"] if each["waits"] and each["id"] in topic["latest"]]


def _is_being_deleted(topic: Mapping[str, Any]) -> bool:
    return not topic["set"].get(CARRIED) and any(not x["values"][CARRIED] for x in _waiting(topic))


def _existing(session: ClusterSession, name: str) -> dict[str, Any]:
    (topic,) = session.describe(name)
    if not topic["carriedBy"]:
        hint = "check the spelling; `luxrelay topic create` adds it"
        raise UsageError(f"the relay has no such {topic['kind']}", where=name, hint=hint)
    return topic


def _make(
    arguments: argparse.Namespace,
    session: ClusterSession,
    topic: Mapping[str, Any],
    values: Mapping[str, Any],
    verb: str,
) -> int:
    # The same command again is how an operator learns that every relay has it by now.
    is_open = topic["conflicts"] or topic["hasUnlistedKey"] or _waiting(topic)
    is_same = values[CARRIED] and all(topic["set"].get(k) == v for k, v in values.items())
    changes = [] if is_same and not is_open else [session.change_of(topic, values)]
    # Without that topic, a group retries a failed job for ever.
    may_have_groups = verb == "created" or values.get("queue_groups")
    if may_have_groups and (letters := _lacking_letters(session, topic)):
        changes.append(session.change_of(letters, {CARRIED: True}))
    outcome = session.make(changes) if changes else session.await_earlier(topic["latest"])
    if values[CARRIED] and _is_being_deleted(topic):
        print("luxrelay: the deletion that was waiting is withdrawn", file=sys.stderr)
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
        if arguments.json:
            print_json(topics[0] if arguments.name else topics)
        else:
            print(description_text(topics[0]) if arguments.name else overview_text(topics))
        return 1 if arguments.name and not topics[0]["carriedBy"] else 0
