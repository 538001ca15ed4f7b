"""group dead-letters, retry and skip: the three commands, and the list of a topic's letters."""

import argparse
import base64
import sys
from typing import Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.base.times import time_text
from luxrelay.bus.encryption.error_text import ENCRYPTED_ERROR
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.pack import rows_of
from luxrelay.cli.group.retried import ID_CHARS, PublishedLetter, RetryRecord
from luxrelay.cli.group.retry import retry
from luxrelay.cli.group.skip import skip
from luxrelay.cli.group.stored_letters import stored_letters, without_letter
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.client_options import add_reader_key, reader_key
from luxrelay.cli.options.envelope import labelled
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.options.owners import chosen_owners
from luxrelay.cli.process.output import payload_line, print_json, printable, table
from luxrelay.client.client import Client
from luxrelay.client.core.decryption import REPORTED_REASONS
from luxrelay.errors import DecryptionError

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
    retrying = add_command(
        actions,
        "retry",
        "run the jobs of dead letters again, in the groups that failed them",
        "luxrelay group retry /orders/1/new --all",
        retry,
    )
    skipping = add_command(
        actions,
        "skip",
        "give up on dead letters; the jobs that are parked behind them go on",
        "luxrelay group skip /orders/1/new --record-key order-17",
        skip,
    )
    for command in (show, retrying, skipping):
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
    for command in (retrying, skipping):
        command.add_argument(
            "ids",
            nargs="*",
            metavar="ID",
            help="ids that `dead-letters` has shown, or jobs' own ids",
        )
        command.add_argument(
            "--record-key", metavar="KEY", help="those of the jobs with this record key"
        )
        command.add_argument(
            "--all", action="store_true", help="all that nobody has retried or skipped yet"
        )
    show.add_argument(
        "--owner",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="with --key: owner of the encrypted topic",
    )
    add_reader_key(show)
    retrying.add_argument(
        "--yes", action="store_true", help="also if later jobs of a parked key may have expired"
    )


def _show(arguments: argparse.Namespace) -> int:
    found, record = stored_letters(arguments)
    if arguments.reader_key is not None:
        found = _decrypted(arguments, found)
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
    gone = without_letter(arguments, found, record)
    for each in (each for each in gone if each.letter_id not in record.retrying):
        what = f"a record key of the group {each.group} is parked behind a letter that is gone"
        how = f"`group skip` takes its id, {each.letter_id.hex()[:ID_CHARS]}"
        print(printable(f"luxrelay: warning: {what}; {how}"), file=sys.stderr)
    return 0


def _decrypted(
    arguments: argparse.Namespace, letters: list[PublishedLetter]
) -> list[PublishedLetter]:
    """Return the letters in clear text, apart from those that are damaged or from before."""
    owners = chosen_owners(arguments, [arguments.topic])
    with Client(chosen_relays(arguments), key=reader_key(arguments), owners=owners) as client:

        def opened(found: PublishedLetter) -> PublishedLetter:
            try:
                return found._replace(letter=client.decrypt_letter(found.letter))
            except DecryptionError as error:
                if error.reason not in REPORTED_REASONS:
                    raise
                print(f"luxrelay: warning: {found.id[:ID_CHARS]}: {error.what}", file=sys.stderr)
            return found

        return list(map(opened, letters))


def _describe(found: PublishedLetter, record: RetryRecord, *, whole: bool) -> dict[str, object]:
    letter, payload = found.letter, found.letter.payload
    time = time_text(found.header.timestamp, "%FT%TZ")
    state = "retried" if record.has(found) else "dead" if found.from_relay else "untrusted"
    state = "parked" if record.parks(found) else state
    state = "retrying" if record.is_retrying(found) else state
    shown = {"time": time, "attempts": letter.attempts, "state": state}
    texts = {"group": letter.group, "reason": letter.reason, "error": letter.error}
    if letter.error.startswith(ENCRYPTED_ERROR) and letter.encrypted and not whole:
        texts["error"] = "(encrypted)"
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
        job |= {"encrypted": True} if letter.encrypted else {}
        if letter.index is not None:
            job |= {"index": letter.index, "proven": letter.proven}
        return {"id": found.id, **shown, **texts, "sender": sender, **job, **packed}
    payload = payload and b"\n".join(each.payload for each in letter.records)
    absent = "(encrypted)" if letter.encrypted else "(not included)"
    line = absent if payload is None else payload_line(payload[: 4 * _PAYLOAD_CHARS])
    line = line if len(line) <= _PAYLOAD_CHARS else line[: _PAYLOAD_CHARS - 3] + "..."
    safe = {name: printable(text[:200]) for name, text in texts.items()}
    return {
        "id": found.id[:ID_CHARS],
        **shown,
        **safe,
        "key": printable((letter.key or "")[:_PAYLOAD_CHARS]),
        "payload": line + labelled(letter.envelope)[1],
    }
