"""The commands that write a roster's file."""

import argparse
import os
import shlex
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from pathlib import Path

from luxrelay.base.os import fs
from luxrelay.base.os.files import locked, write_whole
from luxrelay.bus import SigningKey
from luxrelay.bus.topics.patterns import is_name
from luxrelay.cli.cluster.member_relay import member_config
from luxrelay.cli.options.passphrase import open_key
from luxrelay.cli.process.output import print_json, printable
from luxrelay.errors import ConfigError, UsageError
from luxrelay.keyfile import create_key_file
from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.draft import RosterDraft
from luxrelay.node.cluster.consortium.files import (
    RosterFiles,
    conflicts_of,
    with_conflicts,
    write_branches,
)
from luxrelay.node.cluster.consortium.roster import (
    SUFFIX,
    Roster,
    check_patterns,
    overlapping,
    peer_of,
    read_roster,
    uncovered,
)


def init(arguments: argparse.Namespace) -> int:
    """Run `consortium init`."""
    exists = arguments.key is not None and fs.exists(arguments.key)
    key = open_key(arguments.key, arguments.passphrase_file) if exists else SigningKey.generate()
    if arguments.passphrase_file and not exists:
        hint = "make it with `luxrelay keys new FILE --passphrase`, and give it as --key"
        raise UsageError("only an existing key has a passphrase", where="--key", hint=hint)
    check_patterns(shared := list(dict.fromkeys(arguments.share)))
    roster = Roster.signed(key, arguments.name, 1, shared, {})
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
    _report(path, RosterBranches(roster), notes, as_json=arguments.json)
    return 0


def add(arguments: argparse.Namespace) -> int:
    """Run `consortium add`."""
    with _next_version(arguments) as (draft, notes):
        given = list(dict.fromkeys(arguments.addresses))
        earlier = draft.members.get(arguments.member, [])
        _require_relays(arguments.member, earlier, gone := set(map(peer_of, arguments.replaces)))
        # A new identity at a listed address replaces the old one, which may have been stolen.
        places = {_place_of(each) for each in given if each not in earlier}
        gone |= {peer_of(each) for each in earlier if _place_of(each) in places}
        gone -= (added := set(map(peer_of, given)))
        kept = [each for each in earlier if peer_of(each) not in gone | added]
        draft.members[arguments.member] = sorted([*kept, *given])
        if gone:
            notes.append(f"No longer admitted: {', '.join(sorted(gone))}.")
        if kept:
            notes.append(f"Still admitted: {', '.join(dict.fromkeys(map(peer_of, kept)))}.")
        if not earlier:
            notes.append(
                f"The stored past of every shared topic without a limit will cross to "
                f"{arguments.member}. Sign any limit before you pass this file on."
            )
        notes.append(f"Send the file to {arguments.member}: a relay needs a version that lists it.")
    return 0


def _place_of(address: str) -> str:
    return address.partition("/p2p/")[0].lower()


def _require_members(draft: RosterDraft, *names: str) -> None:
    if unknown := set(names) - draft.members.keys():
        hint = f"its members are: {', '.join(draft.members) or 'none'}"
        raise UsageError("the roster has no such member", where=min(unknown)[:80], hint=hint)


def _require_relays(member: str, addresses: Sequence[str], peers: set[str]) -> None:
    if unknown := peers - set(map(peer_of, addresses)):
        hint = f"its relays are: {', '.join(dict.fromkeys(map(peer_of, addresses))) or 'none'}"
        raise UsageError(f"{member} has no such relay", where=min(unknown)[:80], hint=hint)


def remove(arguments: argparse.Namespace) -> int:
    """Run `consortium remove`."""
    name, gone = arguments.member, set(map(peer_of, arguments.relays))
    with _next_version(arguments) as (draft, notes):
        _require_members(draft, name)
        _require_relays(name, addresses := draft.members.pop(name), gone)
        if kept := [each for each in addresses if gone and peer_of(each) not in gone]:
            draft.members[name] = kept
        else:
            notes.append(
                f"{name} keeps what it has received, and its signing keys stay valid. Owners of "
                "topics that it could write to: sign a policy without its keys, and run `luxrelay "
                "policy close`. Each firm: revoke the tokens that it has given to it, and "
                "replace its own roster file, to which a relay returns if it loses its data folder."
            )
    return 0


