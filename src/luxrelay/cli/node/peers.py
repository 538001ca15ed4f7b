"""peers: connections of a node, their clocks, and each term of a peer's gossip score.

Source: LP-6420 §5.1; 20-25; decision G36.
"""

import argparse
import sys
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.bus.topics.topic_names import TopicNames
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway, chosen_relays, clock_text
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.errors import InputError

_TERMS: Final = ("score", "credit", "topic_penalty", "application", "colocation", "behaviour")
"""The columns from `ScoreTerms`; the score sums the others, less penalties."""
_COUNTED: Final = ("accepted", "rejected", "malformed", "promisesBroken", "givenUp")


def register(commands: SubParsers) -> None:
    """Add the command."""
    peers = add_command(
        commands,
        "peers",
        "list a relay's peers with their roles and their gossip scores, term by term",
        "luxrelay peers --gateway 127.0.0.1:9643",
        _peers,
    )
    add_gateway(peers)
    peers.add_argument(
        "peer", nargs="?", metavar="PEER", help="peer id; also shows the terms of each topic"
    )
    peers.add_argument("--json", action="store_true", help="print JSON")


def _peers(arguments: argparse.Namespace) -> int:
    with chosen_relays(arguments).client() as client:
        shown_peers = client.described("/v1/peers")
        policies = client.described("/v1/policies")["policies"] if arguments.peer else ()
    for clash in shown_peers["clashes"]:
        print(f"luxrelay: {_text(clash['text'])}: {_text(clash['remedy'])}", file=sys.stderr)
    rows: list[dict[str, Any]] = shown_peers["peers"]
    if arguments.peer is not None:
        rows = [row for row in rows if row["peerId"] == arguments.peer]
        if not rows:
            raise InputError(
                "the relay is not connected to this peer",
                where=arguments.peer[:100],
                hint="`luxrelay peers` without PEER lists the connected peers",
            )
    if arguments.json:
        print_json(rows)
        return 0
    print(f"clock: {clock_text(shown_peers['clock'])}\n")
    shown = [
        (
            _text(row["peerId"]),
            _text(row.get("role", "")),
            _clock(row),
            *_terms(row),
            *(row.get(n, 0) for n in _COUNTED),
            "slow" if row.get("slow") else "",
        )
        for row in rows
    ]
    names = ("peer", "role", "clock s", *(name.replace("_", " ") for name in _TERMS))
    counted = ("accepted", "rejected", "malformed", "promises broken", "given up", "link")
    print(table((*names, *counted), shown))
    if arguments.peer is not None:
        known = TopicNames(str(each["contentTopic"] or "") for each in policies)
        _print_topics(rows[0]["score"] or {}, known)
    return 0


def _clock(row: Mapping[str, Any]) -> object:
    """Return how many seconds the node's clock is ahead of a peer's; empty if unreported."""
    offset = row.get("clockOffsetMs")
    return "" if offset is None else offset / 1000


def _terms(row: Mapping[str, Any]) -> list[object]:
    score = row["score"] or {}
    return [float(score[name]) if name in score else "" for name in _TERMS]


def _print_topics(score: Mapping[str, Any], known: TopicNames) -> None:
    """Print the terms of each topic; the empty one stands for frames that named none."""
    topics = score.get("topics", {})
    names = sorted({name for terms in topics.values() for name in terms})
    rows = [
        (
            _text(known.annotated(topic)) or "(unreadable)",
            *(float(terms.get(name, 0)) for name in names),
        )
        for topic, terms in sorted(topics.items())
    ]
    if rows:
        print()
        print(table(("topic", *(name.replace("_", " ") for name in names)), rows))


def _text(value: object) -> str:
    return printable(str(value))
