"""`GroupMember`: one member of a consumer group, whose position the relay keeps.

Theory of operation
-------------------
*The state* says whether the application wants messages; `state.py` has the details::

    PAUSED ── take ──▶ ACTIVE ── take times out ──▶ POLLING
       ▲                │  ▲                          │ │
       │                │  └── take finds a message ──┘ │
       └──── idle ──────┴───────────────────────────────┘       close leads from each to CLOSING

*The window* is how many unacknowledged messages the relay lets the member have: those that the
application works on, and what it will soon ask for (`Prefetch`). Messages that wait behind a slow
job are released to other members.
*Explicit acknowledgements*: the application may hold several messages, and settles each itself.
Otherwise it holds one, which asking for the next acknowledges.
*Application threads* take and settle messages without calling the loop. They share only dicts and
deques with it, whose single operations are atomic. A message that Ctrl-C drops on the way is not
acknowledged, so the relay delivers it again.
*A new stream* names what the application still holds, and repeats what is unconfirmed (`Reports`).
"""

import math
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from itertools import repeat
from typing import Any, Final, NoReturn
from weakref import WeakSet, ref

from luxrelay.bus import ContentId
from luxrelay.bus.answers import Gap
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import (
    ERROR_CHARS_MAX,
    LEASE_S,
    WIDE_WINDOW_MAX,
    WINDOW_MAX,
    JoinRequest,
    id_of_job,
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
from luxrelay.client.core.groups.job import Held, Job, Lease
from luxrelay.client.core.groups.prefetch import Prefetch
from luxrelay.client.core.groups.queued import JobKey, KeptPacks, QueuedJob
from luxrelay.client.core.groups.reports import FailedJob, Reports, drain
from luxrelay.client.core.groups.state import MemberPhase, MemberState
from luxrelay.client.core.message import MessageSource, TopicMessage
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.topics import Topics
from luxrelay.client.group import Group, milliseconds
from luxrelay.client.values import Event, Message, Reconnected
from luxrelay.client.wire.events import StreamEvent
from luxrelay.client.wire.groups import GroupStalled, JobDelivered, Revoked, Saved
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
)

LINGER_S: Final = 0.005
"""How long an acknowledgement waits for others to be sent with."""
_FETCH_RETRY_MS: Final = 2000
_CLOSE_S: Final = 5.0
_INTERRUPTED_CLOSE_S: Final = 1.0


