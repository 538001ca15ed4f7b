"""`JobQueue`: the jobs that a member has got on one stream, and has not begun.

Threads share it without a lock: single operations on a deque or a dict are atomic, and a job
belongs to whoever has removed it. A job whose turn comes while an earlier one of its chain is
unfinished is set aside, and that one's success puts it first again.
"""

from collections import deque
from collections.abc import Callable, Iterator

from luxrelay.client.core.groups.lease import Lease, LeasedJob


class JobQueue:
    """Queues a member's jobs. Any thread may `take`, `succeed` and put a job first."""

    def __init__(self) -> None:
        self.ready: deque[LeasedJob] = deque()
        """The jobs that may begin, in the order of their delivery."""
        self._aside: dict[LeasedJob, LeasedJob] = {}
        """Maps a job to the one that waits for it."""

    def __len__(self) -> int:
        return len(self.ready) + len(self._aside)

    def take(self, now: float) -> LeasedJob | None:
        """Return the next job; None also if its lease is overdue or has no payload."""
        while True:
            try:
                job = self.ready.popleft()
            except IndexError:
                return None
            lease, index = job
            if lease.source is None or now >= lease.until:
                self.ready.appendleft(job)
                return None
            earlier = lease.earlier.get(index)
            if earlier is None or earlier in lease.succeeded:
                return job
            self._aside[lease, earlier] = job
            # That job may have succeeded in another thread just now, and have found nothing here.
            if earlier in lease.succeeded and self._aside.pop((lease, earlier), None) is job:
                return job

    def succeed(self, job: LeasedJob) -> None:
        """Let the next job of a chain begin."""
        job[0].succeeded.add(job[1])
        if self._aside and (following := self._aside.pop(job, None)):
            self.ready.appendleft(following)

    @property
    def first(self) -> Lease | None:
        """The lease of the next job."""
        try:
            return self.ready[0][0]
        except IndexError:
            return None

    def has_overdue_chain(self, now: float) -> bool:
        """Return whether the job that was set aside first has waited for too long."""
        return any(now >= lease.until for lease, _ in list(self._aside)[:1])

    def leases(self) -> set[Lease]:
        """Return those of the jobs that are not set aside."""
        return {lease for lease, _ in list(self.ready)}

    def remove(self, leaves: Callable[[LeasedJob], bool]) -> list[LeasedJob]:
        """Remove and return some jobs."""
        removed: list[LeasedJob] = []
        kept: list[LeasedJob] = []
        for job in drain(self.ready):
            (removed if leaves(job) else kept).append(job)
        self.ready.extend(kept)
        for earlier, job in self._aside.copy().items():
            if leaves(job) and self._aside.pop(earlier, None) is job:
                removed.append(job)
        return removed


def drain[Item](items: deque[Item]) -> Iterator[Item]:
    """Yield and remove the items of a deque that another thread uses too."""
    while True:
        try:
            yield items.popleft()
        except IndexError:
            return
