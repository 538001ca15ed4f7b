"""channel chat, channel send: a reliable channel through a node's gateway.

A file travels in parts, each one message of the channel, so that a part is acknowledged or resent
individually. A part begins with ``_FILE_MARK`` and a line of JSON that says which it is.

State is saved by default: what was not acknowledged when a command ended,
however it ended, is sent again by the next one. `channel send` has a sender id and state of its
own, so that it runs beside a chat with the same key and takes none of its lines.
"""

import argparse
import filecmp
import hashlib
import json
import logging
import sys
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import anyio

from luxrelay.base.os import fs
from luxrelay.base.os.files import move_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import SigningKey
from luxrelay.channel import (
    ChannelEvent,
    MessageReceived,
    MessageSendError,
    MessageSent,
    RateLimitConfig,
    ReliableChannel,
    ReliableSendId,
    SdsConfig,
    SegmentationConfig,
    SenderClash,
    SharedKeyEncryption,
    SqlitePersistence,
    create_reliable_channel,
)
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.cli.channel_probe import unreadable_history
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.options.gateway import add_first_contact, add_gateway, chosen_relays
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.options.quotas import add_quota, chosen_payer
from luxrelay.cli.process.input import add_raw, payload_batches
from luxrelay.cli.process.output import ProgressDisplay, payload_line, print_json, printable
from luxrelay.client import Checks
from luxrelay.client.connection import _user_folder
from luxrelay.client.io.transport import in_background
from luxrelay.errors import ChannelError, InputError, LuxRelayError, MessagingError
from luxrelay.keyfile import read_shared_key

PART_BYTES: Final = 256 * 1024
"""Bytes of a file in one message of the channel."""
FILE_BYTES_MAX: Final = 1024 * 1024 * 1024
"""Largest file that is sent."""
SEGMENT_BYTES: Final = 16 * 1024
"""Segments that fit into a node's inlined blobs together with the channel's own fields."""
PARTS_IN_FLIGHT: Final = 8
"""Parts of a file that wait for their acknowledgement at once."""
PART_TIMEOUT_MS: Final = 15_000
"""Milliseconds until an unacknowledged part is sent again: a relay on the way may restart."""
PART_RETRANSMISSIONS: Final = 12
"""How often that is done before the file is given up."""
LINGER_S: Final = 15.0
"""Seconds that a chat whose input is over waits for acknowledgements."""
_DAY_MS: Final = 24 * 3_600_000
_FINISHED_MAX: Final = 1024
"""Received files that a chat remembers, so that it reports a repeated one once."""
_READ_BYTES: Final = 1024 * 1024
_FILE_MARK: Final = b"\x00file\x00"


def register(commands: SubParsers) -> None:
    """Add both commands."""
    parser = commands.add_parser("channel", help="chat and send files over a reliable channel")
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    chat = add_command(
        actions,
        "chat",
        "read lines, send them, and print what others send",
        "luxrelay channel chat room --topic /chat/1/room --key alice.pem",
        _chat,
    )
    chat.add_argument(
        "name", metavar="NAME", help="name of the channel, the same for all participants"
    )
    chat.add_argument(
        "--count",
        type=whole_number(1, 2**31),
        default=0,
        metavar="N",
        help="exit after receiving N messages",
    )
    add_raw(chat)
    chat.add_argument("--save", type=local_path, metavar="DIR", help="folder for received files")
    send = add_command(
        actions,
        "send",
        "send a file and wait until a participant has received all of it",
        "luxrelay channel send photo.jpg --channel room --topic /chat/1/room --key alice.pem",
        _send,
    )
    send.add_argument("file", type=local_path, metavar="FILE", help="the file")
    send.add_argument("--channel", dest="name", required=True, metavar="NAME", help="its channel")
    send.add_argument(
        "--wait-s",
        type=whole_number(1, 86_400),
        default=600,
        metavar="N",
        help="seconds to wait for acknowledgements (default %(default)s)",
    )
    for command in (chat, send):
        add_gateway(command)
        add_first_contact(command)
        command.add_argument(
            "--topic", required=True, metavar="TEXT", help="the channel's content topic"
        )
        command.add_argument("--key", type=local_path, required=True, help="key file of the sender")
        add_passphrase_file(command)
        add_quota(command)
        _add_configuration(command)


