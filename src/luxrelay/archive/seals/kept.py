"""Which of a signer's seals of one topic and day are kept, exported, and asked for again. Pure.

Does no I/O.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import sha3_256
from itertools import groupby
from typing import Final, Self

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.seal import Seal, SealDoubt, SealedRun, SealPeriod, read_seal
from luxrelay.bus.seals.tally import RunTally
from luxrelay.bus.seq_ranges import SeqRanges

KEPT_MAX: Final = 8
"""Seals of one signer, topic and day. Beyond that, each new one replaces the one before it."""
_SILENT: Final = "(silent)"
"""The cause of a loss contains this text if it is the only kind that a signer may withdraw."""


@dataclass(frozen=True, slots=True)
class SealContent:
    """What the parts of a seal say together, without its runs."""

    period: SealPeriod
    doubts: frozenset[SealDoubt]
    messages: int
    runs_digest: bytes
    has_retries: bool

    @classmethod
    def of(cls, parts: Iterable[Seal]) -> Self:
        """Return that of one part or more."""
        doubts, messages, digest = set[SealDoubt](), 0, sha3_256()
        for part in parts:
            doubts.update(part.doubts)
            for run in part.runs:
                messages += run.last - run.first + 1
                digest.update(run.digest)
        return cls(part.period, frozenset(doubts), messages, digest.digest(), part.has_retries)

    def times(self, *, without: Collection[str]) -> SeqRanges:
        """Return the times that it covers, less those with some kinds of doubt; both ends count."""
        doubted = _times(x for x in self.doubts if x.kind in without)
        return seq_ranges.minus([(self.period.since_ms, self.period.until_ms - 1)], doubted)

    @property
    def closed_ms(self) -> int:
        """The time from which the signer still expected messages, or else the period's end."""
        opens = (each.since_ms for each in self.doubts if each.kind == "open")
        return min(opens, default=self.period.until_ms)

    @property
    def is_open(self) -> bool:
        """Whether the signer still expected messages."""
        return self.closed_ms < self.period.until_ms

    @property
    def may_change(self) -> bool:
        """Whether a later seal may have fewer doubts.

        An unknown time that ends within the day lies before the signer's records, and stays so.
        """
        return self.is_open or any(
            x.until_ms == self.period.until_ms if x.kind == "unknown" else _SILENT in x.cause
            for x in self.doubts
        )

    def repeats(self, earlier: SealContent) -> bool:
        """Return whether it differs from another only in its time and in the words of causes."""
        doubts, before = ({x[:3] for x in each.doubts} for each in (self, earlier))
        return (self.runs_digest, doubts) == (earlier.runs_digest, before)

    def adds_to(self, later: Collection[SealContent]) -> bool:
        """Return whether it has a time, a loss or messages that its signer's later seals lack."""
        known = seq_ranges.union(*(x.times(without={"open", "unknown"}) for x in later))
        lost = _times(x for each in later for x in each.doubts if x.kind == "lost")
        own = _times(x for x in self.doubts if x.kind == "lost" and _SILENT not in x.cause)
        return bool(
            seq_ranges.minus(self.times(without={"open", "unknown"}), known)
            or seq_ranges.minus(own, lost)
            or self.messages > max(each.messages for each in later)
        )


def _times(doubts: Iterable[SealDoubt]) -> SeqRanges:
    return seq_ranges.union((each.since_ms, each.until_ms - 1) for each in doubts)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeptSeal:
    """A seal, or the record that one is absent."""

    signer: str
    """Empty for the relays that the archive reads, until they have answered."""
    member: str = ""
    relay: str = ""
    """The address that was asked."""
    asked_ms: int
    notes: tuple[str, ...] = ()
    content: SealContent | None = None
    reason: str = ""
    """Why it is absent."""
    is_pending: bool = True
    """The archive will ask again."""

    def runs(self) -> Iterator[SealedRun]:
        """Yield the runs of all parts."""
        return (run for note in self.notes for run in read_seal(note)[1].runs)

    def tally(self, period: SealPeriod) -> RunTally:
        """Return a new tally of all parts."""
        tally = RunTally(period)
        for note in self.notes:
            tally.add(read_seal(note)[1])
        return tally


def with_answers(kept: Sequence[KeptSeal], answers: Iterable[KeptSeal]) -> list[KeptSeal]:
    """Return the seals of a topic and day after some answers; the same if these bring no news."""
    signers = {each[0].signer: each for each in _by_signer(kept)}
    for answer in answers:
        signers[answer.signer] = _with_answer(signers.get(answer.signer, []), answer)
    return [each for own in signers.values() for each in own]


def _with_answer(kept: list[KeptSeal], answer: KeptSeal) -> list[KeptSeal]:
    seals = [each for each in kept if each.content]
    if answer.content is None:
        # The first reason stays, so that a signer which keeps failing causes no commit.
        return kept if seals or (kept and (kept[0].reason or not answer.reason)) else [answer]
    may_change = answer.content.may_change
    if seals and (last := seals[-1].content):
        if answer.content.repeats(last):
            return kept
        if len(seals) >= KEPT_MAX or (last.is_open and not last.adds_to([answer.content])):
            seals.pop()
        # The time is part of a row's key, and says which seal is the latest.
        answer = replace(answer, asked_ms=max(answer.asked_ms, kept[-1].asked_ms + 1))
    earlier = (replace(each, is_pending=False) for each in seals)
    return [*earlier, replace(answer, is_pending=may_change)]


def after_late_messages(
    kept: Sequence[KeptSeal], answered: Collection[str], now_ms: int
) -> list[KeptSeal]:
    """Return the seals once some signers have been asked again, because messages were archived.

    An unchanged seal gets the new time, and the audit then expects those messages in it. But one
    that lists fewer than another signer's stays as it is: its signer may be about to get them.
    """
    most = max((each.content.messages for each in kept if each.content), default=0)
    found: list[KeptSeal] = []
    for *earlier, last in _by_signer(kept):
        is_whole = last.signer in answered and last.content and last.content.messages >= most
        found += *earlier, replace(last, asked_ms=max(now_ms, last.asked_ms)) if is_whole else last
    return found


def exported(kept: Iterable[KeptSeal]) -> list[KeptSeal]:
    """Return each signer's latest seal, and the earlier ones that add to it."""
    found: list[KeptSeal] = []
    for own in _by_signer(kept):
        later: list[SealContent] = []
        for each in reversed(own):
            if each.content and (not later or each.content.adds_to(later)):
                found.append(each)
                later.append(each.content)
    return found


def _by_signer(kept: Iterable[KeptSeal]) -> Iterator[list[KeptSeal]]:
    """Yield the seals of each signer, oldest first."""
    ordered = sorted(kept, key=lambda x: (x.signer, x.asked_ms))
    return (list(own) for _, own in groupby(ordered, lambda x: x.signer))
