"""cluster add, cluster remove and cluster can-stop: changing a cluster that runs."""

import argparse
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_timeout,
    local_path,
    whole_number,
)
from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import print_json, printable
from luxrelay.client.connection import RELAYS_MAX
from luxrelay.errors import ConfigError, LuxRelayError, UsageError
from luxrelay.node.config.loading import load_config
from luxrelay.node.core.resolved.retirement import RETIRED_FILE
from luxrelay.node.deployment.certificates import AUTHORITY_KEY_FILE
from luxrelay.node.deployment.folder import (
    ClusterMember,
    add_member,
    members_of,
    remove_member,
    runs_in_containers,
)
from luxrelay.node.folder import STORE_FOLDER

_AGAIN_S: Final = 2.0


def register(actions: SubParsers) -> None:
    """Add the actions."""
    add = add_command(
        actions,
        "add",
        "write the configuration, keys, tokens and certificate of one more relay, and name it in "
        "the others' files",
        "luxrelay cluster add --dir production --host 192.0.2.4",
        _add,
    )
    add.add_argument(
        "--host", metavar="HOST", help="its host name or IP address (default: loopback)"
    )
    add.add_argument(
        "--port",
        type=whole_number(1, 65_535),
        metavar="N",
        help="port of its gateway (default: as the first relay, or the next on a shared host)",
    )
    add_authority_key(add)
    remove = add_command(
        actions,
        "remove",
        "take a stopped relay out of the others' files",
        "luxrelay cluster remove relay-1 --dir production",
        _remove,
    )
    remove.add_argument("name", metavar="NAME", help="the relay's folder, such as relay-1")
    for parser in (add, remove):
        add_folder(parser)
    _register_can_stop(actions)


def add_authority_key(parser: argparse.ArgumentParser) -> None:
    """Add the option of a command that signs certificates."""
    parser.add_argument(
        "--ca-key",
        type=local_path,
        metavar="FILE",
        help=f"the authority's key (default: {AUTHORITY_KEY_FILE} in the folder)",
    )


