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
*Explicit acknowledgements*: the application may hold several messages, and settles each itself.
Otherwise it holds one, which asking for the next acknowledges.
*Application threads* take and settle jobs without calling the loop (`Holdings`).
*A new stream* names what the application still holds, and repeats what is unconfirmed (`Reports`).
"""

import math
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn

from luxrelay.bus.answers import Gap
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import (
    LEASE_S,
    LEASE_WINDOW_MAX,
    WIDE_WINDOW_MAX,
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
from luxrelay.client.core.decryption import is_from_before, refusal_of
from luxrelay.client.core.event_log import summarize
from luxrelay.client.core.firms import RelayMemory
from luxrelay.client.core.groups.connector import GroupConnector, JoinedStream
from luxrelay.client.core.groups.holdings import Holdings
from luxrelay.client.core.groups.kept_packs import KeptPacks
from luxrelay.client.core.groups.lease import Lease, id_of
from luxrelay.client.core.groups.reports import FailedJob
from luxrelay.client.core.groups.state import MemberPhase
from luxrelay.client.core.groups.wakeup import Wakeup
from luxrelay.client.core.message import MessageSource, TopicMessage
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
    DecryptionError,
)

LINGER_S: Final = 0.05
"""How long an acknowledgement waits for others while further jobs can begin."""
_QUEUED_MAX: Final = 2 * LEASE_WINDOW_MAX
"""A relay that sends more has ignored the window."""
_FETCH_RETRY_MS: Final = 2000
_EARLIER_RETRY_MS: Final = 10_000
_CLOSE_S: Final = 5.0
_INTERRUPTED_CLOSE_S: Final = 1.0


class GroupMember(Activity):
    """One member of a consumer group, which takes jobs from the relay and settles them.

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
        self._monotonic = core.runtime.monotonic
        self._wakeup = Wakeup(self._wake)
        self.holdings = Holdings(self, group.name, in_flight_max, self._monotonic, self._wakeup)
        self.state = self.holdings.state
        self._reports = self.holdings.reports
        self.jobs = self.holdings.handles
        """This set is not empty while the application refers to a job."""
        self.take_here = self.holdings.take_here
        """Does as `take` does if a message is ready; any thread may call it."""
        self._core = core
        self._connector = GroupConnector(core, request, self.holdings.begun_ids, memory)
        self._name, self._topics, self._on_event = group.name, Topics(topic), on_event
        self._in_flight_max, self._owners = in_flight_max, OwnerCheck(core)
        self._link: JoinedStream | None = None
        self._lost: Disconnection | None = None
        self._packs = KeptPacks()
        self._earlier_at = math.inf
        """When the first record from before the reader's time had arrived."""
        self._denial: DecryptionError | None = None
        """Why it cannot read the group's jobs."""
        self.ack_wait_s = WAIT_S
        """The group's, once it is joined."""
        self._due = Signal(core.runtime)
        self.block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
        """Runs a job on the loop while the calling thread waits; whoever opens this sets it."""

    async def open(self, *, jobs_expire: bool = False) -> None:
        """Return when the group is joined, or raise why it cannot be.

        Jobs that expire, as requests do at their deadline, need no topic for dead letters.
        """
        self._connector.needs_dead_letters = not jobs_expire
        self._wakeup.schedule = self._runtime.from_any_thread(self._wakeup.on_loop)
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
        self.holdings.give_back_overdue()
        self.handled()
        self._raise_denial()
        state = self.state
        if state.asked():
            self._due.notify()
        state.waiting += 1
        try:
            await self._runtime.sleep(0)
            if (taken := self.holdings.take_on_loop(receiving)) is None:  # else no timer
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
                if (taken := self.holdings.take_on_loop(receiving)) is not None:
                    return taken
                await self._change()
                self._raise_denial()
        return None

    def _raise_denial(self) -> None:
        if self._denial is not None:
            self.holdings.pause()
            self._due.notify()
            raise self._denial

    def hand_over(self, receiving: Receiving) -> None:
        """Do nothing: `take_here` has the whole queue."""

    def handled(self) -> None:
        """Note that the application has done with the last message, or at least asks for more."""
        self.holdings.handled()

    def progress_of_all(self) -> None:
        """Have the timeouts of the application's jobs started again."""
        for job in self.holdings.held:
            self.holdings.progress(job)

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
        if not self.holdings.held:
            hint = "call it once, after receive and instead of ack"
            raise ClientArgumentError("no message is unacknowledged", where="nak", hint=hint)
        for job in self.holdings.held:
            self.holdings.fail(job, delay_ms)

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
        self.holdings.give_up_held(have_failed=bool(failed) and self._denial is None)
        # Only on a connection does the relay learn that a returned job has not failed.
        reports = self._reports
        wait_s = LEASE_S if reports.has_unconfirmed_returns else _CLOSE_S
        wait_s = _INTERRUPTED_CLOSE_S if interrupted(error) else wait_s
        with self._runtime.timeout(wait_s, shield=True), suppress(Exception):
            # Again for deliveries that were under way, which would count as failed attempts.
            while self._link or reports.unconfirmed_acks or reports.has_unconfirmed_returns:
                self.holdings.pause()
                await self._flush(wait_s)
                if not self.holdings.queue or self.closed:
                    break
        if count := self._reports.unconfirmed_acks:
            LOG.warning("%d acknowledgements were not confirmed; their messages may repeat", count)

    def _wake(self) -> None:
        self._due.notify()
        if self.state.waiting:
            self._changes.notify()

    def _wanted_window(self) -> int:
        if not self.state.wants_messages:
            return 0
        window_max = LEASE_WINDOW_MAX if self._reports.has_leases else WIDE_WINDOW_MAX
        return self.holdings.prefetch.window(
            len(self.holdings.held), self.state.waiting, window_max
        )

    # The stream.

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
        self._reports.progress |= dict.fromkeys(set(self.holdings.begun_ids()) - set(link.holding))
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
            self.holdings.stream_ended()
            self._packs = KeptPacks()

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
        try:
            await self._owners.settle([message], arrived_at)
        except DecryptionError as denial:
            self._denial = denial
            self.holdings.pause()
            self._reports.releases |= dict.fromkeys(map(id_of, Lease(job, arrived_at).jobs()), 0)
            return True
        if (refused := self._owners.refusal(message)) is None:
            return False
        if len(self._reports.failures) > _QUEUED_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        lease = Lease(job, arrived_at)
        repeats = self.holdings.repeats(lease)
        for content_id in (id_of(each) for each in lease.jobs() if each not in repeats):
            error = f"{REFUSED_JOB}{refused.reason}"
            self._reports.failures.append(FailedJob(content_id, None, error))
            self._on_event(replace(refused, content_id=content_id))
        return True

    def _apply(self, event: StreamEvent) -> None:
        if isinstance(event, JobDelivered):
            self._add(Lease(event, self._monotonic()))
        elif isinstance(event, Saved):
            self._reports.saved(event.report_id)
        elif isinstance(event, Revoked):
            self.holdings.revoke(event.ids)
        elif isinstance(event, GroupStalled):
            self._on_event(event.blocked)

    def _add(self, lease: Lease) -> None:
        if len(self.holdings.queue) > _QUEUED_MAX:
            raise ClientRemoteError("more messages than were asked for", where=self._name)
        self._supply(lease)  # this raises here, where the relay can still be left
        self.holdings.add(lease)

    def _supply(self, lease: Lease) -> MessageSource | None:
        """Give a lease its payload, if that has come; return it if some of it does not decrypt."""
        message = lease.message
        records = lease.indexes if lease.has_records else None
        topic = self._topics.of(message)
        if source := self._packs.source_for(message, records, topic, self._core.bound_network):
            if self._core.owners or source.has_marker:
                self._core.decryption.open(source, message.parent)
            if source.failures:
                return source
            self.holdings.supply(lease, source)
        return None

    async def _settle(self, lease: Lease, source: MessageSource) -> None:
        """Take the jobs that do not decrypt out of a lease, and let the others begin."""
        since = self._runtime.now() - (self._monotonic() - lease.arrived_at)
        if is_from_before(source):
            since = self._earlier_at = min(self._earlier_at, since)
        try:
            await self._core.decryption.settle(source, lease.message.parent, since, waits=True)
        except DecryptionError as denial:
            # Raised to the application and not here, so that the jobs go back without an attempt.
            self._denial = denial
            self.holdings.pause()
            return
        failures = source.failures
        if failures and not lease.has_records:  # a whole pack is one job
            failures = {0: next(iter(failures.values()))}
        failed = self.holdings.queue.remove(lambda job: job[0] is lease and job[1] in failures)
        self.holdings.supply(lease, source)
        behind = {each for _, index in failed for each in lease.chained_after(index)}
        self._reports.unbegun += self.holdings.queue.remove(behind.__contains__)
        for _, index in failed:
            job_id, error = lease.id_of(index), failures[index]
            if error.reason == "damaged":  # like a refused sender's, its letter parks no key
                self._reports.failures.append(FailedJob(job_id, None, REFUSED_JOB + error.what))
            else:  # another member may have that key
                self._reports.releases[job_id] = _EARLIER_RETRY_MS
            self._on_event(refusal_of(source, job_id, error))

    async def _write(self, link: JoinedStream) -> NoReturn:
        state, reports, wake = self.state, self._reports, self._wakeup
        reports.stream_began(link.joined)
        while True:
            wake.is_scheduled = False  # also if Ctrl-C has kept a thread from scheduling it
            now = self._monotonic()
            hold_s = state.hold_s(self.ack_wait_s)
            linger_s = min(LINGER_S, self.ack_wait_s / 8)
            self.holdings.give_back_overdue()
            if self._is_report_due() or (reports.acks and wake.linger_until <= now):
                has_acks = bool(reports.acks)
                wake.has_run_dry = False
                frame = reports.next_frame(self._wanted_window(), self.holdings.prefetch.chained)
                # More will follow, and this way the first of them need not wake the loop.
                wake.linger(now + linger_s if has_acks else math.inf, reports.window)
                await link.stream.send(frame)
                continue
            if wake.linger_until <= now:
                wake.linger(math.inf, reports.window)
            if reports.acks:  # only after that, or one that has just come could wait for long
                wake.linger(min(wake.linger_until, now + linger_s), reports.window)
            check_s = hold_s / 2 if state.wants_messages else math.inf
            await self._due.wait(min(wake.linger_until - now, check_s))

    def _is_report_due(self) -> bool:
        state, reports = self.state, self._reports
        if reports.is_urgent or state.wants_messages != bool(reports.window):
            return True
        starved = self._in_flight_max and state.waiting and not self.holdings.queue.ready
        if starved and self._wanted_window() > reports.window:
            return True
        is_dry = self._wakeup.has_run_dry or not self.holdings.queue
        is_batch = len(reports.acks) >= self._wakeup.batch(reports.window)
        return bool(reports.acks) and (is_dry or is_batch)

    async def _fetch(self, link: JoinedStream) -> NoReturn:
        """Fetch the payload of the next lease if the relay has sent only its header."""
        while True:
            first = self.holdings.queue.first
            if first is None or first.source is not None:
                await self._changes.wait()
                continue
            # An earlier lease of its pack may have fetched the payload.
            if (unopened := self._supply(first)) is not None:
                await self._settle(first, unopened)
            elif first.source is None:
                await self._fetch_payload(link, first)
            self._due.notify()
            self._changes.notify()

    async def _fetch_payload(self, link: JoinedStream, lease: Lease) -> None:
        header = lease.message.header
        if unverifiable(header):
            # A failed attempt: another member may verify it, or it becomes a dead letter.
            LOG.warning("refused message %d: its KZG commitment needs luxrelay[kzg]", header.seq)
            self._reports.failures.extend(
                [FailedJob(x, _FETCH_RETRY_MS) for x in self.holdings.drop(lease)]
            )
        elif (blob := await self._connector.payload(link, header)) is None:
            self._reports.releases |= dict.fromkeys(self.holdings.drop(lease), _FETCH_RETRY_MS)
        else:
            lease.message = replace(lease.message, blob=blob)
            self._supply(lease)
