"""pub: publish arguments, a file or the lines of standard input, and wait until they are stored."""

import argparse
import os
import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, BinaryIO

from luxrelay.base.parsing.text import json_text
from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.bus.records.envelope import DELAY_MS_MAX
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_sidecar,
    chosen_ciphertext,
    local_path,
    whole_number,
)
from luxrelay.cli.options.client_options import (
    add_client,
    add_encrypted,
    add_key,
    add_unnamed_topic,
    at_exit,
    chosen_key,
    read_message,
    relay_with_warnings,
    unnamed_topic,
)
from luxrelay.cli.options.envelope import add_attributes, chosen_attributes
from luxrelay.cli.options.gateway import (
    add_withholding,
    use_context,
)
from luxrelay.cli.options.owners import add_encrypting_owner, chosen_owners
from luxrelay.cli.options.quotas import add_quota, chosen_payer
from luxrelay.cli.options.record_fields import RecordFields, add_record_fields
from luxrelay.cli.process.input import add_raw, payload_batches
from luxrelay.cli.process.output import payload_line, print_json
from luxrelay.cli.process.stopping import sigterm_interrupts
from luxrelay.client.client import Client
from luxrelay.client.config import PublisherConfig
from luxrelay.client.connection import file_errors
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.lanes.sender import PublisherStats
from luxrelay.client.core.topics import namespace_of
from luxrelay.errors import PublishError, UsageError


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "pub",
        "publish messages and wait until they are stored",
        "luxrelay pub /chat/1/room hello",
        _run,
    )
    topic = parser.add_argument(
        "topic", metavar="TOPIC", help="content topic, such as /chat/1/room"
    )
    text = parser.add_argument(
        "text", nargs="+", metavar="TEXT", help="messages (default: the lines of standard input)"
    )
    # "?" and "*" would match nothing before an option, and refuse what follows it.
    topic.required = text.required = False
    add_unnamed_topic(parser)
    add_client(parser)
    add_withholding(parser)
    add_key(parser)
    add_quota(parser)
    _add_message(parser)
    _add_delivery(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(prepare=_prepare)


def _add_message(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--file", type=local_path, metavar="FILE", help="publish the bytes of FILE as one message"
    )
    add_raw(parser)
    add_attributes(parser)
    parser.add_argument(
        "--id",
        metavar="ID",
        help="a group runs one job for this id, so the command can be repeated; for one message",
    )
    add_record_fields(parser)
    parser.add_argument(
        "--delay-s",
        type=whole_number(0, DELAY_MS_MAX // 1000),
        default=0,
        metavar="N",
        help="a group delivers the jobs after N seconds, at most half of their time to live",
    )
    add_sidecar(parser)
    add_encrypted(parser)
    add_encrypting_owner(parser)
    parser.add_argument(
        "--kzg",
        action="store_true",
        help="commit with KZG instead of SHA3-256; needs luxrelay[kzg]",
    )
    parser.add_argument(
        "--pack",
        action=argparse.BooleanOptionalAction,
        help="always, or never, put the lines that are waiting into one signed message (default: "
        "while many come, if the relay allows it)",
    )


def _add_delivery(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--state",
        type=local_path,
        metavar="FILE",
        help="record messages in FILE first; the next run sends what remains, then all its input",
    )
    parser.add_argument(
        "--proof",
        type=local_path,
        metavar="FILE",
        help="save the message and its storage receipts in a new FILE, for `verify`",
    )
    parser.add_argument(
        "--wait-max-s",
        type=whole_number(1, 86_400),
        default=int(WAIT_S),
        metavar="N",
        help="exit after N seconds in which the relay accepted nothing (default %(default)s)",
    )
    parser.add_argument(
        "--replicas",
        type=whole_number(1, REPLICAS_MAX),
        metavar="N",
        help="count a message as stored when N relays have synced it and signed for it (default: "
        "2 in a cluster, otherwise 1)",
    )
    parser.add_argument(
        "--trust",
        action="append",
        default=[],
        metavar="PEER_ID",
        help="a relay whose signature counts; repeat it (default: those that the relay names)",
    )


def _prepare(arguments: argparse.Namespace) -> None:
    if arguments.namespace is None and arguments.topic is None:
        raise UsageError("give TOPIC or --namespace")
    if arguments.namespace is not None and arguments.topic is not None:
        # There is no TOPIC then, so the parser has taken the first TEXT for it.
        arguments.text = [arguments.topic, *(arguments.text or ())]
        arguments.topic = None
    use_context(arguments)


def _payloads(arguments: argparse.Namespace) -> Iterable[list[bytes]]:
    """Return the payloads in batches; the next batch may be long in coming."""
    if arguments.file is None:
        typed = [os.fsencode(text) for text in arguments.text or ()]
        if arguments.delete and arguments.key_field is None:
            return [[b""]]
        return [typed] if typed else payload_batches(raw=arguments.raw)
    if arguments.text:
        raise UsageError("give TEXT or --file, not both", where="--file")
    return [[read_message(arguments.file)]]


def _message_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the keyword arguments of `Client.send`."""
    ciphertext = chosen_ciphertext(arguments)
    is_one = arguments.file is not None or len(arguments.text or ()) == 1
    is_one |= arguments.delete and arguments.key_field is None
    for value, noun, option in (
        (ciphertext, "a sidecar", "--sidecar"),
        (arguments.id, "an id", "--id"),  # a group would run only the first of several
        (arguments.proof, "a proof", "--proof"),
    ):
        if value is not None and not is_one:
            hint = "give one TEXT, or --file"
            raise UsageError(f"{noun} needs exactly one message", where=option, hint=hint)
    return {
        "ciphertext": ciphertext,
        "attributes": chosen_attributes(arguments),
        "id": arguments.id,
        "delay_s": arguments.delay_s,
        "key": arguments.record_key,
        "deleted": arguments.delete,
    }


def _run(arguments: argparse.Namespace) -> int:
    topic = arguments.topic if arguments.namespace is None else unnamed_topic(arguments)
    if arguments.owner and arguments.namespace is not None:
        raise UsageError("--owner needs the topic's name", where="--namespace")
    fields = RecordFields(arguments, _message_options(arguments))
    batches = _payloads(arguments)
    key = chosen_key(arguments)
    own_lane = lane(namespace_of(topic), key.public_field)
    with sigterm_interrupts() as sigterm, relay_with_warnings(arguments) as relay:
        client = Client(
            relay,
            key=key,
            state=None if arguments.state is None else {topic: arguments.state},
            fee=chosen_payer(arguments, key),
            config=PublisherConfig(wait_s=arguments.wait_max_s, remember=True),
            replicas=arguments.replicas,
            trusted_relays=arguments.trust,
            kzg=arguments.kzg,
            pack=arguments.pack,
            owners=chosen_owners(arguments, [topic]),
            encrypted=[topic] if arguments.encrypted else [],
        )
        before = before_batch = None
        read = 0
        batch: list[bytes] = []
        try:
            with client:
                # Now, and not at the first line: this sends what an earlier run has recorded.
                client._call(client._inner._lanes.open, [topic])  # noqa: SLF001
                before = before_batch = client.stats
                for lines in batches:
                    with sigterm.finishing():  # a pipe cannot give these lines again
                        batch = lines
                        read += len(batch)
                        _publish(client, topic, fields, batch, arguments)
                        before_batch = client.stats
                        batch = []
        except BaseException as error:
            if isinstance(error, PublishError):
                _show_earlier(error, {b""} if arguments.delete else set(batch))
            if before_batch and read and not arguments.text and arguments.file is None:
                numbered = enumerate(batch, read - len(batch) + 1)
                numbers = [number for number, line in numbered if fields.is_message(line)]
                LOG.warning("%s", _unsent(read, numbers, before_batch, client.stats))
            raise
        finally:  # what is stored stays stored, so it is reported although the rest failed
            if before is not None:
                _report(client.stats, own_lane, as_json=arguments.json)
        if not client.stats.stored:
            words = "nothing was given for the topic %r: give TEXT after it, --file, or input lines"
            LOG.warning(words, str(topic))
    return 0


def _publish(
    client: Client,
    topic: str,
    fields: RecordFields,
    batch: list[bytes],
    arguments: argparse.Namespace,
) -> None:
    if arguments.proof is not None:
        for payload, options in fields.calls(batch):
            with _new_proof(arguments.proof) as file:
                file.write(client.publish(topic, payload, **options).proof(payload))
    elif len(batch) == 1:  # only a single message may have a sidecar
        for payload, options in fields.calls(batch):
            client.send(topic, payload, **options)
    else:
        for pending in fields.pending(batch):
            client._send_records(topic, pending)  # noqa: SLF001  lines need no pyarrow
    client.flush()  # while input is waited for, nobody would notice a failure


def _report(stats: PublisherStats, own_lane: NamespaceId, *, as_json: bool) -> None:
    if as_json:
        counts = asdict(stats)
        last_seq = counts.pop("last_seq")
        print_json({"namespaceId": f"0x{own_lane.hex()}", "lastSeq": last_seq, **counts})
    else:
        print(f"{at_exit(str(stats))}; lane {own_lane.hex()[:12]} is at {stats.last_seq}")


@contextmanager
def _new_proof(path: Path) -> Iterator[BinaryIO]:
    """Create the file before anything is published; it may not replace an earlier proof."""
    with file_errors(path, "the proof"), path.open("xb") as file:
        try:
            yield file
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            path.unlink()
            raise


def _show_earlier(error: PublishError, own: Container[bytes]) -> None:
    """Print the recorded messages that were given up: no input has them any more."""
    for payload, options in zip(error.payloads, error.options, strict=True):
        if payload not in own:
            line = payload_line(payload) + (f"  {json_text(options)}" if options else "")
            print(f"luxrelay: from an earlier run: {line}", file=sys.stderr)


def _unsent(read: int, numbers: list[int], before: PublisherStats, after: PublisherStats) -> str:
    """Return how far standard input has come.

    Args:
        read: How many lines were read.
        numbers: The line numbers of the messages in the last batch, unless that has ended.
        before: The counts when that batch began.
        after: The counts now.
    """
    unstored = numbers[after.stored - before.stored :]
    in_order = (after.refused, after.unknown) == (before.refused, before.unknown)
    # Blank lines behind the first that is not stored do not count, since users go on from there.
    done = unstored[0] - 1 if in_order and unstored else read - len(unstored)
    words = f"{done:,} of the {read:,} lines read are known as stored"
    if in_order and unstored:
        return f"{words}; the first that is not: line {unstored[0]}"
    return words
