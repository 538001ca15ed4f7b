"""`Dispatcher`: gives jobs to the members of a group and takes them back, without I/O.

A job is in one place: a queue, the delayed jobs, those behind a lease, those without a payload, the
dead letters, the expired jobs, or a member. The oldest job of a queue is given out first, also one
that has come back. A pack waits in `opening` instead, until `open_packs` gives it back whole or as
its records. Other parts read the fields, and change them only through methods.

*Leases.* What a member holds is a job, or a *bare* lease if the dispatcher does not have the job.
Both take a place in its window, and have the same timers. When the job comes, it takes the place of
its bare lease. Until then `hold_back` keeps the other jobs of its lane or key from being given out.

*Runs.* Many records that have never been delivered are one job, which shrinks as they are
acknowledged. Whatever else happens to a record first gives it a job of its own. `chains` adds
later records of the same keys to a run when it is given out.

*Fast members.* Each member that gets a record expands its whole pack, which costs as much as a fast
job. So a fast member gets all the records of a pack that are ready, and the later ones too.

*Expiry.* A member keeps a job that expires, and may still finish it. No expired job is given out:
one that times out goes from member to member at once, so a periodic check would never find it free.

*Timeouts.* A member that works on several jobs at once has a timer for each. Any other works
through its jobs one at a time, so it has one timer, which starts again whenever it finishes a job;
when that ends, all its jobs are revoked. After either, its window is 0 until it shows that it is
alive.

*Blame.* If a member fails with several jobs, nobody knows which of them was the cause. Each is then
a suspect. Only a nak, a job's own timeout or a failure with a single job makes a dead letter, so a
message that kills workers takes no other with it. Most suspects are harmless, so a member that
works on several jobs at once gets one suspect beside its other jobs, and only a last attempt runs
alone. At most half of the members are kept free for that.

*Reservations.* A member with a name outlives its connection: it is then absent, and keeps its jobs
for a few seconds, with their timers stopped. A new connection of that name takes them over, and
says which it still works on. The others were finished or never arrived, so they stay reserved until
its report, and then go back without an attempt. A member that does not return has failed its jobs,
unless another relay has taken the group over. Each absent member has a job, so the limit on jobs
bounds their number. No lease is saved: after a restart, the members name their jobs.

Does no I/O.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from luxrelay.bus import ContentId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import LEASE_WINDOW_MAX, REPORTED_MAX, WINDOW_MAX, Blocked
from luxrelay.bus.records.index_sets import indexes_of
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.node.core.groups.jobs.chains import Chains
from luxrelay.node.core.groups.jobs.records import (
    BareLease,
    Delivery,
    GroupJob,
    JobQueue,
    Lease,
    MemberRecord,
    Output,
)
from luxrelay.node.core.groups.leases.lease import lease_s
from luxrelay.node.core.groups.values import Counts, GroupSettings, LaneKey
from luxrelay.node.store import StoredMessage

GAPS_MAX: Final = 1024
"""The most gaps that wait to be sent to a member; the group's counter and the log have the rest."""
DEAD_LETTER_RETRY_S: Final = 2.0
BARE_MAX: Final = 8192
"""The most bare leases of a group; a member gets none for further unknown jobs that it names."""
PAYLOAD_WAIT_S: Final = 5.0
"""How long a payload may be on its way before its job is reported as blocked."""
SMALL_BYTES_MAX: Final = 4096
"""A job keeps a payload up to this size until it is finished, a larger one until its delivery."""
KEPT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit of the larger payloads that one group keeps in memory. Beyond it, members fetch
them by their commitment."""
UNREAD_MAX: Final = 4 * REPORTED_MAX
"""The most jobs that members have named and the group does not have. After a failover they repeat
their unconfirmed acknowledgements: a full default window, and a tenth of a second's work."""

__all__ = ["Delivery", "Dispatcher", "MemberRecord", "Output"]


