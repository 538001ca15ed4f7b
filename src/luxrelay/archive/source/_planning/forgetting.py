"""When a position drops a lane, and what it knows of lanes that it has never seen.

A lane goes when every relay answers, none has a message of it, nothing is owed, and its date is at
or before all their horizons. Should it come back, it is read from its oldest stored message.

Relays stop listing such lanes too. They say when the last message of any of them had arrived, and
a position that was complete only before that time may have missed some. For a named topic they also
say which lane that was, and a position that has not read this lane has certainly lost messages.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from heapq import nsmallest
from typing import Final

from luxrelay.archive._times import period_text
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._checkpoint.position import Position
from luxrelay.archive.source._ledger.losses import data_loss
from luxrelay.archive.source._relays.agreement import deleted_upto
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source.offsets import (
    NAMESPACES_MAX,
    Span,
    described,
    end_offsets,
    head_seq,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.sync.rpc._changed_heads_calls import HorizonFields

_IDLE_SHARE: Final = 8
IDLE_MIN_MS: Final = 2_000
IDLE_MAX_MS: Final = 900_000
"""An idle stream makes an empty batch after this share of the time back to the horizon, within
these bounds. Spark saves an offset only with a batch, and a stale one would warn needlessly."""
_KEPT_PERCENT: Final = 90
"""A position that outgrows `NAMESPACES_MAX` is pruned to this percentage of it."""


def dated(start: Position, end: Position, survey: Survey) -> Position:
    """Return the end of a batch with the dates of the heads that it has moved by or reached."""
    dates = dict(end.dates)
    # LP-6421 does not require a date in a head. If a lane that moves without one kept its earlier
    # date, the messages of this batch would later pass for a restart, and be read again.
    for name in survey.reach.keys() - survey.dates.keys():
        if end.lasts.get(name) != start.lasts.get(name):
            dates.pop(name, None)
    for name, newest_ms in survey.dates.items():
        last, date = end.lasts.get(name), end.dates.get(name, 0)
        if last is not None and newest_ms > date:
            reach = survey.reach[name]
            moved = last != start.lasts.get(name) or not date
            if last == reach.last or (moved and last < reach.last):
                dates[name] = newest_ms
    return end if dates == end.dates else replace(end, dates=dates)


def with_gone(end: Position, survey: Survey) -> Position:
    """Return the end of a batch with the deletions that relays cannot confirm (`Position.gone`).

    They are kept in the offset because a relay may forget the lane before the position drops it.
    """
    gone = {name: last for name, last in end.gone.items() if last > end.lasts.get(name, MAX_I64)}
    names = set() if survey.down else (survey.doubted.keys() | gone.keys()) & end.lasts.keys()
    for name, heads in survey.as_stated().by_lane(names).items() if names else ():
        knowing = [*filter(head_seq, heads)]
        if (last := min([*map(deleted_upto, knowing), MAX_I64])) <= end.lasts[name]:
            if max(map(head_seq, knowing)) <= end.lasts[name]:
                gone.pop(name, None)  # the claim is withdrawn
        elif knowing:
            gone[name] = last
    return end if gone == end.gone else replace(end, gone=gone)


def complete_ms(position: Position, survey: Survey, horizon: HorizonFields) -> int:
    """Return up to when the position has seen every lane, and has read those that may go first."""
    lasts = position.lasts
    ahead = {name: x for name, x in survey.reach.items() if x.last > lasts.get(name, 0)}
    behind = (name for name, last in end_offsets(ahead, lasts).items() if last > lasts.get(name, 0))
    return min([horizon.now_ms, *(survey.dates[x] - 1 for x in behind if x in survey.dates)])


def is_stale(position: Position, now_ms: int, horizon: HorizonFields) -> bool:
    """Return whether an offset that is complete up to ``now_ms`` is worth an empty batch."""
    idle_ms = (horizon.now_ms - horizon.horizon_ms) // _IDLE_SHARE
    return now_ms - position.complete_ms >= min(max(idle_ms, IDLE_MIN_MS), IDLE_MAX_MS)


def forgotten_unread_ms(options: SourceOptions, horizon: HorizonFields) -> int:
    """Return the latest arrival in a forgotten lane that no hold of this reader has covered."""
    return horizon.unread_ms if options.handoff else horizon.forgotten_ms


def missed_since(
    options: SourceOptions, start: Position, known_ms: int, survey: Survey, horizon: HorizonFields
) -> tuple[int, int] | None:
    """Return the time in which relays have had lanes that a position may not have seen.

    Args:
        options: Whether a loss is allowed.
        start: A position that was saved, not the first of a query.
        known_ms: Up to when it is complete; 0 for a checkpoint of 0.2.0, which does not say.
        survey: The heads that count.
        horizon: What all listed relays agree on.

    Raises:
        ArchiveError: ``archive.data_loss``: the position has certainly missed messages.

    """
    forgotten_ms = forgotten_unread_ms(options, horizon)
    if forgotten_ms <= known_ms:
        return None
    lost = _lost(start, known_ms, survey, horizon)
    if lost and options.fail_on_data_loss:
        names = {x.namespace: survey.topics[y] for x, y in lost.items() if y in survey.topics}
        raise data_loss([*lost], (), names, at_least=True)
    if lost or known_ms or not _is_recent(start, survey, horizon):
        return known_ms, forgotten_ms
    return None


def _lost(
    position: Position, known_ms: int, survey: Survey, horizon: HorizonFields
) -> dict[Span, bytes]:
    """Return what the position has not read of the last forgotten lanes, each with its topic."""
    found = {}
    for lane in horizon.last_forgotten:
        name = lane.namespace_id.hex()
        if lane.arrived_ms <= known_ms or (
            name in survey.reach and survey.reach[name].last >= lane.last_seq
        ):
            continue  # a lane that some relay lists is judged by its heads
        last = position.lasts.get(name)
        if last is None:  # never seen, or read and dropped
            owed = known_ms and lane.parent_id.hex() in position.scope
            last = 0 if owed and lane.newest_timestamp > position.horizon_ms else lane.last_seq
        elif last >= lane.last_seq and lane.newest_timestamp > position.dates.get(name, MAX_I64):
            last = 0  # it began again
        if last < lane.last_seq:
            found[lane.namespace_id] = Span(lane.namespace_id, last + 1, lane.last_seq), lane
    return {span: lane.parent_id for span, lane in found.values()}


def _is_recent(position: Position, survey: Survey, horizon: HorizonFields) -> bool:
    """Return whether a checkpoint that has no time is newer than all forgotten lanes.

    Relays forget the oldest lanes first. So it is, if they still list the end of one that it read.
    """
    read = [(x, last) for x, last in position.lasts.items() if last]
    named_ms = max((lane.newest_timestamp for lane in horizon.last_forgotten), default=0)
    for name, last in read:
        if (reach := survey.reach.get(name)) is None:
            continue
        date = survey.dates.get(name, 0)
        stored = reach.earliest <= last and date > horizon.forgotten_ms
        if stored if reach.held else last == reach.last and date >= named_ms:
            return True
    return not read


def with_missed(position: Position, since_ms: int, until_ms: int) -> Position:
    """Return it with a time in which relays have had lanes that it may not have seen; warns."""
    logging.getLogger("luxrelay.archive").warning(
        "source luxrelay: %s", missed_text((since_ms, until_ms))
    )
    first_ms = position.missed[0] if position.missed else since_ms
    return replace(position, missed=(first_ms, until_ms))


def missed_text(missed: tuple[int, int]) -> str:
    """Return the warning for an operator about such a time."""
    return (
        f"messages that arrived {period_text(*missed)} may have been missed:"
        " the relays have deleted them and no longer list their lanes"
    )


def expected(
    options: SourceOptions, position: Position, survey: Survey, horizon: HorizonFields | None
) -> dict[str, int]:
    """Return the entries of the lanes that the relays should still know."""
    lasts = {name: last for name, last in position.lasts.items() if name not in position.left}
    if horizon is None or not survey.tell_horizons:
        return lasts
    given = {} if isinstance(options.starting, str) else options.starting
    dates = dict.fromkeys(given, MAX_I64) | dict(position.dates)
    return {name: last for name, last in lasts.items() if dates.get(name, 0) > horizon.horizon_ms}


def pruned(
    options: SourceOptions,
    start: Position,
    end: Position,
    survey: Survey,
    horizon: HorizonFields | None,
) -> Position:
    """Return the end of a batch without the lanes that are over.

    Args:
        options: Their starting offsets may name lanes that relays do not have yet.
        start: Where the batch begins; a lane that it moves stays, for the batch's tasks.
        end: Where it ends.
        survey: The heads that count.
        horizon: What the relays that answer agree on.

    """
    spent = {x for x, y in end.restarts.items() if _is_spent(start, x, y.upto, y.since_ms)}
    end = replace(end, restarts={x: y for x, y in end.restarts.items() if x not in spent})
    agreed = horizon if survey.tell_horizons and not survey.down else None
    if agreed is None and len(end.lasts) <= NAMESPACES_MAX:
        return end
    given = {} if isinstance(options.starting, str) else options.starting
    idle = _idle(start, end, survey)
    gone, horizon_ms = set[str](), end.horizon_ms
    if agreed is not None:
        # No listing shows whether relays have a lane that the options leave out.
        unseen = dict.fromkeys(end.left - end.dates.keys(), agreed.now_ms)
        end = replace(end, dates={**end.dates, **unseen})
        undated, bound_ms = idle - end.dates.keys() - given.keys(), _before_unread(end, survey)
        over_ms = min(agreed.horizon_ms, bound_ms)
        gone = undated | {x for x in idle if end.dates.get(x, MAX_I64) <= over_ms}
        horizon_ms = max(horizon_ms, min(agreed.now_ms, bound_ms) if undated else over_ms)
    if (count := len(end.lasts) - len(gone)) > NAMESPACES_MAX:
        surplus = count - NAMESPACES_MAX * _KEPT_PERCENT // 100
        oldest = nsmallest(surplus, idle - gone, key=lambda name: end.dates.get(name, 0))
        newest_ms = max(survey.dates.values(), default=0)
        horizon_ms = max([horizon_ms, *(end.dates.get(name, newest_ms) for name in oldest)])
        gone.update(oldest)
    if lost := spans_between(end.lasts, {x: end.gone[x] for x in gone & end.gone.keys()}):
        logging.getLogger("luxrelay.archive").warning(
            "source luxrelay: no longer waiting for %s; they count as lost", described(lost)
        )
        end = replace(end, lost=min(end.lost + sum(span.size for span in lost), MAX_I64))
    return replace(end.without(gone) if gone else end, horizon_ms=horizon_ms)


def _is_spent(start: Position, name: str, upto: int, since_ms: int) -> bool:
    """Return whether a restart of an earlier batch decides nothing any more."""
    if name not in start.restarts or start.restarts[name][1:] != (upto, since_ms):
        return False
    return since_ms <= start.horizon_ms if since_ms else start.lasts[name] >= upto


def _idle(start: Position, end: Position, survey: Survey) -> set[str]:
    """Return the lanes that the batch does not read, and of which nothing is stored or owed."""
    busy = {span.namespace.hex() for span in (*start.owed, *end.owed)}
    busy.update(content.namespace.hex() for content in (*end.late, *end.read))
    busy.update(name for name, x in end.restarts.items() if start.restarts.get(name) != x)
    busy.update(x for x, y in survey.reach.items() if y.held or y.last > start.lasts.get(x, 0))
    return start.lasts.keys() - busy


def _before_unread(end: Position, survey: Survey) -> int:
    """Return the latest horizon at which no lane that still waits for its turn passes for read."""
    waiting = survey.by_lane(survey.reach.keys() - end.lasts.keys())
    times = (x for heads in waiting.values() for y in heads for x in (y.floor_ms, y.newest_ms))
    return min((each - 1 for each in times if each > end.horizon_ms), default=MAX_I64)
