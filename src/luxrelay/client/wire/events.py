"""`EventDecoder`: the events in the messages of one stream."""

import json
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from luxrelay.base.parsing.text import clean
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import (
    Beyond,
    Displaced,
    Dropped,
    EarlierLoss,
    Live,
    Missed,
    Notice,
    Progress,
    Refused,
    Waiting,
)
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.calls import GatewayResponse, refused
from luxrelay.client.values import Checks, Event, Message, _unchecked_records
from luxrelay.errors import ClientRemoteError

_STARTS_MAX: Final = 25_000_000
"""Lanes in the start of a subscription: as many heads as the largest store lists."""


@dataclass(frozen=True, slots=True)
class Began:
    """The relay has taken the subscription and begins behind these positions."""

    positions: Mapping[NamespaceId, int]
    timestamps: Mapping[NamespaceId, int] = field(default_factory=dict, compare=False)
    """Nothing up to a lane's position is newer, Unix milliseconds."""
    since_ms: int = 0
    """After a start at the last messages or at a time, a stream resumes with this time in its
    place."""
    now_ms: int = 0
    """The relay's clock."""
    horizon_ms: int = 0
    expired_ms: int = 0
    """Messages dated up to here have expired."""
    forgotten_ms: int = 0
    """The latest arrival of a message whose lane the relay no longer lists."""
    positions_max: int = 0
    """How many positions the relay takes."""
    losses: Sequence[EarlierLoss] = ()
    skips: Mapping[bytes, int] = field(default_factory=dict)
    """Maps each pack in which a start at the last messages lies to the first index to deliver."""

    @property
    def gone_ms(self) -> int:
        """A new reader misses nothing that arrived up to here, for that is gone already."""
        return max(1, self.expired_ms, self.forgotten_ms)


@dataclass(frozen=True, slots=True)
class TopicNamed:
    """The messages that follow are of this topic, by the relay's word."""

    name: str


@dataclass(frozen=True, slots=True)
class HeadsReported:
    """What a witness says that it has."""

    ends: Sequence[ReportedHead]
    cursor: str
    """Set at the end of a listing."""


class GroupEvent:
    """An event that only a member of a group gets."""

    __slots__ = ()


StreamEvent = Event | Began | Progress | GroupEvent | TopicNamed | HeadsReported


_FORMAT_ERRORS: Final = (
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    ArithmeticError,
    RecursionError,
)


class format_errors:  # noqa: N801  a generator would cost twice as much, for every frame
    """Turns what reading JSON of a wrong form raises into `ClientRemoteError`."""

    __slots__ = ("_where",)

    def __init__(self, where: str) -> None:
        self._where = where

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, _FORMAT_ERRORS):
            what = f"unexpected message format: {error!r}"[:200]
            raise ClientRemoteError(what, where=self._where) from error


def answer_of(problem: Mapping[str, Any]) -> GatewayResponse:
    """Return the problem of a frame as HTTP would have brought it."""
    return GatewayResponse(int(problem["status"]), {}, json.dumps(problem).encode())


