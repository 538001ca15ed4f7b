"""`OpenPacks`: makes a job of each record of the packs that a group has in memory; no I/O.

A pack is a job like any other: it holds its slot, has the payload, takes its turn in an ordered
lane, and waits on disk as one row. But when it could be delivered it is *opened* instead. Its
records then become jobs, oldest first and only as many as the members have room for; in an ordered
group one at a time. The pack is finished with its last record, and only then do peers learn that
its slot is. Whoever ignores the state of a pack therefore repeats records, and skips none.

While only members ask that take no records, packs are delivered whole. An excerpt cannot be, so it
is blocked. So is a begun pack, whose finished records would run again, until no member that takes
records has been connected for `BEGUN_WAIT_S`: blocked for ever, its other records would expire.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.erasure.orders import separable
from luxrelay.bus.records.pack import INDEX_BYTES, record_index
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.jobs.records import GroupJob, JobQueue, PackOfJobs
from luxrelay.node.core.groups.storage.saved_jobs import restore_job, save_jobs, saved_pack
from luxrelay.node.core.groups.values import JobId, JobMetadata, SavedJob, SavedPack
from luxrelay.node.core.groups.waiting.ids import JobIds
from luxrelay.node.core.groups.waiting.record_ids import RECORD_ID_BYTES
from luxrelay.node.store import StoredMessage

BEGUN_WAIT_S: Final = 60.0
"""Enough for a worker to restart."""


def records_in(message: StoredMessage) -> int:
    """Return a bit for each record that a message has; 0 unless it is a pack or an excerpt."""
    return _bits(pack_indexes(message))


class OpenPacks:
    """The packs among one group's jobs.

    Args:
        dispatcher: Gets the jobs of records.
        acknowledged: The ids that members have finished before the group knew them.
        changed: Called with each pack whose state is to be saved.
        finish: Called with the content id of each pack whose last record is finished.
        ids: Learns the ids of the records.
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
        offer: Callable[[GroupJob, float], None],
        withdrawn: Callable[[GroupJob], None],
        epoch_ms: Callable[[], int],
    ) -> None:
        self._ids = ids
        self._offer = offer
        self._withdrawn = withdrawn
        self._dispatcher = dispatcher
        self._acknowledged = acknowledged
        self._changed = changed
        self._finish = finish
        self._epoch_ms = epoch_ms
        self._packs: dict[bytes, PackOfJobs] = {}
        """By the bytes that their ids share with those of their records."""
        self.waiting = JobQueue()
        """The open packs that have further records to make jobs of."""
        self.advanced: dict[PackOfJobs, None] = {}
        """Those of which records were finished here; the driver empties it."""
        self.size_bytes = 0
        self.wake_at: float | None = None
        """When begun packs are delivered whole; `open` is due then."""

    def __len__(self) -> int:
        return len(self._packs)

    def records(self) -> list[GroupJob]:
        """Return the jobs of records; any thread may call it."""
        return [job for pack in list(self._packs.values()) for job in list(pack.jobs.values())]

    def job_of(self, record_id: ContentId) -> GroupJob | None:
        """Return the job of a record, if it has one."""
        found = self._find(record_id)
        return None if found is None else found[0].jobs.get(found[1])

    def id_of(self, record_id: ContentId) -> tuple[GroupJob, JobId] | None:
        """Return the pack and the id of an unfinished record that has one."""
        if (found := self._find(record_id)) is None:
            return None
        pack, index = found
        return (pack.job, pack.ids[index].job_id) if index in pack.ids else None

    def _find(self, record_id: ContentId) -> tuple[PackOfJobs, int] | None:
        if (pack := self._packs.get(record_id[INDEX_BYTES:])) is None:
            return None
        index = record_index(pack.job.content_id, record_id)
        return None if index is None else (pack, index)

    # Packs.

    def take(self, job: GroupJob, saved: SavedPack | None = None) -> None:
        """Take a job that the dispatcher does not have, if it is a pack; again with its payload."""
        stored = records_in(job.message)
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

    def take_ids(self, pack: PackOfJobs, records: Mapping[int, JobMetadata]) -> None:
        """Take the ids of a pack's records, once `take` has had its payload."""
        for index in records.keys() & set(_indexes(pack.unfinished)):
            pack.ids[index] = self._ids.add_record(records[index])
        self._count_bytes(pack)

    def _count_bytes(self, pack: PackOfJobs) -> None:
        message = pack.job.message
        self.size_bytes -= pack.size_bytes
        pack.size_bytes = len(message.blob or message.excerpt) + RECORD_ID_BYTES * len(pack.ids)
        self.size_bytes += pack.size_bytes

    def discard(self, pack: PackOfJobs, now: float) -> None:
        """Forget a pack and the jobs of its records."""
        self.shut(pack, now)
        for record in pack.ids.values():
            self._ids.remove_record(record)
        del self._packs[pack.job.content_id[INDEX_BYTES:]]
        self.size_bytes -= pack.size_bytes
        pack.job.pack = None  # or only the garbage collector would free its payload

    def shut(self, pack: PackOfJobs, now: float) -> None:
        """End the jobs of a pack's records, and keep their state."""
        save_jobs(pack.jobs.values(), pack.attempts, pack.states, self._epoch_ms())
        for job in pack.jobs.values():
            self._remove(job, now)
        pack.jobs = {}
        pack.unmade = pack.unfinished
        pack.is_open = False
        self.waiting.discard(pack.job)

    def _remove(self, job: GroupJob, now: float) -> None:
        self._dispatcher.remove(job, now)
        if job.job_id is not None:
            self._withdrawn(job)

    def shrink(self, pack: PackOfJobs, excerpt: StoredMessage, now: float) -> None:
        """Put an excerpt in a pack's place; the records that it omits are finished."""
        for job in (pack.job, *pack.jobs.values()):
            job.message = excerpt
        pack.stored = records_in(excerpt)
        self._count_bytes(pack)
        if not self._dispatcher.splits:
            self._offer_again(pack, now)
        self._keep(pack, pack.stored, now)

    def divide_dead(self, now: float) -> None:
        """Make a dead letter of each record of a pack that has failed whole, if each has a proof.

        Otherwise the erasure of one record would take the letter of all.
        """
        for whole in list(self._dispatcher.dead):
            pack, message = whole.pack, whole.message
            if pack is None or whole.record is not None or not pack.unfinished:
                continue
            if message.excerpt or (message.blob and separable(message.header, message.blob)):
                indexes = list(_indexes(pack.unfinished))
                state = SavedJob(reason=whole.reason, error=whole.error)
                pack.attempts = dict.fromkeys(indexes, whole.attempts)
                pack.states = dict.fromkeys(indexes, state)
                self._dispatcher.remove(whole, now)
                whole.attempts, whole.reason, pack.is_open = 0, "", True
                self._changed(whole)
                self._make(pack, indexes, now)

    # Opening.

    def open(self, now: float, held_max: int, expired_ms: int) -> None:
        """Make the jobs that the members have room for; call it before each dispatch."""
        dispatcher = self._dispatcher
        if not self._packs:
            self.wake_at = None
            return
        self._follow_members(now)
        wanted = min(held_max, sum(member.room for member in dispatcher.members))
        while dispatcher.opening or self.waiting:
            if dispatcher.opening:
                whole, _ = dispatcher.opening.popitem()
                assert whole.pack is not None
                self._begin(whole.pack, now)
                continue
            pack = self.waiting.first().pack
            assert pack is not None
            if pack.job.expires_ms <= expired_ms:  # the jobs of its records would only take memory
                self.waiting.discard(pack.job)
                dispatcher.expired[pack.job] = None
                continue
            # So many go before every later message, which therefore overtakes no record.
            if (count := wanted - dispatcher.ready.count_up_to(pack.job)) <= 0:
                return
            self._make(pack, islice(_indexes(pack.unmade), count), now)

    def _follow_members(self, now: float) -> None:
        dispatcher = self._dispatcher
        members = dispatcher.members
        splits = any(x.takes_records and (x.window or x.jobs) for x in members)
        if splits != dispatcher.splits and (splits or any(x.window for x in members)):
            dispatcher.splits = splits
            for pack in self._packs.values():
                self._offer_again(pack, now)
        if dispatcher.splits or not members or any(x.takes_records for x in members):
            dispatcher.holds_begun = True
            self.wake_at = None
        elif dispatcher.holds_begun:
            self._wait_for_member(now)

    def _wait_for_member(self, now: float) -> None:
        """Let begun packs go whole once the wait for a member that takes records is over."""
        if self.wake_at is None:
            self.wake_at = now + BEGUN_WAIT_S
        elif self.wake_at <= now:
            self._dispatcher.holds_begun = False
            self.wake_at = None
            for pack in self._packs.values():
                if pack.job in self._dispatcher.blocked:
                    self._offer_again(pack, now)

    def _offer_again(self, pack: PackOfJobs, now: float) -> None:
        if pack.is_open or self._dispatcher.is_queued(pack.job):
            self.shut(pack, now)
            self._dispatcher.remove(pack.job, now)
            self._dispatcher.add(pack.job, now)

    def _begin(self, pack: PackOfJobs, now: float) -> None:
        dispatcher = self._dispatcher
        pack.is_open = True
        if not pack.unfinished:
            self._finish(pack.job.content_id, now)
        elif not dispatcher.splits:
            what = "were erased" if pack.job.message.excerpt else "have run"
            detail = f"some records of its pack {what}, and no member takes single records"
            dispatcher.block(pack.job, "payload", detail)
        elif dispatcher.settings.ordered:
            self._make(pack, islice(_indexes(pack.unmade), 1), now)
        else:
            self.waiting.add(pack.job)
            # Their reservations and delays run from now, however many others go before them.
            self._make(pack, sorted(pack.attempts.keys() | pack.states.keys()), now)

    def _make(self, pack: PackOfJobs, indexes: Iterable[int], now: float) -> None:
        whole, epoch_ms, finished = pack.job, self._epoch_ms(), 0
        time_ms, name, seq, pack_id = whole.order
        for index in indexes:
            pack.unmade &= ~(1 << index)
            order = time_ms, name, seq, ContentId(pack_id + index.to_bytes(INDEX_BYTES))
            job = GroupJob(whole.message, order, whole.late, pack=pack, record=index)
            if job.content_id in self._acknowledged:
                finished |= 1 << index
                continue
            if (record := pack.ids.get(index)) is not None:
                if record.is_finished:
                    self._ids.duplicates += 1
                    finished |= 1 << index
                    continue
                self._ids.add(job, record.job_id)
                job.first_due_ms = record.first_due_ms
            if pack.attempts or pack.states:
                attempts = pack.attempts.pop(index, 0)
                restore_job(job, attempts, pack.states.pop(index, None), now, epoch_ms)
            pack.jobs[index] = job
            self._offer(job, now)
        if not pack.unmade:
            self.waiting.discard(whole)
        if finished:
            self.advanced[pack] = None
            self._keep(pack, ~finished, now)

    # The end of records.

    def finish(self, record_id: ContentId, now: float) -> bool:
        """End a record that was acknowledged or made a dead letter; False for an unknown id."""
        if (found := self._find(record_id)) is None:
            return False
        pack, index = found
        self.advanced[pack] = None
        self._end(pack, index, now)
        self._go_on(pack, now)
        return True

    def _keep(self, pack: PackOfJobs, unfinished: int, now: float) -> None:
        for index in _indexes(pack.unfinished & ~unfinished):
            self._end(pack, index, now)
        self._go_on(pack, now)

    def _end(self, pack: PackOfJobs, index: int, now: float) -> None:
        pack.unfinished &= ~(1 << index)
        if (record := pack.ids.pop(index, None)) is not None:
            self._ids.remove_record(record)
        if (job := pack.jobs.pop(index, None)) is not None:
            self._remove(job, now)
            return
        pack.unmade &= pack.unfinished
        pack.attempts.pop(index, None)
        pack.states.pop(index, None)
        if not pack.unmade:
            self.waiting.discard(pack.job)

    def _go_on(self, pack: PackOfJobs, now: float) -> None:
        self._changed(pack.job)
        if not pack.unfinished:
            self._finish(pack.job.content_id, now)
        elif pack.is_open and not pack.jobs and self._dispatcher.settings.ordered:
            self._dispatcher.opening[pack.job] = None

    # Peers.

    def merge(self, pack: PackOfJobs, theirs: SavedPack, now: float) -> bool:
        """Take what a peer knows of a pack's records; return whether any of it was news."""
        is_news = bool(pack.unfinished & ~theirs.unfinished)
        for index, attempts in theirs.attempts.items():
            is_news |= self._merge_failure(pack, index, attempts, theirs.states[index], now)
        if is_news:
            self._keep(pack, theirs.unfinished, now)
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


def _bits(indexes: Iterable[int]) -> int:
    if isinstance(indexes, range):
        return (1 << indexes.stop) - (1 << indexes.start)
    return sum(1 << index for index in indexes)


def _indexes(bits: int) -> Iterator[int]:
    """Yield the positions of the set bits, ascending."""
    while bits:
        lowest = bits & -bits
        yield lowest.bit_length() - 1
        bits ^= lowest
