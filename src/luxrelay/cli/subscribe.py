"""subscribe: follow a namespace and its lanes through a node's gateway, replay first, then live."""

from __future__ import annotations

import argparse
import json
import sys
import time
from base64 import b64encode
from collections import OrderedDict
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from luxrelay._base.os.files import read_bounded, write_whole
from luxrelay._base.os.formats import check_version
from luxrelay._base.parsing.text import parse_json
from luxrelay._base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus._model.events import Missed, Notice, Withheld
from luxrelay.bus._model.groups import Blocked
from luxrelay.cli._envelope import envelope_json, labelled
from luxrelay.cli._stopping import while_read
from luxrelay.cli.arguments import (
    SubParsers,
    add_command,
    add_namespace,
    chosen_namespace,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.gateway import add_first_contact, add_gateway, chosen_relays
from luxrelay.cli.output import printable
from luxrelay.client import (
    LATEST,
    Beyond,
    Checks,
    Displaced,
    Dropped,
    Event,
    Gap,
    Live,
    Message,
    Place,
    Reconnected,
    Refused,
    Retry,
    Subscribe,
    Waiting,
    subscribe,
)
from luxrelay.client._core.event_log import PERIOD_S, EventLogLimiter, describe
from luxrelay.client._state.position_log import POSITIONS_BYTES_MAX
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, InputError

_U64: Final = 2**64 - 1
_PLACE_VERSION: Final = 1
_COMPLETE, _HORIZON = b"complete".hex(), b"horizon".hex()
"""Saved among the timestamps, where earlier releases take them for lanes without a position."""
_LANES_PER_EVENT: Final = 64


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "subscribe",
        "low-level sub: by namespace id, from any sequence, with filters;\n"
        "unlike sub, it does not notice a relay that withholds messages",
        "luxrelay subscribe --topic /chat/1/room --after latest",
        _run,
    )
    add_gateway(parser)
    add_first_contact(parser)
    add_namespace(parser)
    parser.add_argument(
        "--after",
        type=_sequence,
        default=0,
        metavar="N",
        help=(
            'start after this sequence number in every lane, or "latest" (default: all stored '
            "messages)"
        ),
    )
    parser.add_argument("--no-lanes", action="store_true", help="the namespace without its lanes")
    parser.add_argument(
        "--ordered",
        action="store_true",
        help=(
            "read like a validator: deliver only the next sequence number, and report refused and "
            "awaited messages"
        ),
    )
    parser.add_argument(
        "--sender",
        action="append",
        default=[],
        metavar="HEX",
        help="only messages of this address or key field; repeatable",
    )
    parser.add_argument(
        "--max-rate",
        type=whole_number(1, 1_000_000),
        default=0,
        metavar="N",
        help="deliver at most N messages per second; the rest is delayed",
    )
    parser.add_argument(
        "--blobs",
        choices=("held", "later", "none"),
        default="held",
        help=(
            "payloads to deliver: those already stored, also those that arrive later, or none "
            "(default held)"
        ),
    )
    parser.add_argument(
        "--count", type=whole_number(1, _U64), default=0, metavar="N", help="exit after N messages"
    )
    parser.add_argument(
        "--place",
        type=local_path,
        metavar="FILE",
        help="save the positions in FILE and resume from them on the next run",
    )
    parser.add_argument(
        "--bound",
        metavar="NETWORK",
        help='verify signatures for the named network, which has signing = "bound"',
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")


def _run(arguments: argparse.Namespace) -> int:
    wanted = Subscribe(
        namespaces=[chosen_namespace(arguments)],
        after=arguments.after,
        lanes=not arguments.no_lanes,
        ordered=arguments.ordered,
        senders=[hex_bytes(each, None, "--sender") for each in arguments.sender],
        max_rate=arguments.max_rate,
        blobs=arguments.blobs,
        displaced=True,
    )
    place = _read_place(arguments.place)
    checks = Checks(bound_network=arguments.bound or "")
    count = 0
    notes, file = _EventPrinter(arguments.topic), _PlaceFile(arguments.place, place)
    printed: set[str] = set()
    retry = Retry(first_contact_s=arguments.connect_s)
    with chosen_relays(arguments).client() as client:
        client.checks = checks
        if arguments.topic:
            client.name_topic(arguments.topic)
        events = subscribe(client, wanted, place=place, retry=retry, lost=partial(_lost, printed))
        try:
            for event in while_read(events):
                printed.clear()
                _show(event, notes, as_json=arguments.json)
                file.shown(event)
                count += isinstance(event, Message)
                if arguments.count and count == arguments.count:
                    break
        finally:
            notes.flush()
            file.close()
    return 0


class _PlaceFile:
    """Saves a place; the file is written whole, so with many lanes not after every event."""

    def __init__(self, path: Path | None, place: Place) -> None:
        self._path, self._place = path, place
        self._unsaved = 0
        self._shown: object = None

    def shown(self, event: Event) -> None:
        self._shown = self._last_move()
        if isinstance(event, Message | Gap | Live | Missed):
            self._unsaved += 1
            due = self._unsaved * _LANES_PER_EVENT >= len(self._place.positions)
            if due or isinstance(event, Live):
                self._unsaved = 0
                _keep_place(self._path, self._place)

    def close(self) -> None:
        """Save the rest, unless the place has moved past an event that was not printed."""
        if self._unsaved and self._shown == self._last_move():
            _keep_place(self._path, self._place)

    def _last_move(self) -> object:
        place = self._place
        return [
            (x, place.positions[x], place.timestamps.get(x))
            for x in islice(reversed(place.positions), 1)
        ]


class _EventPrinter:
    """Prints events on standard error, without a line for each of many lanes."""

    def __init__(self, topic: str | None) -> None:
        self._topic, self._repeats = topic or "", EventLogLimiter()
        self._until = time.monotonic() + PERIOD_S

    def show(self, event: Notice | Reconnected | Blocked | Missed | Withheld) -> None:
        if time.monotonic() >= self._until:
            self._until = time.monotonic() + PERIOD_S
            self._repeats.next_period()
            self.flush()
        if isinstance(event, Live):
            self.flush()
        if self._repeats.admits(event):
            print(f"luxrelay: {_describe(event, self._topic)}", file=sys.stderr)

    def flush(self) -> None:
        if summary := self._repeats.summary():
            print(f"luxrelay: {summary}", file=sys.stderr)


def _lost(printed: set[str], error: ClientUnreachableError | ClientRefusedError) -> None:
    """Print each distinct reason for an outage once."""
    words = printable(str(error))
    if words not in printed:
        printed.add(words)
        print(f"luxrelay: {words}; trying again", file=sys.stderr)


def _show(event: Event, notes: _EventPrinter, *, as_json: bool) -> None:
    if isinstance(event, Message):
        print(json.dumps(_as_json(event)) if as_json else _line(event), flush=True)
        return
    if as_json and (shown := _beside(event)):
        print(json.dumps(shown), flush=True)
        return
    notes.show(event)


def _describe(event: Notice | Reconnected | Blocked | Missed | Withheld, topic: str) -> str:
    match event:
        case Gap() | Missed() | Withheld():
            words = describe(event, topic)
        case Live():
            lines = [
                f"the relay does not carry {n.hex()}: its messages may never arrive"
                for n in sorted(event.not_carried)
            ]
            words = "\n".join(("live: what follows is new", *lines))
        case Dropped():
            words = (
                f"the relay left out {event.lanes} lanes, {event.late} late messages and "
                f"{event.blobs} blobs that came later"
            )
        case Beyond():
            words = _beyond(event)
        case Refused():
            lane = event.namespace_id.hex()[:12]
            words = f"refused {event.seq} of {lane}: {printable(event.reason)} ({event.code})"
        case Waiting():
            lane = event.namespace_id.hex()[:12]
            words = f"waiting for {event.first} to {event.last} of {lane}"
        case Displaced():
            lane = event.namespace_id.hex()[:12]
            words = f"message {event.seq} of {lane} was displaced by another with that sequence"
        case Blocked():
            words = f"message {event.seq} is blocked: {event.detail}"
        case Reconnected():
            words = f"reconnected after {event.attempts} attempts"
    return words


def _beyond(event: Beyond) -> str:
    lane, held, position = event.namespace_id.hex()[:12], event.held, event.position
    if event.anew:
        return (
            f"{lane} was restarted after {held}, your position was {position}: its new messages "
            "follow"
        )
    return (
        f"this relay has {lane} up to {held}, your position is {position}: messages up to it are "
        "not repeated; to read them all, start without --place"
    )


def _beside(event: Event) -> dict[str, Any]:
    """Return what stands among the messages as JSON; nothing for what goes to standard error."""
    match event:
        case Gap(name):
            return {"gap": "0x" + name.hex(), **event.to_json()}
        case Missed(since_ms, source):
            return {"missed": True, "sinceMs": since_ms, **({"source": source} if source else {})}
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


def _line(message: Message) -> str:
    header, (payload, label) = message.header, labelled(message.payload or b"")
    moment = datetime.fromtimestamp(min(header.timestamp, 2**47) / 1000, UTC)
    absent = "(needs luxrelay[kzg])" if unverifiable(header) else "(not here yet)"
    text = absent if message.blob is None else printable(payload.decode(errors="replace")) + label
    late = " late" * message.late + " regressed" * message.regressed
    return f"{moment:%H:%M:%S} {header.namespace_id.hex()[:12]} {header.seq}{late}  {text}"


def _as_json(message: Message) -> dict[str, Any]:
    sidecar = {"sidecarHeld": message.sidecar_held} if message.header.tfhe_sidecar else {}
    return {
        "header": message.header.to_json(),
        "headerHash": "0x" + message.header.header_hash.hex(),
        "parentId": "0x" + message.parent.hex(),
        "blob": None if message.blob is None else b64encode(message.blob).decode(),
        "receivedAt": message.received_at,
        "late": message.late,
        "regressed": message.regressed,
        "completes": message.completes,
        **sidecar,
        **envelope_json(message.payload),
    }


def _sequence(text: str) -> int | str:
    if text == LATEST:
        return LATEST
    try:
        return whole_number(0, _U64)(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f'{error}, and not "{LATEST}"') from None


def _read_place(path: Path | None) -> Place:
    if path is None or not path.exists():
        return Place()
    try:
        loaded = parse_json(read_bounded(path, POSITIONS_BYTES_MAX))
        check_version(
            loaded.pop("version", 1),  # the first files had no number
            supported=_PLACE_VERSION,
            name="the file of positions",
            where=path,
            error=InputError,
        )
        newest = {name: int(time_ms) for name, time_ms in loaded.pop("timestamps", {}).items()}
        horizon_ms = newest.pop(_HORIZON, 0)
        # A file of an earlier release was up to date no later than with its newest message.
        complete_ms = newest.pop(_COMPLETE, 0) or max(newest.values(), default=0)
        timestamps = {NamespaceId(from_hex(lane)): time_ms for lane, time_ms in newest.items()}
        lanes = ((NamespaceId(from_hex(lane)), int(seq)) for lane, seq in loaded.items())
        return Place(
            OrderedDict(lanes),
            timestamps=timestamps,
            complete_ms=complete_ms,
            horizon_ms=horizon_ms,
        )
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise InputError("the file contains no positions", where=str(path)) from error


def _keep_place(path: Path | None, place: Place) -> None:
    if path is None:
        return
    positions = {lane.hex(): seq for lane, seq in place.positions.items()}
    timestamps = {lane.hex(): time_ms for lane, time_ms in place.timestamps.items()}
    timestamps |= {_COMPLETE: place.complete_ms, _HORIZON: place.horizon_ms}
    text = json.dumps({"version": _PLACE_VERSION, **positions, "timestamps": timestamps})
    try:
        write_whole(path, text.encode())
    except OSError as error:
        raise InputError(
            f"the positions cannot be saved: {error.strerror}", where=str(path)
        ) from error
