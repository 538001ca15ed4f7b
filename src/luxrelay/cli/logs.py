"""logs: the records that logging handlers have left in their spools."""

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.bus import SigningKey, sender_address
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.options.client_options import add_encrypted
from luxrelay.cli.options.gateway import add_gateway, chosen_relays, use_context
from luxrelay.cli.options.owners import add_encrypting_owner, chosen_owners
from luxrelay.cli.options.quotas import add_quota, chosen_payer
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.client.connection import Connection
from luxrelay.client.core.owners.values import checked_owners
from luxrelay.client.core.topics import checked_topic
from luxrelay.client.logs.destination import (
    DESCRIPTION,
    LogDestination,
    NewerSpoolError,
    relay_places,
)
from luxrelay.client.logs.location import spools_folder
from luxrelay.client.logs.migration import migrate
from luxrelay.client.logs.queue import LogQueue
from luxrelay.client.logs.shipper import SPOOL_KEY, LogRoute
from luxrelay.client.logs.spool import LogSpool, spools_in
from luxrelay.client.logs.stranded import (
    USER_FOLDER,
    describe_stranded,
    is_stranded,
    note_if_empty,
    spools_of_all_users,
)
from luxrelay.client.sender import make_sender
from luxrelay.errors import ClientFileError, InputError, KeyFileError, LuxRelayError, PublishError
from luxrelay.keyfile import read_key_file

_WAIT_S: Final = 30
_SAME_FOLDER: Final = "run this as the application's user, and with its XDG_STATE_HOME"


def register(commands: SubParsers) -> None:
    """Add the command."""
    summary = "list and ship the records that logging handlers have left"
    group = add_command(commands, "logs", summary, "luxrelay logs ship", _list)
    group.set_defaults(folders=[], json=False, key=None)
    actions = group.add_subparsers(dest="action", metavar="ACTION")
    summary = "list the spools, with the number of records that are not stored"
    listed = add_command(actions, "list", summary, "luxrelay logs list", _list)
    summary = "publish the records in this user's spools; exit with 1 if any user's remain"
    ship = add_command(actions, "ship", summary, "luxrelay logs ship", _ship)
    for parser, words in (
        (listed, "a spool's folder (default: all under $XDG_STATE_HOME/luxrelay)"),
        (
            ship,
            "a spool's folder, which is shipped even if it is another user's or for other relays",
        ),
    ):
        parser.add_argument("folders", nargs="*", type=local_path, metavar="FOLDER", help=words)
        parser.add_argument("--json", action="store_true", help="print JSON")
    add_gateway(ship)
    ship.set_defaults(prepare=_prepare)
    words = "the handler's signing key, beside which a user without a home has the spools"
    listed.add_argument("--key", type=local_path, metavar="FILE", help=words)
    words += " (default: the file that the handler was given)"
    ship.add_argument("--key", type=local_path, metavar="FILE", help=words)
    words = "with FOLDER: sign with this key in place of the handler's"
    ship.add_argument("--new-key", type=local_path, metavar="FILE", help=words)
    words = "with FOLDER: publish to this topic in place of the handler's"
    ship.add_argument("--topic", metavar="TOPIC", help=words)
    words = "with FOLDER: in place of the handler's replicas and trusted_relays, have N relays sync"
    ship.add_argument("--replicas", type=whole_number(1, REPLICAS_MAX), metavar="N", help=words)
    ship.add_argument(
        "--wait-s",
        type=whole_number(1, 86_400),
        default=_WAIT_S,
        metavar="N",
        help="give up when nothing was stored for so many seconds (default %(default)s)",
    )
    add_quota(ship)
    add_encrypted(ship)
    add_encrypting_owner(ship)


def _prepare(arguments: argparse.Namespace) -> bool:
    arguments.names_relays = arguments.gateway is not None or arguments.context is not None
    return use_context(arguments)


def _list(arguments: argparse.Namespace) -> int:
    return _visit(arguments, None)


def _ship(arguments: argparse.Namespace) -> int:
    changes = arguments.new_key, arguments.topic, arguments.replicas, arguments.owner
    if not arguments.folders and any(changes):
        what = "--new-key, --topic, --replicas and --owner need a spool's folder"
        raise InputError(what, hint="`luxrelay logs list` shows the folders")
    status = _visit(arguments, chosen_relays(arguments))
    if not (status or arguments.folders or fs.exists(root := spools_folder(_key_file(arguments)))):
        raise InputError(f"no handler has used {root}", hint=_SAME_FOLDER)
    return status


def _key_file(arguments: argparse.Namespace) -> str:
    return "" if arguments.key is None else str(arguments.key.absolute())


