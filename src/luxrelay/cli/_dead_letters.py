"""group dead-letters and group retry: show a topic's dead letters, and publish them again."""

from __future__ import annotations

import argparse
import base64
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay._model.dead_letter import DeadLetter
from luxrelay._model.groups import DEAD_LETTERS
from luxrelay._os.files import make_folder, write_whole
from luxrelay._parsing.wire import to_hex
from luxrelay.bus import MsgHeader, lane, topic_namespace
from luxrelay.bus._envelope import MessageEnvelope, wrap
from luxrelay.bus._storage_receipt import peer_text
from luxrelay.cli._envelope import labelled
from luxrelay.cli.arguments import SubParsers, add_command, local_path
from luxrelay.cli.gateway import add_gateway, chosen_relays
from luxrelay.cli.output import payload_line, print_json, printable, table
from luxrelay.cli.passphrase import add_passphrase_file
from luxrelay.cli.pubsub import chosen_key
from luxrelay.cli.quotas import add_fee, chosen_fee
from luxrelay.client import Checks, Query
from luxrelay.client._state.lane_mark import state_folder
from luxrelay.client.connection import file_errors
from luxrelay.client.publisher import Publisher, PublisherConfig
from luxrelay.errors import ClientRemoteError, InputError, UsageError

_ID_CHARS: Final = 12
_PAYLOAD_CHARS: Final = 60


class _PublishedLetter(NamedTuple):
    """A dead letter, with the header under which a relay has published it."""

    header: MsgHeader
    letter: DeadLetter
    from_relay: bool

    @property
    def id(self) -> str:
        """The original's content id, so that it is retried once however many groups failed."""
        return self.letter.header.content_id.hex()

    @property
    def mark(self) -> Path | None:
        """The marker file that records that this user has retried it."""
        folder = state_folder()
        return folder and folder / "retried" / self.id

    @property
    def is_back(self) -> bool:
        return self.mark is not None and self.mark.exists()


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
        "publish the payloads of dead letters to their topic again, as new messages for all groups",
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
    retry.add_argument("ids", nargs="*", metavar="ID", help="ids that `dead-letters` has shown")
    retry.add_argument("--all", action="store_true", help="all that this user has not put back yet")
    retry.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help="key file of the sender (default: sender.pem next to the contexts file)",
    )
    add_passphrase_file(retry)
    add_fee(retry)


def _letters(arguments: argparse.Namespace) -> Iterator[_PublishedLetter]:
    """Yield the dead letters of the topic; anything else in their topic is counted in a warning."""
    source, invalid = topic_namespace(arguments.dead_letters or arguments.topic + DEAD_LETTERS), 0
    parent, gone = topic_namespace(arguments.topic), 0
    with chosen_relays(arguments).client() as client:
        limits = client.described("/v1/limits")
        bound = str(limits.get("network")) if limits.get("signing") == "bound" else ""
        client.checks = Checks(bound_network=bound)
        relays = {limits.get("peerId"), *limits.get("replicaRelays", ()), *arguments.trust}
        for head in client.heads(source):
            first, half = head.latest_seq + 1, b""
            for message in client.messages(Query(namespace_id=head.namespace_id)):
                first, data = min(first, message.header.seq), message.payload or b""
                try:
                    letter = DeadLetter.decode(data, bound)
                    if letter.part == 2 and half:
                        letter = DeadLetter.join(half, data, bound)
                except ClientRemoteError:
                    invalid, half = invalid + 1, b""
                    continue
                # A first half without its second has finished no job, and is published again.
                if half := data if letter.part == 1 else b"":
                    continue
                original, signer = letter.header, peer_text(message.header.sender_pub_key[1:])
                ours = original.namespace_id in {parent, lane(parent, original.sender_pub_key)}
                if ours and arguments.group in {None, letter.group}:
                    yield _PublishedLetter(message.header, letter, signer in relays)
            gone += first - 1
    if gone:
        what = f"{gone} earlier messages of the dead-letter topic have expired or were evicted"
        print(f"luxrelay: warning: {what}", file=sys.stderr)
    if invalid:
        print(f"luxrelay: warning: {invalid} messages are no valid dead letters", file=sys.stderr)


