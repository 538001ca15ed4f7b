"""`WaitingJobs`: decides which waiting jobs leave memory, and records where they are; no I/O.

A few hundred jobs wait in the dispatcher. Beyond that, those that are due last become rows of the
group's table, and their lane keeps only the span and the number of its rows. A row comes back as a
sequence to be read again, as after a restart, so the store still decides what a slot contains.

A relay that only follows a peer's progress has not read the jobs that wait there. It sees them as
holes among the finished sequences, or as the peer's failed attempts, and makes rows of both when a
lane has many.

A pack is one row, so it leaves memory only when all its unfinished records wait.

An ordered group needs no rows: a waiting job is its lane's next one, so the whole lane sleeps.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.seq_ranges import inside, minus, of_seqs
from luxrelay.node.core.groups.jobs.open_jobs import OpenJobs
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
from luxrelay.node.core.groups.values import JobFailure, OnDisk, WaitingRow

IN_MEMORY_MAX: Final = 512
"""Waiting jobs at which half of them leave memory."""
HOLES_MAX: Final = 64
"""Unread ranges of a lane at which all but the newest half become rows; or its unread failures."""
HOLE_ROWS_MAX: Final = 4096
"""Rows that are made of holes in one step; a longer hole stays a range, which is cheaper."""
LATEST_PACKS: Final = 2
"""Of an unread lane whose packs become rows: the latest, in which a peer is still at work."""
DEAD_LETTER_RETRY_S: Final = 30.0
"""For dead letters that cannot be stored, once they are so many that they leave memory."""


class WaitingJobs:
    """The waiting jobs of one group. Its driver calls it while no read is under way."""

    def __init__(self, jobs: OpenJobs) -> None:
        self._jobs = jobs
        self._fragmented: set[NamespaceId] = set()

    def _weight(self, job: GroupJob) -> int:
        """Return how many jobs wait with one."""
        ordered = self._jobs.dispatcher.settings.ordered
        return len(self._jobs.lanes[job.message.namespace_id].jobs) if ordered else 1

    def _delayed(self) -> int:
        dispatcher = self._jobs.dispatcher
        delayed = dispatcher.delayed
        return sum(map(self._weight, delayed)) if dispatcher.settings.ordered else len(delayed)

    def _movable(self) -> dict[GroupJob, list[GroupJob]]:
        """Return the messages that can leave memory, each with its delayed jobs."""
        dispatcher = self._jobs.dispatcher
        found = defaultdict[GroupJob, list[GroupJob]](list)
        for job in dispatcher.delayed:
            found[job if job.pack is None else job.pack.job].append(job)
        if dispatcher.settings.ordered:
            return found
        return {job: own for job, own in found.items() if own[0] is job or len(own) == job.size}

    def _are_many(self) -> bool:
        """Return whether enough of the delayed jobs can leave memory."""
        if not self._jobs.packs:
            return True
        return sum(self._weight(x) * len(own) for x, own in self._movable().items()) > IN_MEMORY_MAX

    @property
    def uncounted(self) -> int:
        """The jobs in memory that take no place; bounded, in case the disk refuses them."""
        return min(2 * IN_MEMORY_MAX, self._delayed() + self._jobs.dispatcher.suspects)

    @property
    def has_surplus(self) -> bool:
        """Whether `surplus` is due."""
        if self._fragmented or self._jobs.doubted:
            return True
        return self._delayed() > IN_MEMORY_MAX and self._are_many()

    def check_holes(self, name: NamespaceId) -> None:
        """Learn that a lane may have more unread ranges."""
        lane = self._jobs.lanes[name]
        many = max(len(lane.progress.unread), len(lane.attempts)) > HOLES_MAX
        if (many or _has_many_packs(lane)) and not self._jobs.dispatcher.settings.ordered:
            self._fragmented.add(name)

    def surplus(self, now: float) -> list[WaitingRow]:
        """Free what needs no rows, and return the others; `moved` or `not_moved` must follow."""
        jobs, dispatcher = self._jobs, self._jobs.dispatcher
        jobs.read_doubted_again(now)
        rows, movable = self._holes(), self._movable()
        left = sum(self._weight(job) * len(own) for job, own in movable.items())
        if left <= IN_MEMORY_MAX:
            return rows

        def rank(job: GroupJob) -> tuple[bool, float]:
            # Blocked jobs go last, since only those in memory show on the health page.
            return min((each not in dispatcher.blocked, each.due) for each in movable[job])

        by_due = sorted(movable, key=rank)
        while left > IN_MEMORY_MAX // 2:
            own = movable[job := by_due.pop()]
            left -= self._weight(job) * len(own)
            due = min(max(x.due, now + DEAD_LETTER_RETRY_S) if x.reason else x.due for x in own)
            if dispatcher.settings.ordered:
                jobs.unload(job, due, now)
                continue
            for each in own:
                dispatcher.withdraw(each)  # it must not be delivered while its row is written
            rows.append(jobs.row_of(job, due))
        return rows

    def _holes(self) -> list[WaitingRow]:
        rows: list[WaitingRow] = []
        while self._fragmented and len(rows) < HOLE_ROWS_MAX:
            if (lane := self._jobs.lanes.get(name := self._fragmented.pop())) is None:
                continue
            rows += _unread_rows(lane)
            packs = (pack.seq for pack in lane.packs.values())
            known = of_seqs((*lane.only, *lane.attempts, *lane.saved_jobs, *packs))
            for first, last in minus(lane.progress.unread[: -(HOLES_MAX // 2)], known):
                if len(rows) >= HOLE_ROWS_MAX:
                    self._fragmented.add(name)
                    break
                if last - first < HOLE_ROWS_MAX:
                    rows += (WaitingRow((name, seq)) for seq in range(first, last + 1))
        return rows

    def _waiting_of(self, row: WaitingRow) -> list[GroupJob]:
        """Return a row's jobs, except those that a member has finished or claimed meanwhile."""
        job = self._jobs.get(row.content_id)
        return [x for x in job.parts if x.due and x.holder is None] if job is not None else []

    def moved(self, rows: Sequence[WaitingRow], now: float) -> None:
        """Free the memory of rows that the table has."""
        lanes = self._jobs.lanes
        for name, own in by_lane(rows).items():
            lane, seqs = lanes[name], [row.slot[1] for row in own]
            first, last, count, failed = lane.on_disk
            span = min(first or seqs[0], *seqs), max(last, *seqs)
            lane.on_disk = OnDisk(*span, count + len(own), failed + _failed(own))
            holes = of_seqs(row.slot[1] for row in own if not row.content_id)
            lane.progress.unread = minus(lane.progress.unread, holes)
            lane.forget_read()
            lanes.changed.add(name)
        for row in rows:
            if waiting := self._waiting_of(row):
                job = self._jobs[row.content_id]
                if waiting[0] is job or len(waiting) == job.size:
                    self._jobs.drop(job, now)
                else:
                    self.not_moved([row], now)

    def not_moved(self, rows: Iterable[WaitingRow], now: float) -> None:
        """Keep the jobs whose rows could not be written."""
        for row in rows:
            for job in self._waiting_of(row):
                self._jobs.dispatcher.add(job, now)

    def taken(
        self, rows: Iterable[WaitingRow], spans: Mapping[NamespaceId, tuple[int, int]]
    ) -> None:
        """Learn that rows have left the table; they must be reopened or given up at once."""
        lanes = self._jobs.lanes
        for name, own in by_lane(rows).items():
            _, _, count, failed = lanes[name].on_disk
            lanes[name].on_disk = OnDisk(*spans[name], count - len(own), failed - _failed(own))
            lanes.changed.add(name)

    def table_lost(self) -> None:
        """Have everything read again that may have had a row."""
        for name, lane in self._jobs.lanes.items():
            if lane.on_disk.rows:
                lane.progress.reopen([lane.on_disk.span])
                lane.on_disk, lane.only = OnDisk(), {}
                self._jobs.lanes.changed.add(name)
                self._jobs.schedule.add(name, 0)


