"""`Chains`: puts several records of a key into one lease, and holds those that come back; no I/O.

Only the first unfinished record of a key is ever queued. A member that runs records in order gets
the next ones of that key and pack with it, in one run. If a record comes back while others of its
chain are still out, or behind an unfinished one, it loses its job and waits for its turn again.
"""

from collections.abc import Callable, Sequence

from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.keys.lines import KeyLines
from luxrelay.node.core.groups.storage.saved_jobs import save_jobs


class Chains:
    """Makes and dissolves the chains of one group.

    Args:
        lines: Knows which records wait for each other.
        withdrawn: Called with each job that has an id, when its record is held again.
        epoch_ms: Returns the Unix milliseconds at which the monotonic clock was 0.

    """

    def __init__(
        self, lines: KeyLines, withdrawn: Callable[[GroupJob], None], epoch_ms: Callable[[], int]
    ) -> None:
        self._lines = lines
        self._withdrawn = withdrawn
        self._epoch_ms = epoch_ms

    def extend(self, jobs: Sequence[GroupJob], most: int) -> Sequence[GroupJob]:
        """Return some jobs of a pack, or one run with them and up to ``most`` records behind."""
        pack = jobs[0].pack
        assert pack is not None
        firsts = sum(job.records for job in jobs)
        barred = pack.late | pack.with_state(pack.held)
        if not (behind := self._lines.extend(pack.job, firsts, most, barred)):
            return jobs
        for job in jobs:
            pack.unmake(job)
        run = pack.make_run(firsts | behind)
        run.chained_by = "key" if self._lines[pack.job].keys else "all"
        return [run]

    def _others_of(self, job: GroupJob) -> int:
        if job.pack is None or job.record is None:
            return 0
        return self._lines.others_of(job.pack.job, job.record)

    def follows(self, job: GroupJob) -> bool:
        """Return whether an earlier record of a job's chain is unfinished."""
        return bool(self._others_of(job) & (job.records - 1))

    def hold_again(self, job: GroupJob) -> bool:
        """Take a job that has come back, unless it may be queued; return whether it was taken."""
        if (pack := job.pack) is None or not self._others_of(job):
            return False
        save_jobs([job], pack.attempts, pack.states, self._epoch_ms())
        pack.unmake(job)
        if job.job_id is not None:
            self._withdrawn(job)
        self._lines.hold_again(pack.job, job.records)
        return True
