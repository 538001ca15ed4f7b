"""`Downstream`: the members that one peer passes on to this relay."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

import trio

from luxrelay.bus.model.groups import JoinRequest
from luxrelay.errors import FrameError, GatewayError, LuxRelayError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.coordination.frames import (
    OUTPUTS_MAX,
    EndFrame,
    JoinedFrame,
    JoinFrame,
    LeaveFrame,
    MemberFrame,
    OutputFrame,
    RenewFrame,
    ReportFrame,
    ResetFrame,
    TakenFrame,
    WithdrawFrame,
    ended_by,
)
from luxrelay.node.core.groups.coordination.pipe import FramePipe
from luxrelay.node.core.groups.jobs.dispatch import Output
from luxrelay.node.core.groups.membership import Member, MemberSink, rejoin_error
from luxrelay.node.core.groups.values import GroupRecord
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.scopes import ReadyReport

FORWARDED_MAX: Final = 131_072
"""Members, calls and tokens of one stream."""


class GroupService(Protocol):
    """The calls of `Groups` that a peer makes for its clients."""

    async def serve(
        self,
        caller: Caller,
        request: JoinRequest,
        sink: MemberSink,
        *,
        task_status: ReadyReport[Member],
        hops: int = 0,
    ) -> None:
        """Be a member until cancelled."""

    def renew(
        self, before: Caller, caller: Caller, request: JoinRequest, member: Member | None
    ) -> None:
        """Replace the token of a member."""

    async def reset(self, topic: str, name: str, to: object, *, hops: int = 0) -> None:
        """Have a group go on from the earliest or the latest messages, or from a time."""


class _RemoteMember:
    """The `MemberSink` of a member at a peer, and the ``task_status`` of its task."""

    def __init__(self, pipe: FramePipe, join: JoinFrame, caller: Caller) -> None:
        self._pipe, self._number = pipe, join.number
        self.request, self.caller = join.request, caller
        self.member: Member | None = None
        self.previous: Mapping[str, object] = {}
        self.takes_leases = pipe.has_leases
        self.scope = trio.CancelScope()
        self._credit = trio.Semaphore(OUTPUTS_MAX)

    def started(self, value: Member | None = None) -> None:
        self.member = value

    def taken(self) -> None:
        if self._credit.value < OUTPUTS_MAX:
            self._credit.release()

    async def joined(self, group: GroupRecord, *, leases: bool) -> None:
        self._pipe.send(JoinedFrame(self._number, group, leases))

    async def send(self, output: Output, saved_id: int | None) -> None:
        if saved_id is not None or output != Output():
            self._credit.acquire_nowait()
            self._pipe.send(OutputFrame(self._number, output, saved_id))
            # Waiting here, and not before the next output, lets the group still revoke that one.
            async with self._credit:
                pass


class Downstream:
    """One stream that a peer has opened; its members run in ``nursery``, and end with it."""

    def __init__(
        self, pipe: FramePipe, groups: GroupService, nursery: trio.Nursery, faults: Faults
    ) -> None:
        self._pipe, self._groups, self._nursery, self._faults = pipe, groups, nursery, faults
        self._members: dict[int, _RemoteMember] = {}
        self._vouched: dict[int, Caller] = {}

    def close(self) -> None:
        """Note that nobody would report the revocation of the peer's tokens any more."""
        self._vouched.clear()

    def receive(self, frame: MemberFrame) -> None:
        """Take a frame; raises `FrameError` for one that the peer must not send."""
        match frame:
            case JoinFrame() if frame.number not in self._members:
                self._join(frame)
            case ResetFrame(number, key, latest, hops, start_ms):
                to = start_ms or ("latest" if latest else "earliest")
                self._start(number, partial(self._groups.reset, *key, to, hops=hops))
            case WithdrawFrame(number):
                self._vouched.pop(number, None)
            case ReportFrame() | RenewFrame() | TakenFrame() | LeaveFrame():
                if (remote := self._members.get(frame.number)) and not remote.scope.cancel_called:
                    self._pass_on(remote, frame)
            case _:
                raise FrameError("the frame is out of place", where="members of groups")

    def _pass_on(
        self, remote: _RemoteMember, frame: ReportFrame | RenewFrame | TakenFrame | LeaveFrame
    ) -> None:
        match frame:
            case ReportFrame() if remote.member is not None:
                remote.member.report(frame.report, frame.report_id, urgent=frame.urgent)
            case RenewFrame(number, caller):
                before, remote.caller = remote.caller, self._vouched_for(number, caller)
                try:
                    self._groups.renew(before, remote.caller, remote.request, remote.member)
                except GatewayError as error:
                    self._pipe.send(ended_by(number, error))
                    remote.scope.cancel()
            case TakenFrame():
                remote.taken()
            case _:
                remote.scope.cancel()

    def _vouched_for(self, number: int, sent: Caller) -> Caller:
        self._vouched[number] = sent
        return replace(sent, is_valid=lambda: self._vouched.get(number) is sent)

    def _join(self, join: JoinFrame) -> None:
        remote = _RemoteMember(self._pipe, join, self._vouched_for(join.number, join.caller))
        self._members[join.number] = remote
        self._start(join.number, partial(self._serve, join, remote))

    async def _serve(self, join: JoinFrame, remote: _RemoteMember) -> None:
        try:
            with remote.scope:
                await self._groups.serve(
                    remote.caller, join.request, remote, task_status=remote, hops=join.hops
                )
        finally:
            del self._members[join.number]

    def _start(self, number: int, work: Callable[[], Awaitable[None]]) -> None:
        if max(len(self._vouched), len(self._nursery.child_tasks)) > FORWARDED_MAX:
            raise FrameError("the peer passes on too many members", where="members of groups")
        self._nursery.start_soon(self._answer, number, work)

    async def _answer(self, number: int, work: Callable[[], Awaitable[None]]) -> None:
        end = ended_by(number, rejoin_error("the group's coordinator has failed"))
        with self._faults.contained("group"):  # even a bug ends only its own member
            try:
                await work()
                end = EndFrame(number)
            except LuxRelayError as error:
                end = ended_by(number, error)
        self._pipe.send(end)
