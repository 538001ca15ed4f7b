"""Counts the rows that wait for a stream. Pure.

Heads count signed messages, and a lane may have plain ones between packs of thousands of records.
So each planning reads some headers of the backlog, and remembers the packs among them. It begins
with the newest, since the batches get to the oldest by themselves. A message that has not been
counted yet stands for the mean of those in its lane that have.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus.seq_ranges import minus, of_seqs, union, within
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position, Restart
from luxrelay.spark.source.offsets import Reach, Span, end_offsets, spans_between
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.arrivals import Arrivals

HEADERS_MAX: Final = 50_000
"""Headers that one planning reads for the count."""
PACKS_AT_ONCE: Final = 2_000
"""The most headers that one planning reads in lanes of packs, each of which a relay reads from its
disk."""
PACKS_MAX: Final = 500_000
"""Packs that are remembered; with as many, no further message is counted."""
_FIRST_HEADERS: Final = 2_000
"""How many headers are read in a lane of which nothing is counted yet, so that it may consist of
packs."""


def backlog(reach: Mapping[str, Reach], lasts: Mapping[str, int]) -> list[Span]:
    """Return the sequences that the relays have above some offsets."""
    ahead = {name: each for name, each in reach.items() if each.last > lasts.get(name, 0)}
    starts = {name: max(lasts.get(name, 0), each.earliest - 1) for name, each in ahead.items()}
    return spans_between(starts, end_offsets(ahead, lasts))


@dataclass(slots=True)
class _LaneCount:
    restart: Restart | None
    counted: list[tuple[int, int]] = field(default_factory=list)
    packs: dict[int, int] = field(default_factory=dict)
    """The number of records in each message that has several, by sequence."""

    def rows(self, span: Span) -> int:
        uncounted = _size(minus([(span.first, span.last)], self.counted))
        further = sum(y - 1 for x, y in self.packs.items() if span.first <= x <= span.last)
        mean = (sum(self.packs.values()) - len(self.packs)) / max(1, _size(self.counted))
        return span.size + further + round(uncounted * mean)

    def affordable(self) -> int:
        """Return how many headers probably have `PACKS_AT_ONCE` packs."""
        if not self.counted:
            return _FIRST_HEADERS
        return PACKS_AT_ONCE * _size(self.counted) // len(self.packs) if self.packs else MAX_I64


class LagCounter:
    """The counts of one run of a query."""

    def __init__(self, options: SourceOptions) -> None:
        self._has_records = options.gives_records
        self._lanes: dict[str, _LaneCount] = {}
        self._restarts: Mapping[str, Restart] = {}

    def keep(self, start: Position, reach: Mapping[str, Reach]) -> None:
        """Forget what a position has passed, and the lanes that have begun again."""
        self._restarts = start.restarts
        for name, lane in [*self._lanes.items()]:
            last = start.lasts.get(name, 0)
            lane.counted = within(lane.counted, last + 1, reach[name].last) if name in reach else []
            if not lane.counted or lane.restart != start.restarts.get(name):
                del self._lanes[name]
            elif lane.packs and min(lane.packs) <= last:
                lane.packs = {seq: count for seq, count in lane.packs.items() if seq > last}

    def note(self, found: Iterable[Arrivals], *, is_final: bool) -> None:
        """Remember what pages have shown; with ``is_final``, the rest is not asked for again."""
        for each in found if self._has_records else ():
            name = each.span.namespace.hex()
            if (lane := self._lanes.get(name)) is None:
                lane = self._lanes[name] = _LaneCount(self._restarts.get(name))
            is_all = is_final or len(each.whole) == each.span.size
            lane.counted = union(lane.counted, [each.span[1:]] if is_all else of_seqs(each.whole))
            counts = ((seq, each.measures[seq].records) for seq in each.whole)
            lane.packs.update((seq, count) for seq, count in counts if count > 1)

    def uncounted(self, reach: Mapping[str, Reach], lasts: Mapping[str, int]) -> list[Span]:
        """Return the sequences to count next, with an equal share for each lane."""
        if not self._has_records or sum(len(x.packs) for x in self._lanes.values()) >= PACKS_MAX:
            return []
        wanted = []
        for name, first, last in backlog(reach, lasts):
            lane = self._lanes.get(name.hex()) or _LaneCount(None)
            if parts := minus([(first, last)], lane.counted):
                low, high = parts[-1]
                wanted.append(Span(name, max(low, high + 1 - lane.affordable()), high))
        found, room = [], HEADERS_MAX
        for number, span in enumerate(sorted(wanted, key=lambda span: span.size)):
            if size := min(span.size, room, max(1, room // (len(wanted) - number))):
                found.append(span._replace(first=span.last + 1 - size))
                room -= size
        return sorted(found)

    def rows(self, reach: Mapping[str, Reach], lasts: Mapping[str, int]) -> int:
        """Return how many rows the relays have above some offsets."""
        lanes = ((x, self._lanes.get(x.namespace.hex())) for x in backlog(reach, lasts))
        return min(sum(lane.rows(span) if lane else span.size for span, lane in lanes), MAX_I64)


def _size(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(last - first + 1 for first, last in ranges)
