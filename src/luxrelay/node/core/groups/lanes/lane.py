"""`GroupLaneState`: all that a group knows of one lane, and its durable form."""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, union, within
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.lanes.progress import LaneProgress
from luxrelay.node.core.groups.storage.saved_jobs import save_jobs, saved_pack
from luxrelay.node.core.groups.values import (
    LostJobs,
    OnDisk,
    SavedJob,
    SavedLane,
    SavedPack,
    Slot,
    WaitingRow,
)

CONTESTED_MAX: Final = 256
"""Finished contents of contested slots that a lane remembers; a restart may repeat further ones.
Also the jobs that an ordered lane keeps back for older ones; further ones go by their sequences."""
_NONE: Final[Mapping[Any, Any]] = {}
"""Shared by all saved lanes, of which a group has as many as the store has senders."""
_NO_ROWS: Final = OnDisk()


@dataclass(slots=True)
class GroupLaneState:
    """The progress of a lane, and its jobs."""

    progress: LaneProgress
    jobs: dict[ContentId, GroupJob] = field(default_factory=dict)
    attempts: Mapping[int, int] = field(default_factory=lambda: _NONE)
    """The attempts of sequences that have failed and have not been read again yet."""
    saved_jobs: Mapping[int, SavedJob] = field(default_factory=lambda: _NONE)
    """What else is known of them, and of those that were delayed."""
    packs: Mapping[ContentId, SavedPack] = field(default_factory=lambda: _NONE)
    """What is left of the packs in such sequences."""
    only: dict[int, set[ContentId]] = field(default_factory=dict)
    """Maps each slot that has gained contents since it was read to those new contents."""
    contested: Mapping[ContentId, float] = field(default_factory=lambda: _NONE)
    """When contents of slots with several were finished. A comparison takes them for new."""
    current: GroupJob | None = None
    """In an ordered group, this is the lane's one job that the dispatcher has."""
    last_read: tuple[int, int] = (0, 0)
    """The last slot that was read, and its oldest message's time in the order of delivery."""
    has_more: bool = False
    """Its next read is due, and not kept back by a missing message."""
    begun_ms: int = 0
    """In an ordered group, that time of the newest job that has begun in a contested slot."""
    on_disk: OnDisk = _NO_ROWS
    unreported: Sequence[LostJobs] = ()
    given_up_to: int = 0
    """An ordered group no longer waits for those of them up to this sequence."""
    erased: SeqRanges = ()

    @classmethod
    def load(cls, name: NamespaceId, saved: SavedLane, now: float) -> GroupLaneState:
        """Return a lane whose unfinished sequences are to be read again."""
        progress = LaneProgress(
            name, saved.checkpoint, lost=saved.lost, elsewhere=saved.elsewhere, extent=saved.extent
        )
        if unread := saved.in_memory if saved.on_disk.rows else saved.unfinished:
            progress.reopen(unread)
        return cls(
            progress,
            attempts=saved.attempts or _NONE,
            saved_jobs=saved.jobs or _NONE,
            packs={each.content_id: each for each in saved.packs} or _NONE,
            only={seq: set(ids) for seq, ids in saved.only.items()},
            contested=dict.fromkeys(saved.contested, now) or _NONE,
            on_disk=saved.on_disk,
            unreported=saved.unreported,
        )

    def saved(self, epoch_ms: int) -> SavedLane:
        """Return the durable state; the monotonic clock was 0 at ``epoch_ms``."""
        attempts, jobs = dict(self.attempts), dict(self.saved_jobs)
        only = {seq: set(ids) for seq, ids in self.only.items()}
        progress, slots = self.progress, {x.seq for x in self.jobs.values() if x.contested}
        only |= {x: set() for x in slots - only.keys() if not inside(progress.unread, x)}
        save_jobs(self.jobs.values(), attempts, jobs, epoch_ms)
        packs = dict(self.packs)
        for job in self.jobs.values():
            if job.pack is not None and job.pack.is_begun:
                packs[job.content_id] = saved_pack(job, job.pack, epoch_ms)
            if only and job.seq in only:
                only[job.seq].add(job.content_id)
        return SavedLane(
            progress.checkpoint,
            self.unfinished() or (),
            attempts or _NONE,
            jobs or _NONE,
            {seq: sorted(ids) for seq, ids in only.items()} or _NONE,
            tuple(self.contested),
            progress.lost,
            progress.elsewhere,
            progress.extent,
            self.on_disk,
            (self.unfinished(span=False) or ()) if self.on_disk.rows else (),
            self.unreported,
            tuple(packs.values()),
        )

    def reopen(self, rows: Iterable[WaitingRow], shared: Container[Slot]) -> None:
        """Have jobs read again, as they were; ``shared`` are the slots with other contents too."""
        progress, attempts, jobs = self.progress, dict(self.attempts), dict(self.saved_jobs)
        rows = [row for row in rows if row.slot[1] <= progress.position]  # or it was rewound
        for row in rows:
            if (seq := row.slot[1]) in self.only or (
                row.slot in shared and not inside(progress.unread, seq)
            ):
                self.only.setdefault(seq, set()).add(row.content_id)
            if row.attempts:
                attempts[seq] = row.attempts
            if row.attempts or row.due_ms:
                jobs[seq] = SavedJob(row.due_ms, row.suspect, row.reason, row.error)
        self.merge_packs(row.pack for row in rows if row.pack)
        for row in rows:
            if not row.content_id:
                self.only.pop(row.slot[1], None)
        self.attempts, self.saved_jobs = attempts or _NONE, jobs or _NONE
        progress.reopen((row.slot[1], row.slot[1]) for row in rows)

    def merge_packs(self, packs: Iterable[SavedPack]) -> None:
        """Add to what it knows of the packs in unread slots."""
        known = dict(self.packs)
        for each in packs:
            known[each.content_id] = known.get(each.content_id, each).merged(each)
        self.packs = known or _NONE

    def unread_packs(self) -> list[WaitingRow]:
        """Return the slots of `packs`, without contents."""
        name = self.progress.namespace_id
        return [WaitingRow((name, x.seq), due_ms=x.due_ms, pack=x) for x in self.packs.values()]

    def unread_failures(self) -> list[WaitingRow]:
        """Return the slots that have failed and have not been read again, without contents."""
        name, rows = self.progress.namespace_id, []
        for seq, attempts in self.attempts.items():
            job = self.saved_jobs.get(seq, SavedJob(suspect=True))
            due_ms, state = job.due_ms, (job.suspect, job.reason, job.error)
            rows.append(WaitingRow((name, seq), ContentId(b""), due_ms, 0, attempts, *state))
        return rows

    def order_ms(self, header: MsgHeader, now_ms: int) -> int:
        """Return the time by which a new job is ordered; a sender's clock may have gone back."""
        seq, timestamp = header.seq, _believed(header.timestamp, now_ms)
        last_seq, last_ms = self.last_read
        self.last_read = seq, max(timestamp, last_ms) if seq >= last_seq else timestamp
        return self.last_read[1]

    def order_rivals(self, rivals: Sequence[MsgHeader], now_ms: int) -> dict[ContentId, int]:
        """Return the same for all messages of a slot that its sender has signed more than once.

        The next slot follows the oldest of them, since the process that signed it may have gone on.
        """
        seq, (last_seq, last_ms) = rivals[0].seq, self.last_read
        least_ms = last_ms if seq > last_seq else 0
        times = {x.content_id: max(least_ms, _believed(x.timestamp, now_ms)) for x in rivals}
        self.last_read = seq, min(times.values())
        return times

    def may_have_older(self, job: GroupJob) -> bool:
        """Return whether the next read may bring a job that was signed before this one."""
        is_newer = job.contested and job.order[0] > self.last_read[1]
        return is_newer and self.has_more and len(self.jobs) < CONTESTED_MAX

    def begin(self, job: GroupJob) -> None:
        """Make a job the current one; it is late if a later one has gone before it."""
        self.current = job
        job.late = job.late or job.order[0] < self.begun_ms or self._is_overtaken(job.seq)
        if job.contested:
            self.begun_ms = max(self.begun_ms, job.order[0])

    def unfinished(self, *, span: bool = True) -> list[tuple[int, int]]:
        """Return the sequences up to the position that may still have to be handled.

        Without ``span``, those that have rows on disk are left out.
        """
        progress, found = self.progress, []
        if self.jobs or progress.unread or progress.missing:
            found = progress.unfinished([job.seq for job in self.jobs.values()])
        if span and self.on_disk.rows:
            return union(found, within([self.on_disk.span], 1, progress.position))
        return found

    def finished(self, *, span: bool = True) -> list[tuple[int, int]]:
        """Return the sequences that were handled; a gap is never among them.

        Without ``span``, the caller has to remove those that have rows on disk.
        """
        passed = [(1, self.progress.position)] if self.progress.position else []
        return minus(passed, union(self.unfinished(span=span), self.progress.lost))

    def awaited(self, seq: int) -> SeqRanges:
        """Return the deleted jobs before a sequence that a peer may still hand out."""
        return within(((x.first, x.last) for x in self.unreported), self.given_up_to + 1, seq - 1)

    def _is_overtaken(self, seq: int) -> bool:
        """Return whether a later job was handled, at whichever relay."""
        return bool(within(minus(self.finished(), self.erased), seq + 1, self.progress.position))

    def remember_contested(self, content_ids: Iterable[ContentId], now: float) -> None:
        """Remember finished contents of a slot that has several."""
        both = {**self.contested, **dict.fromkeys(content_ids, now)}
        self.contested = dict(list(both.items())[-CONTESTED_MAX:])

    def is_unreported(self, seq: int) -> bool:
        """Return whether the loss of a sequence waits."""
        return any(each.first <= seq <= each.last for each in self.unreported)

    def forget_packs(self) -> None:
        """Keep only the `packs` that are to be read, or whose records a member may yet finish."""
        if self.packs:
            self.packs = {
                x: pack
                for x, pack in self.packs.items()
                if inside(self.progress.unread, pack.seq) or self.is_unreported(pack.seq)
            }

    def forget_read(self) -> None:
        """Drop what was kept for sequences that are no longer to be read."""
        unread = self.progress.unread
        if self.only:
            self.only = {seq: ids for seq, ids in self.only.items() if inside(unread, seq)}
        self.forget_packs()
        if self.attempts or self.saved_jobs:
            self.attempts = {x: n for x, n in self.attempts.items() if inside(unread, x)}
            self.saved_jobs = {x: job for x, job in self.saved_jobs.items() if inside(unread, x)}


def _believed(timestamp: int, now_ms: int) -> int:
    """Return 0 for a future time, or the rest of its lane would wait for the jobs of all others."""
    return 0 if timestamp > now_ms + LIVE_TOLERANCE_MS else timestamp
