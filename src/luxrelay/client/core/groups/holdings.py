"""`Holdings`: the jobs that a member has, from their delivery until they are settled or given back.

A job waits in the queue, and is then *held* by the application. What has not begun after
`state.HOLD_S` of the application's work goes back to other members, and so does the rest of a chain
whose job has not succeeded.

Application threads take and settle jobs without calling the loop. They share only dicts and deques
with it, whose single operations are atomic. A job that Ctrl-C drops on the way is not acknowledged,
so the relay delivers it again.
"""

import math
from collections import deque
from collections.abc import Callable
from weakref import WeakSet, ref

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import (
    ERROR_CHARS_MAX,
    WINDOW_MAX,
)
from luxrelay.client.core.activity import (
    LOG,
    Receiving,
)
from luxrelay.client.core.groups.job import Job, MemberHandle, SavingMember, set_handle, set_leased
from luxrelay.client.core.groups.job_queue import JobQueue, drain
from luxrelay.client.core.groups.lease import Lease, LeasedJob, has_begun_pack, id_of
from luxrelay.client.core.groups.prefetch import Prefetch
from luxrelay.client.core.groups.reports import FailedJob, Reports
from luxrelay.client.core.groups.state import MemberPhase, MemberState
from luxrelay.client.core.groups.wakeup import Wakeup
from luxrelay.client.core.message import MessageSource, TopicMessage
from luxrelay.client.core.subscriptions.open_pack import RETURNED


