"""sub: print the messages of topics, stored ones first."""

import argparse
import json
import math
import sys
import time
from base64 import b64encode
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from luxrelay.base.parsing.text import json_text
from luxrelay.base.times import time_text
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Displaced, Live, Refused, Waiting
from luxrelay.bus.model.requests import LAST_MAX
from luxrelay.cli.group.options import add_group_settings, chosen_group
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    local_path,
    whole_number,
)
from luxrelay.cli.options.client_options import (
    add_client,
    add_reader_key,
    add_unnamed_topic,
    reader_key,
    relay_with_warnings,
    unnamed_topic,
)
from luxrelay.cli.options.dates import moment_ms
from luxrelay.cli.options.envelope import key_json
from luxrelay.cli.options.gateway import add_withholding
from luxrelay.cli.options.owners import add_owner, chosen_owners
from luxrelay.cli.place_file import convert_place_file
from luxrelay.cli.process.output import payload_line
from luxrelay.cli.process.stopping import READER_CHECK_S, reader_gone
from luxrelay.cli.until import Until
from luxrelay.client.client import Client
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.event_log import EventLog
from luxrelay.client.core.subscriptions.start import Last, Start
from luxrelay.client.core.subscriptions.subscription import ClientSubscription
from luxrelay.client.core.topics import UnnamedTopic, namespace_of, require_record_key
from luxrelay.client.subscriber import Subscriber, TopicMessage
from luxrelay.client.values import Event
from luxrelay.errors import UsageError

_BURST_S: Final = 1.0
"""Under --max-rate, the messages of this many idle seconds may come at once."""
_ORDERED: Final = (
    "; without --group, print the validators' view: only the next sequence of each "
    "lane, with refused and awaited messages"
)


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "sub",
        "print the messages of topics, stored ones first",
        "luxrelay sub /chat/1/room",
        _run,
    )
    topic = parser.add_argument(
        "topic",
        nargs="+",
        metavar="TOPIC",
        help="content topic, such as /chat/1/room; with several, each line starts with the "
        "message's topic and a tab",
    )
    topic.required = False  # "*" would match nothing before an option, and refuse what follows it
    parser.add_argument(
        "--pattern",
        action="append",
        metavar="PATTERN",
        help="in place of TOPIC: all topics that match, such as '/fleet/1/*' or '/fleet/**'; "
        "repeatable",
    )
    add_unnamed_topic(parser)
    add_client(parser)
    add_withholding(parser)
    _add_output(parser)
    _add_start(parser)
    parser.add_argument(
        "--count",
        type=whole_number(1, MAX_U64),
        metavar="N",
        help="exit after N messages",
    )
    parser.add_argument(
        "--until",
        type=lambda text: text if text == "end" else _moment(text),
        metavar="TIME",
        help="print only what was signed before this time, and exit when no more of that can "
        "come; 'end' exits after the stored messages",
    )
    parser.add_argument(
        "--sender",
        action="append",
        metavar="ADDRESS",
        help="print only the messages of this signing key; repeat it (default: any sender)",
    )
    parser.add_argument(
        "--record-key",
        metavar="KEY",
        help="print only the records with this record key, the oldest first, each after its time "
        "and sender; a deletion has only those two",
    )
    add_owner(parser, "print only messages", several=True)
    add_reader_key(parser)
    parser.add_argument(
        "--max-rate",
        type=whole_number(1, 1_000_000),
        default=0,
        metavar="N",
        help="print N messages a second, after a burst of as many; the rest is delayed",
    )
    group = parser.add_argument_group("consumer group", "The relay keeps a group's settings.")
    group.add_argument(
        "--group",
        metavar="NAME",
        help="share the messages with the other members; a printed message is acknowledged",
    )
    add_group_settings(group, _ORDERED)


