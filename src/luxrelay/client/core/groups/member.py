"""`GroupMember`: one member of a consumer group, whose position the relay keeps.

Theory of operation
-------------------
*The state* says whether the application wants messages; `state.py` has the details::

    PAUSED ── take ──▶ ACTIVE ── take times out ──▶ POLLING
       ▲                │  ▲                          │ │
       │                │  └── take finds a message ──┘ │
       └──── idle ──────┴───────────────────────────────┘       close leads from each to CLOSING

*The window* is how many unacknowledged messages the relay lets the member have: those that the
application works on, and what it will soon ask for (`Prefetch`).
*A lease* is the jobs of one delivery. What has not begun after `state.HOLD_S` of the application's
work goes back to other members, and so does the rest of a chain whose job has not succeeded.
*Explicit acknowledgements*: the application may hold several messages, and settles each itself.
Otherwise it holds one, which asking for the next acknowledges.
*Application threads* take and settle messages without calling the loop. They share only dicts and
deques with it, whose single operations are atomic. A message that Ctrl-C drops on the way is not
acknowledged, so the relay delivers it again.
*A new stream* names what the application still holds, and repeats what is unconfirmed (`Reports`).
"""

import math
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn
from weakref import WeakSet, ref

from luxrelay.bus import ContentId
from luxrelay.bus.answers import Gap
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import (
    ERROR_CHARS_MAX,
    LEASE_S,
    LEASE_WINDOW_MAX,
    WIDE_WINDOW_MAX,
    WINDOW_MAX,
    JoinRequest,
    member_name,
)
from luxrelay.bus.records.dead_letter import REFUSED_JOB
from luxrelay.client.core.activity import (
    LOG,
    Activity,
    Disconnection,
    Receiving,
    Signal,
    interrupted,
)
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.event_log import summarize
from luxrelay.client.core.firms import RelayMemory
from luxrelay.client.core.groups.connector import GroupConnector, JoinedStream
from luxrelay.client.core.groups.job import Job, MemberHandle, set_handle, set_leased
from luxrelay.client.core.groups.job_queue import JobQueue, drain
from luxrelay.client.core.groups.kept_packs import KeptPacks
from luxrelay.client.core.groups.lease import Lease, LeasedJob, has_begun_pack, id_of
from luxrelay.client.core.groups.prefetch import Prefetch
from luxrelay.client.core.groups.reports import FailedJob, Reports
from luxrelay.client.core.groups.state import MemberPhase, MemberState
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.subscriptions.open_pack import RETURNED
from luxrelay.client.core.topics import Topics
from luxrelay.client.group import Group, milliseconds
from luxrelay.client.values import Event, Reconnected
from luxrelay.client.wire.events import StreamEvent
from luxrelay.client.wire.groups import GroupStalled, JobDelivered, Revoked, Saved
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
)

LINGER_S: Final = 0.05
"""How long an acknowledgement waits for others while further jobs can begin."""
_QUEUED_MAX: Final = 2 * LEASE_WINDOW_MAX
"""A relay that sends more has ignored the window."""
_FETCH_RETRY_MS: Final = 2000
_CLOSE_S: Final = 5.0
_INTERRUPTED_CLOSE_S: Final = 1.0


