"""pub, sub, request: the client for a shell; they need no option beside a context."""

from __future__ import annotations

import argparse
import json
import logging
import os
import re
import sys
from base64 import b64encode
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, BinaryIO

from luxrelay._base.os.files import make_folder, read_bounded
from luxrelay._base.parsing.text import json_text
from luxrelay.bus import SigningKey
from luxrelay.bus._envelope import DELAY_MS_MAX
from luxrelay.bus._model.events import Live
from luxrelay.bus._model.groups import ATTEMPTS_MAX, WAIT_MS_MAX
from luxrelay.bus._model.record import Record
from luxrelay.bus._model.requests import LAST_MAX
from luxrelay.bus._storage_receipt import REPLICAS_MAX
from luxrelay.bus.constants import MAX_BLOB_BYTES, MAX_U64
from luxrelay.cli._dates import moment_ms
from luxrelay.cli._envelope import add_attributes, chosen_attributes
from luxrelay.cli._input import add_raw, payload_batches
from luxrelay.cli._owners import add_owner, chosen_owners
from luxrelay.cli._stopping import READER_CHECK_S, reader_gone, sigterm_interrupts
from luxrelay.cli.arguments import (
    SubParsers,
    add_command,
    add_sidecar,
    chosen_ciphertext,
    local_path,
    whole_number,
)
from luxrelay.cli.gateway import add_first_contact, add_gateway, add_withholding, chosen_relays
from luxrelay.cli.output import payload_line, print_json, printable
from luxrelay.cli.passphrase import add_passphrase_file, open_key
from luxrelay.cli.quotas import add_quota, chosen_payer
from luxrelay.client._core.activity import LOG
from luxrelay.client._core.backoff import WAIT_S
from luxrelay.client._core.event_log import EventLog
from luxrelay.client._core.requests.caller import TIMEOUT_S
from luxrelay.client._core.subscriptions.start import Last, Start
from luxrelay.client.client import Client
from luxrelay.client.connection import CONNECT_S, Connection, config_folder, file_errors
from luxrelay.client.group import Group
from luxrelay.client.publisher import Publisher, PublisherConfig, PublisherStats, sender_key
from luxrelay.client.subscriber import Subscriber, TopicMessage
from luxrelay.client.values import Event
from luxrelay.errors import ClientUnreachableError, PublishError, UsageError


