"""`GroupRunner`: drives a `GroupMachine` between the feed, the store, its file and its members."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Final, Protocol, TypeVar

import trio

from luxrelay._model.groups import Blocked, JoinRequest, MemberReport
from luxrelay._relay.access.auth import Caller
from luxrelay._relay.feed import PENDING_MAX, CommitNotice
from luxrelay._relay.groups import comparison, reading
from luxrelay._relay.groups.access import MemberTokens
from luxrelay._relay.groups.dead_letters import DeadLetters, LetterEvictions
from luxrelay._relay.groups.dispatch import MemberRecord
from luxrelay._relay.groups.expiry import Expiry
from luxrelay._relay.groups.file import TABLE_SUFFIX, GroupFile, SavedGroup
from luxrelay._relay.groups.lane_table import GroupLaneTable
from luxrelay._relay.groups.oldest import oldest_job, overdue_job
from luxrelay._relay.groups.peer_progress import PeerProgress
from luxrelay._relay.groups.queue_release import QueueRelease
from luxrelay._relay.groups.saver import Saver
from luxrelay._relay.groups.state import GroupLimits, GroupMachine
from luxrelay._relay.groups.values import (
    Arrival,
    FinishedMessage,
    GroupActivity,
    GroupKey,
    GroupPage,
    GroupRecord,
    GroupStatus,
    JobStatus,
    LaneChange,
)
from luxrelay._relay.groups.waiting.driver import WaitingDriver
from luxrelay._relay.limits.threads import in_thread
from luxrelay._relay.limits.work import WorkerPool
from luxrelay._relay.log import field_log
from luxrelay._relay.parts import RelayParts
from luxrelay._relay.subscriptions.gaps import CATCH_UP_WAIT_S
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.answers import DisplacedLoss, Gap
from luxrelay.errors import GatewayError, StoreError
from luxrelay.net.guarded import Faults
from luxrelay.store import NamespaceHead
from luxrelay.store._queues import Releasable

log = field_log(logging.getLogger("luxrelay.node.gateway"))

EXPIRY_CHECK_S: Final = 5.0
_LOG_S: Final = 60.0
_FAILED_S: Final = 60.0
HANDOVER_S: Final = 8.0
"""How long the first members wait for those that a peer still serves to follow them."""
_HANDOVER_POLL_S: Final = 0.05
_PAYLOAD_RETRY_S: Final = 2.0
_BLOCKED_SENT_MAX: Final = 256
_SLICE: Final = 1024
"""Lanes that are handled in one turn of the loop."""
_EXPIRY_PAUSE_FACTOR: Final = 20
"""A check of many lanes is followed by a pause this many times as long."""
_Item = TypeVar("_Item")


class Peers(Protocol):
    """The other relays, as a group sees them."""

    def changed(
        self,
        record: GroupRecord,
        handled: Sequence[FinishedMessage],
        lanes: Collection[NamespaceId],
    ) -> None:
        """Learn that a group has changed, has finished messages, or has moved on in lanes."""

    def members(self, key: GroupKey) -> int:
        """Return how many members a group has there."""

    def connected(self) -> tuple[int, int]:
        """Return how many are connected, and how many are configured."""


class GroupRole(Protocol):
    """This relay's part in a group that other relays share; see `Coordination`."""

    def may_deliver(self, key: GroupKey) -> bool:
        """Return whether it may hand out jobs, and make dead letters."""

    def clients(self, key: GroupKey) -> int:
        """Return how many members are connected to it."""

    def coordinator(self, key: GroupKey) -> str:
        """Return the id of the coordinator."""

    def activity(self, key: GroupKey) -> GroupActivity | None:
        """Return what the coordinator says, if that is another relay."""


def _machine(parts: RelayParts, saved: SavedGroup, now: float) -> GroupMachine:
    config, record = parts.config, saved.record
    limits = GroupLimits(
        unacknowledged_max=config.group_unacknowledged_max,
        gap_wait_ms=config.gap_wait_ms,
        id_window_ms=config.group_id_window_ms,
    )
    lanes = GroupLaneTable(saved.lanes, saved.forgotten, now)
    epoch_ms = parts.clock_ms() - round(1000 * now)
    return GroupMachine(
        record.topic, record.settings, limits, lanes, saved.counts, epoch_ms=epoch_ms
    )


