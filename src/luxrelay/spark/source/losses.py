"""The errors and warnings for the ledger's entries."""

import logging
from collections.abc import Mapping, Sequence
from typing import Final

from luxrelay.base.times import period_text
from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.source.ledger.facts import Facts, ReadKind
from luxrelay.spark.source.ledger.rules import RangeEntry, RangeVerdict
from luxrelay.spark.source.ledger.steps import Step
from luxrelay.spark.source.offsets import Span, beside, described, joined, lane_text, overlap
from luxrelay.spark.source.options import SourceOptions

_LOG: Final = logging.getLogger("luxrelay.archive")
LOSS_HINT: Final = "to go on without them, run once with failOnDataLoss=false"
_LATE: Final = "going on without %s; what comes before it expires is read late"
_WARNINGS: Final = {
    RangeVerdict.OWED: _LATE,
    RangeVerdict.OPEN: _LATE,
    RangeVerdict.GIVEN_UP: "no longer waiting for %s; they count as lost",
    RangeVerdict.MISSED: "going on without %s; they were never sent, or deleted at an unknown time",
    RangeVerdict.ERASED: "erased before they were read: %s",
    RangeVerdict.WAIVED: "no relay has the message of %s",
}


def refuse_loss(options: SourceOptions, step: Step, facts: Facts) -> None:
    """Fail a strict read for the step's losses.

    Raises:
        ArchiveError: ``archive.data_loss``.
        SyncUnreachableError: a relay that is away may have the messages.

    """
    if not options.fail_on_data_loss:
        return
    if not (lost := step.spans(RangeVerdict.LOST)):
        _refuse_erased_records(step, facts)
        return
    cases = [x.case for x in step.entries if x.verdict is RangeVerdict.LOST and x.case]
    silent = sorted({relay for case in cases for relay in case.silent})
    if silent:
        raise held_back(lost, silent)
    causes = _causes(lost, facts)
    evicted, erased = (sum(span.size for span in causes[x]) for x in ("evicted", "erased"))
    raise data_loss(options, lost, (), facts.names_of(lost), evicted, erased=erased)


def _refuse_erased_records(step: Step, facts: Facts) -> None:
    if lost := [each for each in step.records if each.lost]:
        count, first = sum(each.lost for each in lost), lost[0].span
        raise ArchiveError(
            f"{count} records were deleted from the relays before they were read, the first from"
            f" sequence {first.first}; {count} were erased, which passErasures accepts",
            where=f"namespace {lane_text(first.namespace, facts.names_of([first]))}",
            hint=LOSS_HINT,
            code="archive.data_loss",
        )


def loss_hint(options: SourceOptions) -> str:
    """Return how the user of a read accepts a loss."""
    if options.deliver == "rows":
        return LOSS_HINT
    return "read another relay, or run once with --allow-loss (fail_on_data_loss=False in Python)"


def warn_of(step: Step, facts: Facts) -> None:
    """Log what a step goes without."""
    found = {
        f"{cause} before they were read: %s": spans
        for cause, spans in _causes(step.spans(RangeVerdict.LOST), facts).items()
    }
    for entry in filter(_is_news, (*step.entries, *step.claims)):
        # The archive has its table of gaps.
        if entry.verdict is not RangeVerdict.WAIVED or facts.reader is not ReadKind.ARCHIVE:
            found.setdefault(_WARNINGS[entry.verdict], []).append(entry.span)
    if facts.reader is ReadKind.BATCH:  # it has no status, and may be taken for the whole topic
        erased = _causes(step.spans(RangeVerdict.BEFORE_START), facts)["erased"]
        found.setdefault(_WARNINGS[RangeVerdict.ERASED], []).extend(erased)
    for text, spans in found.items():
        if spans:
            _LOG.warning(
                "source luxrelay: %s", text % described(joined(spans), facts.names_of(spans))
            )


def _is_news(entry: RangeEntry) -> bool:
    was_expected = entry.is_kept and entry.case is not None and entry.case.was is not None
    return entry.verdict in _WARNINGS and not was_expected


def _causes(lost: Sequence[Span], facts: Facts) -> dict[str, list[Span]]:
    """Return lost ranges by why the relays have deleted them."""
    erased, evicted = list[Span](), list[Span]()
    for span in lost:
        name, heads = span.namespace, facts.heads.get(span.namespace.hex(), {}).values()
        erased += overlap([span], (Span(name, *each) for x in heads for each in x.erased))
        having = (x.evicted_seq for x in heads if x.contiguous_seq >= span.first)
        evicted.append(span._replace(last=min(span.last, min(having, default=0))))
    expired = beside(lost, [*evicted, *erased])
    return {"expired": expired, "evicted": beside(evicted, erased), "erased": erased}


def missed_text(missed: tuple[int, int]) -> str:
    """Return the warning for a period in which messages may have been lost uncounted."""
    return (
        f"messages that arrived {period_text(*missed)} may have been missed:"
        " the relays have deleted messages of that time, and cannot show that they were read"
    )


def data_loss(
    options: SourceOptions,
    lost: Sequence[Span],
    down: Sequence[str],
    topics: Mapping[bytes, str],
    evicted: int = 0,
    *,
    erased: int = 0,
) -> ArchiveError:
    """Return the error for ranges that no relay still has; ``topics`` has names by lane."""
    first = lost[0]
    messages = sum(span.size for span in lost)
    namespaces = len({span.namespace for span in lost})
    silent = f"; {', '.join(down)} did not answer and may still have them" if down else ""
    early = f"; {evicted} were evicted because a quota or a store was full" if evicted else ""
    if erased:
        remedy = "passErasures" if options.deliver == "rows" else "`archive erase --orders`"
        early += f"; {erased} were erased, which {remedy} accepts"
    return ArchiveError(
        f"{messages} messages in {namespaces} namespaces were deleted from the relays before they "
        f"were read, the first are sequences {first.first} to {first.last}{early}{silent}"
        "; each message may be a pack of many records",
        where=f"namespace {lane_text(first.namespace, topics)}",
        hint=loss_hint(options),
        code="archive.data_loss",
    )


def held_back(spans: Sequence[Span], down: Sequence[str]) -> SyncUnreachableError:
    """Return the error for ranges that only a relay which does not answer can have."""
    first = spans[0]
    return SyncUnreachableError(
        f"{sum(span.size for span in spans)} planned messages are not on any reachable relay, "
        f"the first are sequences {first.first} to {first.last} of {first.namespace.hex()}",
        where=", ".join(down),
        hint=(
            "run again when the relay is back or the others have them; if it is gone permanently, "
            "allow the loss"
        ),
    )
