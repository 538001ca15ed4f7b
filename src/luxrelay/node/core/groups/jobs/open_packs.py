"""`OpenPacks`: makes a job of each record of the packs that a group has in memory; no I/O.

A pack is a job like any other: it holds its slot, has the payload, takes its turn in an ordered
lane, and waits on disk as one row. But when it could be delivered it is *opened* instead. Its
records then become jobs, oldest first and only as many as the members have room for, unless
`KeyLines` holds them. Those that need nothing of their own share one job, a *run*. The pack is
finished with its last record, and only then do peers learn that its slot is. Whoever ignores the
state of a pack therefore repeats records, and skips none.

While only members ask that take no records, packs are delivered whole. An excerpt cannot be, so it
is blocked. So is a begun pack, whose finished records would run again, until no member that takes
records has been connected for `BEGUN_WAIT_S`: blocked for ever, its other records would expire.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.erasure.orders import separable
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.index_sets import bits_of, indexes_of, lowest
from luxrelay.bus.records.pack import INDEX_BYTES, record_index
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.jobs.records import GroupJob, JobQueue, MemberRecord, PackOfJobs
from luxrelay.node.core.groups.keys.lines import KeyLines
from luxrelay.node.core.groups.storage.saved_jobs import restore_job, save_jobs, saved_pack
from luxrelay.node.core.groups.values import FinishedIds, JobId, PackIds, SavedJob, SavedPack
from luxrelay.node.core.groups.waiting.ids import JobIds
from luxrelay.node.core.groups.waiting.record_ids import RECORD_ID_BYTES
from luxrelay.node.store import StoredMessage

BEGUN_WAIT_S: Final = 60.0
"""Enough for a worker to restart."""
OPENED_MAX: Final = 2048
"""The most records that one call of `OpenPacks.open` looks at, so that the relay's loop goes on."""


def records_in(message: StoredMessage) -> int:
    """Return a bit for each record that a message has; 0 unless it is a pack or an excerpt."""
    return bits_of(pack_indexes(message))


def _repeats_in(pack: PackOfJobs) -> int:
    """Return the records whose ids have run."""
    return bits_of(index for index, record in pack.ids.items() if record.is_finished)


