"""consortium: the steward's commands on a roster, and a member's view of the others."""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from luxrelay._cluster.consortium.roster import SUFFIX, Roster, peer_of, read_roster
from luxrelay._os.files import locked, write_whole
from luxrelay.bus import SigningKey
from luxrelay.cli._running_relay import status_of
from luxrelay.cli.arguments import SubParsers, add_command, local_path
from luxrelay.cli.output import print_json, printable, table
from luxrelay.cli.passphrase import add_passphrase_file, open_key
from luxrelay.errors import ConfigError, UsageError
from luxrelay.keyfile import create_key_file
from luxrelay.node.config import load_config


def register(commands: SubParsers) -> None:
    """Add the command."""
    consortium = commands.add_parser("consortium", help="run one network with other firms")
    actions = consortium.add_subparsers(dest="action", metavar="ACTION", required=True)

    def signing(
        name: str, summary: str, example: str, run: Callable[[argparse.Namespace], int]
    ) -> argparse.ArgumentParser:
        parser = add_command(actions, name, summary, f"luxrelay consortium {name} {example}", run)
        default = f"NAME{SUFFIX}" if run is _init else f"the only *{SUFFIX} in this folder"
        parser.add_argument(
            "--roster", type=local_path, metavar="FILE", help=f"the roster (default: {default})"
        )
        parser.add_argument(
            "--key",
            type=local_path,
            metavar="FILE",
            help="the steward's key (default: the roster's file with the ending .key)",
        )
        add_passphrase_file(parser)
        parser.add_argument("--json", action="store_true", help="print JSON")
        return parser

    summary = "write a roster without members, and the steward's key unless --key names one"
    init = signing("init", summary, "freight --share '/freight/**'", _init)
    init.add_argument("name", metavar="NAME", help="the consortium's name")
    init.add_argument(
        "--share",
        action="extend",
        nargs="+",
        required=True,
        metavar="PATTERN",
        help="topics and patterns that members may share",
    )
    summary = "sign a version with a new member, or with new relays or addresses of a member"
    add = signing("add", summary, "carrier /dns4/carrier.example/tcp/9640/p2p/12D3KooW…", _add)
    add.add_argument("member", metavar="MEMBER", help="the member's name")
    add.add_argument(
        "addresses",
        nargs="+",
        metavar="ADDRESS",
        help="what `luxrelay node id --address` prints; replaces that relay's earlier addresses",
    )
    summary = "sign a version without a member, or without some of its relays"
    remove = signing("remove", summary, "carrier", _remove)
    remove.add_argument("member", metavar="MEMBER", help="the member's name")
    remove.add_argument("relays", nargs="*", metavar="PEER_ID", help="remove only these relays")
    summary = "sign a version that shares these topics and patterns, and no others"
    share = signing("share", summary, "'/freight/**' '/customs/**'", _share)
    share.add_argument("share", nargs="+", metavar="PATTERN", help="a topic or a pattern")
    status = add_command(
        actions,
        "status",
        "list the members' relays with their links, lag and versions, as a running relay sees them",
        "luxrelay consortium status --config relay.toml",
        _status,
    )
    status.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the relay's TOML file"
    )
    status.add_argument("--json", action="store_true", help="print JSON")


def _init(arguments: argparse.Namespace) -> int:
    exists = arguments.key is not None and arguments.key.exists()
    key = open_key(arguments.key, arguments.passphrase_file) if exists else SigningKey.generate()
    if arguments.passphrase_file and not exists:
        hint = "make it with `luxrelay keys new FILE --passphrase`, and give it as --key"
        raise UsageError("only an existing key has a passphrase", where="--key", hint=hint)
    roster = Roster.signed(key, arguments.name, 1, list(dict.fromkeys(arguments.share)), {})
    path = arguments.roster or Path(roster.name + SUFFIX)
    if os.path.lexists(path) or not path.name:
        hint = "`luxrelay consortium add` changes a roster; for a new one, give another --roster"
        raise UsageError("the file already exists", where=str(path), hint=hint)
    key_path = arguments.key or path.with_suffix(".key")
    if not exists:
        create_key_file(key_path, key)
    with _writing(path):
        write_whole(path, roster.encoded, fresh=True, mode=0o644)
    notes = [
        f"{key_path} decides who reads: keep it off the relays, and keep a copy.",
        "Next, for each firm: luxrelay consortium add MEMBER ADDRESS/p2p/PEER_ID",
    ]
    _report(path, roster, notes, as_json=arguments.json)
    return 0


def _add(arguments: argparse.Namespace) -> int:
    with _next_version(arguments) as draft:
        given = list(dict.fromkeys(arguments.addresses))
        earlier = draft.members.get(arguments.member, [])
        kept = [each for each in earlier if peer_of(each) not in map(peer_of, given)]
        draft.members[arguments.member] = sorted([*kept, *given])
        draft.note = f"Send the file to {arguments.member}: a relay needs a version that lists it."
    return 0