def _add_configuration(command: argparse.ArgumentParser) -> None:
    """Add the channel's own numbers, its key, the place of its state, and --json."""
    command.add_argument(
        "--encryption-key",
        type=local_path,
        metavar="FILE",
        help=(
            "shared key of the participants, from `luxrelay keys new-shared`; without it messages "
            "are not encrypted"
        ),
    )
    places = command.add_mutually_exclusive_group()
    places.add_argument(
        "--state",
        type=local_path,
        metavar="DIR",
        help=(
            "folder for the channel's state across restarts (default: "
            "$XDG_DATA_HOME/luxrelay/channels, separate for each topic)"
        ),
    )
    places.add_argument("--no-state", action="store_true", help="keep no state across restarts")
    for name, least, most, words in (
        (
            "acknowledgement-timeout-ms",
            1,
            _DAY_MS,
            "time before a segment is retransmitted",
        ),
        ("max-retransmissions", 0, 10_000, "retransmissions before a message counts as failed"),
        ("causal-history-size", 1, 64, "number of recent messages that each message refers to"),
        ("close-timeout-ms", 0, _DAY_MS, "time allowed on exit to send the last acknowledgements"),
        ("epoch-size-ms", 1, 366 * _DAY_MS, "epoch length of the rate limit; enables the limit"),
        ("messages-per-epoch", 1, 2**31, "messages per epoch; enables the rate limit"),
    ):
        command.add_argument(
            f"--{name}", type=whole_number(least, most), default=None, metavar="N", help=words
        )
    command.add_argument(
        "--segment-size-bytes",
        type=whole_number(192, 204_800),
        default=SEGMENT_BYTES,
        metavar="N",
        help=(
            "largest segment; one above 48 KiB with its fields is fetched by each relay, not "
            "gossiped (default %(default)s)"
        ),
    )
    command.add_argument(
        "--bound",
        metavar="NETWORK",
        default="",
        help='sign for the named network, which has signing = "bound"',
    )
    command.add_argument("--json", action="store_true", help="print one JSON object per line")


def _sds_config(arguments: argparse.Namespace, base: SdsConfig) -> SdsConfig:
    names = (
        "acknowledgement_timeout_ms",
        "max_retransmissions",
        "causal_history_size",
        "close_timeout_ms",
    )
    given = {name: getattr(arguments, name) for name in names}
    state = None if arguments.state is None else SqlitePersistence(arguments.state)
    overrides = {name: value for name, value in given.items() if value is not None}
    return replace(base, persistence=state, **overrides)


def _rate_limit_config(arguments: argparse.Namespace) -> RateLimitConfig:
    names = ("epoch_size_ms", "messages_per_epoch")
    given = {name: getattr(arguments, name) for name in names}
    overrides = {name: value for name, value in given.items() if value is not None}
    return RateLimitConfig(enabled=bool(overrides), **overrides)


def _state_folder(arguments: argparse.Namespace) -> Path | None:
    """Return the user's default state folder; None with --state or --no-state."""
    if arguments.no_state or arguments.state is not None:
        return None
    return _user_folder("XDG_DATA_HOME", "~/.local/share") / "channels"


def _note(text: str) -> None:
    """Print a note on standard error."""
    print(f"luxrelay: {text}", file=sys.stderr, flush=True)


class _Notes(logging.Handler):
    """Prints the channel's warnings, such as those of messages that it cannot read."""

    def emit(self, record: logging.LogRecord) -> None:
        _note(printable(record.getMessage()))


def _sender_id(key: SigningKey) -> str:
    return key.public_field.hex()[:16]


