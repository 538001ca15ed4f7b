"""`GroupMachine`: the state machine of one consumer group, without I/O.

The store is the log. The group reads a bounded number of messages ahead, as jobs, and `dispatch`
moves those among the members. A job ends with an acknowledgement, a dead letter or a reported gap.
What is saved of a lane is its position and the unfinished sequences below it, so any earlier saved
state repeats messages and skips none. `lane_table` decides how long a lane is remembered.
A pack is one such message until `open_packs` has finished its last record.

This file has the members, the timers and the administration. `lane_reader` makes the jobs,
`arrivals` takes the store's notices, `merging` the peers' progress, and `loss_reports` ends what
has left the store.

Does no I/O.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.model.groups import MemberReport
from luxrelay.bus.records.dead_letter import REFUSED_JOB
from luxrelay.node.core.groups.jobs.dispatch import (
    DEAD_LETTER_RETRY_S,
    Dispatcher,
    MemberRecord,
)
from luxrelay.node.core.groups.jobs.open_jobs import OpenJobs
from luxrelay.node.core.groups.jobs.records import BareLease, GroupJob, sent_ms
from luxrelay.node.core.groups.jobs.rejoining import RejoiningLanes
from luxrelay.node.core.groups.jobs.returning import ReturningMembers
from luxrelay.node.core.groups.keys.order import EVERYTHING, NOTHING
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.lanes.arrivals import LaneArrivals
from luxrelay.node.core.groups.lanes.lane_reader import GroupReader
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.lanes.schedule import ReadSchedule
from luxrelay.node.core.groups.leases.awaited import AwaitedMembers
from luxrelay.node.core.groups.leases.held_keys import HeldKeys
from luxrelay.node.core.groups.leases.lease import lease_s
from luxrelay.node.core.groups.leases.stale import StaleMembers
from luxrelay.node.core.groups.letters.retries import Retries
from luxrelay.node.core.groups.letters.retry_jobs import RetryJobs
from luxrelay.node.core.groups.losses.loss_reports import LossReports
from luxrelay.node.core.groups.losses.told import ToldLosses
from luxrelay.node.core.groups.peers.merging import PeerMerge
from luxrelay.node.core.groups.values import (
    Counts,
    FinishedMessage,
    Forgotten,
    GroupLimits,
    GroupSettings,
    Park,
    Retry,
    SavedLane,
    Slot,
)
from luxrelay.node.core.groups.waiting.ids import JobIds
from luxrelay.node.core.groups.waiting.jobs import WaitingJobs
from luxrelay.node.store import NamespaceHead

ROUNDS_MAX: Final = 16
"""How often one dispatch goes on with what it has freed; the loop's next turn does the rest."""