def _remove(arguments: argparse.Namespace) -> int:
    name, gone = arguments.member, set(map(peer_of, arguments.relays))
    with _next_version(arguments) as draft:
        if name not in draft.members:
            hint = f"its members are: {', '.join(draft.members) or 'none'}"
            raise UsageError("the roster has no such member", where=name[:80], hint=hint)
        addresses = draft.members.pop(name)
        if unknown := gone - set(map(peer_of, addresses)):
            hint = f"its relays are: {', '.join(dict.fromkeys(map(peer_of, addresses)))}"
            raise UsageError(f"{name} has no such relay", where=min(unknown)[:80], hint=hint)
        if kept := [each for each in addresses if gone and peer_of(each) not in gone]:
            draft.members[name] = kept
        else:
            draft.note = (
                f"{name} keeps what it has received, and its signing keys stay valid. Owners of "
                "topics that it could write to: sign a policy without its keys, and run `luxrelay "
                "policy close`. Each firm: revoke the tokens that it has given to it, and "
                "replace its own roster file, to which a relay returns if it loses its data folder."
            )
    return 0


def _share(arguments: argparse.Namespace) -> int:
    with _next_version(arguments) as draft:
        dropped = [each for each in draft.share if each not in arguments.share]
        draft.share = list(dict.fromkeys(arguments.share))
        draft.note = "A topic crosses only where a firm's own consortium.share has it too."
        if dropped:
            draft.note = f"The roster no longer has {shlex.join(dropped)}. {draft.note}"
    return 0


@dataclass(slots=True)
class _NextRoster:
    share: list[str]
    members: dict[str, list[str]]
    note: str = ""
    """What the steward should do or know next."""


@contextmanager
def _next_version(arguments: argparse.Namespace) -> Iterator[_NextRoster]:
    """Sign and write what the block makes of the roster, if it differs."""
    path = arguments.roster or _only_roster()
    hint = "give the steward's file with --roster"
    steward = read_roster(path, hint).steward
    key_path = arguments.key or path.with_suffix(".key")
    if not key_path.exists():
        what, hint = "the steward's key is not here", "only the steward changes it; give --key"
        raise UsageError(what, where=str(key_path), hint=hint)
    key = open_key(key_path, arguments.passphrase_file)
    if key.public_field != steward:
        what, hint = f"this key has not signed {path}", "give the steward's with --key"
        raise UsageError(what, where=str(key_path), hint=hint)
    # Two commands at once would sign one number twice, and lose a change.
    with _writing(path), locked(path.with_name(f".{path.name}.lock")):
        old = read_roster(path, hint)
        draft = _NextRoster(list(old.share), {name: list(x) for name, x in old.members.items()})
        yield draft
        new = Roster.signed(key, old.name, old.version + 1, draft.share, draft.members)
        if (new.share, new.members) == (old.share, old.members):
            new, outcome = old, "It had this already."
        else:
            write_whole(path.resolve(), new.encoded, mode=0o644)
            outcome = "It spreads from any relay whose consortium.roster is this file or a copy."
    _report(path, new, [outcome, *filter(None, [draft.note])], as_json=arguments.json)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what, hint = f"cannot write the roster: {error.strerror}", "check its folder"
        raise ConfigError(what, where=str(path), hint=hint) from error


def _only_roster() -> Path:
    found = sorted(Path().glob(f"*{SUFFIX}"))
    if len(found) != 1:
        raise UsageError(
            f"this folder has {len(found) or 'no'} *{SUFFIX} files",
            where="--roster",
            hint="name one with --roster; `luxrelay consortium init` writes a new one",
        )
    return found[0]


def _report(path: Path, roster: Roster, notes: list[str], *, as_json: bool) -> None:
    if as_json:
        named = {"file": str(path), "name": roster.name, "version": roster.version}
        listed = {"share": roster.share, "members": roster.members, "notes": notes}
        print_json({**named, "steward": roster.steward_address, **listed})
        return
    lines = [
        f"{path}: version {roster.version} of {roster.name}",
        f"  steward  {roster.steward_address}",
        f"  share    {shlex.join(roster.share)}",
        f"  members  {', '.join(roster.members) or 'none'}",
        *notes,
    ]
    print("\n".join(map(printable, lines)))


def _status(arguments: argparse.Namespace) -> int:
    config, where = load_config(arguments.config, os.environ), str(arguments.config)
    if config.consortium.roster is None:
        raise UsageError("the relay has no roster", where=where, hint="set consortium.roster")
    status = status_of(config.data_dir) or {}
    if not (shown := status.get("consortium")):
        hint = f"on its machine, start it: luxrelay node run --config {shlex.quote(where)}"
        raise UsageError("no relay with this roster answers", where=where, hint=hint)
    if arguments.json:
        print_json(shown)
        return 0
    print(printable(f"{shown['name']}, version {shown['version']}, steward {shown['steward']}"))
    print(printable(f"share: {shlex.join(shown['share'])}"), end="\n\n")
    columns = "member", "peer_id", "link", "lag_messages", "lag_s"
    rows = [
        (*("?" if x[each] is None else x[each] for each in columns), x["version"] or "?")
        for x in shown["relays"]
    ]
    print(table(("member", "relay", "link", "lag", "lag s", "roster"), rows))
    for each in status["problems"]:
        if each["check"].startswith(("roster", "member")):
            print(printable(f"warning: {each['text']}; {each['remedy']}"))
    return 0
