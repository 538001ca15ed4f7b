"""The frames of a group's member."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from luxrelay.base.parsing.text import clean
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.model.groups import WINDOW_MAX, Blocked, JoinRequest, MemberReport, id_of_job
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.values import Checks, Message
from luxrelay.client.wire.events import EventDecoder, GroupEvent, StreamEvent
from luxrelay.client.wire.patterns import PatternDecoder

_DETAIL_CHARS_MAX: Final = 400
_WHOLE: Final = (None,)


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
    """A message for this member; its blob may have to be fetched."""

    message: Message
    attempt: int
    record: int | None = None
    """The index of one record of a pack; None for the whole message."""

    @property
    def content_id(self) -> ContentId:
        """The id by which it is reported."""
        return id_of_job(self.message.header.content_id, self.record)


def join_frame(request: JoinRequest) -> dict[str, Any]:
    """Return a join. A setting that is left out stays as the group has it."""
    optional = {
        "ordered": request.ordered,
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
        "start": "latest" if request.latest else "earliest",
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
        "nak": {each.hex(): delay_ms for each, delay_ms in report.nak.items()},
        "release": {each.hex(): delay_ms for each, delay_ms in report.release.items()},
        "progress": [each.hex() for each in report.progress],
        "reject": [each.hex() for each in report.reject],
        "errors": {each.hex(): text for each, text in report.errors.items()},
    }
    given = {name: value for name, value in members.items() if value}
    if report.gaps is not None:
        given["gaps"] = report.gaps
    return {"type": "report", "window": report.window, **given}


class GroupDecoder(EventDecoder):
    """Of a membership."""

    def __init__(self, checks: Checks, where: str) -> None:
        super().__init__(checks, where)
        self._attempts: dict[ContentId, int] = {}
        self._records: dict[ContentId, list[int]] = {}

    def _delivered(self, messages: Sequence[Message]) -> Sequence[StreamEvent]:
        jobs = [
            JobDelivered(message, 1, record)
            for message in messages
            for record in self._records.pop(message.header.content_id, _WHOLE)
        ]
        for job in jobs if self._attempts else ():
            job.attempt = self._attempts.pop(job.content_id, 1)
        return jobs

    def _event_of(self, value: dict[str, Any]) -> StreamEvent | None:
        match value["type"]:
            case "joined":
                numbers = int(value["createdAt"]), int(value["ackWaitMs"]) / 1000
                letters, previous = str(value["deadLetters"] or ""), dict(value.get("previous", {}))
                most, generation = int(value["maxAttempts"]), int(value["generation"])
                records = value.get("records") is True
                return Joined(*numbers, most, letters, previous, generation, records)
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
                self._records = {_content_id(value["contentId"]): _indexes(value["indexes"])}
                return None
        return super()._event_of(value)


def _indexes(values: Sequence[Any]) -> list[int]:
    if len(values) > WINDOW_MAX or not all(type(x) is int and 0 <= x < RECORDS_MAX for x in values):
        raise ValueError("the indexes of records are out of range")
    return list(values)


def _content_id(digits: str) -> ContentId:
    return ContentId(from_hex(digits))


def decoder_for(request: Mapping[str, Any]) -> type[EventDecoder]:
    """Return what reads the stream of a ``subscribe`` or a ``join``."""
    if request["type"] == "join":
        return GroupDecoder
    return PatternDecoder if "patterns" in request else EventDecoder