@asynccontextmanager
async def _open(
    arguments: argparse.Namespace, key: SigningKey, sds_config: SdsConfig, sender: str = ""
) -> AsyncIterator[ReliableChannel]:
    hook = None
    if arguments.encryption_key is not None:
        context = arguments.name.encode()
        hook = SharedKeyEncryption(read_shared_key(arguments.encryption_key), context)
    folder = _state_folder(arguments)
    client = chosen_relays(arguments).async_client()
    client.checks = Checks(bound_network=arguments.bound)
    async with (
        client,
        _with_state_hint(arguments),
        create_reliable_channel(
            RemoteMessaging(
                client,
                key,
                connect_s=arguments.connect_s,
                fee=chosen_payer(arguments, key),
                remember=True,
            ),
            arguments.name,
            arguments.topic,
            _sender_id(key) + sender,
            hook,
            sds_config=_sds_config(arguments, sds_config),
            segmentation_config=SegmentationConfig(segment_size_bytes=arguments.segment_size_bytes),
            rate_limit_config=_rate_limit_config(arguments),
            folder=folder,
        ) as channel,
    ):
        earlier = len(channel.open_requests)  # stored acknowledgements are about to end some
        if hook is None:
            _note(
                "not encrypted: anyone who reads the topic can read this; use --encryption-key FILE"
            )
        if warning := await unreadable_history(client, arguments.topic, hook):
            _note(printable(warning))
        place = arguments.state or folder
        _note("state is not kept" if place is None else f"state is kept in {place}")
        if earlier:
            _note(f"{earlier} unacknowledged messages from an earlier run are sent again")
        yield channel
    if unsent := channel.acknowledgements_unsent:
        _note(f"{unsent} acknowledgements were not sent; their senders may report a failure")


@asynccontextmanager
async def _with_state_hint(arguments: argparse.Namespace) -> AsyncIterator[None]:
    """Add a hint about --state and --no-state to an error of the saved state."""
    try:
        yield
    except ChannelError as error:
        if error.code not in {"channel.locked", "channel.state"}:
            raise
        hint = "use --state DIR for another folder, or --no-state to keep none"
        if error.code == "channel.locked":
            hint = f"a command with this key has {printable(arguments.name)} open; {hint}"
        raise ChannelError(error.what, where=error.where, hint=hint, code=error.code) from error


class _Outcomes:
    """How the requests of this run end; those of an earlier run end beside them."""

    def __init__(self) -> None:
        self._open: set[ReliableSendId] = set()
        self._early: dict[ReliableSendId, str] = {}
        self._changed = anyio.Event()
        self.begun = 0
        self.error = ""
        """The error of the first request that failed."""

    @property
    def done(self) -> int:
        """How many have ended."""
        return self.begun - len(self._open)

    def begin(self, request_id: ReliableSendId) -> None:
        """Record a request that we started; its final event may already have arrived."""
        self.begun += 1
        self._open.add(request_id)
        if request_id in self._early:
            self._end(request_id, self._early.pop(request_id))

    def hear(self, event: ChannelEvent) -> None:
        """Note an event, if it ends a request or puts all of them in doubt."""
        if isinstance(event, SenderClash):
            _note(
                f"another command is running as {printable(event.sender_id)} in this channel, and "
                "neither receives what the other sends; give each its own --key"
            )
        if isinstance(event, MessageSent | MessageSendError):
            error = event.error if isinstance(event, MessageSendError) else ""
            self._end(event.request_id, error)

    def _end(self, request_id: ReliableSendId, error: str) -> None:
        if request_id not in self._open:
            self._early[request_id] = error
            return
        self._open.discard(request_id)
        self.error = self.error or error
        self._changed.set()
        self._changed = anyio.Event()

    async def below(self, count: int, *, or_failed: bool = False) -> None:
        """Wait until fewer than ``count`` requests are open, or with ``or_failed`` one fails."""
        while len(self._open) >= count and not (or_failed and self.error):
            await self._changed.wait()


