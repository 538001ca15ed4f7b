"""Verifies an export against the seals of the signers that its reader requires.

The promise: if the state is ``verified`` and one required signer is honest, the export has every
message of the topic and the period that this signer had stored when it signed, and the signer then
expected no more; but a seal for a partner says nothing of retries. Topic, period and signers come
from the caller, and never from the file. For each day:

1. The seals of each required signer cover the period, and for each instant one has no doubt.
2. Every run of every seal is rebuilt from the export.
3. Every message is valid.
4. Each witness lists every message. A *witness* is one signer's seals in one file: the export, or
   one that the reader has kept. So a later seal cannot vouch for a message that was added since.

Memory grows with the runs of one day, and not with the messages or the days.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress, islice
from operator import itemgetter
from typing import Final, NamedTuple

from luxrelay._base.parsing.text import clean
from luxrelay.bus import seq_ranges
from luxrelay.bus._envelope import RETRY_MARKS
from luxrelay.bus._seals.lines import ExportReader, time_text
from luxrelay.bus._seals.seal import DAY_MS, Seal, SealDoubt, SealPeriod
from luxrelay.bus._seals.tally import RunTally
from luxrelay.bus._seals.verdict import SHOWN_MAX, ExportFault, ExportVerdict, SealSummary
from luxrelay.bus._signatures import verify_headers
from luxrelay.bus.header import MsgHeader, NamespaceId, check_blob
from luxrelay.bus.namespace import lane, topic_namespace
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import BusArgumentError, ProofError

SEALS_MAX: Final = 256
"""That count on one day; each is compared with each message."""
RUNS_MAX: Final = 16 * 1024 * 1024
"""In all those seals together."""
DAY_DOUBTS_MAX: Final = 128 * 1024
"""Likewise; a doubt that several parts of a seal repeat counts once."""
ERASED_MAX: Final = 1024 * 1024
"""Erased ranges of a day."""
_OTHER_SUBJECT: Final = "ask for an export of exactly the topic and the period that you check"
_BATCH: Final = 256
"""Headers whose signatures are verified together."""


class ExportQuestion(NamedTuple):
    """What the reader wants proven."""

    topic: str
    period: SealPeriod
    signers: Sequence[Collection[str]]
    """Each entry is required, and any of its peer ids may sign for it."""


@dataclass(slots=True)
class _Whole:
    """A seal with all its parts. Its times are inclusive ranges within the day's period."""

    summary: SealSummary
    tally: RunTally
    file: ExportReader
    doubts: set[SealDoubt] = field(default_factory=set)
    certain: SeqRanges = ()
    """The times without a doubt."""

    def times(self, day: SealPeriod, *, without: Collection[str] = ()) -> SeqRanges:
        """Return the times that it covers, less those with some kinds of doubt."""
        doubted = seq_ranges.union(_span(x) for x in self.doubts if x.kind in without)
        return seq_ranges.minus(
            seq_ranges.within([_span(self.summary.period)], *_span(day)), doubted
        )


class _Witness(NamedTuple):
    """The seals of one signer in one file."""

    keys: Collection[str]
    places: list[int]


def _span(times: SealPeriod | SealDoubt) -> tuple[int, int]:
    return times.since_ms, times.until_ms - 1


