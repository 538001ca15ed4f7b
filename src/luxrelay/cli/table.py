"""table: the newest record of each key of a topic."""

import argparse
import json
import sys
from base64 import b64encode

from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.client_options import (
    add_client,
    add_reader_key,
    reader_key,
    relay_with_warnings,
)
from luxrelay.cli.options.gateway import add_withholding
from luxrelay.cli.options.owners import add_owner, chosen_owners
from luxrelay.cli.process.output import payload_line, printable
from luxrelay.cli.process.stopping import READER_CHECK_S, reader_gone
from luxrelay.client.client import Client
from luxrelay.client.table import Change, Table
from luxrelay.errors import DecryptionError, KeyOverwrittenError, UsageError


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "table",
        "print the newest record of each record key of a topic, or of one",
        "luxrelay table /freight/1/shipments crate-17",
        _run,
    )
    parser.add_argument("topic", metavar="TOPIC", help="a content topic with keep_latest")
    parser.add_argument(
        "key",
        nargs="?",
        metavar="KEY",
        help="print only its value, and exit with 1 if it has none (default: a line for each key, "
        "with a tab before the value)",
    )
    add_client(parser)
    add_withholding(parser)
    forms = parser.add_mutually_exclusive_group()
    forms.add_argument("--json", action="store_true", help="print JSON")
    forms.add_argument("--raw", action="store_true", help="with KEY: write the value's exact bytes")
    parser.add_argument(
        "--follow",
        action="store_true",
        help="then print each change; a key that has lost its value stands alone on its line",
    )
    parser.add_argument(
        "--sender",
        action="append",
        metavar="ADDRESS",
        help="count only the records of this signing key; repeat it (default: any sender)",
    )
    add_owner(parser, "count only records")
    add_reader_key(parser)


def _run(arguments: argparse.Namespace) -> int:
    if arguments.key is None and arguments.raw:
        raise UsageError("--raw needs a KEY", where="--raw", hint="give one, or use --json")
    if arguments.key is not None and arguments.follow:
        raise UsageError("--follow prints all keys", where="--follow", hint="leave out the KEY")
    owners = chosen_owners(arguments, [arguments.topic])
    with (
        relay_with_warnings(arguments) as relay,
        Client(relay, key=reader_key(arguments), owners=owners, lazy=True) as client,
    ):
        if arguments.key is not None:
            return _print_value(client, arguments)
        with client.table(arguments.topic, senders=arguments.sender) as table:
            printed = [_print(Change(*each), arguments) for each in sorted(table.items())]
            if arguments.follow:
                _follow(table, arguments)
            return 0 if all(printed) and not table.incomplete else 1


def _print_value(client: Client, arguments: argparse.Namespace) -> int:
    message = client.get(arguments.topic, arguments.key, senders=arguments.sender)
    if message is None:
        print("luxrelay: the record key has no value", file=sys.stderr)
        return 1
    if arguments.raw:
        sys.stdout.buffer.write(message.payload)
    elif arguments.json:
        print(_line(Change(arguments.key, message), arguments))
    else:
        print(payload_line(message.payload))
    return 0


def _follow(table: Table, arguments: argparse.Namespace) -> None:
    sys.stdout.flush()
    while not reader_gone():
        try:
            for change in table.changes(READER_CHECK_S):
                _print(change, arguments)
                sys.stdout.flush()
        except KeyOverwrittenError as error:
            print(f"luxrelay: {error.what}", file=sys.stderr)
    raise BrokenPipeError


def _print(change: Change, arguments: argparse.Namespace) -> bool:
    """Print a key's line; return False if its record does not decrypt, which is reported."""
    try:
        print(_line(change, arguments))
    except DecryptionError as error:
        print(printable(f"luxrelay: {error}"), file=sys.stderr)
        return False
    return True


def _line(change: Change, arguments: argparse.Namespace) -> str:
    key, message, erased = change
    if not arguments.json:
        value = "" if message is None else f"\t{payload_line(message.payload)}"
        return payload_line(key.encode()).replace("\t", r"\t") + value
    if message is None:
        return json.dumps({"key": key, "blob": None, "erased": erased})
    return json.dumps(
        {
            "key": key,
            "blob": b64encode(message.payload).decode(),
            "id": message.id,
            "attributes": message.attributes,
            "sender": f"0x{message.sender}",
            "timestamp": message.header.timestamp,
            "contentId": f"0x{message.header.content_id.hex()}",
        }
    )
