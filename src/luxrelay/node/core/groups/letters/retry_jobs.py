"""`RetryJobs`: gives the dispatcher the jobs of a group's retries; no I/O.

Such a job has the original's header and id, but is in no lane, so the group's progress knows
nothing of it. Only the next few are in memory, one for each lane or key of an ordered group.

A key that is parked for a letter stays parked until the retry ends, which alone keeps its order.
Any other retry is out of order, and only must not run beside a job of its lane or key. So it waits
while a member has one, and then holds the others back as a bare lease does.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container
from heapq import heappop, heappush
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.jobs.records import GroupJob, MemberRecord
from luxrelay.node.core.groups.letters.retries import Retries
from luxrelay.node.core.groups.values import Retry
from luxrelay.node.store import StoredMessage

LOADED_MAX: Final = 256
LOADED_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most retries, and bytes of them, that a group has in memory. A job keeps its payload, since a
member could not fetch that of an expired message."""


class RetryJobs:
    """The retries of one group that are in memory, and the order in which the others follow."""

    def __init__(self, dispatcher: Dispatcher, retries: Retries) -> None:
        self._dispatcher = dispatcher
        self._retries = retries
        self._version = 0
        self._lines = defaultdict[bytes, list[tuple[bytes, ContentId]]](list)
        """Maps each turn's key to a heap of the places and letters; some may have ended."""
        self._due: list[tuple[int, bytes, bytes]] = []
        """A heap of the times, places and keys at which a line is to be looked at."""
        self._loaded: dict[GroupJob, Retry] = {}
        self._waiting: dict[GroupJob, None] = {}
        """The retries that the dispatcher does not have yet."""
        self._doubted: set[GroupJob] = set()
        self._size_bytes = 0
        self.by_id: dict[ContentId, GroupJob] = {}
        self.keys: set[bytes] = set()
        """The lanes or keys of the jobs in memory; in a group without an order, their ids."""

    def row_of(self, job: GroupJob) -> Retry:
        """Return the retry of a job that is in memory."""
        return self._loaded[job]

    def key_of(self, retry: Retry) -> bytes:
        """Return what a retry has in common with the jobs beside which it may not run."""
        settings = self._dispatcher.settings
        if settings.ordered:
            return retry.job_lane
        return (settings.by_key and retry.key) or retry.job_id

    # Loading.

    def wake_ms(self) -> int | None:
        """Return when `take_due` may have something, in Unix milliseconds."""
        has_room = len(self._loaded) < LOADED_MAX and self.room_bytes > 0
        return self._due[0][0] if self._due and has_room and self._dispatcher.members else None

    @property
    def room_bytes(self) -> int:
        """How many more bytes may be loaded."""
        return LOADED_BYTES_MAX - self._size_bytes

    def take_due(self, now_ms: int) -> list[Retry]:
        """Return the next retries; each needs `add` or `put_off`, unless it ends."""
        found: dict[bytes, Retry] = {}
        room = LOADED_MAX - len(self._loaded)
        while self._due and self._due[0][0] <= now_ms and len(found) < room:
            _, _, key = heappop(self._due)
            if (first := self._first_of(key)) is not None and first.due_ms <= now_ms:
                found[key] = first
        return list(found.values())

    def put_off(self, retry: Retry, until_ms: int = 0) -> None:
        """Have a result of `take_due` come again."""
        heappush(self._due, (until_ms, retry.order, self.key_of(retry)))

    def add(self, retry: Retry, message: StoredMessage, *, late: bool) -> None:
        """Make the job of a result of `take_due`."""
        header = message.header
        # The ending tells it from the original, which a reset may have put in the same queue.
        name = ContentId(retry.order[-HASH_BYTES - INDEX_BYTES :] + b"retry")
        order = header.timestamp, header.namespace_id, header.seq, name
        job = GroupJob(message, order, late, retry.attempts, record=retry.record)
        job.content_id = retry.job_id
        job.is_retry = job.may_repeat = True
        self._loaded[job] = retry
        self._waiting[job] = None
        self.by_id[job.content_id] = job
        self.keys.add(self.key_of(retry))
        self._size_bytes += _size_of(job)

    def _first_of(self, key: bytes) -> Retry | None:
        """Return the oldest pending retry of a key, unless the key has a job."""
        line = self._lines[key]
        while line and self._retries.of_letter(line[0][1]) is None:
            heappop(line)
        if not line:
            del self._lines[key]
        return self._retries.of_letter(line[0][1]) if line and key not in self.keys else None

    def _schedule(self, key: bytes) -> None:
        if (first := self._first_of(key)) is not None:
            self.put_off(first, first.due_ms)

    def unload(self, job: GroupJob, now: float) -> None:
        """Take a job out of memory; if its retry is still pending, it is loaded again."""
        key = self.key_of(self._loaded.pop(job))
        self._dispatcher.remove(job, now)
        self._waiting.pop(job, None)
        self._doubted.discard(job)
        self.by_id.pop(job.content_id, None)
        self.keys.discard(key)
        self._size_bytes -= _size_of(job)
        self._schedule(key)

    def doubt(self) -> None:
        """Have each job checked again before its next delivery, as something has been deleted."""
        self._doubted.update(self._loaded)

    # Running.

    def offered(self, job_id: ContentId) -> GroupJob | None:
        """Return the job with an id, if the dispatcher has it."""
        job = self.by_id.get(job_id)
        return None if job in self._waiting else job

    def acknowledge(self, member: MemberRecord, job_id: ContentId, now: float) -> bool:
        """End the retries of a job that has succeeded; return whether the member had one."""
        job = self.by_id.get(job_id)
        if job is not None and job.holder is member:
            self.end(job, now, is_done=True)
            return True
        # While another member runs it, the next job of its key must not begin.
        if job_id in self._retries and (job is None or job.holder is None):
            self._retries.end(self._retries.of_job(job_id), is_done=True)
        return False

    def end(self, job: GroupJob, now: float, *, is_done: bool) -> None:
        """End a job, and all retries of it."""
        self._retries.end(self._retries.of_job(job.content_id), is_done=is_done)
        self.unload(job, now)

    def offer(
        self, leased: Callable[[Collection[bytes]], Container[bytes]], now: float, epoch_ms: int
    ) -> None:
        """Follow what has changed, and let the jobs begin that may; call it before a dispatch.

        ``leased`` returns the ids of what members have, and which of some lanes or keys they have.
        """
        for job in list(self._loaded):
            self._follow_job(job, now, epoch_ms)
        if self._dispatcher.members:  # or the heaps would grow at a relay that never takes any
            self._follow_rows()
        taken = leased(self.keys) if self._waiting else ()
        for job in list(self._waiting):
            lease = self._dispatcher.bare.get(job.content_id)
            is_running = lease is not None and not lease.is_void  # since before a failover
            is_free = job.content_id not in taken and self.key_of(self._loaded[job]) not in taken
            if is_running or is_free:
                del self._waiting[job]
                self._dispatcher.add(job, now)

    def _follow_job(self, job: GroupJob, now: float, epoch_ms: int) -> None:
        retry = self._retries.of_letter(self._loaded[job].letter_id)
        # A job that waits for its next attempt leaves memory, or a few could keep all others out.
        is_delayed = job in self._dispatcher.delayed
        if retry is not None and (is_delayed or job.attempts > retry.attempts):
            attempts = max(job.attempts, retry.attempts)
            self._retries.merge([retry._replace(attempts=attempts, due_ms=job.retry_ms(epoch_ms))])
        if job.holder is None and (retry is None or is_delayed or job in self._doubted):
            self.unload(job, now)

    def _follow_rows(self) -> None:
        changed = self._retries.since(self._version)
        self._version = self._retries.version
        for retry in changed:
            line = self._lines[self.key_of(retry)]
            entry = retry.order, retry.letter_id
            if not retry.has_ended and entry not in line[:1]:
                heappush(line, entry)
        for key in set(map(self.key_of, changed)):
            self._schedule(key)


def _size_of(job: GroupJob) -> int:
    return len(job.message.blob or job.message.excerpt)