def _add_output(parser: argparse.ArgumentParser) -> None:
    forms = parser.add_mutually_exclusive_group()
    forms.add_argument("--json", action="store_true", help="print JSON")
    forms.add_argument(
        "--raw",
        action="store_true",
        help="write the exact bytes of each message with nothing between them (default: one line "
        "for each, with escapes for line breaks, control characters and what is not UTF-8)",
    )
    forms.add_argument(
        "--attributes",
        action="store_true",
        help="put each message's id, attributes and record key before it, as JSON and a tab",
    )


def _add_start(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--position",
        type=local_path,
        metavar="FILE",
        help="save the position in FILE and resume from it on the next run",
    )
    start = parser.add_mutually_exclusive_group()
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


def _moment(text: str) -> datetime:
    try:
        return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=moment_ms(text))
    except OverflowError:
        raise argparse.ArgumentTypeError(f"{text!r} is after the year 9999") from None


def _start(arguments: argparse.Namespace) -> Start:
    if arguments.last:
        return Last(arguments.last)
    if arguments.since or arguments.latest:
        return arguments.since or "latest"
    # A start at a time merges the senders' stored messages by time, which "earliest" does not.
    return "earliest" if arguments.record_key is None else datetime.fromtimestamp(0, UTC)


def _check_record_key(arguments: argparse.Namespace) -> None:
    if arguments.record_key is None:
        return
    require_record_key(arguments.record_key, "--record-key")
    if arguments.group is not None:
        what = "the jobs of other record keys would be acknowledged without being printed"
        raise UsageError(what, where="--record-key", hint="leave out --group")
    if arguments.last:
        what = "--last counts the messages of all record keys"
        raise UsageError(what, where="--record-key", hint="give --since, or pipe into tail")


def _chosen_topics(arguments: argparse.Namespace) -> list[str]:
    """Return the topics; none for a pattern."""
    if sum(x is not None for x in (arguments.topic, arguments.pattern, arguments.namespace)) != 1:
        raise UsageError("give either TOPIC or --pattern or --namespace")
    if arguments.namespace is None:
        return arguments.topic or []
    if arguments.group is not None or arguments.owner:
        raise UsageError("--group and --owner need the topic's name", where="--namespace")
    return [unnamed_topic(arguments)]


def _run(arguments: argparse.Namespace) -> int:
    topics = _chosen_topics(arguments)
    _check_record_key(arguments)
    as_validator = bool(arguments.ordered) and arguments.group is None
    if as_validator:
        arguments.ordered = None  # it is no group's setting then
    group = chosen_group(arguments)
    until = _chosen_end(arguments)
    owners = chosen_owners(arguments, topics, arguments.pattern or ())
    names = ", ".join(topics or arguments.pattern)
    if arguments.position is not None and group is None:
        convert_place_file(arguments.position, [namespace_of(each) for each in topics])

    def tell(event: Event) -> None:
        if isinstance(event, Live) and until:
            until.note_live(_subscription(subscriber))
        elif isinstance(event, Live):
            LOG.warning("waiting for new messages of %s at %s", names, arguments.gateway)
        elif as_validator and arguments.json and (line := _event_json(event)):
            print(json.dumps(line), flush=True)

    with (
        relay_with_warnings(arguments) as relay,
        Client(relay, key=reader_key(arguments), owners=owners, lazy=True) as client,
        client.subscribe(
            topics or None,
            pattern=arguments.pattern,
            position=arguments.position,
            start=_start(arguments),
            on_event=EventLog(names, tell),
            group=group,
            senders=arguments.sender,
            ack="next",
            ordered=as_validator,
        ) as subscriber,
    ):
        if group is not None:
            LOG.warning("joined the group %s of %s", arguments.group, names)
        _print_messages(subscriber, arguments, until)
    return 0


def _chosen_end(arguments: argparse.Namespace) -> Until | None:
    if arguments.until is None:
        return None
    if arguments.group is not None:
        raise UsageError("a group's messages have no end", where="--until", hint="give --count")
    if arguments.until != "end":
        if arguments.position is not None:
            what = "the position would pass the later messages without printing them"
            raise UsageError(what, where="--until", hint="give --until end, or --since")
        if arguments.since and arguments.until <= arguments.since:
            raise UsageError("the period must end after its start", where="--until")
    return Until(arguments.until)


