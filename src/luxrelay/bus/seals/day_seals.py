"""`DaySeals`: the seals of one UTC day from all files, and the times that they cover."""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Final

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.lines import ExportReader
from luxrelay.bus.seals.seal import Seal, SealDoubt, SealPeriod, members_among
from luxrelay.bus.seals.tally import RunTally, share_rivals
from luxrelay.bus.seals.verdict import SHOWN_MAX, ExportVerdict, SealSummary, add_time
from luxrelay.bus.seq_ranges import SeqRanges

SEALS_MAX: Final = 256
"""The most seals of one day, since each is compared with each message."""
RUNS_MAX: Final = 16 * 1024 * 1024
"""The most runs in all seals of one day together."""
DAY_DOUBTS_MAX: Final = 128 * 1024
"""The most doubts in all seals of one day; one that several parts of a seal repeat counts once."""
_NOT_CLOSED: Final = "open", "unknown"


@dataclass(slots=True, eq=False)
class WholeSeal:
    """A seal with all its parts. Its times are inclusive ranges within the verifier's period."""

    first: Seal
    """Its first part, without runs."""
    day: SealPeriod
    file: ExportReader
    is_kept: bool
    tally: RunTally
    signers: list[str] = field(default_factory=list)
    """Who has signed every part; the required ones first."""
    issued_ms: int = 0
    sources: set[str] = field(default_factory=set)
    omits_retries: bool = False
    doubts: set[SealDoubt] = field(default_factory=set)
    certain: SeqRanges = ()
    """The times without a doubt."""

    @property
    def signer(self) -> str:
        """The name under which a verdict shows it."""
        return self.signers[0]

    def is_of(self, keys: Collection[str]) -> bool:
        """Return whether one of some peer ids has signed it."""
        return any(each in keys for each in self.signers)

    def times(self, *, without: Collection[str] = ()) -> SeqRanges:
        """Return the times that it covers, less those with some kinds of doubt."""
        covered = seq_ranges.within([_span(self.first.period)], *_span(self.day))
        doubted = seq_ranges.union(_span(x) for x in self.doubts if x.kind in without)
        return seq_ranges.minus(covered, doubted)

    def may_lack_retries_of(self, other: WholeSeal) -> bool:
        """Return whether its signer has partners, and another seal may be of one of them."""
        has_partners = not self.first.has_retries or members_among(self.sources)
        return bool(has_partners) and not other.is_of({*self.signers, *self.sources})


