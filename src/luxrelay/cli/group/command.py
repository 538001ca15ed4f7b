"""group: list the consumer groups of relays with their lag; reset and delete them."""

import argparse
import json
import sys
from dataclasses import replace
from typing import Any, Final

from luxrelay.base.settings.units import rounded_duration_text
from luxrelay.base.times import time_text
from luxrelay.bus.model.groups import RESET_MS_MIN
from luxrelay.bus.model.history import place_text
from luxrelay.cli.group import dead_letters
from luxrelay.cli.group import work as _group_work
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.dates import moment_ms
from luxrelay.cli.options.gateway import DEFAULT_ADMIN, add_gateway, chosen_relays
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.client.calls import JSON_TYPE, Call, GatewayResponse, described
from luxrelay.client.connection import Connection
from luxrelay.errors import ClientRefusedError, LuxRelayError, UsageError

_COUNTS: Final = {
    "members": "members",
    "lag": "lag",
    "due": "due",
    "delayed": "delayed",
    "running": "running",
    "redelivered": "redelivered",
    "deadLettered": "dead letters",
    "expired": "expired",
}
"""The numbers of a group, with their headings."""


def register(commands: SubParsers) -> None:
    """Add the commands."""
    group = commands.add_parser(
        "group", help="list and manage consumer groups; run a program on their jobs"
    )
    actions = group.add_subparsers(dest="action", metavar="ACTION", required=True)
    listing = add_command(
        actions,
        "list",
        "list each consumer group once, with its lag in records and its oldest job",
        "luxrelay group list /orders/1/new",
        _list,
    )
    add_gateway(listing)
    listing.add_argument("topic", nargs="?", metavar="TOPIC", help="only the groups of this topic")
    listing.add_argument("--each-relay", action="store_true", help="a row for each relay's view")
    listing.add_argument("--json", action="store_true", help="print JSON, with their settings")
    reset = add_command(
        actions,
        "reset",
        "make a group handle the stored messages again, or those since a time, or skip them",
        "luxrelay group reset /orders/1/new billing --to earliest",
        _reset,
    )
    reset.add_argument(
        "--to",
        required=True,
        type=_position,
        metavar="earliest|latest|TIME",
        help="new position: earliest delivers every stored message again; latest skips them all; "
        "a time, such as 2026-12-24T18:00+01:00, skips those before it",
    )
    delete = add_command(
        actions,
        "delete",
        "delete a group that has no members; the topic's messages stay",
        "luxrelay group delete /orders/1/new billing",
        _delete,
    )
    for command in (reset, delete):
        command.add_argument("topic", metavar="TOPIC", help="the group's content topic")
        command.add_argument("name", metavar="GROUP", help="the group's name")
        add_gateway(command, default=DEFAULT_ADMIN)
        command.add_argument("--json", action="store_true", help="print JSON")
    dead_letters.register(actions)
    _group_work.register(actions)


def _list(arguments: argparse.Namespace) -> int:
    """Ask every relay, since each has its own members and counters."""
    relays, rows, failures = chosen_relays(arguments), list[dict[str, Any]](), 0
    firms: dict[str, str] = {}
    for url in relays.urls:
        try:
            relay = replace(relays, url=url, fallbacks=())
            found = _call(relay, Call(target="/v1/groups", read=_read))
            if relays.fallbacks:
                firms[url] = str(_call(relay, described("/v1/limits")).get("firm"))
        except LuxRelayError as error:
            if not relays.fallbacks:
                raise
            failures += 1
            print(f"luxrelay: {printable(f'{url}: {error}')}", file=sys.stderr)
        else:
            rows += [{**x, "relay": url} for x in found if arguments.topic in {None, x["topic"]}]
    if relays.fallbacks and not arguments.each_relay:
        rows = _merged(rows, firms)
    if arguments.json:
        print_json(rows)
    elif rows:
        with_relay = arguments.each_relay or len(set(firms.values())) > 1
        _print_groups(rows, with_relay=with_relay)
    elif not failures:
        print("no consumer groups")
    return 1 if failures else 0


def _merged(rows: list[dict[str, Any]], firms: dict[str, str]) -> list[dict[str, Any]]:
    """Return each group once; the relays of another firm have groups of their own."""
    views: dict[tuple[str, str, str], list[dict[str, Any]]] = {}
    for row in rows:
        views.setdefault((row["topic"], str(row["group"]), firms[row["relay"]]), []).append(row)
    merged = []
    for _, own in sorted(views.items()):
        # A relay that is cut off, or has not heard the latest acknowledgements, shows more lag.
        row = min(own, key=lambda x: (not x.get("blocked"), not x.get("coordinator"), x["lag"]))
        known = (each["members"] + int(each.get("peerMembers", 0)) for each in own)
        members = max(sum(each["members"] for each in own), *known)
        expired = max(each["expired"] for each in own)
        merged.append(row | {"members": members, "peerMembers": 0, "expired": expired})
    return merged


