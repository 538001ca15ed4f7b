"""`PeerProgress`: builds one group's offers to its peers, and merges theirs."""

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, of_seqs, union, within
from luxrelay.node.core.groups.lanes import comparison, reading
from luxrelay.node.core.groups.lanes.lane_table import gone_up_to
from luxrelay.node.core.groups.peers.exchange import RANGES_MAX, RELEASED_MAX, LaneOffer
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import (
    Deleted,
    FinishedIds,
    FinishedMessage,
    JobId,
    Known,
    LostJobs,
    Slot,
    StoredSlots,
)
from luxrelay.node.core.groups.waiting.driver import WaitingDriver
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store.ranges import ReleasedRange, spans

_AHEAD: Final = 1024
"""Sequences above the store's latest whose content ids a peer is asked for."""
_DELETED_SLOTS_MAX: Final = 256
"""Slots of each lane that a peer's word on deleted messages finishes in one step."""


class PeerProgress:
    """One group's side of the exchange of progress; it runs on the loop.

    Args:
        parts: The relay's parts.
        work: The relay's worker threads.
        state: The group.
        waiting: Has its jobs that wait on disk, and its finished ids.
        compared: Keeps notices from the state, which fits the store by then.
        moved: Called with the lanes in which a peer's word has finished something.
        releases: The topic is a queue for this group.

    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        state: GroupMachine,
        waiting: WaitingDriver,
        *,
        compared: Callable[[], AbstractAsyncContextManager[None]],
        moved: Callable[[Collection[NamespaceId]], None],
        releases: bool,
    ) -> None:
        self._parts, self._work, self._state, self._waiting = parts, work, state, waiting
        self._compared, self._moved, self._releases = compared, moved, releases
        self._finished = waiting.finished
        self.kept_at = -math.inf
        """When it last had jobs that a peer has deleted."""

    async def lanes(self) -> list[NamespaceId]:
        """Return the lanes that the group has a state of, read or not."""
        async with self._compared():
            return list(self._state.lanes)

    def offer(self, name: NamespaceId, handled: Sequence[FinishedMessage]) -> LaneOffer:
        """Return what was handled of a lane, with some of those messages."""
        records = [each for each in handled if each.is_record]
        contents = [each for each in handled if not each.is_record]
        if (lane := self._state.lanes.get(name)) is None:
            return LaneOffer(name, of_seqs(x.seq for x in contents), contents, records=records)
        deleted = () if handled else self._state.losses.unreported(name)
        newest_ms = lane.progress.newest_ms
        return LaneOffer(name, lane.finished(), contents, newest_ms, None, deleted, records)

    def has_rows(self, name: NamespaceId) -> bool:
        """Return whether `behind_waiting` may have something."""
        return (lane := self._state.lanes.get(name)) is not None and lane.on_disk.rows > 0

    async def behind_waiting(self, name: NamespaceId, after: int) -> tuple[LaneOffer | None, int]:
        """Return finished ranges above a sequence that `offer` leaves out, and where more begin.

        They lie among jobs that wait on disk. The second value is 0 after the last of them.
        """
        if (lane := self._state.lanes.get(name)) is None or lane.on_disk.last <= after:
            return None, 0
        async with self._compared():
            first, last = max(lane.on_disk.first, after + 1), lane.on_disk.last
            on_disk, end = await self._waiting.rows_in(name, first, last, RANGES_MAX // 2)
            ranges = within(minus(lane.finished(span=False), on_disk), first, end)[:RANGES_MAX]
            end = ranges[-1][1] if len(ranges) == RANGES_MAX else end
        offer = LaneOffer(name, ranges, (), lane.progress.newest_ms)
        return offer if ranges else None, end if end < last else 0

    async def contents(
        self, name: NamespaceId, ranges: SeqRanges, limit: int
    ) -> tuple[list[FinishedMessage], int]:
        """Return the finished messages in ranges, and the last sequence read if more follow."""
        store, state, now_ms = self._parts.store, self._state, self._parts.clock_ms()

        def read(known: Known) -> tuple[dict[int, list[ContentId]], set[ContentId]]:
            found = reading.contents(store, name, ranges, limit, now_ms)
            if remembered := self._finished.within(name, ranges, limit):
                seqs = sorted(found.keys() | remembered.keys())[:limit]
                found = {x: list({*found.get(x, ()), *remembered.get(x, ())}) for x in seqs}
            return found, comparison.recent(store, name, known, found, now_ms)

        async with self._compared():
            if (lane := state.lanes.get(name)) is None:
                return [], 0
            found, recent = await self._work.wait_and_run(partial(read, lane.progress.known()))
            on_disk, ids, cut = await self._waiting.describe(name, found, limit)
        # A content may have come into a finished slot while its notice is still on its way.
        unsure = {x for x in recent if not state.merging.has_finished(x)}
        finished = minus(lane.finished(span=False), on_disk)
        contents: list[FinishedMessage] = []
        for seq, own in found.items():
            if inside(finished, seq) and seq <= (cut or seq):
                for content_id in (each for each in own if each not in unsure):
                    contents += _named((name, seq), content_id, ids.get(content_id))
        return contents, cut or (max(found) if len(found) >= limit else 0)

    async def merge(self, offers: Sequence[LaneOffer]) -> list[LaneOffer]:
        """Merge a peer's progress; return what each lane still wants, and what was deleted."""
        store, state, now_ms = self._parts.store, self._state, self._parts.clock_ms()
        # An offer without a date is about messages that were signed by now.
        offers = [x._replace(newest_ms=x.newest_ms or now_ms + LIVE_TOLERANCE_MS) for x in offers]

        def read(offer: LaneOffer) -> tuple[StoredSlots, bool, list[ReleasedRange], float]:
            name, ranges, contents, newest_ms, *_ = offer
            stored = reading.stored_slots(store, name, (x.seq for x in contents), now_ms)
            again = partial(comparison.has_begun_again, store, stored.head)
            is_current = bool(ranges) and not again(ranges[-1][1], newest_ms)
            runs, named_from = self._released(offer), math.inf
            # The peer finishes whatever it has in slots that are reported as deleted, which may be
            # another job. So those that `contents` can name are left to it.
            if self._releases and not contents and name in state.lanes:
                runs, named_from = self._unnamed(name, runs)
            return stored, is_current, runs, named_from

        answers, moved = [], []
        async with self._compared():
            found = await self._work.wait_and_run(lambda: list(map(read, offers)))
            asking = [each for each in offers if each.deleted_jobs]
            held = await self._work.wait_and_run(partial(self._stored, asking)) if asking else {}
            named = [(x.namespace_id, of_seqs(each.seq for each in x.contents)) for x in offers]
            reopened = await self._waiting.reopen([*named, *(x[:2] for x in offers)])
            claimed = state.returning.running() if asking else {}
            for offer, (stored, is_current, runs, named_from) in zip(offers, found, strict=True):
                before = state.merging.finished(name := offer.namespace_id)
                deleted = self._deleted(offer, stored, named_from)
                if runs:
                    deleted = (deleted or Deleted(0))._replace(runs=runs)
                if is_current:
                    state.merging.hear(name, offer.ranges, offer.newest_ms)
                state.jobs.finished_elsewhere(offer.records, trio.current_time())
                if offer.contents:
                    if self._releases:
                        self._finished.add(offer.contents)
                    state.merging.merge(offer.contents, stored, trio.current_time())
                    moved += [name] * (state.merging.finished(name) != before)
                head = stored.head
                # Named messages that have not arrived may lie in a span that the ranges leave out.
                absent = of_seqs(x.seq for x in offer.contents if x.seq not in stored.contents)
                unknown = state.merging.wanted(name, union(offer.ranges, absent), span=not reopened)
                lacking = within(unknown, gone_up_to(head) + 1, MAX_U64)
                seqs, running = self._running(offer, claimed.get(name, ()))
                kept = union(state.merging.wanted(name, held.get(name, ())), seqs)
                self.kept_at = trio.current_time() if kept else self.kept_at
                if lacking or deleted or kept:
                    # The ids of messages that are far from arriving would be forgotten by then.
                    wanted = within(lacking, 1, head.latest_seq + _AHEAD)
                    answers.append(LaneOffer(name, wanted, running, head.newest_ms, deleted, kept))
        if moved:  # their relay may be lost before it has told every other
            self._moved(moved)
        return answers

    def _running(
        self, offer: LaneOffer, claimed: SeqRanges
    ) -> tuple[SeqRanges, Sequence[FinishedMessage]]:
        """Return which of the jobs that a peer has deleted a member has, and may yet finish.

        A contested one has only its sequence there, or its end would hide the loss of the other.
        """
        if not offer.deleted_jobs or (lane := self._state.lanes.get(offer.namespace_id)) is None:
            return (), ()
        name, slots = offer.namespace_id, self._state.returning.slots
        found = {
            job.content_id: job.seq
            for job in lane.jobs.values()
            # A later one is of a lane that has begun again.
            if job.is_held and job.message.timestamp <= offer.newest_ms
        }
        if claimed:
            found |= {
                x: seq for x, (own, seq) in slots.items() if own == name and inside(claimed, seq)
            }
        asked = sorted((seq, x) for x, seq in found.items() if inside(offer.deleted_jobs, seq))
        contested = {job.seq for job in lane.jobs.values() if job.contested}
        alone = [FinishedMessage(name, seq, x) for seq, x in asked if seq not in contested]
        return of_seqs(seq for seq, _ in asked), alone or ()

    def _stored(self, offers: Sequence[LaneOffer]) -> dict[NamespaceId, SeqRanges]:
        """Return which of the jobs that a peer has deleted are here, and not expired; blocks."""
        store, now_ms, found = (
            self._parts.store,
            self._parts.clock_ms(),
            dict[NamespaceId, SeqRanges](),
        )
        for name, _, _, newest_ms, _, deleted, _ in offers:
            first = next(reading.messages_in(store, name, deleted, now_ms, page=1), None)
            # A later one is of a lane that has begun again.
            if first is not None and first.timestamp <= newest_ms:
                found[name] = within(deleted, first.seq, store.head(name).latest_seq)
        return found

    async def merge_losses(self, losses: Sequence[LostJobs]) -> list[Gap]:
        """Report what a peer has lost of jobs that never came here; return the gaps."""
        names, head = {each.lane for each in losses}, self._parts.store.head
        async with self._compared():
            heads = await self._work.wait_and_run(lambda: {name: head(name) for name in names})
            return self._state.reports.report_losses(self._state.losses.unknown(losses, heads))

    def losses_since(self, time_ms: int) -> list[LostJobs]:
        """Return the reported losses of jobs that may be dated after a time."""
        return [each for each in self._state.losses.reported if each.newest_ms > time_ms]

    def _released(self, offer: LaneOffer) -> list[ReleasedRange]:
        """Return the ranges that the queue has released and the peer has not finished; blocks."""
        if offer.contents or not self._releases:
            return []
        found: list[ReleasedRange] = []
        for span in minus([(1, MAX_U64)], offer.ranges):
            if len(found) < RELEASED_MAX:
                found += self._parts.store.released_ranges(offer.namespace_id, *span, RELEASED_MAX)
        return list(dict.fromkeys(found))[:RELEASED_MAX]

    def _deleted(self, offer: LaneOffer, stored: StoredSlots, named_from: float) -> Deleted | None:
        """Return what the peer has not finished of a lane, and can learn in no other way."""
        if offer.contents:
            return None
        deleted = self._state.lanes.deleted(stored.head, releases=self._releases)
        if deleted and deleted.seq >= named_from:
            deleted = Deleted(deleted.seq)
        return deleted if deleted and minus([(1, deleted.seq)], offer.ranges) else None

    def _unnamed(
        self, name: NamespaceId, runs: Sequence[ReleasedRange]
    ) -> tuple[list[ReleasedRange], float]:
        """Return the first parts of ranges without known contents, and their start; blocks."""
        lowest = self._finished.within(name, [(1, MAX_U64)], 1)
        known = self._finished.within(name, spans(runs), _DELETED_SLOTS_MAX)
        unread = [(max(known), MAX_U64)] if len(known) == _DELETED_SLOTS_MAX else []
        dropped = self._finished.dropped(name)  # the peer may have another job in any of them
        named_from = min([*lowest, *(first for first, _ in dropped)], default=math.inf)
        named = union(of_seqs(known), unread, dropped)
        rest = [
            ReleasedRange(*x, span.newest_ms) for span in runs for x in minus([span[:2]], named)
        ]
        return rest[:RELEASED_MAX], named_from

    async def merge_deleted(self, answers: Sequence[LaneOffer]) -> None:
        """Accept a peer's report of finished messages that it has deleted, and so cannot name.

        The same answers say which of the jobs that were deleted here it still has.
        """
        store, now_ms = self._parts.store, self._parts.clock_ms()
        for each in answers:
            self._state.losses.kept(each.namespace_id, each.deleted_jobs)
            self._state.returning.learn({x.content_id: x[:2] for x in each.contents})
            self._state.losses.finished(
                each.namespace_id, each.deleted.ranges if each.deleted else ()
            )

        def named(answer: LaneOffer) -> LaneOffer:
            name, wanted, _, newest_ms, deleted, *_ = answer
            assert deleted is not None
            runs = (x for x in deleted.runs if reading.has_same_range(store, name, x, now_ms))
            same = spans(runs)
            if deleted.header_hash and reading.has_same(store, name, deleted, now_ms):
                same = union([(1, deleted.seq)], same)
            found = reading.contents(
                store, name, minus(wanted, minus(wanted, same)), _DELETED_SLOTS_MAX, now_ms
            )
            contents = [FinishedMessage(name, seq, x) for seq, ids in found.items() for x in ids]
            return LaneOffer(name, deleted.ranges, contents, newest_ms)

        answers = [
            each._replace(ranges=wanted)
            for each in answers
            if each.deleted
            and (wanted := self._state.merging.wanted(each.namespace_id, each.deleted.ranges))
        ]
        while answers:
            offers = await self._work.wait_and_run(partial(list[LaneOffer], map(named, answers)))
            await self.merge(offers)
            answers = [
                answer._replace(ranges=within(answer.ranges, offer.contents[-1].seq + 1, MAX_U64))
                for answer, offer in zip(answers, offers, strict=True)
                if len(offer.contents) >= _DELETED_SLOTS_MAX
            ]


def _named(slot: Slot, content_id: ContentId, ids: FinishedIds | None) -> list[FinishedMessage]:
    """Return a finished message, with the ids for which it or its records have run."""
    if ids is None:
        return [FinishedMessage(*slot, content_id)]
    whole = FinishedMessage(*slot, content_id, JobId(ids.keys[0], ids.sent_ms))
    return [whole, *FinishedMessage.of_records(slot, ids._replace(keys=ids.keys[1:]))]
