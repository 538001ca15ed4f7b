"""group dead-letters and group retry: show a topic's dead letters, and publish them again."""

import argparse
import base64
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import groupby
from typing import Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import time_text
from luxrelay.bus import SigningKey, lane, topic_namespace
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.dead_letter import REFUSED_JOB, DeadLetter
from luxrelay.bus.records.pack import rows_of
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.cli.group.retried import PublishedLetter, RetryRecord, signer_of
from luxrelay.cli.group.retry_batches import Retry, in_batches, publish_retries
from luxrelay.cli.group.retry_copies import RetryCopies
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.options.client_options import chosen_key
from luxrelay.cli.options.envelope import labelled
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.options.owners import add_owner, admitted, chosen_owners
from luxrelay.cli.options.passphrase import add_passphrase_file
from luxrelay.cli.options.quotas import add_fee, chosen_fee
from luxrelay.cli.process.output import payload_line, print_json, printable, table
from luxrelay.client import Checks, Query
from luxrelay.client.client import Client
from luxrelay.client.config import PublisherConfig
from luxrelay.errors import (
    ClientRemoteError,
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
    for command in (show, retry):
        command.add_argument("topic", metavar="TOPIC", help="the topic of the original messages")
        command.add_argument("--group", metavar="NAME", help="only those of this group")
        command.add_argument(
            "--dead-letters",
            metavar="TOPIC",
            help=f"where the dead letters are (default: TOPIC{DEAD_LETTERS})",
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
    retry.add_argument(
        "ids", nargs="*", metavar="ID", help="ids that `dead-letters` has shown, or jobs' own ids"
    )
    retry.add_argument("--all", action="store_true", help="all that nobody has put back yet")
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


def _source(arguments: argparse.Namespace) -> str:
    topic: str = arguments.dead_letters or arguments.topic + DEAD_LETTERS
    return topic


def _bound_network(limits: Mapping[str, object]) -> str:
    return str(limits.get("network")) if limits.get("signing") == "bound" else ""


def _letters(arguments: argparse.Namespace) -> Iterator[PublishedLetter]:
    """Yield the dead letters of the topic; anything else in their topic is counted in a warning."""
    source, invalid = topic_namespace(_source(arguments)), 0
    parent, gone = topic_namespace(arguments.topic), 0
    with chosen_relays(arguments).client() as client:
        limits = client.described("/v1/limits")
        bound = _bound_network(limits)
        client.checks = Checks(bound_network=bound)
        relays = {limits.get("peerId"), *limits.get("replicaRelays", ()), *arguments.trust}
        for head in client.heads(source):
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
                    yield PublishedLetter(message.header, letter, from_relay)
            gone += first - 1
    if gone:
        what = f"{gone} earlier messages of the dead-letter topic have expired or were deleted"
        print(f"luxrelay: warning: {what}", file=sys.stderr)
    if invalid:
        print(f"luxrelay: warning: {invalid} messages are no valid dead letters", file=sys.stderr)


def _show(arguments: argparse.Namespace) -> int:
    record, found = RetryRecord(chosen_relays(arguments), _source(arguments)), _letters(arguments)
    rows = [(x.header.timestamp, _describe(x, record, whole=arguments.json)) for x in found]
    described = [each for _, each in sorted(rows, key=lambda row: row[0])]
    if arguments.json:
        print_json(described)
    elif described:
        names = "id", "time", "group", "attempts", "reason", "state", "error", "payload"
        print(table(names, [[each[name] for name in names] for each in described]))
    else:
        print("no dead letters")
    return 0


def _describe(found: PublishedLetter, record: RetryRecord, *, whole: bool) -> dict[str, object]:
    letter, payload = found.letter, found.letter.payload
    time = time_text(found.header.timestamp, "%FT%TZ")
    state = "retried" if record.has(found) else "dead" if found.from_relay else "untrusted"
    shown = {"time": time, "attempts": letter.attempts, "state": state}
    texts = {"group": letter.group, "reason": letter.reason, "error": letter.error}
    if whole:
        encoded = None if payload is None else base64.b64encode(payload).decode()
        sender = to_hex(letter.header.sender_address)
        job: dict[str, object] = {
            "payload": encoded,
            "jobId": letter.id,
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
        "payload": line + labelled(letter.envelope)[1],
    }


def _named(given: str, letters: Sequence[PublishedLetter]) -> list[PublishedLetter]:
    """Return the letters of the jobs with an id, or else of the one job whose id begins so."""
    if found := [each for each in letters if each.letter.id == given]:
        return found
    prefix = given.lower().removeprefix("0x")
    found = [each for each in letters if prefix and each.id.startswith(prefix)]
    if (count := len({each.id for each in found})) != 1:
        hint = "take the id from `luxrelay group dead-letters`; an untrusted one needs --trust"
        raise InputError(f"{count} dead letters have this id", where=given[:64], hint=hint)
    return found


def _place(found: PublishedLetter) -> tuple[int, int, int]:
    """Return where a job was in its topic; the jobs of a batch or a pack share a timestamp."""
    letter = found.letter
    return letter.header.timestamp, letter.header.seq, letter.index or 0


def _chosen(
    arguments: argparse.Namespace, record: RetryRecord, copies: RetryCopies
) -> tuple[list[list[PublishedLetter]], int]:
    """Return the letters of each job that is to run again, oldest first, and how many stay."""
    found = list(_letters(arguments))
    if not found and copies.lacks_group(arguments.group):
        name = f"the group {arguments.group}" if arguments.group else "a group"
        what = f"{arguments.topic} has neither dead letters nor {name}"
        raise InputError(what, hint="check the spelling with `luxrelay group list`")
    if arguments.all:
        found = [each for each in found if not record.has(each)]
    letters = [each for each in found if each.from_relay]
    untrusted = len(found) - len(letters) if arguments.all else 0
    if untrusted:
        what = f"left out {untrusted} dead letters that no relay of this cluster has signed"
        print(f"luxrelay: {what}; if a former one has, name it with --trust", file=sys.stderr)
    letters.sort(key=_place)
    chosen = letters if arguments.all else []
    for given in arguments.ids:
        named = _named(given, letters)
        # A job whose retry has failed too has several letters, and is to run once.
        newest = {each.letter.group: each for each in named}
        chosen += [each for each in named if not record.has(each)] or newest.values()
    jobs: dict[str, list[PublishedLetter]] = {}
    kept = _without_refused(arguments, chosen)
    for each in kept:
        jobs.setdefault(each.id, []).append(each)
    by_age = sorted(jobs.values(), key=lambda each: _place(each[0]))
    return by_age, untrusted + len(chosen) - len(kept)


def _without_refused(
    arguments: argparse.Namespace, letters: Sequence[PublishedLetter]
) -> Sequence[PublishedLetter]:
    """Leave out the jobs that would count only because the retry has another signer."""
    if owners := chosen_owners(arguments, [arguments.topic]):
        counting = admitted(chosen_relays(arguments), owners, [x.signed_header for x in letters])
        kept = [x for x in letters if x.letter.proven and x.signed_header.content_id in counting]
    elif arguments.all:
        refused = {each.id for each in letters if each.letter.error.startswith(REFUSED_JOB)}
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
        client.checks = Checks(bound_network=_bound_network(client.described("/v1/limits")))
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
    jobs: Iterable[list[PublishedLetter]], copies: RetryCopies, *, may_cross: bool
) -> Iterator[Retry]:
    for letters in jobs:
        if (payload := letters[0].letter.payload) is None:
            print(f"luxrelay: {letters[0].id[:_ID_CHARS]} has no payload", file=sys.stderr)
        elif (blob := copies.blob(letters, payload, may_cross=may_cross)) is not None:
            yield Retry(letters, blob, is_withheld=copies.is_shared and is_private_retry(blob))


def _retry(arguments: argparse.Namespace) -> int:
    if bool(arguments.ids) == arguments.all or not all(arguments.ids):
        raise UsageError("give either ids or --all", where="ID")
    relays = chosen_relays(arguments)
    record = RetryRecord(relays, _source(arguments))
    copies = RetryCopies(relays, arguments.topic)
    jobs, left_out = _chosen(arguments, record, copies)
    config, opened = PublisherConfig(remember=True), ExitStack()

    @cache
    def client(*, is_withheld: bool) -> Client:
        key = _key_for_retries(arguments) if is_withheld else chosen_key(arguments)
        fee = chosen_fee(arguments, key)
        # A retry has the bytes that the topic has had before.
        made = Client(relays, key=key, fee=fee, config=config, encrypted=[arguments.topic])
        return opened.enter_context(made)

    done: list[str] = []
    retries = _retries(jobs, copies, may_cross=arguments.partners_too)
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