class Dispatcher:
    """The members of one group and the jobs that may be delivered.

    Args:
        settings: The group's settings; the attribute may be replaced.
        counts: Where redeliveries are counted.
        changed: Called with each job whose attempts or delay have changed.

    """

    chains: Chains
    """Set by the owner of the jobs."""

    def __init__(
        self, settings: GroupSettings, counts: Counts, changed: Callable[[GroupJob], None]
    ) -> None:
        self.settings = settings
        self._counts = counts
        self._changed = changed
        self.members: OrderedDict[MemberRecord, None] = OrderedDict()
        """The one whose turn is next comes first."""
        self._named: dict[str, MemberRecord] = {}
        """Connected or absent."""
        self.ready = JobQueue()
        self._suspects = JobQueue()
        self._last_attempts = JobQueue()
        """Suspects that become dead letters if they fail alone."""
        self.delayed: dict[GroupJob, None] = {}
        self.lacking: dict[GroupJob, float | None] = {}
        """The jobs without a payload, with the time at which they will be reported."""
        self.dead: dict[GroupJob, None] = {}
        """The jobs that wait to be published as dead letters."""
        self.expired: dict[GroupJob, None] = {}
        """The jobs that wait to be reported as lost."""
        self._first_expiry_ms = math.inf
        """No queued job expires earlier, so most dispatches need not look at each."""
        self.opening: dict[GroupJob, None] = {}
        """The packs that may be delivered."""
        self.blocked: dict[GroupJob, Blocked] = {}
        self._untold: OrderedDict[Gap | Missed, Gap | Missed] = OrderedDict()
        """The latest gaps that no member has confirmed."""
        self.bare: dict[ContentId, BareLease] = {}
        self.behind_leases: dict[GroupJob, None] = {}
        """The jobs that wait for the end of a bare lease."""
        self._failed_unread = OrderedDict[ContentId, tuple[float | None, str] | None]()
        """The jobs of bare leases that have failed, each with the end of its wait and its error,
        or with None if it is only known that it may have run."""
        self._named_unread = OrderedDict[bytes, None]()
        """The endings of ids that members have named while the group had no such job."""
        self.failed: list[GroupJob] = []
        """The jobs that have had a failed attempt here, until `take_failed`."""
        self.coordinates = True
        """False while another relay serves the group, where absent members may have gone on."""
        self.kept_bytes = 0
        self.woken: set[MemberRecord] = set()
        """The members with new output, until `take_woken`."""

    def take_failed(self) -> list[GroupJob]:
        """Return and forget `failed`."""
        failed, self.failed = self.failed, []
        return failed

    def take_woken(self) -> set[MemberRecord]:
        """Return and forget `woken`."""
        woken, self.woken = self.woken, set()
        return woken

    # Jobs.

    def keep_payload(self, job: GroupJob) -> None:
        """Account for the payload of a new job, or drop it if there is no room."""
        if job.pack is None and (size_bytes := len(job.message.blob or b"")) > SMALL_BYTES_MAX:
            job.kept_bytes = size_bytes
            self.kept_bytes += size_bytes
            if self.kept_bytes > KEPT_BYTES_MAX:
                self._drop_payload(job)

    def _drop_payload(self, job: GroupJob) -> None:
        if job.kept_bytes:
            self.kept_bytes -= job.kept_bytes
            job.message, job.kept_bytes = replace(job.message, blob=None), 0

    def add(self, job: GroupJob, now: float) -> None:
        """Take a job that may be delivered, once its payload is here and its delay is over."""
        if self._failed_unread and job.content_id in self._failed_unread:
            job.may_repeat = True
            if (failure := self._failed_unread.pop(job.content_id)) is not None:
                due, job.error = failure
                job.is_early = job.is_copy = False  # a member has got it at another relay
                self.nak(job, max(0.0, (due or now) - now), now, final=due is None)
                return
        if self.bare and (lease := self.bare.get(job.content_id)) and not lease.is_void:
            self._fill(lease, job, now)
            return
        if job.due > now or job.is_early or job.is_copy:
            self.delayed[job] = None
            self._drop_payload(job)
        elif job.lacks_payload and not job.reason:
            self.lacking[job] = now + PAYLOAD_WAIT_S
        else:
            job.due = 0.0
            if job.reason:
                self.dead[job] = None
            elif job.pack and job.record is None:
                self.opening[job] = None
            else:
                self.enqueue(job)

    def _fill(self, lease: BareLease, job: GroupJob, now: float) -> None:
        """Put a job in the place of its bare lease, whose timer goes on."""
        assert lease.holder is not None
        del self.bare[job.content_id]
        self._hold(lease.holder, job, now)
        job.held_since = lease.held_since
        job.given_at = lease.given_at
        job.resumed = lease.resumed

    def hold_back(self, waiting_in: Callable[[GroupJob], int]) -> bool:
        """Move the jobs that wait for bare leases out of the queues, and the others back.

        ``waiting_in`` returns such records of a run, or for another job whether it waits. The
        result says whether a job has left a queue.
        """
        for job in [each for each in self.behind_leases if not waiting_in(each)]:
            del self.behind_leases[job]
            self.enqueue(job)
        count = len(self.behind_leases)
        for run in [each for each in self.ready if each.run]:
            if records := waiting_in(run):
                self.divide(run, records)
        for queue in (self.ready, self._suspects, self._last_attempts):
            for job in [each for each in queue if not each.run and waiting_in(each)]:
                queue.discard(job)
                self.behind_leases[job] = None
        return len(self.behind_leases) > count

    def enqueue(self, job: GroupJob) -> None:
        """Have a job wait for a member; a pack is then delivered whole."""
        self._queue_of(job).add(job)
        self._first_expiry_ms = min(self._first_expiry_ms, job.expires_ms)

    def take_pack(self) -> GroupJob:
        """Remove and return one of `opening`."""
        return self.opening.popitem()[0]

    def reopen(self, pack: GroupJob) -> None:
        """Put an open pack in `opening` again, because further records may be delivered."""
        self.opening[pack] = None

    def expire(self, job: GroupJob) -> None:
        """Have a job that is in no place reported as lost."""
        self.expired[job] = None

    def withdraw(self, job: GroupJob) -> None:
        """Remove a delayed job; `add` or `remove` must follow."""
        del self.delayed[job]

    def postpone_payload(self, job: GroupJob) -> None:
        """Make a job the last of `lacking`."""
        self.lacking[job] = self.lacking.pop(job)

    def _queue_of(self, job: GroupJob) -> JobQueue:
        if not job.suspect:
            return self.ready
        is_last = 0 < self.settings.max_attempts <= job.attempts + 1
        return self._last_attempts if is_last else self._suspects

    def is_queued(self, job: GroupJob) -> bool:
        """Return whether a job waits only for a member, or to be opened."""
        places = self.ready, self._suspects, self._last_attempts, self.opening, self.behind_leases
        return any(job in each for each in places)

    @property
    def suspects(self) -> int:
        """How many wait for a member."""
        return len(self._suspects) + len(self._last_attempts)

    def supply(self, job: GroupJob, message: StoredMessage) -> bool:
        """Give a job the payload that it waits for; `keep_payload` and `add` must then follow."""
        if job not in self.lacking:
            return False
        del self.lacking[job]
        self.blocked.pop(job, None)
        job.message, job.lacks_payload = message, False
        return True

    def _take(self, job: GroupJob, now: float) -> None:
        """Take a job from wherever it is."""
        job.due = 0.0
        if (member := job.holder) is not None:
            member.runs.pop(job, None)
            self._end_lease(job, now)
        else:
            self.ready.discard(job)
            self._suspects.discard(job)
            self._last_attempts.discard(job)
            for place in self._other_places():
                place.pop(job, None)

    def _other_places(self) -> tuple[dict[GroupJob, Any], ...]:
        """Return where a job can be that is neither in a queue nor with a member."""
        return self.delayed, self.lacking, self.dead, self.expired, self.opening, self.behind_leases

    def _end_lease(self, lease: Lease, now: float) -> None:
        member = lease.holder
        assert member is not None
        del member.jobs[lease.content_id]
        lease.holder, member.active_at, member.isolated = None, now, False
        member.reserved.discard(lease.content_id)
        self._forget_if_idle(member)

    def remove(self, job: GroupJob, now: float) -> None:
        """Forget a job."""
        self._take(job, now)
        self._drop_payload(job)
        self.blocked.pop(job, None)

    def make_bare(self, held: Lease, *, void: bool, key: bytes | None = None) -> None:
        """Leave a member a bare lease in the place of a job; an erased job comes with its key."""
        assert held.holder is not None
        held.holder.jobs[held.content_id] = self.bare[held.content_id] = BareLease(
            content_id=held.content_id,
            holder=held.holder,
            held_since=held.held_since,
            given_at=held.given_at,
            resumed=held.resumed,
            deadline=held.deadline,
            is_void=void,
            is_erased=key is not None,
            key=key,
        )
        held.holder = None

    def forget_jobs(self, *, void: bool) -> None:
        """Forget all jobs, and leave their members bare leases; ``void`` ones after a reset."""
        for member in {*self.members, *self._named.values()}:
            self._divide_all(member.runs)
            for content_id, held in member.jobs.items():
                self.make_bare(held, void=void or (isinstance(held, BareLease) and held.is_void))
                self.note_unread(content_id)
        self.ready, self._suspects, self._last_attempts = JobQueue(), JobQueue(), JobQueue()
        for place in (*self._other_places(), self.blocked):
            place.clear()
        if void:
            self._failed_unread.clear()
        self.kept_bytes = 0

    # Runs.

    def shorten(self, run: GroupJob, records: int, now: float) -> None:
        """Take finished records out of a run."""
        assert run.pack is not None
        if not run.pack.shorten(run, records):
            self._take(run, now)
        elif run.holder is not None:
            run.holder.active_at = now

    def divide(self, run: GroupJob, records: int) -> None:
        """Give some records of a run jobs of their own, which are where the run is."""
        pack, member = run.pack, run.holder
        assert pack is not None
        jobs = list(map(pack.make_job, indexes_of(run.run & records)))
        is_left = pack.shorten(run, records)
        if member is None:
            for job in jobs:
                self.enqueue(job)
            if not is_left:
                self.ready.discard(run)
                self.expired.pop(run, None)
            return
        for job in jobs:
            job.holder, job.given_at, job.held_since = member, run.given_at, run.held_since
        if not is_left:
            del member.jobs[run.content_id], member.runs[run]
        _sort_jobs(member, [*member.jobs.values(), *jobs])

    def _divide_all(self, runs: Iterable[GroupJob]) -> None:
        for run in list(runs):
            self.divide(run, run.run)

    def note_unread(self, content_id: ContentId) -> None:
        """Record that a member has named a job that the group does not have."""
        self._named_unread[content_id[INDEX_BYTES:]] = None
        if len(self._named_unread) > UNREAD_MAX:
            self._named_unread.popitem(last=False)

    def was_named(self, job: GroupJob) -> bool:
        """Return whether `note_unread` has had a record of a job's pack, which then has no runs."""
        return job.message.header.content_id[INDEX_BYTES:] in self._named_unread

    # Notices.

    def tell(self, gaps: list[Gap]) -> None:
        """Report gaps to every member, and to those that join until one has confirmed them."""
        self._keep_untold(gaps)
        for member in self.members if gaps else ():
            member.output.gaps += gaps[: GAPS_MAX - len(member.output.gaps)]
            self.woken.add(member)

    def _keep_untold(self, gaps: Iterable[Gap | Missed]) -> None:
        self._untold |= {each: each for each in gaps}
        while len(self._untold) > GAPS_MAX:
            self._untold.popitem(last=False)

    def confirm(self, gaps: Iterable[Gap | Missed]) -> None:
        """Note that a member has got these gaps."""
        for gap in gaps:
            if self._untold.get(gap) is gap:  # a loss that has grown gives an equal event
                del self._untold[gap]

    def untold_gaps(self) -> list[Gap]:
        """Return the gaps that no member has confirmed."""
        return [each for each in self._untold.values() if isinstance(each, Gap)]

    def replace_untold(self, gaps: Iterable[Gap]) -> None:
        """Keep these in place of `untold_gaps`, for the members that join later."""
        self._untold = OrderedDict((each, each) for each in self.untold_missed())
        self._keep_untold(gaps)

    def untold_missed(self) -> list[Missed]:
        """Return the losses of partners that no member has confirmed."""
        return [each for each in self._untold.values() if isinstance(each, Missed)]

    def tell_missed(self, events: list[Missed]) -> None:
        """Report the losses of partners like gaps."""
        self._keep_untold(events)
        for member in self.members:
            member.output.missed += events[: GAPS_MAX - len(member.output.missed)]
            self.woken.add(member)

    def block(self, job: GroupJob, reason: str, detail: str) -> None:
        """Report, once, that a job can be neither delivered nor finished."""
        known = job in self.blocked
        notice = Blocked(job.message.namespace_id, job.seq, job.content_id, reason, detail)
        self.blocked[job] = notice
        for member in () if known else self.members:
            self._tell_blocked(member, [notice])

    def unblock(self, reason: str) -> None:
        """Withdraw the notices that have a reason; a job that is still blocked gets a new one."""
        self.blocked = {job: each for job, each in self.blocked.items() if each.reason != reason}

    def _tell_blocked(self, member: MemberRecord, notices: list[Blocked]) -> None:
        if member.name and notices:  # only a member with a name takes this notice
            member.output.blocked += notices[: GAPS_MAX - len(member.output.blocked)]
            self.woken.add(member)

    # Members.

    def join(
        self, member: MemberRecord, holding: Iterable[tuple[ContentId, GroupJob | None]], now: float
    ) -> None:
        """Add a member, with what it still works on and the job of each, if that is known."""
        self.members[member] = None
        away_s = 0.0
        if (earlier := self._named.get(member.name)) is not None:
            away_s = 0.0 if earlier.left_at is None else now - earlier.left_at
            self._take_over(earlier, member, now)
        if member.name:
            self._named[member.name] = member
        for content_id, known in holding:
            if content_id in member.jobs:
                member.reserved.discard(content_id)
            elif content_id in self.bare or (known and (known.holder or known.reason)):
                continue  # another member has it, or it is a dead letter
            elif known is None or member.missed_reset:
                self._add_bare(member, content_id, now)
            else:
                self._take(known, now)
                self._hold(member, known, now)
        self._resume_timers(member, away_s, now)
        if self._untold:
            member.output.gaps += self.untold_gaps()
            member.output.missed += self.untold_missed()
            self.woken.add(member)
        self._tell_blocked(member, list(self.blocked.values()))

    def has(self, name: str) -> bool:
        """Return whether a member of this name is connected, as far as the relay knows."""
        return self._named.get(name) in self.members

    def holders(self) -> list[MemberRecord]:
        """Return the members that are connected, and the absent ones that have leases."""
        return [*self.members, *(x for x in self._named.values() if x not in self.members)]

    def _add_bare(self, member: MemberRecord, content_id: ContentId, now: float) -> None:
        self.note_unread(content_id)
        if len(self.bare) < BARE_MAX:
            lease = BareLease(content_id=content_id, holder=member, held_since=now, given_at=now)
            lease.is_void = member.missed_reset
            member.jobs[content_id] = self.bare[content_id] = lease

    def _take_over(self, earlier: MemberRecord, member: MemberRecord, now: float) -> None:
        """Move the jobs of a name to its new connection."""
        self._divide_all(earlier.runs)
        member.jobs, member.isolated = earlier.jobs, earlier.isolated
        for job in member.jobs.values():
            job.holder = member
        member.reserved = set(member.jobs)
        member.reserved_until = now + lease_s(self.settings.ack_wait_ms, (), now)
        earlier.jobs, earlier.reserved = OrderedDict(), set()
        if earlier in self.members:  # the relay has not noticed yet that this connection is lost
            self._disconnect(earlier, now)
            earlier.replaced = True
            self.woken.add(earlier)

    def _resume_timers(self, member: MemberRecord, away_s: float, now: float) -> None:
        # A report of progress may be lost with its connection, so a timer starts again; but only
        # once, or a job that hangs would never time out behind a proxy that reloads often.
        for job in member.jobs.values():
            goes_on = job.resumed and job.content_id not in member.reserved
            job.given_at = min(now, job.given_at + away_s) if goes_on else now
            job.resumed = True
        _sort_jobs(member, member.jobs.values())
        member.active_at = next(reversed(member.jobs.values())).given_at if member.jobs else now

    def set_window(self, member: MemberRecord, window: int, now: float) -> None:
        """Set a member's window; what it has not claimed or settled by now never reached it."""
        member.window, member.reported = window, True
        if member.reserved:
            self._release_reserved(member, now)

    def _release_reserved(self, member: MemberRecord, now: float) -> None:
        for content_id in list(member.reserved):
            if isinstance(lease := member.jobs[content_id], GroupJob):
                self.release(lease, 0.0, now)
            else:
                self.end_bare(content_id, now)

    def end_bare(self, content_id: ContentId, now: float) -> None:
        """End a bare lease."""
        self._end_lease(self.bare.pop(content_id), now)

    def _lapse(self, content_id: ContentId) -> None:
        """Forget the bare lease of a silent member; its job may have run."""
        if not self.bare.pop(content_id).is_void:
            self.note_run(content_id)

    def note_run(self, content_id: ContentId) -> None:
        """Record that a job which the dispatcher does not have may have run, and mark it so."""
        self.note_unread(content_id)
        self._note_failed(content_id, self._failed_unread.get(content_id))

    def extend(self, job: Lease, member: MemberRecord, now: float) -> None:
        """Start the timer of a member's job again."""
        job.given_at = member.active_at = now
        job.resumed = False
        member.reserved.discard(job.content_id)
        member.jobs.move_to_end(job.content_id)

    def nak(self, job: GroupJob, delay_s: float, now: float, *, final: bool = False) -> None:
        """Count a failed attempt of a member's job; a ``final`` one is its last."""
        self._take(job, now)
        job.suspect = False  # its member has survived it
        self._fail(job, "reject" if final else "nak", delay_s, now)

    def nak_unread(self, content_id: ContentId, due: float | None, error: str) -> None:
        """Do as `nak` does once the job of a bare lease comes; a rejection has no ``due``."""
        self._note_failed(content_id, (due, error))

    def _note_failed(self, content_id: ContentId, how: tuple[float | None, str] | None) -> None:
        self._failed_unread[content_id] = how
        if len(self._failed_unread) > UNREAD_MAX:
            self._failed_unread.popitem(last=False)

    def release(self, job: GroupJob, delay_s: float, now: float) -> None:
        """Put a job back without counting an attempt."""
        self._take(job, now)
        job.due = now + delay_s if delay_s else 0.0
        self._changed(job)
        if not self.chains.hold_again(job):
            self.add(job, now)

    def leave(self, member: MemberRecord, now: float) -> None:
        """End a member's connection; without a name it cannot return, and has failed its jobs."""
        if member not in self.members:  # it was replaced
            return
        self._divide_all(member.runs)
        self._disconnect(member, now)
        if not member.name:
            self._fail_all(member, "disconnect", now)
        member.reserved = set(member.jobs)
        deadlines = (job.deadline for job in member.jobs.values())
        member.reserved_until = now + lease_s(self.settings.ack_wait_ms, deadlines, now)
        self._forget_if_idle(member)
        self.woken.discard(member)

    def _disconnect(self, member: MemberRecord, now: float) -> None:
        del self.members[member]
        member.left_at, member.window, member.output = now, 0, Output()

    def _forget_if_idle(self, member: MemberRecord) -> None:
        if not (member.jobs or member in self.members) and self._named.get(member.name) is member:
            del self._named[member.name]

    def _revoke(self, member: MemberRecord) -> list[Lease]:
        self._divide_all(member.runs)
        jobs = list(member.jobs.values())
        for job in jobs:
            job.holder = None
        member.jobs, member.window, member.isolated = OrderedDict(), 0, False
        member.reserved = set()
        self._forget_if_idle(member)
        member.output.revoked, member.output.deliveries, member.output.size_bytes = True, [], 0
        self.woken.add(member)
        return jobs

    def _fail_all(self, member: MemberRecord, reason: str, now: float) -> None:
        jobs = self._revoke(member)
        for job in jobs:
            if not isinstance(job, GroupJob):
                self._lapse(job.content_id)
                continue
            if not self.coordinates:
                self.release(job, 0.0, now)
                continue
            # Workers die for many reasons, and running their concurrent jobs one by one is slow.
            job.suspect, job.error = not member.job_timers or job.attempts > 0, ""
            self._fail(job, reason if len(jobs) == 1 else "", 0.0, now)

    def _time_out(self, member: MemberRecord, jobs: list[Lease], now: float) -> None:
        output, void = member.output, {job.content_id for job in jobs}
        output.cancel(void)
        output.timed_out = list(dict.fromkeys([*output.timed_out, *void]))[-LEASE_WINDOW_MAX:]
        member.window = 0
        self.woken.add(member)
        for job in jobs:
            if isinstance(job, GroupJob):
                job.error = ""
                self._fail(job, "" if self.chains.follows(job) else "timeout", 0.0, now)
            else:
                self._end_lease(job, now)
                self._lapse(job.content_id)

    def _fail(self, job: GroupJob, reason: str, delay_s: float, now: float) -> None:
        """Count an attempt; ``reason`` is empty if another job may have caused the failure."""
        settings = self.settings
        job.attempts += 1
        self.failed.append(job)
        if reason == "reject" or (reason and 0 < settings.max_attempts <= job.attempts):
            if settings.dead_letters:
                job.reason, delay_s = reason, 0.0
            else:
                delay_s = max(delay_s, settings.ack_wait_ms / 1000)
                detail = (
                    "it has failed for good, and the group has no topic for dead letters; "
                    "create TOPIC/dead-letters, and restart a worker"
                )
                self.block(job, "dead_letter", detail)
        self.release(job, delay_s, now)

    def _set_aside_expired(self, expired_ms: int) -> None:
        self._first_expiry_ms = math.inf
        for queue in (self.ready, self._suspects, self._last_attempts):
            for job in list(queue):
                if job.expires_ms <= expired_ms:
                    queue.discard(job)
                    self.expire(job)
                else:
                    self._first_expiry_ms = min(self._first_expiry_ms, job.expires_ms)

    def dispatch(self, now: float, until: LaneKey | None, held_max: int, expired_ms: int) -> None:
        """Give out what the members have room for, but no ready job after a timestamp and lane.

        The jobs that expire up to ``expired_ms`` go to `expired` instead.
        """
        if self._first_expiry_ms <= expired_ms:
            self._set_aside_expired(expired_ms)
        spared = self._give_suspects(now, held_max) if self.suspects else ()
        free = [member for member in self.members if member.room and member not in spared]
        if not (free and self.ready):
            return
        if self.gives_whole_packs:
            self._give_packs(free, until, held_max - self._held(), now)
            if self.ready and self.ready.first().record is not None:
                free = [member for member in free if not member.is_fast]
        # The keys that one lease has freed stay together, or the leases would get ever smaller.
        busy = [member for member in free if member.has_chains]
        for members in ([member for member in free if member not in busy], busy):
            self._share(members, until, held_max - self._held(), now)

    @property
    def gives_whole_packs(self) -> bool:
        """Whether there are several members, of which one is fast."""
        return len(self.members) > 1 and any(member.is_fast for member in self.members)

    def _give_packs(
        self, free: list[MemberRecord], until: LaneKey | None, left: int, now: float
    ) -> None:
        """Give up to ``left`` ready records to the fast members, each pack's to one of them."""
        fast = [member for member in free if member.is_fast and member.takes_records]
        while fast and left > 0 and self.ready.count(until):
            first = self.ready.first()
            if (pack := first.pack) is None or first.record is None:
                return
            member = pack.taker if pack.taker in fast else min(fast, key=lambda x: x.places)
            assert member is not None
            most = min(left, member.room)
            count = self.ready.count_of_first_pack()
            is_part = most < count + pack.held.bit_count() and member is not pack.taker
            # It runs fewer at once, so it soon finishes or releases some, and then has room.
            if is_part and member.places > WINDOW_MAX:
                return
            count = min(count, most)
            left -= self._give(member, self.ready, count, now, min(member.chained, most - count))
            if not member.room:
                fast.remove(member)

    def _share(
        self, members: list[MemberRecord], until: LaneKey | None, left: int, now: float
    ) -> None:
        """Divide up to ``left`` ready jobs among members."""
        # Those with the least room come first, so that the others share what they cannot take.
        for index, member in enumerate(sorted(members, key=lambda x: (x.room, x.places))):
            sharing = len(members) - index
            most = min(-(-left // sharing), member.room)
            if (count := min(-(-self.ready.count(until) // sharing), most)) > 0:
                chained = min(member.chained, most - count)
                left -= self._give(member, self.ready, count, now, chained)

    def _held(self) -> int:
        return sum(member.places for member in self.members)

    def _give_suspects(self, now: float, held_max: int) -> set[MemberRecord]:
        """Give out suspects; return the members that get nothing, so that they run out of jobs."""
        asking = sorted((x for x in self.members if x.window), key=lambda x: x.places)
        if any(job.record is not None for job in (*self._suspects, *self._last_attempts)):
            asking = [each for each in asking if each.takes_records]
        places = -(-len(asking) // 2) - sum(x.isolated for x in asking)
        spared, left = set[MemberRecord](), held_max - self._held()
        for member in (x for x in asking if not x.isolated):
            # One that works through its jobs in turn loses nothing while no other job is ready.
            has_place = places > 0 or not (member.job_timers or self.ready)
            alone = len(self._last_attempts) if member.job_timers else self.suspects
            may_get = member.room and left > 0
            if has_place and alone > len(spared):
                places -= 1
                if may_get and not member.jobs:
                    self._give(member, self._last_attempts or self._suspects, 1, now)
                    member.isolated, left = True, left - 1
                else:
                    spared.add(member)
            elif member.job_timers and may_get and self._suspects and not member.has_suspect:
                self._give(member, self._suspects, 1, now)
                left -= 1
        return spared

    def _give(
        self, member: MemberRecord, queue: JobQueue, count: int, now: float, chained: int = 0
    ) -> int:
        """Give a member the oldest jobs, and records behind them; return how many it has got."""
        output, given = member.output, 0
        while count > 0 and not output.is_full:
            if not member.takes_records and queue.first().record is not None:
                break
            job = queue.take()
            if job.pack and job.places > count:
                for part in job.pack.split(job, count):
                    queue.add(part)
                continue
            jobs: Sequence[GroupJob] = [job]
            taken = places = job.places
            if chained and job.may_begin_chain and not self.was_named(job):
                jobs = [job, *queue.take_like(job, count - taken)]
                taken = sum(each.places for each in jobs)
                jobs = self.chains.extend(jobs, chained)
                places = sum(each.places for each in jobs)
            for each in jobs:
                output.add(each)
                self._hold(member, each, now)
            if job.pack is not None:
                job.pack.taker = member
            self._counts.redelivered += job.attempts > 0
            count -= taken
            chained -= places - taken
            given += places
        if given:
            self.members.move_to_end(member)
            self.woken.add(member)
        return given

    def _hold(self, member: MemberRecord, job: GroupJob, now: float) -> None:
        if not member.jobs:
            member.active_at = now
        job.holder, job.given_at, job.due = member, now, 0.0
        job.held_since, job.resumed = now, False
        job.is_early = job.is_copy = False  # a member may have got it at another relay
        member.jobs[job.content_id] = job
        if job.run:
            member.runs[job] = None
        self._drop_payload(job)

    # Timers.

    def wake_at(self) -> float | None:
        """Return when `wake` is due."""
        wait_s = self.settings.ack_wait_ms / 1000
        timeouts = (member.timer_began + wait_s for member in self.members if member.jobs)
        reservations = (x.reserved_until for x in self._named.values() if x.reserved)
        delays = (job.due for job in self.delayed)
        payloads = filter(None, self.lacking.values())
        return min((*timeouts, *reservations, *delays, *payloads), default=None)

    def wake(self, now: float) -> None:
        """Take back the jobs whose time is over, and end the delays and waits that are."""
        wait_s = self.settings.ack_wait_ms / 1000
        for member in [x for x in self._named.values() if x.reserved and x.reserved_until <= now]:
            if member.left_at is None:
                self._release_reserved(member, now)
            else:
                self._fail_all(member, "disconnect", now)
        for member in self.members:
            if member.job_timers:
                self._divide_all(x for x in member.runs if x.given_at + wait_s <= now)
                if over := [x for x in member.jobs.values() if x.given_at + wait_s <= now]:
                    self._time_out(member, over, now)
            elif member.jobs and member.active_at + wait_s <= now:
                self._fail_all(member, "timeout", now)
        for job in [job for job in self.delayed if job.due <= now]:
            self.release(job, 0.0, now)
        for job in [job for job, at in self.lacking.items() if at is not None and at <= now]:
            self.lacking[job] = None
            self.block(
                job, "payload", "its payload is neither at this relay nor at a reachable peer"
            )


def _sort_jobs(member: MemberRecord, jobs: Iterable[Lease]) -> None:
    by_timer = sorted(jobs, key=lambda job: job.given_at)
    member.jobs = OrderedDict((job.content_id, job) for job in by_timer)
