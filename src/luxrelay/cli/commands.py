"""The commands by who needs them, and the text of ``luxrelay --help``.

One command loads one module, and the list of them none: together they take seconds to import.
"""

import textwrap
from collections.abc import Mapping
from typing import Final, NamedTuple


class Command(NamedTuple):
    """A row of the help, and the module that has the command."""

    name: str
    module: str
    summary: str


_SECTIONS: Final = {
    "Every day": (
        Command("dev", "node.dev", "run a local relay and make it the current context"),
        Command("pub", "pub", "publish messages and wait until they are stored"),
        Command("sub", "sub", "print the messages of topics, stored ones first"),
        Command(
            "table", "table", "print the newest record of each record key of a topic, or of one"
        ),
        Command("request", "request", "send a request and print its reply"),
        Command("topics", "topics", "list a relay's topics with their counts and last activity"),
        Command(
            "group", "group.command", "list and manage consumer groups; run a program on their jobs"
        ),
        Command("logs", "logs", "list and ship the records that logging handlers have left"),
        Command("context", "context", "save relay addresses under names and choose one"),
        Command("doctor", "node.doctor", "check this installation or a relay, and suggest fixes"),
    ),
    "For operators of relays": (
        Command("topic", "topic.command", "create, change, describe and delete a cluster's topics"),
        Command("token", "token", "create, list and revoke the tokens of a cluster"),
        Command("erase", "erase.command", "permanently delete messages or a record key"),
        Command("cluster", "cluster.command", "set up and change relays that replicate each other"),
        Command(
            "consortium",
            "cluster.consortium",
            "run one network with other firms, by a signed roster",
        ),
        Command("node", "node.command", "configure and run one relay; manage its tokens"),
        Command("peers", "node.peers", "list a relay's peers with their gossip scores"),
        Command("store", "node.store", "inspect, verify, clean, export and repair a relay's store"),
        Command("sync", "node.sync", "catch up a stopped relay's store from other relays"),
    ),
    "For owners of topics": (
        Command("keys", "keys", "create and show signing keys"),
        Command("policy", "policy.command", "write, sign, publish and show namespace policies"),
        Command("readers", "readers.command", "encrypt a topic, and choose who may read it"),
        Command("namespace", "namespace", "derive namespace ids; make a relay follow namespaces"),
        Command("fees", "fees", "issue, attach and show prepaid quotas"),
    ),
    "For analysts and auditors": (
        Command("resolved", "resolved", "say whether a period is complete, or wait for that"),
        Command(
            "prove", "proofs.prove", "export a period of a topic, with the seals of the relays"
        ),
        Command(
            "archive",
            "archive.command",
            "archive the relays' messages; query and audit the archive",
        ),
        Command("verify", "proofs.verify", "verify the proof of a message or of a period offline"),
    ),
    "For developers of clients and chains": (
        Command("query", "query", "list the messages of one namespace in sequence order"),
        Command("head", "query", "show a relay's heads for a namespace and its lanes"),
        Command("header", "header", "encode, decode, sign and verify message headers"),
        Command("blocks", "blocks", "announce blocks at a validator, and follow them"),
        Command("finality", "finality", "sign finality statements"),
        Command("vectors", "vectors", "write and check the conformance vectors"),
        Command("sim", "sim", "simulate a network of many relays"),
    ),
    "Other": (
        Command("demo", "demo", "show relays, an outage, a hostile peer and the archive"),
        Command("channel", "channel", "chat and send files over a reliable channel"),
        Command("completion", "completion", "print a shell completion script"),
    ),
}
COMMANDS: Final = {each.name: each for section in _SECTIONS.values() for each in section}
_WIDTH_MIN: Final = 40


def overview(missing: Mapping[str, str], width: int) -> str:
    """Return the help below its usage line; ``missing`` is what commands need installed."""
    width, indent = max(width, _WIDTH_MIN), 4 + max(map(len, COMMANDS))
    lines = textwrap.wrap(
        "A message bus with signed messages: relays, their store and archive.", width
    )
    for title, commands in _SECTIONS.items():
        lines += ["", f"{title}:"]
        for name, _, summary in commands:
            text = f"needs {wanted}" if (wanted := missing.get(name)) else summary
            first = f"  {name}".ljust(indent)
            lines += textwrap.wrap(
                text, width, initial_indent=first, subsequent_indent=" " * indent
            )
    lines += ["", *textwrap.wrap("`luxrelay COMMAND --help` explains a command.", width)]
    return "\n".join([*lines, "", "example: luxrelay dev", ""])
