"""The frames in which a relay passes members on to a peer; no I/O.

The names of the fields, also those of the records in them, are the wire format.

Source: docs/reference/wire-formats.md.
"""

import json
from collections.abc import Collection
from typing import Final, NamedTuple, get_args

from luxrelay.base.parsing.text import is_text
from luxrelay.bus.model.groups import (
    ACK_WAIT_MS_MIN,
    ATTEMPTS_MAX,
    GROUP_NAME,
    LEASE_WINDOW_MAX,
    REPORTED_MAX,
    WAIT_MS_MAX,
    JoinRequest,
    MemberReport,
)
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.errors import CATALOGUE, FrameError, GatewayError, LuxRelayError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.coordination.election import GroupRoute
from luxrelay.node.core.groups.coordination.records import converter
from luxrelay.node.core.groups.jobs.dispatch import Output
from luxrelay.node.core.groups.values import TIME_MS_MAX, GroupActivity, GroupKey, GroupRecord

MEMBERS: Final = "/lux/relay/members/1.4.0"
PROTOCOLS: Final = MEMBERS, "/lux/relay/members/1.3.0"
"""The second is that of 0.9.0, over which no member has leases."""
FRAME_BYTES_MAX: Final = 32 * 1024 * 1024
OUTPUTS_MAX: Final = 2
"""`OutputFrame`s of one member that are not answered by a `TakenFrame`. A member that does not read
thus stops its own deliveries, and never the stream."""


class PingFrame(NamedTuple):
    """A sign of life, in either direction."""


# From the relay that has opened the stream. It gives each member and each call a new number.


class JoinFrame(NamedTuple):
    """A member, with the token that the sender has verified."""

    number: int
    caller: Caller
    request: JoinRequest
    hops: int
    """The streams that it has passed, including this one."""


class ReportFrame(NamedTuple):
    """Forwards a member's report to the coordinator, as the arguments of `Member.report`."""

    number: int
    report: MemberReport
    report_id: int | None
    urgent: bool


class RenewFrame(NamedTuple):
    """Forwards a member's renewed token to the coordinator."""

    number: int
    caller: Caller


class WithdrawFrame(NamedTuple):
    """The sender no longer vouches for a member's token; this may follow its end."""

    number: int


class TakenFrame(NamedTuple):
    """An `OutputFrame` was written to its member."""

    number: int


class LeaveFrame(NamedTuple):
    """A member's connection has ended."""

    number: int


class ResetFrame(NamedTuple):
    """An operator's reset, which an `EndFrame` answers."""

    number: int
    key: GroupKey
    latest: bool
    hops: int
    start_ms: int = 0


# From the other relay.


class RefusedFrame(NamedTuple):
    """The sender does not list the receiver."""


class RoutesFrame(NamedTuple):
    """All routes of the sender in the first frame of a stream, and later those that change."""

    routes: list[tuple[GroupKey, GroupRoute | None]]


class ActivityFrame(NamedTuple):
    """What the coordinator of a group says of it, once a second."""

    key: GroupKey
    activity: GroupActivity


class JoinedFrame(NamedTuple):
    """Tells a member's relay that the join has succeeded; see `MemberSink.joined`."""

    number: int
    group: GroupRecord
    leases: bool = False


class OutputFrame(NamedTuple):
    """Carries the coordinator's output for a member, as the arguments of `MemberSink.send`."""

    number: int
    output: Output
    saved_id: int | None


class EndFrame(NamedTuple):
    """A member or a call has ended; without a code, in success."""

    number: int
    code: str = ""
    what: str = ""
    where: str = ""
    hint: str = ""

    def error(self) -> GatewayError:
        """Return the error that the client gets for this frame."""
        code = self.code if self.code in CATALOGUE else "gateway.busy"
        return GatewayError(self.what, where=self.where, hint=self.hint, code=code)


MemberFrame = (
    PingFrame
    | JoinFrame
    | ReportFrame
    | RenewFrame
    | WithdrawFrame
    | TakenFrame
    | LeaveFrame
    | ResetFrame
    | RefusedFrame
    | RoutesFrame
    | ActivityFrame
    | JoinedFrame
    | OutputFrame
    | EndFrame
)
_NAMES: Final = {x: x.__name__.removesuffix("Frame").lower() for x in get_args(MemberFrame)}
_CONVERTERS: Final = {name: converter(kind) for kind, name in _NAMES.items()}


def ended_by(number: int, error: LuxRelayError) -> EndFrame:
    """Return the frame that carries an error."""
    return EndFrame(number, error.code, error.what, error.where, error.hint)


def encode(frame: MemberFrame) -> bytes:
    """Return the bytes of a frame."""
    name = _NAMES[type(frame)]
    fields = _CONVERTERS[name].write(frame)
    return json.dumps([name, fields], separators=(",", ":")).encode()


def decode(data: bytes) -> MemberFrame:
    """Parse a frame; raises only `FrameError`."""
    try:
        name, value = json.loads(data)
        frame: MemberFrame = _CONVERTERS[name].read(value)
        if _is_within_limits(frame):
            return frame
    except ValueError, TypeError, KeyError, RecursionError, LuxRelayError:
        pass
    raise FrameError("the frame is malformed or over a limit", where="members of groups")


def _are_records(sets: Collection[int]) -> bool:
    return not any(x >> RECORDS_MAX for x in sets) and sum(map(int.bit_count, sets)) <= REPORTED_MAX


def _is_within_limits(frame: MemberFrame) -> bool:
    """Check what would otherwise reach a group's file, or its other peers."""
    if isinstance(frame, ReportFrame):
        report = frame.report
        delays = (*report.nak.values(), *report.release.values())
        return (
            0 <= (report.window or 0) <= LEASE_WINDOW_MAX
            and 0 <= (report.chained or 0) <= LEASE_WINDOW_MAX
            and all(0 <= x <= WAIT_MS_MAX for x in delays)
            and _are_records(report.ack_records.values())
            and _are_records(report.release_records.values())
        )
    if isinstance(frame, OutputFrame):
        return _are_records([each.run for each in frame.output.deliveries])
    if isinstance(frame, JoinFrame):
        request = frame.request
        texts = request.topic, request.dead_letters or "", request.member
        return bool(
            request.topic
            and request.dead_letters != request.topic
            and all(is_text(each) and len(each.encode()) <= MAX_PATH_BYTES for each in texts)
            and GROUP_NAME.fullmatch(request.group)
            and (
                request.ack_wait_ms is None or ACK_WAIT_MS_MIN <= request.ack_wait_ms <= WAIT_MS_MAX
            )
            and 0 <= (request.max_attempts or 0) <= ATTEMPTS_MAX
            and 0 <= request.start_ms <= TIME_MS_MAX
            and not (request.ordered and request.by_key)
        )
    return True
