"""`Membership`: one member's connection to a group, on any transport.

After a restart or a failover, a worker keeps its jobs if it is back within `LEASE_S` of the first
worker that reconnects. A kill may lose the attempts and delays of the last 50 ms.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, Protocol

import trio

from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import JoinRequest, MemberReport
from luxrelay.bus.records.announcement import (
    UNANNOUNCED,
)
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.jobs.dispatch import GAPS_MAX, Output
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import GroupRecord
from luxrelay.node.net.scopes import ReadyReport

_UNCONFIRMED_MAX: Final = 2
"""One save is under way and one is due, so reports wait for one of two."""
_OWN_NAME: Final = "join again; give each member a name of its own"


def cannot_read(code: str) -> GatewayError:
    """Return the error that sends a member to another relay."""
    what = f"the relay cannot read its store ({code})"
    hint = "use another relay; see this one's /healthz"
    return GatewayError(what, where="group", hint=hint, code="gateway.busy")


def rejoin_error(what: str) -> GatewayError:
    """Return the error after which a member joins again, at any relay."""
    return GatewayError(what, where="group", hint="join again", code="gateway.busy")


class Member(Protocol):
    """What a transport can do with a membership, whichever relay serves it."""

    has_leases: bool
    """Whether it may ask for chains and for a window above `WIDE_WINDOW_MAX`."""

    def report(
        self, report: MemberReport, report_id: int | None = None, *, urgent: bool = False
    ) -> None:
        """Apply a report; one with an id is confirmed once it is durable, ``urgent`` at once."""

    def renew(self, caller: Caller) -> None:
        """Replace its token."""


class MemberSink(Protocol):
    """A transport's end of a membership."""

    previous: Mapping[str, object]
    """The earlier value of each setting that the join names; empty for a new group."""
    takes_leases: bool
    """Whether the transport can carry what `Member.has_leases` allows."""

    async def joined(self, group: GroupRecord, *, leases: bool) -> None:
        """Confirm the join, and say whether the member has leases."""

    async def send(self, output: Output, saved_id: int | None) -> None:
        """Send the output, and confirm that the reports up to ``saved_id`` are durable."""


async def deliver(sink: MemberSink, member: Member, output: Output, saved_id: int | None) -> None:
    """Send a member's output; jobs whose format it may not get go back without an attempt."""
    try:
        await sink.send(output, saved_id)
    except GatewayError as error:
        if error.code == UNANNOUNCED:
            unsent = dict.fromkeys((each.content_id for each in output.singles()), 0)
            member.report(MemberReport(release=unsent, window=0))
        raise


class Membership:
    """Joins at once; `serve` must follow, since only its end leaves the group."""

    def __init__(self, runner: GroupRunner, caller: Caller, request: JoinRequest) -> None:
        self._runner = runner
        self._wake = trio.Event()
        is_known = request.member and runner.members and request.member in runner.holders.names()
        self._is_new = not is_known
        """Peers may not know its name yet, or that this relay serves the group."""
        self._member = runner.join(request, lambda: self._wake.set())  # noqa: PLW0108  the event is replaced
        self._unconfirmed: deque[tuple[int, int]] = deque(maxlen=_UNCONFIRMED_MAX)
        """The number of a save, and the id of the last report that it covers."""
        self._gaps: deque[Gap | Missed] = deque(maxlen=2 * GAPS_MAX)
        """Sent, perhaps into a connection that is already dead."""
        self.has_leases = False
        self._gaps_sent = 0
        self._gaps_read: int | None = 0
        self.renew(caller)

    def renew(self, caller: Caller) -> None:
        """Replace its token."""
        self._runner.letters.callers[self._member] = caller

    def report(
        self, report: MemberReport, report_id: int | None = None, *, urgent: bool = False
    ) -> None:
        """Apply a report; one with an id is confirmed once it is durable, ``urgent`` at once."""
        self._runner.report(self._member, report)
        self._gaps_read = report.gaps
        self._confirm_gaps()
        if report_id is not None:
            save = self._runner.saver.request(urgent=urgent)
            if self._unconfirmed and self._unconfirmed[-1][0] == save:
                self._unconfirmed.pop()
            self._unconfirmed.append((save, report_id))
            self._member.awaits_save = True

    def _confirm_gaps(self) -> None:
        """Confirm the gaps that the member has read, or all sent ones if it does not count them."""
        unread = 0 if self._gaps_read is None else max(0, self._gaps_sent - self._gaps_read)
        if len(self._gaps) > unread:
            self._runner.confirm([self._gaps.popleft() for _ in range(len(self._gaps) - unread)])

    async def serve(self, sink: MemberSink, joined: ReadyReport[Member]) -> None:
        """Send the member's output until cancelled."""
        runner = self._runner
        try:
            if self._is_new:  # it asks for no job until its join is confirmed
                await runner.holders.announce()
            self.has_leases = sink.takes_leases
            await sink.joined(runner.record, leases=self.has_leases)
            joined.started(self)
            while True:
                await self._wake.wait()
                if self._member.replaced:  # if its client is alive after all, it joins again
                    what = "a newer connection has this member's name"
                    raise GatewayError(what, where="group", hint=_OWN_NAME, code="gateway.busy")
                self._wake, saved_id = trio.Event(), None
                while self._unconfirmed and self._unconfirmed[0][0] <= runner.saver.saved:
                    saved_id = self._unconfirmed.popleft()[1]
                self._member.awaits_save = bool(self._unconfirmed)
                output = self._member.drain()
                if output.is_full or output.places > self._member.places:
                    runner.step()  # they had limited its room
                self._gaps += [*output.gaps, *output.missed]
                self._gaps_sent += len(output.gaps) + len(output.missed)
                await deliver(sink, self, output, saved_id)
                self._confirm_gaps()
                if self._member.failure:
                    raise cannot_read(self._member.failure)
        finally:
            runner.leave(self._member)
