"""What batch reads and streams plan alike: where they begin, and what they say of doubted heads."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace

from luxrelay.archive.source._checkpoint.position import Position
from luxrelay.archive.source._planning.bounds import below_holes, first_offsets
from luxrelay.archive.source._relays.restarts import current
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source.offsets import (
    Span,
    described,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions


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


def first_position(options: SourceOptions, survey: Survey) -> Position:
    """Return where a first read begins."""
    # The user writes `startingOffsets`, so its marks of proven lanes are not trusted.
    given = replace(options.starting_position, lanes=frozenset())
    survey = current(given, survey)
    lasts = first_offsets(options, survey.reach, survey.heads)
    named = lasts.keys() if not isinstance(options.starting, str) else set()
    return replace(given.without((given.dates.keys() | given.restarts.keys()) - named), lasts=lasts)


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