class DaySeals:
    """Collects one day's seals. Give it those of each file, then call `finish`.

    Args:
        topic: The topic's id.
        period: The verifier's, within the day.
        required: Each entry is required, and any of its peer ids may sign for it.
        verdict: Gets the findings.

    """

    def __init__(
        self,
        topic: bytes,
        period: SealPeriod,
        required: Sequence[Collection[str]],
        verdict: ExportVerdict,
    ) -> None:
        self._topic = topic
        self._period = period
        self._required = required
        self._named = {key for keys in required for key in keys}
        self._verdict = verdict
        self._runs = self._doubts = 0
        self.counted: list[WholeSeal] = []
        """The seals of the required signers, and all that were kept."""
        self.ignored: list[WholeSeal] = []
        """The others prove nothing, but explain a message that an honest export has for them."""

    @property
    def is_bound(self) -> bool:
        """Whether senders have signed whole headers."""
        return any(each.first.is_bound for each in self.counted)

    def doubting(self, time_ms: int) -> list[WholeSeal]:
        """Return the seals that count, and have a doubt at a time."""
        covering = (x for x in self.counted if x.first.period.meets(time_ms, time_ms))
        return [x for x in covering if not seq_ranges.inside(x.certain, time_ms)]

    def add(self, reader: ExportReader, *, is_kept: bool) -> int:
        """Take the seals of a file that overlap the period; return how many of them count."""
        before = len(self.counted)
        seal: WholeSeal | None = None
        for signers, part in reader.seals():
            if part.topic != self._topic or part.period.day != self._period.day:
                raise reader.error("this seal is of another topic or day")
            if not self._period.meets(*_span(part.period)):
                continue
            if seal is None:
                seal = self._begin(reader, part, is_kept=is_kept)
            self._add_part(seal, part)
            if not part.stop:
                seal.signers = sorted(signers, key=lambda each: each not in self._named)
                self._end(seal)
                seal = None
        return len(self.counted) - before

    def _begin(self, reader: ExportReader, part: Seal, *, is_kept: bool) -> WholeSeal:
        if len(self.counted) + len(self.ignored) >= SEALS_MAX:
            raise reader.error(f"a day has more than {SEALS_MAX} seals")
        first = replace(part, runs=(), doubts=())
        tally = RunTally(self._period)
        sources = set(part.sources)
        return WholeSeal(first, self._period, reader, is_kept, tally, [], part.issued_ms, sources)

    def _add_part(self, seal: WholeSeal, part: Seal) -> None:
        self._runs += len(part.runs)
        self._doubts += len(set(part.doubts) - seal.tally.doubts)
        if self._runs > RUNS_MAX or self._doubts > DAY_DOUBTS_MAX:
            what = f"a day has more than {RUNS_MAX:,} runs, or {DAY_DOUBTS_MAX:,} doubts"
            raise seal.file.error(what)
        seal.tally.add(part)
        seal.doubts.update(x for x in _doubts_of(part) if self._period.meets(*_span(x)))
        # The parts are signed one after another, and the whole holds for the earliest of them.
        seal.issued_ms = min(seal.issued_ms, part.issued_ms)
        seal.sources &= set(part.sources)
        seal.omits_retries |= not (part.has_retries or part.omits_none)

    def _end(self, seal: WholeSeal) -> None:
        verdict, first = self._verdict, seal.first
        if not (seal.is_kept or seal.is_of(self._named)):
            self.ignored.append(seal)
            if len(verdict.other_signers) < SHOWN_MAX:
                verdict.other_signers.add(seal.signer)
            return
        # One name for all days: a key that serves two networks has empty seals of the other one.
        verdict.network = verdict.network or first.network
        if first.network != verdict.network:
            what = f"a seal is of another network, {first.network}, and not of {verdict.network}"
            raise seal.file.error(what)
        if self.counted and first.is_bound != self.is_bound:
            raise seal.file.error("a seal states another kind of signatures than the one before")
        seal.certain = seal.times(without={"lost", *_NOT_CLOSED})
        self.counted.append(seal)

    def finish(self, *, has_kept: bool) -> None:
        """Check the times. Another seal can clear one that is open or unknown, but never a loss."""
        share_rivals((each.signers, each.tally) for each in (*self.counted, *self.ignored))
        for seal in self.counted:
            self._verdict.seals.append(_summary(seal))
            self._report([seal], "lost", [_span(self._period)])
        for keys in self._required:
            self._check_signer(",".join(keys), [x for x in self.counted if x.is_of(keys)])
        if has_kept:
            bound = _times((x for x in self.counted if x.is_kept), _NOT_CLOSED)
            for period in _periods([_span(self._period)], bound):
                add_time(self._verdict.unbound, "", period)

    def _check_signer(self, name: str, seals: list[WholeSeal]) -> None:
        covered = _times(seals, ())
        known = _times(seals, {"unknown"})
        closed = _times(seals, _NOT_CLOSED)
        with_retries = _times((x for x in seals if not x.omits_retries), _NOT_CLOSED)
        for period in _periods([_span(self._period)], covered):
            add_time(self._verdict.unsealed, name, period)
        self._report(seals, "unknown", seq_ranges.minus(covered, known))
        self._report(seals, "open", seq_ranges.minus(known, closed))
        for period in _periods(closed, with_retries):
            add_time(self._verdict.withheld, name, period)

    def _report(self, seals: Iterable[WholeSeal], kind: str, times: SeqRanges) -> None:
        for seal in seals if times else ():
            for doubt in sorted(each for each in seal.doubts if each.kind == kind):
                if places := meeting(times, *_span(doubt)):
                    since_ms = max(doubt.since_ms, times[places[0]][0])
                    until_ms = min(doubt.until_ms, times[places[-1]][1] + 1)
                    shown = doubt._replace(since_ms=since_ms, until_ms=until_ms)
                    self._verdict.add_doubt(seal.signer, shown)


def meeting(ranges: SeqRanges, low: int, high: int) -> range:
    """Return the places of the ranges that have something from ``low`` to ``high``."""
    start = bisect_left(ranges, low, key=itemgetter(1))
    return range(start, bisect_right(ranges, high, key=itemgetter(0)))


def _doubts_of(part: Seal) -> Iterator[SealDoubt]:
    """Yield its doubts. Nobody can close a time that has not come, whatever the seal says."""
    yield from part.doubts
    stated = seq_ranges.union(_span(x) for x in part.doubts if x.kind in _NOT_CLOSED)
    future = seq_ranges.within([_span(part.period)], part.issued_ms, part.period.until_ms)
    for period in _periods(future, stated):
        yield SealDoubt("open", *period, "the seal is dated before that time")


def _summary(seal: WholeSeal) -> SealSummary:
    return SealSummary(
        signer=seal.signer,
        period=seal.first.period,
        issued_ms=seal.issued_ms,
        sources=tuple(sorted(seal.sources)),
        has_retries=not seal.omits_retries,
        is_kept=seal.is_kept,
    )


def _times(seals: Iterable[WholeSeal], without: Collection[str]) -> SeqRanges:
    return seq_ranges.union(*(each.times(without=without) for each in seals))


def _periods(times: SeqRanges, without: SeqRanges) -> list[SealPeriod]:
    return [SealPeriod(first, last + 1) for first, last in seq_ranges.minus(times, without)]


def _span(times: SealPeriod | SealDoubt) -> tuple[int, int]:
    return times.since_ms, times.until_ms - 1