def by_lane[Row: (WaitingRow, JobFailure)](rows: Iterable[Row]) -> dict[NamespaceId, list[Row]]:
    """Return the rows of each lane."""
    found = defaultdict[NamespaceId, list[Row]](list)
    for row in rows:
        found[row.slot[0]].append(row)
    return found


def _has_many_packs(lane: GroupLaneState) -> bool:
    failed = sum(len(pack.attempts) for pack in lane.packs.values())
    return len(lane.packs) > HOLES_MAX or failed > IN_MEMORY_MAX


def _unread_rows(lane: GroupLaneState) -> list[WaitingRow]:
    """Return one row for each failed slot and begun pack of a lane that has many of them."""
    packs = {row.slot: row for row in sorted(lane.unread_packs(), key=lambda row: row.slot)}
    failures = {row.slot: row for row in lane.unread_failures()}
    slots = set(failures if len(failures) > HOLES_MAX else ())
    slots.update(list(packs)[:-LATEST_PACKS] if _has_many_packs(lane) else ())
    rows = []
    for slot in sorted(each for each in slots if _is_plain(lane, each[1])):
        row = failures.get(slot) or packs[slot]
        rows.append(row._replace(pack=packs[slot].pack) if slot in packs else row)
    return rows


def _is_plain(lane: GroupLaneState, seq: int) -> bool:
    """Return whether a row without a content can stand for an unread slot."""
    is_reserved = seq in lane.saved_jobs and lane.saved_jobs[seq].holder
    return inside(lane.progress.unread, seq) and seq not in lane.only and not is_reserved


def _failed(rows: Iterable[WaitingRow]) -> int:
    return sum(row.failed for row in rows)
