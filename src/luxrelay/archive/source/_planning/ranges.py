"""Splits a planned read into what relays can still serve and losses, which may stop the query.

Only a message that expired before the query could read it stops the query. A sequence that a relay
still expects is a hole, which any sender can create, and messages that expired before the query
began to read a lane are not a loss.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._checkpoint.position import Newness, Position
from luxrelay.archive.source._ledger.losses import data_loss, held_back
from luxrelay.archive.source._relays.agreement import deleted_by_carriers
from luxrelay.archive.source._relays.restarts import current
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source.offsets import (
    Span,
    beside,
    described,
    expired_spans,
    lost_spans,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.task_source import Planned


class Readable(NamedTuple):
    """The ranges of a read."""

    spans: list[Span]
    """The ranges that tasks request."""
    lenient: frozenset[bytes]
    """Namespaces in which a task may find further messages expired."""
    planned: Planned


def refuse_unconfirmed(options: SourceOptions, survey: Survey, start: Position) -> None:
    """Fail a batch read from given offsets for a loss that not all listed relays can confirm.

    A stream keeps such a range open, but a batch read has no later chance.

    Raises:
        ArchiveError: ``archive.data_loss``.

    """
    if isinstance(options.starting, str) or not options.fail_on_data_loss or survey.listed == 1:
        return
    stated = current(start, survey.as_stated())
    ends = {x: stated.reach[x].gone for x in start.lasts.keys() & stated.reach.keys()}
    lost = expired_spans(spans_between(start.lasts, ends), stated.reach) if survey.down else []
    lost += [] if survey.down else deleted_by_carriers(stated.heads, start.lasts, start.dates, {})
    if options.ending is not None:
        lost = beside(lost, beside(lost, spans_between({}, options.ending)))
    if lost := beside(lost, stated.called_erased(lost) if options.pass_erasures else ()):
        raise data_loss(lost, survey.down, stated.names_of(lost))


def refuse_loss(options: SourceOptions, survey: Survey, lost: Sequence[Span]) -> None:
    """Raise ``archive.data_loss`` for messages that are deleted, unless the options allow that."""
    if lost and options.pass_erasures:
        lost = beside(lost, survey.as_stated().called_erased(lost))
    if lost and options.fail_on_data_loss:
        raise data_loss(lost, (), survey.as_stated().names_of(lost))


def readable(
    options: SourceOptions,
    survey: Survey,
    spans: Sequence[Span],
    newness: Mapping[str, Newness] | None,
    *,
    exact: bool,
    kept: Sequence[Span] = (),
) -> Readable:
    """Return what of ``spans`` is to be read, and warn of what is not.

    Args:
        options: Whether a loss is allowed.
        survey: What the relays hold now.
        spans: What was planned.
        newness: For each namespace; None for owed ranges, which may never have existed.
        exact: The planner has seen each message, so an apparent hole is at an absent relay.
        kept: The planner has copies of these messages, so no relay needs to hold them.

    Raises:
        ArchiveError: ``archive.data_loss``.
        SyncUnreachableError: a relay that does not answer may have what the others lack.

    """
    reach = survey.reach
    stands = {
        span.namespace: Newness.ADDED
        if newness is None
        else newness.get(span.namespace.hex(), Newness.KNOWN)
        for span in spans
    }
    lenient = frozenset(name for name, how in stands.items() if how is not Newness.KNOWN)
    erased = survey.erased(spans)
    wanted = beside(spans, erased) if erased and options.pass_erasures else spans
    needed = beside(wanted, kept) if kept else wanted
    unheld, expired = lost_spans(needed, reach), expired_spans(needed, reach)
    reached = [Span(name, 1, reach[name.hex()].last) for name in stands if name.hex() in reach]
    reached += [Span(name, 1, survey.doubted.get(name.hex(), 0)) for name in stands]
    ahead = beside(unheld, reached)
    holes = beside(unheld, [*expired, *ahead])
    if exact and survey.down:
        # An added lane begins at its first message, whatever was before that.
        earlier = [Span(x, 1, reach[x.hex()].earliest - 1) for x in lenient if x.hex() in reach]
        earlier += [Span(x, 1, MAX_I64) for x in lenient if x.hex() not in reach]
        ahead = sorted([*ahead, *beside(holes, earlier)])
        holes = beside(holes, ahead)
    too_late = [span for span in expired if span.namespace not in lenient]
    if survey.down and options.deliver == "tasks" and options.heads == "contiguous":
        too_late = []  # a gap of the archive, which the absent relay may fill
    if options.pass_erasures:
        too_late = beside(too_late, survey.called_erased(too_late))
    if options.fail_on_data_loss and (lost := sorted([*too_late, *ahead])):
        # A read that waits for absent relays does not call lost what they may still have.
        if survey.down and (not too_late or options.outage_ms):
            raise held_back(lost, survey.down)
        evicted = sum(span.size for span in beside(survey.evicted(too_late), erased))
        ordered = sum(span.size for span in survey.erased(too_late))
        raise data_loss(lost, survey.down, survey.names_of(lost), evicted, erased=ordered)
    added = {name for name, how in stands.items() if how is Newness.ADDED}
    expired_owed = [span for span in expired if span.namespace not in added]
    holes_owed = [span for span in holes if span.namespace not in added]
    log = logging.getLogger("luxrelay.archive")
    early, topics = survey.evicted(expired_owed), survey.names_of([*expired_owed, *holes_owed])
    causes = {"expired": beside(expired_owed, early), "evicted": beside(early, erased)}
    for how, some in (causes | {"erased": erased}).items():
        if some:
            log.warning(
                "source luxrelay: %s before they were read: %s", how, described(some, topics)
            )
    if holes_owed and options.deliver == "rows":
        log.warning(
            "source luxrelay: no relay has the message of %s", described(holes_owed, topics)
        )
    # An added namespace begins at the first message that a task finds.
    owed = (x._replace(first=x.last + 1) if x.namespace in added else x for x in spans)
    planned = Planned(tuple(owed), sum(span.size for span in expired_owed))
    if exact and survey.down and newness is None:
        lenient = frozenset()  # the absent relay may have what another now calls deleted
    return Readable(beside(wanted, [*expired, *holes]), lenient, planned)
