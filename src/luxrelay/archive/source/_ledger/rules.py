"""The rules that decide what becomes of a sequence which a read does not deliver. Pure.

Theory of operation
-------------------
*Decides*, by the first matching row of `RULES`, whether a range is still expected, lost or excused.
Each listed relay has one vote on it:

- *deleted*: it does not serve the range, and expects none of it.
- *lacks*: it never had the range, although it has the lane or the topic. This contradicts a
  relay that reports a deletion.
- *silent*: it does not answer.
- A relay abstains if it does not carry the topic, or cannot know any more.

Only `Verdict.LOST` fails a strict read. It needs a deletion that no relay contradicts, of a range
that no relay has ever lacked. A sender can make a hole and a relay can claim a deletion, so those
only show in the status.
*Does not know* how votes are collected (`cases`), or what a position looks like (`steps`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import Final, NamedTuple

from luxrelay.archive.source._ledger.facts import Reader
from luxrelay.archive.source.offsets import Span


class Verdict(Enum):
    """What becomes of a range."""

    READ = auto()

    OWED = auto()
    """Expected: some relay lacks it, so its sender may never have sent it."""
    OPEN = auto()
    """Expected: a relay that is away may have it, or it waits for a later batch."""
    CLAIMED = auto()
    """Expected: only some relays say that it existed, and no signed message follows it."""

    LOST = auto()
    """Deleted unread; it is counted, and fails a strict read."""
    GIVEN_UP = auto()
    """Expected in vain; it is counted, and fails nothing."""
    MISSED = auto()
    """The start of a lane that nobody has seen; it may have been sent, read before, or neither."""

    SETTLED = auto()
    """Excused: it is from before the horizon, of a lane that the position has dropped since."""
    BEFORE_START = auto()
    """Excused: it was gone before the query, the topic or the relay was added."""
    ERASED = auto()
    """Excused by ``passErasures``."""
    UNUSED = auto()
    """Excused: the lane's sender has begun above it."""
    WAIVED = auto()
    """Excused: this kind of read does not keep what relays lack."""
    ACCOUNTED = auto()
    """Excused or counted by an earlier batch."""


EXPECTED: Final = frozenset({Verdict.OWED, Verdict.OPEN, Verdict.CLAIMED})
COUNTED: Final = frozenset({Verdict.LOST, Verdict.GIVEN_UP})


class Case(NamedTuple):
    """A range, of which all sequences have the same facts."""

    span: Span
    reader: Reader
    was: Verdict | None
    """Its state in the position: owed, open or accounted; None if the read passes it now."""
    deleted: AbstractSet[str]
    lacking: AbstractSet[str]
    silent: AbstractSet[str]
    may_come: bool
    """A relay that lacks it or is silent may still serve it."""
    may_return: bool
    """Such a relay, or one that does not carry the topic now."""
    is_held: bool = False
    """A relay has it whole, but the batch has no room."""
    is_bare: bool = False
    is_planned: bool = False
    """A saved or given end includes it, and no relay knows of it any more."""
    is_settled: bool = False
    is_before_start: bool = False
    is_erased: bool = False
    """A relay has erased it, and the options accept that."""
    is_overdue: bool = False
    """It is too old for any relay to acknowledge it now."""
    is_attested: bool = True
    """All relays agree, or its topic is known from more than one relay's word."""


class Entry(NamedTuple):
    """The ledger's word on a range."""

    span: Span
    verdict: Verdict
    is_kept: bool = False
    """The position owes it, and so reads it if it comes."""
    case: Case | None = None


def _has_no_later_chance(case: Case) -> bool:
    """Return whether only silent relays could have a deleted range, and the read cannot wait."""
    cannot_wait = case.reader in {Reader.LATEST, Reader.BATCH}
    return cannot_wait and bool(case.deleted or case.is_planned) and not case.lacking


def _is_unused(case: Case) -> bool:
    is_lacking = bool(case.lacking) and not (case.deleted or case.silent or case.is_bare)
    return case.span.first == 1 and is_lacking and case.is_overdue


def _is_lost(case: Case) -> bool:
    is_deleted = bool(case.deleted) and not case.lacking and case.is_attested
    return case.is_planned or (is_deleted and case.was is not Verdict.OWED)


def _is_missed(case: Case) -> bool:
    return case.span.first == 1 and case.was is Verdict.OWED and not (case.deleted and case.lacking)


RULES: Final[Mapping[str, tuple[Callable[[Case], object], Verdict]]] = {
    "accounted": (lambda x: x.was is Verdict.ACCOUNTED, Verdict.ACCOUNTED),
    "deferred": (lambda x: x.is_held, Verdict.OPEN),
    "before start": (lambda x: x.is_before_start, Verdict.BEFORE_START),
    # The archive must list a settled range as a gap while a relay may still serve it.
    "settled": (
        lambda x: x.is_settled and not (x.may_come and x.reader is Reader.ARCHIVE),
        Verdict.SETTLED,
    ),
    "erased": (
        lambda x: x.is_erased and (not x.may_come or _has_no_later_chance(x)),
        Verdict.ERASED,
    ),
    "no later chance": (_has_no_later_chance, Verdict.LOST),
    "waived": (
        lambda x: x.reader is not Reader.STREAM and (x.may_come or not _is_lost(x)),
        Verdict.WAIVED,
    ),
    "unused": (_is_unused, Verdict.UNUSED),
    "hole": (lambda x: x.may_come and (x.lacking or x.was is Verdict.OWED), Verdict.OWED),
    "unconfirmed": (lambda x: x.may_come, Verdict.OPEN),
    "lost": (_is_lost, Verdict.LOST),
    "unseen start": (_is_missed, Verdict.MISSED),
}


def judge(case: Case) -> Entry:
    """Return the entry of a range that is not read."""
    verdict = next((then for when, then in RULES.values() if when(case)), Verdict.GIVEN_UP)
    # A relay's word never hides a message that another relay serves later.
    if verdict in {Verdict.LOST, Verdict.ACCOUNTED}:
        is_kept = case.may_return or case.is_held
    else:
        is_kept = case.may_come or case.is_held
    return Entry(case.span, verdict, is_kept and case.reader is Reader.STREAM, case)