def _show(arguments: argparse.Namespace) -> int:
    rows = [(x.header.timestamp, _describe(x, whole=arguments.json)) for x in _letters(arguments)]
    described = [each for _, each in sorted(rows, key=lambda row: row[0])]
    if arguments.json:
        print_json(described)
    elif described:
        names = "id", "time", "group", "attempts", "reason", "state", "error", "payload"
        print(table(names, [[each[name] for name in names] for each in described]))
    else:
        print("no dead letters")
    return 0


def _describe(found: _PublishedLetter, *, whole: bool) -> dict[str, object]:
    letter, payload = found.letter, found.letter.payload
    time = datetime.fromtimestamp(found.header.timestamp // 1000, UTC)
    state = "retried" if found.is_back else "dead" if found.from_relay else "untrusted"
    shown = {"time": f"{time:%Y-%m-%dT%H:%M:%SZ}", "attempts": letter.attempts, "state": state}
    texts = {"group": letter.group, "reason": letter.reason, "error": letter.error}
    if whole:
        encoded = None if payload is None else base64.b64encode(payload).decode()
        sender = to_hex(letter.header.sender_address)
        job = {"payload": encoded, "jobId": letter.id, "attributes": letter.attributes}
        return {"id": found.id, **shown, **texts, "sender": sender, **job}
    line = "(not included)" if payload is None else payload_line(payload[: 4 * _PAYLOAD_CHARS])
    line = line if len(line) <= _PAYLOAD_CHARS else line[: _PAYLOAD_CHARS - 3] + "..."
    safe = {name: printable(text[:200]) for name, text in texts.items()}
    return {
        "id": found.id[:_ID_CHARS],
        **shown,
        **safe,
        "payload": line + labelled(letter.envelope)[1],
    }


def _retried(letter: DeadLetter, payload: bytes) -> bytes:
    """Return the blob with which a job runs again, at once and in spite of its id."""
    if not letter.envelope:  # also one that begins with the marker, which may leave no room for one
        return payload
    return wrap(payload, MessageEnvelope(letter.attributes, letter.id, retry=letter.id is not None))


def _retry(arguments: argparse.Namespace) -> int:
    ids = tuple(each.lower().removeprefix("0x") for each in arguments.ids)
    if bool(ids) == arguments.all or not all(ids):
        raise UsageError("give either ids or --all", where="ID")
    chosen = {
        x.id: x
        for x in _letters(arguments)
        if x.from_relay and (x.id.startswith(ids) if ids else not x.is_back)
    }
    for given in ids:
        if (count := sum(each.startswith(given) for each in chosen)) != 1:
            hint = "take the id from `luxrelay group dead-letters`; an untrusted one needs --trust"
            raise InputError(f"{count} dead letters have this id", where=given[:64], hint=hint)
    key, done, failed = chosen_key(arguments), list[str](), 0
    with Publisher(
        arguments.topic,
        key,
        relay=chosen_relays(arguments),
        fee=chosen_fee(arguments, key),
        config=PublisherConfig(remember=True),
    ) as publisher:
        for found in sorted(chosen.values(), key=lambda each: each.letter.header.timestamp):
            if found.letter.payload is None:
                failed += 1
                print(f"luxrelay: {found.id[:_ID_CHARS]} has no payload", file=sys.stderr)
                continue
            publisher._publish_blob(_retried(found.letter, found.letter.payload))  # noqa: SLF001
            done.append(found.id)
            if (mark := found.mark) is not None:
                with file_errors(mark, "the record of retried dead letters"):
                    make_folder(mark.parent)
                    write_whole(mark, b"")
    if arguments.json:
        print_json({"topic": arguments.topic, "retried": done})
    else:
        print(printable(f"{len(done)} dead letters were published to {arguments.topic} again"))
    return 1 if failed else 0