def _subscription(subscriber: Subscriber) -> ClientSubscription:
    reader = subscriber._inner._reader  # noqa: SLF001
    assert isinstance(reader, ClientSubscription), "it is no group's member"
    return reader


def _print_messages(
    subscriber: Subscriber, arguments: argparse.Namespace, until: Until | None
) -> None:
    count = 0
    due = -math.inf
    # Asking for the next message saves this one as handled, so it has to be written by then.
    may_buffer = not (arguments.position or arguments.group or arguments.max_rate)
    key = arguments.record_key
    may_buffer &= key is None  # the last record of a pack, which flushes, may have another key
    is_over = False
    while count != arguments.count and not is_over:
        message = subscriber.receive(READER_CHECK_S)
        is_over = until is not None and until.is_reached(_subscription(subscriber), message)
        if message is None or (key is not None and message.key != key):
            if reader_gone():
                raise BrokenPipeError
            continue
        if until and not until.admits(message):
            continue
        if arguments.max_rate:
            now = time.monotonic()
            due = max(due, now - _BURST_S) + 1 / arguments.max_rate
            time.sleep(max(0, due - now))
        if arguments.raw:
            sys.stdout.buffer.write(message.payload)
        else:
            sys.stdout.write(_line(message, arguments) + "\n")
        count += 1
        source = message._source  # noqa: SLF001
        is_last = message.index == source.indexes[-1] or bool(source.failures)  # of its pack
        if is_last or not may_buffer or count == arguments.count or is_over:
            sys.stdout.flush()


def _line(message: TopicMessage, arguments: argparse.Namespace) -> str:
    if arguments.json:
        header = message.header.to_json()
        has_blob = message.packed or message.payload or message._source.envelope  # noqa: SLF001
        # A validator's node has only headers.
        is_lacking = message.header.blob_len and not (has_blob or message.encrypted)
        blob = None if is_lacking else b64encode(message.payload).decode()
        line = {"header": header, "blob": blob, "late": message.late, "topic": message.topic}
        line["contentId"] = f"0x{message.header.content_id.hex()}"
        line["headerHash"] = f"0x{message.header.header_hash.hex()}"
        index = {"index": message.index} if message.packed else {}
        return json.dumps(line | _envelope(message) | index)
    several = arguments.pattern or len(arguments.topic or ()) > 1
    topic = f"{payload_line(message.topic.encode())}\t" if several else ""
    label = f"{json_text(_envelope(message))}\t" if arguments.attributes else ""
    if arguments.record_key is None:
        return topic + label + payload_line(message.payload)
    origin = f"{time_text(message.header.timestamp, '%FT%T.%fZ')}\t{message.sender}"
    value = "" if message.deleted else f"\t{payload_line(message.payload)}"
    return topic + label + origin + value


def _envelope(message: TopicMessage) -> dict[str, Any]:
    keyed = key_json(message.key, deleted=message.deleted)
    return {"id": message.id, "attributes": message.attributes} | keyed


def _event_json(event: Event) -> dict[str, Any]:
    """Return an event that stands among the messages of the validators' view; else nothing."""
    match event:
        case Gap(name):
            named = replace(event, topic=None) if isinstance(event.topic, UnnamedTopic) else event
            return {"gap": "0x" + name.hex(), **named.to_json()}
        case Refused(name, seq, content, code, reason):
            shown = {"refused": "0x" + name.hex(), "seq": seq, "contentId": "0x" + content.hex()}
            return {**shown, "code": code, "reason": reason}
        case Waiting(name, first, last):
            return {"waiting": "0x" + name.hex(), "first": first, "last": last}
        case Displaced(name, seq, content, digest, winner):
            ids = {"contentId": content, "digest": digest, "supersededBy": winner}
            slot = {"displaced": "0x" + name.hex(), "seq": seq}
            return slot | {key: "0x" + value.hex() for key, value in ids.items()}
    return {}
