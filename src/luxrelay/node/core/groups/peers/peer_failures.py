"""`PeerFailures`: the failed attempts of one group's jobs, as its peers get and give them.

The finished records of unfinished packs travel with them.

Attempts only grow, so the record with the most of them is the latest, in whatever order they come.
A peer's record is kept as after a restart: with a slot that is still to be read.
"""

import heapq
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges, inside, of_seqs
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.lanes.lane_table import gone_up_to
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import JobFailure, Slot, StoredSlots
from luxrelay.node.core.groups.waiting.driver import WaitingDriver
from luxrelay.node.core.groups.waiting.jobs import by_lane
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts


class PeerFailures:
    """Lists the failed attempts of one group's jobs for its peers, and merges theirs.

    It runs on the loop; the arguments are those of `PeerProgress`.
    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        state: GroupMachine,
        waiting: WaitingDriver,
        compared: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._parts, self._work, self._state, self._waiting = parts, work, state, waiting
        self._compared = compared

    def unfinished(self, failures: Sequence[JobFailure]) -> list[JobFailure]:
        """Return the failures whose job may still run."""
        lanes = by_lane(failures)
        wanted = {x: self._state.merging.wanted(x, _seqs(own)) for x, own in lanes.items()}
        may_run = self._state.losses.is_unreported
        return [x for x in failures if inside(wanted[x.slot[0]], x.slot[1]) or may_run(x.slot)]

    async def page(self, after: Slot, limit: int) -> tuple[list[JobFailure], Slot | None]:
        """Return the lowest failures above a slot, and where more may follow."""
        async with self._compared():
            on_disk = await self._waiting.failed_rows(after, limit)
            in_memory = (row for row in self._state.merging.failed_in_memory() if row.slot > after)
            rows = heapq.nsmallest(limit, [*on_disk, *in_memory], key=lambda row: row.slot)
        failures: list[JobFailure] = []
        last = after
        for row in rows:
            if len(failures) >= limit and row.slot != last:  # a pack may have thousands
                break
            failures += JobFailure.all_of(row)
            last = row.slot
        has_more = max(len(rows), len(failures)) >= limit
        if unnamed := [each for each in failures if not each.content_id]:
            stored, failures = await self._stored(unnamed), [x for x in failures if x.content_id]
            for each in unnamed:
                contents = stored[each.slot[0]].contents.get(each.slot[1], ())
                failures += (each._replace(content_id=x) for x in contents[:1])
        return failures, last if has_more else None

    async def merge(
        self, failures: Sequence[JobFailure]
    ) -> tuple[list[JobFailure], list[JobFailure]]:
        """Take a peer's; return those that were news, and those whose message has not arrived."""
        news, early, known = list[JobFailure](), list[JobFailure](), list[JobFailure]()
        if not failures:
            return news, early
        async with self._compared():
            stored = await self._stored(failures)
            self._state.reports.hear_packs(failures)
            for each in failures:
                (name, seq), slots = each.slot, stored[each.slot[0]]
                if each.content_id in slots.contents.get(seq, ()):
                    known.append(each)
                elif seq > gone_up_to(slots.head):
                    early.append(each)
            lanes = by_lane(await self._waiting.unknown(known))
            await self._waiting.reopen((name, _seqs(own)) for name, own in lanes.items())
            for name, own in lanes.items():
                news += self._state.merging.merge_failures(own, stored[name], trio.current_time())
        return news, early

    async def _stored(self, failures: Sequence[JobFailure]) -> dict[NamespaceId, StoredSlots]:
        store, now_ms = self._parts.store, self._parts.clock_ms()

        def read() -> dict[NamespaceId, StoredSlots]:
            return {
                name: reading.stored_slots(store, name, (x.slot[1] for x in own), now_ms)
                for name, own in by_lane(failures).items()
            }

        return await self._work.wait_and_run(read)


def _seqs(failures: Sequence[JobFailure]) -> SeqRanges:
    return of_seqs(each.slot[1] for each in failures)