def _print_groups(rows: list[dict[str, Any]], *, with_relay: bool) -> None:
    texts = ["topic", "group", *(["relay"] if with_relay else [])]
    texts += ["owner"] if any(row.get("owner") for row in rows) else []
    shown = [[*(row.get(name, "") for name in texts), *_counts(row), *_oldest(row)] for row in rows]
    print(table([*texts, *_COUNTS.values(), "oldest job", "held by"], shown))
    for row in rows:
        group = f"{row['group']} of {row['topic']}"
        for each in row.get("blockedBy", ())[:1]:
            more = f" (and {row['blocked'] - 1} more)" if row["blocked"] > 1 else ""
            key = each.get("key")
            where = f"the record key {key!r}" if key else f"message {each['seq']}"
            print(printable(f"{group} is blocked at {where}{more}: {each['detail']}"))
        if row.get("parkedKeys"):
            print(printable(f"{group} has {_parked_text(row)}; see `group dead-letters`"))
        if job := row.get("overdue"):
            place = place_text(job["seq"], job.get("index"))
            held = f"has held {place} for {rounded_duration_text(job['heldMs'])}"
            print(printable(f"{group} may hang: {job['holder'] or 'a member'} {held}"))


def _parked_text(row: dict[str, Any]) -> str:
    """Name the first parked keys."""
    names = list(map(_parked_key_text, row["parked"]))
    more = row["parkedKeys"] - len(names)
    return f"parked keys: {', '.join(names)}" + f" and {more} more" * bool(more)


def _counts(row: dict[str, Any]) -> list[object]:
    """Return the numbers; members at other relays belong to the same group."""
    if elsewhere := int(row.get("peerMembers", 0)):
        row = row | {"members": f"{row['members']} of {row['members'] + elsewhere}"}
    return [row[name] for name in _COUNTS]


def _parked_key_text(parked: dict[str, Any]) -> str:
    """Name a key and its jobs; one whose letter is gone has only that letter's id."""
    key = parked["key"]
    name = f"that of the letter {parked['letterId'][:14]}" if key is None else repr(key[:40])
    if (jobs := parked.get("jobs")) is None:  # a relay of 0.9.0
        return name
    bound = "at least " if parked["hasUnreadJobs"] else ""
    return f"{name} ({bound}{jobs:,} job{'s' * (jobs != 1)} behind it)"


def _oldest(row: dict[str, Any]) -> tuple[str, str]:
    """Return the age and the holder of the oldest job."""
    if not (job := row.get("oldest")):
        return "-", "-"
    age = rounded_duration_text(job["ageMs"])
    if job["holder"] is None:
        return age, "a parked key" if job.get("isParked") else "-"
    return age, job["holder"] or "a member"


def _read(answer: GatewayResponse) -> list[dict[str, Any]]:
    return [
        {
            **each,
            "topic": str(each["topic"]),
            **{x: int(each[x]) for x in _COUNTS},
        }
        for each in json.loads(answer.body)["groups"]
    ]


def _position(text: str) -> str | int:
    return text if text in {"earliest", "latest"} else max(RESET_MS_MIN, moment_ms(text))


def _reset(arguments: argparse.Namespace) -> int:
    if isinstance(arguments.to, int):
        result = f"delivers the stored messages since {time_text(arguments.to)}"
        return _change(arguments, "reset", result, to=arguments.to)
    result = "delivers again" if arguments.to == "earliest" else "skips"
    return _change(arguments, "reset", f"{result} all stored messages", to=arguments.to)


def _delete(arguments: argparse.Namespace) -> int:
    return _change(arguments, "delete", "is deleted")


def _change(arguments: argparse.Namespace, action: str, result: str, **more: str | int) -> int:
    body = {"topic": arguments.topic, "group": arguments.name, **more}
    call = Call(
        method="POST",
        target=f"/admin/v1/groups/{action}",
        read=lambda _: None,
        headers={"Content-Type": JSON_TYPE},
        body=json.dumps(body).encode(),
        taken=frozenset({204}),
    )
    if (relay := chosen_relays(arguments)).fallbacks:
        hint = "the relay passes the change on to its configured peers"
        raise UsageError("give one relay", where="--gateway", hint=hint)
    _call(relay, call)
    if arguments.json:
        print_json(body)
    else:
        print(printable(f"the group {arguments.name} of {arguments.topic} {result}"))
    return 0


def _call(relay: Connection, call: Call[Any]) -> Any:
    try:
        with relay.client() as client:
            return client.call(call)
    except ClientRefusedError as error:
        if error.status == 404 and error.where in {"", call.target}:  # the route, not the group
            listener = "admin listener" if call.method == "POST" else "gateway"
            error.hint = f"give the {listener} of a relay"
        raise