def share(arguments: argparse.Namespace) -> int:
    """Run `consortium share`."""
    with _next_version(arguments) as (draft, notes):
        dropped = [each for each in draft.share if each not in arguments.share]
        draft.share = list(dict.fromkeys(arguments.share))
        check_patterns(draft.share)
        if dropped:
            notes.append(f"The roster no longer has {shlex.join(dropped)}.")
        if wider := uncovered(draft.share, draft.before.share):
            notes.append(f"The stored past of {shlex.join(wider)} will cross too.")
        notes.append("A topic crosses only where a firm's own consortium.share has it too.")
        if draft.limits:
            notes.append("The limits stay.")
    return 0


def limit(arguments: argparse.Namespace) -> int:
    """Run `consortium limit`."""
    pattern, shown = arguments.pattern, shlex.quote(arguments.pattern)
    with _next_version(arguments) as (draft, notes):
        check_patterns(draft.share, [pattern])
        before, to = draft.limits.pop(pattern, None), frozenset(arguments.to or draft.members)
        _require_members(draft, *to)
        if arguments.lift and before is None:
            hint = f"its limits are: {shlex.join(draft.limits) or 'none'}"
            raise UsageError("the roster has no such limit", where=pattern[:80], hint=hint)
        if before is not None and (arguments.lift or to - before):
            readers = ", ".join(sorted(to - before)) or "later members"
            notes.append(f"The stored past of {shown} will cross to {readers}, and theirs too.")
        if others := overlapping(draft.limits, [pattern]):
            notes.append(f"Where it overlaps {shlex.join(others)}, those limits apply too.")
        if not arguments.lift:
            draft.limits[pattern] = to
            notes.extend(_limit_notes(draft, pattern))
    return 0


def _limit_notes(draft: RosterDraft, pattern: str) -> Iterator[str]:
    yield "All members see this entry, and the others keep what they have received so far."
    if not overlapping([pattern], draft.share):
        yield "The roster shares none of its topics yet; see `luxrelay consortium share`."
    below, to = f"{pattern}/**", draft.limits[pattern]
    if not pattern.endswith("**") and is_name(below) and uncovered([below], draft.limits):
        yield f"It does not cover the topics below it, such as {pattern}/replies."
    bare = pattern.removesuffix("/**")
    if bare and bare != pattern and uncovered([bare], draft.limits):
        command = shlex.join(["luxrelay", "consortium", "limit", bare, "--to", *sorted(to)])
        yield f"It does not cover {bare} itself; to limit that too, run `{command}`."


def merge(arguments: argparse.Namespace) -> int:
    """Run `consortium merge`."""
    with _next_version(arguments, arguments.copies) as (draft, _):
        if not draft.share:
            hint = "run `luxrelay consortium share` with the patterns that you want, on each copy"
            raise UsageError("the copies have no shared topic in common", hint=hint)
    return 0


def fetch(arguments: argparse.Namespace) -> int:
    """Run `consortium fetch`."""
    roster = in_force = RosterFiles(*member_config(arguments.config)).at_start
    path, notes = arguments.roster or Path(roster.newest.name + SUFFIX), []
    if not path.name:
        raise UsageError("this is a folder", where="--roster", hint="name a file")
    with _changing(path):
        if fs.exists(path):  # it may have a change that no relay has seen
            roster = _joined(roster, path)
        write_branches(path, roster, 0o644)
    if roster is not in_force:
        notes.append(
            f"The file has changes that the relay's version {in_force.newest.version} lacks."
        )
    if roster.others:
        notes.append(
            f"{conflicts_of(path)} has versions from different copies. Keep it beside the roster, "
            "and run `luxrelay consortium merge` with the steward's key."
        )
    _report(path, roster, notes, as_json=arguments.json)
    return 0


