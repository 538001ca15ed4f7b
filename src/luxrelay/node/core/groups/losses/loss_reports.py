"""`LossReports`: ends the jobs that have expired or were deleted, and reports them; no I/O.

`losses` holds a report back while a peer may have the jobs, or one of the `returning` members may
run them. `told` leaves out what a member has confirmed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Missed
from luxrelay.bus.seq_ranges import SeqRanges, minus, of_seqs, union, within
from luxrelay.node.core.groups.jobs.open_jobs import OpenJobs
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.jobs.returning import ReturningMembers
from luxrelay.node.core.groups.lanes.schedule import ReadSchedule
from luxrelay.node.core.groups.losses.losses import GroupLosses
from luxrelay.node.core.groups.losses.told import ToldLosses
from luxrelay.node.core.groups.values import (
    Counts,
    FinishedMessage,
    JobFailure,
    LostJobs,
    SavedPack,
    Slot,
    WaitingRow,
)
from luxrelay.node.core.groups.waiting.jobs import by_lane
from luxrelay.node.store import NamespaceHead

HOLD_S: Final = 60.0
"""How long ordered lanes wait for a peer that has their deleted jobs, and does not take over."""
RUNS_LONG_S: Final = 0.5
"""The id of a job is saved if a check finds that it has run this long."""


class LossReports:
    """Ends one group's expired or deleted jobs, and reports them as lost.

    `GroupMachine` explains the arguments.
    """

    def __init__(
        self,
        topic: str,
        jobs: OpenJobs,
        schedule: ReadSchedule,
        told: ToldLosses,
        returning: ReturningMembers,
        *,
        counts: Counts,
        has_peers: Callable[[], bool],
    ) -> None:
        self._topic = topic
        self._jobs, self._lanes, self._dispatcher = jobs, jobs.lanes, jobs.dispatcher
        self._schedule = schedule
        self._told = told
        self._returning = returning
        self._packs: dict[NamespaceId, list[SavedPack]] = {}
        """The begun ones that may be among the next gaps."""
        self._counts = counts
        self._has_peers = has_peers
        self._holds_since: float | None = None
        self.losses = GroupLosses(jobs.lanes)

    def note_packs(self, name: NamespaceId, packs: Iterable[SavedPack]) -> None:
        """Learn what is left of the begun packs of a lane, before `tell` gets its gaps."""
        for each in packs:
            self.losses.sizes.note_lost(name, {each.seq: each.unfinished.bit_count()})
            self._packs.setdefault(name, []).append(each)

    def tell(self, gaps: list[Gap]) -> list[Gap]:
        """Report gaps to the members and return them, except losses that wait for the peers."""
        packs, self._packs = self._packs, {}
        if not gaps:
            return gaps
        losses = [self.losses.of(gap) for gap in gaps if gap.expired]
        returning = self._returning
        if losses and (returning.are_awaited or returning.has_ids or self._has_peers()):
            losses = [excess for each in losses for excess in self.losses.defer(each)]
            returning.has_news = returning.has_ids
            for name, own in packs.items():
                lane = self._lanes[name]
                lane.merge_packs(each for each in own if lane.is_unreported(each.seq))
        others = [replace(gap, topic=self._topic) for gap in gaps if not gap.expired]
        reported = self.report_losses(losses)
        self._dispatcher.tell(others)
        return [*reported, *others]

    def _gaps_of(self, losses: Iterable[LostJobs]) -> list[Gap]:
        parent = topic_namespace(self._topic)
        return [
            Gap(
                name, first, last, "evicted" if evicted else "expired", self._topic, parent, time_ms
            )
            for name, first, last, time_ms, evicted in losses
        ]

    def restore_losses(self, reported: Sequence[LostJobs], unsent: int) -> None:
        """Take the losses of an earlier run; the next member gets the last ``unsent`` of them."""
        self.losses.reported += reported
        self._dispatcher.tell(
            self._told.news_in(self._gaps_of(reported[-unsent:] if unsent else ()))
        )

    def unsent_losses(self) -> int:
        """Return how many of the latest losses include all that no member has confirmed."""
        untold: dict[NamespaceId, list[tuple[int, int]]] = {}
        for gap in self._dispatcher.untold_gaps():
            if gap.expired:
                untold.setdefault(gap.namespace_id, []).append((gap.first, gap.last))
        for index, loss in enumerate(self.losses.reported if untold else ()):
            if any(x <= loss.last and loss.first <= y for x, y in untold.get(loss.lane, ())):
                return len(self.losses.reported) - index
        return 0

    def confirm(self, gaps: Sequence[Gap | Missed]) -> bool:
        """Note that a member has got these gaps; return whether that is news for the peers."""
        self._dispatcher.confirm(gaps)
        return self._told.add(self.losses.of(x) for x in gaps if isinstance(x, Gap) and x.expired)

    def hear_told(self, losses: Sequence[LostJobs]) -> bool:
        """Record that a peer's member has got these losses; return whether that was news."""
        if is_news := self._told.add(losses):
            self._dispatcher.replace_untold(self._told.news_in(self._dispatcher.untold_gaps()))
        return is_news

    def report_losses(self, losses: Sequence[LostJobs]) -> list[Gap]:
        """Count losses, report them to the members, and return them as gaps."""
        gaps = self._gaps_of(losses)
        self._counts.expired += sum(map(self.losses.sizes.take, losses))
        self.losses.reported += losses
        self.losses.unsaved += losses
        self._dispatcher.tell(self._told.news_in(gaps) if gaps else gaps)
        return gaps

    def finish_returned(
        self, stored: Mapping[ContentId, Slot], now: float
    ) -> list[FinishedMessage]:
        """Take back the waiting losses that members have acknowledged; return their messages.

        ``stored`` are the messages of those losses that members have named, and the store has.
        """
        returning, finished = self._returning, list[FinishedMessage]()
        returning.learn(stored)
        for (name, seq), content_id, record in returning.take_finished(self.losses.is_unreported):
            if record is None or self._finish_record((name, seq), content_id, record):
                progress = self._lanes[name].progress
                progress.lost = minus(progress.lost, [(seq, seq)])
                self.losses.finished(name, [(seq, seq)])
                finished.append(FinishedMessage(name, seq, content_id))
        if finished:
            self._jobs.resume_held(now)
        return finished

    def _finish_record(self, slot: Slot, pack_id: ContentId, record: int) -> bool:
        """Take a record out of a lost pack; return whether it was the last."""
        name, seq = slot
        begun = self._lanes[name].packs.get(pack_id)
        unfinished = begun.unfinished if begun else (1 << self.losses.sizes.of(name, seq)) - 1
        if not unfinished:  # its size is not known
            return False
        self._narrow(name, SavedPack(seq, pack_id, unfinished & ~(1 << record)))
        return unfinished == 1 << record

    def _narrow(self, name: NamespaceId, pack: SavedPack) -> None:
        lane = self._lanes[name]
        lane.merge_packs([pack])
        size = lane.packs[pack.content_id].unfinished.bit_count()
        self.losses.sizes.note_lost(name, {pack.seq: size})
        self._lanes.changed.add(name)

    def lost_packs(self) -> list[JobFailure]:
        """Return what is left of the begun packs whose loss waits, for the peers."""
        packs = ((name, x) for name in self.losses.lanes for x in self._lanes[name].packs.values())
        return [
            JobFailure((name, pack.seq), pack.content_id, 0, unfinished=pack.unfinished)
            for name, pack in packs
            if self.losses.is_unreported((name, pack.seq))
        ]

    def hear_packs(self, failures: Iterable[JobFailure]) -> None:
        """Take the records that a peer has finished out of the packs whose loss waits."""
        for each in failures:
            if each.unfinished and self.losses.is_unreported(each.slot):
                name, seq = each.slot
                known = self._lanes[name].packs.get(each.content_id)
                # With nothing left, the peer that finishes the last record ends the whole loss.
                if known is None or known.unfinished & each.unfinished:
                    self._narrow(name, SavedPack(seq, each.content_id, each.unfinished))

    def check_losses(self, now: float) -> list[Gap]:
        """Report and return the waiting losses that no peer has, and that no member may run."""
        returning, losses = self._returning, self.losses
        held = [each for each in self._jobs.with_records() if each.holder]
        returning.check(now, {each.content_id for each in held}, losses.is_unreported)
        # The store may delete their messages; most jobs end too soon for that to matter.
        long = (x for x in held if now - x.held_since >= RUNS_LONG_S)
        messages = [each.pack.job if each.pack else each for each in long]
        # The end of a contested job would hide the loss of the other one in its slot.
        returning.forget(x.content_id for x in messages if x.contested)
        returning.learn({x.content_id: (x.order[1], x.seq) for x in messages if not x.contested})
        everything: dict[NamespaceId, SeqRanges] = {x: [(1, MAX_U64)] for x in losses.lanes}
        running = everything if returning.are_awaited else returning.running()
        return self.report_losses(losses.check(running))

    def check_held(self, now: float, *, delivers: bool) -> None:
        """Resume the ordered lanes whose losses are settled, or after `HOLD_S` all, with a gap."""
        if not (delivers and self.losses.lanes):
            self._holds_since = None
        elif self._holds_since is None:
            self._holds_since = now if self._jobs.held else None
        elif now - self._holds_since >= HOLD_S:
            parent = topic_namespace(self._topic)
            for name in (
                self._jobs.held.keys() & self.losses.lanes
            ) - self._returning.running().keys():
                ranges = union((lane := self._lanes[name]).awaited(MAX_U64))
                self._dispatcher.tell(
                    [Gap(name, *x, "missing", self._topic, parent) for x in ranges]
                )
                lane.given_up_to = ranges[-1][1] if ranges else lane.given_up_to
        self._jobs.resume_held(now)

    def expirable(self, expired_ms: int = 0) -> list[GroupJob]:
        """Return the jobs that may wait for ever, and those that expire up to ``expired_ms``."""
        # A void job needs no delivery, so it is no loss; it ends when its turn comes.
        waiting = (job for job in self._jobs.values() if not (job.is_held or job.is_void))
        unattended = not self._dispatcher.members
        return [
            job
            for job in waiting
            if unattended
            or job.expires_ms <= expired_ms
            or job.message.blob is None
            or any(x.attempts or x.due for x in job.parts)
        ]

    def withheld(self) -> list[GroupJob]:
        """Return the messages that the dispatcher has found expired, and that no member has."""
        messages = dict.fromkeys(x.pack.job if x.pack else x for x in self._dispatcher.expired)
        return [job for job in messages if not job.is_held]

    def expire(self, heads: Iterable[NamespaceHead]) -> list[Gap]:
        """Report and return what has left the store unread, up to the floors of some lanes."""
        gaps = []
        for head in heads:
            self.note_packs(head.namespace_id, self._lanes.adopt(head).packs.values())
            gaps += self._lanes.expire(head)
        for gap in gaps:
            self._schedule.end_sleep(gap.namespace_id)
        return self.tell(gaps)

    def expire_jobs(self, gone: Iterable[tuple[GroupJob, NamespaceHead]], now: float) -> list[Gap]:
        """Report and return the loss of expired or deleted jobs, unless a member has them."""
        gaps, lost = list[Gap](), list[ContentId]()
        for job, head in gone:
            if job.content_id in self._jobs and not job.is_held:
                gaps += self._lanes[head.namespace_id].progress.lose([(job.seq, job.seq)], head)
                lost.append(job.content_id)
                if job.pack is not None:
                    pack = SavedPack(job.seq, job.content_id, job.pack.unfinished)
                    self.note_packs(head.namespace_id, [pack])
        told = self.tell(gaps)  # first, since a loss may hold its lane
        for content_id in lost:
            self._jobs.close(content_id, now)
            del self._jobs.finished[content_id]  # another relay may bring it again
        return told

    def expire_rows(
        self, rows: Iterable[WaitingRow], heads: Mapping[NamespaceId, NamespaceHead]
    ) -> list[Gap]:
        """Report and return the loss of rows that were taken since they have left the store."""
        gaps = []
        for name, own in by_lane(rows).items():
            progress = self._lanes[name].progress
            self.note_packs(name, (row.pack for row in own if row.pack))
            gone = within(of_seqs(row.slot[1] for row in own), 1, progress.position)
            gaps += progress.lose(minus(gone, progress.unread), heads[name])
        return self.tell(gaps)
