"""A job as an operator sees it, and the one that a member has held for too long.

Any thread may call these functions, while the loop changes the jobs.
"""

from typing import Final

from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import JobStatus

OVERDUE_ACK_WAITS: Final = 4
"""A worker reports progress also while its handler hangs, so no timeout ends such a job. Only the
application knows how long a job may take, and ``ack_wait_ms`` is the nearest thing that it says."""
OVERDUE_S_MIN: Final = 30.0
"""A short ``ack_wait_ms`` is chosen to notice dead workers soon, and not because jobs are short."""


def overdue_job(group: GroupMachine, now: float, now_ms: int) -> JobStatus | None:
    """Return the job that a member has held longest, if that is too long; does not block."""
    held = (job for job in group.jobs.with_records() if job.holder is not None)
    if (job := min(held, key=lambda each: each.held_since, default=None)) is None:
        return None
    most_s = max(OVERDUE_S_MIN, OVERDUE_ACK_WAITS * group.dispatcher.settings.ack_wait_ms / 1000)
    status = job_status(job, now, now_ms)
    return status if status.holder is not None and status.held_ms >= 1000 * most_s else None


def job_status(job: GroupJob, now: float, now_ms: int) -> JobStatus:
    """Return a job as an operator sees it."""
    holder = job.holder
    return JobStatus(
        header=job.message.header,
        age_ms=max(0, now_ms - job.since_ms),
        attempts=job.attempts,
        holder=None if holder is None else holder.name,
        held_ms=0 if holder is None else max(0, round(1000 * (now - job.held_since))),
        record=job.record,
    )
