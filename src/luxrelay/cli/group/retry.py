"""group retry: have groups run the jobs of their dead letters again."""

import argparse
import json
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus
from itertools import batched
from typing import NamedTuple

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.records.dead_letter import RETRIES_ASKED_MAX
from luxrelay.cli.group.retried import ID_CHARS, PublishedLetter, RetryRecord
from luxrelay.cli.group.stored_letters import groups_of, named, stored_letters
from luxrelay.cli.options.gateway import chosen_relays
from luxrelay.cli.process.input import confirmed
from luxrelay.cli.process.output import print_json, printable
from luxrelay.client.calls import JSON_TYPE, Call, GatewayResponse
from luxrelay.errors import ClientRefusedError, InputError, UsageError


class _Receipt(NamedTuple):
    refused: dict[bytes, str]
    doubt: str
    """Why the other retries may not run; empty if they will."""


def retry(arguments: argparse.Namespace) -> int:
    """Run the command."""
    given = sum(map(bool, (arguments.ids, arguments.record_key, arguments.all)))
    if given != 1 or not all(arguments.ids):
        raise UsageError("give either ids, --record-key or --all", where="ID")
    found, record = stored_letters(arguments)
    if not found:
        _require_group(arguments)
    letters, untrusted = _chosen(arguments, found, record)
    _confirm_losses(arguments, letters, record)
    done, problems = _ask_for_all(arguments, letters, record)
    for problem in problems:
        print(printable(f"luxrelay: {problem}"), file=sys.stderr)
    if arguments.json:
        print_json({"topic": arguments.topic, "retried": done})
    else:
        print(printable(f"{len(done)} dead letters of {arguments.topic} will run again"))
    return 1 if untrusted or problems else 0


def _require_group(arguments: argparse.Namespace) -> None:
    with suppress(ClientRefusedError):  # a limited token may not list groups
        if not groups_of(arguments):
            name = f"the group {arguments.group}" if arguments.group else "a group"
            what = f"{arguments.topic} has neither dead letters nor {name}"
            raise InputError(what, hint="check the spelling with `luxrelay group list`")


def _place(found: PublishedLetter) -> tuple[int, int, int]:
    """Return where a job was in its topic; the jobs of a batch or a pack share a timestamp."""
    letter = found.letter
    return letter.header.timestamp, letter.header.seq, letter.index or 0


def _chosen(
    arguments: argparse.Namespace, found: list[PublishedLetter], record: RetryRecord
) -> tuple[list[PublishedLetter], int]:
    """Return the letters to retry, the oldest job first, and how many were left out."""
    if (key := arguments.record_key) and not (found := [x for x in found if x.letter.key == key]):
        hint = "see `luxrelay group dead-letters`"
        raise InputError("no dead letter has this record key", where=key[:64], hint=hint)
    # A retry that is under way is asked for again, which only shows whether it is safe by now.
    if not arguments.ids:
        found = [each for each in found if not record.has(each)]
    letters = [each for each in found if each.from_relay]
    untrusted = 0 if arguments.ids else len(found) - len(letters)
    if untrusted:
        what = f"left out {untrusted} dead letters that no relay of this cluster has signed"
        print(f"luxrelay: {what}; if a former one has, name it with --trust", file=sys.stderr)
    chosen = [] if arguments.ids else letters
    for given in arguments.ids:
        own = sorted(named(given, letters), key=lambda each: each.header.timestamp)
        # A job whose retry has failed too has several letters, and is to run once.
        newest = {each.letter.group: each for each in own}
        chosen += [each for each in own if not record.has(each)] or newest.values()
    return sorted(chosen, key=_place), untrusted


def _confirm_losses(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter], record: RetryRecord
) -> None:
    """Raise unless the operator accepts that some keys go on without jobs that have expired."""
    parks = (record.parks(each) for each in letters if not record.is_retrying(each))
    if (count := sum(each.has_lost for each in parks if each)) and not arguments.yes:
        what = f"jobs have expired that may be later ones of {count} of these parked keys"
        if not confirmed(f"{what.capitalize()}. Go on without them?"):
            raise UsageError(f"nothing was retried: {what}", hint="confirm with --yes")


def _ask_for_all(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter], record: RetryRecord
) -> tuple[list[str], list[str]]:
    """Return the ids of the jobs whose retries are new, and what has gone wrong."""
    requests = defaultdict[tuple[str, str, bool], list[PublishedLetter]](list)
    for each in letters:
        requests[each.letter.group, each.source, record.has(each)].append(each)
    done, problems = [], []
    for (_, _, is_again), own in requests.items():
        for some in batched(own, RETRIES_ASKED_MAX, strict=False):
            receipt = _ask(arguments, some, is_again=is_again)
            for each in some:
                if reason := receipt.refused.get(each.header.content_id):
                    problems.append(f"{each.id[:ID_CHARS]} stays a dead letter: {reason}")
                elif not record.is_retrying(each):
                    done.append(each.id)
            if receipt.doubt and receipt.doubt not in problems:
                problems.append(receipt.doubt)
    return list(dict.fromkeys(done)), problems


def _ask(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter], *, is_again: bool
) -> _Receipt:
    """Ask for the retries of some letters, which have one group and one topic."""
    group = letters[0].letter.group
    body = {
        "topic": arguments.topic,
        "group": group,
        "deadLetters": letters[0].source,
        "letterIds": [each.header.content_id.hex() for each in letters],
        "again": is_again,
        "trust": arguments.trust,
    }
    call = Call(
        method="POST",
        target="/v1/groups/retry",
        read=_read_receipt,
        headers={"Content-Type": JSON_TYPE},
        body=json.dumps(body).encode(),
    )
    try:
        with chosen_relays(arguments).client() as client:
            return client.call(call)
    except ClientRefusedError as error:
        if error.status not in {HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED}:
            raise
        if error.problem.get("where") != group:
            error.hint = "upgrade the relay to 0.10.0, or use the command of its own release"
            raise
    # The letters of other groups may still run.
    reason = f"the group {group} no longer exists"
    return _Receipt({each.header.content_id: reason for each in letters}, "")


def _read_receipt(answer: GatewayResponse) -> _Receipt:
    value = json.loads(answer.body)
    refused = {from_hex(each["letterId"]): str(each["reason"]) for each in value["refused"]}
    doubt = ""
    if value["obstacle"]:
        doubt = f"the retries are saved, but {value['obstacle']}"
    elif int(value["relays"]) < int(value["relaysNeeded"]):
        doubt = "only one relay has saved the retries; run this command again when a peer is back"
    return _Receipt(refused, doubt)
