"""group dead-letters, retry and skip: show a topic's dead letters, and publish them again."""

import argparse
import base64
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import groupby
from typing import Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import time_text
from luxrelay.bus import SigningKey, lane, topic_namespace
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.dead_letter import REFUSED_JOB
from luxrelay.bus.records.pack import rows_of
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.cli.group.retried import ParkingLetter, PublishedLetter, RetryRecord
from luxrelay.cli.group.retry_batches import Retry, in_batches, publish_retries
from luxrelay.cli.group.retry_copies import RetryCopies
from luxrelay.cli.group.skip import skip
from luxrelay.cli.group.stored_letters import bound_network, named, stored_letters, without_letter
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.options.client_options import chosen_key
from luxrelay.cli.options.envelope import labelled
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.options.owners import add_owner, admitted, chosen_owners
from luxrelay.cli.options.passphrase import add_passphrase_file
from luxrelay.cli.options.quotas import add_fee, chosen_fee
from luxrelay.cli.process.input import confirmed
from luxrelay.cli.process.output import payload_line, print_json, printable, table
from luxrelay.client import Checks, Query
from luxrelay.client.client import Client
from luxrelay.client.config import PublisherConfig
from luxrelay.errors import (
    ClientRefusedError,
    InputError,
    UsageError,
)

_ID_CHARS: Final = 12
_PAYLOAD_CHARS: Final = 60


def register(actions: SubParsers) -> None:
    """Add the commands."""
    show = add_command(
        actions,
        "dead-letters",
        "show the messages that a topic's groups have given up on, and why",
        "luxrelay group dead-letters /orders/1/new",
        _show,
    )
    retry = add_command(
        actions,
        "retry",
        "publish the payloads of dead letters to their topic again, for the groups that failed",
        "luxrelay group retry /orders/1/new --all",
        _retry,
    )
    skipping = add_command(
        actions,
        "skip",
        "give up on dead letters; the jobs that are parked behind them go on",
        "luxrelay group skip /orders/1/new --record-key order-17",
        skip,
    )
    for command in (show, retry, skipping):
        command.add_argument("topic", metavar="TOPIC", help="the topic of the original messages")
        command.add_argument("--group", metavar="NAME", help="only those of this group")
        command.add_argument(
            "--dead-letters",
            metavar="TOPIC",
            help=f"their topic (default: those of the groups, and TOPIC{DEAD_LETTERS})",
        )
        command.add_argument(
            "--trust",
            action="append",
            default=[],
            metavar="PEER_ID",
            help="a relay whose dead letters count, beside this one and its peers; repeatable",
        )
        command.add_argument("--json", action="store_true", help="print JSON")
        add_gateway(command)
    for command in (retry, skipping):
        command.add_argument(
            "ids",
            nargs="*",
            metavar="ID",
            help="ids that `dead-letters` has shown, or jobs' own ids",
        )
        command.add_argument("--record-key", metavar="KEY", help="those of the jobs with this key")
        command.add_argument(
            "--all", action="store_true", help="all that nobody has put back or skipped yet"
        )
    retry.add_argument(
        "--yes", action="store_true", help="also if later jobs of a parked key may have expired"
    )
    retry.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help="key file of the sender (default: sender.pem next to the contexts file; "
        "retry.pem for a topic that a consortium shares)",
    )
    retry.add_argument(
        "--partners-too",
        action="store_true",
        help="also retry shared jobs that can have no envelope, which partners then run again",
    )
    add_owner(retry, "publish only jobs")
    add_passphrase_file(retry)
    add_fee(retry)


def _show(arguments: argparse.Namespace) -> int:
    found, record = stored_letters(arguments)
    rows = [(x.header.timestamp, _describe(x, record, whole=arguments.json)) for x in found]
    described = [each for _, each in sorted(rows, key=lambda row: row[0])]
    if arguments.json:
        print_json(described)
    elif described:
        key = ["key"] if any(each["key"] for each in described) else []
        names = "id", "time", "group", *key, "attempts", "reason", "state", "error", "payload"
        print(table(names, [[each[name] for name in names] for each in described]))
    else:
        print("no dead letters")
    for each in without_letter(arguments, found, record):
        what = f"a key of the group {each.group} is parked behind a letter that is gone"
        how = f"`group skip` takes its id, {each.letter_id.hex()[:_ID_CHARS]}"
        print(printable(f"luxrelay: warning: {what}; {how}"), file=sys.stderr)
    return 0


