"""`GroupLosses`: jobs that have left the store unfinished, until they are reported; no I/O.

A peer that keeps more may still have them, or a member there may still run them. So while peers are
connected, such jobs stay with their lane, durably, and each check for expiry offers them to the
peers. What a peer finishes was no loss. What no peer has kept since the check before is reported.
While one keeps some, this relay *lacks* jobs, and the election prefers that peer as the
coordinator. It has to keep them over two checks, since relays with equal quotas evict the same jobs
a moment apart. An ordered group gives out none of a lane's later jobs meanwhile.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import SeqRanges, minus, union
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.losses.pack_sizes import PackSizes
from luxrelay.node.core.groups.values import LostJobs, Slot
from luxrelay.node.store import NamespaceHead

UNREPORTED_MAX: Final = 512
"""Ranges of a lane that wait for the peers' answers; the lowest of more are reported at once."""
REPORTED_MAX: Final = 1024
"""Ranges that are remembered for a peer that was away."""


class GroupLosses:
    """Holds one group's lost jobs until they are reported, since a peer may still have them."""

    def __init__(self, lanes: GroupLaneTable) -> None:
        self._lanes = lanes
        self._waiting = {name for name, lane in lanes.items() if lane.unreported}
        self._offered: dict[NamespaceId, SeqRanges] = {}
        self._kept: dict[NamespaceId, SeqRanges] = {}
        self._kept_before: dict[NamespaceId, SeqRanges] = {}
        self.reported: deque[LostJobs] = deque(maxlen=REPORTED_MAX)
        self.unsaved: deque[LostJobs] = deque(maxlen=REPORTED_MAX)
        self.lacks_jobs = False
        self.sizes = PackSizes(lanes)

    @property
    def lanes(self) -> Collection[NamespaceId]:
        """The lanes that are to be offered to the peers."""
        return self._waiting

    def unreported(self, name: NamespaceId) -> SeqRanges:
        """Return the sequences of a lane about which the peers are asked."""
        return _ranges(self._lanes[name].unreported) if name in self._waiting else ()

    def is_unreported(self, slot: Slot) -> bool:
        """Return whether the loss of a slot waits."""
        return slot[0] in self._waiting and self._lanes[slot[0]].is_unreported(slot[1])

    def of(self, gap: Gap) -> LostJobs:
        """Return a gap of deleted jobs as a loss."""
        lane = self._lanes.get(gap.namespace_id)
        newest_ms = gap.newest_ms or (lane.progress.newest_ms if lane else 0)
        return LostJobs(gap.namespace_id, gap.first, gap.last, newest_ms, gap.reason == "evicted")

    def defer(self, loss: LostJobs) -> list[LostJobs]:
        """Keep a loss until the peers could answer; return those for which there is no room."""
        losses = [*self._lanes.entry(loss.lane).unreported]
        if losses and (losses[-1].last + 1, losses[-1].evicted) == (loss.first, loss.evicted):
            before = losses.pop()
            loss = loss._replace(
                first=before.first, newest_ms=max(before.newest_ms, loss.newest_ms)
            )
        losses.append(loss)
        self._set(loss.lane, losses[-UNREPORTED_MAX:])
        return losses[:-UNREPORTED_MAX]

    def _set(self, name: NamespaceId, losses: Sequence[LostJobs]) -> None:
        if list(losses) != list(self._lanes[name].unreported):
            self._lanes[name].unreported = losses or ()
            self._lanes[name].forget_packs()
            self._lanes.changed.add(name)
            (self._waiting.add if losses else self._waiting.discard)(name)

    def finished(self, name: NamespaceId, ranges: SeqRanges) -> None:
        """Record that a peer has finished sequences."""
        if name in self._waiting:
            self._set(name, _without(self._lanes[name].unreported, ranges))

    def kept(self, name: NamespaceId, ranges: SeqRanges) -> None:
        """Record that a peer has these jobs."""
        if name in self._waiting:
            self._kept[name] = union(self._kept.get(name, ()), ranges)[:UNREPORTED_MAX]

    def check(self, running: Mapping[NamespaceId, SeqRanges]) -> list[LostJobs]:
        """Remove and return what no peer has and no member runs; `lanes` must be offered again."""
        self.sizes.forget_settled()
        lost, offered, self.lacks_jobs = list[LostJobs](), dict[NamespaceId, SeqRanges](), False
        for name in list(self._waiting):
            losses = self._lanes[name].unreported
            now, before = self._kept.get(name, ()), self._kept_before.get(name, ())
            gone = minus(self._offered.get(name, ()), union(now, before, running.get(name, ())))
            lost += _without(losses, minus(_ranges(losses), gone))
            self._set(name, rest := _without(losses, gone))
            offered[name] = _ranges(rest)
            self.lacks_jobs |= bool(_common(_common(now, before), offered[name]))
        self._offered, self._kept_before, self._kept = offered, self._kept, {}
        return lost

    def unknown(
        self, losses: Iterable[LostJobs], heads: dict[NamespaceId, NamespaceHead]
    ) -> list[LostJobs]:
        """Return the parts of a peer's losses that this relay has never had, nor heard of."""
        known: dict[NamespaceId, list[tuple[int, int]]] = {}
        for name, head in heads.items():
            own = known[name] = [(1, head.floor)] * bool(head.floor)
            own += [(head.earliest_seq, head.latest_seq)] * bool(head.messages)
            if (lane := self._lanes.get(name)) is not None:
                own += (*lane.finished(), *lane.progress.elsewhere, *lane.progress.lost)
        for each in self.reported:
            known.get(each.lane, []).append((each.first, each.last))
        return [part for each in losses for part in _without([each], union(known[each.lane]))]


def _ranges(losses: Iterable[LostJobs]) -> SeqRanges:
    return union((each.first, each.last) for each in losses)


def _without(losses: Iterable[LostJobs], ranges: SeqRanges) -> list[LostJobs]:
    parts = ((each, minus([(each.first, each.last)], ranges)) for each in losses)
    return [each._replace(first=first, last=last) for each, rest in parts for first, last in rest]


def _common(one: SeqRanges, other: SeqRanges) -> SeqRanges:
    return minus(one, minus(one, other))