class GroupRunner:
    """One group at run time; all methods but `status` are called on the loop."""

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        letters: DeadLetters,
        file: GroupFile,
        saved: SavedGroup,
        *,
        peers: Peers,
        role: GroupRole | None,
    ) -> None:
        self._peers, self._role = peers, role
        self._parts, self._work, self._letters = parts, work, letters
        self._clock = trio.lowlevel.current_clock()
        """The loop's, for other threads."""
        self.record = saved.record
        self.tokens, self.evictions = MemberTokens(), LetterEvictions(parts)
        self.callers: dict[MemberRecord, Caller] = {}
        """The present token of each member."""
        self._topic = topic_namespace(saved.record.topic)
        config, now = parts.config, trio.current_time()
        self._state = _machine(parts, saved, now)
        table = file.path.with_suffix(TABLE_SUFFIX)
        is_queue = self.record.name in parts.queues.get(self.record.topic, ())
        self._waiting = WaitingDriver(
            parts, work, self._state, table, saved.table, warn=self._warn, is_queue=is_queue
        )
        self.saver = Saver(file, self._waiting, self._to_save, self._on_saved)
        self._store_id = saved.store_id
        self._unchecked_since: int | None = saved.checked_ms
        """Since when notices may be missing, Unix milliseconds; None after the comparison."""
        self._search = False
        self._store_lock = trio.Lock()
        self._deferred: list[Sequence[CommitNotice]] = []
        self._members: dict[MemberRecord, Callable[[], None]] = {}
        self._left: list[MemberRecord] = []
        self._handover_until = 0.0
        self._saving: SavedGroup | None = None
        self._saved = dict(saved.lanes)
        """The last saved form of each lane, so that a snapshot computes only those that changed."""
        self._dropped = 0
        """Lanes that only the file still has."""
        self._release = QueueRelease(self._waiting.saved_seqs) if is_queue else None
        if self._release is not None:
            self._release.saved(saved.lanes, saved.checked_ms)
        idle_max = min(config.group_lanes_max, parts.store.config.namespaces_max)
        self._expiry = Expiry(parts.store, self._topic, self._state, idle_max, self._ask)
        self.progress = PeerProgress(
            parts,
            work,
            self._state,
            self._waiting,
            compared=self._compared,
            moved=lambda lanes: peers.changed(self.record, (), lanes),
            releases=self._release is not None,
        )
        self.unattended_since_ms = self.expired_at_ms = 0
        """Since when it has a backlog and no member anywhere, and when a message last expired."""
        self._payload_due, self._fetching = trio.Event(), False
        self._work_due = trio.Event()
        self._timer = trio.CancelScope()
        self._expiry_at = now + EXPIRY_CHECK_S
        self.failure = "", -math.inf
        """The code of the store's last error, and until when members are refused for it."""
        self._lost_mark = 0
        """How far the list of displaced messages has been searched for losses."""
        self._logged_at: dict[str, float] = {}
        self.scope = trio.CancelScope()
        """Ends `run`."""

    @property
    def members(self) -> int:
        """How many it serves, including those that peers pass on."""
        return len(self._members)

    @property
    def members_elsewhere(self) -> int:
        """How many other relays serve."""
        shared = self._at_coordinator()
        return max(self._peers.members(self.record.key), shared.members if shared else 0)

    def _at_coordinator(self) -> GroupActivity | None:
        return self._role.activity(self.record.key) if self._role else None

    def _may_deliver(self) -> bool:
        return self._role is None or self._role.may_deliver(self.record.key)

    async def run(self, faults: Faults) -> None:
        """Serve the group until cancelled, and save it then."""
        self._parts.feed.follow([self._topic], self)
        try:
            with self.scope:
                async with trio.open_nursery() as nursery:
                    for job in (self._use_store, self._keep_time, self._fetch, self.saver.run):
                        nursery.start_soon(faults.keep, "group", job)
        finally:
            self._parts.feed.leave([self._topic], self)
            if self.saver.pending or self._state.lanes.extended:
                with suppress(GatewayError):  # it is logged, and costs only repeats
                    await self.saver.save()
            with trio.CancelScope(shield=True):
                await in_thread(self._waiting.table.close)

    # Members.

    def has_member(self, name: str) -> bool:
        """Return whether a join with this name would replace a connection."""
        return self._state.dispatcher.has(name)

    def join(self, request: JoinRequest, wake: Callable[[], None]) -> MemberRecord:
        """Add a member; ``wake`` is called when it has output, and after the save it awaits."""
        now, member = trio.current_time(), MemberRecord(request.member, request.job_timers)
        if not self._members:
            self._search, self._handover_until = True, now + HANDOVER_S
        self._members[member], self.unattended_since_ms = wake, 0
        self._state.join(member, request.holding, now)
        self._peers.changed(self.record, (), ())
        self.step()
        return member

    def leave(self, member: MemberRecord) -> None:
        """Remove a member."""
        del self._members[member], self.callers[member]
        self._peers.changed(self.record, (), ())
        # Its jobs may fail in the timer's task, which no longer runs if it is the relay that stops.
        member.window = 0
        self._left.append(member)
        self._timer.cancel()

    def expect(self, members: int) -> None:
        """Learn how many members a peer has; if it is lost, they will come here."""
        if not self._members:
            self._state.expected = members

    def report(self, member: MemberRecord, report: MemberReport) -> None:
        """Apply a member's report."""
        self._state.report(member, report, trio.current_time())
        self.step()

    def step(self) -> None:
        """Deliver what can be delivered, and wake the tasks that have something to do."""
        state, now = self._state, trio.current_time()
        # Two relays that both deliver would repeat each other's work.
        hands_over = now < self._handover_until and self._peers.members(self.record.key)
        if waits := bool(self._members) and (hands_over or not self._may_deliver()):
            self._timer.deadline = min(self._timer.deadline, now + _HANDOVER_POLL_S)
        else:
            self._handover_until = 0.0
            state.dispatch(now)
        while state.dispatcher.woken:
            if (wake := self._members.get(state.dispatcher.woken.pop())) is not None:
                wake()
        if state.handled:
            self._peers.changed(self.record, state.handled, ())
            state.handled = []
        if state.dispatcher.lacking and not self._fetching:
            self._payload_due.set()
        if state.lanes.changed:
            self.saver.request()
        for wake_at in () if waits else (state.wake_at(), self._waiting.wake_at()):
            if wake_at is not None and wake_at < self._timer.deadline:
                self._timer.deadline = wake_at
        if self._next_use() is not None:
            self._work_due.set()

    def _on_saved(self) -> None:
        saved, self._saving = self._saving, None
        if saved is not None and self._release is not None:
            kept = {name: lane for name, lane in saved.lanes.items() if name in self._saved}
            self._release.saved(kept, saved.checked_ms)
        for member, wake in self._members.items():
            if member.awaits_save:
                wake()
        if self._waiting.next_step() is not None:  # the ids that were saved have woken their copies
            self._work_due.set()

    async def _keep_time(self) -> None:
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer = trio.CancelScope()
            while self._left:
                self._state.dispatcher.leave(self._left.pop(), trio.current_time())
            self._state.wake(trio.current_time(), self._parts.clock_ms())
            self.step()

    # The feed.

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Take the notices of one lane."""
        if notes[0].blob and self._state.dispatcher.lacking:
            self._payload_due.set()
        if notes[0].lacking or (notes[0].blob and not (notes[0].displaced and notes[0].seq)):
            return
        if not self._store_lock.locked():
            self._apply(notes)
            self.step()
        elif len(self._deferred) < PENDING_MAX:
            self._deferred.append(notes)
        else:
            self.look_everywhere()

    def _apply(self, notes: Sequence[CommitNotice]) -> None:
        self._state.note(
            notes[0].namespace_id, [Arrival(x.seq, x.content_id, x.timestamp) for x in notes]
        )

    def look_everywhere(self) -> None:
        """Compare with the store, because notices were dropped."""
        if self._unchecked_since is None:
            self._unchecked_since = self._parts.clock_ms()
        self._work_due.set()

    # The store.

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        """Let one task read and apply at a time, and pass on the notices only afterwards."""
        async with self._store_lock:
            try:
                yield
            finally:
                deferred, self._deferred = self._deferred, []
                for notes in deferred:
                    self._apply(notes)
                self.step()

    def _next_use(self) -> Callable[[], Awaitable[None]] | None:
        """Return the most urgent work with the store, if any is due."""
        if self._unchecked_since is not None or self._state.doubted:
            return self._compare
        if self._search:
            return self._search_lanes
        if self._state.dispatcher.dead and self._may_deliver():
            return self._publish_dead_letters
        if self._expiry_at <= trio.current_time():
            return self._expire
        if self._waiting.next_step() is not None:
            return self._use_table
        return self._read if self._state.wants_read else None

    async def _use_table(self) -> None:
        if (step := self._waiting.next_step()) is not None:
            self._log_gaps(await step())

    async def _use_store(self) -> None:
        while True:
            self._work_due = trio.Event()
            if (step := self._next_use()) is None:
                with trio.move_on_at(self._expiry_at):
                    await self._work_due.wait()
                continue
            try:
                async with self._reading():
                    await step()
            except StoreError as error:
                # Its members would wait in silence, while another relay may serve them.
                self.failure = error.code, trio.current_time() + _FAILED_S
                for member, wake in self._members.items():
                    member.failure = error.code
                    wake()
                raise

    async def _compare(self) -> None:
        """Compare all lanes with the store if notices may be missing, and else the doubted ones."""
        store, state, overflows = self._parts.store, self._state, self._parts.feed.overflows
        since_ms, now_ms = self._unchecked_since, self._parts.clock_ms()
        names = list(state.doubted if since_ms is None else state.lanes)
        same_store = self._store_id == reading.store_id(store)

        def read() -> list[LaneChange]:
            known = {name: state.lanes[name].progress.known() for name in names}
            unseen_ms = None if since_ms is None else since_ms - comparison.MARGIN_MS
            return comparison.compare(
                store, self._topic, known, same_store=same_store, since_ms=unseen_ms, now_ms=now_ms
            )

        differences = await self._work.wait_and_run(read)
        await self._in_slices(differences, state.compared)
        if since_ms is not None:
            self._store_id = reading.store_id(store)
            await self._search_lanes()
            self._checked(overflows)
        if lost := sum(x.rewound is not None and x.reused_after is None for x in differences):
            words = "the store no longer has what a group has read; it may get messages again"
            self._warn(words, lanes=lost)

    def _checked(self, overflows: int) -> None:
        """Record that the state fits the store, unless notices were dropped since it was read."""
        if overflows == self._parts.feed.overflows and len(self._deferred) < PENDING_MAX:
            self._unchecked_since = None

    async def _in_slices(
        self, items: Sequence[_Item], apply: Callable[[Sequence[_Item]], Sequence[Gap] | None]
    ) -> None:
        """Apply something for each of many lanes, and let the loop run meanwhile."""
        for at in range(0, len(items), _SLICE):
            if at:
                await trio.lowlevel.cancel_shielded_checkpoint()
            self._log_gaps(apply(items[at : at + _SLICE]) or ())

    async def _search_lanes(self) -> None:
        heads = await self._work.wait_and_run(
            partial(reading.heads_of, self._parts.store, self._topic)
        )
        self._search = False
        await self._in_slices(heads, self._state.found)

    async def _read(self) -> None:
        state, parts = self._state, self._parts
        if not state.wants_read:  # it was due before this task had the lock
            return
        turn, pages = state.next_reads(), dict[NamespaceId, GroupPage]()
        try:
            pages = await self._waiting.read(turn)
        finally:
            now, catching_up = trio.current_time(), parts.feed.expects(self._topic)
            gaps = state.read(turn.reads, pages, now, parts.clock_ms(), catching_up=catching_up)
            self._log_gaps(gaps)

    async def _expire(self) -> None:
        """Report what has left the store unhandled, and drop the lanes that are idle."""
        state, now_ms, began = self._state, self._parts.clock_ms(), trio.current_time()
        self._expiry_at, losers = began + EXPIRY_CHECK_S, self._parts.store.losers
        self._lost_mark, records = losers.since(self._lost_mark, now_ms, self._topic)
        if lost := [each.gap for each in records if isinstance(each, DisplacedLoss)]:
            state.tell(lost)
            self._warn("displaced messages were dropped; their group may not have had them")
        if self._release is not None:  # first, or what the floor passes next would count as lost
            self._expiry.pass_released(await self._work.wait_and_run(self._expiry.find_released))
        state.wake(began, now_ms)  # the wall clock may have been set forward
        self._log_gaps(await self._waiting.expire())
        look = partial(self._expiry.look, state.expirable(), now_ms)
        survey, gone, lag = await self._work.wait_and_run(look)
        await self._in_slices(survey.news, self._expiry.account)
        self._log_gaps(state.expire_jobs(gone, trio.current_time()))
        state.lanes.forget_contested(survey.contested, began - 2 * comparison.MARGIN_MS / 1000)
        await self._in_slices(survey.idle, self._drop)  # last, since the survey names these lanes
        await self._check_evictions()
        now = trio.current_time()
        self._settle_holes(now_ms)
        if (shrinks := self._dropped > len(state.lanes)) or state.lanes.extended:
            self.saver.request(whole=shrinks)
        unattended = lag and not (self._members or self.members_elsewhere)
        self.unattended_since_ms = (self.unattended_since_ms or now_ms) if unattended else 0
        self._expiry_at = max(self._expiry_at, now + _EXPIRY_PAUSE_FACTOR * (now - began))

    def _drop(self, heads: Sequence[NamespaceHead]) -> None:
        names = self._state.drop(heads)
        for name in names:
            self._dropped += self._saved.pop(name, None) is not None
        if self._release is not None:
            self._release.forget(names)

    def _settle_holes(self, now_ms: int) -> None:
        connected, listed = self._peers.connected()
        if self._release and connected == listed and not self._parts.feed.expects(self._topic):
            wait_ms = round(1000 * CATCH_UP_WAIT_S) if listed else self._parts.config.gap_wait_ms
            self._release.settled_ms = now_ms - wait_ms

    async def _fetch(self) -> None:
        """Get the payloads that jobs lack: all that have arrived, and one at a time from peers."""
        parts, dispatcher = self._parts, self._state.dispatcher
        while True:
            while not dispatcher.lacking:
                self._payload_due = trio.Event()
                await self._payload_due.wait()
            self._fetching = True
            self._payload_due, jobs = trio.Event(), list(dispatcher.lacking)
            for job in jobs:
                commitment = job.message.header.blob_commitment
                get = parts.blob if job is jobs[0] else parts.store.get_blob
                # A peer may take long, which must not delay a stop.
                blob = await trio.to_thread.run_sync(  # type: ignore[call-arg]  # old stubs
                    get, commitment, abandon_on_cancel=True
                )
                if blob is not None:
                    async with self._reading():
                        await self._waiting.supply(job, blob)
                    self._payload_due.set()
                elif job is jobs[0] and job in dispatcher.lacking:
                    dispatcher.lacking[job] = dispatcher.lacking.pop(job)  # the next one's turn
            with trio.move_on_after(_PAYLOAD_RETRY_S):
                await self._payload_due.wait()
            self._fetching = False

    async def _publish_dead_letters(self) -> None:
        jobs = list(self._state.dispatcher.dead)
        faults = ["no member has shown a valid token that may publish there"] * len(jobs)
        # A peer may have stopped vouching for a token that a member elsewhere still uses.
        for caller in self.callers.values():
            self.tokens.add(caller)
        if self.tokens.allow(self.record.settings.dead_letters):
            await self._check_evictions()  # these may be the first, and evict each other
            publish = partial(self._letters.publish, self.record, jobs)
            faults = await self._work.wait_and_run(publish)
        for job, fault in zip(jobs, faults, strict=False):
            self._state.dead_lettered(job, trio.current_time(), fault=fault)
        if fault := next(filter(None, faults), ""):
            self._warn("a dead letter is not stored yet, and stays in its group", why=fault)

    async def _check_evictions(self) -> None:
        if not (topic := self.record.settings.dead_letters):
            return
        if await self._work.wait_and_run(partial(self.evictions.check, topic)):
            self._warn("dead letters were evicted, and cannot be put back", dead_letters=topic)

    def _log_gaps(self, gaps: Sequence[Gap]) -> None:
        if any(gap.expired for gap in gaps):
            self.expired_at_ms = self._parts.clock_ms()
            words = "messages expired before their group handled them"
            self._warn(words, total=self._state.counts.expired)

    def _warn(self, event: str, **fields: object) -> None:
        if (now := trio.current_time()) >= self._logged_at.get(event, -math.inf) + _LOG_S:
            self._logged_at[event] = now
            log(logging.WARNING, event, topic=self.record.topic, group=self.record.name, **fields)

    # Peers.

    def _ask(self, lanes: Collection[NamespaceId]) -> bool:
        self._peers.changed(self.record, (), lanes)
        return self._peers.connected()[0] > 0

    @asynccontextmanager
    async def _compared(self) -> AsyncIterator[None]:
        """As `_reading`, once the state is known to fit the store."""
        async with self._reading():
            if self._unchecked_since is not None or self._state.doubted:
                await self._compare()
            yield

    def released(self, head: NamespaceHead) -> Releasable:
        """Return `QueueRelease.released`; any thread may call it."""
        if self._release is None or self._unchecked_since is not None:
            return Releasable()
        return self._release.released(head)

    # Administration.

    async def configure(self, record: GroupRecord) -> None:
        """Change the record, durably; the progress stays."""
        async with self._reading():
            self.record, self._search = record, bool(self._members)
            self._state.configure(record.settings, trio.current_time())
            await self.saver.save(whole=True)
        self._peers.changed(record, (), ())

    async def reset(self, record: GroupRecord, *, latest: bool) -> None:
        """Go on from the earliest or the latest stored message of each lane, durably."""
        store, state, now_ms = self._parts.store, self._state, self._parts.clock_ms()
        async with self._reading():
            overflows = self._parts.feed.overflows
            starts = partial(reading.starts, store, self._topic, now_ms, latest=latest)
            lanes = await self._work.wait_and_run(starts)
            await self._waiting.discard()
            state.configure(record.settings, trio.current_time())
            state.reset(lanes, trio.current_time(), now_ms)
            self._store_id, self._search = reading.store_id(store), bool(self._members)
            self.record, self._saved, self._saving = record, lanes, None
            if self._release is not None:
                self._release.forget()
            self._checked(overflows)
            await self.saver.save(whole=True)
        self._peers.changed(record, (), lanes)

    def _to_save(self, whole: bool) -> SavedGroup:
        state, lanes = self._state, self._state.lanes
        changed = state.saved(lanes.changed | lanes.extended)
        lanes.changed, lanes.extended = set(), set()
        self._saved.update(changed)
        if whole:
            self._dropped = 0
        self._saving = SavedGroup(
            record=self.record,
            store_id=self._store_id,
            checked_ms=self._unchecked_since or self._parts.clock_ms(),
            counts=replace(state.counts),
            lanes=self._saved.copy() if whole else changed,
            forgotten=lanes.forgotten,
        )
        return self._saving

    # Any thread may call these.

    def blocked(self) -> list[Blocked]:
        """Return the messages that it can neither deliver nor finish."""
        if shared := self._at_coordinator():
            return list(shared.blocked)
        return list(self._state.dispatcher.blocked.copy().values())

    def overdue(self) -> JobStatus | None:
        """Return a job that a member has held so long that its handler may hang."""
        if shared := self._at_coordinator():
            return shared.overdue
        return overdue_job(self._state, self._clock.current_time(), self._parts.clock_ms())

    def activity(self) -> GroupActivity:
        """Return what its coordinator sends to the other relays; blocks."""
        state, now, now_ms = self._state, self._clock.current_time(), self._parts.clock_ms()
        return GroupActivity(
            members=self.members,
            unacknowledged=state.unacknowledged,
            redelivered=state.counts.redelivered,
            dead_lettered=state.counts.dead_lettered,
            duplicates=state.jobs.ids.duplicates,
            blocked=self.blocked()[:_BLOCKED_SENT_MAX],
            oldest=oldest_job(state, self._parts.store, (), now, now_ms, table=self._waiting.table),
            overdue=self.overdue(),
        )

    def status(self) -> GroupStatus:
        """Return its numbers; blocks."""
        state, record, store = self._state, self.record, self._parts.store
        heads, shared = reading.heads_of(store, self._topic), self._at_coordinator()
        now, now_ms = self._clock.current_time(), self._parts.clock_ms()
        clients = self._role.clients(record.key) if self._role else self.members
        return GroupStatus(
            topic=record.topic,
            name=record.name,
            owner=record.owner,
            members=clients,
            lag=state.lag(heads),
            unacknowledged=(shared or state).unacknowledged,
            redelivered=state.counts.redelivered,
            dead_lettered=state.counts.dead_lettered,
            expired=state.counts.expired,
            duplicates=state.jobs.ids.duplicates,
            peer_members=max(0, self.members + self.members_elsewhere - clients),
            blocked=self.blocked(),
            oldest=(shared and shared.oldest)
            or oldest_job(state, store, heads, now, now_ms, table=self._waiting.table),
            overdue=self.overdue(),
            coordinator=self._role.coordinator(record.key) if self._role else "",
            at_coordinator=shared,
            **asdict(record.settings),
        )