class GroupMachine:
    """One group. After any input, call `dispatch` and send the members' output.

    Args:
        topic: The topic's name.
        settings: How it delivers.
        limits: What it may keep.
        lanes: Its saved state.
        counts: Its saved numbers.
        epoch_ms: The Unix milliseconds at which the monotonic clock was 0; saved delays need it.
        has_peers: Returns whether a peer is connected, which may have what is deleted here.

    """

    def __init__(
        self,
        topic: str,
        settings: GroupSettings,
        limits: GroupLimits,
        lanes: GroupLaneTable,
        counts: Counts,
        *,
        epoch_ms: int = 0,
        has_peers: Callable[[], bool] = bool,
    ) -> None:
        self.topic, self._limits, self._has_peers = topic, limits, has_peers
        self.counts = counts
        self.dispatcher = Dispatcher(settings, counts, self._job_changed)
        self._ids = JobIds(limits.id_window_ms)
        self.handled: list[FinishedMessage] = []
        """What was acknowledged or made a dead letter here; the driver empties it."""
        self.awaited = AwaitedMembers()
        self._awaited_until: float | None = None
        self._goes_on_at: float | None = None
        self.stale = StaleMembers()
        self.put_off_at = -math.inf
        """When a member last gave a job back with a delay, and without an attempt."""
        self.told = ToldLosses(limits.ttl_ms)
        self.rejoining = RejoiningLanes()
        self.returning = ReturningMembers()
        self.parks = ParkedKeys()
        self.retries = Retries()
        self.repeats_ms = 0
        """A lost coordinator may have run the jobs that were sent up to this time."""
        self._load(lanes, epoch_ms)

    def _load(self, lanes: GroupLaneTable, epoch_ms: int) -> None:
        """Begin without jobs; the driver has to pass all heads to `GroupReader.found`."""
        self.lanes, self._schedule = lanes, ReadSchedule(topic_namespace(self.topic))
        self._ids.forget_jobs()
        self.jobs = OpenJobs(
            self.dispatcher,
            lanes,
            self._schedule,
            self._ids,
            self._handle,
            parks=self.parks if self.dispatcher.settings.by_key else ParkedKeys(),
            epoch_ms=epoch_ms,
        )
        self.jobs.mark_repeats(self.repeats_ms)
        jobs, schedule = self.jobs, self._schedule
        self.waiting = WaitingJobs(jobs)
        self.retry_jobs = RetryJobs(self.dispatcher, self.retries)
        self.reports = LossReports(
            self.topic,
            jobs,
            schedule,
            self.told,
            self.returning,
            counts=self.counts,
            has_peers=self._has_peers,
        )
        self.losses = self.reports.losses
        self.reader = GroupReader(jobs, self.waiting, schedule, self.reports, self._limits)
        self.arrivals = LaneArrivals(jobs, self.waiting, self.reader, self.reports)
        self.merging = PeerMerge(jobs, self.waiting, schedule, self.reader, self.losses)

    def _handle(self, message: FinishedMessage) -> None:
        self.handled.append(message)

    # Members.

    def join(self, member: MemberRecord, holding: Collection[ContentId], now: float) -> None:
        """Add a member whose window is 0, with the messages that it still works on."""
        member.missed_reset = member.name in self.stale.away
        if member.missed_reset:
            self._mark(holding)
        unfinished = (
            x
            for x in holding
            if x not in self.jobs.finished or x in self.retries or x in self.dispatcher.bare
        )
        jobs = ((x, self._offered(x, now)) for x in unfinished)
        self.dispatcher.join(member, jobs, now)
        bare = (x for x, lease in member.jobs.items() if isinstance(lease, BareLease))
        self.returning.reserve(member.name, bare, self._timeout(now))

    def _mark(self, ids: Iterable[ContentId]) -> None:
        """Mark jobs whose outcome is ignored, since they may have begun after the reset."""
        for content_id in ids:
            if (job := self.jobs.get(content_id) or self.jobs.packs.job_of(content_id)) is None:
                self.dispatcher.note_run(content_id)
            else:
                job.may_repeat = True

    def _timeout(self, now: float) -> float:
        return now + self.dispatcher.settings.ack_wait_ms / 1000

    def _offered(self, content_id: ContentId, now: float) -> GroupJob | None:
        """Return a job unless it is unknown or waits for an earlier one of its lane or key."""
        if content_id in self.retries:
            return self.retry_jobs.offered(content_id)
        if (job := self.jobs.get(content_id)) is None:
            return self.jobs.packs.job_of(content_id)
        if self.dispatcher.settings.ordered and self.lanes[job.order[1]].current is not job:
            return None
        if self.jobs.key_order.held_in(job):
            return None
        if job.pack is not None and job.pack.is_open:  # the member has got it whole elsewhere
            self.jobs.packs.shut(job.pack, now)
        return job

    def report(self, member: MemberRecord, report: MemberReport, now: float) -> None:
        """Apply a member's report."""
        dispatcher, packs = self.dispatcher, self.jobs.packs
        if member.runs or report.ack_records or report.release_records:
            acknowledged = packs.finish_runs(member, report.ack, report.ack_records, now)
            released = dict.fromkeys(packs.release_runs(member, report.release_records, now), 0)
            report = replace(report, ack=acknowledged, release={**released, **report.release})
            packs.single_out((*report.nak, *report.reject, *report.release, *report.progress))
        member.takes_records |= report.records
        if report.chained is not None:
            member.chained = report.chained
        if dispatcher.bare:
            report = self._settle_bare(member, report, now)
        if member.missed_reset and not member.reported:  # it repeats earlier acknowledgements
            self._mark(report.ack)
            report = replace(report, ack=())
            self.stale.away.discard(member.name)
            self.stale.note_settled([member.name], now)
        one_timer = not member.job_timers
        self.returning.report(member.name, report, self._timeout(now), one_timer=one_timer)
        self._acknowledge(member, report.ack, now)
        self._take_back(member, report, now)
        for content_id in report.progress:
            if job := member.jobs.get(content_id):
                dispatcher.extend(job, member, now)
        if report.window is not None:
            dispatcher.set_window(member, report.window, now)

    def _settle_bare(self, member: MemberRecord, report: MemberReport, now: float) -> MemberReport:
        """End the bare leases that a report settles; return it without what no longer counts."""
        dispatcher, void = self.dispatcher, set[ContentId]()
        failed, stale = {*report.nak, *report.reject}, self.stale.names([member], now)
        for content_id in (*report.ack, *failed, *report.release):
            if not isinstance(lease := member.jobs.get(content_id), BareLease):
                continue
            dispatcher.end_bare(content_id, now)
            if lease.is_void:
                void.add(content_id)
            elif content_id in failed:
                delay_ms = report.nak.get(content_id)
                due = None if delay_ms is None else now + delay_ms / 1000
                dispatcher.nak_unread(content_id, due, report.errors.get(content_id, ""))
        if void and member.name in stale:
            self.stale.note_settled([member.name], now)
        return replace(report, ack=[each for each in report.ack if each not in void])

    def unplaced_leases(self) -> list[BareLease]:
        """Return the bare leases that may be of any lane or key, which therefore all wait."""
        settings = self.dispatcher.settings
        leases = self.dispatcher.bare.values() if settings.ordered or settings.by_key else ()
        return [each for each in leases if each.key is None]

    def _acknowledge(self, member: MemberRecord, ids: Iterable[ContentId], now: float) -> None:
        for content_id in ids:
            if self.retry_jobs.acknowledge(member, content_id, now):
                continue
            if content_id not in member.jobs:
                if self.jobs.is_new(content_id):
                    self.returning.acknowledge(content_id, now)
                    if self.jobs.packs.find(content_id) is None:  # it may be forgotten unread
                        self.dispatcher.note_run(content_id)
                if self.dispatcher.settings.by_key and not self._is_in_turn(content_id, now):
                    continue
            self.jobs.finish(content_id, now)

    def _is_in_turn(self, content_id: ContentId, now: float) -> bool:
        """Return whether the acknowledgement of a job that its member does not have may end it."""
        jobs = self.jobs
        if (job := jobs.get(content_id) or jobs.packs.job_of(content_id)) is not None:
            # Its key's next job would begin while another member still runs this one.
            if job.holder in self.dispatcher.members and jobs.key_order.key_of(job):
                return False
        elif content_id in jobs.finished:
            return True
        found = jobs.packs.find(content_id)
        message, index = (job, 0) if found is None else (found[0].job, found[1])
        is_held = message is not None and bool(jobs.key_order.held_in(message) >> index & 1)
        if is_held or message is None:
            jobs.key_order.early.add(content_id, now)
            self.dispatcher.note_run(content_id)  # it runs again if its key goes back
        return not is_held

    def _take_back(self, member: MemberRecord, report: MemberReport, now: float) -> None:
        for content_id in (*report.reject, *report.nak):
            if isinstance(job := member.jobs.get(content_id), GroupJob):
                job.error = report.errors.get(content_id, "")
                self._detach_refused(job)
                delay_ms = report.nak.get(content_id)
                self.dispatcher.nak(job, (delay_ms or 0) / 1000, now, final=delay_ms is None)
        for content_id, delay_ms in report.release.items():
            if isinstance(job := member.jobs.get(content_id), GroupJob):
                if delay_ms:
                    self.put_off_at = now
                # The reason for a delay may be that the member cannot get the payload.
                if delay_ms and job.message.excerpt:
                    member.keeps_excerpts = False
                self.dispatcher.release(job, delay_ms / 1000, now)

    def _job_changed(self, job: GroupJob) -> None:
        if not job.is_retry:
            self.lanes.changed.add(job.message.namespace_id)

    def dispatch(self, now: float, expired_ms: int = 0, *, unnoted_ms: int | None = None) -> None:
        """Give out what the members have room for, except what expires up to ``expired_ms``.

        The driver may yet tell of unread messages that are dated ``unnoted_ms`` or later.
        """
        self.reader.follow_pace(now)
        if self.jobs.reading_ahead and self._is_stuck():
            self.jobs.stop_reading_ahead(now)

        waits = self._awaits_members(now) or bool(self.dispatcher.bare and self.unplaced_leases())

        def frontier() -> bytes:
            # A member that has returned sends its acknowledgements before its window.
            if waits or not any(x.window for x in self.dispatcher.members):
                return NOTHING
            unnoted = EVERYTHING if unnoted_ms is None else unnoted_ms.to_bytes(8)
            return min(unnoted, self.jobs.unread_from(waiting=True))

        self.retry_jobs.offer(self._leased, now, self.jobs.epoch_ms)
        held_max = self._limits.unacknowledged_max
        self._goes_on_at = now
        for _ in range(ROUNDS_MAX):
            self.jobs.key_order.release(frontier, now)
            if not self.jobs.packs.open(now, held_max, expired_ms):
                return
            has_room_again = self._hold_back()
            if not waits:
                until = self._schedule.oldest() if self.reader.can_read() else None
                self.dispatcher.dispatch(now, until, held_max, expired_ms)
            # A copy ends as soon as its turn comes, which is then the next job's.
            if not (self.jobs.key_order.has_news or has_room_again):
                self._goes_on_at = None
                return

    def _leased(self, keys: Collection[bytes]) -> set[bytes]:
        """Return those of some ids, lanes or keys of which a member has a job."""
        self.jobs.packs.single_out(self.retry_jobs.by_id)
        bare_keys = HeldKeys(self.dispatcher.bare.values())
        found = {each for each in keys if each in bare_keys}
        for lease in (x for member in self.dispatcher.holders() for x in member.jobs.values()):
            found.add(lease.content_id)
            if isinstance(lease, GroupJob) and self.dispatcher.settings.ordered:
                found.add(lease.message.namespace_id)
            elif isinstance(lease, GroupJob) and self.jobs.key_order.records_with(lease, keys):
                found.update(x for x in keys if self.jobs.key_order.records_with(lease, [x]))
        return found

    def _hold_back(self) -> bool:
        """Keep jobs from running beside the bare leases or the retries of their lanes or keys."""
        dispatcher, retries = self.dispatcher, self.retry_jobs
        if not (dispatcher.bare or dispatcher.behind_leases or retries.keys):
            return False
        bare_keys = HeldKeys(dispatcher.bare.values())
        keys = HeldKeys(dispatcher.bare.values(), retries.keys)

        def waiting_in(job: GroupJob) -> int:
            if job.content_id in dispatcher.bare:
                return True
            if job.is_retry:
                return retries.key_of(retries.row_of(job)) in bare_keys
            if job.content_id in retries.by_id:
                return True
            if dispatcher.settings.ordered:
                return job.message.namespace_id in keys
            return self.jobs.key_order.records_with(job, keys)

        return dispatcher.hold_back(waiting_in)

    def _awaits_members(self, now: float) -> bool:
        """Return whether members may still run jobs that an earlier coordinator has given them."""
        dispatcher, self._awaited_until = self.dispatcher, None
        if not dispatcher.members:
            return False
        if self.awaited.are_missing(x.name for x in dispatcher.members if x.reported):
            since = self.awaited.begin(now)
            deadlines = (job.deadline for job in self.jobs.values() if job.deadline > now)
            until = self.awaited.end(lease_s(dispatcher.settings.ack_wait_ms, deadlines, since))
            if now < until:
                self._awaited_until = until
                return True
            self.mark_repeats(self.jobs.epoch_ms + math.ceil(1000 * until))
        self.awaited.clear()
        return False

    def _is_stuck(self) -> bool:
        """Return whether the group has no room to read, and no job whose end would make some."""
        dispatcher = self.dispatcher
        has_free_jobs = dispatcher.ready or dispatcher.opening or dispatcher.expired
        has_jobs = (
            has_free_jobs or self.jobs.key_order.has_news or any(x.jobs for x in dispatcher.members)
        )
        return bool(dispatcher.members) and not (has_jobs or self.reader.can_read())

    def _detach_refused(self, job: GroupJob) -> None:
        """Keep an outsider's job from holding a key or an id, also while its letter is unstored."""
        if job.error.startswith(REFUSED_JOB):
            self.jobs.key_order.detach(job)
            self.jobs.give_up_ids(job)

    def parks_key(self, job: GroupJob) -> bool:
        """Return whether a job's dead letter will park a further key."""
        if job.is_retry:
            retry = self.retry_jobs.row_of(job)
            return self._key_to_park(job) is not None and not self.is_parked_for(retry)
        self._detach_refused(job)  # it has its key again if it was read again
        return self.jobs.key_order.key_of(job) is not None

    def is_parked_for(self, retry: Retry) -> bool:
        """Return whether the later jobs of a retry's key wait behind its letter."""
        park = self.parks.of_letter(retry.letter_id.hex())
        return self.dispatcher.settings.by_key and park is not None and not park.released_ms

    def _key_to_park(self, job: GroupJob) -> tuple[bytes, bytes] | None:
        """Return the key and the place of a job whose dead letter parks that key."""
        if not job.is_retry:
            return self.jobs.key_order.key_of(job)
        retry = self.retry_jobs.row_of(job)
        if self.is_parked_for(retry) and (park := self.parks.of_letter(retry.letter_id.hex())):
            return park.key, park.place
        if job.error.startswith(REFUSED_JOB) or not self.dispatcher.settings.by_key:
            return None
        return (retry.key, retry.place) if retry.key else None

    def park(self, job: GroupJob, letter_id: ContentId, now_ms: int) -> None:
        """Park the key of a job whose dead letter is stored; `dead_lettered` must follow."""
        if job in self.dispatcher.dead and (found := self._key_to_park(job)):
            letters = topic_namespace(self.dispatcher.settings.dead_letters)
            key, place = found
            self.parks.merge([Park(key, now_ms, letter_id, 0, letters, place)])

    def mark_repeats(self, until_ms: int) -> bool:
        """Raise `repeats_ms`; return whether that was news."""
        if is_news := until_ms > self.repeats_ms:
            self.repeats_ms = until_ms
            self.jobs.mark_repeats(until_ms)
        return is_news

    def mark_early_acks(self) -> None:
        """Mark the jobs that have run but wait for their turn, which no file or peer knows of."""
        jobs, have_run = self.jobs, list[GroupJob]()
        for content_id in jobs.key_order.early:
            if (found := jobs.packs.find(content_id)) and found[0].unfinished >> found[1] & 1:
                have_run.append(found[0].job)
            elif job := jobs.get(content_id):
                have_run.append(job)
        self.mark_repeats(max((sent_ms(each.message) for each in have_run), default=0))

    def dead_lettered(self, job: GroupJob, now: float, *, fault: str) -> None:
        """Finish a job of ``dispatcher.dead`` if its dead letter is stored, or else retry later."""
        if job not in self.dispatcher.dead:  # it was acknowledged meanwhile
            return
        if job.is_retry:
            # Without a new letter the old one stands. To wait for room could take for ever, since
            # the old letters are what fills it.
            self.counts.dead_lettered += not fault
            self.retry_jobs.end(job, now, is_done=not fault)
        elif not fault:
            self.counts.dead_lettered += job.size
            self.jobs.finish(job.content_id, now)
        else:
            topic = self.dispatcher.settings.dead_letters
            detail = f"its dead letter cannot be stored in {topic}: {fault}"
            self.dispatcher.block(job, "dead_letter", detail)
            self.dispatcher.release(job, DEAD_LETTER_RETRY_S, now)

    def finish_returned(self, stored: Mapping[ContentId, Slot], now: float) -> None:
        """Do as `LossReports.finish_returned` does, and have the peers told."""
        self.handled += self.reports.finish_returned(stored, now)

    def drop(self, heads: Iterable[NamespaceHead]) -> list[NamespaceId]:
        """Forget idle lanes; return their names."""
        names = self.lanes.drop(x for x in heads if x.namespace_id not in self.arrivals.doubted)
        for name in names:
            self._schedule.discard(name)
        return names

    # Timers.

    def wake_at(self) -> float | None:
        """Return when `wake` is due, in monotonic seconds."""
        times = [self.dispatcher.wake_at(), self._awaited_until, self._schedule.wake_at()]
        times += self._goes_on_at, self.jobs.packs.wake_at, self.reader.pace.paused_until
        return min((each for each in times if each is not None), default=None)

    def wake(self, now: float, now_ms: int) -> None:
        """End the timeouts, delays and waits that are over."""
        self.jobs.wake(now, now_ms)
        self.dispatcher.wake(now)
        self._schedule.wake(now)

    # Administration and saving.

    def configure(self, settings: GroupSettings, now: float) -> None:
        """Change the settings; for a new order all is read again, so a search must follow."""
        before, self.dispatcher.settings = self.dispatcher.settings, settings
        if settings.dead_letters != before.dead_letters:
            self.dispatcher.unblock("dead_letter")
        if _order_of(settings) != _order_of(before):
            self.dispatcher.forget_jobs(void=False)
            self.parks.release_again()
            earlier, losses, doubted = self.jobs, self.losses, self.arrivals.doubted
            self._load(GroupLaneTable(self.saved(), self.lanes.forgotten, now), earlier.epoch_ms)
            self.jobs.finished.update(earlier.finished)
            self.losses.reported = losses.reported
            self.losses.sizes.restore(*losses.sizes.to_save(whole=True))
            self.arrivals.doubted = doubted
            self.lanes.changed.update(self.lanes)

    def reset(self, lanes: Mapping[NamespaceId, SavedLane], now: float, now_ms: int) -> None:
        """Go on from these states; what other lanes have lost is no gap."""
        absent = (x.name for x in self.dispatcher.holders() if x not in self.dispatcher.members)
        self.stale.away = {*absent, *self.awaited.names} - {""}
        self.stale.note_settled((each.name for each in self.dispatcher.members), now)
        self.dispatcher.forget_jobs(void=True)
        self._ids.forget_finished()
        self.handled.clear()
        self.parks = self.parks.after_reset()
        self.retries = Retries()
        self.repeats_ms = 0
        reported = self.losses.reported  # a restart takes the unconfirmed gaps from these
        self._load(GroupLaneTable(lanes, Forgotten(now_ms, now_ms), now), self.jobs.epoch_ms)
        self.losses.reported = reported

    def saved(self, names: Iterable[NamespaceId] | None = None) -> dict[NamespaceId, SavedLane]:
        """Return the durable state of some lanes, or of all."""
        return {
            x: self.lanes[x].saved(self.jobs.epoch_ms)
            for x in (self.lanes if names is None else names)
        }

    # Any thread may call these; a result may be out of date by a batch.

    def lag(self, heads: Iterable[NamespaceHead]) -> int:
        """Return how many stored messages of some lanes are not finished; a pack is one."""
        return sum(min(head.messages, self._unfinished(head)) for head in heads if head.messages)

    def _unfinished(self, head: NamespaceHead) -> int:
        name, latest_seq = head.namespace_id, head.latest_seq
        floor = max(head.floor, head.earliest_seq - 1)
        if (lane := self.lanes.get(name)) is None:
            return max(0, latest_seq - floor)
        unread = (*lane.progress.unread, (lane.progress.position + 1, latest_seq))
        read = len(lane.jobs) + lane.on_disk.rows
        return read + sum(max(0, last - max(first - 1, floor)) for first, last in unread)

    @property
    def unacknowledged(self) -> int:
        """The jobs that members have, or that have failed before."""
        jobs, lanes = self.jobs.with_records(), list(self.lanes.values())
        not_read = sum(len(lane.attempts) + lane.on_disk.failed for lane in lanes)
        not_read += sum(len(pack.attempts) for lane in lanes for pack in lane.packs.values())
        return not_read + sum(job.places for job in jobs if job.holder or job.attempts)


def _order_of(settings: GroupSettings) -> tuple[bool, bool, bool]:
    """Return the settings that decide which jobs wait for each other."""
    return settings.ordered, settings.by_key, settings.ids_per_sender
