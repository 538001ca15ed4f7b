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
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn
from weakref import WeakValueDictionary

from luxrelay.bus import ContentId
from luxrelay.bus.answers import Gap
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import ERROR_CHARS_MAX, WINDOW_MAX, JoinRequest, member_name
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
from luxrelay.client.core.groups.job import Held, Job
from luxrelay.client.core.groups.prefetch import Prefetch
from luxrelay.client.core.groups.queued import KeptPacks, QueuedJob
from luxrelay.client.core.groups.reports import FailedJob, Reports, drain
from luxrelay.client.core.groups.state import MemberPhase, MemberState
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import ReadRelay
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

LINGER_S: Final = 0.005
"""How long an acknowledgement waits for others to be sent with."""
_FETCH_RETRY_MS: Final = 2000
_CLOSE_S: Final = 5.0
_INTERRUPTED_CLOSE_S: Final = 1.0
_RESERVED_S: Final = 10.0
"""How long a relay keeps the jobs of a member without a connection, before they have failed."""


class GroupMember(Activity):
    """`take_here`, `finish`, `fail` and `progress` may be called in any thread.

    Args:
        core: The client.
        topic: The group's topic.
        group: Its name and settings.
        latest: A new group leaves out what is stored.
        memory: Of the groups that earlier runs have joined.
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
        memory: RelayMemory,
        on_event: Callable[[Event], None],
        in_flight_max: int = 0,
    ) -> None:
        super().__init__(core)
        wait_s = group.ack_wait_s
        request = JoinRequest(
            topic=topic,
            group=group.name,
            latest=latest,
            ordered=group.ordered,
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
        self._held: dict[ContentId, Held] = {}
        self.jobs: WeakValueDictionary[int, Job] = WeakValueDictionary()
        """Those that the application still refers to."""
        self.state = MemberState(core.runtime.monotonic)
        self._prefetch = Prefetch(core.runtime.monotonic)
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
            if (taken := self._next(receiving)) is None:  # else there is no wait, so no timer
                self._wake()  # the next payload may have to be fetched
                taken = await self._wait_for_next(timeout_s, receiving)
            if taken is None:
                state.found_none()
            else:
                state.found()
            return taken
        finally:
            state.waiting -= 1
            state.returned()

    async def _wait_for_next(
        self, timeout_s: float | None, receiving: Receiving
    ) -> TopicMessage | None:
        with self._runtime.timeout(timeout_s):
            while self.state.phase is not MemberPhase.CLOSING and not self.closed:
                if (taken := self._next(receiving)) is not None:
                    return taken
                await self._change()
        return None

    def hand_over(self, receiving: Receiving) -> None:
        """Do nothing: `take_here` has the whole queue."""

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Do as `take` does if a message is ready; None if only the loop can."""
        if self.state.phase is not MemberPhase.ACTIVE:
            return None
        if not self._queue or self._unreceived() or self._is_idle():
            return None
        self._end_last_message()
        return self._next(receiving)

    def _next(self, receiving: Receiving) -> TopicMessage | None:
        if receiving.raised or (self._in_flight_max and len(self._held) >= self._in_flight_max):
            return None
        try:
            taken = self._queue.popleft()
        except IndexError:
            return None
        if (source := taken.source) is None:
            self._queue.appendleft(taken)
            return None
        held = self._held[taken.content_id] = Held(taken, taken.content_id, receiving)
        self._records_per_job = taken.whole_records or 1
        self.state.returned()
        self._prefetch.start()
        kind = Job if self._in_flight_max else TopicMessage
        index = taken.turn if taken.record is None else taken.record
        job = source.message(index, kind, taken.message.late, taken.attempt)
        if isinstance(job, Job):
            job.belongs_to(self, held)
            self.jobs[id(job)] = job
        return job

    def handled(self) -> None:
        """Note that the application has done with the last message, or at least asks for more."""
        self._requeue_unreceived()
        self._end_last_message()

    def _unreceived(self) -> list[Held]:
        return [each for each in list(self._held.values()) if each.receiving.raised]

    def _requeue_unreceived(self) -> None:
        for held in self._unreceived():
            self._held.pop(held.content_id, None)
            self._queue.appendleft(held.delivered)

    def _end_last_message(self) -> None:
        self._prefetch.stop()
        if not self._in_flight_max:
            for held in list(self._held.values()):
                self.finish(held)

    def _settle(self, held: Held) -> bool:
        """Return whether a delivery was still this member's, and end that."""
        held.settled = True
        if self.closed:
            LOG.warning("a job of group %s was settled after closing, and runs again", self._name)
        ours = self._held.get(held.content_id) is held
        return ours and self._held.pop(held.content_id, None) is not None

    def finish(self, held: Held) -> None:
        """Acknowledge a delivery; that counts also after its timeout."""
        if held.settled:
            return
        if held.delivered.turn + 1 < held.delivered.whole_records:
            self._queue_next_record(held)
            return
        reports = self._reports
        reports.acks.append(held.content_id)  # first, so that a new stream does not release it
        self._settle(held)
        # The first starts the wait of `LINGER_S`, and half a window ends it.
        if self.state.waiting or len(reports.acks) in {1, (reports.window + 1) // 2}:
            self._wake_from_thread()

    def _queue_next_record(self, held: Held) -> None:
        """Go on in a whole pack, unless the relay has taken it back."""
        if not self._settle(held):
            return
        following = replace(held.delivered, turn=held.delivered.turn + 1)
        if (now := self._runtime.monotonic()) >= following.progress_at + self.ack_wait_s / 4:
            following.progress_at = now
            self._reports.progress[held.content_id] = None
        self._queue.appendleft(following)
        self._wake_from_thread()

    def fail(self, held: Held, delay_ms: int | None, error: str = "") -> None:
        """Have a message delivered again after a delay, or with None made a dead letter."""
        if not held.settled and self._settle(held):
            if held.delivered.whole_records:
                which = f"record {held.delivered.turn} failed, and no later one of its pack ran"
                error = f"{which}: {error}"[:ERROR_CHARS_MAX] if error else which
            self._reports.failures.append(FailedJob(held.content_id, delay_ms, error))
            self._wake_from_thread()

    def release(self, held: Held) -> None:
        """Give a message back without an attempt."""
        if not held.settled and self._settle(held):
            self._reports.returned.append(held.content_id)
            self._wake_from_thread()

    def progress(self, held: Held) -> None:
        """Have the timeout of a delivery started again."""
        if self._held.get(held.content_id) is held:
            self._reports.progress[held.content_id] = None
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
        self._prefetch.stop()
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
            elif self._held.pop(held.content_id, None):
                self._reports.releases[held.content_id] = 0
        # Only on a connection does the relay learn that a returned job has not failed.
        reports = self._reports
        wait_s = _RESERVED_S if reports.has_unconfirmed_returns else _CLOSE_S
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

    def _is_idle(self) -> bool:
        return self.state.is_idle(self.ack_wait_s, has_jobs=bool(self._held))

    def _pause_if_idle(self) -> None:
        if self._is_idle():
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
            ahead = min(self._in_flight_max, len(self._held) + max(ahead, self.state.waiting))
        return max(1, ahead)

    # The stream.

    def _holding(self) -> list[ContentId]:
        failed = [each.content_id for each in list(self._reports.failures)]
        begun = [each.content_id for each in list(self._queue) if each.turn]
        return list(dict.fromkeys([*list(self._held), *begun, *failed]))[:WINDOW_MAX]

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
        # One that the application has from an earlier delivery is the application's to settle.
        refused = self._owners.refusal(message)
        if refused is None or job.content_id in self._held:
            return False
        if len(self._reports.failures) > 2 * WINDOW_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        error = f"{REFUSED_JOB}{refused.reason}"
        self._reports.failures.append(FailedJob(job.content_id, None, error))
        self._on_event(replace(refused, content_id=job.content_id))
        return True

    def _apply(self, event: StreamEvent) -> None:
        if isinstance(event, JobDelivered):
            if len(self._queue) > 2 * WINDOW_MAX:
                raise ClientRemoteError("more messages than were asked for", where=self._name)
            job = QueuedJob(event.message, event.attempt, event.content_id, event.record)
            self._supply(job)  # raises here, where the relay can still be left
            # The application may still have it from an earlier delivery, and settles both.
            if job.content_id not in self._held:
                self._queue.append(job)
        elif isinstance(event, Saved):
            self._reports.saved(event.report_id)
        elif isinstance(event, Revoked):
            self._revoke(event.ids)
        elif isinstance(event, GroupStalled):
            self._on_event(event.blocked)

    def _supply(self, job: QueuedJob) -> None:
        self._packs.supply(job, self._topics.of(job.message), self._core.bound_network)

    def _revoke(self, ids: frozenset[ContentId] | None) -> None:
        queued = list(drain(self._queue))
        if ids is not None:
            self._queue.extend(x for x in queued if x.content_id not in ids)
            for content_id in ids:
                self._held.pop(content_id, None)
        self._reports.window = 0

    async def _write(self, link: JoinedStream) -> NoReturn:
        state, reports = self.state, self._reports
        reports.stream_began(records=link.joined.records)
        linger_until = math.inf
        while True:
            now = self._runtime.monotonic()
            self._pause_if_idle()
            if self._prefetch.is_too_many(len(self._queue), self._wanted_window()):
                self._release_queue()
            linger_until = min(linger_until, now + LINGER_S) if reports.acks else math.inf
            if self._is_report_due() or linger_until <= now:
                linger_until = math.inf
                frame = reports.next_frame(self._wanted_window())
                await link.stream.send(frame)
                continue
            check_s = state.hold_s(self.ack_wait_s) / 2 if state.wants_messages else math.inf
            with self._runtime.timeout(min(linger_until - now, check_s)):
                await self._due.wait()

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