class GroupMember(Activity):
    """One member of a consumer group, which takes jobs from the relay and settles them.

    `take_here`, `finish`, `fail` and `progress` may be called in any thread.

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
        self._queue: deque[QueuedJob] = deque()
        self._packs = KeptPacks()
        self._records_per_job = 1
        self._is_wide = not in_flight_max
        self._held: dict[JobKey, Held] = {}
        self._last_call = Receiving()
        """The last that has taken a message."""
        self.jobs = WeakSet[Lease]()
        """Not empty while the application refers to a job."""
        self._lease: Callable[[], Lease | None] = lambda: None
        self._monotonic = core.runtime.monotonic
        self.state = MemberState()
        self._prefetch = Prefetch()
        self._linger_until = math.inf
        """When the acknowledgements are sent that have come by then."""
        self._reports = Reports()
        self.ack_wait_s = WAIT_S
        """The group's, once it is joined."""
        self._due = Signal(core.runtime)
        self._wake_from_thread: Callable[[], None] = lambda: None
        self.block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
        """Runs a job on the loop while the calling thread waits; whoever opens this sets it."""

    async def open(self, *, jobs_expire: bool = False) -> None:
        """Return when the group is joined, or raise why it cannot be.

        Jobs that expire, as requests do at their deadline, need no topic for dead letters.
        """
        self._connector.needs_dead_letters = not jobs_expire
        self._wake_from_thread = self._runtime.from_any_thread(self._wake)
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
        self._pause_if_idle()
        self.handled()
        state = self.state
        if state.asked():
            self._due.notify()
        state.waiting += 1
        try:
            await self._runtime.sleep(0)
            if (taken := self._next(receiving, self._monotonic())) is None:  # else no timer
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
                if (taken := self._next(receiving, self._monotonic())) is not None:
                    return taken
                await self._change()
        return None

    def hand_over(self, receiving: Receiving) -> None:
        """Do nothing: `take_here` has the whole queue."""

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Do as `take` does if a message is ready; None if only the loop can."""
        state, now = self.state, self._monotonic()
        if state.phase is not MemberPhase.ACTIVE or not self._queue or self._last_call.raised:
            self._prefetch.stop(now)  # or the wait for the relay would count as work
            return None
        if now - state.returned_at >= state.hold_s(self.ack_wait_s):
            return None
        self._end_last_message(now)
        return self._next(receiving, now)

    def _next(self, receiving: Receiving, now: float) -> TopicMessage | None:
        if receiving.raised or 0 < self._in_flight_max <= len(self._held):
            return None
        try:
            taken = self._queue.popleft()
        except IndexError:
            return None
        if (source := taken.source) is None:
            self._queue.appendleft(taken)
            return None
        self._last_call = receiving
        held = self._held[taken.key] = Held(taken, receiving)
        self.state.returned_at = self._prefetch.started_at = now
        if (index := taken.key[1]) is None:
            index = taken.turn
            self._records_per_job = taken.whole_records or 1
        else:
            self._records_per_job = 1
        if not self._in_flight_max:
            return source.message(index, TopicMessage, taken.message.late, taken.attempt)
        job = source.message(index, Job, taken.message.late, taken.attempt)
        job.belongs_to(self, held, self._lease() or self._new_lease())
        return job

    def _new_lease(self) -> Lease:
        self.jobs.add(lease := Lease())
        self._lease = ref(lease)
        return lease

    def handled(self) -> None:
        """Note that the application has done with the last message, or at least asks for more."""
        self._requeue_unreceived()
        self._end_last_message(self._monotonic())

    def _requeue_unreceived(self) -> None:
        for held in [each for each in list(self._held.values()) if each.receiving.raised]:
            self._held.pop(held.delivered.key, None)
            self._queue.appendleft(held.delivered)

    def _end_last_message(self, now: float) -> None:
        self._prefetch.stop(now)
        if not self._in_flight_max:
            for held in list(self._held.values()):
                self.finish(held)

    def _settle(self, held: Held) -> bool:
        """Return whether a delivery was still this member's, and end that."""
        held.settled = True
        if self.closed:
            LOG.warning("a job of group %s was settled after closing, and runs again", self._name)
        key = held.delivered.key
        return self._held.get(key) is held and self._held.pop(key, None) is not None

    def finish(self, held: Held) -> None:
        """Acknowledge a delivery; that counts also after its timeout."""
        if held.settled:
            return
        job, reports = held.delivered, self._reports
        if job.key[1] is None and job.turn + 1 < job.whole_records:
            self._queue_next_record(held)
            return
        reports.acks.append(job.key)  # first, so that a new stream does not release it
        self._settle(held)
        # The first starts the wait of `LINGER_S`, and half a window ends it.
        count = len(reports.acks)
        starts_wait = count == 1 and self._linger_until == math.inf
        if self.state.waiting or starts_wait or count == (reports.window + 1) // 2:
            self._wake_from_thread()

    def _queue_next_record(self, held: Held) -> None:
        """Go on in a whole pack, unless the relay has taken it back."""
        if not self._settle(held):
            return
        following = replace(held.delivered, turn=held.delivered.turn + 1)
        if (now := self._runtime.monotonic()) >= following.progress_at + self.ack_wait_s / 4:
            following.progress_at = now
            self._reports.progress[following.content_id] = None
        self._queue.appendleft(following)
        self._wake_from_thread()

    def fail(self, held: Held, delay_ms: int | None, error: str = "") -> None:
        """Have a message delivered again after a delay, or with None made a dead letter."""
        if not held.settled and self._settle(held):
            if held.delivered.whole_records:
                which = f"record {held.delivered.turn} failed, and no later one of its pack ran"
                error = f"{which}: {error}"[:ERROR_CHARS_MAX] if error else which
            self._reports.failures.append(FailedJob(held.delivered.content_id, delay_ms, error))
            self._wake_from_thread()

    def release(self, held: Held) -> None:
        """Give a message back without an attempt."""
        if not held.settled and self._settle(held):
            self._reports.returned.append(held.delivered.content_id)
            self._wake_from_thread()

    def holds(self, held: Held) -> bool:
        """Return whether a delivery is still this member's."""
        return self._held.get(held.delivered.key) is held

    def progress(self, held: Held) -> None:
        """Have the timeout of a delivery started again."""
        if self.holds(held):
            self._reports.progress[held.delivered.content_id] = None
            self._wake_from_thread()

    def progress_of_all(self) -> None:
        """Do as `progress` does for whatever the application has."""
        for held in list(self._held.values()):
            self.progress(held)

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
        self._prefetch.stop(self._monotonic())
        for held in list(self._held.values()):
            self.fail(held, delay_ms)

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
        for held in list(self._held.values()):
            if failed:
                self.fail(held, 0)
            elif self._held.pop(held.delivered.key, None):
                self._reports.releases[held.delivered.content_id] = 0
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

    def _wake(self) -> None:
        self._due.notify()
        if self.state.waiting:
            self._changes.notify()

    # The window.

    def _pause_if_idle(self) -> None:
        if self.state.is_idle(self._monotonic(), self.ack_wait_s, has_jobs=bool(self._held)):
            self._pause()

    def _pause(self) -> None:
        self.state.pause()
        self._requeue_unreceived()
        self._release_queue()

    def _release_queue(self) -> None:
        released = self._drain_queue(keep_begun=self.state.phase is not MemberPhase.CLOSING)
        self._reports.releases |= {each.content_id: 0 for each in released}

    def _drain_queue(self, *, keep_begun: bool) -> list[QueuedJob]:
        """Remove and return the queued jobs; a whole pack that went back would begin again."""
        jobs = list(drain(self._queue))
        self._queue.extend(each for each in jobs if keep_begun and each.turn)
        return [each for each in jobs if not (keep_begun and each.turn)]

    def _wanted_window(self) -> int:
        if not self.state.wants_messages:
            return 0
        ahead = self._prefetch.ahead // self._records_per_job
        if self._in_flight_max:
            ahead = len(self._held) + max(ahead, self.state.waiting)
            if self._is_wide:  # its free slots wait in turn, so only one of them is counted
                ahead = max(ahead, self._in_flight_max)
        most = self._in_flight_max or WINDOW_MAX
        if self._prefetch.ahead > most and self._is_wide:
            most = WIDE_WINDOW_MAX
        return max(1, min(ahead, most))

    def widen(self) -> None:
        """Keep all slots of a worker busy, and fetch beyond them while its handler is fast."""
        self._is_wide = True

    # The stream.

    def _holding(self) -> list[ContentId]:
        failed = [each.content_id for each in list(self._reports.failures)]
        begun = [each.content_id for each in list(self._queue) if each.turn]
        held = [id_of_job(*key) for key in list(self._held)]
        return list(dict.fromkeys([*held, *begun, *failed]))[:WINDOW_MAX]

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
            self._drain_queue(keep_begun=True)
            self._packs = KeptPacks()
            self._reports.stream_ended()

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
        if len(self._reports.failures) > 2 * WIDE_WINDOW_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        for key in self._new_keys(job):
            content_id = id_of_job(*key)
            error = f"{REFUSED_JOB}{refused.reason}"
            self._reports.failures.append(FailedJob(content_id, None, error))
            self._on_event(replace(refused, content_id=content_id))
        return True

    def _new_keys(self, job: JobDelivered) -> list[JobKey]:
        """Leave out what the application has from an earlier delivery, since it settles both."""
        keys = zip(repeat(job.message.header.content_id), job.records)
        return [key for key in keys if key not in self._held]

    def _apply(self, event: StreamEvent) -> None:
        if isinstance(event, JobDelivered):
            if len(self._queue) > 2 * WIDE_WINDOW_MAX:
                raise ClientRemoteError("more messages than were asked for", where=self._name)
            message, attempt = event.message, event.attempt
            # This raises here, where the relay can still be left.
            source = self._source_for(message, event.records)
            self._queue += [QueuedJob(message, attempt, x, source) for x in self._new_keys(event)]
        elif isinstance(event, Saved):
            self._reports.saved(event.report_id)
        elif isinstance(event, Revoked):
            self._revoke(event.ids)
        elif isinstance(event, GroupStalled):
            self._on_event(event.blocked)

    def _source_for(self, message: Message, records: Sequence[int | None]) -> MessageSource | None:
        topic = self._topics.of(message)
        return self._packs.source_for(message, records, topic, self._core.bound_network)

    def _supply(self, job: QueuedJob) -> None:
        job.source = self._source_for(job.message, [job.key[1]])

    def _revoke(self, ids: frozenset[ContentId] | None) -> None:
        queued = list(drain(self._queue))
        if ids is not None:
            self._queue.extend(x for x in queued if x.content_id not in ids)
            for key in [each for each in list(self._held) if id_of_job(*each) in ids]:
                self._held.pop(key, None)
        self._reports.window = 0

    async def _write(self, link: JoinedStream) -> NoReturn:
        state, reports = self.state, self._reports
        reports.stream_began(link.joined)
        while True:
            now = self._monotonic()
            self._pause_if_idle()
            if self._prefetch.is_too_many(len(self._queue), self._wanted_window()):
                self._release_queue()
            if self._is_report_due() or (reports.acks and self._linger_until <= now):
                # More will follow, and this way the first of them need not wake the loop.
                self._linger_until = now + LINGER_S if reports.acks else math.inf
                await link.stream.send(reports.next_frame(self._wanted_window()))
                continue
            if self._linger_until <= now:
                self._linger_until = math.inf
            if reports.acks:  # only after that, or one that has just come could wait for long
                self._linger_until = min(self._linger_until, now + LINGER_S)
            check_s = state.hold_s(self.ack_wait_s) / 2 if state.wants_messages else math.inf
            await self._due.wait(min(self._linger_until - now, check_s))

    def _is_report_due(self) -> bool:
        state, reports = self.state, self._reports
        if reports.is_urgent or state.wants_messages != bool(reports.window):
            return True
        starved = self._in_flight_max and state.waiting and not self._queue
        if starved and self._wanted_window() > reports.window:
            return True
        return bool(reports.acks) and (2 * len(reports.acks) >= reports.window or not self._queue)

    async def _fetch(self, link: JoinedStream) -> NoReturn:
        """Fetch the payload of the next message if the relay has sent only its header."""
        while True:
            try:
                first = self._queue[0]
            except IndexError:
                first = None
            if first is None or first.source is not None:
                await self._changes.wait()
                continue
            self._supply(first)  # an earlier record of its pack may have fetched that
            if first.source is not None:
                self._changes.notify()
                continue
            header = first.message.header
            if unverifiable(header):
                # A failed attempt: another member may verify it, or it becomes a dead letter.
                LOG.warning(
                    "refused message %d: its KZG commitment needs luxrelay[kzg]", header.seq
                )
                with suppress(ValueError):
                    self._queue.remove(first)
                    self._reports.failures.append(FailedJob(first.content_id, _FETCH_RETRY_MS))
                self._due.notify()
                self._changes.notify()
                continue
            if (blob := await self._connector.payload(link, header)) is None:
                with suppress(ValueError):  # it was revoked or released meanwhile
                    self._queue.remove(first)
                    self._reports.releases[first.content_id] = _FETCH_RETRY_MS
                self._due.notify()
            else:
                first.message = replace(first.message, blob=blob)
                self._supply(first)
            self._changes.notify()