def _describe(found: PublishedLetter, record: RetryRecord, *, whole: bool) -> dict[str, object]:
    letter, payload = found.letter, found.letter.payload
    time = time_text(found.header.timestamp, "%FT%TZ")
    state = "retried" if record.has(found) else "dead" if found.from_relay else "untrusted"
    state = "parked" if record.parks(found) else state
    shown = {"time": time, "attempts": letter.attempts, "state": state}
    texts = {"group": letter.group, "reason": letter.reason, "error": letter.error}
    if whole:
        encoded = None if payload is None else base64.b64encode(payload).decode()
        sender = to_hex(letter.header.sender_address)
        job: dict[str, object] = {
            "payload": encoded,
            "jobId": letter.id,
            "key": letter.key,
            "attributes": letter.attributes,
        }
        records = [
            {"payload": base64.b64encode(each.payload).decode(), "attributes": each.attributes}
            for each in letter.records
        ]
        packed = {"records": records} if rows_of(letter.envelope + (payload or b"")) else {}
        if letter.index is not None:
            job |= {"index": letter.index, "proven": letter.proven}
        return {"id": found.id, **shown, **texts, "sender": sender, **job, **packed}
    payload = payload and b"\n".join(each.payload for each in letter.records)
    line = "(not included)" if payload is None else payload_line(payload[: 4 * _PAYLOAD_CHARS])
    line = line if len(line) <= _PAYLOAD_CHARS else line[: _PAYLOAD_CHARS - 3] + "..."
    safe = {name: printable(text[:200]) for name, text in texts.items()}
    return {
        "id": found.id[:_ID_CHARS],
        **shown,
        **safe,
        "key": printable((letter.key or "")[:_PAYLOAD_CHARS]),
        "payload": line + labelled(letter.envelope)[1],
    }


def _place(found: PublishedLetter) -> tuple[int, int, int]:
    """Return where a job was in its topic; the jobs of a batch or a pack share a timestamp."""
    letter = found.letter
    return letter.header.timestamp, letter.header.seq, letter.index or 0


def _chosen(
    arguments: argparse.Namespace,
    found: list[PublishedLetter],
    record: RetryRecord,
    copies: RetryCopies,
) -> tuple[list[list[PublishedLetter]], int]:
    """Return the letters of each job that is to run again, oldest first, and how many stay."""
    if not found and copies.lacks_group(arguments.group):
        name = f"the group {arguments.group}" if arguments.group else "a group"
        what = f"{arguments.topic} has neither dead letters nor {name}"
        raise InputError(what, hint="check the spelling with `luxrelay group list`")
    if (key := arguments.record_key) and not (found := [x for x in found if x.letter.key == key]):
        hint = "see `luxrelay group dead-letters`"
        raise InputError("no dead letter has this key", where=key[:64], hint=hint)
    if not arguments.ids:
        found = [each for each in found if not record.has(each)]
    letters = [each for each in found if each.from_relay]
    untrusted = 0 if arguments.ids else len(found) - len(letters)
    if untrusted:
        what = f"left out {untrusted} dead letters that no relay of this cluster has signed"
        print(f"luxrelay: {what}; if a former one has, name it with --trust", file=sys.stderr)
    letters.sort(key=_place)
    chosen = [] if arguments.ids else letters
    for given in arguments.ids:
        own = named(given, letters)
        # A job whose retry has failed too has several letters, and is to run once.
        newest = {each.letter.group: each for each in own}
        chosen += [each for each in own if not record.has(each)] or newest.values()
    jobs: dict[str, list[PublishedLetter]] = {}
    kept = _without_refused(arguments, chosen, record)
    for each in kept:
        jobs.setdefault(each.id, []).append(each)
    by_age = sorted(jobs.values(), key=lambda each: _place(each[0]))
    return by_age, untrusted + len(chosen) - len(kept)


