"""Accounts for planned messages that are gone when their micro-batch runs, as after a restart.

The batch's end is in the checkpoint by then and cannot change. So the stream makes one more, empty
batch, whose offset has the correction; `corrections` keeps it until then.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from luxrelay.archive.source._checkpoint.position import Newness, Position
from luxrelay.archive.source._planning.starts import unseen_starts
from luxrelay.archive.source._relays.absence import not_served
from luxrelay.archive.source._relays.asking import Faults
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source.offsets import (
    Span,
    beside,
    expired_spans,
    joined,
    lost_spans,
    overlap,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.errors import ArchiveError


def stored_count(start: Position, end: Position, survey: Survey) -> int:
    """Return how many of the sequences between two positions the relays have."""
    spans = end.new_since(start)
    return _count(spans) - _count(lost_spans(spans, survey.reach))


def corrected(
    start: Position,
    end: Position,
    survey: Survey,
    newness: Mapping[str, Newness],
    *,
    asked: Sequence[Span],
    kept: Sequence[Span],
    deleted: Sequence[Span],
    exact: bool,
) -> Position:
    """Return the end of a batch as it should have been.

    Args:
        start: Where the batch begins, with its restarts.
        end: Where it ends.
        survey: The heads now.
        newness: Of each namespace.
        asked: What its tasks ask the relays for.
        kept: The messages of which the planner has copies.
        deleted: What the only relays that carry its topic have deleted.
        exact: The planner has seen each message.

    """
    spans = [x for x in end.new_since(start) if newness.get(x.namespace.hex()) is not Newness.ADDED]
    late = end.late_since(start)
    unheld = lost_spans(beside([*spans, *late], kept), survey.reach)
    lost, holes = expired_spans(unheld, survey.reach), list[Span]()
    if exact and unheld:
        # What no task asks for may still come, unless every relay has called it deleted.
        confirmed = [] if survey.down and end.lost == start.lost else [*lost, *deleted]
        holes = beside(unheld, [*asked, *confirmed])
        holes = [x for x in holes if survey.down or x.namespace.hex() in survey.reach]
        lost = beside(unheld, holes)
    if start.horizon_ms:  # as in the planning: such a start may have been read, or never was due
        lost = beside(lost, (span for span in late if span.first == 1))
    total = max(end.lost, start.lost + _count(beside(lost, start.owed_starts())))
    return replace(end, lost=total, owed=tuple(joined([*end.owed, *holes])))


def corrected_first(
    options: SourceOptions, start: Position, end: Position, survey: Survey, faults: Faults
) -> Position:
    """Return `corrected` for a query's first batch, whose start Spark has not saved.

    It begins at what the relays have now, so only its saved size shows that messages are gone.

    Raises:
        ArchiveError: ``archive.data_loss``.
        SyncUnreachableError: a relay that does not answer may have them.

    """
    if (count := end.status.planned - stored_count(start, end, survey)) <= 0:
        return end
    what = f"{count} messages of the interrupted first micro-batch"
    erased = survey.called_erased(spans_between({}, start.lasts)) if options.pass_erasures else []
    if options.fail_on_data_loss and count > _count(erased):
        if survey.down:
            raise not_served(what, survey.down, faults)
        what += " were deleted from the relays before they were read"
        what += ", or the starting options have changed"
        raise ArchiveError(what, where="source luxrelay", code="archive.data_loss")
    if survey.down and options.heads == "contiguous" and not options.fail_on_data_loss:
        # The batch's own plan finds what is missing above its new start.
        below = overlap(unseen_starts(options, survey, start.lasts), spans_between({}, end.lasts))
        return replace(end, owed=tuple(joined([*end.owed, *below])))
    logging.getLogger("luxrelay.archive").warning("source luxrelay: no relay has %s", what)
    return replace(end, lost=end.lost + count)


def _count(spans: Sequence[Span]) -> int:
    return sum(span.size for span in spans)