def verify_export(
    question: ExportQuestion,
    export: ExportReader,
    kept: Sequence[ExportReader] = (),
    *,
    runs: bool = True,
) -> ExportVerdict:
    """Return what an export proves.

    Args:
        question: From the reader.
        export: The file.
        kept: Earlier exports of the topic, of any periods, of which only the seals are read.
        runs: False applies rule 1 alone, for the maker of a file that has only seals.

    Raises:
        ProofError: a file is malformed, or of another topic or period.
        BusArgumentError: no signer is required.

    """
    if not question.signers or not all(question.signers):
        raise BusArgumentError("at least one signer must be required", where="verify_export")
    for each in export, *kept:
        if each.topic != question.topic:
            what = f"the file is of another topic, {clean(each.topic, 200)}"
            raise ProofError(what, where=each.name, hint=_OTHER_SUBJECT)
    if export.period != question.period:
        what = "the file is of another period, {} to {}".format(*map(time_text, export.period))
        raise ProofError(what, where=export.name, hint=_OTHER_SUBJECT)
    verdict, earlier = ExportVerdict(), [_KeptFile(each) for each in kept]
    for period in export.days():
        day = _Day(question, period, verdict)
        for file in earlier:
            if file.go_to(period):
                file.seals += day.add_seals(file.reader, is_kept=True)
        day.add_seals(export, is_kept=False)
        day.check_times()
        if runs:
            day.check_messages(export)
            day.check_runs(export)
    for file in earlier:
        file.finish()
    return verdict


class _KeptFile:
    """An earlier export, which is read along with the days of the present one."""

    def __init__(self, reader: ExportReader) -> None:
        self.reader, self._days, self.seals = reader, reader.days(), 0
        self._present = next(self._days, None)

    def go_to(self, period: SealPeriod) -> bool:
        """Skip to the seals of a day; False if the file lacks that day."""
        while self._present is not None and self._present.day < period.day:
            self._present = next(self._days, None)
        return self._present is not None and self._present.day == period.day

    def finish(self) -> None:
        """Refuse a file that has constrained nothing: its reader believes that it has."""
        for _ in self._days:
            pass
        if not self.seals:
            raise ProofError("it has no seal of the period", where=self.reader.name)


