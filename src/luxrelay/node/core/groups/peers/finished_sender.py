"""`FinishedSender`: tells a peer which messages the groups have finished.

Those since the last round are named from a journal in memory. For a lane of which the peer may have
missed something, it gets the finished ranges, answers with those that it lacks, and gets their
content ids from the store.

A peer finishes only contents that are named to it. What a relay has finished and deleted it cannot
name, and may have dropped from its groups. It says so in its answer when a peer offers such a lane,
with the hash of the last header, and a peer that has that message finishes the lane up to it.
Otherwise the peer may repeat messages, and skips none. What a queue has deleted behind unfinished
jobs is named by ranges, each with its newest timestamp.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, within
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer, LaneOffer
from luxrelay.node.core.groups.peers.link import PeerLink, Replica
from luxrelay.node.core.groups.values import FinishedMessage, Generation, GroupKey

_SPANS_PAUSE_FACTOR: Final = 10
"""An offer of what is finished among jobs that wait on disk reads all their rows, so it is followed
by a pause this many times as long."""

_Wanted = tuple[GroupKey, NamespaceId, SeqRanges]


class FinishedSender:
    """Serves one stream to a peer, on the loop; ``call`` is its `PeerCalls.call`."""

    def __init__(
        self, groups: Replica, link: PeerLink, call: Callable[[Frame], Awaitable[Frame]]
    ) -> None:
        self._groups = groups
        self._link = link
        self._call = call

    async def send_journal(self) -> None:
        """Name the messages that were finished since the last round."""
        left = len(self._link.journal)
        while left > 0 and self._link.journal:
            lanes: dict[tuple[GroupKey, NamespaceId], list[FinishedMessage]] = {}
            taken = entries = 0
            for record, each in self._link.journal:
                runner, lane = self._groups.runners.get(record.key), (record.key, each.namespace_id)
                is_full = entries >= exchange.CONTENTS_MAX
                if is_full or (lane not in lanes and len(lanes) == exchange.LANES_MAX):
                    break
                taken += 1
                entries += each.entries
                if runner is not None and runner.record.generation == record.generation:
                    lanes.setdefault(lane, []).append(each)
            wanted = await self._offer(lanes)
            for _ in range(taken):  # only now, so that a lost connection loses none
                self._link.journal.popleft()
            self._link.journal_entries -= entries
            left -= taken
            self._link.unsettled.update((key, name) for key, name, _ in wanted)

    async def settle(
        self,
        lanes: Sequence[tuple[GroupKey, NamespaceId]],
    ) -> None:
        """Send the finished ranges of some lanes, and then the contents that the peer wants."""
        await self._name(await self._offer(dict.fromkeys(lanes, ())))
        runners, began = self._groups.runners, trio.current_time()
        spans = [x for x in lanes if x[0] in runners and runners[x[0]].progress.has_rows(x[1])]
        if began < self._link.spans_at:
            self._link.unsettled.update(spans)
            return
        for key, name in spans:
            after = 0
            while (runner := runners.get(key)) is not None:
                record = runner.record
                offer, after = await runner.progress.behind_waiting(name, after)
                if offer is not None:
                    answer = await self._call(Frame([GroupOffer(record, [offer])]))
                    lacking = (lane.ranges for x in answer.groups for lane in x.lanes)
                    await self._name([(key, name, x) for x in lacking])
                if not after:
                    break
        self._link.spans_at = began + _SPANS_PAUSE_FACTOR * (trio.current_time() - began)

    async def _name(self, wanted: list[_Wanted]) -> None:
        """Send the finished contents that the peer wants."""
        while wanted:
            found: dict[tuple[GroupKey, NamespaceId], Sequence[FinishedMessage]] = {}
            records, room = dict[GroupKey, Generation](), exchange.CONTENTS_MAX
            while wanted and room > 0:
                key, name, ranges = wanted.pop()
                if (runner := self._groups.runners.get(key)) is not None:
                    records.setdefault(key, runner.record.generation)
                    found[key, name], last = await runner.progress.contents(name, ranges, room)
                    room -= sum(each.entries for each in found[key, name])
                    if last:
                        wanted.append((key, name, within(ranges, last + 1, MAX_U64)))
                        break
            runners = self._groups.runners
            current = {
                x for x in records if x in runners and runners[x].record.generation == records[x]
            }
            named = {lane: each for lane, each in found.items() if each and lane[0] in current}
            # The peer may lack these messages yet. What this relay lacks too is not offered again.
            self._link.unsettled.update(each[:2] for each in await self._offer(named))

    async def _offer(
        self,
        lanes: Mapping[tuple[GroupKey, NamespaceId], Sequence[FinishedMessage]],
    ) -> list[_Wanted]:
        """Send one frame about these lanes; return what the peer still lacks of them."""
        groups: dict[GroupKey, list[LaneOffer]] = {}
        for (key, name), contents in lanes.items():
            if (runner := self._groups.runners.get(key)) is not None:
                groups.setdefault(key, []).append(runner.progress.offer(name, contents))
        # The totals go with the finished messages, or a kill between the two would lose some.
        runners = ((self._groups.runners[key], each) for key, each in groups.items())
        offers = [x.offer()._replace(lanes=each) for x, each in runners]
        answer = await self._call(Frame(offers)) if offers else Frame()
        for group in answer.groups:
            key = group.record.key
            if gone := [
                x for x in group.lanes if _tells_of_deletions(x) and (key, x.namespace_id) in lanes
            ]:
                await self._groups.merge_deleted(group._replace(lanes=gone))
        wanted = [(x.record.key, *lane[:2]) for x in answer.groups for lane in x.lanes]
        return [each for each in wanted if each[:2] in lanes]


def _tells_of_deletions(answer: LaneOffer) -> bool:
    return bool(answer.deleted or answer.deleted_jobs)
