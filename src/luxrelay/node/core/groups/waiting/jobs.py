"""`WaitingJobs`: decides which waiting jobs leave memory, and records where they are; no I/O.

A few hundred jobs wait in the dispatcher. Beyond that, those that are due last become rows of the
group's table, and their lane keeps only the span and the number of its rows. A row comes back as a
sequence to be read again, as after a restart, so the store still decides what a slot contains.

A relay that only follows a peer's progress has not read the jobs that wait there. It sees them as
holes among the finished sequences, or as the peer's failed attempts, and makes rows of both when a
lane has many.

A pack is one row, so it leaves memory only when all its unfinished records wait. A row whose jobs
all wait for their keys is never due by itself; see `KeyOrder`.

An ordered group needs no rows: a waiting job is its lane's next one, so the whole lane sleeps.
"""

import math
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import starmap
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.seq_ranges import inside, minus, of_seqs
from luxrelay.node.core.groups.jobs.open_jobs import FINISHED_MAX, OpenJobs
from luxrelay.node.core.groups.jobs.records import GroupJob, Order
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
from luxrelay.node.core.groups.values import NEVER_MS, JobFailure, OnDisk, WaitingRow

IN_MEMORY_MAX: Final = 512
"""Waiting jobs at which half of them leave memory."""
KEYED_BYTES: Final = 32 * 1024
"""A message with keys counts as one waiting job for each such part of the memory that it takes."""
HOLES_MAX: Final = 64
"""Unread ranges of a lane at which all but the newest half become rows; or its unread failures."""
HOLE_ROWS_MAX: Final = 4096
"""Rows that are made of holes in one step; a longer hole stays a range, which is cheaper."""
LATEST_PACKS: Final = 2
"""How many of an unread lane's latest packs stay in memory when the others become rows, because a
peer is still at work in them."""
DEAD_LETTER_RETRY_S: Final = 30.0
"""The pause before a dead letter that cannot be stored is tried again, once there are so many that
they leave memory."""