class Holdings:
    """`take_here`, `take_ready` and the methods that are given a job may be called in any thread.

    Args:
        member: Whose jobs they are.
        group: Its group's name.
        in_flight_max: How many jobs the application may hold; 0 if asking settles the last one.
        monotonic: The clock.
        wake: Has the loop look at the reports, and at the calls that wait.
    """

    def __init__(
        self,
        member: SavingMember,
        group: str,
        in_flight_max: int,
        monotonic: Callable[[], float],
        wake: Wakeup,
    ) -> None:
        self._member = member
        self._name = group
        self._in_flight_max = in_flight_max
        self._monotonic = monotonic
        self._wake = wake
        self.state = MemberState()
        self.reports = Reports()
        self.prefetch = Prefetch(in_flight_max)
        self.queue = JobQueue()
        self._held: dict[LeasedJob, tuple[float, Receiving]] = {}
        """The jobs that the application has, each with when and by which call it was taken."""
        self._unsuccessful: deque[LeasedJob] = deque()
        """The jobs whose chains are still to be given back."""
        self._last_call = Receiving()
        """The last that has taken a message."""
        self.handles = WeakSet[MemberHandle]()
        """This set is not empty while the application refers to a job."""
        self._handle: Callable[[], MemberHandle | None] = lambda: None

    @property
    def held(self) -> list[LeasedJob]:
        """The jobs that the application has."""
        return list(self._held)

    # Taking.

    def take_on_loop(self, receiving: Receiving) -> TopicMessage | None:
        """Return the next job for a call that has first given back what is overdue."""
        now = self._monotonic()
        first = self.queue.first
        if first is not None and now >= first.until:
            # The application was not busy, or these would have been given back.
            for lease in self.queue.leases():
                lease.until = max(lease.until, self._deadline(lease.arrived_at, now))
        return self._take_for_caller(receiving, now)

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Return the next job if it is ready; None if only the loop can find one."""
        if self.state.phase is not MemberPhase.ACTIVE or self._last_call.raised:
            return None
        now = self._monotonic()
        self._end_last_message(now)
        return self._take_for_caller(receiving, now)

    def _take_for_caller(self, receiving: Receiving, now: float) -> TopicMessage | None:
        if receiving.raised or 0 < self._in_flight_max <= len(self._held):
            return None
        if (taken := self.take_ready(now, receiving)) is not None:
            self._last_call = receiving
            self.prefetch.taken_at = now
        return taken

    def take_ready(self, now: float, receiving: Receiving = RETURNED) -> TopicMessage | None:
        """Return the next job if it can begin now; a worker's slot needs no more than this."""
        state = self.state
        if state.phase is MemberPhase.CLOSING or (job := self.queue.take(now)) is None:
            return None
        self._held[job] = now, receiving
        state.returned_at = now
        lease, index = job
        source = lease.source
        assert source is not None
        attempt = lease.attempts.get(index, lease.attempt)
        if not self._in_flight_max:
            return source.message(index, TopicMessage, lease.late, attempt)
        made = source.message(index, Job, lease.late, attempt)
        set_handle(made, self._handle() or self._new_handle())
        set_leased(made, job)
        return made

    def _new_handle(self) -> MemberHandle:
        self.handles.add(handle := MemberHandle(self._member, self))
        self._handle = ref(handle)
        return handle

    def handled(self) -> None:
        """Note that the application has done with the last message, or at least asks for more."""
        self._requeue_unreceived()
        self._end_last_message(self._monotonic())

    def _requeue_unreceived(self) -> None:
        for job, (_, receiving) in self._held.copy().items():
            if receiving.raised and self._held.pop(job, None) is not None:
                self.queue.ready.appendleft(job)

    def _end_last_message(self, now: float) -> None:
        if self._in_flight_max:
            self.prefetch.asked(now)
        else:
            for job in list(self._held):
                self.finish(job, now)

    # Settling.

    def acknowledge(self, job: LeasedJob) -> None:
        """Do as `finish` does for the application, whose calls may wait for this job's end."""
        self.finish(job, self._monotonic())
        if self.state.waiting:
            self._wake.from_thread()

    def finish(self, job: LeasedJob, now: float) -> None:
        """Acknowledge a job whose caller takes the next; that counts also after its timeout."""
        lease, index = job
        acks = self.reports.acks
        if (held := self._held.get(job)) is None:
            if self._settle_late(job) and index >= lease.last_turn:
                acks.append(job)
                self._wake.from_thread()
            return
        self.prefetch.job_time.add(now - held[0])
        if index < lease.last_turn:
            self._queue_next_record(job, now)
            return
        acks.append(job)  # first, so that a new stream does not release it
        self._held.pop(job, None)
        queue = self.queue
        if lease.earlier:
            queue.succeed(job)
        if not queue.ready:
            self._wake.has_run_dry = True
            self._wake.from_thread()
        elif len(acks) >= self._wake.acks_that_wake:
            self._wake.from_thread()

    def _settle_late(self, job: LeasedJob) -> bool:
        """Return whether a job that is not held was unsettled, and end that."""
        lease, index = job
        if index not in lease.taken_back:
            return False
        lease.taken_back.discard(index)
        if self._member.closed:
            LOG.warning("a job of group %s was settled after closing, and runs again", self._name)
        return True

    def _take_back(self, job: LeasedJob) -> bool:
        """Return whether the application had a job, which is now no longer this member's."""
        if was_held := self._held.pop(job, None) is not None:
            job[0].taken_back.add(job[1])
        return was_held

    def _queue_next_record(self, job: LeasedJob, now: float) -> None:
        """Go on in a whole pack, unless the relay has taken it back."""
        if self._held.pop(job, None) is None:
            return
        lease, index = job
        lease.until = math.inf
        if now >= lease.progress_at + self._member.ack_wait_s / 4:
            lease.progress_at = now
            self.reports.progress[id_of(job)] = None
        self.queue.ready.appendleft((lease, index + 1))
        self._wake.from_thread()

    def _end_without_success(self, job: LeasedJob) -> bool:
        """Return whether a job was still this member's, and end that."""
        if (held := self._held.pop(job, None)) is None:
            self._settle_late(job)
            return False
        self.prefetch.job_time.add(self._monotonic() - held[0])
        if job[0].earlier:
            self._unsuccessful.append(job)
        return True

    def fail(self, job: LeasedJob, delay_ms: int | None, error: str = "") -> None:
        """Have a message delivered again after a delay, or with None made a dead letter."""
        if self._end_without_success(job):
            lease, index = job
            if not lease.has_records and lease.source and lease.source.is_pack:
                which = f"record {index} failed, and no later one of its pack ran"
                error = f"{which}: {error}"[:ERROR_CHARS_MAX] if error else which
            if error and lease.source:
                error = lease.source.reported_error(index, id_of(job), error)
            self.reports.failures.append(FailedJob(id_of(job), delay_ms, error))
            self._wake.from_thread()

    def release(self, job: LeasedJob, delay_ms: int = 0) -> None:
        """Give a message back without an attempt, to be delivered again after a delay."""
        if self._end_without_success(job):
            self.reports.returned.append((id_of(job), delay_ms))
            self._wake.from_thread()

    def progress(self, job: LeasedJob) -> None:
        """Have the timeout of a job started again."""
        if job in self._held:
            self.reports.progress[id_of(job)] = None
            self._wake.from_thread()

    def give_up_held(self, *, have_failed: bool) -> None:
        """End what the application still has when the member closes."""
        self._requeue_unreceived()
        for job in list(self._held):
            if have_failed:
                self.fail(job, 0)
            elif self._take_back(job):
                self.reports.releases[id_of(job)] = 0

    # Giving back.

    def _deadline(self, arrived_at: float, now: float) -> float:
        """Return until when the jobs of a lease may begin, well before the relay's timeout."""
        return min(
            now + self.state.hold_s(self._member.ack_wait_s),
            arrived_at + self._member.ack_wait_s / 2,
        )

    def give_back_overdue(self) -> None:
        """Give back the jobs that will not begin soon, or never."""
        state, now = self.state, self._monotonic()
        if state.is_idle(now, self._member.ack_wait_s, has_jobs=bool(self._held)):
            self.pause()
        elif self.queue.has_overdue_chain(now) or self._is_first_overdue(now):
            self.prefetch.doubt()
            self._release_queue()
        if self._unsuccessful:
            chains = (lease.chained_after(index) for lease, index in drain(self._unsuccessful))
            self._give_back(set[LeasedJob]().union(*chains).__contains__)

    def _is_first_overdue(self, now: float) -> bool:
        if (first := self.queue.first) is None or now < first.until:
            return False
        polls = self.state.phase is MemberPhase.POLLING and not self._held
        is_busy = not (self.state.waiting or polls)
        return is_busy or now >= self._deadline(first.arrived_at, now)

    def pause(self) -> None:
        """Close the window, and give back what has not begun."""
        self.state.pause()
        self._requeue_unreceived()
        self._release_queue()

    def _release_queue(self) -> None:
        closes = self.state.phase is MemberPhase.CLOSING
        self._give_back(lambda job: closes or not has_begun_pack(job))

    def _give_back(self, leaves: Callable[[LeasedJob], bool]) -> None:
        if jobs := self.queue.remove(leaves):
            self.reports.unbegun += jobs
            self._wake.on_loop()

    def drop(self, lease: Lease) -> list[ContentId]:
        """Remove a lease's jobs that were not revoked or released meanwhile; return their ids."""
        return list(map(id_of, self.queue.remove(lambda job: job[0] is lease)))

    # Deliveries.

    def add(self, lease: Lease) -> None:
        """Queue the jobs of a delivery."""
        jobs = lease.jobs()
        if repeats := self.repeats(lease):
            jobs = [each for each in jobs if each not in repeats]
            self._unsuccessful.extend(repeats)  # what follows them would wait in vain
        self._wake.chained_lease = len(jobs) if 2 * len(lease.earlier) > len(jobs) else 0
        self.queue.ready.extend(jobs)

    def supply(self, lease: Lease, source: MessageSource) -> None:
        """Give a lease its payload, with which its time begins."""
        now = lease.arrived_at = self._monotonic()
        lease.supply(source, self._deadline(now, now))
        self.prefetch.records_per_job = lease.last_turn + 1

    def repeats(self, lease: Lease) -> set[LeasedJob]:
        """Return the jobs that the application has from an earlier delivery; it settles both."""
        content_id = lease.message.header.content_id
        return {
            (lease, index if lease.has_records else 0)
            for other, index in list(self._held)
            if other.message.header.content_id == content_id
            and other.has_records == lease.has_records
            and (not lease.has_records or index in lease.indexes)
        }

    def revoke(self, ids: frozenset[ContentId] | None) -> None:
        """Forget the jobs that the relay has taken back; for None, all that have not begun."""
        revoked = self.queue.remove(lambda job: ids is None or id_of(job) in ids)
        if ids is not None:
            held = [job for job in list(self._held) if id_of(job) in ids]
            self._unsuccessful.extend([*filter(self._take_back, held), *revoked])
        self.reports.window = 0

    def begun_ids(self) -> list[ContentId]:
        """Return the jobs that a join names: those that run, and those with unsent failures."""
        failed = [each.content_id for each in list(self.reports.failures)]
        begun = [*list(self._held), *filter(has_begun_pack, list(self.queue.ready))]
        return list(dict.fromkeys([*map(id_of, begun), *failed]))[:WINDOW_MAX]

    def stream_ended(self) -> None:
        """Drop the jobs that have not begun; the relay releases what no join names."""
        # A new queue, since another thread may still return a job to the old one.
        old, self.queue = self.queue, JobQueue()
        self.queue.ready.extend(filter(has_begun_pack, old.remove(lambda _: True)))
        self.reports.stream_ended(set(map(id_of, self.held)))