class _Day:
    """The rules on one UTC day."""

    def __init__(
        self, question: ExportQuestion, period: SealPeriod, verdict: ExportVerdict
    ) -> None:
        self._signers, self._period, self._verdict = question.signers, period, verdict
        self._topic: NamespaceId = topic_namespace(question.topic)
        self._seals: list[_Whole] = []
        self._runs = self._doubts = 0
        self._is_bound: bool | None = None

    def add_seals(self, reader: ExportReader, *, is_kept: bool) -> int:
        """Take the seals of a file that count; return their number."""
        before = len(self._seals)
        for signer, part in reader.seals():
            if part.topic != self._topic or part.period.day != self._period.day:
                raise reader.error("this seal is of another topic or day")
            if not self._period.meets(*_span(part.period)):
                continue
            if is_kept or any(signer in each for each in self._signers):
                self._add_part(reader, signer, part, is_kept=is_kept)
            elif len(self._verdict.other_signers) < SHOWN_MAX:
                self._verdict.other_signers.add(signer)
        return len(self._seals) - before

    def _add_part(self, reader: ExportReader, signer: str, part: Seal, *, is_kept: bool) -> None:
        # One name for all days: a key that serves two networks has empty seals of the other one.
        self._verdict.network = self._verdict.network or part.network
        self._is_bound = part.is_bound if self._is_bound is None else self._is_bound
        if (self._verdict.network, self._is_bound) != (part.network, part.is_bound):
            raise reader.error("this seal is of another network than the one before")
        if not part.start:
            first = SealSummary(signer, part.period, part.issued_ms, (), part.has_retries, is_kept)
            self._seals.append(_Whole(first, RunTally(self._period), reader))
        seal, self._runs = self._seals[-1], self._runs + len(part.runs)
        if len(self._seals) > SEALS_MAX or self._runs > RUNS_MAX:
            raise reader.error(f"a day has more than {SEALS_MAX} seals, or {RUNS_MAX:,} runs")
        seal.tally.add(part.runs)
        doubts = {x for x in part.doubts if self._period.meets(*_span(x))} - seal.doubts
        seal.doubts |= doubts
        self._doubts += len(doubts)
        if self._doubts > DAY_DOUBTS_MAX:
            raise reader.error(f"a day has more than {DAY_DOUBTS_MAX:,} doubts")
        # The parts are signed one after another, and the whole holds for the earliest of them.
        sources = set(part.sources) & set(seal.summary.sources) if part.start else part.sources
        seal.summary = seal.summary._replace(
            issued_ms=min(seal.summary.issued_ms, part.issued_ms),
            sources=tuple(sorted(sources)),
        )

    def _of(self, keys: Collection[str]) -> list[_Whole]:
        return [each for each in self._seals if each.summary.signer in keys]

    def check_times(self) -> None:
        """Rule 1. Another seal can clear a time that is open or unknown, but never a loss."""
        day, verdict = self._period, self._verdict
        verdict.seals += (each.summary for each in self._seals)
        for seal in self._seals:
            seal.certain = seal.times(day, without={"open", "unknown", "lost"})
            self._report([seal], "lost", [_span(day)])
        for keys in self._signers:
            seals = self._of(keys)
            covered, known, closed = (
                seq_ranges.union(*(x.times(day, without=kinds) for x in seals))
                for kinds in ((), {"unknown"}, {"unknown", "open"})
            )
            for first, last in seq_ranges.minus([_span(day)], covered):
                verdict.add_unsealed(",".join(keys), SealPeriod(first, last + 1))
            self._report(seals, "unknown", seq_ranges.minus(covered, known))
            self._report(seals, "open", seq_ranges.minus(known, closed))

    def _report(self, seals: Iterable[_Whole], kind: str, times: SeqRanges) -> None:
        for seal in seals if times else ():
            for doubt in sorted(each for each in seal.doubts if each.kind == kind):
                if places := _meeting(times, *_span(doubt)):
                    since_ms = max(doubt.since_ms, times[places[0]][0])
                    until_ms = min(doubt.until_ms, times[places[-1]][1] + 1)
                    shown = doubt._replace(since_ms=since_ms, until_ms=until_ms)
                    self._verdict.add_doubt(seal.summary.signer, shown)

    def _witnesses(self) -> Iterator[_Witness]:
        named = {key for keys in self._signers for key in keys}
        others = ({x} for x in sorted({each.summary.signer for each in self._seals} - named))
        for keys in *self._signers, *others:
            by_file: dict[ExportReader, list[int]] = {}
            for at, each in enumerate(self._seals):
                if each.summary.signer in keys:
                    by_file.setdefault(each.file, []).append(at)
            yield from (_Witness(keys, each) for each in by_file.values())

    def check_messages(self, export: ExportReader) -> None:
        """Rules 3 and 4."""
        headers = self._headers(export, list(self._witnesses()))
        network = self._verdict.network if self._is_bound else ""
        while batch := list(islice(headers, _BATCH)):
            # Without a seal the kind of signature is unknown, and the day has failed already.
            valid = verify_headers(batch, network) if self._seals else ()
            for header in (x for x, is_valid in zip(batch, valid, strict=False) if not is_valid):
                self._invalid(header, "the sender's signature is invalid")

    def _headers(self, export: ExportReader, witnesses: list[_Witness]) -> Iterator[MsgHeader]:
        """Check all of each message but its signature, and yield its header."""
        for header, blob in export.messages():
            if header.timestamp // DAY_MS != self._period.day:
                raise export.error("this message is of another day")
            if header.namespace_id not in {self._topic, lane(self._topic, header.sender_pub_key)}:
                self._invalid(header, "it is of another topic")
            listed = [each.tally.take(header) for each in self._seals]
            if self._period.meets(header.timestamp, header.timestamp):
                self._verdict.messages += 1
                self._check_payload(header, blob)
                if not all(listed):
                    self._check_listed(header, blob, listed, witnesses)
            elif blob is not None:
                self._invalid(header, "it is not of the period")
            yield header

    def _check_payload(self, header: MsgHeader, blob: bytes | None) -> None:
        if blob is None:
            self._verdict.without_payload += 1
        elif not (verdict := check_blob(header, blob)).accepted:
            self._invalid(header, verdict.reason)

    def _check_listed(
        self, header: MsgHeader, blob: bytes | None, listed: list[bool], witnesses: list[_Witness]
    ) -> None:
        may_be_retry, is_excused = blob is None or blob.startswith(RETRY_MARKS), False
        for keys, places in witnesses:
            seals = (self._seals[at] for at in places)
            certain = [x.summary for x in seals if seq_ranges.inside(x.certain, header.timestamp)]
            if not certain or any(listed[at] for at in places):
                continue
            # A relay has only its own firm's retries. But anybody can make a payload look like a
            # retry, so some seal must list it, and this signer's later one does not speak for it.
            omits = not any(each.has_retries for each in certain)
            listing = (x.summary.signer for x in compress(self._seals, listed))
            if may_be_retry and any(omits or each not in keys for each in listing):
                is_excused = True
                continue
            cause = "it is a retry, which only the relays of its own firm seal"
            is_retry = may_be_retry and blob and not any(listed)
            cause = cause if is_retry else "in the kept seal" * certain[0].is_kept
            fault = ExportFault(
                "unlisted", certain[0].signer, _sender(header), header.namespace_id, cause
            )
            self._verdict.add_fault(fault, header.seq, header.seq)
        self._verdict.retries += is_excused

    def _invalid(self, header: MsgHeader, cause: str) -> None:
        fault = ExportFault("invalid", "", _sender(header), header.namespace_id, cause)
        self._verdict.add_fault(fault, header.seq, header.seq)

    def check_runs(self, export: ExportReader) -> None:
        """Rule 2."""
        declared: dict[bytes, list[tuple[int, int]]] = {}
        for count, (name, first, last) in enumerate(export.erased()):
            if count >= ERASED_MAX:
                raise export.error(f"a day has more than {ERASED_MAX:,} erased ranges")
            declared.setdefault(name, []).append((first, last))
        declared = {name: seq_ranges.union(ranges) for name, ranges in declared.items()}
        verdict, counts = self._verdict, [(0, 0)]
        for seal in self._seals:
            signer, erased, uncompared = seal.summary.signer, 0, 0
            cause = "in the kept seal" * seal.summary.is_kept
            for run, missing in seal.tally.mismatches():
                lacking = _without(missing, declared.get(run.lane, []))
                fault = ExportFault(
                    "missing" if missing else "different", signer, run.sender, run.lane, cause
                )
                for first, last in lacking if missing else [(run.first, run.last)]:
                    verdict.add_fault(fault, first, last)
                if excused := _count(missing) - _count(lacking):
                    erased += excused
                    uncompared += run.last - run.first + 1 - _count(missing)
            counts.append((erased, uncompared))
        # Signers mostly list the same messages, which must not count once for each.
        erased, uncompared = map(max, zip(*counts, strict=True))
        verdict.erased, verdict.uncompared = (
            verdict.erased + erased,
            verdict.uncompared + uncompared,
        )


def _without(missing: SeqRanges, erased: SeqRanges) -> SeqRanges:
    """Return the missing sequences that are not erased, without reading all erased ranges."""
    if not missing:
        return []
    places = _meeting(erased, missing[0][0], missing[-1][1])
    return seq_ranges.minus(missing, erased[places.start : places.stop])


def _meeting(ranges: SeqRanges, low: int, high: int) -> range:
    """Return the places of the ranges that have something from ``low`` to ``high``."""
    start = bisect_left(ranges, low, key=itemgetter(1))
    return range(start, bisect_right(ranges, high, key=itemgetter(0)))


def _count(ranges: SeqRanges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def _sender(header: MsgHeader) -> bytes:
    try:
        return header.sender_address
    except BusArgumentError:  # no point of the curve, so its signature is invalid too
        return bytes(20)
