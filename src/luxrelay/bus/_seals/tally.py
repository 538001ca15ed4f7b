"""`RunTally`: compares the messages of a day, in the order of an export, with one seal's runs.

No run steps back in time, so messages that come by timestamp, lane and sequence reach each run in
its own order. A run therefore needs only its next sequence and its digest so far, and no message
is kept.
"""

from __future__ import annotations

import re
from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus._seals.seal import EMPTY_DIGEST, SealedRun, SealPeriod, chained
from luxrelay.bus.header import MsgHeader

_OVERLAPS_MAX: Final = 64
"""Unfinished runs of a lane that a message is tried against. An honest signer has one, or a few if
it has stored a message twice; without a limit, a lying one could make the work quadratic."""
_BEGUN_MAX: Final = 65_536
"""Unfinished runs of a lane. Beyond that the lowest is given up, so that an insertion is cheap."""
_PACKED: Final = Struct(">Q20s20sQQQ32s")
"""A run that has not begun, in little memory; it sorts by its oldest timestamp."""
_FIRST: Final = attrgetter("run.first")


class Mismatch(NamedTuple):
    """A run that the messages do not rebuild."""

    run: SealedRun
    missing: list[tuple[int, int]]
    """Its sequences that had no message; empty if all had one, and the digest differs."""


@dataclass(slots=True)
class _Progress:
    run: SealedRun
    taken: int = 0
    """A bit for each sequence that had a message, so that gaps take no further memory."""
    digest: bytes = EMPTY_DIGEST

    def mismatch(self) -> Mismatch:
        first, last = self.run.first, self.run.last
        gaps = re.finditer("0+", f"{self.taken:0{last - first + 1}b}"[::-1])
        return Mismatch(self.run, [(first + x.start(), first + x.end() - 1) for x in gaps])


class RunTally:
    """Give it all runs, then the messages, then call `mismatches`.

    Args:
        period: Only the runs that reach into it count.

    """

    def __init__(self, period: SealPeriod) -> None:
        self._period = period
        self._waiting: list[bytes] = []
        self._is_sorted = False
        self._begun: dict[bytes, list[_Progress]] = {}
        """By lane, in the order of their first sequences."""
        self._rivals: dict[bytes, SealedRun] = {}
        """Those of the period by digest, until their message has come."""
        self._other_rivals: set[bytes] = set()
        """The digests of those outside the period, whose messages the export need not have."""
        self._failed: list[_Progress] = []
        self.reach = period
        """The period with the times of those runs, some of which begin or end outside it."""

    def add(self, runs: Iterable[SealedRun]) -> None:
        """Take the runs of one part."""
        since_ms, until_ms = self.reach
        for x in runs:
            if not self._period.meets(x.oldest_ms, x.newest_ms):
                if x.is_rival:
                    self._other_rivals.add(x.digest)
                continue
            since_ms, until_ms = min(since_ms, x.oldest_ms), max(until_ms, x.newest_ms + 1)
            if x.is_rival:
                self._rivals[x.digest] = x
            else:
                fields = x.oldest_ms, x.lane, x.sender, x.first, x.last, x.newest_ms, x.digest
                self._waiting.append(_PACKED.pack(*fields))
        self.reach = SealPeriod(since_ms, until_ms)

    def take(self, header: MsgHeader) -> bool:
        """Count the next message; return whether a run has a place for it."""
        self._begin_runs(header.timestamp)
        if self._rivals or self._other_rivals:
            alone = chained(EMPTY_DIGEST, header.content_id)
            if self._rivals.pop(alone, None):
                return True
            if alone in self._other_rivals:
                return False
        begun, seq, is_listed = self._begun.get(header.namespace_id, []), header.seq, False
        end = bisect_right(begun, seq, key=_FIRST)
        for at in reversed(range(max(0, end - _OVERLAPS_MAX), end)):
            each = begun[at]
            is_over = each.run.newest_ms < header.timestamp
            place = seq - each.run.first
            if not is_over and seq <= each.run.last and each.taken.bit_length() <= place:
                each.taken |= 1 << place
                each.digest = chained(each.digest, header.content_id)
                is_listed, is_over = True, seq == each.run.last
            if is_over:
                self._end(begun.pop(at))
        if not begun:
            self._begun.pop(header.namespace_id, None)
        return is_listed

    def mismatches(self) -> Iterator[Mismatch]:
        """Yield what is wrong after the day's last message."""
        for begun in self._begun.values():
            for each in begun:
                self._end(each)
        self._begun = {}
        yield from (each.mismatch() for each in self._failed)
        for run in chain(self._rivals.values(), map(_unpacked, reversed(self._waiting))):
            yield Mismatch(run, [(run.first, run.last)])

    def _begin_runs(self, timestamp: int) -> None:
        waiting = self._waiting
        if not self._is_sorted:
            waiting.sort(reverse=True)
            self._is_sorted = True
        while waiting and int.from_bytes(waiting[-1][:8]) <= timestamp:
            run = _unpacked(waiting.pop())
            insort(begun := self._begun.setdefault(run.lane, []), _Progress(run), key=_FIRST)
            if len(begun) > _BEGUN_MAX:
                self._end(begun.pop(0))

    def _end(self, progress: _Progress) -> None:
        run = progress.run
        if progress.taken.bit_count() <= run.last - run.first or progress.digest != run.digest:
            self._failed.append(progress)


def _unpacked(packed: bytes) -> SealedRun:
    oldest_ms, lane, sender, first, last, newest_ms, digest = _PACKED.unpack(packed)
    return SealedRun(lane, sender, first, last, oldest_ms, newest_ms, digest)