class WaitingJobs:
    """The waiting jobs of one group. Its driver calls it while no read is under way."""

    def __init__(self, jobs: OpenJobs) -> None:
        self._jobs = jobs
        self._fragmented: set[NamespaceId] = set()
        self.lately_moved = OrderedDict[ContentId, None]()
        """The last messages that became rows, because a notice may come after the read."""

    def _weight(self, job: GroupJob) -> int:
        """Return how many jobs wait with ``job``: its lane in an ordered group, otherwise 1."""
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
        keys = self._jobs.key_order
        found |= {job: [] for job in keys.lines.idle if job not in found}
        unread = self._jobs.unread_from()
        return {
            job: own
            for job, own in found.items()
            if self._all_wait(job, own) and not keys.is_needed(job, unread)
        }

    def _all_wait(self, job: GroupJob, delayed: Sequence[GroupJob]) -> bool:
        """Return whether a message has only some delayed jobs, and those that their keys hold."""
        held = self._jobs.key_order.held_in(job).bit_count()
        return job in delayed[:1] or len(delayed) + held == job.size

    def _load(self, job: GroupJob, delayed: Sequence[GroupJob]) -> int:
        """Return what a movable message counts towards `IN_MEMORY_MAX`."""
        keyed = self._jobs.key_order.size_of(job) // KEYED_BYTES
        return max(1, self._weight(job) * len(delayed), keyed)

    def _are_many(self) -> bool:
        """Return whether enough of the waiting jobs can leave memory."""
        if not (self._jobs.packs or self._jobs.key_order.lines.idle):
            return True
        return sum(starmap(self._load, self._movable().items())) > IN_MEMORY_MAX

    @property
    def uncounted(self) -> int:
        """The waiting jobs in memory, outside the group's window; bounded if the disk refuses."""
        waiting = self._delayed() + len(self._jobs.key_order.lines.idle)
        return min(2 * IN_MEMORY_MAX, waiting + self._jobs.dispatcher.suspects)

    @property
    def has_surplus(self) -> bool:
        """Whether `surplus` is due."""
        if self._fragmented or self._jobs.doubted:
            return True
        keys = self._jobs.key_order
        keyed = keys.size_bytes and (keys.size_bytes + self._jobs.packs.size_bytes) // KEYED_BYTES
        return (
            max(self._delayed() + len(keys.lines.idle), keyed) > IN_MEMORY_MAX and self._are_many()
        )

    def check_holes(self, name: NamespaceId) -> None:
        """Record that a lane may have more unread ranges."""
        lane = self._jobs.lanes[name]
        many = max(len(lane.progress.unread), len(lane.attempts)) > HOLES_MAX
        if (many or _has_many_packs(lane)) and not self._jobs.dispatcher.settings.ordered:
            self._fragmented.add(name)

    def surplus(self, now: float) -> list[WaitingRow]:
        """Free what needs no rows, and return the others; `moved` or `not_moved` must follow."""
        jobs, dispatcher = self._jobs, self._jobs.dispatcher
        jobs.read_doubted_again(now)
        rows, movable = self._holes(), self._movable()
        left = sum(starmap(self._load, movable.items()))
        if left <= IN_MEMORY_MAX:
            return rows

        def rank(job: GroupJob) -> tuple[bool, float, Order]:
            # Blocked jobs go last, since only those in memory show on the health page.
            waits = ((each not in dispatcher.blocked, each.due) for each in movable[job])
            return *min(waits, default=(True, math.inf)), job.order

        by_due = sorted(movable, key=rank)
        while left > IN_MEMORY_MAX // 2:
            own = movable[job := by_due.pop()]
            left -= self._load(job, own)
            dues = (max(x.due, now + DEAD_LETTER_RETRY_S) if x.reason else x.due for x in own)
            due = min(dues, default=now)
            if dispatcher.settings.ordered:
                jobs.unload(job, due, now)
                continue
            for each in own:
                dispatcher.withdraw(each)  # it must not be delivered while its row is written
            row = jobs.row_of(job, due)._replace(keys=jobs.key_order.leave(job, own))
            rows.append(row if own else row._replace(due_ms=NEVER_MS))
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
        if job is None or (job.pack is None and self._jobs.key_order.held_in(job)):
            return []
        return [x for x in job.parts if x.due and x.holder is None]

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
            if (job := self._jobs.get(row.content_id)) is None:
                continue
            if self._all_wait(job, self._waiting_of(row)):
                self._jobs.drop(job, now)
                self.lately_moved[row.content_id] = None
            else:
                self.not_moved([row], now)
        while len(self.lately_moved) > FINISHED_MAX:
            self.lately_moved.popitem(last=False)
        self._jobs.key_order.stay()

    def not_moved(self, rows: Iterable[WaitingRow], now: float) -> None:
        """Keep the jobs whose rows could not be written."""
        self._jobs.key_order.stay()
        for row in rows:
            for job in self._waiting_of(row):
                self._jobs.dispatcher.add(job, now)

    def taken(
        self, rows: Iterable[WaitingRow], spans: Mapping[NamespaceId, tuple[int, int]]
    ) -> None:
        """Record that rows have left the table; they must be reopened or given up at once."""
        lanes = self._jobs.lanes
        for name, own in by_lane(rows).items():
            _, _, count, failed = lanes[name].on_disk
            lanes[name].on_disk = OnDisk(*spans[name], count - len(own), failed - _failed(own))
            self._jobs.key_order.rows.taken(entry for row in own for entry in row.keys)
            lanes.changed.add(name)
            for row in own:
                self.lately_moved.pop(row.content_id, None)

    def table_lost(self) -> None:
        """Have everything read again that may have had a row."""
        self._jobs.key_order.rows.table_lost()
        self.lately_moved.clear()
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
    return inside(lane.progress.unread, seq) and seq not in lane.only


def _failed(rows: Iterable[WaitingRow]) -> int:
    return sum(row.failed for row in rows)
