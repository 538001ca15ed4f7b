"""context: named relays with their tokens, one of which commands and `connect` use by default."""

import argparse
from dataclasses import replace

from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_token, chosen_token, own_tokens
from luxrelay.cli.process.output import print_json, table
from luxrelay.client.connection import Contexts, RelayContext
from luxrelay.client.core.owners.values import checked_owners
from luxrelay.errors import UsageError


def register(commands: SubParsers) -> None:
    """Add the command."""
    context = commands.add_parser(
        "context", help="save relay addresses under names and choose the current one"
    )
    context.set_defaults(run=_list, json=False)
    actions = context.add_subparsers(dest="action", metavar="ACTION")
    shown = add_command(
        actions, "list", "list the contexts, without their tokens", "luxrelay context list", _list
    )
    shown.add_argument("--json", action="store_true", help="print JSON")
    add = add_command(
        actions,
        "add",
        "add or replace a context; the first one becomes the current one",
        "luxrelay context add staging https://relay.example.org --token-file staging.token",
        _add,
    )
    use = add_command(
        actions, "use", "make a context the current one", "luxrelay context use staging", _use
    )
    remove = add_command(
        actions, "remove", "forget a context", "luxrelay context remove staging", _remove
    )
    for parser in (add, use, remove):
        parser.add_argument("name", metavar="NAME", help="name of the context")
        parser.add_argument("--json", action="store_true", help="print the contexts as JSON")
    add.add_argument(
        "url",
        metavar="ADDRESS",
        help="gateway of the relay: host:port or a URL, or several separated by commas",
    )
    add_token(add, "no token")
    for name, words in (
        ("--admin", "admin listener of the relay, for commands such as `group reset`"),
        ("--sync", "sync ports, separated by commas: `archive` reads all, `query` the first"),
    ):
        add.add_argument(name, default="", metavar="ADDRESS", help=words)
    add.add_argument(
        "--owner",
        action="append",
        default=[],
        metavar="TOPIC=ADDRESS",
        help="owner of a topic, for all commands and clients that use the context; repeatable",
    )
    token = add_command(
        actions,
        "token",
        "print the token of a context's first relay, for curl",
        "luxrelay context token",
        _token,
    )
    token.add_argument(
        "name", nargs="?", metavar="NAME", help="name of the context (default: the current one)"
    )


def _list(arguments: argparse.Namespace) -> int:
    contexts = Contexts.read()
    headings = ("name", "current", "url", "token")
    rows = [
        (name, name == contexts.current, ",".join(each.urls), any((each.token, *each.tokens)))
        for name, each in sorted(contexts.named.items())
    ]
    if arguments.json:
        print_json([dict(zip(headings, row, strict=True)) for row in rows])
    elif rows:
        print(table(headings, rows))
    else:
        print("no contexts: `luxrelay dev` and `luxrelay context add` make one")
    return 0


def _add(arguments: argparse.Namespace) -> int:
    context = RelayContext.of(arguments.url, token_in_clear=arguments.token_in_clear)
    if own := own_tokens(arguments, context.urls):
        context = replace(context, tokens=tuple(own.values()))
    elif arguments.token_file:
        context = replace(context, token=chosen_token(arguments))
    owners = checked_owners(dict(map(_topic_and_owner, arguments.owner)))
    context = replace(context, owners={topic: each.hex() for topic, each in owners.items()})
    with Contexts.changed() as contexts:
        contexts.put(arguments.name, replace(context, admin=arguments.admin, sync=arguments.sync))
        contexts.current = contexts.current or arguments.name
    return _list(arguments)


def _topic_and_owner(given: str) -> tuple[str, str]:
    topic, _, address = given.rpartition("=")
    if not topic:
        raise UsageError("TOPIC=ADDRESS is expected", where="--owner")
    return topic, address


def _use(arguments: argparse.Namespace) -> int:
    with Contexts.changed() as contexts:
        contexts.chosen(arguments.name)
        contexts.current = arguments.name
    return _list(arguments)


def _remove(arguments: argparse.Namespace) -> int:
    with Contexts.changed() as contexts:
        contexts.chosen(arguments.name)
        del contexts.named[arguments.name]
        if contexts.current == arguments.name:
            contexts.current = ""
    return _list(arguments)


def _token(arguments: argparse.Namespace) -> int:
    context = Contexts.read().chosen(arguments.name)
    if context is None or not context.first_token:
        raise UsageError("there is no token", hint="see `luxrelay context list`")
    print(context.first_token)
    return 0
