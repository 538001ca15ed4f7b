"""`OpenJobs`: the jobs that a group has in memory, from their reading to their end; no I/O.

A job is offered to the dispatcher when it is read, or in an ordered group when it is the next of
its lane or key. Only then can it become the first of its id, so two senders never wait for each
other.

An ordered lane is *held* while a peer may have earlier jobs that were deleted here; see `losses`.
Its jobs end in their order, copies too, so a job that has a finished one behind it is late.

A sender that has lost its state may sign sequences again. These then say nothing of the order
between its two processes, so an ordered lane goes by their timestamps: it keeps back the jobs of
the later process, and *reads ahead* until those of the earlier one end.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby, islice, pairwise
from operator import attrgetter
from typing import Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.groups import REQUEST_LINE, id_of_job
from luxrelay.bus.records.index_sets import bits_of, indexes_of
from luxrelay.bus.records.order import message_order
from luxrelay.bus.seq_ranges import SeqRanges, inside, union
from luxrelay.node.core.groups.jobs.chains import Chains
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.jobs.open_packs import OpenPacks
from luxrelay.node.core.groups.jobs.records import GroupJob, PackOfJobs, sent_ms
from luxrelay.node.core.groups.keys.order import EVERYTHING, KeyOrder
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.lanes.schedule import ReadSchedule
from luxrelay.node.core.groups.storage.saved_jobs import restore_job
from luxrelay.node.core.groups.values import (
    FinishedIds,
    FinishedMessage,
    GroupPage,
    JobId,
    JobMetadata,
    LaneKey,
    PackIds,
    SavedJob,
    WaitingRow,
    split_keys,
)
from luxrelay.node.core.groups.waiting.ids import JobIds
from luxrelay.node.store import StoredMessage

FINISHED_MAX: Final = 4096
"""Finished messages that are remembered, because a notice may come after the read."""
COPY_WAIT_S: Final = 30.0
"""How long a copy waits beyond the time of its first before it looks for that job again. The end of
the first wakes it earlier, but a first that is lost while it is on disk does not."""
COPY_WAIT_S_MAX: Final = 600.0
_CLOCK_STEP_MS: Final = 1000


class OpenJobs(dict[ContentId, GroupJob]):
    """The messages of one group by their content id; `packs` has the jobs of their records.

    Args:
        dispatcher: Gets those that may be delivered.
        lanes: The group's lanes.
        schedule: The order in which they are read.
        ids: What the group knows of ids.
        handled: Called with each message that is finished here.
        parks: The group's parked keys.
        epoch_ms: The Unix milliseconds at which the monotonic clock was 0.

    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        lanes: GroupLaneTable,
        schedule: ReadSchedule,
        ids: JobIds,
        handled: Callable[[FinishedMessage], None],
        *,
        parks: ParkedKeys,
        epoch_ms: int,
    ) -> None:
        super().__init__()
        self.dispatcher, self.lanes, self.schedule = dispatcher, lanes, schedule
        self.ids, self._handled, self.epoch_ms = ids, handled, epoch_ms
        self.finished = OrderedDict.fromkeys(x for lane in lanes.values() for x in lane.contested)
        self.repeats_ms = 0
        """A lost coordinator or member may have run the jobs that were sent up to this time."""
        self._new: list[GroupJob] = []
        self._read: list[GroupLaneState] = []
        self.held: dict[NamespaceId, None] = {}
        self.reading_ahead: dict[NamespaceId, None] = {}
        self.doubted: dict[GroupJob, None] = {}
        """Copies whose first may be gone; only a new read, with its look at the table, tells."""
        has_rows = any(lane.on_disk.rows for lane in lanes.values())
        self.key_order = KeyOrder(self, parks, has_rows=has_rows)
        self.packs = OpenPacks(
            dispatcher,
            self.finished,
            changed=lambda job: lanes.changed.add(job.order[1]),
            finish=self.finish,
            ids=ids,
            lines=self.key_order.lines,
            has_run=self._records_have_run,
            offer=self._offer,
            withdrawn=self._record_withdrawn,
            epoch_ms=lambda: self.epoch_ms,
        )
        dispatcher.chains = Chains(
            self.key_order.lines, self._record_withdrawn, lambda: self.epoch_ms
        )

    def with_records(self) -> list[GroupJob]:
        """Return its jobs and those of their records; any thread may call it."""
        return list(self.values()) + self.packs.records()

    def is_new(self, content_id: ContentId) -> bool:
        """Return whether a content is neither a job nor lately finished."""
        return content_id not in self and content_id not in self.finished

    def mark_repeats(self, until_ms: int) -> None:
        """Raise `repeats_ms`; no delivery of such a job is a first attempt."""
        self.repeats_ms = until_ms
        for job in self.values():
            job.may_repeat |= sent_ms(job.message) <= until_ms

    # Their beginning.

    def make(
        self,
        page: GroupPage,
        messages: Sequence[StoredMessage],
        was_missing: SeqRanges,
        now: float,
        now_ms: int,
    ) -> None:
        """Make jobs of the first messages of a page; `offer_new` must follow the last page."""
        lane, ordered = self.lanes[name := page.head.namespace_id], self.dispatcher.settings.ordered
        self._follow_clock(now, now_ms)
        headers = [message.header for message in messages]
        shared = {one.seq for one, other in pairwise(headers) if one.seq == other.seq}
        # In the topic's own namespace, the messages of one slot are those of different senders.
        rivals = _by_slot(headers, shared) if ordered and page.head.parent != name else {}
        times: dict[ContentId, int] = {}
        self._reopen_early(page)
        for message, header in zip(messages, headers, strict=True):
            seq, content_id, only = header.seq, header.content_id, lane.only.get(header.seq)
            contested, metadata = bool(only) or seq in shared, page.metadata.get(content_id)
            if seq in rivals:
                times = self._order_rivals(lane, rivals.pop(seq), now_ms)
            if (only is None or content_id in only) and self.is_new(content_id):
                late = bool(only) or content_id in page.displaced or inside(was_missing, seq)
                time_ms = times.get(content_id) or lane.order_ms(header, now_ms)
                late |= time_ms > lane.last_read[1]  # it follows another job with its sequence
                saved = lane.saved_jobs.get(seq)
                if saved and saved.due_ms and not ordered:  # or endless retries keep all others out
                    time_ms = max(time_ms, min(saved.due_ms, now_ms))
                job = GroupJob(message, (time_ms, name, seq, content_id), late, contested=contested)
                self._add(lane, job, saved, metadata.stored if metadata else 0, now)
                if (
                    metadata is None or self._apply_metadata(job, metadata, now, now_ms)
                ) and not ordered:
                    self._new.append(job)
            elif content_id not in self:
                if contested:
                    lane.remember_contested([content_id], now)
                self._finish_unread(FinishedMessage(name, seq, content_id), metadata, now)
            elif seq in shared:  # its rival has come later
                self[content_id].contested = True
        if ordered:
            lane.erased = page.head.erased
            self._read.append(lane)
            self.reading_ahead.pop(name, None)

    def _reopen_early(self, page: GroupPage) -> None:
        """Leave it to their keys whether jobs count that were acknowledged before this read."""
        for content_id, metadata in page.metadata.items() if self.key_order.early else ():
            if metadata.keys is not None:
                records = (id_of_job(content_id, index) for index in metadata.keys.keys)
                for each in filter(self.key_order.early.__contains__, (content_id, *records)):
                    self.finished.pop(each, None)

    def _order_rivals(
        self, lane: GroupLaneState, rivals: Sequence[MsgHeader], now_ms: int
    ) -> dict[ContentId, int]:
        """Return `GroupLaneState.order_rivals`, and apply it to those that were read before."""
        times, only = lane.order_rivals(rivals, now_ms), lane.only.get(rivals[0].seq)
        for content_id, time_ms in times.items():
            if (job := self.get(content_id)) is not None:
                job.contested = True
                has_begun = job is lane.current
            else:
                has_begun = content_id in self.finished or content_id not in (only or times)
            if has_begun:
                lane.begun_ms = max(lane.begun_ms, time_ms)
        return times

    def offer_new(self, now: float) -> None:
        """Offer the jobs that `make` has made, so that the oldest of an id is its first."""
        new = [*self._new, *filter(None, map(self._advance, self._read))]
        self._new, self._read = [], []
        for job in sorted(new, key=lambda each: each.order):
            if job.content_id in self:
                self._offer(job, now)

    def _advance(self, lane: GroupLaneState) -> GroupJob | None:
        """Choose the next job of an ordered lane that has none, and return it."""
        if lane.current is not None or not lane.jobs:
            return None
        job = min(lane.jobs.values(), key=lambda each: each.order)
        name = lane.progress.namespace_id
        if lane.unreported and lane.awaited(job.seq):
            self.held[name] = None
            return None
        if lane.may_have_older(job):
            self.reading_ahead[name] = None
            self.schedule.resume(name)
            return None
        lane.begin(job)
        return job

    def stop_reading_ahead(self, now: float) -> None:
        """Let those lanes go on with the jobs that they have."""
        for lane in filter(None, map(self.lanes.get, self.reading_ahead)):
            lane.has_more = False
            self._read.append(lane)
        self.reading_ahead = {}
        self.offer_new(now)

    def resume_held(self, now: float) -> None:
        """Go on in the lanes that no longer wait for a peer's jobs."""
        self._read += filter(None, map(self.lanes.get, self.held))
        self.held = {}
        self.offer_new(now)

    def _add(
        self, lane: GroupLaneState, job: GroupJob, saved: SavedJob | None, stored: int, now: float
    ) -> None:
        restore_job(job, lane.attempts.get(job.seq, 0), saved, now, self.epoch_ms)
        job.may_repeat = sent_ms(job.message) <= self.repeats_ms
        if request := REQUEST_LINE.match(job.message.blob or b""):
            job.deadline = self.time_of(int(request[2]))
        self.packs.take(job, lane.packs.get(job.content_id), stored)
        if job.message.blob is None and job.message.header.blob_len > 0:
            job.lacks_payload = not (job.pack and job.pack.stored)
        self.dispatcher.keep_payload(job)
        self[job.content_id] = lane.jobs[job.content_id] = job

    def _apply_metadata(
        self, job: GroupJob, metadata: JobMetadata, now: float, now_ms: int
    ) -> bool:
        """Apply a job's id and delay; return False if that has finished it."""
        if metadata.is_foreign:
            self._finish_copy(job, now)
            return False
        if metadata.records and job.pack is not None:
            self._take_record_ids(job.pack, metadata.records, now)
            if metadata.not_before_ms > now_ms:  # the ids may be gone when it is read again
                self.packs.drop_repeats(job.pack)
        job.not_before_ms = metadata.not_before_ms
        if metadata.not_before_ms > now_ms:
            job.is_early, job.due = True, self._end_of_delay(job, now)
        elif metadata.keys is not None:
            self.key_order.add(job, metadata.keys, now, now_ms)
        job.may_repeat |= metadata.may_repeat
        if (job_id := metadata.job_id) is None:
            return True
        if metadata.is_finished or self.ids.is_finished(job_id):
            self._finish_copy(job, now)
            return False
        self.packs.watch_ids([job_id.key])
        self.ids.add(job, job_id)
        job.first_due_ms = metadata.first_due_ms
        return True

    def _take_record_ids(self, pack: PackOfJobs, ids: PackIds, now: float) -> None:
        self.packs.take_ids(pack, ids)
        pack_id = pack.job.content_id
        # These have run at a peer that could not say so, or were acknowledged before this read.
        acknowledged = bits_of(x for x in pack.ids if id_of_job(pack_id, x) in self.finished)
        have_run = indexes_of(acknowledged | (pack.stored & ~pack.unfinished))
        keys = set(filter(None, map(ids.keys.get, have_run)))
        if keys := keys - self.ids.finished_among(keys, ids):
            self._records_have_run(pack.job, FinishedIds(pack_id, ids.sent_ms, sorted(keys)), now)

    def _end_of_delay(self, job: GroupJob, now: float) -> float:
        # Never now or earlier, whatever the rounding: only `wake` ends a delay, by the wall clock.
        return max(self.time_of(job.not_before_ms), now + 0.001)

    def supply(
        self, job: GroupJob, message: StoredMessage, metadata: JobMetadata | None, now: float
    ) -> None:
        """Offer a job whose payload has come, and with it its id and delay."""
        if self.dispatcher.supply(job, message):
            self.packs.take(job)
            self.dispatcher.keep_payload(job)
            now_ms = math.floor(self.epoch_ms + 1000 * now) - 1
            if metadata is None or self._apply_metadata(job, metadata, now, now_ms):
                self._offer(job, now)

    def allow(self, job: GroupJob, late: int, now: float) -> None:
        """Offer a plain message, or the records of a pack that are no longer held."""
        if job.pack is None:
            job.late |= bool(late)
            self._offer(job, now)
        else:
            self.packs.allow(job.pack, late)

    def unread_from(self, *, waiting: bool = False) -> bytes:
        """Return the lowest place of a message that can be read, or that is still waited for."""
        firsts = [self.schedule.oldest(), self.schedule.oldest_waiting() if waiting else None]
        places = list(map(self._place_of, filter(None, firsts)))
        if waiting:  # only a payload shows its keys
            lacking = (job for job, until in self.dispatcher.lacking.items() if until is not None)
            places += (message_order(job.message.header) for job in lacking)
        return min(places, default=EVERYTHING)

    def _place_of(self, first: LaneKey) -> bytes:
        from_ms, name = first
        after = self.lanes[name].progress.next_read(0, 0).after if name in self.lanes else 0
        return from_ms.to_bytes(8) + name + min(after + 1, MAX_U64).to_bytes(8)

    def _offer(self, job: GroupJob, now: float) -> None:
        if job.pack is None and self.key_order.held_in(job):
            return
        if job.is_void:
            self._finish_copy(job, now)
            return
        if job.job_id is not None:
            # One is enough, and a look at every copy would cost the square of their number.
            dues = (each.due for each in self.ids.copies(job.job_id) if each.is_first)
            firsts = list(islice(dues, 1))
            firsts += [] if job.first_due_ms is None else [self.time_of(job.first_due_ms)]
            is_overtaking = job.record is None and not self.dispatcher.settings.ordered
            if is_overtaking and self.ids.has_older_record(job.job_id):
                firsts.append(now)
            job.is_first, job.is_copy = not firsts, bool(firsts)
            if firsts:
                job.is_early = False
                job.due = min(max(now, *firsts) + COPY_WAIT_S, now + COPY_WAIT_S_MAX)
        self.dispatcher.add(job, now)

    # Their end.

    def finish(self, content_id: ContentId, now: float) -> None:
        """End a job that was acknowledged or made a dead letter, and its copies."""
        if (job := self.get(content_id)) is not None:
            self._handled(FinishedMessage(job.order[1], job.seq, content_id, job.job_id))
            if job.job_id is not None:
                self._finish_id(job.job_id, content_id, now)
            if job.pack is not None:  # it has run whole
                for record in list(job.pack.ids.values()):
                    self._records_have_run(job, _as_finished(record.job_id, content_id), now)
                self.packs.finish_unique_ids(job.pack, job.pack.unfinished, now)
        else:
            if (found := self.packs.id_of(content_id)) is not None:
                pack, job_id = found
                self._records_have_run(pack, _as_finished(job_id, pack.content_id), now, content_id)
            if self.packs.finish(content_id, now):
                return
        self.close(content_id, now)

    def _records_have_run(
        self, pack: GroupJob, ids: FinishedIds, now: float, run: ContentId | None = None
    ) -> None:
        for each in FinishedMessage.of_records((pack.order[1], pack.seq), ids):
            self._handled(each)
        self._finish_ids(ids, now, run)

    def finished_elsewhere(self, messages: Iterable[FinishedMessage], now: float) -> None:
        """End the jobs that a peer has finished, and the copies of those that have run there."""
        for each in messages:
            if each.job_id is not None:
                self._finish_id(each.job_id, each.content_id, now)
            if each.records is None:
                self.close(each.content_id, now)
            else:
                keys, sent_ms = each.records
                self._finish_ids(FinishedIds(each.content_id, sent_ms, split_keys(keys)), now)

    def _finish_id(self, job_id: JobId, content_id: ContentId, now: float) -> None:
        self._finish_ids(_as_finished(job_id, content_id), now)

    def _finish_ids(self, ids: FinishedIds, now: float, run: ContentId | None = None) -> None:
        """Record that ids have run in a message; finish the copies that no member works on.

        ``run`` is the job that has run, if that is not the message itself.
        """
        self.packs.watch_ids(ids.keys)
        for copy in [x for job_id in self.ids.finish(ids) for x in self.ids.copies(job_id)]:
            if copy.content_id == (run or ids.content_id) or copy.holder is not None:
                continue
            if copy.content_id in self:
                self._finish_copy(copy, now)
            elif self.packs.job_of(copy.content_id) is copy:
                self.ids.duplicates += 1
                self.packs.finish(copy.content_id, now)

    def give_up_ids(self, job: GroupJob) -> None:
        """Let a job end without counting for its id, so that a copy of it runs in its place."""
        if job.pack is not None:
            records = job.pack.unfinished if job.record is None else 1 << job.record
            self.ids.remove_records(job.pack, records)
        if job.job_id is not None:
            self._record_withdrawn(job)
            job.job_id = None
            job.is_first = False

    def _record_withdrawn(self, job: GroupJob) -> None:
        assert job.job_id is not None
        self.ids.remove(job, job.job_id)
        self.doubted.pop(job, None)
        if job.is_first:
            self._doubt(each for each in self.ids.copies(job.job_id) if each.is_copy)

    def _finish_copy(self, job: GroupJob, now: float) -> None:
        job.is_void = True
        if self.dispatcher.settings.ordered and self.lanes[job.order[1]].current is not job:
            return
        self.ids.duplicates += 1
        self._handled(FinishedMessage(job.order[1], job.seq, job.content_id))
        self.close(job.content_id, now)

    def _finish_unread(
        self, message: FinishedMessage, metadata: JobMetadata | None, now: float
    ) -> None:
        """Finish the id of a message that was acknowledged before it was read."""
        if metadata is None or message.content_id not in self.finished:
            return
        job_id = metadata.job_id
        if job_id and not (metadata.is_finished or self.ids.is_finished(job_id)):
            self._handled(message._replace(job_id=job_id))
            self._finish_id(job_id, message.content_id, now)

    def close(self, content_id: ContentId, now: float) -> None:
        """End a job, for whatever reason."""
        # Also an unknown one: its acknowledgement may come before it is read again.
        self.finished[content_id] = None
        if len(self.finished) > FINISHED_MAX:
            self.finished.popitem(last=False)
        if (job := self.get(content_id)) is None:
            self.dispatcher.note_unread(content_id)
            return
        lane = self.drop(job, now)
        if job.contested:
            lane.remember_contested([content_id], now)
        if job.job_id is not None and job.is_first:  # unless it was lost, none is left
            self._doubt(x for x in self.ids.copies(job.job_id) if x.is_copy)
        if lane.current is job:
            lane.current = None
            if (current := self._advance(lane)) is not None:
                self._offer(current, now)
        if len(lane.jobs) <= 1:
            self.schedule.resume(job.order[1])

    def close_erased(self, job: GroupJob, now: float) -> None:
        """End a job that was erased, perhaps before its turn; a member keeps its key."""
        if job.holder is not None and self.dispatcher.settings.ordered:
            self.dispatcher.make_bare(job, void=True, key=job.message.namespace_id)
        elif job.holder is not None and (found := self.key_order.key_of(job)):
            self.dispatcher.make_bare(job, void=True, key=found[0])
        elif job.pack is not None:
            self.packs.keep_leases(job.pack, job.pack.unfinished)
        lane = self.lanes[job.order[1]]
        lane.erased = union(lane.erased, [(job.seq, job.seq)])
        self.close(job.content_id, now)
        # A member of an earlier coordinator may still name it, and must then get a lease.
        self.finished.pop(job.content_id, None)

    def drop(self, job: GroupJob, now: float) -> GroupLaneState:
        """Remove a job from memory, and return its lane."""
        del self[job.content_id]
        self.key_order.drop(job)
        if job.pack is not None:
            self.packs.discard(job.pack, now)
        self.dispatcher.remove(job, now)
        if job.job_id is not None:
            self.ids.remove(job, job.job_id)
        self.doubted.pop(job, None)
        lane = self.lanes[name := job.order[1]]
        del lane.jobs[job.content_id]
        lane.jobs = lane.jobs or {}  # a dict does not shrink by itself
        self.lanes.changed.add(name)
        return lane

    # Waiting.

    def time_of(self, unix_ms: int) -> float:
        """Return a time of the wall clock in monotonic seconds."""
        return (unix_ms - self.epoch_ms) / 1000

    def row_of(self, job: GroupJob, due: float) -> WaitingRow:
        """Return the durable form of a job that waits until a time."""
        due_ms = job.not_before_ms if job.is_early else round(self.epoch_ms + 1000 * due)
        # One that waits for its key is not the first of its id yet, so no copy must wait for it.
        job_id = job.job_id if job.is_first or job.is_copy or job.attempts else None
        state = job.attempts, job.suspect, job.reason, job.error, job_id, job.is_copy
        since_ms = 0 if job.is_copy else job.since_ms
        pack = self.packs.saved(job)
        return WaitingRow((job.order[1], job.seq), job.content_id, due_ms, since_ms, *state, pack)

    def retry_row(self, job: GroupJob) -> WaitingRow:
        """Return a job with only the wait that its message does not show."""
        return self.row_of(job, job.due)._replace(due_ms=job.retry_ms(self.epoch_ms))

    def unload(self, job: GroupJob, until: float, now: float) -> None:
        """Have a waiting job read again at a time; in an ordered group with its whole lane."""
        lane = self.lanes[name := job.order[1]]
        ordered = self.dispatcher.settings.ordered
        jobs = list(lane.jobs.values()) if ordered else [job]
        rows = list(map(self.retry_row, jobs))
        for each in jobs:
            self.drop(each, now)
        lane.reopen(rows, {(name, each.seq) for each in jobs if each.contested})
        if ordered:
            lane.current = None
            self.schedule.sleep(name, until)
        else:
            self.schedule.add(name, 0)

    def _doubt(self, copies: Iterable[GroupJob]) -> None:
        for job in list(copies):
            if job in self.dispatcher.delayed:
                self.dispatcher.withdraw(job)
                self.doubted[job] = None

    def read_doubted_again(self, now: float) -> None:
        """Have the copies read again whose first may be gone."""
        while self.doubted:
            job, _ = self.doubted.popitem()
            if job.holder is not None or not job.due:  # a member has claimed it
                continue
            if job.record is None:
                self.unload(job, now, now)
            else:
                self._offer_record_again(job, now)

    def _offer_record_again(self, job: GroupJob, now: float) -> None:
        """Look for its first in memory: one that was due on disk has come back, or is gone."""
        if job.first_due_ms is not None and self.time_of(job.first_due_ms) + COPY_WAIT_S <= now:
            job.first_due_ms = None
        job.due = 0.0
        self._offer(job, now)

    def _follow_clock(self, now: float, now_ms: int) -> None:
        epoch_ms = now_ms - round(1000 * now)
        if abs(epoch_ms - self.epoch_ms) >= _CLOCK_STEP_MS:
            self.schedule.end_sleep()
            self._doubt(job for job in self.dispatcher.delayed if job.is_copy)
        self.epoch_ms = epoch_ms

    def wake(self, now: float, now_ms: int) -> None:
        """Follow the wall clock, and keep the dispatcher from ending a wait that is not over."""
        self._follow_clock(now, now_ms)
        delayed = self.dispatcher.delayed
        if self.dispatcher.settings.by_key:  # only a new read gives them a place in their keys
            self._doubt(job for job in delayed if job.is_early and job.not_before_ms <= now_ms)
        for job in (each for each in delayed if each.is_early):
            job.is_early = job.not_before_ms > now_ms
            job.due = self._end_of_delay(job, now) if job.is_early else now
        self._doubt(job for job in delayed if job.is_copy and job.due <= now)


def _as_finished(job_id: JobId, content_id: ContentId) -> FinishedIds:
    return FinishedIds(content_id, job_id.sent_ms, [job_id.key])


def _by_slot(headers: Iterable[MsgHeader], seqs: Collection[int]) -> dict[int, list[MsgHeader]]:
    """Return the headers of some sequences, given all in the order of their sequences."""
    slots = groupby(headers if seqs else (), attrgetter("seq"))
    return {seq: list(own) for seq, own in slots if seq in seqs}
