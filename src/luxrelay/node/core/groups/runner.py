"""`GroupRunner`: drives a `GroupMachine` between the feed, the store, its file and its members."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.answers import DisplacedLoss, Gap
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import JoinRequest, MemberReport
from luxrelay.errors import GatewayError, StoreError
from luxrelay.gossip import PeerId
from luxrelay.node.core.feed import PENDING_MAX, CommitNotice, Overtaking
from luxrelay.node.core.groups.erasure import ErrorEraser, erased_parks
from luxrelay.node.core.groups.jobs.dispatch import MemberRecord
from luxrelay.node.core.groups.jobs.payloads import PayloadFetcher
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.jobs.returning import IDS_MAX
from luxrelay.node.core.groups.keys.driver import KeyDriver
from luxrelay.node.core.groups.lanes import comparison, reading
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.lanes.queue_release import QueueRelease
from luxrelay.node.core.groups.leases.finder import LeaseFinder
from luxrelay.node.core.groups.leases.holders import LeaseHolders
from luxrelay.node.core.groups.letters.dead_letters import DeadLetters
from luxrelay.node.core.groups.letters.group_letters import GroupLetters
from luxrelay.node.core.groups.letters.retry_driver import RetryDriver
from luxrelay.node.core.groups.losses.expiry import Expiry
from luxrelay.node.core.groups.losses.partner_losses import PartnerLosses
from luxrelay.node.core.groups.overview import GroupOverview
from luxrelay.node.core.groups.peers.exchange import GroupOffer
from luxrelay.node.core.groups.peers.peer_failures import PeerFailures
from luxrelay.node.core.groups.peers.peer_progress import PeerProgress
from luxrelay.node.core.groups.ports import GroupRole, Peers
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.file import GroupFile
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.storage.saver import Saver
from luxrelay.node.core.groups.values import (
    Arrival,
    GroupLimits,
    GroupPage,
    GroupRecord,
    GroupStatus,
    LaneChange,
    LostJobs,
    is_visitor,
)
from luxrelay.node.core.groups.waiting.driver import WaitingDriver
from luxrelay.node.core.groups.waiting.finished_slots import FinishedSlots
from luxrelay.node.core.groups.waiting.id_room import IdRoom
from luxrelay.node.core.groups.warnings import GroupWarnings
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.subscriptions.gaps import CATCH_UP_WAIT_S
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.guarded import Faults
from luxrelay.node.store import NamespaceHead, StoredMessage
from luxrelay.node.store.cut_offs import CutOffs
from luxrelay.node.store.queues import Releasable

EXPIRY_CHECK_S: Final = 5.0
_FAILED_S: Final = 60.0
_KEPT_S: Final = 30.0
"""Such a peer asks at each of its checks, which may pause when it has many lanes."""
_ATTENDED_SAVE_MS: Final = 30_000
HANDOVER_S: Final = 8.0
"""How long the first members wait for those that a peer still serves to follow them."""
_HANDOVER_POLL_S: Final = 0.05
_SLICE: Final = 1024
"""Lanes that are handled in one turn of the loop."""
_EXPIRY_PAUSE_FACTOR: Final = 20
"""A check of many lanes is followed by a pause this many times as long."""


def _machine(parts: RelayParts, saved: SavedGroup, peers: Peers, now: float) -> GroupMachine:
    config, record = parts.config, saved.record
    limits = GroupLimits(
        unacknowledged_max=config.group_unacknowledged_max,
        gap_wait_ms=config.gap_wait_ms,
        id_window_ms=config.group_id_window_ms,
        ttl_ms=parts.store.config.ttl_ms_of(topic_namespace(record.topic), record.topic),
    )
    lanes = GroupLaneTable(saved.lanes, saved.forgotten, now)
    epoch_ms = parts.clock_ms() - round(1000 * now)
    machine = GroupMachine(
        record.topic,
        record.settings,
        limits,
        lanes,
        saved.counts,
        epoch_ms=epoch_ms,
        has_peers=lambda: peers.connected()[0] > 0,
    )
    machine.returning.restore(saved.lanes, saved.running or {}, saved.holders or (), now)
    machine.awaited.hear(b"", saved.holders or (), 0, now)
    machine.retries.merge(saved.retries)
    machine.told.add(saved.told or ())
    machine.losses.sizes.restore(saved.pack_sizes, saved.pack_sums)
    machine.reports.restore_losses(saved.reported, saved.unsent_losses)
    return machine


def _idle_max(parts: RelayParts) -> int:
    return min(parts.config.group_lanes_max, parts.store.config.namespaces_max)


def _queue_release(waiting: WaitingDriver, saved: SavedGroup) -> QueueRelease:
    release = QueueRelease(waiting.saved_seqs)
    release.saved(saved.lanes, saved.checked_ms)
    return release


class GroupRunner:
    """One group at run time; all methods but `status` and `released` are called on the loop."""

    _last_use: Callable[[], Awaitable[None]] | None = None
    _cut_offs_seen = CutOffs()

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
        id_room: IdRoom,
    ) -> None:
        self._peers, self._role = peers, role
        self._parts, self._work, self.record = parts, work, saved.record
        self._topic, now = topic_namespace(saved.record.topic), trio.current_time()
        self._state = _machine(parts, saved, peers, now)
        self.warnings = GroupWarnings(lambda: self.record, self._state.counts, parts.clock_ms)
        self.letters = GroupLetters(parts, work, letters, self._state, self.warnings)
        self._payloads = PayloadFetcher(parts, self._state.dispatcher, self._supply)
        is_queue = self.record.name in parts.queues.get(self.record.topic, ())
        self._waiting = WaitingDriver(
            parts,
            work,
            self._state,
            file,
            record=lambda: self.record,
            warn=self.warnings.warn,
            is_queue=is_queue,
            room=id_room,
        )
        self.saver = Saver(file, self._waiting, self._to_save, self._on_saved)
        self._store_id, self._erasures_seen = saved.store_id, parts.store.eraser.changes
        self._unchecked_since: int | None = saved.checked_ms
        """The time since which notices may be missing, Unix milliseconds; None after the
        comparison."""
        self._search = self._is_searching = False
        self._store_lock = trio.Lock()
        self._deferred: list[Sequence[CommitNotice]] = []
        self._deferred_ms: int | None = None
        """The oldest timestamp among them."""
        self._members: dict[MemberRecord, Callable[[], None]] = {}
        self._left: list[MemberRecord] = []
        self._handover_until = 0.0
        self._leases = LeaseFinder(parts, work, self._state, is_visitor(self.record.owner))
        self.holders = LeaseHolders(
            self._state, self._members, self.saver, peers, lambda: self.record
        )
        self._saving: SavedGroup | None = None
        self._saved = dict(saved.lanes)
        """The last saved form of each lane, so that a whole save computes only the changed ones."""
        self._dropped = 0
        """Lanes that only the file still has."""
        self._release = _queue_release(self._waiting, saved) if is_queue else None
        self._expiry = Expiry(parts.store, self._topic, self._state, _idle_max(parts), self._ask)
        self._remembers_finished = is_queue and peers.connected()[1] > 0
        self.progress = PeerProgress(
            parts,
            work,
            self._state,
            self._waiting,
            compared=self._compared,
            moved=lambda lanes: peers.moved(self.record, lanes),
            releases=self._release is not None,
        )
        self.failures = PeerFailures(parts, work, self._state, self._waiting, self._compared)
        self.keys = KeyDriver(
            parts,
            self._state,
            saved,
            peers,
            changed=self._keys_changed,
            step=self.step,
            warn=self.warnings.warn,
        )
        self.retries = RetryDriver(
            parts,
            work,
            self._state,
            letters.retried,
            record=lambda: self.record,
            peers=peers,
            save=self.saver.request,
            warnings=self.warnings,
        )
        self.overview = GroupOverview(
            parts,
            self.record.key,
            self._state,
            self._waiting,
            self._members,
            keys=self.keys,
            peers=peers,
            role=role,
        )
        self.unattended_since_ms = 0
        """The time since which the group has a due job and no member anywhere."""
        self.attended_ms = saved.attended_ms or parts.clock_ms()
        """When it last had a member at any relay."""
        self._attended_saved_ms = saved.attended_ms
        self.partner_losses = PartnerLosses(
            self._state.dispatcher, saved.losses_told, saved.told_periods
        )
        self._work_due, self._timer = trio.Event(), trio.CancelScope()
        self._expiry_at = now + EXPIRY_CHECK_S
        self.failure = "", -math.inf
        """The code of the store's last error, and until when members are refused for it."""
        self._lost_revision = 0
        """How far the list of displaced messages has been searched for losses."""
        self.scope = trio.CancelScope()
        """Ends `run`."""

    @property
    def file(self) -> GroupFile:
        """The file that has its state."""
        return self._waiting.file

    @property
    def finished(self) -> FinishedSlots:
        """What its queue has deleted while a peer may not know it."""
        return self._waiting.finished

    @property
    def members(self) -> int:
        """How many it serves, including those that peers pass on."""
        return len(self._members)

    def offer(self) -> GroupOffer:
        """Return the group without its lanes, as it is sent to peers."""
        return GroupOffer(
            self.record,
            members=self.members,
            totals=self._state.counts.totals,
            running=sum(member.places for member in self._members),
            attended_ms=self.attended_ms,
            repeats_ms=self._state.repeats_ms,
        )

    @property
    def told(self) -> frozenset[LostJobs]:
        """The losses that a member has confirmed, at any relay."""
        return self._state.told.ranges

    @property
    def lacks_jobs(self) -> bool:
        """Whether it has deleted unfinished jobs that a peer still has."""
        return self._state.losses.lacks_jobs

    @property
    def keeps_jobs(self) -> bool:
        """Whether it has unfinished jobs that a peer has deleted."""
        return trio.current_time() - self.progress.kept_at < _KEPT_S

    def status(self) -> GroupStatus:
        """Return its numbers; blocks."""
        return self.overview.status(self.record, self.letters.evicted)

    def _may_deliver(self) -> bool:
        return self._role is None or self._role.may_deliver(self.record.key)

    async def run(self, faults: Faults) -> None:
        """Serve the group until cancelled, and save it then."""
        self._parts.feed.follow([self._topic], self)
        try:
            with self.scope:
                async with trio.open_nursery() as nursery:
                    drivers = self._payloads.run, self.keys.run, self.retries.run, self.saver.run
                    for job in self._use_store, self._keep_time, *drivers:
                        nursery.start_soon(faults.keep, "group", job)
        finally:
            self._parts.feed.leave([self._topic], self)
            self._waiting.ids.close()
            self.holders.end()
            if self.keys.end() or self.saver.pending or self._state.lanes.extended:
                with suppress(GatewayError):  # it is logged, and costs only repeats
                    await self.saver.save()
            with trio.CancelScope(shield=True):
                await in_thread(self.file.database.close)

    # Members.

    @property
    def is_queue(self) -> bool:
        """Whether its topic was a queue for it when it started."""
        return self._release is not None

    def has_member(self, name: str) -> bool:
        """Return whether a join with this name would replace a connection."""
        return self._state.dispatcher.has(name)

    def join(self, request: JoinRequest, wake: Callable[[], None]) -> MemberRecord:
        """Add a member; ``wake`` is called when it has output, and after the save it awaits."""
        now, member = trio.current_time(), MemberRecord(request.member, request.job_timers)
        if not self._members:
            self._search, self._handover_until = True, now + HANDOVER_S
            self._attended(self._parts.clock_ms())
        self._members[member], self.unattended_since_ms = wake, 0
        self._state.join(member, request.holding, now)
        self._tell_partners_losses()
        self._peers.changed(self.record, (), ())
        self.step()
        return member

    def leave(self, member: MemberRecord) -> None:
        """Remove a member."""
        del self._members[member], self.letters.callers[member]
        self._attended(self._parts.clock_ms())
        self._peers.changed(self.record, (), ())
        # Its jobs may fail in the timer's task, which no longer runs if it is the relay that stops.
        member.window = 0
        self._left.append(member)
        self._timer.cancel()

    def expect(self, peer: bytes, offer: GroupOffer) -> None:
        """Learn of a peer's members; if it is lost, they will come here with their leases."""
        if not self._members or self._handover_until:
            self.holders.hear(peer, offer)

    def expect_return(self, since: float) -> None:
        """Record that a peer has not served its members since a time; they may still run jobs."""
        self._state.returning.expect(since, trio.current_time())

    def report(self, member: MemberRecord, report: MemberReport) -> None:
        """Apply a member's report."""
        self._state.report(member, report, trio.current_time())
        self.step()

    def confirm(self, gaps: Sequence[Gap | Missed]) -> None:
        """Note that a member has got these gaps, so that no relay reports them again."""
        is_news = self._state.reports.confirm(gaps)
        if self.partner_losses.confirm(gaps) or is_news:
            self._peers.changed(self.record, (), ())
        self.saver.request()

    def step(self) -> None:
        """Deliver what can be delivered, and wake the tasks that have something to do."""
        state, now = self._state, trio.current_time()
        if self._erasures_seen != self._parts.store.eraser.changes:
            self._close_erased(now)
        self._free_deleted_keys()
        self.retries.before_dispatch()
        # Two relays that both deliver would repeat each other's work.
        hands_over = now < self._handover_until and self._peers.members(self.record.key)
        waits = bool(self._members) and (hands_over or not self._may_deliver())
        if self.keys.before_dispatch(delivers=bool(self._members) and not waits):
            self.saver.request(urgent=True)
        if waits:
            self._timer.deadline = min(self._timer.deadline, now + _HANDOVER_POLL_S)
        else:
            self._handover_until = 0.0
            expired_ms = self._expiry.expired_ms(self._parts.clock_ms())
            state.dispatch(now, expired_ms, unnoted_ms=self._unnoted_ms())
            self.keys.after_dispatch()
        for member in state.dispatcher.take_woken():
            if (wake := self._members.get(member)) is not None:
                wake()
        self.retries.after_dispatch()
        self._tell_peers()
        self._payloads.wake()
        if state.lanes.changed or state.losses.unsaved or self.file.database.has_changes:
            self.saver.request()
        for timed in () if waits else (state, self._waiting, self._leases, self.retries):
            wake_at = timed.wake_at()
            if wake_at is not None and wake_at < self._timer.deadline:
                self._timer.deadline = wake_at
        if self._next_use() is not None:
            self._work_due.set()

    def _unnoted_ms(self) -> int | None:
        """Return from when the stored messages may be dated that the state has not been told of."""
        searches = self._search or self._is_searching or self._unchecked_since is not None
        return 0 if searches or self._state.arrivals.doubted else self._deferred_ms

    def _keys_changed(self) -> None:
        self.saver.request()
        self._peers.changed(self.record, (), ())  # also a peer's news, which may not reach all
        self.step()

    async def forget_erased(self) -> None:
        """Free erased keys and remove error texts, durably; raises `GatewayError`."""
        store, lanes = self._parts.store, self._state.lanes
        parks = erased_parks(self.keys.parks, store.erasures, self._topic)
        self.keys.skip(parks)
        self.step()
        texts = ErrorEraser(store)
        lanes.changed.update(name for name, lane in lanes.items() if texts.clear_lane(name, lane))
        if parks or self.file.has_errors:
            await self.saver.save(whole=True, cleared=texts.cleared_row)

    def _free_deleted_keys(self) -> None:
        """Free the keys that were parked before their topic was deleted."""
        if (cut_offs := self._parts.store.config.cut_offs) == self._cut_offs_seen:
            return
        self._cut_offs_seen = cut_offs
        deleted_ms = cut_offs.of(self._topic).table_ms
        self.keys.skip([each for each in self.keys.parks.parked() if each.job_ms <= deleted_ms])

    def _close_erased(self, now: float) -> None:
        """End the erased jobs in memory; those on disk are never read again."""
        eraser, jobs = self._parts.store.eraser, self._state.jobs
        if not self._store_lock.locked():  # a read that is under way may bring more of them
            self._erasures_seen, self._expiry_at = eraser.changes, now
        for job in list(jobs.values()):
            if eraser.orders.covers(job.message.header, self._topic, job.message.blob):
                jobs.close_erased(job, now)
            elif job.pack is not None:
                message = job.message
                rest = eraser.orders.rest_of(
                    message.header, self._topic, message.blob, message.excerpt
                )
                if rest:
                    jobs.packs.shrink(job.pack, replace(message, blob=None, excerpt=rest), now)
                elif rest is not None:
                    jobs.close_erased(job, now)

    def _tell_peers(self) -> None:
        state = self._state
        if state.handled:
            if self._remembers_finished:
                self.finished.add([each for each in state.handled if not each.is_record])
            self._peers.changed(self.record, state.handled, ())
            state.handled = []
        if state.dispatcher.failed or state.jobs.packs.advanced:
            self._peers.failed(self.record, state.merging.take_failures())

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
            self._state.dispatcher.coordinates = self._may_deliver()
            while self._left:
                self._state.dispatcher.leave(self._left.pop(), trio.current_time())
            self._state.wake(trio.current_time(), self._parts.clock_ms())
            self.step()
            self.holders.follow()

    # The feed.

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Take the notices of one lane."""
        if notes[0].blob:
            self._payloads.wake(arrived=True)
        if notes[0].lacking or (notes[0].blob and not (notes[0].displaced and notes[0].seq)):
            return
        self._hold(notes[0].namespace_id, max(each.overtaking for each in notes))
        if not self._store_lock.locked():
            self._apply(notes)
            self.step()
        elif len(self._deferred) < PENDING_MAX:
            self._deferred.append(notes)
            oldest_ms = min(each.timestamp for each in notes)
            self._deferred_ms = min(oldest_ms, self._deferred_ms or oldest_ms)
        else:
            self.look_everywhere()

    def _apply(self, notes: Sequence[CommitNotice]) -> None:
        packs = {each.seq: each.records for each in notes if each.records > 1}
        self._state.losses.sizes.note(notes[0].namespace_id, packs)
        self._state.arrivals.note(
            notes[0].namespace_id, [Arrival(x.seq, x.content_id, x.timestamp) for x in notes]
        )

    def look_everywhere(self) -> None:
        """Compare with the store, because notices were dropped."""
        self._hold(None, self._parts.feed.dropped_overtaking)
        if self._unchecked_since is None:
            self._unchecked_since = self._parts.clock_ms()
        self._work_due.set()

    def _hold(self, name: NamespaceId | None, overtaking: Overtaking) -> None:
        if overtaking and self.record.settings.ordered:
            awaited, is_likely = self._parts.feed.awaited_peers(), overtaking is Overtaking.LIKELY
            self._state.rejoining.add(name, trio.current_time(), awaited, of_other_side=is_likely)
            if name in self._state.rejoining:
                peers = ", ".join(sorted(peer_text(PeerId(each)) for each in awaited.peers))
                self.warnings.inform("an ordered group holds jobs for returning peers", peers=peers)

    # The store.

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        """Let one task read and apply at a time, and pass on the notices only afterwards."""
        async with self._store_lock:
            try:
                yield
            finally:
                deferred, self._deferred = self._deferred, []
                self._deferred_ms = None
                for notes in deferred:
                    self._apply(notes)
                self.step()

    def _next_use(self) -> Callable[[], Awaitable[None]] | None:
        """Return the most urgent work with the store, if any is due."""
        if self._unchecked_since is not None or self._state.arrivals.doubted:
            return self._compare
        if self._search:
            return self._search_lanes
        if self._leases.is_due:
            return self._leases.find
        has_letters = self._may_publish_letters() or self.retries.is_due
        # Letters take every other turn, or a flood of failures would keep all else unread.
        if has_letters and self._last_use != self._use_letters:
            return self._use_letters
        if self._expiry_at <= trio.current_time():
            return self._expire
        if self._state.dispatcher.expired and self._state.reports.withheld():
            return self._end_withheld
        if self._waiting.next_step() is not None:
            return self._use_table
        if self._state.reader.wants_read:
            return self._read
        if has_letters:
            return self._use_letters
        # Last, since a member can always name more ids; each check for expiry does it too.
        is_due = self._state.returning.has_news and self._state.losses.lanes
        return self._finish_returned if is_due else None

    def _may_publish_letters(self) -> bool:
        return bool(self._state.dispatcher.dead) and self._may_deliver()

    async def _use_letters(self) -> None:
        if self._may_publish_letters():
            await self.letters.publish(self.record)
        if self.retries.is_due:
            await self.retries.load()

    async def _use_table(self) -> None:
        if (step := self._waiting.next_step()) is not None:
            self.warnings.gaps(await step())

    async def _use_store(self) -> None:
        while True:
            self._work_due = trio.Event()
            if (step := self._next_use()) is None:
                with trio.move_on_at(self._expiry_at):
                    await self._work_due.wait()
                continue
            self._last_use = step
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
        names = list(state.arrivals.doubted if since_ms is None else state.lanes)
        same_store = self._store_id == reading.store_id(store)

        def read() -> list[LaneChange]:
            known = {name: state.lanes[name].progress.known() for name in names}
            unseen_ms = None if since_ms is None else since_ms - comparison.MARGIN_MS
            return comparison.compare(
                store, self._topic, known, same_store=same_store, since_ms=unseen_ms, now_ms=now_ms
            )

        differences = await self._work.wait_and_run(read)
        await self._in_slices(differences, state.arrivals.compared)
        if since_ms is not None:
            self._store_id = reading.store_id(store)
            await self._search_lanes()
            self._checked(overflows)
        if lost := sum(x.rewound is not None and x.reused_after is None for x in differences):
            words = "the store no longer has what a group has read; it may get messages again"
            self.warnings.warn(words, lanes=lost)

    def _checked(self, overflows: int) -> None:
        """Record that the state fits the store, unless notices were dropped since it was read."""
        if overflows == self._parts.feed.overflows and len(self._deferred) < PENDING_MAX:
            self._unchecked_since = None

    async def _in_slices[Item](
        self, items: Sequence[Item], apply: Callable[[Sequence[Item]], Sequence[Gap] | None]
    ) -> None:
        """Apply something for each of many lanes, and let the loop run meanwhile."""
        for at in range(0, len(items), _SLICE):
            if at:
                await trio.lowlevel.cancel_shielded_checkpoint()
            self.warnings.gaps(apply(items[at : at + _SLICE]) or ())

    async def _search_lanes(self) -> None:
        heads = await self._work.wait_and_run(
            partial(reading.heads_of, self._parts.store, self._topic)
        )
        self._search = False
        self._is_searching = True
        await self._in_slices(heads, self._state.reader.found)
        self._is_searching = False

    async def _read(self) -> None:
        state, parts = self._state, self._parts
        if not state.reader.wants_read or state.arrivals.doubted:  # while it waited for the lock
            return
        turn, pages = state.reader.next_reads(), dict[NamespaceId, GroupPage]()
        # A wait that ends now still holds for this read, since the notices of the last missed
        # messages may have been dropped.
        held = {x.namespace_id for x in turn.reads if x.namespace_id in state.rejoining}
        self._check_rejoining()
        try:
            pages = await self._waiting.read(turn)
        finally:
            now, catching_up = trio.current_time(), self._is_catching_up()
            partners = parts.partners if self.record.settings.ordered else None
            owed = partners.awaited(self._topic, list(pages)) if partners else ()
            held |= {x.namespace_id for x in turn.reads if x.namespace_id in state.rejoining}
            held |= self._overtaking(pages)
            state.reader.put_off([x for x in turn.reads if x.namespace_id in held], now)
            reads = [each for each in turn.reads if each.namespace_id not in held]
            gaps = state.reader.read(
                reads, pages, now, parts.clock_ms(), catching_up=catching_up, owed=owed
            )
            self.warnings.gaps(gaps)

    def _is_catching_up(self) -> bool:
        """Return whether a missing message is worth a long wait."""
        feed = self._parts.feed
        # It holds every key, so only a peer that is delivering counts, and not one that may.
        if self.record.settings.by_key:
            return feed.awaited_peers().is_behind
        return self.record.settings.ordered and feed.expects(self._topic)

    def _overtaking(self, read: Container[NamespaceId]) -> set[NamespaceId]:
        """Return the ordered lanes whose pages would overtake missed messages in passed slots.

        Only their notices show those, and the wait may have ended before these came.
        """
        deferred = self._deferred if self.record.settings.ordered else ()
        return {
            name
            for notes in deferred
            if (name := notes[0].namespace_id) in read
            and any(each.overtaking for each in notes)
            and notes[0].seq <= self._state.lanes[name].progress.position
        }

    def _check_rejoining(self) -> None:
        self._state.rejoining.check(trio.current_time(), self._parts.feed.awaited_peers())

    async def _expire(self) -> None:
        """Report what has left the store unhandled, and drop the lanes that are idle."""
        state, now_ms, began = self._state, self._parts.clock_ms(), trio.current_time()
        self._expiry_at, losers = began + EXPIRY_CHECK_S, self._parts.store.losers
        self._lost_revision, records = losers.since(self._lost_revision, now_ms, self._topic)
        if lost := [each.gap for each in records if isinstance(each, DisplacedLoss)]:
            state.reports.tell(lost)
            self.warnings.warn("displaced messages were dropped; their group may not have had them")
        if self._release is not None:  # first, or what the floor passes next would count as lost
            self._expiry.pass_released(await self._work.wait_and_run(self._expiry.find_released))
        state.dispatcher.coordinates = self._may_deliver()
        state.wake(began, now_ms)  # the wall clock may have been set forward
        self.warnings.gaps(await self._waiting.expire())
        jobs = state.reports.expirable(self._expiry.expired_ms(now_ms))
        look = partial(self._expiry.look, jobs, now_ms)
        survey, gone, lag, reused = await self._work.wait_and_run(look)
        if state.told.forget(reused):
            self.saver.request()
        await self._in_slices(survey.news, self._expiry.account)
        self.warnings.gaps(state.reports.expire_jobs(gone, trio.current_time()))
        await self._finish_returned()
        self._check_losses()
        self._check_rejoining()
        self._tell_partners_losses()
        state.lanes.forget_contested(survey.contested, began - 2 * comparison.MARGIN_MS / 1000)
        await self._in_slices(survey.idle, self._drop)  # last, since the survey names these lanes
        await self.letters.check_evictions()
        await self._follow_peers(now_ms)
        await self._check_attendance(lag, now_ms)
        now = trio.current_time()
        if (shrinks := self._dropped > len(state.lanes)) or state.lanes.extended:
            self.saver.request(whole=shrinks)
        self._expiry_at = max(self._expiry_at, now + _EXPIRY_PAUSE_FACTOR * (now - began))

    async def _end_withheld(self) -> None:
        """Report expired jobs at once: until the next check, those behind them could expire too."""
        reports = self._state.reports
        gone = await self._work.wait_and_run(partial(self._expiry.with_heads, reports.withheld()))
        self.warnings.gaps(reports.expire_jobs(gone, trio.current_time()))

    async def _finish_returned(self) -> None:
        """Look among the waiting losses for the unknown jobs that members have named."""
        state, parts = self._state, self._parts
        if not (state.returning.begin_search() and state.losses.lanes):
            return
        lanes = {name: state.losses.unreported(name) for name in state.losses.lanes}
        endings = state.returning.endings()
        read = partial(reading.slots_in, parts.store, lanes, endings, IDS_MAX)
        state.finish_returned(await self._work.wait_and_run(read), trio.current_time())
        if packs := state.reports.lost_packs():
            self._peers.failed(self.record, packs)

    def _check_losses(self) -> None:
        losses, returning = self._state.losses, self._state.returning
        self.warnings.gaps(self._state.reports.check_losses(trio.current_time()))
        if returning.is_unsaved:
            self.saver.request()
        delivers = bool(self._members) and self._may_deliver()
        self._state.reports.check_held(trio.current_time(), delivers=delivers)
        if losses.lanes:
            self._ask(losses.lanes)

    def _tell_partners_losses(self) -> None:
        """Report them once, when the group has a worker; each relay of a cluster knows them."""
        notices = self._parts.losses
        if notices and (self._members or self.overview.members_elsewhere()):
            events = self.partner_losses.tell(notices, self._topic, self.record.created_ms)
            if events:
                self.warnings.warn("a partner's jobs may be lost", member=events[0].source)
                self.saver.request()

    async def _check_attendance(self, lag: int, now_ms: int) -> None:
        attended = self._members or self.overview.members_elsewhere()
        self._attended(now_ms if attended else 0)
        has_due_jobs = partial(self.overview.has_due_jobs, trio.current_time())
        if is_visitor(self.record.owner):  # no warning is about such a group
            return
        if lag or self.overview.expiring or self.overview.filled_percent:
            await self._work.wait_and_run(partial(self.overview.check_expiring, self.record, lag))
        matters = (lag or len(self.retries.rows)) and not attended
        waits = matters and await self._work.wait_and_run(has_due_jobs) and not self._members
        self.unattended_since_ms = (self.unattended_since_ms or now_ms) if waits else 0

    def _attended(self, time_ms: int) -> None:
        self.attended_ms = max(self.attended_ms, time_ms)
        is_stale = self.attended_ms - self._attended_saved_ms >= _ATTENDED_SAVE_MS
        if is_stale and is_visitor(self.record.owner):  # only such a group goes by itself
            self.saver.request()

    def _drop(self, heads: Sequence[NamespaceHead]) -> None:
        names = self._state.drop(heads)
        for name in names:
            self._dropped += self._saved.pop(name, None) is not None
        if self._release is not None:
            self._release.forget(names)

    async def _follow_peers(self, now_ms: int) -> None:
        connected, listed = self._peers.connected()
        if self._release and self._parts.partners:
            self._release.partners_ms = self._parts.partners.settled_ms(self._topic)
        if self._release and connected == listed and not self._parts.feed.expects(self._topic):
            wait_ms = round(1000 * CATCH_UP_WAIT_S) if listed else self._parts.config.gap_wait_ms
            self._release.settled_ms = now_ms - wait_ms
        await self._waiting.forget_finished(all_connected=connected == listed)

    async def _supply(self, job: GroupJob, message: StoredMessage) -> None:
        async with self._reading():
            await self._waiting.supply(job, message)

    # Peers.

    def hear(self, offer: GroupOffer) -> None:
        """Learn a peer's totals, when it last knew of a member, and what members have confirmed."""
        self._attended(min(offer.attended_ms, self._parts.clock_ms()))
        self.keys.hear(offer.parks, offer.repeats_ms)
        if self.retries.rows.merge(offer.retries):
            self.step()
        if self._state.counts.hear(offer.totals):
            self.saver.request()
        if offer.told_periods and self.partner_losses.hear(offer.told_periods):
            self.saver.request()
            self._peers.changed(self.record, (), ())  # that peer may not reach every other

    async def hear_losses(self, losses: Sequence[LostJobs]) -> None:
        """Report a peer's losses of a time that this relay has missed."""
        if losses and (gaps := await self.progress.merge_losses(losses)):
            self.warnings.gaps(gaps)
            self.saver.request()

    async def hear_told(self, losses: Sequence[LostJobs]) -> None:
        """Learn of the losses that a member has confirmed at a peer."""
        if not losses:
            return
        reused = set(await self._work.wait_and_run(partial(self._expiry.reused, losses)))
        if self._state.reports.hear_told([each for each in losses if each not in reused]):
            self.saver.request()
            self._peers.changed(self.record, (), ())  # that peer may not reach every other

    def _ask(self, lanes: Collection[NamespaceId]) -> bool:
        self._peers.changed(self.record, (), lanes)
        return self._peers.connected()[0] > 0

    @asynccontextmanager
    async def _compared(self) -> AsyncIterator[None]:
        """Enter `_reading`, and first compare the state with the store if that is due."""
        async with self._reading():
            if self._unchecked_since is not None or self._state.arrivals.doubted:
                await self._compare()
            yield

    def released(self, head: NamespaceHead) -> Releasable:
        """Return `QueueRelease.released`; any thread may call it."""
        if self._release is None or self._unchecked_since is not None:
            return Releasable()
        free, partners = self._release.released(head), self._parts.partners
        has_hole = head.contiguous_seq < head.latest_seq
        if has_hole and partners and partners.is_unshared(self._topic, head.namespace_id):
            # No mark speaks for that member now, and the topic may be shared with it again.
            return free._replace(last=min(free.last, head.contiguous_seq), has_partners=True)
        return free

    # Administration.

    async def configure(self, record: GroupRecord) -> None:
        """Change the record, durably; the progress stays."""
        async with self._reading():
            self.record, self._search = record, bool(self._members)
            self._state.configure(record.settings, trio.current_time())
            await self.saver.save(whole=True)
        self._peers.changed(record, (), ())

    async def reset(
        self,
        record: GroupRecord,
        *,
        latest: bool,
        start_ms: int = 0,
        retrying: Collection[ContentId] = (),
    ) -> None:
        """Go on from `reading.starts`, durably; only the letters in ``retrying`` keep a retry."""
        store, state, now_ms = self._parts.store, self._state, self._parts.clock_ms()
        async with self._reading():
            overflows = self._parts.feed.overflows
            starts = partial(reading.starts, store, self._topic, now_ms, latest=latest)
            lanes = await self._work.wait_and_run(partial(starts, start_ms=start_ms))
            await self._waiting.discard()
            state.configure(record.settings, trio.current_time())
            with self.retries.kept(retrying):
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
        pack_sizes, pack_sums = state.losses.sizes.to_save(whole=whole)
        self._saving = SavedGroup(
            record=self.record,
            store_id=self._store_id,
            checked_ms=self._unchecked_since or self._parts.clock_ms(),
            counts=replace(state.counts),
            lanes=self._saved.copy() if whole else changed,
            forgotten=lanes.forgotten,
            losses_told=self.partner_losses.told_to_save(),
            told_periods=self.partner_losses.confirmed_to_save(whole=whole),
            attended_ms=self.attended_ms,
            reported=[*(state.losses.reported if whole else state.losses.unsaved)],
            unsent_losses=state.reports.unsent_losses(),
            told=state.told.to_save(whole=whole),
            running=state.returning.to_save(whole=whole),
            holders=self.holders.to_save(whole=whole),
            pack_sizes=pack_sizes,
            pack_sums=pack_sums,
        )
        state.losses.unsaved.clear()
        self._attended_saved_ms = self.attended_ms
        return self.retries.to_save(self.keys.to_save(self._saving, whole=whole), whole=whole)
