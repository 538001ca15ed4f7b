"""logs: the records that this user's logging handlers have left in their spools."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from luxrelay.bus import SigningKey, sender_address
from luxrelay.cli.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.gateway import add_gateway, chosen_relays
from luxrelay.cli.output import print_json, printable, table
from luxrelay.cli.quotas import add_quota, chosen_payer
from luxrelay.client._logs.location import spools_folder
from luxrelay.client._logs.queue import LogQueue
from luxrelay.client._logs.shipper import LogRoute
from luxrelay.client._logs.spool import (
    LogDestination,
    LogSpool,
    relay_places,
    spools_in,
)
from luxrelay.client.connection import Connection
from luxrelay.client.publisher import _sender
from luxrelay.errors import InputError, LuxRelayError, PublishError
from luxrelay.keyfile import read_key_file

_WAIT_S: Final = 30
_SAME_FOLDER: Final = "run this as the application's user, and with its XDG_STATE_HOME"


def register(commands: SubParsers) -> None:
    """Add the command."""
    summary = "list and ship the records that logging handlers have left"
    group = add_command(commands, "logs", summary, "luxrelay logs ship", _list)
    group.set_defaults(folders=[], json=False)
    actions = group.add_subparsers(dest="action", metavar="ACTION")
    summary = "list this user's spools, with the number of records that are not stored"
    listed = add_command(actions, "list", summary, "luxrelay logs list", _list)
    summary = "publish the records in this user's spools; exit with 1 if any remain"
    ship = add_command(actions, "ship", summary, "luxrelay logs ship", _ship)
    for parser, words in (
        (listed, "a spool's folder (default: all under $XDG_STATE_HOME/luxrelay)"),
        (ship, "a spool's folder, which is shipped even if it was written for other relays"),
    ):
        parser.add_argument("folders", nargs="*", type=local_path, metavar="FOLDER", help=words)
        parser.add_argument("--json", action="store_true", help="print JSON")
    add_gateway(ship)
    words = "the handler's key (default: the file that the handler was given)"
    ship.add_argument("--key", type=local_path, metavar="FILE", help=words)
    ship.add_argument(
        "--wait-s",
        type=whole_number(1, 86_400),
        default=_WAIT_S,
        metavar="N",
        help="give up when nothing was stored for so many seconds (default %(default)s)",
    )
    add_quota(ship)


def _list(arguments: argparse.Namespace) -> int:
    return _visit(arguments, None)


def _ship(arguments: argparse.Namespace) -> int:
    return _visit(arguments, chosen_relays(arguments))


def _visit(arguments: argparse.Namespace, relays: Connection | None) -> int:
    """List the spools, after shipping them if there are relays. One failure stops no other."""
    root, status, rows = spools_folder(), 0, list[dict[str, Any]]()
    for spool in [LogSpool(each.absolute()) for each in arguments.folders] or _spools(root):
        folder = spool.folder
        row = {"topic": "", "relays": [], "folder": str(folder)}
        try:
            has_files = spool.slots()
            if not (has_files or arguments.folders):
                continue
            destination = LogDestination.read(folder)
            row |= {"topic": destination.topic, "relays": destination.relays}
            if relays is not None and spool.pending() != {}:
                _ship_spool(arguments, relays, spool, destination)
            if relays is not None:
                spool.sweep()
        except (LuxRelayError, OSError) as error:
            status, why = 1, getattr(error, "strerror", None) or " ".join(str(error).split())
            print(printable(f"luxrelay: {folder}: {why}"), file=sys.stderr)
        rows.append({**row, "queued": spool.count()})
    if arguments.json:
        print_json({"spools": rows})
    elif rows:
        cells = [(x["topic"], x["queued"], ",".join(x["relays"]), x["folder"]) for x in rows]
        lines = [[printable(str(cell)) for cell in each] for each in cells]
        print(table(("topic", "queued", "relays", "folder"), lines))
    elif root.exists():
        print(printable(f"no log records are queued in {root}"))
    else:
        print(printable(f"{root} does not exist; if you expect records, {_SAME_FOLDER}"))
    return status


def _spools(root: Path) -> list[LogSpool]:
    try:
        return spools_in(root)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise InputError(f"{root} cannot be read: {error.strerror}", hint=_SAME_FOLDER) from error


def _ship_spool(
    arguments: argparse.Namespace, relays: Connection, spool: LogSpool, destination: LogDestination
) -> None:
    # Neither may the records go to another network, nor the token to the spool's relays.
    if not arguments.folders and not relay_places(relays.urls) <= relay_places(destination.relays):
        raise InputError(
            f"its records are for {','.join(destination.relays)}",
            hint="give that as --gateway, or name this folder to send them to other relays",
        )
    key = _key_of(destination, arguments.key)
    sender = _sender(key, replicas=destination.replicas, trusted_relays=destination.trusted_relays)
    sender.fee = chosen_payer(arguments, sender.key)
    relays = replace(
        relays, withhold_topics=destination.withhold_topics, bound_network=destination.bound_network
    )
    queue = LogQueue(LogRoute(destination, relays, sender), spool, 1, arguments.wait_s)
    try:
        if not queue.flush(arguments.wait_s):
            raise PublishError(queue.trouble or f"nothing was stored for {arguments.wait_s} s")
    finally:
        queue.stop()


def _key_of(destination: LogDestination, given: Path | None) -> SigningKey | None:
    if not destination.sender:
        return None
    saved = Path(destination.key_file)
    for path in filter(None, (given, saved if saved.is_file() else None)):
        if sender_address((key := read_key_file(path)).public_field).hex() == destination.sender:
            return key
    what = f"its records are to be signed by {destination.sender}"
    raise InputError(what, hint="give that key with --key")
