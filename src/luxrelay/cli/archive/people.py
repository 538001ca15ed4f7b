"""archive name and archive erase: topics and people by their names."""

import argparse
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.textfile import read_text
from luxrelay.cli.archive.arguments import (
    _showing_steps,
    add_action,
    add_out,
    open_session,
    removed,
    show,
)
from luxrelay.cli.options.arguments import SubParsers, add_command, hex_bytes, local_path
from luxrelay.errors import InputError, UsageError

LIST_BYTES_MAX: Final = 64 * 1024 * 1024
"""Largest file of names or senders."""


def register_people(actions: SubParsers) -> None:
    """Add both commands."""
    name = add_command(
        actions,
        "name",
        "record the names of topics and people in the archive; needs no Java",
        "luxrelay archive name --out archive --topic /chat/1/room",
        _name,
    )
    add_out(name)
    for one, several, form, words in (
        ("--topic", "--topics", "TEXT", "a content topic"),
        ("--person", "--people", "HEX=NAME", "an address or key field, and its name"),
    ):
        name.add_argument(
            one, action="append", default=[], metavar=form, help=f"{words}; repeatable"
        )
        name.add_argument(several, type=local_path, metavar="FILE", help=f"one {one} a line")
    name.add_argument("--json", action="store_true", help="print JSON")
    erase = add_action(
        actions,
        "erase",
        "permanently delete messages: by id, sender, namespace or erasure order",
        " --namespace HEX --yes",
        _erase,
    )
    what = erase.add_mutually_exclusive_group(required=True)
    what.add_argument(
        "--namespace", metavar="HEX", help="id of one namespace or lane, 40 hex digits"
    )
    what.add_argument(
        "--sender",
        action="append",
        metavar="WHO",
        help="an address, a key field, or a name (all its signing keys); repeatable",
    )
    what.add_argument(
        "--list", type=local_path, metavar="FILE", help="file with one --sender value per line"
    )
    what.add_argument(
        "--message", action="append", metavar="ID", help="a message's or record's id; repeatable"
    )
    what.add_argument(
        "--orders", type=local_path, metavar="FILE", help="erasures.jsonl of a relay's data folder"
    )
    erase.add_argument(
        "--signer",
        action="append",
        default=[],
        metavar="HEX",
        help="with --orders: a key of node.erase_keys; repeatable",
    )
    erase.add_argument(
        "--whole-pack",
        action="store_true",
        help="with a single --message: erase that pack, or that of a record that cannot go alone",
    )
    erase.add_argument("--dry-run", action="store_true", help="only count what would be deleted")
    erase.add_argument(
        "--only-writer",
        action="store_true",
        help="no other program is writing to the tables: also delete recent uncommitted files",
    )
    erase.add_argument(
        "--allow-unmatched",
        action="store_true",
        help="accept a target of which the archive has nothing, and keep its later messages out",
    )
    erase.add_argument("--yes", action="store_true", help="confirm permanent deletion")
    erase.add_argument("--json", action="store_true", help="print JSON")


def _name(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.names import add_names, address_of  # noqa: PLC0415  with the extra only

    topics = {*arguments.topic, *_lines(arguments.topics)}
    people: dict[bytes, str] = {}
    for line in (*arguments.person, *_lines(arguments.people)):
        sender, equals, name = (part.strip() for part in line.partition("="))
        if not equals:
            raise UsageError("write HEX=NAME", where=line[:80])
        if people.setdefault(address_of(sender), name) != name:
            raise UsageError("one sender has two names", where=sender[:80])
    if not (topics or people):
        raise UsageError("give --topic, --topics, --person or --people", where="archive name")
    with _showing_steps():
        add_names(arguments.out, topics=topics, people=people)
    show(arguments, {"topics": len(topics), "senders": len(people)})
    return 0


def _erase(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.names import addresses_of  # noqa: PLC0415  with the extra only
    from luxrelay.archive.upkeep.maintenance import erase  # noqa: PLC0415  as above

    namespace, senders = None, []
    content_ids = [hex_bytes(each, 32, "--message") for each in arguments.message or ()]
    if arguments.namespace is not None:
        namespace = hex_bytes(arguments.namespace, 20, "--namespace")
    elif arguments.orders is None and not content_ids:
        senders = addresses_of(arguments.out, arguments.sender or _lines(arguments.list))
    signers = [hex_bytes(each, None, "--signer") for each in arguments.signer]
    if bool(signers) != (arguments.orders is not None):
        hint = "give the key of node.erase_keys, so that no relay can forge an order"
        raise UsageError("--orders and --signer belong together", where="--signer", hint=hint)
    if not (arguments.yes or arguments.dry_run):
        raise UsageError(
            "erasing cannot be undone", where="--yes", hint="confirm with --yes, or try --dry-run"
        )
    with open_session(arguments) as session:
        done = erase(
            session,
            out=arguments.out,
            namespace_id=namespace,
            senders=senders,
            dry_run=arguments.dry_run,
            orders=arguments.orders,
            signers=signers,
            only_writer=arguments.only_writer,
            allow_unmatched=arguments.allow_unmatched,
            content_ids=content_ids,
            whole_pack=arguments.whole_pack,
        )
    more = {"senders": len(senders), "dryRun": arguments.dry_run, "runId": done.run_id}
    show(arguments, removed(done) | {"recordsOfPacks": done.records} | more)
    return 0


def _lines(path: Path | None) -> list[str]:
    """Return the lines of a file that are not empty."""
    if path is None:
        return []
    try:
        text = read_text(path, LIST_BYTES_MAX)
    except OSError as error:
        raise InputError(f"the list cannot be read: {error.strerror}", where=str(path)) from error
    lines = [line.strip() for line in text.split("\n") if line.strip()]
    if not lines:
        raise InputError("the list is empty", where=str(path))
    return lines
