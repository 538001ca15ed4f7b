"""`Dispatcher`: gives jobs to the members of a group and takes them back, without I/O.

A job is in one place: a queue, the delayed jobs, the dead letters, or a member.

*Timeouts.* A member works through its jobs one at a time, so one timer runs for each member and
starts again whenever it finishes a job. When the timer ends, all its jobs are revoked.

*Blame.* If a member fails with several jobs, nobody knows which of them was the cause. Each is then
a suspect, which goes to a member that has no other job. Only a nak or a failure with a single job
makes a dead letter, so a message that kills workers takes no other with it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay._relay.groups.values import Counts, GroupSettings
from luxrelay.bus import ContentId
from luxrelay.bus.answers import Gap
from luxrelay.store import StoredMessage

GAPS_MAX: Final = 1024
"""The most gaps that wait to be sent to a member; the group's counter and the log have the rest."""
DEAD_LETTER_RETRY_S: Final = 2.0


@dataclass(slots=True, eq=False)
class Job:
    """A message that was read and is not finished."""

    message: StoredMessage
    content_id: ContentId
    late: bool = False
    attempts: int = 0
    """Deliveries that have failed."""
    suspect: bool = False
    reason: str = ""
    """How the last attempt ended, if that made it a dead letter."""
    holder: Member | None = None


class Delivery(NamedTuple):
    """A message for a member; ``attempt`` counts from 1."""

    message: StoredMessage
    attempt: int
    late: bool


@dataclass(slots=True, kw_only=True)
class Output:
    """What is to be sent to a member, in this order."""

    revoked: bool = False
    """All earlier deliveries are void, and its window is 0."""
    gaps: list[Gap] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class Member:
    """One connection to a group."""

    window: int = 0
    jobs: dict[ContentId, Job] = field(default_factory=dict)
    isolated: bool = False
    """Its only job is a suspect."""
    active_at: float = 0.0
    """When its timer last started."""
    reported: bool = False
    output: Output = field(default_factory=Output)

    @property
    def room(self) -> int:
        """How many more jobs it may get; none while it does not read what it was sent."""
        used = max(len(self.jobs), len(self.output.deliveries))
        return 0 if self.isolated else max(0, self.window - used)

    def drain(self) -> Output:
        """Remove and return what is to be sent."""
        output, self.output = self.output, Output()
        return output