def register(commands: SubParsers) -> None:
    """Add the commands."""
    pub = add_command(
        commands,
        "pub",
        "publish messages and wait until they are stored",
        "luxrelay pub /chat/1/room hello",
        _pub,
    )
    sub = add_command(
        commands,
        "sub",
        "print the messages of topics, stored ones first",
        "luxrelay sub /chat/1/room",
        _sub,
    )
    pub.add_argument("topic", metavar="TOPIC", help="content topic, such as /chat/1/room")
    topic = sub.add_argument(
        "topic",
        nargs="+",
        metavar="TOPIC",
        help="content topic, such as /chat/1/room; with several, each line starts with the "
        "message's topic and a tab",
    )
    topic.required = False  # "*" would match nothing before an option, and refuse what follows it
    sub.add_argument(
        "--pattern",
        action="append",
        metavar="PATTERN",
        help="in place of TOPIC: all topics that match, such as '/fleet/1/*' or '/fleet/**'; "
        "repeatable",
    )
    for parser in (pub, sub):
        add_gateway(parser)
        add_first_contact(parser, int(CONNECT_S))
        add_withholding(parser)
    forms = sub.add_mutually_exclusive_group()
    for options in (pub, forms):
        options.add_argument("--json", action="store_true", help="print JSON")
    forms.add_argument(
        "--raw",
        action="store_true",
        help="write the exact bytes of each message with nothing between them (default: one line "
        "for each, with escapes for line breaks, control characters and what is not UTF-8)",
    )
    forms.add_argument(
        "--attributes",
        action="store_true",
        help="put each message's id and attributes before it, as JSON and a tab",
    )
    add_raw(pub)
    text = pub.add_argument(
        "text", nargs="+", metavar="TEXT", help="messages (default: the lines of standard input)"
    )
    text.required = False  # "*" would match nothing before an option, and refuse what follows it
    for parser, name, words in (
        (pub, "--file", "publish the bytes of FILE as one message"),
        (pub, "--key", "key file of the sender (default: sender.pem next to the contexts file)"),
        (
            pub,
            "--state",
            "record messages in FILE first; the next run sends any that remain, then all its input",
        ),
        (
            pub,
            "--proof",
            "save the message and its storage receipts in a new FILE, for `verify`",
        ),
        (sub, "--position", "save the position in FILE and resume from it on the next run"),
    ):
        parser.add_argument(name, type=local_path, metavar="FILE", help=words)
    add_attributes(pub)
    pub.add_argument(
        "--id",
        metavar="ID",
        help="a group runs one job for this id, so the command can be repeated; for one message",
    )
    pub.add_argument(
        "--delay-s",
        type=whole_number(0, DELAY_MS_MAX // 1000),
        default=0,
        metavar="N",
        help="a group delivers the jobs after N seconds, at most half of their time to live",
    )
    add_passphrase_file(pub)
    add_quota(pub)
    add_sidecar(pub)
    pub.add_argument(
        "--kzg",
        action="store_true",
        help="commit with KZG instead of SHA3-256; needs luxrelay[kzg]",
    )
    pub.add_argument(
        "--pack",
        action="store_true",
        help="put the lines that are waiting into one signed message; `sub` prints each record",
    )
    pub.add_argument(
        "--wait-max-s",
        type=whole_number(1, 86_400),
        default=int(WAIT_S),
        metavar="N",
        help="exit after N seconds in which the relay accepted nothing (default %(default)s)",
    )
    pub.add_argument(
        "--replicas",
        type=whole_number(1, REPLICAS_MAX),
        default=1,
        metavar="N",
        help="count a message as stored when N relays have synced it and signed for it (default 1)",
    )
    pub.add_argument(
        "--trust",
        action="append",
        default=[],
        metavar="PEER_ID",
        help="a relay whose signature counts; repeat it (default: those that the relay names)",
    )
    start = sub.add_mutually_exclusive_group()
    start.add_argument(
        "--latest", action="store_true", help="without a saved position, print only new messages"
    )
    start.add_argument(
        "--last",
        type=whole_number(1, LAST_MAX),
        metavar="N",
        help="without a saved position, start with each topic's newest N messages",
    )
    start.add_argument(
        "--since",
        type=_moment,
        metavar="TIME",
        help="without a saved position, start at this time, such as 2026-12-24T18:00+01:00",
    )
    sub.add_argument(
        "--count",
        type=whole_number(1, MAX_U64),
        metavar="N",
        help="exit after N messages; a pack is one",
    )
    sub.add_argument(
        "--sender",
        action="append",
        metavar="ADDRESS",
        help="print only the messages that this key has signed; repeat it (default: any key)",
    )
    add_owner(sub, "print only messages", several=True)
    _add_group(sub)
    _add_request(commands)


def _add_request(commands: SubParsers) -> None:
    parser = add_command(
        commands,
        "request",
        "send a request and print its reply",
        "luxrelay request /prices/1/quote apples",
        _request,
    )
    parser.add_argument("topic", metavar="TOPIC", help="content topic that a responder reads")
    text = parser.add_argument("text", metavar="TEXT", help="the request")
    text.required = False  # "?" would match nothing before an option, and refuse what follows it
    add_gateway(parser)
    add_first_contact(parser, int(CONNECT_S))
    for name, words in (
        ("--file", "send the bytes of FILE in place of TEXT"),
        ("--key", "key file of the sender (default: sender.pem next to the contexts file)"),
    ):
        parser.add_argument(name, type=local_path, metavar="FILE", help=words)
    add_attributes(parser)
    add_passphrase_file(parser)
    add_quota(parser)
    add_sidecar(parser)
    parser.add_argument(
        "--wait-s",
        type=whole_number(1, 3_600),
        default=int(TIMEOUT_S),
        metavar="N",
        help="seconds to wait for the reply (default %(default)s)",
    )
    parser.add_argument(
        "--responder",
        action="append",
        metavar="ADDRESS",
        help="accept only a reply that this key has signed; repeat it (default: any key)",
    )
    add_owner(parser, "in the topic of the replies, accept only one")
    parser.add_argument(
        "--reply-topic", metavar="TOPIC", help="where replies come (default: TOPIC/replies)"
    )
    forms = parser.add_mutually_exclusive_group()
    forms.add_argument("--json", action="store_true", help="print JSON")
    forms.add_argument(
        "--raw", action="store_true", help="write the exact bytes of the reply, without escapes"
    )


def _add_group(sub: argparse.ArgumentParser) -> None:
    options = sub.add_argument_group("consumer group", "The relay keeps a group's settings.")
    options.add_argument(
        "--group",
        metavar="NAME",
        help="share the messages with the other members; a printed message is acknowledged",
    )
    add_group_settings(options)


def add_group_settings(options: argparse._ArgumentGroup) -> None:
    """Add the options that `chosen_group` reads."""
    options.add_argument(
        "--ordered",
        action=argparse.BooleanOptionalAction,
        help="deliver each sender's messages one at a time, in order",
    )
    options.add_argument(
        "--ack-wait-s",
        type=whole_number(1, WAIT_MS_MAX // 1000),
        metavar="N",
        help="seconds before an unacknowledged message goes to another member (a new group: 30)",
    )
    options.add_argument(
        "--max-attempts",
        type=whole_number(0, ATTEMPTS_MAX),
        metavar="N",
        help="deliveries before a message is a dead letter, 0 for no limit (a new group: 5)",
    )
    options.add_argument(
        "--dead-letters", metavar="TOPIC", help="their topic (a new group: TOPIC/dead-letters)"
    )
    options.add_argument(
        "--ids-per-sender",
        action=argparse.BooleanOptionalAction,
        help="run jobs of different senders also if they have the same id",
    )


def chosen_group(arguments: argparse.Namespace) -> Group | None:
    """Return the group that the arguments name, with the settings that they give."""
    names = "ordered", "ack_wait_s", "max_attempts", "dead_letters", "ids_per_sender"
    given = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.group is not None:
        return Group(arguments.group, **given)
    for name in given:
        raise UsageError("it needs --group", where=f"--{name.replace('_', '-')}")
    return None


class _Remarks(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(f"luxrelay: {printable(record.getMessage())}", file=sys.stderr)


@contextmanager
def relay_with_warnings(arguments: argparse.Namespace) -> Iterator[Connection]:
    """Yield the chosen relay; the client's warnings go to standard error meanwhile."""
    remarks = _Remarks()
    LOG.addHandler(remarks)
    try:
        yield chosen_relays(arguments)
    except PublishError as error:
        error.where = _at_exit(error.where)
        if "queue" in error.hint:  # the advice is for a program that goes on
            error.hint = "unanswered messages may have been stored"
            if getattr(arguments, "replicas", 1) > 1 and arguments.state is None:
                error.hint += "; the next run with this key and --replicas completes them"
        raise
    except ClientUnreachableError as error:
        more = "`luxrelay dev` starts a relay, `luxrelay context` shows which one is used"
        error.hint = f"{error.hint.rstrip('.')}; {more}"
        raise
    finally:
        LOG.removeHandler(remarks)


def _at_exit(counts: str) -> str:
    """Return a publisher's counts for a command that ends, and its queue with it."""
    return re.sub(r" queued$", " not stored", counts)


def chosen_key(arguments: argparse.Namespace, default: str = "sender.pem") -> SigningKey:
    """Return the key that --key names, else the user's default one."""
    if arguments.key is not None:
        return open_key(arguments.key, arguments.passphrase_file)
    with file_errors(config_folder(), "the default key"):
        make_folder(config_folder())
    return sender_key(config_folder() / default)


def _payloads(arguments: argparse.Namespace) -> Iterable[list[bytes]]:
    """Return the payloads in batches; the next batch may be long in coming."""
    if arguments.file is None:
        typed = [os.fsencode(text) for text in arguments.text or ()]
        return [typed] if typed else payload_batches(raw=arguments.raw)
    if arguments.text:
        raise UsageError("give TEXT or --file, not both", where="--file")
    return [[_read(arguments.file)]]


def _read(path: Path) -> bytes:
    with file_errors(path, "the message"):
        if (size := path.stat().st_size) > MAX_BLOB_BYTES:
            raise UsageError(
                f"the file has {size:,} bytes, the limit of a message is {MAX_BLOB_BYTES:,}",
                where=str(path),
                hint="a channel carries more, in segments: see `luxrelay channel send --help`",
            )
        return read_bounded(path, MAX_BLOB_BYTES)


def _message_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the keyword arguments of `Publisher.send`."""
    ciphertext = chosen_ciphertext(arguments)
    for value, noun, option in (
        (ciphertext, "a sidecar", "--sidecar"),
        (arguments.id, "an id", "--id"),  # a group would run only the first of several
        (arguments.proof, "a proof", "--proof"),
    ):
        if value is not None and arguments.file is None and len(arguments.text or ()) != 1:
            hint = "give one TEXT, or --file"
            raise UsageError(f"{noun} needs exactly one message", where=option, hint=hint)
    return {
        "ciphertext": ciphertext,
        "attributes": chosen_attributes(arguments),
        "id": arguments.id,
        "delay_s": arguments.delay_s,
    }


def _pub(arguments: argparse.Namespace) -> int:
    options = _message_options(arguments)
    batches, key = _payloads(arguments), chosen_key(arguments)
    config = PublisherConfig(wait_s=arguments.wait_max_s, remember=True)
    with sigterm_interrupts(), relay_with_warnings(arguments) as relay:
        publisher = Publisher(
            arguments.topic,
            key,
            relay=relay,
            state=arguments.state,
            fee=chosen_payer(arguments, key),
            config=config,
            replicas=arguments.replicas,
            trusted_relays=arguments.trust,
            kzg=arguments.kzg,
            pack=arguments.pack,
        )
        before, read, batch = publisher.stats, 0, list[bytes]()
        try:
            with publisher:
                for batch in batches:
                    read += len(batch)
                    for payload in batch:
                        if arguments.proof is None:
                            publisher.send(payload, **options)
                        else:
                            with _new_proof(arguments.proof) as file:
                                file.write(publisher.publish(payload, **options).proof(payload))
                    publisher.flush()  # while input is waited for, nobody would notice a failure
        except BaseException as error:
            if isinstance(error, PublishError):
                _show_earlier(error, set(batch))
            if read and not arguments.text and arguments.file is None:
                LOG.warning("%s", _unsent(read, before, publisher.stats))
            raise
        finally:  # what is stored stays stored, so it is told although the rest failed
            stats, lane = publisher.stats, publisher.lane.hex()
            if arguments.json:
                counts = asdict(stats)
                print_json(
                    {"namespaceId": f"0x{lane}", "lastSeq": counts.pop("last_seq"), **counts}
                )
            else:
                print(f"{_at_exit(str(stats))}; lane {lane[:12]} is at {stats.last_seq}")
        if not stats.stored:
            words = "nothing was given for the topic %r: give TEXT after it, --file, or input lines"
            LOG.warning(words, arguments.topic)
    return 0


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


def _unsent(read: int, before: PublisherStats, after: PublisherStats) -> str:
    """Return how far standard input has come; ``before`` counts the messages of earlier runs."""
    stored = after.stored - before.stored
    in_order = (after.refused, after.unknown) == (before.refused, before.unknown)
    words = f"{stored:,} of the {read:,} lines read are known as stored"
    if in_order and stored < read:
        return f"{words}; the first that is not: line {stored + 1}"
    return words


def _request(arguments: argparse.Namespace) -> int:
    if (arguments.text is None) == (arguments.file is None):
        raise UsageError("give either TEXT or --file")
    payload = os.fsencode(arguments.text) if arguments.file is None else _read(arguments.file)
    ciphertext, attributes = chosen_ciphertext(arguments), chosen_attributes(arguments)
    key, config = chosen_key(arguments), PublisherConfig(remember=True)
    owners = chosen_owners(arguments, [arguments.reply_topic or f"{arguments.topic}/replies"])
    with (
        sigterm_interrupts(),
        relay_with_warnings(arguments) as relay,
        Client(
            relay, key=key, config=config, fee=chosen_payer(arguments, key), owners=owners
        ) as client,
    ):
        wanted = {"responders": arguments.responder, "reply_topic": arguments.reply_topic}
        reply = client.request(
            arguments.topic,
            payload,
            arguments.wait_s,
            ciphertext=ciphertext,
            attributes=attributes,
            **wanted,
        )
    if arguments.raw:
        sys.stdout.buffer.write(reply.payload)
    elif arguments.json:
        blob = b64encode(reply.payload).decode()
        print_json({"header": reply.header.to_json(), "blob": blob, "attributes": reply.attributes})
    else:
        print(payload_line(reply.payload))
    return 0


def _moment(text: str) -> datetime:
    try:
        return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=moment_ms(text))
    except OverflowError:
        raise argparse.ArgumentTypeError(f"{text!r} is after the year 9999") from None


def _start(arguments: argparse.Namespace) -> Start:
    if arguments.last:
        return Last(arguments.last)
    return arguments.since or ("latest" if arguments.latest else "earliest")


def _sub(arguments: argparse.Namespace) -> int:
    if (arguments.topic is None) == (arguments.pattern is None):
        raise UsageError("give either TOPIC or --pattern")
    topics = ", ".join(arguments.topic or arguments.pattern)

    def tell(event: Event) -> None:
        if isinstance(event, Live):
            LOG.warning("waiting for new messages of %s at %s", topics, arguments.gateway)

    with (
        relay_with_warnings(arguments) as relay,
        Subscriber(
            arguments.topic,
            pattern=arguments.pattern,
            relay=relay,
            position=arguments.position,
            start=_start(arguments),
            on_event=EventLog(topics, tell),
            group=chosen_group(arguments),
            senders=arguments.sender,
            owners=chosen_owners(arguments, arguments.topic or (), arguments.pattern or ()),
        ) as subscriber,
    ):
        if arguments.group is not None:
            LOG.warning("joined the group %s of %s", arguments.group, topics)
        count = 0
        while count != arguments.count:
            if (message := subscriber.receive(READER_CHECK_S)) is not None:
                _write(message, arguments)
                count += 1
            elif reader_gone():
                raise BrokenPipeError
    return 0


def _write(message: TopicMessage, arguments: argparse.Namespace) -> None:
    if arguments.raw:
        sys.stdout.buffer.write(b"".join(record.payload for record in message.records))
        sys.stdout.buffer.flush()
    else:
        print("\n".join(_line(message, each, arguments) for each in message.records), flush=True)


def _line(message: TopicMessage, record: Record, arguments: argparse.Namespace) -> str:
    envelope = {"id": message.id, "attributes": record.attributes}
    if arguments.json:
        header, blob = message.header.to_json(), b64encode(record.payload).decode()
        line = {"header": header, "blob": blob, "late": message.late, "topic": message.topic}
        line["contentId"] = f"0x{message.header.content_id.hex()}"
        line["headerHash"] = f"0x{message.header.header_hash.hex()}"
        return json.dumps(line | envelope | ({"index": record.index} if message.packed else {}))
    several = arguments.pattern or len(arguments.topic) > 1
    topic = f"{payload_line(message.topic.encode())}\t" if several else ""
    label = f"{json_text(envelope)}\t" if arguments.attributes else ""
    return topic + label + payload_line(record.payload)
