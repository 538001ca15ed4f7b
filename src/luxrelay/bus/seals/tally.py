"""`RunTally`: compares the messages of a day, in the order of an export, with one seal's runs.

No run steps back in time, so messages that come by timestamp, lane and sequence reach each run in
its own order. A run therefore needs only its next sequence and its digest so far, and no message
is kept.

A sender may sign a sequence twice, and a run does not say which of the two it has. The seal names
the other as a rival if its signer had stored it; if that came later, the signer's later seal does.
Neither can excuse a change, since a run must still have its digest.

A signer that has lost one of the two cannot name it. Finding the run's own messages would then take
two digests for each such sequence, multiplied. So the run is *contested*: it is not compared, and
the export is at best `partial`. A message of a time of which the seal is certain keeps its place.

If the run's own message was erased, the other takes its place and the digest differs. So a mismatch
also names the sequences that may have a *stand-in*, which the export can declare as erased.

Erasure orders follow the messages, and have the content ids of the absent ones. A run with a gap
can therefore keep the ids that come behind it, and is then rebuilt with those of the orders.
"""

import re
from bisect import bisect_right, insort
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, permutations
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus.constants import HASH_BYTES, MAX_U64
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.seals.seal import EMPTY_DIGEST, Seal, SealDoubt, SealedRun, SealPeriod, chained
from luxrelay.bus.seq_ranges import SeqRanges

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
    """Its sequences that had no message; empty if all had one."""
    is_contested: bool = False
    """Whether it cannot be compared. If not, and nothing is missing, its digest differs."""
    stand_ins: SeqRanges = ()
    """If a run's digest differs, these are the sequences at which it may have taken a message that
    its signer never had."""
    has_skipped: bool = False
    """Whether a message of its sequences and times has found its place taken."""
    before_gap: bytes = EMPTY_DIGEST
    """The digest of the messages before the first missing one."""
    after_gap: bytes = b""
    """The content ids of the others, as far as they were kept."""

    def is_rebuilt_with(self, absent: Mapping[int, bytes]) -> bool:
        """Return whether the run has its digest with these content ids for what is missing."""
        digest, at = self.before_gap, 0
        for seq in range(self.missing[0][0], self.run.last + 1):
            if (content_id := absent.get(seq)) is None:
                content_id = self.after_gap[at : at + HASH_BYTES]
                at += HASH_BYTES
            digest = chained(digest, content_id)
        return digest == self.run.digest


@dataclass(slots=True)
class _Progress:
    run: SealedRun
    taken: int = 0
    """A bit for each sequence that had a message, so that gaps take no further memory."""
    certain: int = 0
    """Has a bit for each taken message of whose time the seal is certain, in a run of several."""
    digest: bytes = EMPTY_DIGEST
    is_contested: bool = False
    has_certain_contestant: bool = False
    has_skipped: bool = False
    before_gap: bytes | None = None
    after_gap: bytearray = field(default_factory=bytearray)

    def take(self, header: MsgHeader, *, is_certain: bool) -> bool:
        """Add a message of its lane, sequences and times if it can be the next."""
        place = header.seq - self.run.first
        if self.run.first == self.run.last:
            self.taken, self.digest = 1, chained(EMPTY_DIGEST, header.content_id)
            return self.digest == self.run.digest  # else its message may still come
        if self.taken.bit_length() > place:
            self.has_skipped = True
            return False
        if self.before_gap is None and self.taken.bit_length() < place:
            self.before_gap = self.digest
        self.taken |= 1 << place
        self.digest = chained(self.digest, header.content_id)
        if is_certain:
            self.certain |= 1 << place
        return True

    def keep(self, content_id: bytes) -> bool:
        """Keep the id of the message that it has just taken, if that is behind a gap."""
        if self.before_gap is not None:
            self.after_gap += content_id
        return self.before_gap is not None

    def contest(self, seq: int, *, is_certain: bool) -> bool:
        """Accept a message that no run has taken, if the signer may lack those in its way."""
        place = seq - self.run.first
        if self.run.first == self.run.last or self.certain >> place:
            return False
        self.taken |= 1 << place
        self.is_contested = True
        self.has_certain_contestant |= is_certain
        return True

    def has_digest(self) -> bool:
        is_whole = self.taken.bit_count() > self.run.last - self.run.first
        return self.digest == self.run.digest and is_whole

    def mismatch(self) -> Mismatch:
        missing = self._unset(self.taken)
        # A message that the signer must have had is neither in the run nor a rival.
        is_refuted = self.has_certain_contestant and self.has_digest()
        stand_ins = () if missing or self.is_contested else self._unset(self.certain)
        is_contested = self.is_contested and not is_refuted
        ids = self.before_gap or self.digest, bytes(self.after_gap)
        return Mismatch(self.run, missing, is_contested, stand_ins, self.has_skipped, *ids)

    def _unset(self, bits: int) -> list[tuple[int, int]]:
        first, last = self.run.first, self.run.last
        gaps = re.finditer("0+", f"{bits:0{last - first + 1}b}"[::-1])
        return [(first + x.start(), first + x.end() - 1) for x in gaps]