def _run(call: Callable[..., Awaitable[None]], *values: Any) -> None:
    """Run a coroutine; from an exception group, raise the first LuxRelay error."""
    logger, notes = logging.getLogger("luxrelay.channel"), _Notes(logging.WARNING)
    logger.addHandler(notes)
    try:
        anyio.run(call, *values)
    except BaseExceptionGroup as group:
        found: BaseException = group.subgroup((LuxRelayError, TimeoutError)) or group
        while isinstance(found, BaseExceptionGroup):
            found = found.exceptions[0]
        raise found from group
    finally:
        logger.removeHandler(notes)


def _chat(arguments: argparse.Namespace) -> int:
    _run(_converse, arguments)
    return 0


async def _converse(arguments: argparse.Namespace) -> None:
    files = _IncomingFiles(arguments.save)
    outcomes = _Outcomes()
    key = open_key(arguments.key, arguments.passphrase_file)
    async with _open(arguments, key, SdsConfig()) as channel, anyio.create_task_group() as tasks:
        _note(f"in {printable(arguments.name)}; Ctrl-D ends")

        for request_id in channel.open_requests:
            outcomes.begin(request_id)

        async def listen() -> None:
            received = 0
            async for event in channel.events():
                received += _show_event(event, files, channel if arguments.json else None)
                outcomes.hear(event)
                # Take the last event too, or the next command would show it again from the state.
                channel.message_events.take(event)
                if arguments.count and received == arguments.count:
                    tasks.cancel_scope.cancel()

        tasks.start_soon(listen)
        await _send_lines(channel, outcomes, arguments)
        if arguments.count:
            return  # the input is over, others may still speak
        with anyio.move_on_after(LINGER_S):
            await outcomes.below(1)
        if left := len(channel.open_requests):
            words = "lost" if arguments.no_state else "sent again when the channel is opened next"
            _note(f"{left} messages are not acknowledged; they are {words}")
        tasks.cancel_scope.cancel()


async def _send_lines(
    channel: ReliableChannel, outcomes: _Outcomes, arguments: argparse.Namespace
) -> None:
    """Send each line that is not blank, until the input ends."""
    batches = payload_batches(raw=arguments.raw)
    while batch := await in_background(next, batches, None):
        for line in filter(bytes.strip, batch):
            request_id = await channel.send(line)
            outcomes.begin(request_id)
            if arguments.json:
                _print(_sending(channel, request_id) | _content(line))


def _print(value: dict[str, Any]) -> None:
    print_json(value, indent=None)


def _content(message: bytes) -> dict[str, str]:
    """Return a payload as JSON has it: text where it is UTF-8, else hex."""
    try:
        return {"message": message.decode()}
    except UnicodeDecodeError:
        return {"messageHex": "0x" + message.hex()}


def _sending(channel: ReliableChannel, request_id: ReliableSendId) -> dict[str, Any]:
    """Return a request with its segments, each by its own request id."""
    segments = [
        {
            "requestId": each.request_id,
            "dispatched": each.dispatched,
            "acknowledged": each.acknowledged,
        }
        for each in channel.requests_of(request_id)
    ]
    return {"event": "sending", "requestId": request_id, "segments": segments}


def _show_event(event: ChannelEvent, files: _IncomingFiles, channel: ReliableChannel | None) -> int:
    """Show an event, as JSON with a channel; return how many messages or files it completes."""
    if not isinstance(event, MessageReceived):
        if channel is not None:
            _print(_as_json(event, channel))
        elif isinstance(event, MessageSendError):
            _note(f"not acknowledged: {printable(event.error)}")
        return 0
    head = {"event": event.name, "position": event.position, "senderId": event.sender_id}
    if event.message.startswith(_FILE_MARK):
        done = files.take(event.sender_id, event.message)
        if done and channel is not None:
            _print(head | {"file": done})
        elif done:
            print(f"{printable(event.sender_id)}: {done}", flush=True)
        return bool(done)
    if channel is not None:
        _print(head | _content(event.message))
    else:
        print(f"{printable(event.sender_id)}: {payload_line(event.message)}", flush=True)
    return 1