def _visit(arguments: argparse.Namespace, relays: Connection | None) -> int:
    """List the spools, after shipping them if there are relays. One failure stops no other."""
    key_file = _key_file(arguments)
    root, status, rows = spools_folder(key_file), 0, list[dict[str, Any]]()
    for spool in _spools(arguments.folders, root, key_file, with_served=relays is None):
        is_chosen = bool(arguments.folders) or (spool.folder.parent == root and spool.is_own())
        row, trouble = _row(spool, even_if_empty=bool(arguments.folders)), ""
        if is_chosen:
            trouble = _handle(arguments, relays, spool)
        elif is_stranded(spool):
            trouble = describe_stranded(spool)
        if trouble:
            print(printable(f"luxrelay: {trouble}"), file=sys.stderr)
            status |= is_chosen or relays is not None or spool.folder == root
        if row is not None:
            rows.append({**row, "queued": spool.count()})
    if relays is not None:
        note_if_empty(root)
    if arguments.json:
        print_json({"spools": rows})
    elif rows:
        cells = [(x["topic"], x["queued"], ",".join(x["relays"]), x["folder"]) for x in rows]
        lines = [[printable(str(cell)) for cell in each] for each in cells]
        print(table(("topic", "queued", "relays", "folder"), lines))
    elif not status:
        absent = f"{root} does not exist; if you expect records, {_SAME_FOLDER}"
        places = ", ".join(map(str, arguments.folders or [root]))
        exists = arguments.folders or fs.exists(root)
        print(printable(f"no log records are queued in {places}" if exists else absent))
    return status


def _spools(
    named: Sequence[Path], root: Path, key_file: str, *, with_served: bool
) -> list[LogSpool]:
    """Return the named spools, where a user's folder stands for all in it; without names, all."""
    if not (root.is_absolute() or named):
        hint = (
            "give the handler's signing key with --key, its XDG_STATE_HOME, or the spool's folder"
        )
        raise InputError("the user has no writable home, so the spools are elsewhere", hint=hint)
    spools, folder = [], root.parent
    try:
        for folder in map(Path.resolve, named):
            is_users = USER_FOLDER.fullmatch(folder.name) and not fs.exists(folder / DESCRIPTION)
            if is_users:  # a running handler's records must not get another key, topic or relay
                found = spools_in(folder, of_any_user=True)
                spools += [each for each in found if with_served or not each.is_served()]
            else:
                spools.append(LogSpool(folder, of_any_user=True))
        return spools if named else list(spools_of_all_users(root, key_file))
    except OSError as error:
        what = f"{folder} cannot be read: {error.strerror}"
        raise InputError(what, hint=_SAME_FOLDER) from error


def _row(spool: LogSpool, *, even_if_empty: bool) -> dict[str, Any] | None:
    """Return what the table shows of a spool, apart from its count."""
    has_files = False
    with suppress(OSError):
        has_files = bool(spool.slots())
    if not (has_files or even_if_empty):
        return None
    row: dict[str, Any] = {"topic": "", "relays": [], "folder": str(spool.folder)}
    with suppress(ClientFileError):
        destination = LogDestination.read(spool.folder)
        row |= {"topic": destination.topic, "relays": destination.relays}
    return row


def _handle(arguments: argparse.Namespace, relays: Connection | None, spool: LogSpool) -> str:
    """Ship a spool if there are relays, else check it; return what went wrong, or empty."""
    try:
        if not (spool.slots() or arguments.folders):
            return ""
        if relays is None:
            LogDestination.read(spool.folder)
            spool.has_unstored()
            return ""
        destination = _destination(arguments, relays, spool)
        with _keeping_owner(spool):
            migrate(spool)
            if spool.pending() != {}:
                _ship_spool(arguments, relays, spool, destination)
            spool.sweep()
        if USER_FOLDER.fullmatch(spool.folder.parent.name):
            note_if_empty(spool.folder.parent, destination.key_file)
    except (LuxRelayError, OSError) as error:
        why = getattr(error, "strerror", None) or " ".join(str(error).split())
        return f"{spool.folder}: {why}"
    return ""


