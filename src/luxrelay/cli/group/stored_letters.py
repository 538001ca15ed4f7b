"""Finds the dead letters of a topic's groups, in whichever topics these keep them."""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from luxrelay.bus import lane, topic_namespace
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.cli.group.retried import ParkingLetter, PublishedLetter, RetryRecord, signer_of
from luxrelay.cli.options.gateway import chosen_relays
from luxrelay.client import Checks, Query
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.errors import ClientRefusedError, ClientRemoteError, InputError


def bound_network(limits: Mapping[str, object]) -> str:
    """Return the name of a relay's network if its signatures are bound to that."""
    return str(limits.get("network")) if limits.get("signing") == "bound" else ""


def stored_letters(arguments: argparse.Namespace) -> tuple[list[PublishedLetter], RetryRecord]:
    """Return the letters that the arguments select, and what the relays have recorded of them."""
    record = RetryRecord(chosen_relays(arguments))
    letters: list[PublishedLetter] = []

    def read(source: str) -> None:
        record.read(source)
        letters.extend(_letters(arguments, source))

    sources = [arguments.dead_letters] if arguments.dead_letters else _topics_of_groups(arguments)
    for source in sources:
        read(source)
    default = arguments.topic + DEAD_LETTERS
    if not sources:
        read(default)
    elif not (arguments.dead_letters or default in sources):
        with suppress(ClientRefusedError):  # no group uses it now, but it may have older letters
            read(default)
    return letters, record


def groups_of(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the dead-letter topic of each selected group; raises `ClientRefusedError`."""
    with chosen_relays(arguments).client() as client:
        return client.call(Call(target="/v1/groups", read=partial(_read_groups, arguments)))


def _read_groups(arguments: argparse.Namespace, answer: GatewayResponse) -> dict[str, str]:
    groups = (x for x in json.loads(answer.body)["groups"] if x["topic"] == arguments.topic)
    own = (x for x in groups if arguments.group in {None, x["group"]})
    return {str(x["group"]): str(x["deadLetters"]) for x in own}


def _topics_of_groups(arguments: argparse.Namespace) -> list[str]:
    try:
        return sorted(set(groups_of(arguments).values()) - {""})
    except ClientRefusedError:  # a limited token may not list groups
        return []


def _letters(arguments: argparse.Namespace, source: str) -> Iterator[PublishedLetter]:
    """Yield the dead letters in one topic; anything else there is counted in a warning."""
    parent = topic_namespace(arguments.topic)
    invalid = gone = 0
    with chosen_relays(arguments).client() as client:
        limits = client.described("/v1/limits")
        bound = bound_network(limits)
        client.checks = Checks(bound_network=bound)
        relays = {limits.get("peerId"), *limits.get("replicaRelays", ()), *arguments.trust}
        for head in client.heads(topic_namespace(source)):
            first, half = head.latest_seq + 1, b""
            for message in client.messages(Query(namespace_id=head.namespace_id)):
                first, data = min(first, message.header.seq), message.payload or b""
                from_relay = signer_of(message.header) in relays
                try:
                    letter = DeadLetter.decode(data, bound, unproven=from_relay)
                    if letter.part == 2 and half:
                        letter = DeadLetter.join(half, data, bound, unproven=from_relay)
                except ClientRemoteError:
                    invalid, half = invalid + 1, b""
                    continue
                # A first half without its second has finished no job, and is published again.
                if half := data if letter.part == 1 else b"":
                    continue
                original = letter.header
                ours = original.namespace_id in {parent, lane(parent, original.sender_pub_key)}
                if ours and arguments.group in {None, letter.group}:
                    yield PublishedLetter(message.header, letter, from_relay, source)
            gone += first - 1
    if gone:
        what = f"{gone} earlier messages of the dead-letter topic have expired or were deleted"
        print(f"luxrelay: warning: {what}", file=sys.stderr)
    if invalid:
        print(f"luxrelay: warning: {invalid} messages are no valid dead letters", file=sys.stderr)


def named(given: str, letters: Sequence[PublishedLetter]) -> list[PublishedLetter]:
    """Return the letters of the jobs with an id, or else of the one job whose id begins so."""
    if found := [each for each in letters if each.letter.id == given]:
        return found
    prefix = given.lower().removeprefix("0x")
    found = [each for each in letters if prefix and each.id.startswith(prefix)]
    if (count := len({each.id for each in found})) != 1:
        hint = "take the id from `luxrelay group dead-letters`; an untrusted one needs --trust"
        raise InputError(f"{count} dead letters have this id", where=given[:64], hint=hint)
    return found


def without_letter(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter], record: RetryRecord
) -> list[ParkingLetter]:
    """Return the selected groups' parked keys whose letters have expired or were erased."""
    stored = {each.header.content_id for each in letters}
    return [
        each
        for each in record.parking.values()
        if each.letter_id not in stored
        and each.topic == arguments.topic
        and arguments.group in {None, each.group}
    ]