def add_folder(parser: argparse.ArgumentParser) -> None:
    """Add the options of a command that changes a cluster's folder."""
    parser.add_argument(
        "--dir",
        type=local_path,
        default=Path("cluster"),
        metavar="FOLDER",
        help="the folder that `cluster init` wrote (default %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _register_can_stop(actions: SubParsers) -> None:
    parser = add_command(
        actions,
        "can-stop",
        "say whether enough ready peers hold a relay's messages and reach each other; exit 1 "
        "if it must not be stopped",
        "luxrelay cluster can-stop --config relay.toml",
        _can_stop,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the relay's TOML file"
    )
    parser.add_argument(
        "--replicas",
        type=whole_number(1, RELAYS_MAX),
        default=2,
        metavar="N",
        help="peers that must be left: the replicas that publishers ask for (default %(default)s)",
    )
    parser.add_argument(
        "--wait-s",
        type=whole_number(0, 7 * 86_400),
        default=0,
        metavar="N",
        help="ask again for so many seconds until the answer is yes (default %(default)s)",
    )
    add_timeout(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def _can_stop(arguments: argparse.Namespace) -> int:
    from luxrelay.node.deployment.can_stop import can_stop  # noqa: PLC0415  the other actions need no gRPC

    config = load_config(arguments.config, os.environ)
    deadline = Deadline(arguments.wait_s)
    while True:
        try:
            verdict = can_stop(config, arguments.replicas, arguments.timeout_s)
        except LuxRelayError:
            # A busy store may open next time, and a hook that fails stops the relay at once.
            if deadline.pause(_AGAIN_S):
                continue
            raise
        hopeless = len(config.sync_peers) < arguments.replicas
        if not verdict.objections or hopeless or not deadline.pause(_AGAIN_S):
            break
    if arguments.json:
        peers = [{"address": x.address, "counts": x.counts, "state": x.text} for x in verdict.peers]
        said = {"objections": verdict.objections, "notes": verdict.notes}
        print_json({"canStop": not verdict.objections, **said, "peers": peers})
    else:
        lines = [*(f"{each.address} {each.text}" for each in verdict.peers), *verdict.notes]
        answer = [f"no: {each}" for each in verdict.objections]
        if verdict.is_alone:
            answer = [f"yes: {config.name} can be restarted now, but must keep its store"]
        elif not answer:
            lines += ["Only if you will remove it or replace its disk, first run:"]
            lines += [f"  luxrelay cluster retire --config {shlex.quote(str(arguments.config))}"]
        print_lines([*lines, *(answer or [f"yes: {config.name} can be stopped now"])])
    return 1 if verdict.objections else 0


def _changeable_members(folder: Path) -> list[ClusterMember]:
    if runs_in_containers(folder):
        raise UsageError(
            "a cluster in containers keeps the relays that it was written with",
            where=str(folder),
            hint="to replace a relay, run `luxrelay cluster retire` in its container, then delete "
            "its data volume: it keeps its identity and refills",
        )
    return members_of(folder)


def _add(arguments: argparse.Namespace) -> int:
    folder: Path = arguments.dir
    others = _changeable_members(folder)
    if len(others) >= RELAYS_MAX:
        raise UsageError(f"clients take {RELAYS_MAX} relays at most", where=str(folder), hint="")
    with writing(folder):
        key = arguments.ca_key or folder / AUTHORITY_KEY_FILE
        added = add_member(folder, arguments.host, arguments.port, key)
    copy = "Start it:" if added.place.is_local else "Copy its folder to its host, and start it:"
    first = [
        f"Wrote {added.path.parent}, with the peer id {added.peer_id}. {copy}",
        f"  luxrelay node run --config {shlex.quote(str(added.path))}",
    ]
    # Last, because a relay takes a listed one for a partner unless gossip.peers has it too.
    last = _for_the_steward(added, f"add MEMBER {added.gossip}", "After those restarts, ask")
    _report(arguments, added, others, [*others, added], (first, last))
    return 0


def _remove(arguments: argparse.Namespace) -> int:
    members = _changeable_members(arguments.dir)
    gone = next((each for each in members if each.name == arguments.name), None)
    if gone is None:
        hint = f"give one of {', '.join(each.name for each in members)}"
        raise UsageError(f"there is no {arguments.name[:80]!r}", where="NAME", hint=hint)
    others = [each for each in members if each is not gone]
    if len(others) < 2:
        raise UsageError("a cluster has at least two relays", hint="add the new relay first")
    if status_of(gone.config.data_dir) is not None:
        hint = (
            f"stop it after `luxrelay cluster can-stop --config {gone.path}` and `cluster retire`"
        )
        raise UsageError(f"{gone.name} is running", hint=hint)
    with writing(arguments.dir):
        remove_member(gone, others)
    first = [f"Removed {gone.name}. Delete {gone.path.parent} and its copies: they hold its keys."]
    store = gone.config.data_dir / STORE_FOLDER
    if fs.is_dir(store) and not fs.exists(store / RETIRED_FILE):
        first += ["It was not retired, so the others will report a possible loss."]
    else:
        first += ["Unless `cluster retire` has said yes, the others will report a possible loss."]
    last = _for_the_steward(gone, f"remove MEMBER {gone.peer_id}", "Now or later, ask")
    _report(arguments, gone, others, others, (first, last))
    return 0


def _for_the_steward(relay: ClusterMember, action: str, ask: str) -> list[str]:
    if relay.config.consortium.roster is None:
        return []
    return [f"{ask} the consortium's steward to run:", f"  luxrelay consortium {action}"]


@contextmanager
def writing(folder: Path) -> Iterator[None]:
    """Report a file that cannot be written."""
    try:
        yield
    except OSError as error:
        what = f"cannot write the folder: {error.strerror}"
        raise ConfigError(what, where=str(error.filename or folder), hint="") from error


def _report(
    arguments: argparse.Namespace,
    changed: ClusterMember,
    restarted: Sequence[ClusterMember],
    members: Sequence[ClusterMember],
    around: tuple[Sequence[str], Sequence[str]],
) -> None:
    urls, files = [each.url for each in members], [str(each.path) for each in restarted]
    if arguments.json:
        relay = {"name": changed.name, "gateway": changed.url, "peerId": changed.peer_id}
        print_json({**relay, "config": str(changed.path), "restart": files, "gateways": urls})
        return
    copy = "" if changed.place.is_local else "copy its changed file to its host, and "
    lines = [*around[0], f"Then, for one relay at a time, {copy}restart it when this says yes:"]
    # With a roster, no relay admits a new one before the first restart.
    first_peers = len(restarted if changed.config.consortium.roster else members) - 1
    for number, file in enumerate(files):
        replicas = " --replicas 1" * ((len(members) - 1 if number else first_peers) < 2)
        lines += [f"  luxrelay cluster can-stop --config {shlex.quote(file)}{replicas}"]
    print_lines(
        [*lines, *around[1], "Give applications the new list of relays:", f"  {','.join(urls)}"]
    )


def print_lines(lines: Sequence[str]) -> None:
    """Print lines that may contain a user's text."""
    print("\n".join(map(printable, lines)))