class OpenPacks:
    """The packs among one group's jobs.

    Args:
        dispatcher: Gets the jobs of records.
        acknowledged: The ids that members have finished before the group knew them.
        changed: Called with each pack whose state is to be saved.
        finish: Called with the content id of each pack whose last record is finished.
        ids: Learns the ids of the records.
        lines: Decides which records wait for others.
        has_run: Called with a pack and the unique ids for which its records have run.
        offer: Called with each new job of a record, to give it to the dispatcher.
        withdrawn: Called with each such job that has an id, when it leaves.
        epoch_ms: Returns the Unix milliseconds at which the monotonic clock was 0.

    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        acknowledged: Container[ContentId],
        *,
        changed: Callable[[GroupJob], None],
        finish: Callable[[ContentId, float], None],
        ids: JobIds,
        lines: KeyLines,
        has_run: Callable[[GroupJob, FinishedIds, float], None],
        offer: Callable[[GroupJob, float], None],
        withdrawn: Callable[[GroupJob], None],
        epoch_ms: Callable[[], int],
    ) -> None:
        self._ids = ids
        self._lines = lines
        self._has_run = has_run
        self._offer = offer
        self._withdrawn = withdrawn
        self._dispatcher = dispatcher
        self._acknowledged = acknowledged
        self._changed = changed
        self._finish = finish
        self._epoch_ms = epoch_ms
        self._packs: dict[bytes, PackOfJobs] = {}
        """Finds the packs by the bytes that their ids share with those of their records."""
        self.waiting = JobQueue()
        """The open packs that have further records to make jobs of."""
        self.advanced: dict[PackOfJobs, None] = {}
        """The packs of which records were finished here, until `take_advanced`."""
        self._splits = True
        """False while packs are delivered whole."""
        self._holds_begun = True
        """Meanwhile, whether begun packs wait for a member that takes records."""
        self.size_bytes = 0
        self.wake_at: float | None = None
        """When begun packs are delivered whole; `open` is due then."""

    def __len__(self) -> int:
        return len(self._packs)

    def take_advanced(self) -> Iterable[PackOfJobs]:
        """Return and forget `advanced`."""
        advanced, self.advanced = self.advanced, {}
        return advanced

    def records(self) -> list[GroupJob]:
        """Return the jobs and runs of records; any thread may call it."""
        return [job for pack in list(self._packs.values()) for job in pack.made]

    def job_of(self, record_id: ContentId) -> GroupJob | None:
        """Return the job of a record, if it has one; a record of a run gets its own."""
        if (found := self.find(record_id)) is None:
            return None
        pack, index = found
        self._single_out(pack, 1 << index)
        return pack.jobs.get(index)

    def single_out(self, record_ids: Iterable[ContentId]) -> None:
        """Give those of some records that are in runs jobs of their own."""
        records = defaultdict[PackOfJobs, int](int)
        for pack, index in filter(None, map(self.find, record_ids)):
            records[pack] |= 1 << index
        for pack, own in records.items():
            self._single_out(pack, own)

    def _single_out(self, pack: PackOfJobs, records: int) -> None:
        for run in [each for each in pack.runs if each.run & records]:
            self._dispatcher.divide(run, records)

    def id_of(self, record_id: ContentId) -> tuple[GroupJob, JobId] | None:
        """Return the pack and the id of an unfinished record, unless that id is unique."""
        if (found := self.find(record_id)) is None:
            return None
        pack, index = found
        return (pack.job, pack.ids[index].job_id) if index in pack.ids else None

    def find(self, record_id: ContentId) -> tuple[PackOfJobs, int] | None:
        """Return the pack and the index of a record, if that pack is in memory."""
        if (pack := self._packs.get(record_id[INDEX_BYTES:])) is None:
            return None
        index = record_index(pack.job.content_id, record_id)
        return None if index is None else (pack, index)

    # Packs.

    def take(self, job: GroupJob, saved: SavedPack | None = None, stored: int = 0) -> None:
        """Take a job that the dispatcher does not have, if it is a pack; again with its payload."""
        stored = stored or records_in(job.message)
        if (pack := job.pack) is None:
            if not stored and saved is None:
                return
            pack = job.pack = PackOfJobs(job, stored if saved is None else saved.unfinished)
            self._packs[job.content_id[INDEX_BYTES:]] = pack
        if saved is not None:
            pack.attempts = dict(saved.attempts)
            pack.states = dict(saved.states)
        if stored:
            pack.stored = stored
            pack.keep(stored)
            self._count_bytes(pack)

    def take_ids(self, pack: PackOfJobs, ids: PackIds) -> None:
        """Take the ids of a pack's records, once `take` has had its payload."""
        self.watch_ids(ids.keys.values())
        self._ids.add_pack(pack, ids, watched=self._dispatcher.was_named(pack.job))
        self._count_bytes(pack)

    def watch_ids(self, keys: Collection[bytes]) -> None:
        """Record that other jobs have these ids; a record's job is then the first of its id."""
        found = self._ids.watch(keys)
        self.single_out(id_of_job(pack.job.content_id, index) for pack, index in found)
        for pack, index in found:
            if (job := pack.jobs.get(index)) is not None:
                self._ids.add(job, pack.ids[index].job_id)
                job.is_first = True

    def drop_repeats(self, pack: PackOfJobs) -> None:
        """Finish the records of a pack that is not open whose ids have run."""
        repeats = _repeats_in(pack)
        self._ids.duplicates += repeats.bit_count()
        self._ids.remove_records(pack, repeats)
        pack.keep(~repeats)

    def _count_bytes(self, pack: PackOfJobs) -> None:
        message = pack.job.message
        self.size_bytes -= pack.size_bytes
        ids_bytes = RECORD_ID_BYTES * (len(pack.ids) + len(pack.unique_ids))
        pack.size_bytes = len(message.blob or message.excerpt) + ids_bytes
        self.size_bytes += pack.size_bytes

    def discard(self, pack: PackOfJobs, now: float) -> None:
        """Forget a pack and the jobs of its records."""
        self.shut(pack, now)
        self._ids.remove_records(pack, pack.unfinished)
        del self._packs[pack.job.content_id[INDEX_BYTES:]]
        self.size_bytes -= pack.size_bytes
        pack.job.pack = None  # or only the garbage collector would free its payload

    def shut(self, pack: PackOfJobs, now: float) -> None:
        """End the jobs of a pack's records, and keep their state."""
        save_jobs(pack.made, pack.attempts, pack.states, self._epoch_ms())
        for job in pack.made:
            self._remove(job, now)
        pack.jobs = {}
        pack.runs = {}
        pack.unmade = pack.unfinished
        pack.is_open = False
        self.waiting.discard(pack.job)
        self._lines.hold_again(pack.job, pack.unfinished)

    def _remove(self, job: GroupJob, now: float) -> None:
        self._dispatcher.remove(job, now)
        if job.job_id is not None:
            self._withdrawn(job)

    def shrink(self, pack: PackOfJobs, excerpt: StoredMessage, now: float) -> None:
        """Put an excerpt in a pack's place; the records that it omits are finished."""
        pack.stored = records_in(excerpt)
        self.keep_leases(pack, ~pack.stored)
        for job in pack.job.parts:
            job.message = excerpt
        self._count_bytes(pack)
        if not self._splits:
            self._offer_again(pack, now)
        self._give_up(pack, ~pack.stored, now)

    def keep_leases(self, pack: PackOfJobs, records: int) -> None:
        """Let the members that have some erased records keep their keys until they are done."""
        if (message := self._lines.get(pack.job)) is None:
            return
        self._single_out(pack, records & message.begun)
        for index in indexes_of(records & message.begun):
            if (job := pack.jobs.get(index)) is not None and job.holder is not None:
                self._dispatcher.make_bare(job, void=True, key=message.key_at(index))

    def divide_dead(self, now: float) -> None:
        """Make a dead letter of each record of a pack that has failed whole, if each has a proof.

        Otherwise the erasure of one record would take the letter of all.
        """
        for whole in list(self._dispatcher.dead):
            pack, message = whole.pack, whole.message
            if pack is None or whole.record is not None or not pack.unfinished:
                continue
            if message.excerpt or (message.blob and separable(message.header, message.blob)):
                indexes = indexes_of(pack.unfinished)
                state = SavedJob(reason=whole.reason, error=whole.error)
                pack.attempts = dict.fromkeys(indexes, whole.attempts)
                pack.states = dict.fromkeys(indexes, state)
                self._dispatcher.remove(whole, now)
                whole.attempts, whole.reason, pack.is_open = 0, "", True
                self._changed(whole)
                self._make(pack, pack.unfinished, now)

    # Opening.

    def open(self, now: float, held_max: int, expired_ms: int) -> bool:
        """Make the jobs that the members have room for; return False if it has stopped early."""
        dispatcher = self._dispatcher
        if not self._packs:
            self.wake_at = None
            return True
        self._follow_members(now)
        wanted = min(held_max, sum(member.room for member in dispatcher.members))
        least = OPENED_MAX if dispatcher.gives_whole_packs else 0
        left = OPENED_MAX
        while dispatcher.opening or self.waiting:
            if dispatcher.opening:
                self._begin(dispatcher.take_pack(), now)
                continue
            pack = self.waiting.first().pack
            assert pack is not None
            if pack.job.expires_ms <= expired_ms:  # the jobs of its records would only take memory
                self.waiting.discard(pack.job)
                dispatcher.expire(pack.job)
                continue
            # So many go before every later message, which therefore overtakes no record.
            if (count := wanted - dispatcher.ready.count_up_to(pack.job)) <= 0:
                break
            if left <= 0:  # copies take no room, so the members' windows are no bound
                return False
            records = lowest(pack.free, max(count, least))
            left -= records.bit_count()
            self._make(pack, records, now)
        return True

    def allow(self, pack: PackOfJobs, late: int = 0) -> None:
        """Have the records delivered that are no longer `PackOfJobs.held`, some of them as late."""
        pack.late |= late
        if pack.is_open and pack.free:
            self._dispatcher.reopen(pack.job)

    def _follow_members(self, now: float) -> None:
        members = self._dispatcher.members
        splits = any(x.takes_records and (x.window or x.jobs) for x in members)
        if splits != self._splits and (splits or any(x.window for x in members)):
            self._splits = splits
            for pack in self._packs.values():
                self._offer_again(pack, now)
        if self._splits or not members or any(x.takes_records for x in members):
            self._holds_begun = True
            self.wake_at = None
        elif self._holds_begun:
            self._wait_for_member(now)

    def _wait_for_member(self, now: float) -> None:
        """Let begun packs go whole once the wait for a member that takes records is over."""
        if self.wake_at is None:
            self.wake_at = now + BEGUN_WAIT_S
        elif self.wake_at <= now:
            self._holds_begun = False
            self.wake_at = None
            for pack in self._packs.values():
                if pack.job in self._dispatcher.blocked:
                    self._offer_again(pack, now)

    def _offer_again(self, pack: PackOfJobs, now: float) -> None:
        if pack.is_open or self._dispatcher.is_queued(pack.job):
            self.shut(pack, now)
            self._dispatcher.remove(pack.job, now)
            self._dispatcher.add(pack.job, now)

    def _why_not_whole(self, pack: PackOfJobs) -> str:
        """Return what keeps a pack from being delivered whole; empty if nothing does."""
        if self._dispatcher.settings.by_key:
            return "the records of its pack run in the order of their keys"
        if pack.job.message.excerpt:
            return "some records of its pack were erased"
        is_begun = pack.is_open or (self._holds_begun and pack.is_begun)
        return "some records of its pack have run" if is_begun else ""

    def _begin(self, whole: GroupJob, now: float) -> None:
        dispatcher, pack = self._dispatcher, whole.pack
        assert pack is not None
        obstacle = self._why_not_whole(pack)
        if not (self._splits or obstacle):
            dispatcher.enqueue(whole)
            return
        pack.is_open = True
        if not pack.unfinished:
            self._finish(whole.content_id, now)
        elif not self._splits:
            dispatcher.block(whole, "payload", f"{obstacle}, and no member takes single records")
        elif dispatcher.settings.ordered:
            if whole not in self._lines:
                self._lines.add_lane(whole, pack.unfinished)
            self._make(pack, pack.free, now)
        else:
            if whole not in self.waiting:
                self.waiting.add(whole)
            # Their delays run from now, however many others go before them.
            self._make(pack, pack.free & bits_of([*pack.attempts, *pack.states]), now)

    def _make(self, pack: PackOfJobs, records: int, now: float) -> None:
        """Offer unmade records, as one run if they need nothing of their own."""
        single, finished = records, 0
        if not self._dispatcher.was_named(pack.job):
            single &= pack.late | pack.with_state(records)
        for job in pack.make(records & ~single):
            self._offer(job, now)
        has_repeats = False
        for index in indexes_of(single):
            if id_of_job(pack.job.content_id, index) in self._acknowledged:
                finished |= 1 << index
            elif (record := pack.ids.get(index)) is not None and record.is_finished:
                has_repeats = True
            else:
                self._offer(self._make_job(pack, index, now), now)
        if has_repeats:  # all at once, since they need no turn in their key or lane
            repeats = _repeats_in(pack) & pack.unmade & ~finished
            self._ids.duplicates += repeats.bit_count()
            finished |= repeats
        if not pack.free:
            self.waiting.discard(pack.job)
        if finished:
            self._finish_records(pack, finished, now)

    def _make_job(self, pack: PackOfJobs, index: int, now: float) -> GroupJob:
        job = pack.make_job(index)
        if (record := pack.ids.get(index)) is not None:
            self._ids.add(job, record.job_id)
            job.first_due_ms = record.first_due_ms
        if pack.attempts or pack.states:
            attempts = pack.attempts.pop(index, 0)
            restore_job(job, attempts, pack.states.pop(index, None), now, self._epoch_ms())
        return job

    # The end of records.

    def finish_runs(
        self,
        member: MemberRecord,
        ids: Iterable[ContentId],
        records: Mapping[ContentId, int],
        now: float,
    ) -> list[ContentId]:
        """End what a member acknowledges of its runs; return the ids of the other jobs."""
        finished, others = self._in_runs(member, ids, records)
        for pack, done in finished.items():
            self._finish_records(pack, done, now)
        return others

    def release_runs(
        self, member: MemberRecord, records: Mapping[ContentId, int], now: float
    ) -> list[ContentId]:
        """Take back what a member releases of its runs; return the ids of the other jobs."""
        released, others = self._in_runs(member, (), records)
        for pack, own in released.items():
            self._shorten_runs(pack, own, now)
            pack.unmade |= own
            self._lines.hold_again(pack.job, own)
            self.allow(pack)
        return others

    def _shorten_runs(self, pack: PackOfJobs, records: int, now: float) -> None:
        for run in [each for each in pack.runs if each.run & records]:
            self._dispatcher.shorten(run, records, now)

    def _in_runs(
        self, member: MemberRecord, ids: Iterable[ContentId], records: Mapping[ContentId, int]
    ) -> tuple[Mapping[PackOfJobs, int], list[ContentId]]:
        """Return which of some jobs are in a member's runs, and the ids of the others."""
        own = defaultdict[PackOfJobs | None, int](int)
        for run in member.runs:
            own[run.pack] |= run.run
        finished, others = defaultdict[PackOfJobs, int](int), []
        for each in ids:
            if own and (found := self.find(each)) and own[found[0]] >> found[1] & 1:
                finished[found[0]] |= 1 << found[1]
            else:
                others.append(each)
        for pack_id, named in records.items():
            pack = self._packs.get(pack_id[INDEX_BYTES:])
            in_runs = named & own[pack] if pack and pack.job.content_id == pack_id else 0
            if pack and in_runs:
                finished[pack] |= in_runs
            others += (id_of_job(pack_id, index) for index in indexes_of(named ^ in_runs))
        return finished, others

    def finish(self, record_id: ContentId, now: float) -> bool:
        """End a record that was acknowledged or made a dead letter; False for an unknown id."""
        if (found := self.find(record_id)) is None:
            return False
        self._finish_records(found[0], 1 << found[1], now)
        return True

    def _finish_records(self, pack: PackOfJobs, records: int, now: float) -> None:
        self.advanced[pack] = None
        self.finish_unique_ids(pack, records, now)
        self._end(pack, records, now)

    def finish_unique_ids(self, pack: PackOfJobs, records: int, now: float) -> None:
        """Forget the ids of records that have run, and have the unique ones remembered."""
        if keys := self._ids.remove_records(pack, records):
            self._has_run(pack.job, FinishedIds(pack.job.content_id, pack.sent_ms, keys), now)

    def _give_up(self, pack: PackOfJobs, records: int, now: float) -> None:
        """End records that have not run here, so that their ids are not remembered for it."""
        self._ids.remove_records(pack, records & pack.unfinished)
        self._end(pack, records, now)

    def _end(self, pack: PackOfJobs, records: int, now: float) -> None:
        records &= pack.unfinished
        pack.unfinished ^= records
        pack.unmade &= pack.unfinished
        self._shorten_runs(pack, records, now)
        self._lines.end(pack.job, records)
        if pack.jobs or pack.attempts or pack.states:
            for index in indexes_of(records & bits_of([*pack.jobs, *pack.attempts, *pack.states])):
                self._forget(pack, index, now)
        if not pack.free:
            self.waiting.discard(pack.job)
        self._changed(pack.job)
        if not pack.unfinished:
            self._finish(pack.job.content_id, now)

    def _forget(self, pack: PackOfJobs, index: int, now: float) -> None:
        if (job := pack.jobs.pop(index, None)) is not None:
            self._remove(job, now)
        pack.attempts.pop(index, None)
        pack.states.pop(index, None)

    # Peers.

    def merge(self, pack: PackOfJobs, theirs: SavedPack, now: float) -> bool:
        """Take what a peer knows of a pack's records; return whether any of it was news."""
        is_news = bool(pack.unfinished & ~theirs.unfinished)
        self._single_out(pack, bits_of(theirs.attempts))
        for index, attempts in theirs.attempts.items():
            is_news |= self._merge_failure(pack, index, attempts, theirs.states[index], now)
        if is_news:
            self._give_up(pack, ~theirs.unfinished, now)
        return is_news

    def _merge_failure(
        self, pack: PackOfJobs, index: int, attempts: int, state: SavedJob, now: float
    ) -> bool:
        dispatcher = self._dispatcher
        if (job := pack.jobs.get(index)) is None:
            if not pack.unmade >> index & 1 or pack.attempts.get(index, 0) >= attempts:
                return False
            pack.attempts[index] = attempts
            pack.states[index] = state
            return True
        # The other side of a split takes a member that works here for dead.
        if job.attempts >= attempts or job.holder in dispatcher.members:
            return False
        dispatcher.remove(job, now)
        restore_job(job, attempts, state, now, self._epoch_ms())
        dispatcher.add(job, now)
        return True

    def saved(self, job: GroupJob) -> SavedPack | None:
        """Return the durable form of a pack's records; None for any other job."""
        if job.pack is None or job.record is not None:
            return None
        return saved_pack(job, job.pack, self._epoch_ms())
