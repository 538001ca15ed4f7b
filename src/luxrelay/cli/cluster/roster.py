"""What `cluster init` adds for a firm that is a member of a consortium, or is about to be."""

import argparse
import os
import shlex
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.cli.options.arguments import local_path
from luxrelay.errors import ConfigError, UsageError
from luxrelay.node.cluster.consortium.roster import read_roster
from luxrelay.node.deployment.plan import ClusterPlan

_HINT = "give the file that the steward has sent, or the name under which you will save it"


def add_options(init: argparse.ArgumentParser) -> None:
    """Add --roster and --share."""
    init.add_argument(
        "--roster",
        type=local_path,
        metavar="FILE",
        help="join the consortium of this roster, which need not exist yet; one relay is enough",
    )
    init.add_argument(
        "--share",
        action="append",
        default=[],
        metavar="PATTERN",
        help="topic or pattern to exchange with the consortium's other members; repeatable",
    )


def joined(plan: ClusterPlan, arguments: argparse.Namespace) -> ClusterPlan:
    """Return the plan with the consortium that the options name, if any."""
    path: Path | None = arguments.roster
    if bool(path) != bool(arguments.share):
        raise UsageError("--roster and --share belong together", hint="give both, or neither")
    if path is None:
        return plan
    if plan.in_containers:
        what = "other firms cannot reach containers at the addresses that this command chooses"
        hint = "leave it out; then publish each gossip port, mount the roster and add [consortium]"
        raise UsageError(what, where="--roster", hint=hint)
    if fs.exists(path):
        read_roster(path, _HINT)
    # Relays on this machine watch the file itself; others get a copy with their folders.
    home = arguments.out.resolve() / plan.relays[0].name
    seen = os.path.relpath(path.parent.resolve() / path.name, home)
    named = seen if plan.relays[0].is_local else path.name
    # A client may list a partner's relay beside its own, and refuses two ids of networks.
    return replace(plan, roster=named, share=list(dict.fromkeys(arguments.share)), network_id="")


def copy_roster(plan: ClusterPlan, arguments: argparse.Namespace) -> None:
    """Put the roster where the relays' files name it, if it exists."""
    if plan.roster and fs.exists(arguments.roster):
        for path in _missing(plan, arguments.out):
            try:
                write_whole(path, read_roster(arguments.roster, _HINT).encoded)
            except OSError as error:
                what, hint = f"cannot write the roster: {error.strerror}", "copy it there"
                raise ConfigError(what, where=str(path), hint=hint) from error


def addresses(plan: ClusterPlan, peer_ids: Mapping[str, str]) -> list[str]:
    """Return what the steward needs of this firm."""
    return [f"{each.gossip_address()}/p2p/{peer_ids[each.name]}" for each in plan.relays]


def next_steps(plan: ClusterPlan, peer_ids: Mapping[str, str], out: Path) -> list[str]:
    """Return the lines that say how to get into the roster."""
    if not plan.roster:
        return []
    return [
        "",
        "Ask the steward to add this firm:",
        f"  luxrelay consortium add MEMBER {' '.join(addresses(plan, peer_ids))}",
        f"Save the roster that comes back as {shlex.join(map(str, _places(plan, out)))}",
    ]


def _places(plan: ClusterPlan, out: Path) -> list[Path]:
    paths = (out.resolve() / each.name / plan.roster for each in plan.relays)
    return list(dict.fromkeys(Path(os.path.relpath(each)) for each in paths))


def _missing(plan: ClusterPlan, out: Path) -> list[Path]:
    return [path for path in _places(plan, out) if not fs.exists(path)]