class GroupMember(Activity):
    """One member of a consumer group, which takes jobs from the relay and settles them.

    `take_here`, `take_ready` and the methods that are given a job may be called in any thread.

    Args:
        core: The client.
        topic: The group's topic.
        group: Its name and settings.
        latest: A new group leaves out what is stored.
        start_ms: A new group leaves out what is dated earlier.
        memory: Remembers the groups that earlier runs have joined.
        on_event: Is given what is not a message.
        in_flight_max: With explicit acknowledgements, how many messages the application may hold;
            0 without.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topic: str,
        group: Group,
        *,
        latest: bool,
        start_ms: int = 0,
        memory: RelayMemory,
        on_event: Callable[[Event], None],
        in_flight_max: int = 0,
    ) -> None:
        super().__init__(core)
        wait_s = group.ack_wait_s
        request = JoinRequest(
            topic=topic,
            group=group.name,
            latest=latest or start_ms > 0,
            start_ms=start_ms,
            ordered=False if group.ordered == "key" else group.ordered,
            by_key=group.ordered == "key",
            ack_wait_ms=None if wait_s is None else round(1000 * wait_s),
            max_attempts=group.max_attempts,
            ids_per_sender=group.ids_per_sender,
            dead_letters=group.dead_letters,
            member=member_name(core.runtime.process_name(), core.runtime.token_hex(6)),
            job_timers=bool(in_flight_max),
        )
        self._core, self._connector = core, GroupConnector(core, request, self._holding, memory)
        self._name, self._topics, self._on_event = group.name, Topics(topic), on_event
        self._in_flight_max, self._owners = in_flight_max, OwnerCheck(core)
        self._link: JoinedStream | None = None
        self._lost: Disconnection | None = None
        self._queue = JobQueue()
        self._packs = KeptPacks()
        self._held: dict[LeasedJob, tuple[float, Receiving]] = {}
        """The jobs that the application has, each with when and by which call it was taken."""
        self._unsuccessful: deque[LeasedJob] = deque()
        """The jobs whose chains are still to be given back."""
        self._last_call = Receiving()
        """The last that has taken a message."""
        self.jobs = WeakSet[MemberHandle]()
        """Not empty while the application refers to a job."""
        self._handle: Callable[[], MemberHandle | None] = lambda: None
        self._monotonic = core.runtime.monotonic
        self.state = MemberState()
        self._prefetch = Prefetch(in_flight_max)
        self._linger_until = math.inf
        """When the acknowledgements are sent that have come by then."""
        self._acks_that_wake = 1
        """The first starts the wait of `LINGER_S`, and half a window ends it."""
        self._has_run_dry = False
        """An acknowledgement has left no job to begin, so it does not wait for others."""
        self._is_woken = False
        self._reports = Reports()
        self.ack_wait_s = WAIT_S
        """The group's, once it is joined."""
        self._due = Signal(core.runtime)
        self._schedule_wake: Callable[[], None] = lambda: None
        self.block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
        """Runs a job on the loop while the calling thread waits; whoever opens this sets it."""

    async def open(self, *, jobs_expire: bool = False) -> None:
        """Return when the group is joined, or raise why it cannot be.

        Jobs that expire, as requests do at their deadline, need no topic for dead letters.
        """
        self._connector.needs_dead_letters = not jobs_expire
        self._schedule_wake = self._runtime.from_any_thread(self._wake)
        self._spawn(self._run)
        self._spawn(self._connector.placement.run)
        self._spawn(partial(summarize, self._on_event, self._runtime))
        while self._link is None:
            await self._change()
        await self._owners.open(self._topics.names)
        self._core.readers.add(self)

    @property
    def outage(self) -> Disconnection | None:
        """Why it is not in its group."""
        return super().outage or (self._lost if self._link is None else None)

    def impairment(self) -> str:
        """See `Activity.impairment`."""
        return "" if self._link is None else self._connector.impairment(self._link)

    # The application's calls.

    async def take(self, timeout_s: float | None, receiving: Receiving) -> TopicMessage | None:
        """Return the next message; None after the timeout."""
        self._give_back_overdue()
        self.handled()
        state = self.state
        if state.asked():
            self._due.notify()
        state.waiting += 1
        try:
            await self._runtime.sleep(0)
            if (taken := self._take_on_loop(receiving)) is None:  # else no timer
                self._wake()  # the next payload may have to be fetched
                taken = await self._wait_for_next(timeout_s, receiving)
            if taken is None:
                state.found_none()
            else:
                state.found()
            return taken
        finally:
            state.waiting -= 1
            state.returned_at = self._monotonic()

    async def _wait_for_next(
        self, timeout_s: float | None, receiving: Receiving
    ) -> TopicMessage | None:
        with self._runtime.timeout(timeout_s):
            while self.state.phase is not MemberPhase.CLOSING and not self.closed:
                if (taken := self._take_on_loop(receiving)) is not None:
                    return taken
                await self._change()
        return None

    def _take_on_loop(self, receiving: Receiving) -> TopicMessage | None:
        now = self._monotonic()
        first = self._queue.first
        if first is not None and now >= first.until:
            # The application was not busy, or `take` would have given these back.
            for lease in self._queue.leases():
                lease.until = max(lease.until, self._deadline(lease.arrived_at, now))
        return self._take_for_caller(receiving, now)

    def hand_over(self, receiving: Receiving) -> None:
        """Do nothing: `take_here` has the whole queue."""

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Do as `take` does if a message is ready; None if only the loop can."""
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
            self._prefetch.taken_at = now
        return taken

    def take_ready(self, now: float, receiving: Receiving = RETURNED) -> TopicMessage | None:
        """Return the next job if it can begin now; a worker's slot needs no more than this."""
        state = self.state
        if state.phase is MemberPhase.CLOSING or (job := self._queue.take(now)) is None:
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
        self.jobs.add(handle := MemberHandle(self))
        self._handle = ref(handle)
        return handle

    def handled(self) -> None:
        """Note that the application has done with the last message, or at least asks for more."""
        self._requeue_unreceived()
        self._end_last_message(self._monotonic())

    def _requeue_unreceived(self) -> None:
        for job, (_, receiving) in self._held.copy().items():
            if receiving.raised and self._held.pop(job, None) is not None:
                self._queue.ready.appendleft(job)

    def _end_last_message(self, now: float) -> None:
        if self._in_flight_max:
            self._prefetch.asked(now)
        else:
            for job in list(self._held):
                self.finish(job, now)

    def acknowledge(self, job: LeasedJob) -> None:
        """Do as `finish` does for the application, whose calls may wait for this job's end."""
        self.finish(job, self._monotonic())
        if self.state.waiting:
            self._wake_from_thread()

    def finish(self, job: LeasedJob, now: float) -> None:
        """Acknowledge a job whose caller takes the next; that counts also after its timeout."""
        lease, index = job
        acks = self._reports.acks
        if (held := self._held.get(job)) is None:
            if self._settle_late(job) and index >= lease.last_turn:
                acks.append(job)
                self._wake_from_thread()
            return
        self._prefetch.job_time.add(now - held[0])
        if index < lease.last_turn:
            self._queue_next_record(job, now)
            return
        acks.append(job)  # first, so that a new stream does not release it
        self._held.pop(job, None)
        queue = self._queue
        if lease.earlier:
            queue.succeed(job)
        if not queue.ready:
            self._has_run_dry = True
            self._wake_from_thread()
        elif len(acks) >= self._acks_that_wake and not self._is_woken:
            self._wake_from_thread()

    def _settle_late(self, job: LeasedJob) -> bool:
        """Return whether a job that is not held was unsettled, and end that."""
        lease, index = job
        if index not in lease.taken_back:
            return False
        lease.taken_back.discard(index)
        if self.closed:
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
        if now >= lease.progress_at + self.ack_wait_s / 4:
            lease.progress_at = now
            self._reports.progress[id_of(job)] = None
        self._queue.ready.appendleft((lease, index + 1))
        self._wake_from_thread()

    def _end_without_success(self, job: LeasedJob) -> bool:
        """Return whether a job was still this member's, and end that."""
        if (held := self._held.pop(job, None)) is None:
            self._settle_late(job)
            return False
        self._prefetch.job_time.add(self._monotonic() - held[0])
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
            self._reports.failures.append(FailedJob(id_of(job), delay_ms, error))
            self._wake_from_thread()

    def release(self, job: LeasedJob) -> None:
        """Give a message back without an attempt."""
        if self._end_without_success(job):
            self._reports.returned.append(id_of(job))
            self._wake_from_thread()

    def holds(self, job: LeasedJob) -> bool:
        """Return whether a job is still this member's."""
        return job in self._held

    def progress(self, job: LeasedJob) -> None:
        """Have the timeout of a job started again."""
        if self.holds(job):
            self._reports.progress[id_of(job)] = None
            self._wake_from_thread()

    def progress_of_all(self) -> None:
        """Do as `progress` does for whatever the application has."""
        for job in list(self._held):
            self.progress(job)

    async def ack(self) -> None:
        """Do as `handled` does, and wait until the relay has saved all acknowledgements."""
        if not self._in_flight_max:
            self.handled()
        if self._reports.unconfirmed_acks and not await self._flush(WAIT_S):
            raise ClientUnreachableError(
                f"no relay has confirmed the acknowledgement in {WAIT_S:g} s",
                where=f"group {self._name}",
                hint="it is sent again when a relay answers; the message may be repeated",
            )

    def nak(self, delay_s: float) -> None:
        """Report that the last message has failed, where acknowledgements are not explicit."""
        delay_ms = milliseconds(delay_s, "delay_s")
        if not self._held:
            hint = "call it once, after receive and instead of ack"
            raise ClientArgumentError("no message is unacknowledged", where="nak", hint=hint)
        for job in list(self._held):
            self.fail(job, delay_ms)

    async def _flush(self, wait_s: float) -> bool:
        report_id = self._reports.request_sync()
        self._due.notify()
        with self._runtime.timeout(wait_s):
            while not self._reports.is_saved(report_id) and not self.closed:
                await self._change()
        return self._reports.is_saved(report_id)

    async def close(self, error: BaseException | None) -> None:
        """Give back what is not settled; after a failure, what the application has gets a nak."""
        self.state.close()
        self._changes.notify()
        failed = isinstance(error, Exception) or (isinstance(error, SystemExit) and error.code)
        self._requeue_unreceived()
        for job in list(self._held):
            if failed:
                self.fail(job, 0)
            elif self._take_back(job):
                self._reports.releases[id_of(job)] = 0
        # Only on a connection does the relay learn that a returned job has not failed.
        reports = self._reports
        wait_s = LEASE_S if reports.has_unconfirmed_returns else _CLOSE_S
        wait_s = _INTERRUPTED_CLOSE_S if interrupted(error) else wait_s
        with self._runtime.timeout(wait_s, shield=True), suppress(Exception):
            # Again for deliveries that were under way, which would count as failed attempts.
            while self._link or reports.unconfirmed_acks or reports.has_unconfirmed_returns:
                self._pause()
                await self._flush(wait_s)
                if not self._queue or self.closed:
                    break
        if count := self._reports.unconfirmed_acks:
            LOG.warning("%d acknowledgements were not confirmed; their messages may repeat", count)

    def _wake_from_thread(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._schedule_wake()

    def _wake(self) -> None:
        self._is_woken = False
        self._due.notify()
        if self.state.waiting:
            self._changes.notify()

    # The window.

    def use_slots(self, slots: int) -> None:
        """Keep so many threads or tasks of a worker busy, which each run one job at a time."""
        self._prefetch.slots = slots

    def _wanted_window(self) -> int:
        if not self.state.wants_messages:
            return 0
        window_max = LEASE_WINDOW_MAX if self._reports.has_leases else WIDE_WINDOW_MAX
        return self._prefetch.window(len(self._held), self.state.waiting, window_max)

    def _deadline(self, arrived_at: float, now: float) -> float:
        """Return until when the jobs of a lease may begin, well before the relay's timeout."""
        return min(now + self.state.hold_s(self.ack_wait_s), arrived_at + self.ack_wait_s / 2)

    def _give_back_overdue(self) -> None:
        """Give back the jobs that will not begin soon, or never."""
        state, now = self.state, self._monotonic()
        if state.is_idle(now, self.ack_wait_s, has_jobs=bool(self._held)):
            self._pause()
        elif self._queue.has_overdue_chain(now) or self._is_first_overdue(now):
            self._prefetch.doubt()
            self._release_queue()
        if self._unsuccessful:
            chains = (lease.chained_after(index) for lease, index in drain(self._unsuccessful))
            self._give_back(set[LeasedJob]().union(*chains).__contains__)

    def _is_first_overdue(self, now: float) -> bool:
        if (first := self._queue.first) is None or now < first.until:
            return False
        polls = self.state.phase is MemberPhase.POLLING and not self._held
        is_busy = not (self.state.waiting or polls)
        return is_busy or now >= self._deadline(first.arrived_at, now)

    def _pause(self) -> None:
        self.state.pause()
        self._requeue_unreceived()
        self._release_queue()

    def _release_queue(self) -> None:
        closes = self.state.phase is MemberPhase.CLOSING
        self._give_back(lambda job: closes or not has_begun_pack(job))

    def _give_back(self, leaves: Callable[[LeasedJob], bool]) -> None:
        if jobs := self._queue.remove(leaves):
            self._reports.unbegun += jobs
            self._wake()

    # The stream.

    def _holding(self) -> list[ContentId]:
        failed = [each.content_id for each in list(self._reports.failures)]
        begun = [*list(self._held), *filter(has_begun_pack, list(self._queue.ready))]
        return list(dict.fromkeys([*map(id_of, begun), *failed]))[:WINDOW_MAX]

    async def _run(self) -> None:
        link = await self._connector.connect()
        while True:
            better = None
            try:
                async with aclosing(link.stream):
                    better = await self._serve(link)
            except ClientRemoteError as error:
                await self._connector.forged(link, error)
            if better is None:
                await self._runtime.sleep(self._core.pause_s(1))
            link = better or await self._connector.connect()
            self._on_event(Reconnected(1))

    async def _serve(self, link: JoinedStream) -> JoinedStream | None:
        """Use a link until it is lost, or until there is a better one, which is returned."""
        self._link, self.ack_wait_s = link, link.joined.ack_wait_s
        self._reports.gaps = 0
        # During a move to a better relay, the application takes jobs that the join has not named.
        self._reports.progress |= dict.fromkeys(set(self._holding()) - set(link.holding))
        self._changes.notify()
        jobs = [partial(job, link) for job in (self._read, self._write, self._fetch)]
        try:
            return await self._runtime.race([*jobs, self._connector.better])
        except ClientUnreachableError, ClientRefusedError:
            return None
        finally:
            self._link = None
            self._lost = Disconnection(
                self._runtime.wall_ms(), f"it is rejoining the group {self._name}"
            )
            # A new queue, since another thread may still return a job to the old one.
            old, self._queue = self._queue, JobQueue()
            self._queue.ready.extend(filter(has_begun_pack, old.remove(lambda _: True)))
            self._packs = KeptPacks()
            self._reports.stream_ended(set(map(id_of, list(self._held))))

    async def _read(self, link: JoinedStream) -> NoReturn:
        events = link.first
        while True:
            arrived_at = self._runtime.now()
            for event in events:
                if isinstance(event, Gap | Missed):
                    await self._report_gap(link, event)
                elif not (self._core.owners and await self._refuses(event, arrived_at)):
                    self._apply(event)
            self._changes.notify()
            self._due.notify()  # for what has come during a pause
            events = await link.stream.receive()

    async def _report_gap(self, link: JoinedStream, gap: Gap | Missed) -> None:
        if isinstance(gap, Gap):
            gap = replace(gap, topic=self._topics.name_of(None))
        try:
            self._on_event(gap)
        finally:  # or a callback that raises at a gap would end every later worker too
            if self._reports.gaps is not None:
                self._reports.gaps += 1
                await link.stream.send({"type": "report", "gaps": self._reports.gaps})

    async def _refuses(self, job: StreamEvent, arrived_at: float) -> bool:
        """Make a job a dead letter if the topic's owner does not admit its sender."""
        if not isinstance(job, JobDelivered):
            return False
        message = self._topics.checked(job.message)
        await self._owners.settle([message], arrived_at)
        if (refused := self._owners.refusal(message)) is None:
            return False
        if len(self._reports.failures) > _QUEUED_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        lease = Lease(job, arrived_at)
        repeats = self._repeats(lease)
        for content_id in (id_of(each) for each in lease.jobs() if each not in repeats):
            error = f"{REFUSED_JOB}{refused.reason}"
            self._reports.failures.append(FailedJob(content_id, None, error))
            self._on_event(replace(refused, content_id=content_id))
        return True

    def _repeats(self, lease: Lease) -> set[LeasedJob]:
        """Return the jobs that the application has from an earlier delivery; it settles both."""
        content_id = lease.message.header.content_id
        return {
            (lease, index if lease.has_records else 0)
            for other, index in list(self._held)
            if other.message.header.content_id == content_id
            and other.has_records == lease.has_records
            and (not lease.has_records or index in lease.indexes)
        }

    def _apply(self, event: StreamEvent) -> None:
        if isinstance(event, JobDelivered):
            self._add(Lease(event, self._monotonic()))
        elif isinstance(event, Saved):
            self._reports.saved(event.report_id)
        elif isinstance(event, Revoked):
            self._revoke(event.ids)
        elif isinstance(event, GroupStalled):
            self._on_event(event.blocked)

    def _add(self, lease: Lease) -> None:
        if len(self._queue) > _QUEUED_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        self._supply(lease)  # this raises here, where the relay can still be left
        jobs = lease.jobs()
        if repeats := self._repeats(lease):
            jobs = [each for each in jobs if each not in repeats]
            self._unsuccessful.extend(repeats)  # what follows them would wait in vain
        self._queue.ready.extend(jobs)

    def _supply(self, lease: Lease) -> None:
        """Give a lease its payload, if that has come."""
        message = lease.message
        records = lease.indexes if lease.has_records else None
        topic = self._topics.of(message)
        if source := self._packs.source_for(message, records, topic, self._core.bound_network):
            now = lease.arrived_at = self._monotonic()
            lease.supply(source, self._deadline(now, now))
            self._prefetch.records_per_job = lease.last_turn + 1

    def _revoke(self, ids: frozenset[ContentId] | None) -> None:
        revoked = self._queue.remove(lambda job: ids is None or id_of(job) in ids)
        if ids is not None:
            held = [job for job in list(self._held) if id_of(job) in ids]
            self._unsuccessful.extend([*filter(self._take_back, held), *revoked])
        self._reports.window = 0

    async def _write(self, link: JoinedStream) -> NoReturn:
        state, reports = self.state, self._reports
        reports.stream_began(link.joined)
        while True:
            self._is_woken = False  # also if Ctrl-C has kept a thread from scheduling its call
            now = self._monotonic()
            hold_s = state.hold_s(self.ack_wait_s)
            linger_s = min(LINGER_S, self.ack_wait_s / 8)
            self._give_back_overdue()
            if self._is_report_due() or (reports.acks and self._linger_until <= now):
                has_acks = bool(reports.acks)
                self._has_run_dry = False
                frame = reports.next_frame(self._wanted_window(), self._prefetch.chained)
                # More will follow, and this way the first of them need not wake the loop.
                self._linger(now + linger_s if has_acks else math.inf)
                await link.stream.send(frame)
                continue
            if self._linger_until <= now:
                self._linger(math.inf)
            if reports.acks:  # only after that, or one that has just come could wait for long
                self._linger(min(self._linger_until, now + linger_s))
            check_s = hold_s / 2 if state.wants_messages else math.inf
            await self._due.wait(min(self._linger_until - now, check_s))

    def _linger(self, until: float) -> None:
        self._linger_until = until
        self._acks_that_wake = 1 if until == math.inf else (self._reports.window + 1) // 2

    def _is_report_due(self) -> bool:
        state, reports = self.state, self._reports
        if reports.is_urgent or state.wants_messages != bool(reports.window):
            return True
        starved = self._in_flight_max and state.waiting and not self._queue.ready
        if starved and self._wanted_window() > reports.window:
            return True
        is_dry = self._has_run_dry or not self._queue
        return bool(reports.acks) and (is_dry or 2 * len(reports.acks) >= reports.window)

    async def _fetch(self, link: JoinedStream) -> NoReturn:
        """Fetch the payload of the next lease if the relay has sent only its header."""
        while True:
            first = self._queue.first
            if first is None or first.source is not None:
                await self._changes.wait()
                continue
            self._supply(first)  # an earlier lease of its pack may have fetched that
            if first.source is None:
                await self._fetch_payload(link, first)
            self._due.notify()
            self._changes.notify()

    async def _fetch_payload(self, link: JoinedStream, lease: Lease) -> None:
        header = lease.message.header
        if unverifiable(header):
            # A failed attempt: another member may verify it, or it becomes a dead letter.
            LOG.warning("refused message %d: its KZG commitment needs luxrelay[kzg]", header.seq)
            self._reports.failures.extend(
                [FailedJob(x, _FETCH_RETRY_MS) for x in self._drop(lease)]
            )
        elif (blob := await self._connector.payload(link, header)) is None:
            self._reports.releases |= dict.fromkeys(self._drop(lease), _FETCH_RETRY_MS)
        else:
            lease.message = replace(lease.message, blob=blob)
            self._supply(lease)

    def _drop(self, lease: Lease) -> list[ContentId]:
        """Remove a lease's jobs that were not revoked or released meanwhile; return their ids."""
        return list(map(id_of, self._queue.remove(lambda job: job[0] is lease)))