class RunTally:
    """Compares a seal with messages. Give it the runs, then the messages, then ask `mismatches`.

    Args:
        period: Only the runs that reach into it count.

    """

    def __init__(self, period: SealPeriod) -> None:
        self._period = period
        self._waiting: list[bytes] = []
        self._certain: SeqRanges | None = None
        """The times of the seal without a doubt; known from the first message on."""
        self._begun: dict[bytes, list[_Progress]] = {}
        """Maps each lane to its begun runs, in the order of their first sequences."""
        self._rivals: dict[bytes, SealedRun] = {}
        """The rivals of the period by digest, until their message has come."""
        self._all_rivals: set[bytes] = set()
        """The digests, also of those outside the period, which the export need not have."""
        self._later: list[set[bytes]] = []
        """The digests of the rivals in later seals of the same signer."""
        self._issued_ms = MAX_U64
        self._sealed = period
        self._has_retries = True
        self.doubts: set[SealDoubt] = set()
        """The doubts of all parts, also outside the period."""
        self._failed: list[_Progress] = []
        self.kept_ids = 0
        """How many content ids its runs have kept."""
        self.reach = period
        """The period with the times of those runs, some of which begin or end outside it."""

    def add(self, part: Seal) -> None:
        """Take the runs of one part."""
        self._issued_ms = min(self._issued_ms, part.issued_ms)
        self._sealed = part.period
        self._has_retries = part.has_retries
        self.doubts.update(part.doubts)
        since_ms, until_ms = self.reach
        for x in part.runs:
            if x.is_rival:
                self._all_rivals.add(x.digest)
            if not self._period.meets(x.oldest_ms, x.newest_ms):
                continue
            since_ms, until_ms = min(since_ms, x.oldest_ms), max(until_ms, x.newest_ms + 1)
            if x.is_rival:
                self._rivals[x.digest] = x
            else:
                fields = x.oldest_ms, x.lane, x.sender, x.first, x.last, x.newest_ms, x.digest
                self._waiting.append(_PACKED.pack(*fields))
        self.reach = SealPeriod(since_ms, until_ms)

    def learn_from(self, other: RunTally) -> None:
        """Take the rivals of another seal of the same signer, if that is a later one."""
        # A signer that has lost its store may have got the same messages in another order.
        is_later = other._issued_ms > self._issued_ms and other._all_rivals > self._all_rivals
        if is_later and other._unknown() <= self._unknown():
            self._later.append(other._all_rivals)

    def _unknown(self) -> set[SealDoubt]:
        unknown = (x for x in self.doubts if x.kind == "unknown")
        return {x for x in unknown if self._period.meets(x.since_ms, x.until_ms - 1)}

    def take(self, header: MsgHeader, *, is_retry: bool = False, keeps_id: bool = False) -> bool:
        """Count the next message; return whether a run has a place for it."""
        if self._certain is None:
            self._waiting.sort(reverse=True)
            self._certain = self._certain_times()
        self._begin_runs(header.timestamp)
        if self._all_rivals or self._later:
            alone = chained(EMPTY_DIGEST, header.content_id)
            if self._rivals.pop(alone, None):
                return True
            if alone in self._all_rivals or any(alone in each for each in self._later):
                return False
        begun, seq, is_listed = self._begun.get(header.namespace_id, []), header.seq, False
        is_certain = seq_ranges.inside(self._certain, header.timestamp)
        end, passed = bisect_right(begun, seq, key=_FIRST), list[_Progress]()
        for at in reversed(range(max(0, end - _OVERLAPS_MAX), end)):
            each = begun[at]
            is_over = each.run.newest_ms < header.timestamp
            if not is_over and seq <= each.run.last:
                if each.take(header, is_certain=is_certain):
                    is_listed, is_over = True, each.has_digest()
                    self.kept_ids += keeps_id and each.keep(header.content_id)
                else:
                    passed.append(each)
            if is_over:
                self._end(begun.pop(at))
        if not begun:
            self._begun.pop(header.namespace_id, None)
        # Another firm never gets a retry, and so cannot see that its lane has begun again with one.
        contested = () if is_listed or (is_retry and not self._has_retries) else passed
        return is_listed or any([x.contest(seq, is_certain=is_certain) for x in contested])  # noqa: C419  each must see it

    def mismatches(self) -> Iterator[Mismatch]:
        """Yield what is wrong after the day's last message."""
        for begun in self._begun.values():
            for each in begun:
                self._end(each)
        self._begun = {}
        yield from (each.mismatch() for each in self._failed)
        for run in chain(self._rivals.values(), map(_unpacked, reversed(self._waiting))):
            yield Mismatch(run, [(run.first, run.last)])

    def _certain_times(self) -> SeqRanges:
        since_ms, until_ms = self._sealed
        past = seq_ranges.within([(since_ms, until_ms - 1)], 0, self._issued_ms - 1)
        doubted = seq_ranges.union((x.since_ms, x.until_ms - 1) for x in self.doubts)
        return seq_ranges.minus(past, doubted)

    def _begin_runs(self, timestamp: int) -> None:
        waiting = self._waiting
        while waiting and int.from_bytes(waiting[-1][:8]) <= timestamp:
            run = _unpacked(waiting.pop())
            insort(begun := self._begun.setdefault(run.lane, []), _Progress(run), key=_FIRST)
            if len(begun) > _BEGUN_MAX:
                self._end(begun.pop(0))

    def _end(self, progress: _Progress) -> None:
        if progress.is_contested or not progress.has_digest():
            self._failed.append(progress)


def share_rivals(seals: Iterable[tuple[Collection[str], RunTally]]) -> None:
    """Give the tallies of a day, each with its seal's signers, the rivals of their later seals."""
    for (signers, tally), (others, other) in permutations(seals, 2):
        if any(each in others for each in signers):
            tally.learn_from(other)


def _unpacked(packed: bytes) -> SealedRun:
    oldest_ms, lane, sender, first, last, newest_ms, digest = _PACKED.unpack(packed)
    return SealedRun(lane, sender, first, last, oldest_ms, newest_ms, digest)