def _joined(roster: RosterBranches, path: Path) -> RosterBranches:
    hint = f"give a copy of the roster of {roster.newest.name}"
    if not (other := read_roster(path, hint)).is_version_of(roster.newest):
        raise UsageError("it is of another consortium or steward", where=str(path), hint=hint)
    return roster.joined(with_conflicts(other, path).versions)


@contextmanager
def _next_version(
    arguments: argparse.Namespace, copies: Sequence[Path] = ()
) -> Iterator[tuple[RosterDraft, list[str]]]:
    """Sign and write what the block makes of the roster, if it differs; print its notes."""
    path = arguments.roster or _only_roster()
    hint = "give the steward's file with --roster"
    steward = read_roster(path, hint).steward
    key_path = arguments.key or path.with_suffix(".key")
    if not fs.exists(key_path):
        what, hint = "the steward's key is not here", "only the steward changes it; give --key"
        raise UsageError(what, where=str(key_path), hint=hint)
    key = open_key(key_path, arguments.passphrase_file)
    if key.public_field != steward:
        what, hint = f"this key has not signed {path}", "give the steward's with --key"
        raise UsageError(what, where=str(key_path), hint=hint)
    with _changing(path):
        own = with_conflicts(read_roster(path, hint), path)
        draft, notes = RosterDraft(old := reduce(_joined, copies, own)), list[str]()
        yield draft, notes
        new = RosterBranches(draft.signed(key, time.time_ns() // 1000))
        if new.terms == old.terms and not old.others:
            new = old
        if new is not own:
            write_branches(path, new, 0o644)
    if old.others:
        notes.append("It combines several copies. Check where they differ, and correct any of it:")
        notes += [f"  {each}" for each in old.differences]
    outcome = (
        "Copy it over the consortium.roster of any linked relay, which passes it on; "
        "`luxrelay consortium status` shows whether it is taken."
    )
    notes.insert(0, "It had this already." if new is own else outcome)
    _report(path, new, notes, as_json=arguments.json)


@contextmanager
def _changing(path: Path) -> Iterator[None]:
    # Two commands at once would sign one number twice, and lose a change.
    with _writing(path), locked(path.with_name(f".{path.name}.lock")):
        yield


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what, hint = f"cannot write the roster: {error.strerror}", "check its folder"
        raise ConfigError(what, where=str(path), hint=hint) from error


def _only_roster() -> Path:
    found = sorted(fs.glob(Path(), f"*{SUFFIX}"))
    if len(found) != 1:
        raise UsageError(
            f"this folder has {len(found) or 'no'} *{SUFFIX} files",
            where="--roster",
            hint="name one with --roster; `luxrelay consortium init` writes a new one",
        )
    return found[0]


def limit_text(pattern: str, to: Iterable[str]) -> str:
    """Return a limit as the commands show it."""
    return f"{shlex.quote(pattern)} to {', '.join(sorted(to)) or 'nobody'}"


def _report(path: Path, roster: RosterBranches, notes: list[str], *, as_json: bool) -> None:
    newest, limits = roster.newest, {k: sorted(v) for k, v in sorted(roster.limits.items())}
    if as_json:
        named = {"file": str(path), "name": newest.name, "version": newest.version}
        listed = {"share": roster.share, "members": roster.members, "limits": limits}
        print_json({**named, "steward": newest.steward_address, **listed, "notes": notes})
        return
    lines = [
        f"{path}: version {newest.version} of {newest.name}",
        f"  steward  {newest.steward_address}",
        f"  share    {shlex.join(roster.share)}",
        f"  members  {', '.join(roster.members) or 'none'}",
        *(f"  limit    {limit_text(*each)}" for each in limits.items()),
        *notes,
    ]
    print("\n".join(map(printable, lines)))
