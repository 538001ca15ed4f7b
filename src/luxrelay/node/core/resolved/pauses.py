"""When a source retires and when it resumes; no I/O.

A relay that is to be removed or wiped first refuses all publishers. Once a peer has answered all of
its messages, its marks to that peer carry an open `Pause`. The peer then reports no loss if the
relay is removed, or returns with an empty store. Any later mark without the pause closes it.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from luxrelay.node.core.resolved.values import ANY, LossReason, LostSpan, Mark, MarkSource, Pause

FORMER_MAX: Final = 128
"""Former relays that are remembered; a roster has no more addresses."""

Pauses = Mapping[MarkSource, Pause]


def records_begin_ms(losses: Iterable[LostSpan]) -> int:
    """Return when the records behind a mark's row begin; 0 if the receiver's row is past that."""
    spans = (x for x in losses if x[:2] == (ANY, LossReason.UNRECORDED))
    return max((each.until_ms for each in spans), default=0)


def stated_by_sender(
    known: Pause | None, sender: MarkSource, mark: Mark, now_ms: int
) -> Pause | None:
    """Return a source's pause after one of its own marks."""
    if (stated := mark.pauses.get(sender)) is not None and not stated.until_ms:
        return learned(known, stated, now_ms)
    if known is None or known.until_ms:
        return known
    # After a wipe the pause lasts until the new store's records begin.
    began_ms = min(records_begin_ms(mark.losses.get(sender, ())), mark.cursor.marked_ms)
    return known._replace(until_ms=max(began_ms, known.since_ms + 1))


def learned(known: Pause | None, stated: Pause, now_ms: int) -> Pause:
    """Return a pause from a mark, with the time at which this relay first heard of it."""
    if known is None:
        return stated._replace(learned_ms=now_ms)
    resumed_ms = max(known.until_ms, known.resumed_ms)
    return known if known[:2] == stated[:2] else Pause(*stated[:2], now_ms, resumed_ms)


def remembered(pauses: Pauses, sources: Iterable[MarkSource]) -> Pauses:
    """Return the pauses of some sources, and those of the latest former relays."""
    former = (each for each in pauses.keys() - sources if not each.is_member)
    kept = {*sources, *sorted(former, key=pauses.__getitem__)[-FORMER_MAX:]}
    return {source: pause for source, pause in pauses.items() if source in kept}