class Dispatcher:
    """The members of one group and the jobs that may be delivered.

    Args:
        settings: Of the group; the attribute may be replaced.
        counts: Where redeliveries are counted.
        failed: Called with each job whose ``attempts`` have grown.

    """

    def __init__(
        self, settings: GroupSettings, counts: Counts, failed: Callable[[Job], None]
    ) -> None:
        self.settings = settings
        self._counts = counts
        self._failed = failed
        self.members: OrderedDict[Member, None] = OrderedDict()
        """The one whose turn is next comes first."""
        self.ready: OrderedDict[Job, None] = OrderedDict()
        self._suspects: OrderedDict[Job, None] = OrderedDict()
        self._delayed: dict[Job, float] = {}
        self.dead: dict[Job, None] = {}
        """To be published as dead letters."""
        self.woken: set[Member] = set()
        """The members with new output; the driver empties it."""

    def add(self, job: Job) -> None:
        """Queue a job."""
        queue = self.dead if job.reason else self._suspects if job.suspect else self.ready
        queue[job] = None

    def remove(self, job: Job, now: float) -> None:
        """Take a job from wherever it is."""
        if (member := job.holder) is not None:
            del member.jobs[job.content_id]
            job.holder, member.active_at, member.isolated = None, now, False
        else:
            for place in (self.ready, self._suspects, self._delayed, self.dead):
                place.pop(job, None)

    def clear(self) -> None:
        """Revoke and forget all jobs."""
        for member in self.members:
            self._revoke(member)
        for place in (self.ready, self._suspects, self._delayed, self.dead):
            place.clear()

    def tell(self, gaps: list[Gap]) -> None:
        """Report gaps to every member."""
        for member in self.members if gaps else ():
            member.output.gaps += gaps[: GAPS_MAX - len(member.output.gaps)]
            self.woken.add(member)

    def nak(self, job: Job, delay_s: float, now: float) -> None:
        """Count a failed attempt of a member's job."""
        self.remove(job, now)
        job.suspect = False  # its member has survived it
        self._fail(job, "nak", delay_s, now)

    def release(self, job: Job, delay_s: float, now: float) -> None:
        """Put a job back without counting an attempt."""
        self.remove(job, now)
        if delay_s:
            self._delayed[job] = now + delay_s
            return
        self.add(job)
        if job in self.ready:
            self.ready.move_to_end(job, last=False)

    def leave(self, member: Member, now: float) -> None:
        """Remove a member; what it has not released has failed."""
        self._fail_all(member, "disconnect", now)
        del self.members[member]
        self.woken.discard(member)

    def _revoke(self, member: Member) -> list[Job]:
        jobs = list(member.jobs.values())
        for job in jobs:
            job.holder = None
        member.jobs, member.window, member.isolated = {}, 0, False
        member.output.revoked, member.output.deliveries = True, []
        self.woken.add(member)
        return jobs

    def _fail_all(self, member: Member, reason: str, now: float) -> None:
        jobs = self._revoke(member)
        for job in jobs:
            job.suspect = True
            self._fail(job, reason if len(jobs) == 1 else "", 0.0, now)

    def _fail(self, job: Job, reason: str, delay_s: float, now: float) -> None:
        """Count an attempt; ``reason`` is empty if another job may have caused the failure."""
        settings = self.settings
        job.attempts += 1
        self._failed(job)
        if reason and 0 < settings.max_attempts <= job.attempts:
            if settings.dead_letters:
                job.reason, delay_s = reason, 0.0
            else:
                delay_s = max(delay_s, settings.ack_wait_ms / 1000)
        self.release(job, delay_s, now)

    def dispatch(self, now: float) -> None:
        """Give out what the members have room for."""
        free = [member for member in self.members if member.room]
        for member in free:
            if self._suspects and not member.jobs:
                self._give(member, self._suspects, 1, now)
                member.isolated = True
        if self._suspects:  # or busy members would never be without a job
            return
        free = [member for member in free if member.room]
        # Those with the least room come first, so that the others share what they cannot take.
        for index, member in enumerate(sorted(free, key=lambda x: (x.room, len(x.jobs)))):
            share = -(-len(self.ready) // (len(free) - index))
            if count := min(share, member.room):
                self._give(member, self.ready, count, now)

    def _give(self, member: Member, queue: OrderedDict[Job, None], count: int, now: float) -> None:
        if not member.jobs:
            member.active_at = now
        for _ in range(count):
            job, _none = queue.popitem(last=False)
            job.holder, member.jobs[job.content_id] = member, job
            member.output.deliveries.append(Delivery(job.message, job.attempts + 1, job.late))
            self._counts.redelivered += job.attempts > 0
        self.members.move_to_end(member)
        self.woken.add(member)

    def wake_at(self) -> float | None:
        """Return when `wake` is due."""
        wait_s = self.settings.ack_wait_ms / 1000
        timeouts = (member.active_at + wait_s for member in self.members if member.jobs)
        return min((*timeouts, *self._delayed.values()), default=None)

    def wake(self, now: float) -> None:
        """Revoke the jobs of members whose time is over, and end the delays that are."""
        wait_s = self.settings.ack_wait_ms / 1000
        for member in self.members:
            if member.jobs and member.active_at + wait_s <= now:
                self._fail_all(member, "timeout", now)
        for job in [job for job, due in self._delayed.items() if due <= now]:
            self.release(job, 0.0, now)
