"""Checks that a step's entries add up to the difference of its two positions. Pure.

It shares no code with `steps` and `forgetting` beyond the arithmetic of ranges, and runs before
Spark saves the end of a batch. So a fault in those stops the query instead of losing rows.
"""

from collections.abc import Iterator

from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.rules import EXPECTED
from luxrelay.spark.source.ledger.steps import Step
from luxrelay.spark.source.offsets import Span, beside, described, joined, spans_between


def check_balance(start: Position, step: Step) -> None:
    """Refuse a step that passes a sequence without exactly one entry.

    Args:
        start: Where the step begins, with its restarts.
        step: Its end and entries.

    Raises:
        ArchiveError: ``archive.failed``.

    """
    if fault := next(_faults(start, step), ""):
        raise ArchiveError(
            f"the plan of a micro-batch does not add up: {fault}",
            where="source luxrelay",
            hint="nothing was committed; this is a defect of LuxRelay, so please report it",
            code="archive.failed",
        )


def _faults(start: Position, step: Step) -> Iterator[str]:
    end, entered = step.end, joined(each.span for each in step.entries)
    passed = spans_between(start.lasts, end.lasts)
    owed = [*beside(start.owed, entered), *(each.span for each in step.entries if each.is_kept)]
    expected = (each.span for each in step.entries if each.verdict in EXPECTED)
    dropped = {x: y for x, y in start.gone.items() if x not in end.lasts and start.lasts[x]}
    lowered = {lane: last for lane, last in start.lasts.items() if lane in end.lasts}
    wrong: dict[str, list[Span]] = {
        "it passes without an entry": beside(passed, entered),
        "it has entries outside of its range for": beside(entered, [*passed, *start.owed]),
        "it forgets": beside([*owed, *expected], end.owed),
        "it owes without an entry": beside(end.owed, owed),
        "it drops a lane with": beside(
            spans_between(start.lasts, dropped), (each.span for each in step.claims)
        ),
        "it goes back by": spans_between(end.lasts, lowered),
    }
    yield from (f"{what} {described(spans)}" for what, spans in wrong.items() if spans)
    if sum(each.span.size for each in step.entries) != sum(span.size for span in entered):
        yield "a sequence has two entries"
    count = sum(each.lost for each in (*step.entries, *step.claims))
    if not end.missed and any(each.is_undercounted for each in (*step.entries, *step.claims)):
        yield "it counts a part of a loss, and has no missed period"
    count += sum(each.lost for each in step.records)
    if end.lost != min(start.lost + count, MAX_I64):
        yield f"lost goes from {start.lost} to {end.lost}, but {count} sequences were lost"
