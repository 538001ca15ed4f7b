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

Only `LOST` fails a strict read. It needs a deletion that no relay contradicts, of a range
that no relay has ever lacked. A sender can make a hole and a relay can claim a deletion, so those
only show in the status.
*Does not know* how votes are collected (`cases`), or what a position looks like (`steps`).
"""

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import Final, NamedTuple

from luxrelay.spark.source.ledger.facts import ReadKind
from luxrelay.spark.source.offsets import Span


class RangeVerdict(Enum):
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
    """It was expected, and no relay can get it any more. It is counted, and fails no read."""
    MISSED = auto()
    """It may or may not be a loss, as with the start of a lane that nobody has seen."""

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


EXPECTED: Final = frozenset({RangeVerdict.OWED, RangeVerdict.OPEN, RangeVerdict.CLAIMED})
COUNTED: Final = frozenset({RangeVerdict.LOST, RangeVerdict.GIVEN_UP})
PAST: Final = frozenset({RangeVerdict.SETTLED, RangeVerdict.BEFORE_START})


class RangeCase(NamedTuple):
    """A range, of which all sequences have the same facts."""

    span: Span
    reader: ReadKind
    was: RangeVerdict | None
    """Its state in the position: owed, open or accounted; None if the read passes it now."""
    deleted: AbstractSet[str]
    lacking: AbstractSet[str]
    silent: AbstractSet[str]
    may_come: bool
    """A relay that lacks the range or is silent may still get it and serve it."""
    may_return: bool
    """Equals `may_come`, except that a relay that does not carry the topic now counts too."""
    may_be_in_flight: bool = False
    """It is so new that a relay which has not deleted it, or abstains, may yet acknowledge it."""
    is_quiet: bool = False
    """The position owes it without calling it missing."""
    is_held: bool = False
    """A relay has it whole, but the batch has no room."""
    is_bare: bool = False
    """A relay has its header, and none its payload."""
    is_stated: bool = False
    """A relay's head begins in or below it; a token is not served what has expired there."""
    is_planned: bool = False
    """A saved or given end includes it, and no relay knows of it any more."""
    is_settled: bool = False
    """It is dated at or before the horizon at which the position dropped its lane."""
    is_before_start: bool = False
    """It was gone, or had not come, when its topic or its relay was added."""
    is_erased: bool = False
    """A relay has erased it, and the options accept that."""
    is_undated: bool = False
    """It is from before the start, and was erased or has lost its payload at an unknown time."""
    is_unseen: bool = False
    """It is older than the start, and a relay that was away then may have deleted it only since."""
    may_precede: bool = False
    """Some of its messages may have been signed before ``startingTimestamp``."""
    is_overdue: bool = False
    """It is too old for any relay to acknowledge it now."""
    is_attested: bool = True
    """All relays agree, or its topic is known from more than one relay's word."""


class RangeEntry(NamedTuple):
    """The ledger's verdict on a range."""

    span: Span
    verdict: RangeVerdict
    is_kept: bool = False
    """The position owes it, and so reads it if it comes."""
    case: RangeCase | None = None
    may_precede: bool = False
    """Some of its messages may have been signed before ``startingTimestamp``."""

    @property
    def is_undercounted(self) -> bool:
        """Whether more of its messages may be lost than `lost` says."""
        return self.verdict in COUNTED and self.lost < self.span.size

    @property
    def lost(self) -> int:
        """How many of its messages are lost for certain."""
        if self.verdict not in COUNTED:
            return 0
        if not self.may_precede:
            return self.span.size
        # A relay dates the last message that it has deleted, and nothing dates a hole.
        return 0 if self.case and self.case.was and not self.case.deleted else 1


def _has_no_later_chance(case: RangeCase) -> bool:
    """Return whether only silent relays could have a deleted range, and the read cannot wait."""
    cannot_wait = case.reader in {ReadKind.LATEST, ReadKind.BATCH}
    return cannot_wait and bool(case.deleted or case.is_planned) and not case.lacking


def is_unused(case: RangeCase) -> bool:
    """Return whether a lane's sender seems to have begun above a range."""
    is_lacking = bool(case.lacking) and not (case.deleted or case.silent or case.is_bare)
    return case.span.first == 1 and is_lacking and case.is_overdue and not case.is_stated


def is_unexpected(entry: RangeEntry) -> bool:
    """Return whether a kept range is no reason to report a missing message."""
    case, verdict = entry.case, entry.verdict
    assert case is not None
    if case.is_quiet and not (case.is_held or case.is_bare or case.is_stated):
        return True
    return is_unused(case) or (verdict in PAST and (case.is_settled or not case.may_come))


def _is_lost(case: RangeCase) -> bool:
    is_deleted = bool(case.deleted) and not case.lacking and case.is_attested
    return case.is_planned or (is_deleted and case.was is not RangeVerdict.OWED)


def _is_missed(case: RangeCase) -> bool:
    return (
        case.span.first == 1
        and case.was is RangeVerdict.OWED
        and not (case.deleted and case.lacking)
    )


RULES: Final[Mapping[str, tuple[Callable[[RangeCase], object], RangeVerdict]]] = {
    "accounted": (lambda x: x.was is RangeVerdict.ACCOUNTED, RangeVerdict.ACCOUNTED),
    "deferred": (lambda x: x.is_held, RangeVerdict.OPEN),
    "before start": (lambda x: x.is_before_start, RangeVerdict.BEFORE_START),
    # The archive must list a settled range as a gap while a relay may still serve it.
    "settled": (
        lambda x: x.is_settled and not (x.may_come and x.reader is ReadKind.ARCHIVE),
        RangeVerdict.SETTLED,
    ),
    "erased": (
        lambda x: x.is_erased and (not x.may_come or _has_no_later_chance(x)),
        RangeVerdict.ERASED,
    ),
    "no later chance": (_has_no_later_chance, RangeVerdict.LOST),
    "waived": (
        lambda x: x.reader is not ReadKind.STREAM and (x.may_come or not _is_lost(x)),
        RangeVerdict.WAIVED,
    ),
    "unused": (is_unused, RangeVerdict.UNUSED),
    "hole": (lambda x: x.may_come and (x.lacking or x.was is RangeVerdict.OWED), RangeVerdict.OWED),
    "unconfirmed": (lambda x: x.may_come, RangeVerdict.OPEN),
    "undated": (lambda x: x.is_undated and x.deleted, RangeVerdict.MISSED),
    "lost": (_is_lost, RangeVerdict.LOST),
    "unseen start": (_is_missed, RangeVerdict.MISSED),
}


def judge(case: RangeCase) -> RangeEntry:
    """Return the entry of a range that is not read."""
    verdict = next((then for when, then in RULES.values() if when(case)), RangeVerdict.GIVEN_UP)
    # A range stays owed while any relay may still serve it. Otherwise one relay's claim of a
    # deletion would hide a message that another relay serves later.
    is_kept = case.may_come or case.may_be_in_flight or case.is_held
    if verdict is RangeVerdict.LOST or (verdict is RangeVerdict.ACCOUNTED and not case.is_quiet):
        is_kept |= case.may_return
    is_kept = is_kept and case.reader is ReadKind.STREAM
    return RangeEntry(case.span, verdict, is_kept, case, case.may_precede)
