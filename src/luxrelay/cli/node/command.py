"""node init, id, check, run, repair, erase and token: one relay from its configuration file."""

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from luxrelay.cli.erase import local as _node_erase
from luxrelay.cli.node import repair as _node_repair
from luxrelay.cli.node import token
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.process.loading import lasting_imports
from luxrelay.cli.process.output import print_json, printable
from luxrelay.errors import ConfigError, NodeError, UsageError
from luxrelay.keyfile import read_key_file
from luxrelay.node.config.loading import NodeConfig, load_config, problems_of, unknown_variables
from luxrelay.node.config.retention import deletion_warnings
from luxrelay.node.config.settings import PROFILES
from luxrelay.node.config.template import commented_file
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.folder import IDENTITY_FILE, DataFolder, peer_id_of
from luxrelay.node.health.open_paths import open_paths
from luxrelay.node.net.names import ANY_HOST
from luxrelay.node.parts.certificates import key_file_doubts

_FILE: Final = "relay.toml"


def register(commands: SubParsers) -> None:
    """Add the command."""
    node = commands.add_parser(
        "node", help="create and check a relay's configuration, and run the relay"
    )
    actions = node.add_subparsers(dest="action", metavar="ACTION", required=True)
    for name, summary, run in (
        ("run", "run a relay until SIGTERM or Ctrl-C", _run),
        (
            "check",
            "check a configuration and the files that a start reads; report all problems",
            _check,
        ),
    ):
        parser = add_command(actions, name, summary, f"luxrelay node {name} --config {_FILE}", run)
        parser.add_argument(
            "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
        )
    parser.add_argument("--json", action="store_true", help="print JSON")  # check, the last one
    init = add_command(
        actions,
        "init",
        "write a commented configuration file with every key and its default, and the relay's "
        "identity key",
        f"luxrelay node init --profile relay --topic /chat/1/room --out {_FILE}",
        _init,
    )
    init.add_argument(
        "--profile",
        choices=sorted(PROFILES),
        default="relay",
        help="the kind of node (default %(default)s)",
    )
    init.add_argument(
        "--topic",
        action="append",
        default=[],
        metavar="TEXT",
        help="content topic to carry; repeatable",
    )
    init.add_argument(
        "--out",
        type=local_path,
        default=Path(_FILE),
        metavar="FILE",
        help="file to write (default %(default)s)",
    )
    show = add_command(
        actions,
        "id",
        "print a relay's peer id, also before its first start; a missing identity key is made",
        f"luxrelay node id --config {_FILE}",
        _id,
    )
    show.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
    )
    show.add_argument(
        "--address",
        action="store_true",
        help="print the addresses at which other relays dial it, each with the peer id",
    )
    show.add_argument("--json", action="store_true", help="print JSON")
    _node_repair.register(actions)
    _node_erase.register(actions)
    token.register(actions)


def _run(arguments: argparse.Namespace) -> int:
    with lasting_imports():
        from luxrelay.node.node import run_node  # noqa: PLC0415  libp2p takes seconds to import

    def read() -> NodeConfig:
        return load_config(arguments.config, os.environ)

    config = read()
    return run_node(config, read, early=arguments.early, doubts=unknown_variables(os.environ))


def _id(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    if config.keys_dir is None:
        identity = DataFolder(config.data_dir).identity()
    else:  # the data folder may be on another machine
        identity = read_key_file(config.keys_dir / IDENTITY_FILE)
    peer_id = peer_id_of(identity)
    addresses = [f"{x}/p2p/{peer_id}" for x in _dialled_at(config)] if arguments.address else []
    if arguments.json:
        print_json({"peerId": peer_id} | ({"addresses": addresses} if addresses else {}))
    else:
        print("\n".join(addresses) or peer_id)
    return 0


def _dialled_at(config: NodeConfig) -> Sequence[str]:
    fixed = [
        each
        for each in config.gossip_listen
        if each.split("/")[2] not in ANY_HOST and int(each.split("/")[4])
    ]
    if not (addresses := config.peering.announce or fixed):
        hint = (
            'name it, as in [gossip] announce = ["/ip4/192.0.2.1/tcp/9640"]; a /dns4 name serves '
            "only the peers that have it in their configuration or their roster"
        )
        raise ConfigError("gossip.listen does not say where others reach the relay", hint=hint)
    return addresses


def _check(arguments: argparse.Namespace) -> int:
    from luxrelay.node.certificates.in_use import Certificates  # noqa: PLC0415  imports libp2p
    from luxrelay.node.lifecycle.preflight import peer_doubts, start_problems  # noqa: PLC0415

    problems = problems_of(arguments.config, os.environ)
    config = None if problems else load_config(arguments.config, os.environ)
    problems += start_problems(config, wall_ms()) if config else ()
    doubts = [*unknown_variables(os.environ), *(config.warnings if config else ())]
    doubts += [*key_file_doubts(config.gateway), *open_paths(config)] if config else ()
    doubts += [*deletion_warnings(config, wall_ms()), *peer_doubts(config)] if config else ()
    for each in Certificates(config, wall_ms).problems() if config else ():
        if each.failing:
            problems.append(ConfigError(each.text, where=str(arguments.config), hint=each.remedy))
        else:
            doubts.append(f"{each.text}; {each.remedy}")
    if arguments.json:
        shown = [{"where": p.where, "what": p.what, "hint": p.hint} for p in problems]
        print_json({"problems": shown, "doubts": doubts})
        return 1 if problems else 0
    for doubt in doubts:
        print(f"luxrelay: {printable(doubt)}", file=sys.stderr)
    if config is None or problems:
        for problem in problems:
            print(f"luxrelay: {printable(str(problem))}", file=sys.stderr)
        return 1
    print(f"{arguments.config}: well-formed; profile {config.profile}, {_carried(config)}")
    return 0


def _carried(config: NodeConfig) -> str:
    count = len(config.namespaces)
    if config.following.carry == "open":
        return f"{count} namespaces, and any other whose policy is known"
    if config.patterns:
        return f"{count} namespaces, and the topics of {printable(', '.join(config.patterns))}"
    if not count:
        return "no namespaces: it accepts no messages until one is listed or followed"
    return "1 namespace" if count == 1 else f"{count} namespaces"


def _init(arguments: argparse.Namespace) -> int:
    text = commented_file(arguments.profile, arguments.topic)
    try:
        with arguments.out.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError as error:
        raise UsageError(
            "the file already exists", where=str(arguments.out), hint="give another with --out"
        ) from error
    except OSError as error:
        raise ConfigError(
            f"cannot write the file: {error.strerror}", where=str(arguments.out)
        ) from error
    try:
        folder = DataFolder(load_config(arguments.out).data_dir)
        peer_id = peer_id_of(folder.identity())
    except ConfigError, NodeError:
        arguments.out.unlink()  # so that the command may be given again
        raise
    identity = folder.path / IDENTITY_FILE
    print(f"wrote {arguments.out} and {identity}, the relay's identity key")
    print(f"peer id: {peer_id}")
    print(f"next: luxrelay node run --config {arguments.out}")
    return 0
