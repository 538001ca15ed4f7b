"""The history of gaps: which ranges are missing, since when, and when they were filled. Pure.

After each run, the ranges that are missing now (`tables.account`) are compared with the open gaps.
A gap that is still missing entirely stays as it is. A partly filled gap is closed with the current
time, and its remainder opens as a new gap that keeps the time at which it was first seen. A missing
range that was in no open gap opens now.

In an archive of ``all`` or of a pattern, a topic may first appear with expired messages. That is a
gap, but the run goes on: the relays may only have begun to carry the topic, or learnt its name.
When a lane begins again, only newer messages count for it. Earlier gaps stay, marked
``superseded``.

Source: decisions P23, P25; H18.

Does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from luxrelay.bus.seq_ranges import minus, union, within
from luxrelay.spark.source.offsets import LEAP_MAX, Span


@dataclass(frozen=True, slots=True, order=True)
class GapRow:
    """One row of the table ``gaps``."""

    namespace_id: bytes
    """20 bytes."""
    first: int
    """Lowest missing sequence."""
    last: int
    """Highest missing sequence."""
    seen_at: int
    """When it was first found, ms."""
    filled_at: int | None = None
    """When it was found filled, ms; None while it is open."""
    topic: str | None = field(default=None, compare=False)
    """The name of its topic, if a relay knew it."""
    evicted: bool | None = field(default=None, compare=False)
    """True when relays have deleted some of it before it expired."""
    superseded: bool | None = field(default=None, compare=False)
    """True when its lane has begun again, so that messages with these sequences are others."""

    @property
    def fillable(self) -> bool:
        """Whether a message with one of its sequences would fill it."""
        return self.filled_at is None and not self.superseded

    @property
    def span(self) -> Span:
        """Its sequences."""
        return Span(self.namespace_id, self.first, self.last)


def settle(known: Iterable[GapRow], missing: Iterable[Span], now_ms: int) -> list[GapRow]:
    """Return the rows of the table, updated with the ranges that are missing now.

    Args:
        known: The rows before, open and closed.
        missing: Ranges that the archive does not hold; disjoint and not touching.
        now_ms: When it was looked, ms.

    """
    rows: list[GapRow] = []
    still_open: dict[bytes, list[GapRow]] = {}
    for row in known:
        if row.fillable:
            still_open.setdefault(row.namespace_id, []).append(row)
        else:
            rows.append(row)
    holes: dict[bytes, list[Span]] = {}
    for span in missing:
        holes.setdefault(span.namespace, []).append(span)
    for namespace in sorted(still_open.keys() | holes.keys()):
        before = sorted(still_open.get(namespace, ()))
        rows += _settled(before, sorted(holes.get(namespace, ())), now_ms)
    return sorted(rows, key=lambda row: (row.namespace_id, row.first, row.seen_at, row.last))


def above(spans: Iterable[Span], floors: Mapping[bytes, int]) -> list[Span]:
    """Return what of ``spans`` lies above each namespace's floor, up to which it was retired."""
    kept = []
    for span in spans:
        first = max(span.first, floors.get(span.namespace, 0) + 1)
        if first <= span.last:
            kept.append(Span(span.namespace, first, span.last))
    return kept


def hulls(spans: Iterable[Span]) -> dict[bytes, Span]:
    """Return for each namespace the range from its lowest ``first`` to its highest ``last``."""
    found: dict[bytes, Span] = {}
    for span in spans:
        known = found.get(name := span.namespace, span)
        found[name] = Span(name, min(known.first, span.first), max(known.last, span.last))
    return found


def with_rejected(extents: Mapping[bytes, Span], rejected: Iterable[Span]) -> dict[bytes, Span]:
    """Return the ranges of some namespaces, extended over sequences whose rows were rejected.

    Another relay may have such a message. But a forged row can claim any sequence, so one that is
    more than ``LEAP_MAX`` above the range does not extend it.
    """
    near = (
        Span(name, seq, seq)
        for name, *ends in rejected
        for seq in ends
        if name in extents and 0 < seq <= extents[name].last + LEAP_MAX
    )
    return hulls([*extents.values(), *near])


def _settled(before: Sequence[GapRow], holes: Sequence[Span], now_ms: int) -> list[GapRow]:
    """Settle one namespace: both lists ascend, open gaps do not overlap one another."""
    # Most gaps stay as they are; only what has changed is compared pair by pair.
    same = {(gap.first, gap.last) for gap in before} & {(hole.first, hole.last) for hole in holes}
    rows = [gap for gap in before if (gap.first, gap.last) in same]
    before = [gap for gap in before if (gap.first, gap.last) not in same]
    changed = [(hole.first, hole.last) for hole in holes if (hole.first, hole.last) not in same]
    for gap in before:
        left = within(changed, gap.first, gap.last)
        if left == [(gap.first, gap.last)]:
            rows.append(gap)  # it has grown: what is new of the hole opens below
        else:
            rows.append(replace(gap, filled_at=now_ms))
            rows += [replace(gap, first=first, last=last) for first, last in left]
    fresh = minus(changed, union((gap.first, gap.last) for gap in before))
    return rows + [GapRow(holes[0].namespace, first, last, now_ms) for first, last in fresh]