def _destination(
    arguments: argparse.Namespace, relays: Connection, spool: LogSpool
) -> LogDestination:
    """Return the spool's destination, with the changes that the options ask for."""
    try:
        destination = LogDestination.read(spool.folder)
    except NewerSpoolError:
        raise
    except ClientFileError as error:
        has_key = arguments.new_key or fs.exists(spool.folder / SPOOL_KEY)
        if not (arguments.topic and has_key):
            error.hint = (
                "start a handler with the spool's settings, or name this folder with --topic TOPIC "
                "and --new-key FILE, which may be the handler's key"
            )
            raise
        destination = LogDestination(topic=arguments.topic, relays=relays.urls)
    if arguments.replicas:
        destination = replace(destination, replicas=arguments.replicas, trusted_relays=())
    topic = checked_topic(arguments.topic or destination.topic)
    # Another topic keeps the handler's owner, so that no slip sends the records in clear text.
    owner = chosen_owners(arguments, [topic]).get(topic, b"").hex() or destination.owner
    owner = owner or checked_owners(relays.owners).get(topic, b"").hex()
    return replace(destination, topic=topic, owner=owner)


@contextmanager
def _keeping_owner(spool: LogSpool) -> Iterator[None]:
    """Give the files that root makes in another user's spool to that user, who may need them."""
    try:
        yield
    finally:
        if not spool.is_own():
            folder, owner = spool.folder, spool.folder.stat()
            for path in (*folder.iterdir(), *fs.glob(folder.parent, "lane-*.lock")):
                with suppress(OSError):  # only root can give a file away
                    found = path.lstat()
                    # The owner could have linked one of root's files into the folder.
                    if found.st_uid == os.geteuid() and found.st_nlink == 1:
                        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _ship_spool(
    arguments: argparse.Namespace, relays: Connection, spool: LogSpool, destination: LogDestination
) -> None:
    # The records must not go to another network unasked, nor the token to the spool's relays.
    given, saved = relay_places(relays.urls), relay_places(destination.relays)
    if not given <= saved:
        # The current context of whoever ships another user's spool may be of any network.
        is_named = spool.is_own() and spool.folder in map(Path.resolve, arguments.folders)
        what = f"its records are for {','.join(destination.relays)}"
        if not (is_named or (arguments.folders and arguments.names_relays)):
            hint = "give that as --gateway, or name this folder and give the other relays"
            raise InputError(what, hint=hint)
        words = f"luxrelay: {spool.folder}: {what}; sending them to {','.join(relays.urls)}"
        print(printable(words), file=sys.stderr)
    key: SigningKey | None
    if arguments.new_key is not None:
        key, key_file = read_key_file(arguments.new_key), str(arguments.new_key.absolute())
    else:
        key, key_file = _key_of(spool, destination, arguments.key)
    address = "" if key is None else _address(key)
    destination = replace(destination, sender=address, key_file=key_file)
    is_chosen = destination.replicas > 1 or destination.one_disk
    replicas = destination.replicas if is_chosen else arguments.replicas
    sender = make_sender(key, replicas=replicas, trusted_relays=destination.trusted_relays)
    if destination.encrypted or arguments.encrypted:
        sender.encrypted.add(destination.topic)
    sender.fee = chosen_payer(arguments, sender.key)
    network = destination.bound_network if given & saved else relays.bound_network
    relays = replace(relays, withhold_topics=destination.withhold_topics, bound_network=network)
    queue = LogQueue(LogRoute(destination, relays, sender), spool, 1, arguments.wait_s)
    try:
        if not queue.flush(arguments.wait_s):
            has_demands = destination.replicas > 1 or destination.trusted_relays
            hint = "if the relays have changed, name this folder and give --replicas"
            raise PublishError(
                queue.trouble or f"nothing was stored for {arguments.wait_s} s",
                hint=hint if has_demands and not arguments.replicas else None,
            )
    finally:
        queue.stop()


def _address(key: SigningKey) -> str:
    return sender_address(key.public_field).hex()


def _key_of(
    spool: LogSpool, destination: LogDestination, given: Path | None
) -> tuple[SigningKey | None, str]:
    """Return the handler's key and the file that it was given; None if the shipper has the key."""
    if not destination.sender and spool.is_own():
        return None, ""
    saved = Path(destination.key_file) if destination.sender else spool.folder / SPOOL_KEY
    candidates = [read_key_file(given)] if given and destination.sender else []
    with suppress(OSError, KeyFileError):
        # Another user's spool must not make us sign with a key that this user does not have.
        if spool.is_own() or saved.stat().st_uid == spool.folder.stat().st_uid:
            candidates.append(read_key_file(saved))
    if not destination.sender:  # the key was made at random, so any other is as good
        return candidates[0] if candidates else SigningKey.generate(), ""
    for key in candidates:
        if _address(key) == destination.sender:
            is_saved = spool.is_own() and fs.is_file(saved)
            return key, str(saved if is_saved or given is None else given.absolute())
    raise InputError(
        f"its records are to be signed by {destination.sender}",
        hint=(
            "give that key, or a copy of your own with mode 0600, with --key; if it is lost, name "
            "this folder and give --new-key FILE"
        ),
    )
