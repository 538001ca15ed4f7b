"""The WebSocket messages of a group's member: ``join`` and ``report`` in, deliveries out.

Each report of finished jobs takes 1.2 ms or more of an end user's CPU budget.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, Final

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.bus.model.groups import (
    ACK_WAIT_MS_MIN,
    ATTEMPTS_MAX,
    ERROR_CHARS_MAX,
    GROUP_NAME,
    GROUP_NAME_RULE,
    LEASE_WINDOW_MAX,
    MEMBER_NAME,
    REPORTED_MAX,
    WAIT_MS_MAX,
    WIDE_WINDOW_MAX,
    WINDOW_MAX,
    Blocked,
    JoinRequest,
    MemberReport,
    Ordered,
)
from luxrelay.bus.records.announcement import (
    has_new_pack,
    unannounced,
)
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.event_json import json_text, notice_json
from luxrelay.node.api.http.json_objects import SocketMessage, json_field
from luxrelay.node.api.http.json_types import (
    BOOLEAN,
    GROUP_ORDER,
    GROUP_START,
    NUMBER_MAX,
    TOPIC,
    array,
    enum,
    hex_string,
    integer,
    mapping,
    matching,
    string,
)
from luxrelay.node.api.http.messages import message_bytes, message_json
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.websocket import FrameSocket, framed
from luxrelay.node.core.groups.jobs.dispatch import Delivery, Output
from luxrelay.node.core.groups.membership import Member
from luxrelay.node.core.groups.values import GroupRecord, order_of
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.limits.reader_memory import COPIES, FREE_BYTES, ReaderMemory

_FRAME_BYTES: Final = 16 * 1024
_CONTENT_ID: Final = hex_string(c.HASH_BYTES, f"content ids of {2 * c.HASH_BYTES} hex digits")
_REPORTED: Final = array(_CONTENT_ID, REPORTED_MAX)
_DELAY: Final = integer(0, WAIT_MS_MAX, f"delays of 0 to {WAIT_MS_MAX} milliseconds")
_DELAYS: Final = mapping(_CONTENT_ID, _DELAY, REPORTED_MAX, "content ids")
_ERROR: Final = string(ERROR_CHARS_MAX, f"texts of {ERROR_CHARS_MAX} characters at most")
_ERRORS: Final = mapping(_CONTENT_ID, _ERROR, REPORTED_MAX, "content ids")
_RECORD_SET: Final = matching(
    re.compile(f"[0-9a-fA-F]{{1,{RECORDS_MAX // 4}}}"), f"1 to {RECORDS_MAX // 4} hex digits"
).then(lambda digits: int(digits, 16))
_RECORD_SETS: Final = mapping(_CONTENT_ID, _RECORD_SET, REPORTED_MAX, "content ids")
_SETTINGS: Final = {
    "ordered": "ordered",
    "by_key": "ordered",
    "ack_wait_ms": "ackWaitMs",
    "max_attempts": "maxAttempts",
    "dead_letters": "deadLetters",
    "ids_per_sender": "idsPerSender",
}


class JoinMessage(SocketMessage, JoinRequest):
    """The ``join`` message, with which a worker becomes a member of a group."""

    topic: str = json_field(TOPIC)
    group: str = json_field(matching(GROUP_NAME, GROUP_NAME_RULE))
    start: str | int = json_field(GROUP_START, "earliest")
    member_since_ms: int = json_field(integer(0, NUMBER_MAX).or_null(0), 0, name="memberSince")
    order: Ordered | None = json_field(GROUP_ORDER.or_null(), None, name="ordered")
    ack_wait_ms: int | None = json_field(integer(ACK_WAIT_MS_MIN, WAIT_MS_MAX).or_null(), None)
    max_attempts: int | None = json_field(integer(0, ATTEMPTS_MAX).or_null(), None)
    dead_letters: str | None = json_field(TOPIC, None)
    member: str = json_field(matching(MEMBER_NAME, "1 to 64 of A-Z a-z 0-9 . _ -"), "")
    holding: Sequence[ContentId] = json_field(array(_CONTENT_ID, WINDOW_MAX), ())
    job_timers: bool = json_field(
        enum("member", "job").then(lambda x: x == "job"), False, name="timers"
    )
    ids_per_sender: bool | None = json_field(BOOLEAN.or_null(), None)
    format: str = json_field(enum("json", "binary"), "json")

    def __post_init__(self) -> None:
        if self.dead_letters == self.topic:
            raise GatewayError("expected another topic than the group's", where="join.deadLetters")
        derived = {
            "latest": self.start != "earliest",
            "start_ms": self.start if isinstance(self.start, int) else 0,
            "ordered": None if self.order is None else self.order is True,
            "by_key": self.order == "key",
        }
        for name, value in derived.items():
            object.__setattr__(self, name, value)


class ReportMessage(SocketMessage, MemberReport):
    """The ``report`` message, with which a member settles jobs and sets its window."""

    ack: Sequence[ContentId] = json_field(_REPORTED, ())
    nak: Mapping[ContentId, int] = json_field(_DELAYS, {})
    release: Mapping[ContentId, int] = json_field(_DELAYS, {})
    window: int | None = json_field(integer(0, LEASE_WINDOW_MAX).or_null(), None)
    progress: Sequence[ContentId] = json_field(_REPORTED, ())
    reject: Sequence[ContentId] = json_field(_REPORTED, ())
    errors: Mapping[ContentId, str] = json_field(_ERRORS, {})
    gaps: int | None = json_field(integer(0, NUMBER_MAX).or_null(), None)
    records: bool = json_field(BOOLEAN.or_null(False), False)
    ack_records: Mapping[ContentId, int] = json_field(_RECORD_SETS, {})
    release_records: Mapping[ContentId, int] = json_field(_RECORD_SETS, {})
    chained: int | None = json_field(integer(0, LEASE_WINDOW_MAX).or_null(), None)
    id: int | None = json_field(integer(0, NUMBER_MAX).or_null(), None)
    sync: bool = json_field(BOOLEAN.or_null(False), False)


def apply_report(membership: Member | None, account: CpuAccount, value: dict[str, Any]) -> None:
    """Decode a report, charge it and apply it; raises `GatewayError`."""
    if membership is None:
        raise GatewayError("a report needs a join before it", where="report")
    report = ReportMessage.decode(value, "report")
    named = report.ack, report.nak, report.release, report.progress, report.reject, report.errors
    records = _count_records(report.ack_records, "report.ackRecords")
    records += _count_records(report.release_records, "report.releaseRecords")
    if not membership.has_leases:
        _refuse_leases(report)
    account.settle((sum(map(len, named)) + records) * Price.RANGE)
    membership.report(report, report.id, urgent=report.sync)


def _count_records(sets: Mapping[ContentId, int], where: str) -> int:
    if (records := sum(map(int.bit_count, sets.values()))) > REPORTED_MAX:
        raise GatewayError(f"expected {REPORTED_MAX} records at most", where=where)
    return records


def _refuse_leases(report: MemberReport) -> None:
    """Raise `GatewayError` if a report uses what ``joined`` has not offered."""
    hint = "send that only if joined has leases"
    if (report.window or 0) > WIDE_WINDOW_MAX:
        raise GatewayError(f"expected 0 to {WIDE_WINDOW_MAX}", where="report.window", hint=hint)
    if report.chained is not None or report.release_records:
        raise GatewayError("expected neither chained nor releaseRecords", where="report", hint=hint)


def blocked_json(blocked: Blocked) -> dict[str, Any]:
    """Return a blocked message as members and the list of groups show it."""
    return {
        "namespaceId": to_hex(blocked.namespace_id),
        "seq": blocked.seq,
        "contentId": to_hex(blocked.content_id),
        "reason": blocked.reason,
        "detail": blocked.detail,
    }


class WebSocketMemberSink:
    """Sends all that is due to a member in one write."""

    def __init__(
        self,
        socket: FrameSocket,
        counters: StreamCounters,
        account: CpuAccount,
        on_joined: Callable[[], None],
        *,
        memory: ReaderMemory,
        binary: bool,
        new_packs: bool,
    ) -> None:
        self._new_packs = new_packs
        self._socket = socket
        self._memory = memory
        self._counters = counters
        self._account = account
        self._on_joined = on_joined
        self._binary = binary
        self._parent = NamespaceId(b"")
        self.previous: Mapping[str, object] = {}
        self.takes_leases = binary  # in JSON, the records of a lease do not arrive together

    async def joined(self, group: GroupRecord, *, leases: bool) -> None:
        """Send ``joined``."""
        self._on_joined()
        self._parent, settings = topic_namespace(group.topic), group.settings
        value: dict[str, Any] = {
            "type": "joined",
            "createdAt": group.created_ms,
            "generation": group.generation.number,
            "ordered": order_of(settings),
            "ackWaitMs": settings.ack_wait_ms,
            "maxAttempts": settings.max_attempts,
            "deadLetters": settings.dead_letters or None,
            "countsGaps": True,
            "records": True,
            "runs": True,
        }
        if leases:
            value["leases"] = True
        changed = ((name, x) for name, x in self.previous.items() if x != getattr(settings, name))
        if previous := {_SETTINGS[name]: each for name, each in changed}:
            if "ordered" in previous:
                previous["ordered"] = "key" if self.previous["by_key"] else self.previous["ordered"]
            value["previous"] = previous
        await self._socket.send([json_text(value)])

    async def send(self, output: Output, saved_id: int | None) -> None:
        """Send the output, and ``saved`` for an id."""
        if not self._new_packs and has_new_pack(each.message for each in output.deliveries):
            raise unannounced()
        size_bytes = sum(map(_bytes_read, output.deliveries))
        if size_bytes <= FREE_BYTES:
            await self._send(output, saved_id, size_bytes)
            return
        with self._memory.reading() as share:
            await share.reserve(COPIES * size_bytes)
            share.hold(COPIES * size_bytes)
            await self._send(output, saved_id, size_bytes)

    async def _send(self, output: Output, saved_id: int | None, size_bytes: int) -> None:
        values: list[dict[str, Any]] = [{"type": "revoked"}] * output.revoked
        if output.timed_out:
            values.append({"type": "revoked", "ids": list(map(to_hex, output.timed_out))})
        if saved_id is not None:
            values.append({"type": "saved", "id": saved_id})
        values += map(notice_json, output.gaps)
        values += map(notice_json, output.missed)
        values += ({"type": "blocked", **blocked_json(each)} for each in output.blocked)
        frames = [framed(x) for x in (*map(json_text, values), *self._encode(output))]
        if not frames:
            return
        self._counters.messages += (jobs := output.places)
        self._counters.gaps += len(output.gaps)
        # The group reads for all its members, so each pays for the reading of what it gets.
        await self._account.charge(2 * jobs * Price.ROW + price_of_bytes(size_bytes))
        await self._socket.send_framed(frames, last=True)

    def _encode(self, output: Output) -> Iterator[str | bytes]:
        if not self._binary:
            yield from map(self._as_json, output.singles())
            return
        for pack, run in groupby(output.deliveries, _pack_of):
            if pack is None:
                for some in _in_frames(list(run)):
                    yield from _attempts(some)
                    yield b"".join(map(self._as_bytes, some))
                continue
            records = list(run)
            named = to_hex(records[0].message.header.content_id)
            indexes = [x for each in records for x in each.indexes]
            yield from _attempts(records)
            frame = {"type": "records", "contentId": named, "indexes": indexes}
            if order := max(each.chained_by for each in records):
                frame["order"] = order
            yield json_text(frame)
            yield self._as_bytes(records[0])

    def _as_bytes(self, delivery: Delivery) -> bytes:
        return message_bytes(delivery.message, self._parent, late=delivery.late)

    def _as_json(self, delivery: Delivery) -> str:
        shown = message_json(delivery.message, self._parent, late=delivery.late)
        if delivery.record is not None:
            shown |= {"index": delivery.record, "recordId": to_hex(delivery.content_id)}
        return json_text({"type": "message", **shown, "attempt": delivery.attempt})


def _bytes_read(delivery: Delivery) -> int:
    message = delivery.message
    content = message.blob or message.excerpt
    return max(1, message.header.blob_len if delivery.record is None else len(content))


def _pack_of(delivery: Delivery) -> tuple[bytes, bool] | None:
    """Return what the records of one frame have in common; None for a whole message."""
    return None if delivery.record is None else (delivery.message.header_bytes, delivery.late)


def _attempts(deliveries: Sequence[Delivery]) -> Iterator[str]:
    repeats = (single for each in deliveries if each.attempt > 1 for single in each.singles())
    if attempts := {to_hex(each.content_id): each.attempt for each in repeats}:
        yield json_text({"type": "attempts", "attempts": attempts})


def _in_frames(deliveries: Sequence[Delivery]) -> Iterator[Sequence[Delivery]]:
    """Divide deliveries, so that a member's window delays no other frame on a slow link."""
    first = size = 0
    for index, each in enumerate(deliveries):
        own = len(each.message.header_bytes) + len(each.message.blob or b"")
        if size and size + own > _FRAME_BYTES:
            yield deliveries[first:index]
            first, size = index, 0
        size += own
    if size:
        yield deliveries[first:]