def _as_json(event: ChannelEvent, channel: ReliableChannel) -> dict[str, Any]:
    """Return an event as JSON, with the segments if it concerns our own message."""
    shown: dict[str, Any] = {"event": event.name, "position": event.position}
    if request_id := getattr(event, "request_id", None):
        shown = _sending(channel, request_id) | shown
    for name, camel in (("error", "error"), ("sender_id", "senderId"), ("reason", "reason")):
        if hasattr(event, name):
            shown[camel] = getattr(event, name)
    return shown


@dataclass(slots=True)
class _FilePart:
    """One part of a file."""

    name: str
    id: str
    part: int
    parts: int
    data: bytes

    def encode(self) -> bytes:
        """Return it as a message."""
        head = {"name": self.name, "id": self.id, "part": self.part, "parts": self.parts}
        return _FILE_MARK + json.dumps(head).encode() + b"\n" + self.data

    @classmethod
    def decode(cls, message: bytes) -> _FilePart:
        """Return the part that a message is; raises ValueError or KeyError for another form."""
        head, _, data = message.removeprefix(_FILE_MARK).partition(b"\n")
        fields: dict[str, Any] = parse_json(head)
        part = cls(
            str(fields["name"]), str(fields["id"]), int(fields["part"]), int(fields["parts"]), data
        )
        if not 0 <= part.part < part.parts <= FILE_BYTES_MAX // PART_BYTES or len(part.id) > 64:
            raise ValueError(fields)
        return part


class _IncomingFiles:
    """Reassembles files from parts into the chosen folder, with any path removed from a name."""

    def __init__(self, folder: Path | None, *, open_max: int = 16) -> None:
        self._folder = folder
        self._open_max = open_max
        self._open: OrderedDict[tuple[str, str], set[int]] = OrderedDict()
        self._finished: deque[tuple[str, str]] = deque(maxlen=_FINISHED_MAX)

    def take(self, sender: str, message: bytes) -> str:
        """Store a part; return the line to print once its file is complete, else empty."""
        try:
            part = _FilePart.decode(message)
        except ValueError, KeyError, TypeError, AttributeError, ArithmeticError, RecursionError:
            return ""
        key = (sender, part.id)
        if key not in self._open and len(self._open) >= self._open_max:
            del self._open[next(iter(self._open))]
        seen = self._open.setdefault(key, set())
        if self._folder is not None:
            self._write(sender, part)
        seen.add(part.part)
        if len(seen) < part.parts:
            return ""
        del self._open[key]
        place, is_saved = self._finish(sender, part)
        if key in self._finished and not is_saved:
            return ""
        self._finished.append(key)
        return f"sent the file {printable(part.name[:100])}{place}"

    def _write(self, sender: str, part: _FilePart) -> None:
        path = self._scratch(sender, part)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("r+b" if fs.exists(path) else "w+b") as file:
                file.seek(part.part * PART_BYTES)
                file.write(part.data)
        except OSError as error:
            raise _unwritten(error, path) from error

    def _scratch(self, sender: str, part: _FilePart) -> Path:
        assert self._folder is not None
        whose = hashlib.sha256(f"{len(sender)}:{sender}:{part.id}".encode()).hexdigest()[:32]
        return self._folder / f".{whose}.part"

    def _finish(self, sender: str, part: _FilePart) -> tuple[str, bool]:
        """Return where the file is, and whether it was saved now; an equal one is not."""
        if self._folder is None:
            return "; --save DIR keeps files", False
        scratch = self._scratch(sender, part)
        plain = Path(part.name).name.lstrip(".") or "file"
        target = self._folder / plain[:200]
        number = 1
        try:
            while fs.exists(target):
                if filecmp.cmp(scratch, target, shallow=False):
                    scratch.unlink()
                    return f" -> {target}", False
                target = self._folder / f"{number}-{plain[:200]}"
                number += 1
            move_whole(scratch, target)
        except OSError as error:
            raise _unwritten(error, target) from error
        return f" -> {target}", True


