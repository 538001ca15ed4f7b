"""policy publish, show: the versions of a policy on a running relay."""

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import time_text
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import CARRIED, POLICY
from luxrelay.bus.policies.policy_file import TEXT_BYTES_MAX, parse_policy_file
from luxrelay.cli.options.arguments import SubParsers, add_command, add_namespace, chosen_namespace
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.input import input_name, read_input
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.cli.topic.changing import ClusterSession, Outcome, add_signing, has_key, well_formed
from luxrelay.client.http import RelayClient
from luxrelay.client.wire import directory
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ConfigError,
    InputError,
    PolicyError,
    UsageError,
)

_LOST: Final = "lost"


def register(actions: SubParsers) -> None:
    """Add the actions."""
    publish = add_command(
        actions,
        "publish",
        "give a policy to one relay, which passes it on; its first version needs an operator's key",
        "luxrelay policy publish room-2.policy",
        _publish,
    )
    publish.add_argument(
        "file",
        nargs="?",
        default="-",
        metavar="FILE",
        help="documents from `luxrelay policy sign`, oldest first, or - for standard input",
    )
    publish.add_argument(
        "--backdate",
        action="store_true",
        help="allow a start over 30 s ago; removed writers' messages since then become invalid",
    )
    publish.add_argument(
        "--topic", metavar="TEXT", help="for the first version: its topic, if no relay knows it yet"
    )
    add_signing(publish, may_delete=False)
    show = add_command(
        actions,
        "show",
        "list the versions of a policy that a relay has, and which is in force",
        "luxrelay policy show --topic /chat/1/room",
        _show,
    )
    add_namespace(show)
    for command in (publish, show):
        add_gateway(command)
        command.add_argument("--json", action="store_true", help="print JSON, with the rules")


def _publish(arguments: argparse.Namespace) -> int:
    given = arguments.file
    content = given if given.startswith("0x") else read_input(given, TEXT_BYTES_MAX)
    try:
        documents = parse_policy_file(content, input_name(given))
    except ConfigError as error:
        hint = "give what `luxrelay policy sign` printed"
        raise InputError(error.what, where=error.where, hint=hint) from error
    name, encoded = documents[0].namespace_id, [each.encode() for each in documents]
    with chosen_relays(arguments).client() as client:
        publish = partial(client.publish_policy, name, encoded, backdate=arguments.backdate)
        outcome = None
        try:
            answer = publish()
        except ClientRefusedError as error:
            if error.problem.get("code") != "gateway.absent" or not has_key(arguments):
                raise
            outcome = give_first(arguments, client, name, encoded)
            answer = publish()
    print_versions(arguments, answer)
    newest = max((each.policy for each in documents), key=lambda each: each.version)
    winners = (x["policyHash"] for x in answer["versions"] if x["version"] == newest.version)
    if any(each != to_hex(newest.policy_hash) for each in winners):
        hint = "sign your policy again with a higher version"
        raise PolicyError(f"another document is version {newest.version}", hint=hint)
    return 0 if outcome is None else outcome.report()


def give_first(
    arguments: argparse.Namespace, client: RelayClient, name: NamespaceId, encoded: Sequence[bytes]
) -> Outcome:
    """Have the operator's key say which owner the cluster trusts for a topic."""
    topic = arguments.topic or client.call(directory.name_of(name))
    if not topic or topic_namespace(topic) != name:
        raise UsageError(f"expected the topic whose id is {name.hex()}", where="--topic", hint="")
    session = ClusterSession(client, arguments)
    values = {CARRIED: True, POLICY: [each.hex() for each in encoded]}
    with well_formed(arguments.gateway):
        return session.make([session.change_of(session.describe(topic)[0], values)])


def _show(arguments: argparse.Namespace) -> int:
    name = chosen_namespace(arguments)
    with chosen_relays(arguments).client() as client:
        print_versions(arguments, client.policy(name))
    return 0


def print_versions(arguments: argparse.Namespace, answer: dict[str, Any]) -> None:
    """Print what a relay says of a policy."""
    if arguments.json:
        print_json(answer)
        return
    try:
        rows = [[printable(str(cell)) for cell in row] for row in _rows(answer)]
    except (LookupError, TypeError) as error:
        raise ClientRemoteError("the answer is not a policy", where=arguments.gateway) from error
    print(table(("version", "state", "start", "origin", "hash"), rows))
    for each in dict.fromkeys(str(x.get("address")) for x in answer.get("retirements", ())):
        print(f"retired: {printable(each)}")
    for number in sorted({row[0] for row in rows if row[1] == _LOST}):
        print(
            f"luxrelay: warning: several documents were signed as version {number}; the changes "
            "of the one that lost do not apply unless a later version repeats them",
            file=sys.stderr,
        )


def _rows(answer: dict[str, Any]) -> list[tuple[object, ...]]:
    accepted = [each["version"] for each in answer["policies"]]
    if not answer.get("versions"):  # no signed policy
        version, origin = (accepted[0], "configured") if accepted else ("-", "unsigned")
        return [(version, "in force", "-", origin, answer["policyHashes"][0])]
    newest = max(accepted, default=0)
    states = dict.fromkeys(accepted, "in grace") | {newest: "in force"}
    closed = {each["policyHash"] for each in answer.get("closures", ())}
    winners = {each["version"]: each["policyHash"] for each in answer["versions"]}
    return [
        (
            each["version"],
            states.get(each["version"], "scheduled" if each["version"] > newest else "replaced")
            + ", lanes closed" * (each["policyHash"] in closed),
            _start(each["activationMs"]),
            each["origin"],
            each["policyHash"],
        )
        for each in answer["versions"]
    ] + [
        (each["version"], _LOST, _start(each["activationMs"]), "rival", each["policyHash"])
        for each in answer.get("rivals", ())
        if winners.get(each["version"], each["policyHash"]) != each["policyHash"]
    ]


def _start(unix_ms: int) -> str:
    return time_text(unix_ms, "%FT%TZ") if unix_ms else "-"
