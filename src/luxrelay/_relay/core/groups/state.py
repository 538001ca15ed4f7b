"""`GroupMachine`: the state machine of one consumer group, without I/O.

The store is the log. The group reads a bounded number of messages ahead, as jobs, and `dispatch`
moves those among the members. A job ends with an acknowledgement, a dead letter or a reported gap.
What is saved of a lane is its position and the unfinished sequences below it, so any earlier saved
state repeats messages and skips none. `lane_table` decides how long a lane is remembered.
A pack is one such message until `open_packs` has finished its last record.
A job that waits does not count towards the bound, and `waiting` moves it to disk if many do.

Lanes are read together, the oldest message first, and no job is given out while an older message
can still be read. Timestamps decide nothing else.

A position alone proves nothing: a late message may fill a gap, a rival may win a slot, and a sender
may sign sequences again after a store has lost them. So every message that is stored at or below
the position reopens its slot, unless it is known. Where notices may have been missed, or one is
newer than all of its lane, the driver compares the checkpoints with the store.

What a peer has finished is finished here too, but only for the contents that the peer names: the
same sequence may have another content here. A peer's failed attempts count in the same way.

The driver passes no notice between `next_reads` and `read`, since a page that was read
before the commit would close the slot again.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from luxrelay._relay.core.groups.dispatch import (
    DEAD_LETTER_RETRY_S,
    KEPT_BYTES_MAX,
    Dispatcher,
    MemberRecord,
)
from luxrelay._relay.core.groups.lane_table import GroupLaneTable
from luxrelay._relay.core.groups.losses import GroupLosses
from luxrelay._relay.core.groups.open_jobs import FINISHED_MAX, OpenJobs
from luxrelay._relay.core.groups.records import GroupJob, PackOfJobs
from luxrelay._relay.core.groups.schedule import ReadSchedule
from luxrelay._relay.core.groups.told import ToldLosses
from luxrelay._relay.core.groups.values import (
    Arrival,
    Counts,
    FinishedMessage,
    Forgotten,
    GroupPage,
    GroupRead,
    GroupSettings,
    GroupTurn,
    JobFailure,
    LaneChange,
    LostJobs,
    SavedLane,
    SavedPack,
    Slot,
    StoredSlots,
    WaitingRow,
    packs_in,
)
from luxrelay._relay.core.groups.waiting.ids import JobIds
from luxrelay._relay.core.groups.waiting.jobs import WaitingJobs, by_lane
from luxrelay._relay.core.subscriptions.gaps import CATCH_UP_POLL_S, CATCH_UP_WAIT_S
from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus._model.events import Missed
from luxrelay.bus._model.groups import MemberReport
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, of_seqs, union, within
from luxrelay.store import NamespaceHead, StoredMessage

READ_MAX: Final = 256
"""Messages that are read at once from a few lanes, and lanes that are read together."""
LANE_READ_MAX: Final = 8
"""Messages for each of many lanes, since each costs a seek. An ordered group reads no more of any
lane, because one sender must not use up the group's limit."""
PACKS_BYTES_MAX: Final = 64 * 1024 * 1024
"""Of the packs in memory, which keep their payloads until their last record is finished."""
REJOIN_S: Final = 3.0
"""How long deliveries wait for the members of an earlier run, or of a peer, and their reports."""
HOLD_S: Final = 60.0
"""How long ordered lanes wait for a peer that has their deleted jobs, and does not take over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupLimits:
    """Limits of each group."""

    unacknowledged_max: int = 1024
    gap_wait_ms: int = 3000
    id_window_ms: int = 3_600_000


class GroupMachine:
    """One group. After any input, call `dispatch` and send the members' output.

    Args:
        topic: Its name.
        settings: How it delivers.
        limits: What it may keep.
        lanes: Its saved state.
        counts: Its saved numbers.
        epoch_ms: The Unix milliseconds at which the monotonic clock was 0; saved delays need it.
        has_peers: Returns whether a peer is connected, which may have what is deleted here.

    """

    def __init__(
        self,
        topic: str,
        settings: GroupSettings,
        limits: GroupLimits,
        lanes: GroupLaneTable,
        counts: Counts,
        *,
        epoch_ms: int = 0,
        has_peers: Callable[[], bool] = bool,
    ) -> None:
        self.topic, self._limits, self._has_peers = topic, limits, has_peers
        self.counts = counts
        self.dispatcher = Dispatcher(settings, counts, self._job_changed)
        self._ids = JobIds(limits.id_window_ms)
        self.handled: list[FinishedMessage] = []
        """What was acknowledged or made a dead letter here; the driver empties it."""
        self.expected = counts.members
        """How many members the first deliveries wait for."""
        self._rejoin_by: float | None = None
        self._holds_since: float | None = None
        self.doubted: dict[NamespaceId, list[Arrival]] = {}
        """The lanes that may have begun again, with the notices that wait for their comparison."""
        self.told = ToldLosses()
        self._load(lanes, epoch_ms)

    def _load(self, lanes: GroupLaneTable, epoch_ms: int) -> None:
        """Begin without jobs; the driver has to pass all heads to `found`."""
        self.lanes, self._schedule = lanes, ReadSchedule(topic_namespace(self.topic))
        self._ids.forget_jobs()
        self.jobs = OpenJobs(
            self.dispatcher, lanes, self._schedule, self._ids, self._handle, epoch_ms=epoch_ms
        )
        self.waiting, self.losses = WaitingJobs(self.jobs), GroupLosses(lanes)

    def _handle(self, message: FinishedMessage) -> None:
        self.handled.append(message)

    # Members.

    def join(self, member: MemberRecord, holding: Iterable[ContentId], now: float) -> None:
        """Add a member whose window is 0, with the messages that it still works on."""
        jobs = ((x, self._offered(x, now)) for x in holding if x not in self.jobs.finished)
        self.dispatcher.join(member, jobs, now)

    def _offered(self, content_id: ContentId, now: float) -> GroupJob | None:
        """Return a job unless it is unknown or waits for an earlier one of its lane."""
        if (job := self.jobs.get(content_id)) is None:
            return self.jobs.packs.job_of(content_id)
        if self.dispatcher.settings.ordered and self.lanes[job.order[1]].current is not job:
            return None
        if job.pack is not None and job.pack.is_open:  # the member has got it whole elsewhere
            self.jobs.packs.shut(job.pack, now)
        return job

    def report(self, member: MemberRecord, report: MemberReport, now: float) -> None:
        """Apply a member's report."""
        dispatcher = self.dispatcher
        member.takes_records |= report.records
        if member.claims:
            for content_id in member.claims.intersection((*report.nak, *report.reject)):
                delay_ms = report.nak.get(content_id)
                due = None if delay_ms is None else now + delay_ms / 1000
                dispatcher.nak_unread(content_id, due, report.errors.get(content_id, ""))
            dispatcher.unclaim(member, (*report.ack, *report.nak, *report.reject, *report.release))
        for content_id in report.ack:
            self.jobs.finish(content_id, now)
        if report.ack:
            self.counts.members = len(dispatcher.members)
        self._take_back(member, report, now)
        for content_id in report.progress:
            if job := member.jobs.get(content_id):
                dispatcher.extend(job, member, now)
        if report.window is not None:
            dispatcher.set_window(member, report.window, now)

    def _take_back(self, member: MemberRecord, report: MemberReport, now: float) -> None:
        for content_id in (*report.reject, *report.nak):
            if job := member.jobs.get(content_id):
                job.error = report.errors.get(content_id, "")
                delay_ms = report.nak.get(content_id)
                self.dispatcher.nak(job, (delay_ms or 0) / 1000, now, final=delay_ms is None)
        for content_id, delay_ms in report.release.items():
            if job := member.jobs.get(content_id):
                self.dispatcher.release(job, delay_ms / 1000, now)

    def _job_changed(self, job: GroupJob) -> None:
        self.lanes.changed.add(job.message.namespace_id)

    def dispatch(self, now: float) -> None:
        """Give out what the members have room for."""
        held_max = self._limits.unacknowledged_max
        self.jobs.packs.open(now, held_max)
        if self.expected > 1 and (members := self.dispatcher.members):
            self._rejoin_by = self._rejoin_by or now + REJOIN_S
            if sum(x.reported for x in members) < self.expected and now < self._rejoin_by:
                return
            self.expected = 0
        self._rejoin_by = None
        until = self._schedule.oldest() if self._can_read() else None
        self.dispatcher.dispatch(now, until, held_max)

    def dead_lettered(self, job: GroupJob, now: float, *, fault: str) -> None:
        """Finish a job of ``dispatcher.dead`` if its dead letter is stored, or else retry later."""
        if job not in self.dispatcher.dead:  # it was acknowledged meanwhile
            return
        if not fault:
            self.counts.dead_lettered += job.size
            self.jobs.finish(job.content_id, now)
        else:
            topic = self.dispatcher.settings.dead_letters
            detail = f"its dead letter cannot be stored in {topic}: {fault}"
            self.dispatcher.block(job, "dead_letter", detail)
            self.dispatcher.release(job, DEAD_LETTER_RETRY_S, now)

    # Peers.

    def finished(self, name: NamespaceId) -> list[tuple[int, int]]:
        """Return the sequences of a lane whose contents were all handled."""
        return [] if (lane := self.lanes.get(name)) is None else lane.finished()

    def has_finished(self, content_id: ContentId) -> bool:
        """Return whether a content was finished lately."""
        return content_id in self.jobs.finished

    def wanted(
        self, name: NamespaceId, finished: SeqRanges, *, span: bool = True
    ) -> list[tuple[int, int]]:
        """Return which of the sequences that a peer has finished are still to be handled here.

        Without ``span``, the caller has reopened those of them that had rows on disk.
        """
        if (lane := self.lanes.get(name)) is None:
            return list(finished)
        return minus(finished, union(lane.finished(span=span), lane.progress.lost))

    def merge(self, contents: Sequence[FinishedMessage], stored: StoredSlots, now: float) -> None:
        """Finish the messages of a lane that a peer names, given what their slots have here."""
        name = stored.head.namespace_id
        lane, done = self.lanes.adopt(stored.head), []
        progress, named = lane.progress, {each.content_id for each in contents}
        for seq, ids in stored.contents.items():
            if seq > progress.position or inside(progress.unread, seq):
                left = lane.only.get(seq, set(ids)) - named
                if not left:
                    done.append(seq)
                elif len(ids) > 1:
                    lane.only[seq] = left
            if len(ids) > 1:
                lane.remember_contested(named.intersection(ids), now)
        self.jobs.finished_elsewhere(contents, now)
        self.losses.finished(name, of_seqs(each.seq for each in contents))
        if done:
            progress.skip(of_seqs(done), stored.checkpoint)
            lane.forget_read()
        if named:
            self.lanes.changed.add(name)
            self._schedule.end_sleep(name)
        if progress.unread:
            self.waiting.check_holes(name)
            self._read_later(name)

    def take_failures(self) -> list[JobFailure]:
        """Return the attempts that have failed here since the last call, and packs' progress."""
        jobs, self.dispatcher.failed = self.dispatcher.failed, []
        advanced, self.jobs.packs.advanced = self.jobs.packs.advanced, {}
        found = [_progress_of(pack) for pack in advanced if pack.job.pack is pack]
        for job in jobs:
            if job.content_id in self.jobs:
                found.append(JobFailure.of(self.jobs.retry_row(job)))
            elif job.pack is not None and self.jobs.packs.job_of(job.content_id) is job:
                whole = _progress_of(job.pack)
                failure = JobFailure.of(self.jobs.retry_row(job))._replace(record=job.record)
                found.append(
                    failure._replace(content_id=whole.content_id, unfinished=whole.unfinished)
                )
        return found

    def failed_in_memory(self) -> list[WaitingRow]:
        """Return the jobs that have failed and the begun packs, except those with rows on disk."""
        lanes = (lane for lane in self.lanes.values() if lane.attempts or lane.packs)
        unread = (row for lane in lanes for row in (*lane.unread_failures(), *lane.unread_packs()))
        read = (
            job for job in self.jobs.values() if job.attempts or (job.pack and job.pack.is_begun)
        )
        return [*unread, *map(self.jobs.retry_row, read)]

    def merge_failures(
        self, failures: Sequence[JobFailure], stored: StoredSlots, now: float
    ) -> list[JobFailure]:
        """Take a peer's attempts of stored jobs of a lane; return those that were news.

        The caller has reopened those of them that had rows on disk.
        """
        name = stored.head.namespace_id
        lane = self.lanes.adopt(stored.head)
        whole = [x for x in failures if x.unfinished is None and self._is_news(x, now)]
        packs = {x for x, pack in packs_in(failures).items() if self._merge_pack(name, pack, now)}
        news = [x for x in failures if x.unfinished is not None and x.content_id in packs] + whole
        if news:
            lane.progress.skip((), stored.checkpoint)
            lane.reopen((each.row for each in whole), ())
            self.lanes.changed.add(name)
            self._schedule.end_sleep(name)
            self.waiting.check_holes(name)
            self._read_later(name)
        return news

    def _merge_pack(self, name: NamespaceId, theirs: SavedPack, now: float) -> bool:
        """Take what a peer knows of a pack's records; return whether any of it was news."""
        lane, pack_id = self.lanes[name], theirs.content_id
        if (job := self.jobs.get(pack_id)) is not None:
            if job.pack is None and job.lacks_payload:
                self.jobs.packs.take(job, theirs)
                return True
            return job.pack is not None and self.jobs.packs.merge(job.pack, theirs, now)
        if not self._is_unread((name, theirs.seq), pack_id):
            return False
        before = lane.packs.get(pack_id)
        lane.merge_packs([theirs])
        return lane.packs[pack_id] is not before

    def _is_unread(self, slot: Slot, content_id: ContentId) -> bool:
        """Return whether a content is still to be read, and to be made a job then."""
        name, seq = slot
        lane = self.lanes[name]
        is_unread = seq > lane.progress.position or inside(lane.progress.unread, seq)
        is_wanted = content_id in lane.only.get(seq, [content_id])
        return is_unread and is_wanted and self.jobs.is_new(content_id)

    def _is_news(self, failure: JobFailure, now: float) -> bool:
        """Return whether a peer knows of more attempts; the job is then left to be read again."""
        (name, seq), content_id = failure.slot, failure.content_id
        lane = self.lanes[name]
        if (job := self.jobs.get(content_id)) is None:
            is_later = lane.attempts.get(seq, 0) < failure.attempts
            return is_later and self._is_unread(failure.slot, content_id)
        first = lane.current or job
        # The other side of a split takes a member that works here for dead.
        is_held = any(each.holder in self.dispatcher.members for each in first.parts)
        if job.attempts >= failure.attempts or is_held:
            return False
        self.jobs.unload(first, now, now)
        return True

    def hear(self, name: NamespaceId, finished: SeqRanges, newest_ms: int) -> None:
        """Learn that a peer has finished sequences, dated up to a time; they are then no loss."""
        progress = self.lanes.entry(name).progress
        self.losses.finished(name, finished)
        if minus(finished, progress.elsewhere):
            if finished[-1][1] > progress.known().top:
                progress.extend(0, 0, newest_ms)
            progress.hear(finished)
            self.lanes.changed.add(name)

    # The store.

    def note(self, name: NamespaceId, stored: Sequence[Arrival]) -> None:
        """Handle the notices of consecutive new messages of one lane."""
        _, top, newest_ms = self.lanes.entry(name).progress.known()
        reused = stored[0].seq <= top and any(
            x.timestamp > newest_ms for x in stored if x.seq <= top
        )
        if reused or name in self.doubted:
            self.doubted.setdefault(name, []).extend(stored)
        else:
            self._arrived(name, stored)

    def _arrived(self, name: NamespaceId, stored: Sequence[Arrival]) -> None:
        seqs, _, times = zip(*stored, strict=True)
        self.lanes.extend(name, min(seqs), max(seqs), max(times))
        self._read_later(name, min(times))
        if min(seqs) <= self.lanes[name].progress.position:
            self._reopen_for(name, stored)

    def _reopen_for(self, name: NamespaceId, stored: Iterable[Arrival]) -> None:
        """Have the new messages at or below a lane's position read, and not their slots' others."""
        lane = self.lanes[name]
        progress = lane.progress
        below = [x for x in stored if x.seq <= progress.position and self.jobs.is_new(x.content_id)]
        for seq, content_id, _ in below:
            was_read = not (inside(progress.unread, seq) or inside(progress.missing, seq))
            if seq in lane.only or (was_read and len(lane.only) < FINISHED_MAX):
                lane.only.setdefault(seq, set()).add(content_id)
            if was_read:  # what a peer has finished in this slot was another message
                progress.elsewhere = minus(progress.elsewhere, [(seq, seq)])
        if below:
            progress.reopen((x.seq, x.seq) for x in below)
            self.lanes.changed.add(name)

    def _read_later(self, name: NamespaceId, from_ms: int = 0) -> None:
        """Have a lane read; its next message is dated ``from_ms`` or later."""
        if self.dispatcher.members:  # the first member makes the driver look at every lane
            self._schedule.add(name, from_ms)

    def found(self, heads: Iterable[NamespaceHead]) -> None:
        """Learn of the lanes that have messages, and have those read that have unread ones."""
        for head in heads:
            if not head.messages:  # its losses are found by `expire`
                continue
            progress = self.lanes.adopt(head).progress
            if progress.unread or head.latest_seq > progress.position:
                is_last = max(progress.position + 1, head.earliest_seq) == head.latest_seq
                exact = is_last and not progress.unread and head.parent != head.namespace_id
                self._read_later(head.namespace_id, head.latest_timestamp if exact else 0)

    def compared(self, differences: Iterable[LaneChange]) -> list[Gap]:
        """Reopen whatever may have been stored without a notice; return the gaps that it finds."""
        gaps = []
        for head, rewound, reused_after, arrived in differences:
            lane = self.lanes[name := head.namespace_id]
            progress = lane.progress
            if reused_after is not None:
                gaps += progress.begin_again(reused_after, head)
            if rewound is not None:
                progress.rewind(rewound)
                lane.forget_read()
            if rewound is not None or reused_after is not None:
                self.lanes.changed.add(name)
                self._read_later(name)
            if head.messages or rewound is not None:
                self.lanes.extend(name, head.earliest_seq, head.latest_seq, head.newest_ms)
            if arrived := [*arrived, *self.doubted.pop(name, ())]:
                self._arrived(name, arrived)
            if filled := within(progress.missing, head.earliest_seq or MAX_U64, MAX_U64):
                progress.reopen(filled)
                lane.only = {seq: ids for seq, ids in lane.only.items() if not inside(filled, seq)}
                self.lanes.changed.add(name)
                self._read_later(name)
        # Their sequences are in use again, so no peer's word could be about them.
        return self.report_losses(list(map(self.losses.of, gaps)))

    def _can_read(self) -> bool:
        dispatcher, packs = self.dispatcher, self.jobs.packs
        has_work = dispatcher.ready or packs.waiting
        has_payloads = has_work and 2 * (dispatcher.kept_bytes + packs.size_bytes) >= KEPT_BYTES_MAX
        has_room = self.room and packs.size_bytes < PACKS_BYTES_MAX
        return bool(dispatcher.members and has_room and not has_payloads)

    @property
    def wants_read(self) -> bool:
        """Whether `next_reads` is due."""
        if not (self._schedule.is_due and self._can_read()):
            return False
        return self.dispatcher.ready.count(self._schedule.oldest()) < READ_MAX

    @property
    def room(self) -> int:
        """How many more jobs it may have."""
        return max(0, self._limits.unacknowledged_max + self.waiting.uncounted - len(self.jobs))

    def next_reads(self) -> GroupTurn:
        """Return the reads of the oldest lanes; `read` must follow."""
        keys, until = self._schedule.take(READ_MAX)
        limit = LANE_READ_MAX if self.dispatcher.settings.ordered else 0
        reads = [self.lanes[name].progress.next_read(ms, limit) for ms, name in keys]
        return GroupTurn(reads, until, min(self.room, max(READ_MAX, LANE_READ_MAX * len(reads))))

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
        gaps, long = [], catching_up and self.dispatcher.settings.ordered
        for read in reads:
            if (page := pages.get(read.namespace_id)) is None:
                self._schedule.add(read.namespace_id, read.from_ms)
            else:
                gaps += self._page(read, page, now, now_ms, long, owed=read.namespace_id in owed)
        return self._after_pages(gaps, now)

    def _after_pages(self, gaps: list[Gap], now: float) -> list[Gap]:
        told = self.tell(gaps)  # first, since a loss may hold its lane
        self.jobs.offer_new(now)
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
    ) -> list[Gap]:
        """Take the page of one lane; with ``long`` a hole is waited for while a catch-up runs."""
        name, ordered = read.namespace_id, self.dispatcher.settings.ordered
        lane, wait_ms = self.lanes[name], self._limits.gap_wait_ms
        progress = lane.progress
        if page.head.floor > read.after:
            self.lanes.excuse(page.head)
        was_missing, before = progress.missing, (progress.position, progress.unread)

        def waits(message: StoredMessage) -> bool:
            # No catch-up fills the hole below a lane that all relays had forgotten.
            is_first = message.seq <= progress.extent.first and not page.head.floor
            most_ms = 1000 * CATCH_UP_WAIT_S if owed or (long and not is_first) else wait_ms
            return 0 <= now_ms - message.received_at < most_ms

        messages, gaps = progress.advance(read, page, waits)
        self.jobs.make(page, messages, was_missing, now, now_ms)
        lane.forget_read()
        if moved := before != (progress.position, progress.unread):
            self.lanes.changed.add(name)
        if (rest := page.messages[len(messages) :]) or (page.stalled and not moved):
            poll_s = min(CATCH_UP_POLL_S, wait_ms / 1000 or CATCH_UP_POLL_S)
            self._schedule.wait(name, rest[0].timestamp if rest else 0, now + poll_s)
        elif page.more or read.to:
            has_enough = ordered and len(lane.jobs) >= LANE_READ_MAX
            from_ms = page.next_ms or (messages[-1].timestamp if messages else 0)
            (self._schedule.pause if has_enough else self._schedule.add)(name, from_ms)
        return gaps

    # Jobs that have waited on disk.

    def wants_rows(self, due_ms: int) -> bool:
        """Return whether the rows that are due since a time come before the next read."""
        oldest = self._schedule.oldest()
        is_next = oldest is None or due_ms <= oldest[0]
        return is_next and self._can_read() and len(self.dispatcher.ready) < READ_MAX

    def read_rows(
        self, rows: Iterable[WaitingRow], pages: Mapping[Slot, GroupPage], now: float, now_ms: int
    ) -> list[Gap]:
        """Make jobs of rows that were taken, given the page of each slot."""
        gaps, slots = [], dict[Slot, list[WaitingRow]]()
        for row in rows:
            slots.setdefault(row.slot, []).append(row)
        for (name, seq), own in slots.items():
            lane, page = self.lanes[name], pages[name, seq]
            others = {x.header.content_id for x in page.messages} - {x.content_id for x in own}
            lane.reopen(own, [(name, seq)] if others else ())
            if inside(lane.progress.unread, seq):
                gaps += self._page(GroupRead(0, name, seq - 1, seq), page, now, now_ms, False)
        return self._after_pages(gaps, now)

    def reopen_rows(self, rows: Iterable[WaitingRow], shared: Container[Slot]) -> None:
        """Have rows that were taken read again; ``shared`` are the slots with other contents."""
        for name, own in by_lane(rows).items():
            self.lanes[name].reopen(own, shared)
            self._read_later(name)
            self.waiting.check_holes(name)

    def expire_rows(
        self, rows: Iterable[WaitingRow], heads: Mapping[NamespaceId, NamespaceHead]
    ) -> list[Gap]:
        """Report and return the loss of rows that were taken since they have left the store."""
        gaps = []
        for name, own in by_lane(rows).items():
            progress = self.lanes[name].progress
            self._note_sizes(name, (row.pack for row in own if row.pack))
            gone = within(of_seqs(row.slot[1] for row in own), 1, progress.position)
            gaps += progress.lose(minus(gone, progress.unread), heads[name])
        return self.tell(gaps)

    # Losses.

    def _note_sizes(self, name: NamespaceId, packs: Iterable[SavedPack]) -> None:
        self.losses.sizes.note(name, {each.seq: each.unfinished.bit_count() for each in packs})

    def tell(self, gaps: list[Gap]) -> list[Gap]:
        """Report gaps to the members and return them, except losses that wait for the peers."""
        if not gaps:
            return gaps
        losses = [self.losses.of(gap) for gap in gaps if gap.expired]
        if losses and self._has_peers():
            losses = [excess for each in losses for excess in self.losses.defer(each)]
        others = [replace(gap, topic=self.topic) for gap in gaps if not gap.expired]
        reported = self.report_losses(losses)
        self.dispatcher.tell(others)
        return [*reported, *others]

    def _gaps_of(self, losses: Iterable[LostJobs]) -> list[Gap]:
        parent = topic_namespace(self.topic)
        return [
            Gap(name, first, last, "evicted" if evicted else "expired", self.topic, parent, time_ms)
            for name, first, last, time_ms, evicted in losses
        ]

    def restore_losses(self, reported: Sequence[LostJobs], unsent: int) -> None:
        """Take the losses of an earlier run; the next member gets the last ``unsent`` of them."""
        self.losses.reported += reported
        self.dispatcher.tell(self.told.news_in(self._gaps_of(reported[-unsent:] if unsent else ())))

    def unsent_losses(self) -> int:
        """Return how many of the latest losses include all that no member has confirmed."""
        untold: dict[NamespaceId, list[tuple[int, int]]] = {}
        for gap in self.dispatcher.untold_gaps():
            if gap.expired:
                untold.setdefault(gap.namespace_id, []).append((gap.first, gap.last))
        for index, loss in enumerate(self.losses.reported if untold else ()):
            if any(x <= loss.last and loss.first <= y for x, y in untold.get(loss.lane, ())):
                return len(self.losses.reported) - index
        return 0

    def confirm(self, gaps: Sequence[Gap | Missed]) -> bool:
        """Note that a member has got these gaps; return whether that is news for the peers."""
        self.dispatcher.confirm(gaps)
        return self.told.add(self.losses.of(x) for x in gaps if isinstance(x, Gap) and x.expired)

    def hear_told(self, losses: Sequence[LostJobs]) -> bool:
        """Learn that a peer's member has got these losses; return whether that was news."""
        if is_news := self.told.add(losses):
            self.dispatcher.replace_untold(self.told.news_in(self.dispatcher.untold_gaps()))
        return is_news

    def report_losses(self, losses: Sequence[LostJobs]) -> list[Gap]:
        """Count losses, report them to the members, and return them as gaps."""
        gaps = self._gaps_of(losses)
        self.counts.expired += sum(map(self.losses.sizes.take, losses))
        self.losses.reported += losses
        self.losses.unsaved += losses
        self.dispatcher.tell(self.told.news_in(gaps) if gaps else gaps)
        return gaps

    def check_held(self, now: float, *, delivers: bool) -> None:
        """Resume the ordered lanes whose losses are settled, or after `HOLD_S` all, with a gap."""
        if not (delivers and self.losses.lanes):
            self._holds_since = None
        elif self._holds_since is None:
            self._holds_since = now if self.jobs.held else None
        elif now - self._holds_since >= HOLD_S:
            parent = topic_namespace(self.topic)
            for name in self.jobs.held.keys() & self.losses.lanes:
                ranges = union((lane := self.lanes[name]).awaited(MAX_U64))
                self.dispatcher.tell([Gap(name, *x, "missing", self.topic, parent) for x in ranges])
                lane.given_up_to = ranges[-1][1] if ranges else lane.given_up_to
        self.jobs.resume_held(now)

    def expirable(self) -> list[GroupJob]:
        """Return the jobs that may wait for ever."""
        waiting = (job for job in self.jobs.values() if not _is_held(job))
        unattended = not self.dispatcher.members
        return [
            job
            for job in waiting
            if unattended or job.message.blob is None or any(x.attempts or x.due for x in job.parts)
        ]

    def expire(self, heads: Iterable[NamespaceHead]) -> list[Gap]:
        """Report and return what has left the store unread, up to the floors of some lanes."""
        gaps = []
        for head in heads:
            self._note_sizes(head.namespace_id, self.lanes.adopt(head).packs.values())
            gaps += self.lanes.expire(head)
        for gap in gaps:
            self._schedule.end_sleep(gap.namespace_id)
        return self.tell(gaps)

    def expire_jobs(self, gone: Iterable[tuple[GroupJob, NamespaceHead]], now: float) -> list[Gap]:
        """Report and return the loss of jobs that have left the store, unless a member has them."""
        gaps, lost = list[Gap](), list[ContentId]()
        for job, head in gone:
            if job.content_id in self.jobs and not _is_held(job):
                gaps += self.lanes[head.namespace_id].progress.lose([(job.seq, job.seq)], head)
                lost.append(job.content_id)
                if job.pack is not None:
                    self.losses.sizes.note(head.namespace_id, {job.seq: job.size})
        told = self.tell(gaps)  # first, since a loss may hold its lane
        for content_id in lost:
            self.jobs.close(content_id, now)
            del self.jobs.finished[content_id]  # another relay may bring it again
        return told

    def drop(self, heads: Iterable[NamespaceHead]) -> list[NamespaceId]:
        """Forget idle lanes; return their names."""
        names = self.lanes.drop(x for x in heads if x.namespace_id not in self.doubted)
        for name in names:
            self._schedule.discard(name)
        return names

    # Timers.

    def wake_at(self) -> float | None:
        """Return when `wake` is due, in monotonic seconds."""
        times = self.dispatcher.wake_at(), self._rejoin_by, self._schedule.wake_at()
        return min((x for x in (*times, self.jobs.packs.wake_at) if x is not None), default=None)

    def wake(self, now: float, now_ms: int) -> None:
        """End the timeouts, delays and waits that are over."""
        self.jobs.wake(now, now_ms)
        self.dispatcher.wake(now)
        self._schedule.wake(now)

    # Administration and saving.

    def configure(self, settings: GroupSettings, now: float) -> None:
        """Change the settings; some changes revoke all jobs, and `found` must follow."""
        before, self.dispatcher.settings = self.dispatcher.settings, settings
        same = replace(before, ack_wait_ms=settings.ack_wait_ms, max_attempts=settings.max_attempts)
        if settings != same:
            self.dispatcher.clear()
            earlier, reported = self.jobs, self.losses.reported
            self._load(GroupLaneTable(self.saved(), self.lanes.forgotten, now), earlier.epoch_ms)
            self.jobs.finished.update(earlier.finished)
            self.losses.reported = reported
            self.lanes.changed.update(self.lanes)

    def reset(self, lanes: Mapping[NamespaceId, SavedLane], now: float, now_ms: int) -> None:
        """Revoke all jobs, and go on from these states; what other lanes have lost is no gap."""
        self.dispatcher.clear()
        self._ids.forget_finished()
        self.handled.clear()
        self.doubted.clear()
        reported = self.losses.reported  # a restart takes the unconfirmed gaps from these
        self._load(GroupLaneTable(lanes, Forgotten(now_ms, now_ms), now), self.jobs.epoch_ms)
        self.losses.reported = reported

    def saved(self, names: Iterable[NamespaceId] | None = None) -> dict[NamespaceId, SavedLane]:
        """Return the durable state of some lanes, or of all."""
        return {
            x: self.lanes[x].saved(self.jobs.epoch_ms)
            for x in (self.lanes if names is None else names)
        }

    # Any thread may call these; a result may be out of date by a batch.

    def lag(self, heads: Iterable[NamespaceHead]) -> int:
        """Return how many stored messages of some lanes are not finished; a pack is one."""
        return sum(min(head.messages, self._unfinished(head)) for head in heads if head.messages)

    def _unfinished(self, head: NamespaceHead) -> int:
        name, latest_seq = head.namespace_id, head.latest_seq
        floor = max(head.floor, head.earliest_seq - 1)
        if (lane := self.lanes.get(name)) is None:
            return max(0, latest_seq - floor)
        unread = (*lane.progress.unread, (lane.progress.position + 1, latest_seq))
        read = len(lane.jobs) + lane.on_disk.rows
        return read + sum(max(0, last - max(first - 1, floor)) for first, last in unread)

    @property
    def unacknowledged(self) -> int:
        """The jobs that members have, or that have failed before."""
        jobs, lanes = self.jobs.with_records(), list(self.lanes.values())
        not_read = sum(len(lane.attempts) + lane.on_disk.failed for lane in lanes)
        not_read += sum(len(pack.attempts) for lane in lanes for pack in lane.packs.values())
        return not_read + sum(bool(job.holder or job.attempts) for job in jobs)


def _is_held(job: GroupJob) -> bool:
    return any(each.holder is not None for each in job.parts)


def _progress_of(pack: PackOfJobs) -> JobFailure:
    job = pack.job
    return JobFailure((job.order[1], job.seq), job.content_id, 0, unfinished=pack.unfinished)
