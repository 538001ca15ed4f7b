"""What batch reads and streams plan alike: where they begin, and what they say of doubted heads."""

import logging
import time
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import (
    Span,
    described,
    head_seq,
    spans_between,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.bounds import below_holes, first_offsets
from luxrelay.spark.source.relays.absence import not_served
from luxrelay.spark.source.relays.asking import Faults
from luxrelay.spark.source.relays.restarts import current
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.relays.token_topics import relays_with_token

_LOG: Final = logging.getLogger("luxrelay.archive")


def warning_of_doubts(survey: Survey, lasts: Mapping[str, int]) -> str:
    """Return the warning of sequences that only some relays state; it cannot say who is right."""
    known = {
        x: max(survey.reach[x].last if x in survey.reach else 0, lasts.get(x, 0))
        for x in survey.doubted
    }
    if survey.down or not (spans := spans_between(known, survey.doubted)):
        return ""
    return (
        f"no relay shows a signed message for {described(spans, survey.names_of(spans))}, and only"
        " some say that they exist. They may have been deleted; they are read if they come"
    )


def warning_of_starts(survey: Survey, start: Mapping[str, int]) -> str:
    """Return a batch read's warning of holes below the first row of some lanes.

    A stream would keep those holes as owed ranges, but a batch read has no later chance.
    """
    lanes = {x: y for x, y in survey.reach.items() if start.get(x) == y.earliest - 1}
    below = {name: reach.before_first for name, reach in lanes.items()}
    if not (spans := spans_between(below, {name: start[name] for name in lanes})):
        return ""
    return (
        f"no relay has the message of {described(spans, survey.names_of(spans))}, before the first"
        " rows. A relay may be catching up, or those senders have begun with a higher number"
    )


def first_position(options: SourceOptions, survey: Survey, faults: Faults) -> Position:
    """Return where a first read begins.

    Raises:
        ArchiveArgumentError: ``startingOffsets`` names a sequence that no relay has had.
        SyncUnreachableError: only a relay that is away may have had it, or every relay fails.

    """
    given = replace(options.starting_position, is_raw=options.gives_raw_rows)
    if options.continues:
        return replace(given, unknown=given.unknown - {"rows"})
    survey = current(given, survey)
    first = Position(
        first_offsets(options, survey.reach, survey.heads),
        dates=given.dates,
        restarts=given.restarts,
        horizon_ms=given.horizon_ms,
        horizons=given.horizons,
        policies=given.policies,
        from_ms=options.starting_ms or 0,
        is_raw=given.is_raw,
    )
    first = first.without((first.dates.keys() | first.restarts.keys()) - first.lasts.keys())
    # `ingest` derives its offsets from its tables, and reports the relays that are behind them.
    if isinstance(options.starting, str) or options.deliver == "tasks":
        return first
    return _checked(options, first, survey, faults)


def _checked(options: SourceOptions, given: Position, survey: Survey, faults: Faults) -> Position:
    """Return a start that the user has written, such that it skips no message that is yet to come.

    A lane with a date needs no check, because a newer message below its offset is read anyway.
    """
    lasts, dates = dict(given.lasts), dict(given.dates)
    for lane in sorted(given.lasts.keys() - given.dates.keys()):
        reach = survey.reach.get(lane)
        top = max(reach.last if reach else 0, survey.doubted.get(lane, 0))
        if not top and options.fail_on_unknown:
            raise ArchiveArgumentError(
                f"startingOffsets names {lane}, which is not among the namespaces that are read",
                where="source luxrelay",
                hint="name lanes, as the column namespace does, or give failOnUnknown=false",
            )
        if lasts[lane] <= top:
            continue
        what = f"startingOffsets names sequence {lasts[lane]} of {lane}, which ends at {top}"
        if top and options.fail_on_data_loss:
            if survey.down:
                raise not_served(f"sequence {lasts[lane]} of {lane}", survey.down, faults)
            hint = "give the last sequence that was read, or failOnDataLoss=false"
            raise ArchiveArgumentError(what, where="source luxrelay", hint=hint)
        _LOG.warning("source luxrelay: %s; its later messages are read", what)
        if top and not survey.down:
            lasts[lane] = top
        else:  # a relay may still get the messages up to the offset, or has forgotten them
            dates[lane] = time.time_ns() // 1_000_000 - SKEW_MS
    return replace(given, lasts=lasts, dates=dates)


def past_hidden(options: SourceOptions, survey: Survey, start: Position) -> Position:
    """Return a stream's start above the expired lanes that only some relays list.

    Until they delete them, those relays list them to a token, but serve nothing to prove them.
    Each gets a date, so that a false head hides no later message.
    """
    if options.deliver != "rows" or not survey.doubted:
        return start
    listing: dict[bytes, set[str]] = {}
    for relay, heads in survey.stated.items():
        for head in heads:
            listing.setdefault(head.parent_id, set()).add(relay)
    lasts, dates = dict(start.lasts), dict(start.dates)
    before_ms = time.time_ns() // 1_000_000 - LIVE_TOLERANCE_MS
    for relay in relays_with_token(options) & survey.stated.keys():
        for head in survey.stated[relay]:
            lane = head.namespace_id.hex()
            is_hidden = head.earliest_seq and lane in survey.doubted and lane not in lasts
            has_expired = 0 < head.newest_ms < min(head.window_start_ms, before_ms)
            # A relay that is away may keep the lane for longer.
            is_known = not survey.down or len(listing[head.parent_id]) == 1
            if is_hidden and has_expired and is_known:
                lasts[lane], dates[lane] = head_seq(head), head.newest_ms
    return replace(start, lasts=lasts, dates=dates)


def unseen_starts(options: SourceOptions, survey: Survey, begin: Mapping[str, int]) -> list[Span]:
    """Return the ranges below the first known messages that a new stream records as owed.

    For example, if the relays have 5 to 9 of a lane, then 1 to 4 may still come. A relay that is
    away may keep messages for longer than the others, and one that catches up gets the newest
    messages first.
    """
    if (options.heads, options.deliver) != ("contiguous", "rows"):
        return []
    oldest = {x: y for x, y in begin.items() if x in survey.reach and y < survey.reach[x].earliest}
    return may_still_come(survey, oldest)


def holes_at_time(options: SourceOptions, survey: Survey, begin: Mapping[str, int]) -> list[Span]:
    """Return the holes just below a start by time; their messages may have been signed after it."""
    if options.starting_ms is None or (options.heads, options.deliver) != ("contiguous", "rows"):
        return []
    inside = {x: y for x, y in begin.items() if survey.reach[x].earliest <= y}
    return spans_between(below_holes(options, survey.heads, inside), inside)


def unseen_added(survey: Survey, start: Position, added: AbstractSet[str]) -> list[Span]:
    """Return what `unseen_starts` does, for the lanes that a batch of ``ingest`` adds."""
    new = (name for name in added if name in survey.reach and not start.lasts.get(name))
    return may_still_come(survey, {name: survey.reach[name].earliest - 1 for name in new})


def may_still_come(survey: Survey, starts: Mapping[str, int]) -> list[Span]:
    """Return what lies below some starts, in the lanes where relays have not deleted all of it."""
    lanes = {x for x, y in survey.reach.items() if y.before_first < starts.get(x, 0)}
    return spans_between({}, starts if survey.down else {name: starts[name] for name in lanes})
