"""`RetriedLetters`: which dead letters were put back or skipped, at whichever relay.

The record is a set of ranges that only grows, so relays merge theirs by a union. A range goes when
its letters are past the horizon of their topic. It belongs to no group, since letters outlast a
reset and a deletion.
"""

import heapq
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final

import trio

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.dead_letter import letter_of_line
from luxrelay.bus.seq_ranges import minus, union, within
from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.lanes.reading import heads_of, messages_in
from luxrelay.node.core.groups.storage.folder import write_retried
from luxrelay.node.core.groups.values import RetriedRange, Retry, Slot
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import RelayStore
from luxrelay.node.store.config import keep_letters

RANGES_MAX: Final = 65_536
"""Beyond this many ranges, the oldest letters count as not retried."""


class RetriedLetters:
    """Records which dead letters were retried or skipped; it runs on the loop."""

    def __init__(self, parts: RelayParts) -> None:
        self._parts = parts
        self.runs: frozenset[RetriedRange] = frozenset()
        self._index: tuple[object, list[RetriedRange]] = self.runs, []
        """The sorted form of a value of ``runs``."""
        self._saving = trio.Lock()
        self._needed: dict[object, dict[NamespaceId, int]] = {}
        """Maps each group with retries to the first sequence that it needs of each lane."""

    def keep(self, group: object, pending: Iterable[Retry]) -> None:
        """Have the store keep the letters of a group's pending retries, also past their expiry."""
        own = _firsts((each.lane, each.first) for each in pending)
        if not (self._needed.pop(group, None) or own):
            return
        if own:
            self._needed[group] = own
        slots = (slot for each in self._needed.values() for slot in each.items())
        keep_letters(self._parts.store.config, _firsts(slots))

    async def add(self, runs: Iterable[RetriedRange]) -> frozenset[RetriedRange]:
        """Remember runs, durably, and return the new ones; raises `GatewayError` for the disk."""
        async with self._saving:
            given = frozenset(x for x in runs if self._matters(x) and not self.has(x))
            if not given:
                return given
            try:
                self.runs = await in_thread(lambda: self._save(self.runs | given))
            except OSError as error:
                what = f"the retried dead letters cannot be saved: {error.strerror}"
                raise GatewayError(what, hint="check the relay's disk", code="store.io") from error
            return frozenset(filter(self.has, given))

    def has(self, letters: RetriedRange) -> bool:
        """Return whether some letters are all recorded."""
        if self._index[0] is not self.runs:
            self._index = self.runs, _joined(self.runs)
        ranges = self._index[1]
        at = bisect_right(ranges, letters[:3], key=lambda each: each[:3])
        return at > 0 and _covers(ranges[at - 1], letters)

    def of_lane(self, lane: NamespaceId) -> list[RetriedRange]:
        """Return a lane's ranges, by their first sequence."""
        return sorted(each for each in self.runs if each.lane == lane)

    def make_room(self, lane: NamespaceId) -> None:
        """Let the store delete the retried letters with which a lane begins; blocks.

        Otherwise the jobs that wait for that room would expire before these letters do.
        """
        ranges = deque(self.of_lane(lane))

        def is_retried(seq: int, timestamp: int) -> bool:
            while ranges and ranges[0].last < seq:
                ranges.popleft()
            begun = takewhile(lambda each: each.first <= seq, ranges)
            return any(seq <= each.last and timestamp <= each.newest_ms for each in begun)

        if ranges:
            self._parts.store.drop_retried(lane, is_retried)

    def obstacle(self, topic: NamespaceId) -> str:
        """Return a clause that names a letter behind which retried ones stay, if any; blocks."""
        store, now_ms = self._parts.store, self._parts.clock_ms()
        for head in heads_of(store, topic):
            name = head.namespace_id
            if not (retried := union((x.first, x.last) for x in self.of_lane(name))):
                continue
            kept = within(minus([(1, retried[-1][1])], retried), head.earliest_seq, head.latest_seq)
            for message in messages_in(store, name, kept, now_ms, page=1):
                if (letter := letter_of_line(message.blob or b"")) and letter.part != 1:
                    job_id = id_of_job(letter.header.content_id, letter.index).hex()[:12]
                    return (
                        f"; the dead letter {job_id} of {letter.topic[:80]} keeps later ones that "
                        "were retried, so `group retry` or `group skip` it"
                    )
        return ""

    def _matters(self, span: RetriedRange) -> bool:
        return span.newest_ms > self._parts.store.horizon_ms(span.topic, self._parts.clock_ms())

    def _save(self, runs: frozenset[RetriedRange]) -> frozenset[RetriedRange]:
        kept = heapq.nlargest(
            RANGES_MAX, _joined(filter(self._matters, runs)), key=lambda x: (x.newest_ms, x)
        )
        write_retried(self._parts.groups_folder, kept)
        return frozenset(kept)


def _firsts(slots: Iterable[Slot]) -> dict[NamespaceId, int]:
    firsts: dict[NamespaceId, int] = {}
    for lane, seq in slots:
        firsts[lane] = min(seq, firsts.get(lane, seq))
    return firsts


def _covers(wide: RetriedRange, narrow: RetriedRange) -> bool:
    is_within = wide.first <= narrow.first and narrow.last <= wide.last
    return wide.lane == narrow.lane and is_within and narrow.newest_ms <= wide.newest_ms


def _joined(runs: Iterable[RetriedRange]) -> list[RetriedRange]:
    """Return ranges in order, with neighbours as one, since retries end one by one."""
    found: list[RetriedRange] = []
    for each in sorted(runs):
        last = found[-1] if found else None
        if last is not None and _covers(last, each):
            continue
        # Earlier dates behind later ones are those of a lane that has begun again.
        is_next = last is not None and last.lane == each.lane and each.first <= last.last + 1
        if last is not None and is_next and _continues(last, each):
            found[-1] = last._replace(last=each.last, newest_ms=each.newest_ms)
        else:
            found.append(each)
    return found


def _continues(earlier: RetriedRange, later: RetriedRange) -> bool:
    return earlier.last <= later.last and earlier.newest_ms <= later.newest_ms


def runs_of(
    store: RelayStore, topic: NamespaceId, letters: Sequence[ContentId]
) -> list[RetriedRange]:
    """Return the ranges of those messages that a topic has; blocks."""
    headers = map(MsgHeader.decode, filter(None, map(store.encoded_header, letters)))
    runs: list[RetriedRange] = []
    for lane, seq, time_ms in sorted({(x.namespace_id, x.seq, x.timestamp) for x in headers}):
        if runs and (runs[-1].lane, runs[-1].last + 1) == (lane, seq):
            runs[-1] = runs[-1]._replace(last=seq, newest_ms=max(time_ms, runs[-1].newest_ms))
        elif store.head(lane).parent == topic:
            runs.append(RetriedRange(topic, lane, seq, seq, time_ms))
    return runs
