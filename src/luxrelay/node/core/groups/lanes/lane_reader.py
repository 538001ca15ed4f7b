"""`GroupReader`: decides what a group reads next, and makes jobs of the store's pages; no I/O.

Lanes are read together, the oldest message first, and no job is given out while an older message
can still be read. Timestamps decide nothing else. A job that waits does not count towards the
limit on jobs, and `waiting` moves it to disk if many do.

The driver passes no notice between `next_reads` and `read`, since a page that was read
before the commit would close the slot again.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import inside
from luxrelay.node.core.groups.jobs.dispatch import (
    KEPT_BYTES_MAX,
)
from luxrelay.node.core.groups.jobs.open_jobs import OpenJobs
from luxrelay.node.core.groups.lanes.pace import ReadPace
from luxrelay.node.core.groups.lanes.schedule import ReadSchedule
from luxrelay.node.core.groups.losses.loss_reports import LossReports
from luxrelay.node.core.groups.values import (
    GroupLimits,
    GroupPage,
    GroupRead,
    GroupTurn,
    Slot,
    WaitingRow,
)
from luxrelay.node.core.groups.waiting.jobs import WaitingJobs, by_lane
from luxrelay.node.core.subscriptions.gaps import CATCH_UP_POLL_S, CATCH_UP_WAIT_S
from luxrelay.node.store import NamespaceHead, StoredMessage

READ_MAX: Final = 256
"""Messages that are read at once from a few lanes, and lanes that are read together."""
LANE_READ_MAX: Final = 8
"""Messages for each of many lanes, since each costs a seek. An ordered group reads no more of any
lane, because one sender must not use up the group's limit."""
PACKS_BYTES_MAX: Final = 64 * 1024 * 1024
"""The size limit of the packs in memory, which keep their payloads until their last record is
finished."""


def _omissions(page: GroupPage, messages: Iterable[StoredMessage]) -> Iterator[Gap]:
    """Yield a gap for each pack that lacks jobs which only a partner calls erased."""
    head = page.head
    for each in messages:
        if records := tuple(sorted(page.omitted.get(each.header.content_id, ()))):
            seq = each.seq
            yield Gap(head.namespace_id, seq, seq, "missing", None, head.parent, records=records)


