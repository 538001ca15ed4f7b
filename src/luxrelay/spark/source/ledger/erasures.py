"""What the relays have erased, and which of it a read has to account for. Pure.

The step that adds a lane notes in the position what is erased of it already. Any other erasure of
an unread message or record is a loss. If a relay was away then, or is added later, those notes may
lack some, and the relays' dates of the erasure decide (`by_erasure_date`).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from luxrelay.bus.answers import Head
from luxrelay.bus.seq_ranges import inside, minus, union
from luxrelay.spark.source.checkpoint.position import Position, ahead_of
from luxrelay.spark.source.ledger.facts import CutPack, Facts, PageFindings, ReadKind
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.offsets import Span, overlap


class RecordsEntry(NamedTuple):
    """The ledger's verdict on the erased records of a pack that is read."""

    pack: CutPack
    verdict: RangeVerdict
    lost: int = 0

    @property
    def span(self) -> Span:
        """The pack's sequence."""
        return _span(self.pack)


def erased_ranges(heads: Collection[Head], *, or_partly: bool = False) -> list[tuple[int, int]]:
    """Return what some relay has erased of a lane, and no other may still have."""
    claims = [union(x.erased, x.partly_erased if or_partly else ()) for x in heads]
    if not any(claims):
        return []
    stored = (minus([x.reach], y) for x, y in zip(heads, claims, strict=True) if x.reach)
    return minus(union(*claims), union(*stored))


def judged_records(
    start: Position, facts: Facts, cut: Sequence[CutPack], read: Sequence[Span]
) -> Iterator[RecordsEntry]:
    """Yield an entry for each partly erased pack that a step reads."""
    taken = {(x.namespace, seq) for x in overlap([*map(_span, cut)], read) for seq in _seqs(x)}
    for pack in (each for each in cut if (each.lane, each.seq) in taken):
        lane = pack.lane.hex()
        count = pack.erased - start.cut.get((pack.lane, pack.seq), 0)
        may_be_old = "deletions" in start.unknown and pack.signed_ms <= since_ms(start, facts, lane)
        verdict = RangeVerdict.LOST
        if lane in facts.added or count <= 0:
            verdict = RangeVerdict.BEFORE_START
        elif may_be_old:
            heads = (
                x for x in facts.heads.get(lane, {}).values() if inside(x.partly_erased, pack.seq)
            )
            verdict = by_erasure_date(heads, pack.seq, since_ms(start, facts, lane), facts)
        if facts.pass_erasures and verdict is not RangeVerdict.BEFORE_START:
            verdict = RangeVerdict.ERASED
        yield RecordsEntry(pack, verdict, count if verdict is RangeVerdict.LOST else 0)


def by_erasure_date(heads: Iterable[Head], seq: int, since_ms: int, facts: Facts) -> RangeVerdict:
    """Return whether an erasure is before the start or a loss; `MISSED` unless all heads agree.

    ``since_ms`` lies one `Facts.grace_ms` before the start. Clocks may differ by that much.
    """
    dates = [
        next((time_ms for first, last, time_ms in reversed(x.erasures) if first <= seq <= last), 0)
        for x in heads
    ]
    if not (dates and all(dates)):
        return RangeVerdict.MISSED
    if max(dates) <= since_ms:
        return RangeVerdict.BEFORE_START
    return RangeVerdict.LOST if min(dates) > since_ms + 2 * facts.grace_ms else RangeVerdict.MISSED


def since_ms(position: Position, facts: Facts, lane: str) -> int:
    """Return the date up to which a lane's messages are older than the query's interest in it."""
    listed_ms = min(position.relays.values(), default=0)
    return max(listed_ms, facts.since.get(facts.topics.get(lane, lane), 0))


def with_old_deletions(
    saved: Position, end: Position, facts: Facts, findings: PageFindings, lasts: Mapping[str, int]
) -> Position:
    """Return an end that knows what is gone already above ``lasts``, in the added lanes."""
    if facts.reader is ReadKind.ARCHIVE:  # it compares its gaps with the signed orders
        return replace(end, before=ahead_of(lasts, end.before))
    before = [*end.before, *findings.stripped]
    is_unsure = bool(facts.silent or facts.denying or findings.failed)
    for lane in facts.added & facts.heads.keys():
        heads = facts.heads[lane].values()
        before += (Span(bytes.fromhex(lane), *each) for each in erased_ranges(heads))
        is_unsure |= len({(each.erased, each.partly_erased) for each in heads}) > 1
    cut = {(x.lane, x.seq): x.erased for x in findings.cut if x.lane.hex() in facts.added}
    cut = {x: y for x, y in {**end.cut, **cut}.items() if x[1] > lasts.get(x[0].hex(), x[1])}
    end = replace(end, before=ahead_of(lasts, before), cut=cut)
    has_started = bool(facts.added) or (end.relays, end.since) != (saved.relays, saved.since)
    has_new_relay = bool(saved.relays and end.relays.keys() - saved.relays.keys())
    if end.relays and (has_new_relay or (has_started and is_unsure)):
        return replace(end, unknown=end.unknown | {"deletions"})
    return end


def _span(pack: CutPack) -> Span:
    return Span(pack.lane, pack.seq, pack.seq)


def _seqs(span: Span) -> range:
    return range(span.first, span.last + 1)