class EventDecoder:
    """Decodes the frames of one subscription into events; its errors name ``where``."""

    def __init__(self, checks: Checks, where: str) -> None:
        self._checks = checks
        self._where = where
        self._began: Began | None = None
        """Its positions go on in further frames."""
        self._positions: dict[NamespaceId, int] = {}
        self._timestamps: dict[NamespaceId, int] = {}

    def decode(self, messages: Iterable[str | bytes]) -> list[StreamEvent]:
        """Return the events, with the signatures verified in one batch.

        Raises:
            ClientRefusedError: the relay refused what was asked.
            ClientRemoteError: a message has a wrong form, or is not what its sender signed.
        """
        found: list[StreamEvent] = []
        unchecked: list[Message] = []
        for message in messages:
            data = message if isinstance(message, bytes) else self._take_text(message, found)
            if data is not None:
                records = list(_unchecked_records(data, self._checks))
                unchecked += records
                found += self._delivered(records)
        if unchecked:
            self._checks._check_all(unchecked)  # noqa: SLF001
        return found

    def _take_text(self, text: str, found: list[StreamEvent]) -> bytes | None:
        """Add the event of a text frame, or return the partly erased pack that it has."""
        with format_errors(self._where):
            value = json.loads(text)
            if value["type"] == "gap" and "rest" in value:
                return b64decode(value["rest"], validate=True)
            if (event := self._event_of(value)) is not None:
                found.append(event)
        return None

    def _delivered(self, messages: Sequence[Message]) -> Sequence[StreamEvent]:
        return messages

    def _event_of(self, value: dict[str, Any]) -> StreamEvent | None:
        match value["type"]:
            case "live":
                absent = frozenset(map(_namespace, value.get("notCarried", ())))
                return Live(_by_lane(value["positions"]), absent)
            case "subscribed" | "positions":
                return self._start(value)
            case "progress":
                return Progress(int(value["completeMs"]), int(value["horizonMs"]))
            case "heads":
                return HeadsReported(
                    [*map(ReportedHead.of, value["heads"])], str(value.get("cursor", ""))
                )
            case "error":
                raise refused(answer_of(value["problem"]))
        return _notice(value)

    def _start(self, value: dict[str, Any]) -> Began | None:
        """Return the start with its last frame: a part of it would let the rest be repeated."""
        if value["type"] == "subscribed":
            names = "since", "nowMs", "horizonMs", "expiredMs", "forgottenMs", "positionsMax"
            since, now, horizon, expired, forgotten, most = (int(value.get(x, 0)) for x in names)
            forgotten = int(value.get("ownForgottenMs", forgotten))
            losses = tuple(_loss(x, int(x["atMs"])) for x in value.get("losses", ()))
            skips = {from_hex(x, c.HASH_BYTES): int(y) for x, y in value.get("skip", {}).items()}
            times = since, now, horizon, expired, forgotten
            self._began = Began({}, {}, *times, most, losses, skips)
        if self._began is None:
            return None
        self._positions |= _by_lane(value["positions"])
        self._timestamps |= _by_lane(value.get("timestamps", {}))
        if max(len(self._positions), len(self._timestamps)) > _STARTS_MAX:
            raise ValueError("the starting positions do not end")
        if value.get("more"):
            return None
        began = replace(self._began, positions=self._positions, timestamps=self._timestamps)
        self._began, self._positions, self._timestamps = None, {}, {}
        return began


def _loss(value: dict[str, Any], at_ms: int = 0) -> EarlierLoss:
    loss_id = from_hex(value["lossId"], HANDLED_BYTES).hex() if "lossId" in value else ""
    source, since_ms = clean(str(value["source"]), 80), max(0, int(value["sinceMs"]))
    return EarlierLoss(source, since_ms, at_ms, loss_id)


def _notice(value: dict[str, Any]) -> Notice | Missed | None:
    """Return an event that does not change the session; None for one of a newer relay."""
    match value["type"]:
        case "gap":
            return replace(Gap.of(value), namespace_id=_namespace(value["namespaceId"]))
        case "dropped":
            return Dropped(int(value["lanes"]), int(value["late"]), int(value["blobs"]))
        case "missed":
            loss = _loss(value)
            return Missed(loss.since_ms, loss.source, loss.loss_id)
        case "beyond":
            namespace_id = _namespace(value["namespaceId"])
            held, position = int(value["held"]), int(value["position"])
            return Beyond(namespace_id, held, position, bool(value.get("anew")))
        case "refused":
            return Refused(
                _namespace(value["namespaceId"]),
                int(value["seq"]),
                ContentId(from_hex(value["contentId"], c.HASH_BYTES)),
                int(value["code"]),
                str(value["reason"]),
            )
        case "waiting":
            namespace_id = _namespace(value["namespaceId"])
            return Waiting(namespace_id, int(value["first"]), int(value["last"]))
        case "displaced":
            ids = (value[name] for name in ("contentId", "digest", "supersededBy"))
            content, digest, winner = (ContentId(from_hex(x, c.HASH_BYTES)) for x in ids)
            namespace_id = _namespace(value["namespaceId"])
            return Displaced(namespace_id, int(value["seq"]), content, digest, winner)
    return None


def _by_lane(value: Mapping[str, Any]) -> dict[NamespaceId, int]:
    return {_namespace(lane): int(number) for lane, number in value.items()}


def _namespace(text: str) -> NamespaceId:
    return NamespaceId(from_hex(text, c.NAMESPACE_BYTES))