def _without_refused(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter], record: RetryRecord
) -> Sequence[PublishedLetter]:
    """Leave out the jobs that would count only because the retry has another signer."""
    if owners := chosen_owners(arguments, [arguments.topic]):
        counting = admitted(chosen_relays(arguments), owners, [x.signed_header for x in letters])
        kept = [x for x in letters if x.letter.proven and x.signed_header.content_id in counting]
    elif not arguments.ids:
        # One that parks a key is an earlier retry, which was signed with the wrong key.
        others = (each for each in letters if not record.parks(each))
        refused = {each.id for each in others if each.letter.error.startswith(REFUSED_JOB)}
        kept = [each for each in letters if each.id not in refused]
    else:
        return letters
    if count := len(letters) - len(kept):
        what = f"left out {count} dead letters whose senders the topic's owner has not admitted"
        print(f"luxrelay: {what}; to sign one, give its id alone", file=sys.stderr)
    return kept


def _key_for_retries(arguments: argparse.Namespace) -> SigningKey:
    """Return a key whose lane no partner reads, because retries would be gaps in it there."""
    key = chosen_key(arguments, "retry.pem")
    if arguments.key is None:
        return key
    query = Query(namespace_id=lane(topic_namespace(arguments.topic), key.public_field))
    with chosen_relays(arguments).client() as client:
        client.checks = Checks(bound_network=bound_network(client.described("/v1/limits")))
        if all(is_private_retry(each.payload) for each in client.messages(query)):
            advice = "sign only retries with this key, or partners will see gaps in its messages"
            print(f"luxrelay: warning: {advice}", file=sys.stderr)
            return key
    raise UsageError(
        "partners read this key's messages and get no retries, so they would see gaps",
        where="--key",
        hint="give a key that signs only retries; `luxrelay keys new` makes one",
    )


def _retries(
    jobs: Iterable[list[PublishedLetter]],
    copies: RetryCopies,
    record: RetryRecord,
    *,
    may_cross: bool,
) -> Iterator[Retry]:
    for letters in jobs:
        parking = list(filter(record.parks, letters))
        if (payload := letters[0].letter.payload) is None:
            print(f"luxrelay: {letters[0].id[:_ID_CHARS]} has no payload", file=sys.stderr)
        elif (blob := copies.blob(letters, payload, parking, may_cross=may_cross)) is not None:
            yield Retry(letters, blob, is_withheld=copies.is_shared and is_private_retry(blob))


def _check_parks(
    arguments: argparse.Namespace, parks: Sequence[ParkingLetter], record: RetryRecord
) -> None:
    """Raise before anything is published if keys cannot be released, or should not be."""
    for source in {each.source for each in parks}:
        try:
            record.record(source, [])
        except ClientRefusedError as error:
            error.hint = "only a token of the operator can release parked keys"
            raise
    if (count := sum(each.has_lost for each in parks)) and not arguments.yes:
        what = f"jobs have expired that may be later ones of {count} of these parked keys"
        if not confirmed(f"{what.capitalize()}. Go on without them?"):
            raise UsageError(f"nothing was retried: {what}", hint="confirm with --yes")


def _retry(arguments: argparse.Namespace) -> int:
    given = sum(map(bool, (arguments.ids, arguments.record_key, arguments.all)))
    if given != 1 or not all(arguments.ids):
        raise UsageError("give either ids, --record-key or --all", where="ID")
    relays = chosen_relays(arguments)
    found, record = stored_letters(arguments)
    copies = RetryCopies(relays, arguments.topic)
    jobs, left_out = _chosen(arguments, found, record, copies)
    parks = [park for letters in jobs for park in map(record.parks, letters) if park]
    _check_parks(arguments, parks, record)
    config, opened = PublisherConfig(remember=True), ExitStack()

    @cache
    def client(*, is_withheld: bool) -> Client:
        key = _key_for_retries(arguments) if is_withheld else chosen_key(arguments)
        fee = chosen_fee(arguments, key)
        # A retry has the bytes that the topic has had before.
        made = Client(relays, key=key, fee=fee, config=config, encrypted=[arguments.topic])
        return opened.enter_context(made)

    done: list[str] = []
    retries = _retries(jobs, copies, record, may_cross=arguments.partners_too)
    with opened:
        for is_withheld, same_key in groupby(retries, lambda each: each.is_withheld):
            for batch in in_batches(same_key):
                publish_retries(client(is_withheld=is_withheld), arguments.topic, batch, record)
                done += (each.letters[0].id for each in batch)
    if arguments.json:
        print_json({"topic": arguments.topic, "retried": done})
    else:
        print(printable(f"{len(done)} dead letters were published to {arguments.topic} again"))
    return 1 if left_out or len(done) < len(jobs) else 0
