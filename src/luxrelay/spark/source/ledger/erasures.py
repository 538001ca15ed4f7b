"""What the relays have erased, and which of it a read has to account for. Pure.

Relays say what they have erased, but not when. So the step that adds a lane notes in the position
what is erased of it already. Any other erasure of an unread message or record is a loss.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from luxrelay.bus.answers import Head
from luxrelay.bus.seq_ranges import minus, union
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
        if lane in facts.added or count <= 0 or may_be_old:
            yield RecordsEntry(pack, RangeVerdict.BEFORE_START)
        elif facts.pass_erasures:
            yield RecordsEntry(pack, RangeVerdict.ERASED)
        else:
            yield RecordsEntry(pack, RangeVerdict.LOST, count)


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
