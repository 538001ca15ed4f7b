"""What a task makes of planned messages that no relay serves. Pure.

The batch's end is saved before its tasks run, and a task cannot report to the planner. So a task
goes on without a planned message only if the relays report it as deleted, and then only where that
is accounted for: at the start of a lane that the read begins, for an accepted erasure, or with
``failOnDataLoss=false``, where the next planning sees the same deletion. Otherwise the task fails,
and the ledger judges the range when Spark repeats the batch.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from luxrelay.bus.answers import Head
from luxrelay.bus.seq_ranges import minus, union, within
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.ledger.erasures import erased_ranges
from luxrelay.spark.source.offsets import Span, head_seq
from luxrelay.spark.source.options import SourceOptions

Holders = Mapping[str, tuple[int, int, int]]
"""The relays that had a lane, each with its earliest, contiguous and latest sequence."""
_Ranges = list[tuple[int, int]]


@dataclass(frozen=True, slots=True)
class TaskShortfall:
    """The sequences that a task lacks of one range."""

    options: SourceOptions
    lane: bytes
    lacking: _Ranges
    holders: Holders
    """The relays' ranges of the lane, as the planner saw them."""
    heads: Mapping[str, Head]
    """The lane's head at each relay that answers now."""
    is_exact: bool
    """The planner has seen each message; otherwise the range may have holes."""
    is_continued: bool
    """A batch read follows a given offset in this lane."""
    asked: int
    """How many relays the task may use."""
    earliest: int
    """The lowest sequence that a page has called stored."""
    lenient_upto: int
    """Messages up to this sequence precede the first row of a lane that the read begins."""
    bare: _Ranges
    """What relays serve without the payload that the planner saw; they have deleted that."""
    earlier: _Ranges
    """What relays have only from before the lane's restart; that was read earlier."""

    @property
    def spans(self) -> list[Span]:
        """All that the task lacks."""
        return self._spans(self.lacking)

    @property
    def erased(self) -> list[Span]:
        """What the relays have erased of the lane."""
        return self._spans(erased_ranges(self.heads.values()))

    def absent(self) -> set[str]:
        """Return the relays that had some of it, and are away or no longer show the lane.

        A gateway hides a lane that the token does not allow, so an empty head is no deletion.
        """
        shown = max(map(head_seq, self.heads.values()), default=0)
        # `ingest` records a hole as a gap and asks for it again, so it needs only the lane's end.
        is_gap = self.options.deliver == "tasks"
        wanted = within(self.lacking, shown + 1, MAX_I64) if is_gap else self.lacking
        return {
            relay
            for relay, (first, contiguous, last) in self.holders.items()
            if not (relay in self.heads and head_seq(self.heads[relay]))
            and (
                within(wanted, first, last if self.is_exact or is_gap else contiguous)
                or within(wanted, last, last)
            )
        }

    def lost(self) -> list[Span]:
        """Return what the relays have deleted, unless the options accept that."""
        if not self.options.fail_on_data_loss:
            return []
        # Above a stored message a relay deletes only on purpose: an erasure, or a finished job.
        # Without a given offset, a read takes a queue's finished jobs for older than itself.
        is_all = self.is_exact or self.is_continued
        last = self._deleted_upto if is_all else min(self._deleted_upto, self.earliest - 1)
        deleted = union(within(self._unread, 1, last), self.bare)
        if self.options.deliver == "rows":
            deleted = union(deleted, minus(self._unread, self._unerased))
        deleted = within(deleted, self.lenient_upto + 1, MAX_I64)
        erased = (head.erased for head in self.heads.values() if self.options.pass_erasures)
        return self._spans(minus(deleted, union(*erased)))

    def withheld(self) -> list[Span]:
        """Return what the planner has seen, and the relays neither serve nor call deleted."""
        unread = within(minus(self._unerased, self.bare), self._deleted_upto + 1, MAX_I64)
        return self._spans(unread) if self.is_exact else []

    @property
    def may_come(self) -> bool:
        """Whether a relay that has not deleted a planned message may be about to get it."""
        if not (self.is_exact and self.asked > 1):
            return False
        knowing = sum(1 for head in self.heads.values() if head_seq(head))
        upto = self._deleted_upto if knowing == self.asked else 0
        upto = max(upto, min(self._deleted_upto, self.lenient_upto))
        return bool(within(self._unread, upto + 1, MAX_I64))

    @property
    def is_serious(self) -> bool:
        """Whether the task lacks more than holes, so that the relays that were down are asked."""
        return self.is_exact or bool(self.absent() or self.lost())

    @property
    def _unread(self) -> _Ranges:
        return minus(self.lacking, self.earlier)

    @property
    def _unerased(self) -> _Ranges:
        """Above a hole, only the erased ranges of the heads tell that a message is deleted."""
        return minus(self._unread, erased_ranges(self.heads.values()))

    @property
    def _deleted_upto(self) -> int:
        """Return up to where every relay that shows the lane expects nothing more."""
        return min((x.contiguous_seq for x in self.heads.values() if head_seq(x)), default=0)

    def _spans(self, ranges: _Ranges) -> list[Span]:
        return [Span(self.lane, *each) for each in ranges]