def _send(arguments: argparse.Namespace) -> int:
    try:
        size = arguments.file.stat().st_size
    except OSError as error:
        raise InputError(
            f"cannot read the file: {error.strerror}", where=str(arguments.file)
        ) from error
    if size > FILE_BYTES_MAX:
        raise InputError(f"larger than {FILE_BYTES_MAX:,} bytes", where=str(arguments.file))
    progress = ProgressDisplay()
    parts: list[dict[str, Any]] = []
    try:
        _run(_deliver, arguments, size, progress, parts)
    except TimeoutError as error:
        paced = arguments.epoch_size_ms is not None or arguments.messages_per_epoch is not None
        hint = (
            "is another participant in the channel? in a cluster, are two relays running? "
            "repeat the command; a participant saves the file only once"
        )
        if paced:
            hint = f"each {PART_BYTES:,} bytes count as one message of an epoch; {hint}"
        raise MessagingError(
            f"not everything was acknowledged within {arguments.wait_s} s",
            where=str(arguments.file),
            hint=hint,
        ) from error
    finally:
        progress.close()
    if arguments.json:
        _print({"file": arguments.file.name, "bytes": size, "parts": parts})
    else:
        print(f"{arguments.file.name}: {size:,} bytes delivered")
    return 0


async def _deliver(
    arguments: argparse.Namespace,
    size: int,
    progress: ProgressDisplay,
    overrides: list[dict[str, Any]],
) -> None:
    parts = max(1, -(-size // PART_BYTES))
    outcomes = _Outcomes()
    sds_config = SdsConfig(
        acknowledgement_timeout_ms=PART_TIMEOUT_MS, max_retransmissions=PART_RETRANSMISSIONS
    )
    key = open_key(arguments.key, arguments.passphrase_file)
    async with _open(arguments, key, sds_config, "/file") as channel:
        with anyio.fail_after(arguments.wait_s):
            async with anyio.create_task_group() as tasks:

                async def listen() -> None:
                    async for event in channel.events():
                        outcomes.hear(event)
                        progress.update(bar(outcomes.done, parts, size))

                tasks.start_soon(listen)
                for part in _parts_of(arguments.file, parts):
                    await outcomes.below(PARTS_IN_FLIGHT, or_failed=True)
                    if outcomes.error:
                        break
                    request_id = await channel.send(part.encode())
                    segments = [each.request_id for each in channel.requests_of(request_id)]
                    overrides.append({"requestId": request_id, "segments": segments})
                    outcomes.begin(request_id)
                await outcomes.below(1, or_failed=True)
                tasks.cancel_scope.cancel()
        if outcomes.error:
            raise MessagingError(outcomes.error, where=f"part of {arguments.file}")
        progress.step(bar(parts, parts, size))


def _parts_of(path: Path, parts: int) -> Iterator[_FilePart]:
    """Yield the parts of a file, under one id each time that it is sent with the same content."""
    try:
        with path.open("rb") as file:
            name = hashlib.sha256(path.name.encode(errors="surrogateescape") + b"\0")
            while data := file.read(_READ_BYTES):
                name.update(data)
            identity = name.hexdigest()[:32]
            file.seek(0)
            for number in range(parts):
                yield _FilePart(path.name, identity, number, parts, file.read(PART_BYTES))
    except OSError as error:
        raise InputError(f"cannot read the file: {error.strerror}", where=str(path)) from error


def _unwritten(error: OSError, path: Path) -> InputError:
    return InputError(
        f"cannot write: {error.strerror}",
        where=str(path),
        hint="check free space and the permissions of the folder",
    )


def bar(done: int, total: int, size: int, width: int = 30) -> str:
    """Return a progress bar with the bytes that are acknowledged."""
    filled = width * done // total
    acknowledged = min(size, size * done // total)
    return f"[{'█' * filled}{'░' * (width - filled)}] {acknowledged:,} of {size:,} bytes"