class GroupReader:
    """Chooses what one group reads from the store next, and turns the pages into jobs."""

    def __init__(
        self,
        jobs: OpenJobs,
        waiting: WaitingJobs,
        schedule: ReadSchedule,
        reports: LossReports,
        limits: GroupLimits,
    ) -> None:
        self._jobs, self._lanes, self._dispatcher = jobs, jobs.lanes, jobs.dispatcher
        self._waiting = waiting
        self._schedule = schedule
        self._reports = reports
        self._limits = limits
        self.pace = ReadPace()
        self._poll_s = min(CATCH_UP_POLL_S, limits.gap_wait_ms / 1000 or CATCH_UP_POLL_S)

    def read_later(self, name: NamespaceId, from_ms: int = 0) -> None:
        """Have a lane read; its next message is dated ``from_ms`` or later."""
        if self._dispatcher.members:  # the first member makes the driver look at every lane
            self._schedule.add(name, from_ms)

    def before_hole(self, next_ms: int) -> int:
        """Return from when a lane is to be read whose next message follows missing ones.

        They are older, so a group that is ordered by key waits for them with other lanes too.
        """
        is_by_key = self._dispatcher.settings.by_key
        return max(0, next_ms - self._limits.gap_wait_ms) if is_by_key else next_ms

    def found(self, heads: Iterable[NamespaceHead]) -> None:
        """Learn of the lanes that have messages, and have those read that have unread ones."""
        for head in heads:
            if not head.messages:  # its losses are found by `expire`
                continue
            progress = self._lanes.adopt(head).progress
            if progress.unread or head.latest_seq > progress.position:
                is_last = max(progress.position + 1, head.earliest_seq) == head.latest_seq
                exact = is_last and not progress.unread and head.parent != head.namespace_id
                self.read_later(head.namespace_id, head.latest_timestamp if exact else 0)

    def can_read(self) -> bool:
        """Return whether the group has members, and room for more jobs and payloads."""
        dispatcher, packs = self._dispatcher, self._jobs.packs
        has_work = dispatcher.ready or packs.waiting
        size_bytes = packs.size_bytes + self._jobs.key_order.size_bytes
        has_payloads = has_work and 2 * (dispatcher.kept_bytes + size_bytes) >= KEPT_BYTES_MAX
        has_room = self.room and size_bytes < PACKS_BYTES_MAX
        return bool(dispatcher.members and has_room and not has_payloads)

    def follow_pace(self, now: float) -> None:
        """Begin or end a pause of `wants_read`."""
        keys = self._jobs.key_order
        size_bytes = keys.size_bytes and keys.size_bytes + self._jobs.packs.size_bytes
        self.pace.update(now, size_bytes, keys.lines.ended, self._dispatcher.members)

    @property
    def wants_read(self) -> bool:
        """Whether `next_reads` is due."""
        if self.pace.paused_until or not (self._schedule.is_due and self.can_read()):
            return False
        return self._dispatcher.ready.count(self._schedule.oldest()) < READ_MAX

    @property
    def room(self) -> int:
        """How many more jobs it may have."""
        return max(0, self._limits.unacknowledged_max + self._waiting.uncounted - len(self._jobs))

    def next_reads(self) -> GroupTurn:
        """Return the reads of the oldest lanes; `read` must follow."""
        keys, until = self._schedule.take(READ_MAX)
        limit = LANE_READ_MAX if self._dispatcher.settings.ordered else 0
        reads = [self._lanes[name].progress.next_read(ms, limit) for ms, name in keys]
        return GroupTurn(reads, until, min(self.room, max(READ_MAX, LANE_READ_MAX * len(reads))))

    def put_off(self, reads: Iterable[GroupRead], now: float) -> None:
        """Have some of the `next_reads` made again in a moment; `read` follows for the others."""
        for read in reads:
            self._schedule.wait(read.namespace_id, read.from_ms, now + self._poll_s)

    def read(
        self,
        reads: Iterable[GroupRead],
        pages: Mapping[NamespaceId, GroupPage],
        now: float,
        now_ms: int,
        *,
        catching_up: bool = False,
        owed: Container[NamespaceId] = (),
    ) -> list[Gap]:
        """Make jobs of the store's answers; return the gaps that they have shown.

        Args:
            reads: From `next_reads`.
            pages: The answers; a read without one is made again.
            now: Monotonic seconds.
            now_ms: Unix milliseconds, the clock of ``received_at``.
            catching_up: A catch-up may bring what is missing.
            owed: The lanes of an ordered group whose earlier jobs a partner may be bringing.

        """
        self._schedule.taken_are_read()
        settings = self._dispatcher.settings
        gaps, long = [], catching_up and (settings.ordered or settings.by_key)
        for read in reads:
            if (page := pages.get(read.namespace_id)) is None:
                self._schedule.add(read.namespace_id, read.from_ms)
            else:
                gaps += self._page(read, page, now, now_ms, long, owed=read.namespace_id in owed)
        return self._after_pages(gaps, now)

    def _after_pages(self, gaps: list[Gap], now: float) -> list[Gap]:
        told = self._reports.tell(gaps)  # first, since a loss may hold its lane
        self._jobs.offer_new(now)
        return told

    def _page(
        self,
        read: GroupRead,
        page: GroupPage,
        now: float,
        now_ms: int,
        long: bool,
        *,
        owed: bool = False,
        is_row: bool = False,
    ) -> list[Gap]:
        """Take the page of one lane; with ``long`` a hole is waited for while a catch-up runs."""
        name, ordered = read.namespace_id, self._dispatcher.settings.ordered
        lane, wait_ms = self._lanes[name], self._limits.gap_wait_ms
        progress = lane.progress
        if page.head.floor > read.after:
            self._lanes.excuse(page.head)
        was_missing, before = progress.missing, (progress.position, progress.unread)

        def waits(message: StoredMessage) -> bool:
            # No catch-up fills the hole below a lane that all relays had forgotten.
            is_first = message.seq <= progress.extent.first and not page.head.floor
            most_ms = 1000 * CATCH_UP_WAIT_S if owed or (long and not is_first) else wait_ms
            return 0 <= now_ms - message.received_at < most_ms

        messages, gaps = progress.advance(read, page, waits)
        self._jobs.make(page, messages, was_missing, now, now_ms)
        if gaps and lane.packs:
            self._reports.note_packs(name, lane.packs.values())
        if page.omitted and not is_row:
            gaps += _omissions(page, messages)
        lane.forget_read()
        if moved := before != (progress.position, progress.unread):
            self._lanes.changed.add(name)
        lane.has_more = False
        if (rest := page.messages[len(messages) :]) or (page.stalled and not moved):
            from_ms = self.before_hole(rest[0].timestamp) if rest else 0
            self._schedule.wait(name, from_ms, now + self._poll_s)
        # A row tells nothing new of its lane, which would only hold up later jobs until its read.
        elif page.more or (read.to and not is_row):
            lane.has_more = True
            has_enough = ordered and len(lane.jobs) >= LANE_READ_MAX
            from_ms = page.next_ms or (messages[-1].timestamp if messages else 0)
            (self._schedule.pause if has_enough else self._schedule.add)(name, from_ms)
        return gaps

    def wants_rows(self, due_ms: int) -> bool:
        """Return whether the rows that are due since a time come before the next read."""
        oldest = self._schedule.oldest()
        is_next = oldest is None or due_ms <= oldest[0]
        return is_next and self.can_read() and len(self._dispatcher.ready) < READ_MAX

    def read_rows(
        self, rows: Iterable[WaitingRow], pages: Mapping[Slot, GroupPage], now: float, now_ms: int
    ) -> list[Gap]:
        """Make jobs of rows that were taken, given the page of each slot."""
        gaps, slots = [], dict[Slot, list[WaitingRow]]()
        for row in rows:
            slots.setdefault(row.slot, []).append(row)
        for (name, seq), own in slots.items():
            lane, page = self._lanes[name], pages[name, seq]
            others = {x.header.content_id for x in page.messages} - {x.content_id for x in own}
            lane.reopen(own, [(name, seq)] if others else ())
            if inside(lane.progress.unread, seq):
                read = GroupRead(0, name, seq - 1, seq)
                gaps += self._page(read, page, now, now_ms, False, is_row=True)
        return self._after_pages(gaps, now)

    def reopen_rows(self, rows: Iterable[WaitingRow], shared: Container[Slot]) -> None:
        """Have rows that were taken read again; ``shared`` are the slots with other contents."""
        for name, own in by_lane(rows).items():
            self._lanes[name].reopen(own, shared)
            self.read_later(name)
            self._waiting.check_holes(name)
