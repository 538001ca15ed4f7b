"""Accounts for planned messages that are gone when their micro-batch runs, or runs again. Pure.

The batch's end is in the checkpoint by then and cannot change. So the next batch records them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, ReadKind
from luxrelay.spark.source.ledger.rules import EXPECTED, RangeVerdict
from luxrelay.spark.source.ledger.steps import Step, with_missed
from luxrelay.spark.source.offsets import Span, beside, deleted_upto, joined, lost_spans, overlap


def corrected(start: Position, end: Position, again: Step, *, is_strict: bool) -> Position:
    """Return the saved end of a batch as it should have been, given the step of its repetition."""
    kept = [each for each in again.entries if each.is_kept]
    # The saved end already counts a loss. Ranges that were deleted, owed or never there are
    # probably that loss, so keep only those that a silent relay may have.
    if end.lost > start.lost:
        kept = [x for x in kept if x.case and x.case.silent and not (x.case.deleted or x.case.was)]
    # ``began`` is one number for each lane. So an excused or counted range can stay marked as such
    # only if its lane has no owed range that is still expected.
    plain = {span.namespace for span in beside(end.owed, end.accounted())}
    # The count may be of those too. A strict query waits for the relay, which will show that.
    may_be_counted = end.lost > start.lost and bool(kept) and not is_strict
    if may_be_counted:
        kept = [
            x if x.span.namespace in plain else x._replace(verdict=RangeVerdict.ACCOUNTED)
            for x in kept
        ]
    accounted = [
        x.span for x in kept if x.verdict not in EXPECTED and x.span.namespace not in plain
    ]
    began = {span.namespace.hex(): span.last for span in joined([*end.accounted(), *accounted])}
    right = replace(
        end,
        owed=tuple(
            joined([*end.owed, *accounted, *(x.span for x in kept if x.verdict in EXPECTED)])
        ),
        unconfirmed=tuple(
            joined([*end.unconfirmed, *(x.span for x in kept if x.verdict is RangeVerdict.OPEN)])
        ),
        began=began,
        lost=max(end.lost, again.end.lost),
    )
    differ = start.lost < min(end.lost, again.end.lost) and end.lost != again.end.lost
    if differ or may_be_counted:
        # The two counts may be of different messages.
        right = with_missed(right, start.horizon_ms, end.complete_ms + SKEW_MS)
    return with_missed(right, *again.end.missed) if again.end.missed else right


def stored_count(start: Position, end: Position, facts: Facts) -> int:
    """Return how many of the sequences between two positions the relays have."""
    spans = end.new_since(start)
    return sum(span.size for span in beside(spans, lost_spans(spans, facts.reach)))


@dataclass(frozen=True, slots=True)
class UncheckedRows:
    """Planned messages that no planning has seen at a relay since their tasks got them.

    With ``failOnDataLoss=false`` a task goes on without deleted messages, and cannot report that.
    """

    spans: Sequence[Span] = ()
    cut: Sequence[Span] = ()
    """The packs that were partly erased at their planning."""
    expiry_ms: Mapping[str, int] = field(default_factory=dict)
    """Maps each lane to from when its tasks needed no relay for it."""
    period: tuple[int, int] = (MAX_I64, 0)
    """The period in which the messages have arrived."""

    def only(self, spans: Sequence[Span]) -> UncheckedRows:
        """Return the unchecked rows narrowed to ``spans``."""
        if not spans:
            return UncheckedRows()
        lanes = {span.namespace.hex() for span in spans}
        expiry_ms = {lane: time_ms for lane, time_ms in self.expiry_ms.items() if lane in lanes}
        return UncheckedRows(spans, overlap(self.cut, spans), expiry_ms, self.period)

    def after_planning(self, unseen: Sequence[Span], deleted: Sequence[Span]) -> UncheckedRows:
        """Return the rows that stay; deleted ones do until Spark has logged their report."""
        # Their tasks have ended, so a later expiry cannot have made those go without any.
        expiry_ms = self.only(deleted).expiry_ms
        return replace(self.only(joined([*unseen, *deleted])), expiry_ms=expiry_ms)

    def including(self, read: Sequence[Span], planned: Facts) -> UncheckedRows:
        """Return a copy with the ranges of a further batch."""
        times = ((x, _expiry_ms(planned, x)) for x in {span.namespace.hex() for span in read})
        since_ms = min(each.horizon_ms for each in planned.relays.values())
        return UncheckedRows(
            joined([*self.spans, *read]),
            joined([*self.cut, *_partly_erased(read, planned)]),
            {lane: time_ms for lane, time_ms in times if time_ms < MAX_I64} | {**self.expiry_ms},
            (min(self.period[0], since_ms), max(self.period[1], planned.now_ms + SKEW_MS)),
        )

    def deleted(self, facts: Facts) -> list[Span]:
        """Return the unchecked rows that the relays have deleted."""
        read = self.spans
        heads = [x for span in read for x in facts.heads.get(span.namespace.hex(), {}).values()]
        erased = [Span(x.namespace_id, *y) for x in heads for y in x.erased]
        erased += beside(_partly_erased(read, facts), self.cut)
        gone = lost_spans(read, facts.reach)
        if facts.silent or facts.denying:  # such a relay may still have the others
            gone = overlap(gone, (Span(head.namespace_id, 1, deleted_upto(head)) for head in heads))
        # A task needs no relay for what has expired, although one may not have deleted it yet.
        gone += (x for x in read if self.expiry_ms.get(x.namespace.hex(), MAX_I64) <= facts.now_ms)
        return joined([*gone, *overlap(read, () if facts.pass_erasures else erased)])


def given_up_ms(planned: Facts, lane: str) -> int:
    """Return from when a task that may lose messages goes on without those of a lane.

    `UncheckedRows.deleted` reports them a little earlier, since the executors' clocks may be ahead.
    """
    return _expiry_ms(planned, lane) + planned.grace_ms // 4


def _expiry_ms(planned: Facts, lane: str) -> int:
    if planned.reader is not ReadKind.STREAM or len(planned.listed) == 1:
        return MAX_I64
    # A relay that has served a lane after its expiry may keep it for any time, as for an archive.
    return expiry_ms if (expiry_ms := planned.expiry_ms(lane)) > planned.now_ms else MAX_I64


def _partly_erased(read: Sequence[Span], facts: Facts) -> list[Span]:
    heads = (head for span in read for head in facts.heads.get(span.namespace.hex(), {}).values())
    return [Span(x.namespace_id, *y) for x in heads for y in x.partly_erased]
