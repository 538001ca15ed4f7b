"""consortium: the steward's commands on a roster, and a member's view of the others."""

import argparse
import shlex
from collections.abc import Callable

from luxrelay.base.times import utc_text
from luxrelay.bus.model.resolution import PossibleLoss
from luxrelay.cli.cluster import steward
from luxrelay.cli.cluster.member_relay import member_status
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.options.passphrase import add_passphrase_file
from luxrelay.cli.process.output import payload_line, print_json, printable, table
from luxrelay.cli.resolved import loss_line
from luxrelay.node.cluster.consortium.roster import SUFFIX


def register(commands: SubParsers) -> None:
    """Add the command."""
    consortium = commands.add_parser("consortium", help="run one network with other firms")
    actions = consortium.add_subparsers(dest="action", metavar="ACTION", required=True)

    def signing(
        name: str, summary: str, example: str, run: Callable[[argparse.Namespace], int]
    ) -> argparse.ArgumentParser:
        parser = add_command(actions, name, summary, f"luxrelay consortium {name} {example}", run)
        default = f"NAME{SUFFIX}" if name == "init" else f"the only *{SUFFIX} in this folder"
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
    init = signing("init", summary, "freight --share '/freight/**'", steward.init)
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
    add = signing(
        "add", summary, "carrier /dns4/carrier.example/tcp/9640/p2p/12D3KooW…", steward.add
    )
    add.add_argument("member", metavar="MEMBER", help="the member's name")
    add.add_argument(
        "addresses",
        nargs="+",
        metavar="ADDRESS",
        help="what `luxrelay node id --address` prints; replaces that relay's earlier addresses, "
        "and another relay of the member at the same address",
    )
    add.add_argument(
        "--replaces",
        action="append",
        default=[],
        metavar="PEER_ID",
        help="remove this relay of the member in the same version; repeatable",
    )
    summary = "sign a version without a member, or without some of its relays"
    remove = signing("remove", summary, "carrier", steward.remove)
    remove.add_argument("member", metavar="MEMBER", help="the member's name")
    remove.add_argument("relays", nargs="*", metavar="PEER_ID", help="remove only these relays")
    summary = "sign a version that shares these topics and patterns, and no others"
    share = signing("share", summary, "'/freight/**' '/customs/**'", steward.share)
    share.add_argument("share", nargs="+", metavar="PATTERN", help="a topic or a pattern")
    summary = "sign a version in which only some members get a shared topic, or lift such a limit"
    _add_limit(signing("limit", summary, "'/freight/north/**' --to shipper north", steward.limit))
    summary = "sign a version that ends a conflict between copies of the roster"
    merge = signing("merge", summary, "backup/freight.roster", steward.merge)
    merge.add_argument(
        "copies",
        nargs="*",
        type=local_path,
        metavar="FILE",
        help="other copies; what `consortium fetch` has written beside a roster always counts",
    )
    fetch = add_command(
        actions,
        "fetch",
        "write the roster that is in force at a relay of this machine",
        "luxrelay consortium fetch --config relay.toml --roster freight.roster",
        steward.fetch,
    )
    fetch.add_argument(
        "--roster",
        type=local_path,
        metavar="FILE",
        help=f"the file to write or update (default: NAME{SUFFIX})",
    )
    status = add_command(
        actions,
        "status",
        "list the members' relays with their links, lag and versions, as a running relay sees them",
        "luxrelay consortium status --config relay.toml",
        _status,
    )
    for each in (fetch, status):
        each.add_argument(
            "--config", type=local_path, required=True, metavar="FILE", help="the relay's TOML file"
        )
        each.add_argument("--json", action="store_true", help="print JSON")


def _add_limit(limit: argparse.ArgumentParser) -> None:
    limit.add_argument("pattern", metavar="PATTERN", help="a topic or a pattern")
    choice = limit.add_mutually_exclusive_group(required=True)
    choice.add_argument(
        "--to", action="extend", nargs="+", metavar="MEMBER", help="all members that may have it"
    )
    choice.add_argument("--lift", action="store_true", help="remove this pattern's limit")


def _status(arguments: argparse.Namespace) -> int:
    status = member_status(arguments.config)
    shown = {**status["consortium"], "losses": status.get("resolved", {}).get("losses", [])}
    if arguments.json:
        print_json(shown)
        return 0
    print(printable(f"{shown['name']}, version {shown['version']}, steward {shown['steward']}"))
    print(printable(f"share: {shlex.join(shown['share'])}"))
    for pattern, to in shown.get("limits", {}).items():
        print(printable(f"limit: {steward.limit_text(pattern, to)}"))
    print()
    columns = "member", "peer_id", "link", "lag_messages", "lag_s"
    rows = [
        (*("?" if x[each] is None else x[each] for each in columns), x["version"] or "?")
        for x in shown["relays"]
    ]
    print(table(("member", "relay", "link", "lag", "lag s", "roster"), rows))
    times = "received_until_ms", "delivered_until_ms"
    resolved = [
        (x["member"], x["peer_id"][-6:], *(utc_text(x[y]) if x.get(y) else "?" for y in times))
        for x in shown["relays"]
        if x["link"] != "self"
    ]
    headings = "member", "relay", "we have theirs until", "they have ours until (UTC)"
    print(f"\n{table(headings, resolved)}")
    for loss in shown["losses"]:
        print(payload_line(loss_line(PossibleLoss(**loss)).encode()))
    for each in status["problems"]:
        if each["check"].startswith(("roster", "member")):
            print(printable(f"warning: {each['text']}; {each['remedy']}"))
    return 0
