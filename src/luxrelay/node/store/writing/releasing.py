"""Chooses and deletes the messages of queues that their groups and the archive no longer need.

The finished beginnings of lanes go first, since they only raise floors. Then go the finished
messages behind unfinished ones, which leave records (`luxrelay.node.store.released`). The latest
message of such a lane goes last: a peer that lacks it cannot tell its absence from lag. When lanes
get short, queues give up the lanes that are finished to their end.

A hole that a partner may still fill keeps the floor down, and no room: the finished jobs above it
all go, and the empty head keeps the hole open until they would have expired.

A relay that was away may lack messages that all its peers have finished and deleted. Such a hole
gets the same record, or catch-up would ask for it until the lane's next message expires.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import SeqRanges, minus, within
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.queues import QueueReleases, Releasable
from luxrelay.node.store.quotas import RELEASE_LANES_PERCENT, Lack, Shortage, low_water
from luxrelay.node.store.ranges import ReleasedRange, spans
from luxrelay.node.store.writing.batch import PendingWrite

_SEARCH_AGAIN_MS_PER_LANE: Final = 0.05
"""How long puts do not repeat a search for finished lanes that found none. A search takes some
microseconds a lane, and every refused message would otherwise start one."""
_SHARED_LANES_PERCENT: Final = 45

_Part = tuple[NamespaceId, SeqRanges, int]
"""A lane, the sequences that may go, and by when their messages must have arrived."""


class Victims(NamedTuple):
    """The keys of messages to release, ascending in each lane."""

    keys: Sequence[bytes] = ()
    behind: bool = False
    """Whether the victims lie behind unfinished messages."""


class ReleaseWrite(PendingWrite):
    """A batch that releases messages of queues."""

    _KEEPS_FINGERPRINTS = True

    def release(self, victims: Victims) -> None:
        """Delete messages, and raise the floor or record their ranges."""
        self.prefetch(victims.keys)
        if not victims.behind:
            for key in victims.keys:
                self.forget(key, evicted=True)
            return
        for lane, keys in groupby(victims.keys, lambda key: layout.split_slot(key)[0]):
            state, ranges = self._known(lane), list[ReleasedRange]()
            for key in keys:
                slot, seq = key[: layout.SLOT_BYTES], layout.split_slot(key)[1]
                rows = self._touched.read(state, slot, seq)
                time_ms = self._erase(state, slot, rows, ContentId(key[layout.SLOT_BYTES :]))
                span = (
                    ranges.pop()
                    if ranges and ranges[-1].last + 1 >= seq
                    else ReleasedRange(seq, seq, 0)
                )
                ranges.append(ReleasedRange(span.first, seq, max(span.newest_ms, time_ms)))
            self.record(lane, ranges)

    def record(self, lane: NamespaceId, ranges: Iterable[ReleasedRange]) -> None:
        """Record sequences without messages as released, so that they are no longer expected."""
        state = self._known(lane)
        for span in ranges:
            self._released.add(lane, span)
            state.stop_expecting(span.first, span.last)
            self._change(state)


class Releaser:
    """Names what may go; under the writer's lock."""

    def __init__(self, ledger: Ledger, config: RelayStoreConfig, queues: QueueReleases) -> None:
        self._ledger, self._config, self._queues = ledger, config, queues
        self._searched_ms = 0

    def for_put(self, shortage: Shortage, now_ms: int) -> Victims:
        """Return finished messages of the queues that could make room for a put."""
        queues, limit = self._config.queues, self._config.gc_chunk_size
        if shortage.lack is Lack.NAMESPACES:
            pause_ms = int(_SEARCH_AGAIN_MS_PER_LANE * self._ledger.quotas.lanes)
            if 0 <= now_ms - self._searched_ms < pause_ms:
                return Victims()
            found = self.for_lanes(limit)
            self._searched_ms = 0 if found.keys else now_ms
            return found
        if shortage.lack is not Lack.STORE:
            queues &= {shortage.account} if shortage.lack is Lack.ACCOUNT else set()
        quota = self._ledger.quotas.quota
        return _first(self._of(x, low_water(quota(x)), limit) for x in sorted(queues))

    def for_share(self, queue: NamespaceId) -> Victims:
        """Return finished messages of a queue in which a partner has used up its share."""
        kept_bytes = low_water(self._ledger.quotas.size_bytes(queue))
        return self._of(queue, kept_bytes, self._config.gc_chunk_size)

    def for_disk(self, limit: int) -> Victims:
        """Return up to ``limit`` finished messages of any queue."""
        return _first(self._of(queue, 0, limit) for queue in sorted(self._config.queues))

    def for_lanes(self, limit: int) -> Victims:
        """Return up to ``limit`` messages in finished lanes of queues, if lanes are short."""
        ledger = self._ledger
        # Partners get only half of the lanes for certain, and might never reach the usual level.
        percent = _SHARED_LANES_PERCENT if ledger.quotas.routes else RELEASE_LANES_PERCENT
        excess = ledger.quotas.lanes - self._config.namespaces_max * percent // 100
        found, above_holes = list[bytes](), list[NamespaceId]()
        for queue in sorted(self._config.queues) if excess > 0 else ():
            for lane in ledger.quotas.namespaces(queue):
                state = ledger.states[lane]
                free = self._releasable(queue, state)
                if free.last >= state.latest and state.arrived_ms <= _passable_ms(free):
                    found += islice(self._keys(lane), limit - len(found))
                    if not (excess := excess - 1) or len(found) == limit:
                        return Victims(found)
                elif self._has_only_holes(state, free):
                    above_holes.append(lane)
        if found or not above_holes:
            return Victims(found)
        keys = chain.from_iterable(map(self._keys, above_holes[:excess]))
        return Victims(list(islice(keys, limit)), behind=True)

    def _has_only_holes(self, state: NamespaceState, free: Releasable) -> bool:
        """Return whether all messages of a lane may go, although its floor may not rise."""
        if state.namespace_id == state.parent or self._end(state, free) == state.contiguous:
            return False
        holes = state.gaps(1, state.latest, self._config.gaps_max)
        stored = minus([(state.earliest, state.latest)], holes)
        return state.arrived_ms <= free.known_ms and not minus(stored, free.finished)

    def _keys(self, lane: NamespaceId) -> Iterator[bytes]:
        return self._ledger.slices.keys(layout.HEADERS, lane, layout.after(lane))

    def finished_holes(self, lane: NamespaceId) -> list[ReleasedRange]:
        """Return the holes of a lane that the groups have finished at peers, and none will fill."""
        state = self._ledger.states.get(lane)
        if state is None or state.parent == lane or state.parent not in self._config.queues:
            return []
        free, found = self._queues.released(state.parent, state.head()), []
        # A hole from 1 on is a lane that the store had forgotten, or whose beginning has expired.
        holes = [x for x in state.gaps(1, state.latest, self._config.gaps_max) if x[0] > 1]
        for first, last in minus(holes, minus(holes, free.elsewhere)):
            rows = (layout.decode_row(x) for _, x in self._scan(lane, last + 1, state.latest))
            above = ((row.received_at, row.timestamp) for row in rows)
            arrived_ms, timestamp = next(above, (state.arrived_ms, state.newest_ms))
            if arrived_ms < free.settled_ms:
                found.append(ReleasedRange(first, last, timestamp))
        return found

    def finished(self, lane: NamespaceId) -> SeqRanges:
        """Return the sequences of a lane that may be released; none unless it is of a queue."""
        state = self._ledger.states.get(lane)
        if state is None or state.parent not in self._config.queues:
            return ()
        return self._releasable(state.parent, state).finished

    def _releasable(self, queue: NamespaceId, state: NamespaceState) -> Releasable:
        free = self._queues.released(queue, state.head())
        if (read := self._ledger.watermark(state)) is None:
            return free
        return free._replace(last=min(free.last, read), finished=within(free.finished, 1, read))

    def _of(self, queue: NamespaceId, kept_bytes: int, limit: int) -> Victims:
        """Return up to ``limit`` messages of a queue, down to ``kept_bytes``."""
        ledger = self._ledger
        needed = max(1, ledger.quotas.size_bytes(queue) - kept_bytes)
        lanes: list[tuple[NamespaceState, Releasable]] = []

        def beginnings() -> Iterator[tuple[bytes, layout.MessageRow]]:
            for lane in ledger.quotas.namespaces(queue):
                state = ledger.states[lane]
                free = self._releasable(queue, state)
                # A topic's own namespace has many senders, so no timestamp tells a copy from news.
                if free.finished and lane != state.parent:
                    lanes.append((state, free))
                for key, value in self._scan(lane, state.earliest, free.last):
                    if (row := layout.decode_row(value)).received_at > _passable_ms(free):
                        break
                    yield key, row

        if keys := _take(beginnings(), needed, limit):
            return Victims(keys)
        inner = (
            (x.namespace_id, within(free.finished, x.earliest, x.latest - 1), free.known_ms)
            for x, free in lanes
        )
        ends = (
            (x.namespace_id, within(free.finished, x.latest, self._end(x, free)), free.known_ms)
            for x, free in lanes
        )
        keys = _take(self._rows(inner), needed, limit) or _take(self._rows(ends), needed, limit)
        return Victims(keys, behind=True)

    def _end(self, state: NamespaceState, free: Releasable) -> int:
        """Return the highest sequence at which a lane may lose its latest message."""
        # Above a hole that message is what closes the hole when it expires. Without it the head
        # has to stay in memory, where there is room for only so many.
        has_room = len(self._ledger.released.lanes) < self._config.namespaces_max
        return state.latest if free.has_partners and has_room else state.contiguous

    def _rows(self, parts: Iterable[_Part]) -> Iterator[tuple[bytes, layout.MessageRow]]:
        for lane, ranges, known_ms in parts:
            for span in ranges:
                # Scanning a range would read the tombstones of all its messages.
                for first, last in minus([span], spans(self._ledger.released.within(lane, *span))):
                    rows = ((key, layout.decode_row(x)) for key, x in self._scan(lane, first, last))
                    yield from (each for each in rows if each[1].received_at <= known_ms)

    def _scan(self, lane: NamespaceId, first: int, last: int) -> Iterator[tuple[bytes, bytes]]:
        if first > min(last, c.MAX_U64):
            return iter(())
        start, stop = layout.slot_key(lane, first), layout.after(layout.slot_key(lane, last))
        return self._ledger.slices.scan(layout.HEADERS, start, stop)


def _passable_ms(free: Releasable) -> int:
    return min(free.known_ms, free.passable_ms)


def _first(candidates: Iterable[Victims]) -> Victims:
    return next((each for each in candidates if each.keys), Victims())


def _take(rows: Iterable[tuple[bytes, layout.MessageRow]], needed: int, limit: int) -> list[bytes]:
    """Return keys from the front until their messages add up to ``needed`` bytes."""
    taken: list[bytes] = []
    for key, row in islice(rows, limit):
        taken.append(key)
        if (needed := needed - layout.charge_bytes(row)) <= 0:
            break
    return taken
