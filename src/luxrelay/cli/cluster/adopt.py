"""cluster adopt: makes followed topics and the tokens of files the whole cluster's.

Tokens are read from local files, because a relay could name a hash of its own choice.
"""

import argparse
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from luxrelay.base.os import fs
from luxrelay.bus.changes.change import (
    ADDED,
    CARRIED,
    CUT_OFFS,
    ORIGIN,
    POLICY,
    RECORD,
    SHORTENED,
    Change,
    ChangeSubject,
    SubjectKind,
)
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.topic.changing import ClusterSession, add_signing, cluster_session
from luxrelay.errors import UsageError
from luxrelay.node.core.access.tokens import TOKENS_FILE, Token, TokenFile, entry_of


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "adopt",
        "make the topics that single relays follow, and the tokens of files, the whole cluster's; "
        "also sign again the topics of a key that is no longer listed",
        "luxrelay cluster adopt --tokens cluster/relay-1/keys",
        _adopt,
    )
    parser.add_argument(
        "--tokens",
        action="append",
        default=[],
        type=local_path,
        metavar="FOLDER",
        help=f"a folder with a relay's {TOKENS_FILE}; repeatable",
    )
    add_signing(parser)
    add_gateway(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def _adopt(arguments: argparse.Namespace) -> int:
    tokens = {x.id: x for folder in arguments.tokens for x in _tokens_in(folder)}
    with cluster_session(arguments) as session:
        session.key()
        topics = _topics(arguments)
        changes = [_of_topic(session, each) for each in topics.values()]
        for each in tokens.values():
            subject = ChangeSubject(SubjectKind.TOKEN, each.id)
            changes.append(session.change(subject, {RECORD: entry_of(each)}))
        if not arguments.json:
            lines = [_topic_line(each) for each in changes[: len(topics)]]
            lines += [f"token {x.id} ({x.name}): {' '.join(x.scopes)}" for x in tokens.values()]
            print("\n".join(map(printable, lines)) or "there is nothing to adopt", flush=True)
        listed = {"topics": list(topics), "tokens": list(tokens)}
        if not changes:
            if arguments.json:
                print_json(listed)
            return 0
        session.ask("Make these the cluster's?")
        outcome = session.make(changes)
    if arguments.json:
        print_json(listed | outcome.to_json())
    else:
        print(f"they are the cluster's: {outcome.summary()}")
    return outcome.report()


def _tokens_in(folder: Path) -> list[Token]:
    folder = folder.parent if folder.name == TOKENS_FILE else folder
    if not fs.exists(folder / TOKENS_FILE):
        hint = "give a relay's node.keys_dir, or its data folder if it has none"
        raise UsageError(f"there is no {TOKENS_FILE}", where=str(folder), hint=hint)
    return TokenFile(folder, 0).list()


def _topics(arguments: argparse.Namespace) -> dict[str, Mapping[str, Any]]:
    """Ask every relay, since each follows its own."""
    found: dict[str, Mapping[str, Any]] = {}
    relays = chosen_relays(arguments)
    for url in relays.urls:
        with replace(relays, url=url, fallbacks=()).client() as client:
            for topic in ClusterSession(client, arguments).describe(None):
                is_due = topic["carriedBy"] == "follow" or topic["hasUnlistedKey"]
                if topic["followedPolicy"] or (is_due and topic["name"] not in found):
                    found[topic["name"]] = topic
    return found


def _of_topic(session: ClusterSession, topic: Mapping[str, Any]) -> Change:
    values = {CARRIED: True, **topic["set"]}
    if topic["carriedBy"] == "follow" and not values[CARRIED]:
        values = {CARRIED: True}  # its deletion has cleared the others
    elif topic.get("origin"):
        values[ORIGIN] = topic["origin"]
    if "ttl_ms" in values:
        values[SHORTENED] = topic.get("isShortened", False)
    if topic["followedPolicy"]:
        values[POLICY] = topic["followedPolicy"]
    return session.change_of(topic, values)


def _topic_line(change: Change) -> str:
    """Show every value, since they come from a relay and are about to be signed."""
    values = {k: v for k, v in change.values.items() if v is not None and (k, v) != (CARRIED, True)}
    values = {k: v for k, v in values.items() if k not in ADDED or (k == CUT_OFFS and v)}
    if documents := values.get(POLICY):
        values[POLICY] = SignedPolicy.decode(bytes.fromhex(documents[-1])).policy.policy_hash.hex()
    shown = "".join(f", {name} = {value}" for name, value in values.items())
    return f"{change.subject.kind} {change.subject.name}{shown}"
