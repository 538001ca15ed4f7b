"""`PeerMerge`: what a group tells its peers of its jobs, and takes from them; no I/O.

What a peer has finished is finished here too, but only for the contents that the peer names: the
same sequence may have another content here. A peer's failed attempts count in the same way.
"""

from collections.abc import Sequence

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, of_seqs, union
from luxrelay.node.core.groups.jobs.open_jobs import OpenJobs
from luxrelay.node.core.groups.jobs.records import PackOfJobs
from luxrelay.node.core.groups.lanes.lane_reader import GroupReader
from luxrelay.node.core.groups.lanes.schedule import ReadSchedule
from luxrelay.node.core.groups.losses.losses import GroupLosses
from luxrelay.node.core.groups.values import (
    FinishedMessage,
    JobFailure,
    SavedPack,
    Slot,
    StoredSlots,
    WaitingRow,
    packs_in,
)
from luxrelay.node.core.groups.waiting.jobs import WaitingJobs


class PeerMerge:
    """Describes one group's progress to its peers, and merges theirs into it."""

    def __init__(
        self,
        jobs: OpenJobs,
        waiting: WaitingJobs,
        schedule: ReadSchedule,
        reader: GroupReader,
        losses: GroupLosses,
    ) -> None:
        self._jobs, self._lanes, self._dispatcher = jobs, jobs.lanes, jobs.dispatcher
        self._waiting = waiting
        self._schedule = schedule
        self._reader = reader
        self._losses = losses

    def finished(self, name: NamespaceId) -> list[tuple[int, int]]:
        """Return the sequences of a lane whose contents were all handled."""
        return [] if (lane := self._lanes.get(name)) is None else lane.finished()

    def has_finished(self, content_id: ContentId) -> bool:
        """Return whether a content was finished lately."""
        return content_id in self._jobs.finished

    def wanted(
        self, name: NamespaceId, finished: SeqRanges, *, span: bool = True
    ) -> list[tuple[int, int]]:
        """Return which of the sequences that a peer has finished are still to be handled here.

        Without ``span``, the caller has reopened those of them that had rows on disk.
        """
        if (lane := self._lanes.get(name)) is None:
            return list(finished)
        return minus(finished, union(lane.finished(span=span), lane.progress.lost))

    def merge(self, contents: Sequence[FinishedMessage], stored: StoredSlots, now: float) -> None:
        """Finish the messages of a lane that a peer names, given what their slots have here."""
        name = stored.head.namespace_id
        lane, done = self._lanes.adopt(stored.head), []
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
        self._jobs.finished_elsewhere([x for x in contents if not self._runs(x.content_id)], now)
        self._losses.finished(name, of_seqs(each.seq for each in contents))
        if done:
            progress.skip(of_seqs(done), stored.checkpoint)
            lane.forget_read()
        if named:
            self._lanes.changed.add(name)
            self._schedule.end_sleep(name)
        if progress.unread:
            self._waiting.check_holes(name)
            self._reader.read_later(name)

    def _runs(self, content_id: ContentId) -> bool:
        """Return whether a member here runs a key's job of a message, beside which no next may."""
        if (job := self._jobs.get(content_id)) is None or not self._jobs.key_order.size_of(job):
            return False
        return any(each.holder in self._dispatcher.members for each in job.parts)

    def take_failures(self) -> list[JobFailure]:
        """Return the attempts that have failed here since the last call, and packs' progress."""
        jobs = self._dispatcher.take_failed()
        advanced = self._jobs.packs.take_advanced()
        found = [_progress_of(pack) for pack in advanced if pack.job.pack is pack]
        for job in jobs:
            if job.content_id in self._jobs:
                found.append(JobFailure.of(self._jobs.retry_row(job)))
            elif (pack := job.pack) and pack.job.pack is pack and pack.unfinished & job.records:
                whole = _progress_of(pack)
                failure = JobFailure.of(self._jobs.retry_row(job))._replace(record=job.record)
                found.append(
                    failure._replace(content_id=whole.content_id, unfinished=whole.unfinished)
                )
        return found

    def failed_in_memory(self) -> list[WaitingRow]:
        """Return the jobs that have failed and the begun packs, except those with rows on disk."""
        lanes = (lane for lane in self._lanes.values() if lane.attempts or lane.packs)
        unread = (row for lane in lanes for row in (*lane.unread_failures(), *lane.unread_packs()))
        read = (
            job for job in self._jobs.values() if job.attempts or (job.pack and job.pack.is_begun)
        )
        return [*unread, *map(self._jobs.retry_row, read)]

    def merge_failures(
        self, failures: Sequence[JobFailure], stored: StoredSlots, now: float
    ) -> list[JobFailure]:
        """Take a peer's attempts of stored jobs of a lane; return those that were news.

        The caller has reopened those of them that had rows on disk.
        """
        name = stored.head.namespace_id
        lane = self._lanes.adopt(stored.head)
        whole = [x for x in failures if x.unfinished is None and self._is_news(x, now)]
        packs = {x for x, pack in packs_in(failures).items() if self._merge_pack(name, pack, now)}
        news = [x for x in failures if x.unfinished is not None and x.content_id in packs] + whole
        if news:
            lane.progress.skip((), stored.checkpoint)
            lane.reopen((each.row for each in whole), ())
            self._lanes.changed.add(name)
            self._schedule.end_sleep(name)
            self._waiting.check_holes(name)
            self._reader.read_later(name)
        return news

    def _merge_pack(self, name: NamespaceId, theirs: SavedPack, now: float) -> bool:
        """Take what a peer knows of a pack's records; return whether any of it was news."""
        lane, pack_id = self._lanes[name], theirs.content_id
        if (job := self._jobs.get(pack_id)) is not None:
            if job.pack is None and job.lacks_payload:
                self._jobs.packs.take(job, theirs)
                return True
            if job.pack is None or self._runs(pack_id):
                return False
            return self._jobs.packs.merge(job.pack, theirs, now)
        if not self._is_unread((name, theirs.seq), pack_id):
            return False
        before = lane.packs.get(pack_id)
        lane.merge_packs([theirs])
        return lane.packs[pack_id] is not before

    def _is_unread(self, slot: Slot, content_id: ContentId) -> bool:
        """Return whether a content is still to be read, and to be made a job then."""
        name, seq = slot
        lane = self._lanes[name]
        is_unread = seq > lane.progress.position or inside(lane.progress.unread, seq)
        is_wanted = content_id in lane.only.get(seq, [content_id])
        return is_unread and is_wanted and self._jobs.is_new(content_id)

    def _is_news(self, failure: JobFailure, now: float) -> bool:
        """Return whether a peer knows of more attempts; the job is then left to be read again."""
        (name, seq), content_id = failure.slot, failure.content_id
        lane = self._lanes[name]
        if (job := self._jobs.get(content_id)) is None:
            is_later = lane.attempts.get(seq, 0) < failure.attempts
            return is_later and self._is_unread(failure.slot, content_id)
        first = lane.current or job
        # The other side of a split takes a member that works here for dead.
        is_held = any(each.holder in self._dispatcher.members for each in first.parts)
        if job.attempts >= failure.attempts or is_held:
            return False
        self._jobs.unload(first, now, now)
        return True

    def hear(self, name: NamespaceId, finished: SeqRanges, newest_ms: int) -> None:
        """Record that a peer has finished sequences, dated up to a time; they are then no loss."""
        progress = self._lanes.entry(name).progress
        self._losses.finished(name, finished)
        if minus(finished, progress.elsewhere):
            if finished[-1][1] > progress.known().top:
                progress.extend(0, 0, newest_ms)
            progress.hear(finished)
            self._lanes.changed.add(name)


def _progress_of(pack: PackOfJobs) -> JobFailure:
    job = pack.job
    return JobFailure((job.order[1], job.seq), job.content_id, 0, unfinished=pack.unfinished)
