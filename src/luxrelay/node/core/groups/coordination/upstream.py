"""`Upstream`: the members that this relay passes on to one peer.

Tokens are files of each relay, so only the one that has a member's connection can verify its token.
It vouches for it until it says otherwise, or its stream ends. The coordinator needs that for dead
letters, also shortly after the member has left: a job that kills its worker fails only then.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final

import trio

from luxrelay.bus.model.groups import JoinRequest, MemberReport
from luxrelay.errors import FrameError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.coordination.frames import (
    OUTPUTS_MAX,
    EndFrame,
    JoinedFrame,
    JoinFrame,
    LeaveFrame,
    OutputFrame,
    RenewFrame,
    ReportFrame,
    ResetFrame,
    TakenFrame,
    WithdrawFrame,
    ended_by,
)
from luxrelay.node.core.groups.coordination.pipe import FramePipe
from luxrelay.node.core.groups.membership import Member, MemberSink, deliver, rejoin_error
from luxrelay.node.core.groups.values import GroupKey
from luxrelay.node.net.scopes import ReadyReport

VOUCHED_S: Final = 60.0
"""How long a token is watched after its member has left; longer than its jobs are reserved."""
DEPARTED_MAX: Final = 4096
"""Such tokens; beyond it the earliest is withdrawn."""
UNSENT_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size limit of one member's reports that wait for the stream; beyond it, it joins again."""
ANSWER_S: Final = 30.0
"""How long the peer may take to answer a join or a reset."""

_Answer = JoinedFrame | OutputFrame | EndFrame


class _Inbox:
    """The peer's frames for one number."""

    def __init__(self) -> None:
        self._frames: deque[_Answer] = deque()
        self._arrived = trio.Event()

    def put(self, frame: _Answer) -> None:
        if self._frames and isinstance(self._frames[-1], EndFrame):
            return
        if len(self._frames) > OUTPUTS_MAX and not isinstance(frame, EndFrame):
            raise FrameError("the peer has exceeded a member's credit", where="members of groups")
        self._frames.append(frame)
        self._arrived.set()

    async def take(self, wait_s: float = math.inf) -> _Answer:
        """Return the next frame; raises the error that it carries."""
        with trio.move_on_after(wait_s):
            while not self._frames:
                self._arrived = trio.Event()
                await self._arrived.wait()
        if not self._frames:
            raise rejoin_error("the group's coordinator does not answer")
        if isinstance(frame := self._frames.popleft(), EndFrame) and frame.code:
            raise frame.error()
        return frame


class Upstream:
    """One stream that this relay has opened; on the loop."""

    def __init__(self, pipe: FramePipe) -> None:
        self.pipe = pipe
        self._numbers = count(1)
        self._inboxes: dict[int, _Inbox] = {}
        self._vouched: dict[int, Caller] = {}
        self._departed: OrderedDict[int, float] = OrderedDict()
        """Maps each member that has left to the time until which its token is watched, the earliest
        first."""

    def receive(self, frame: _Answer) -> None:
        """Take a frame for a member or a call, which may have ended meanwhile."""
        if (inbox := self._inboxes.get(frame.number)) is not None:
            inbox.put(frame)

    def close(self) -> None:
        """End all members and calls, because the stream has ended."""
        for number in self._inboxes:
            self.receive(ended_by(number, rejoin_error("the group's coordinator is lost")))

    @contextmanager
    def _numbered(self) -> Iterator[tuple[int, _Inbox]]:
        inbox = self._inboxes[number := next(self._numbers)] = _Inbox()
        try:
            yield number, inbox
        finally:
            del self._inboxes[number]

    async def reset(self, key: GroupKey, hops: int, *, latest: bool, start_ms: int) -> None:
        """Have the coordinator reset a group; raises its `GatewayError`."""
        with self._numbered() as (number, inbox):
            self.pipe.send(ResetFrame(number, key, latest, hops + 1, start_ms))
            await inbox.take(ANSWER_S)

    async def serve(
        self,
        caller: Caller,
        request: JoinRequest,
        sink: MemberSink,
        hops: int,
        joined: ReadyReport[Member],
    ) -> None:
        """Be a member at the coordinator until cancelled; raises `GatewayError` when that ends."""
        with self._numbered() as (number, inbox):
            self.pipe.send(JoinFrame(number, caller, request, hops + 1))
            self.vouch(number, caller)
            try:
                if isinstance(frame := await inbox.take(ANSWER_S), JoinedFrame):
                    leases = frame.leases and sink.takes_leases
                    await sink.joined(frame.group, leases=leases)
                    joined.started(member := _ForwardedMember(self, number, has_leases=leases))
                    while isinstance(frame := await inbox.take(), OutputFrame):
                        await deliver(sink, member, frame.output, frame.saved_id)
                        self.pipe.send(TakenFrame(number))
                raise rejoin_error("the group's coordinator has ended the membership")
            finally:
                self.check_token(number)
                self.pipe.send(LeaveFrame(number))
                self._departed[number] = trio.current_time() + VOUCHED_S
                if len(self._departed) > DEPARTED_MAX:
                    self._withdraw(next(iter(self._departed)))

    def vouch(self, number: int, caller: Caller) -> None:
        """Watch the token that was sent for a member."""
        if number in self._inboxes:
            self._vouched[number] = caller

    def check_token(self, number: int) -> None:
        """Withdraw a member's token if it is revoked or has expired."""
        if (caller := self._vouched.get(number)) is not None and not caller.is_valid():
            self._withdraw(number)

    def check_tokens(self, now: float) -> None:
        """Check all forwarded tokens, and withdraw those of members that left long ago."""
        for number in [number for number, until in self._departed.items() if until <= now]:
            self._withdraw(number)
        for number in list(self._vouched):
            self.check_token(number)

    def _withdraw(self, number: int) -> None:
        self._departed.pop(number, None)
        if self._vouched.pop(number, None) is not None:
            self.pipe.send(WithdrawFrame(number))


class _ForwardedMember:
    """A `Member` whose group is at another relay."""

    def __init__(self, upstream: Upstream, number: int, *, has_leases: bool) -> None:
        self._upstream, self._number = upstream, number
        self.has_leases = has_leases
        self._unsent_bytes, self._writes = 0, -1

    def report(
        self, report: MemberReport, report_id: int | None = None, *, urgent: bool = False
    ) -> None:
        if report.nak or report.reject:  # it may make a dead letter
            self._upstream.check_token(self._number)
        self._send(ReportFrame(self._number, report, report_id, urgent))

    def renew(self, caller: Caller) -> None:
        self._send(RenewFrame(self._number, caller))
        self._upstream.vouch(self._number, caller)

    def _send(self, frame: ReportFrame | RenewFrame) -> None:
        pipe = self._upstream.pipe
        if self._unsent_bytes > UNSENT_BYTES_MAX:  # a later report would confirm those left out
            return
        if self._writes != pipe.writes:
            self._unsent_bytes, self._writes = 0, pipe.writes
        self._unsent_bytes += pipe.send(frame)
        if self._unsent_bytes > UNSENT_BYTES_MAX:
            error = rejoin_error("the link to the group's coordinator is too slow")
            self._upstream.receive(ended_by(self._number, error))
