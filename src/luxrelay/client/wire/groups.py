"""The frames of a group's member."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from luxrelay.base.parsing.text import clean
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.model.groups import Blocked, JoinRequest, MemberReport, id_of_job
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.values import Checks, Message
from luxrelay.client.wire.events import EventDecoder, GroupEvent, StreamEvent
from luxrelay.client.wire.patterns import PatternDecoder

_DETAIL_CHARS_MAX: Final = 400

type Order = Literal["key", "all"]


@dataclass(frozen=True, slots=True)
class Joined(GroupEvent):
    """The relay has confirmed the join."""

    created_ms: int
    ack_wait_s: float
    max_attempts: int
    dead_letters: str
    previous: Mapping[str, object] = field(default_factory=dict)
    """The settings that this join has changed, by their names in the frame, as they were."""
    generation: int = 0
    """Rises with each reset and deletion of the group."""
    records: bool = False
    """The member may say that it takes the records of a pack as jobs."""
    leases: bool = False
    """The member may ask for chains and a larger window, and release sets of records."""


@dataclass(frozen=True, slots=True)
class Saved(GroupEvent):
    """The reports up to this id are durable."""

    report_id: int


@dataclass(frozen=True, slots=True)
class Revoked(GroupEvent):
    """The relay has taken deliveries back."""

    ids: frozenset[ContentId] | None
    """None for all."""


@dataclass(frozen=True, slots=True)
class GroupStalled(GroupEvent):
    """The group cannot get past a message."""

    blocked: Blocked


@dataclass(slots=True, eq=False)
class JobDelivered(GroupEvent):
    """A message for this member, or records of it; its blob may have to be fetched."""

    message: Message
    attempt: int
    records: Sequence[int] | None = None
    """The index of each record that is a job, ascending; None for the whole message."""
    order: Order | None = None
    """Which records run one after the other: those with the same record key, or all."""
    attempts: Mapping[int, int] = field(default_factory=dict)
    """Maps a record's index to its attempt, if that differs from ``attempt``."""


def join_frame(request: JoinRequest) -> dict[str, Any]:
    """Return a join. A setting that is left out stays as the group has it."""
    optional = {
        "ordered": "key" if request.by_key else request.ordered,
        "ackWaitMs": request.ack_wait_ms,
        "maxAttempts": request.max_attempts,
        "deadLetters": request.dead_letters,
        "idsPerSender": request.ids_per_sender,
        "member": request.member or None,
        "holding": [each.hex() for each in request.holding] or None,
        "timers": "job" if request.job_timers else None,
    }
    return {
        "type": "join",
        "topic": request.topic,
        "group": request.group,
        "start": (request.start_ms or "latest") if request.latest else "earliest",
        "memberSince": request.member_since_ms,
        "format": "binary",
    } | {name: value for name, value in optional.items() if value is not None}


def report_frame(report: MemberReport, report_id: int | None, *, sync: bool) -> dict[str, Any]:
    """Return a report; with an id, `Saved` follows."""
    members = {
        "id": report_id,
        "sync": sync,
        "records": report.records,
        "ack": [each.hex() for each in report.ack],
        "ackRecords": {each.hex(): f"{bits:x}" for each, bits in report.ack_records.items()},
        "releaseRecords": {x.hex(): f"{bits:x}" for x, bits in report.release_records.items()},
        "nak": {each.hex(): delay_ms for each, delay_ms in report.nak.items()},
        "release": {each.hex(): delay_ms for each, delay_ms in report.release.items()},
        "progress": [each.hex() for each in report.progress],
        "reject": [each.hex() for each in report.reject],
        "errors": {each.hex(): text for each, text in report.errors.items()},
    }
    given = {name: value for name, value in members.items() if value}
    if report.gaps is not None:
        given["gaps"] = report.gaps
    if report.chained is not None:
        given["chained"] = report.chained
    return {"type": "report", "window": report.window, **given}


class GroupDecoder(EventDecoder):
    """Decodes the frames that a group's member receives into jobs and other events."""

    def __init__(self, checks: Checks, where: str) -> None:
        super().__init__(checks, where)
        self._attempts: dict[ContentId, int] = {}
        self._records: dict[ContentId, tuple[list[int], Order | None]] = {}

    def _delivered(self, messages: Sequence[Message]) -> Sequence[StreamEvent]:
        return list(map(self._delivery_of, messages))

    def _delivery_of(self, message: Message) -> JobDelivered:
        content_id = message.header.content_id
        if content_id not in self._records:
            return JobDelivered(message, self._attempts.pop(content_id, 1))
        records, order = self._records.pop(content_id)
        ids = ((x, id_of_job(content_id, x)) for x in records) if self._attempts else ()
        attempts = {index: self._attempts.pop(x) for index, x in ids if x in self._attempts}
        return JobDelivered(message, 1, records, order, attempts)

    def _event_of(self, value: dict[str, Any]) -> StreamEvent | None:
        match value["type"]:
            case "joined":
                numbers = int(value["createdAt"]), int(value["ackWaitMs"]) / 1000
                letters, previous = str(value["deadLetters"] or ""), dict(value.get("previous", {}))
                most, generation = int(value["maxAttempts"]), int(value["generation"])
                records = value.get("records") is True
                leases = value.get("leases") is True
                return Joined(*numbers, most, letters, previous, generation, records, leases)
            case "saved":
                return Saved(int(value["id"]))
            case "revoked":
                ids = value.get("ids")
                return Revoked(None if ids is None else frozenset(map(_content_id, ids)))
            case "blocked":
                lane, seq = NamespaceId(from_hex(value["namespaceId"])), int(value["seq"])
                words = (clean(value[name], _DETAIL_CHARS_MAX) for name in ("reason", "detail"))
                return GroupStalled(Blocked(lane, seq, _content_id(value["contentId"]), *words))
            case "attempts":
                self._attempts = {_content_id(x): int(n) for x, n in value["attempts"].items()}
                return None
            case "records":
                lease = _indexes(value["indexes"]), _order(value.get("order"))
                self._records = {_content_id(value["contentId"]): lease}
                return None
        return super()._event_of(value)


def _indexes(values: Sequence[Any]) -> list[int]:
    if len(values) > RECORDS_MAX or set(map(type, values)) != {int}:
        raise ValueError("the indexes of records are too many, or no numbers")
    if min(values) < 0 or max(values) >= RECORDS_MAX:
        raise ValueError("the indexes of records are out of range")
    return sorted(set(values))


def _order(value: object) -> Order | None:
    """Read an unknown order as the strictest, which is always right."""
    if value is None:
        return None
    return "key" if value == "key" else "all"


def _content_id(digits: str) -> ContentId:
    return ContentId(from_hex(digits))


def decoder_for(request: Mapping[str, Any]) -> type[EventDecoder]:
    """Return what reads the stream of a ``subscribe`` or a ``join``."""
    if request["type"] == "join":
        return GroupDecoder
    return PatternDecoder if "patterns" in request else EventDecoder
