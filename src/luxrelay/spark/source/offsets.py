"""Offsets ``{namespace hex: last sequence read}``, read limits and the split into partitions.

Theory of operation
-------------------
*Decides* how far a read goes, how much of it one micro-batch takes, which sequences no relay
holds any more, and which task reads what.
*Does not know* relays' addresses, Spark, clocks.
An offset names, for each namespace, the last sequence that has been read; the next read begins
one above. The end of a read is the union over the relays: the newest message that any of them
reports. The planner decides where a stream waits before that.
*Relays that lie*: The survey has cut the heads back to what exists. But a sender may sign any
sequence, and a single relay is believed. So a message more than ``LEAP_MAX`` above a relay's
contiguous head, or its first message, is not read until the older ones have expired. Neither is a
range that far above what another relay reports for the same namespace near the offset.
*Bounds*: ``NAMESPACES_MAX`` namespaces in one offset; a micro-batch takes at most the sequences
of its limit, and at least one.
*Deviations*: none; LP-6421 names no archive (P42).
*What else to change when you change this*: the checkpoint of a running archive holds these
offsets as JSON (`formats`).

Source: decisions P25, P42, J8.

Does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from luxrelay.bus.seq_ranges import minus, union
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.rows.schema import MAX_I64

Offsets = dict[str, int]
"""Namespace as 40 lower-case hex digits → last sequence read; 0 before the first."""

NAMESPACES_MAX: Final = 1_000_000
"""Namespaces in one offset; its JSON then has about 110 MB."""

LEAP_MAX: Final = 1_000_000
"""Sequences over which a read follows one relay's word: beyond a hole, or away from the others."""


class HeadView(Protocol):
    """What this module needs of a relay's head of one namespace."""

    @property
    def namespace_id(self) -> bytes:
        """20 bytes."""

    @property
    def earliest_seq(self) -> int:
        """Lowest sequence held, 0 when nothing is."""

    @property
    def contiguous_seq(self) -> int:
        """Highest sequence without a hole below it."""

    @property
    def latest_seq(self) -> int:
        """Highest sequence held, 0 when nothing is."""


class Span(NamedTuple):
    """Sequences ``first`` to ``last`` of one namespace, both included."""

    namespace: bytes
    first: int
    last: int

    @property
    def size(self) -> int:
        """How many sequences the span holds."""
        return self.last - self.first + 1


@dataclass(frozen=True, slots=True)
class Reach:
    """How far the relays together reach in one namespace."""

    last: int
    """Highest head of any relay."""
    held: tuple[tuple[int, int], ...] = field(default=())
    """Ranges [first, last] that at least one relay holds: ascending, disjoint, not touching."""
    said: tuple[int, ...] = field(default=(), compare=False)
    """The head of each relay that knows the namespace, also of one that holds nothing any more."""
    gone: int = field(default=0, compare=False)
    """Lowest contiguous head, 0 if a relay does not know the namespace: what no relay holds up to
    here is deleted at all of them, and above it is a hole."""
    expected: int = field(default=MAX_I64, compare=False)
    """Lowest sequence that a relay with messages of the namespace is still waiting for."""

    def believed(self, start: int) -> int:
        """Return the last sequence that a read from ``start`` may reach.

        The read stops before a jump of more than ``LEAP_MAX``, which one relay may have invented.
        If no relay is near ``start``, those messages have expired, and the read continues at the
        nearest relay's range.
        """
        points = [*self.held, *((last, last) for last in self.said)]
        reached, near = start, False
        for first, last in sorted(points):
            if last < start - LEAP_MAX:
                continue
            if near and first > reached + LEAP_MAX:
                break
            reached, near = max(reached, last), True
        return reached

    @property
    def earliest(self) -> int:
        """Lowest sequence that a relay still holds; ``last + 1`` when none holds anything."""
        return self.held[0][0] if self.held else self.last + 1

    @property
    def before_first(self) -> int:
        """The sequence below all that a relay holds or expects; messages arrive in any order."""
        return min(self.earliest, self.expected) - 1


def union_reach(heads: Iterable[Iterable[HeadView]]) -> dict[str, Reach]:
    """Return how far relays with these heads reach together, by namespace, keys in order."""
    lasts: dict[str, int] = {}
    gone: dict[str, list[int]] = {}
    ranges: dict[str, list[tuple[int, int]]] = {}
    said: dict[str, list[int]] = {}
    expected: dict[str, int] = {}
    relays = [*heads]
    for relay in relays:
        for head in relay:
            if (head.earliest_seq or head.contiguous_seq) > MAX_I64:
                continue  # a sender may begin a lane where no column can follow
            name = head.namespace_id.hex()
            # Count from the first stored message too: a restored store has nothing below that.
            near = max(head.contiguous_seq, head.earliest_seq) + LEAP_MAX
            last = min(head_seq(head), near)
            lasts[name] = max(lasts.get(name, 0), last)
            gone.setdefault(name, []).append(min(head.contiguous_seq, last))
            if last:
                said.setdefault(name, []).append(last)
            if 0 < head.earliest_seq <= last:
                ranges.setdefault(name, []).append((head.earliest_seq, last))
                expected[name] = min(expected.get(name, MAX_I64), head.contiguous_seq + 1)
    if len(lasts) > NAMESPACES_MAX:
        raise ArchiveArgumentError(
            f"the relays have {len(lasts)} namespaces, above {NAMESPACES_MAX}",
            where="source luxrelay",
            hint="read them in groups with the option namespaces",
        )
    return {
        name: Reach(
            last,
            tuple(union(ranges.get(name, []))),
            tuple(said[name]),
            min(gone[name]) if len(gone[name]) >= len(relays) else 0,
            expected.get(name, MAX_I64),
        )
        for name, last in sorted(lasts.items())
        if last > 0
    }


def starting_offsets(starting: str | Mapping[str, int], reach: Mapping[str, Reach]) -> Offsets:
    """Return where a first read begins.

    Args:
        starting: ``earliest`` (what a relay still holds), ``latest`` (nothing of it), or offsets.
        reach: How far the relays reach now.

    """
    if not isinstance(starting, str):
        return dict(sorted(starting.items()))
    if starting == "latest":
        return end_offsets(reach)
    return {name: reached.earliest - 1 for name, reached in reach.items()}


def end_offsets(reach: Mapping[str, Reach], start: Mapping[str, int] | None = None) -> Offsets:
    """Return the offsets after everything within reach has been read.

    Args:
        reach: How far the relays reach.
        start: Offsets read before; a head too far above them is ignored.

    """
    return {
        name: reached.believed((start or {}).get(name, reached.earliest - 1))
        for name, reached in reach.items()
    }


def advance(
    start: Mapping[str, int], target: Mapping[str, int], sequences_max: int | None = None
) -> Offsets:
    """Return how far one micro-batch goes from ``start`` towards ``target``.

    Every namespace gets an equal share of the limit, and what one does not need goes to the
    others, so that a hot namespace never starves a quiet one. Nothing moves backwards.

    Args:
        start: Offsets reached so far.
        target: Offsets to reach in the end.
        sequences_max: Sequences this micro-batch may take, 1 or more; None for all.

    Returns:
        The new offsets; equal to ``start`` when there is nothing to read.

    """
    behind = {
        name: last - start.get(name, 0)
        for name, last in target.items()
        if last > start.get(name, 0)
    }
    if not behind:
        return dict(start)
    room = sum(behind.values()) if sequences_max is None else max(1, sequences_max)
    reached = dict(start)
    waiting = len(behind)
    for name, backlog in sorted(behind.items(), key=lambda item: (item[1], item[0])):
        share = -(-room // waiting)  # rounded up, so that a small limit still moves someone
        taken = min(backlog, share, room)
        if taken:
            reached[name] = start.get(name, 0) + taken
        room -= taken
        waiting -= 1
    return dict(sorted(reached.items()))


def spans_between(start: Mapping[str, int], end: Mapping[str, int]) -> list[Span]:
    """Return what lies between two offsets, one span a namespace, in order of namespaces."""
    return [
        Span(bytes.fromhex(name), start.get(name, 0) + 1, last)
        for name, last in sorted(end.items())
        if last > start.get(name, 0)
    ]


def lost_spans(spans: Iterable[Span], reach: Mapping[str, Reach]) -> list[Span]:
    """Return the parts of ``spans`` that no relay holds any more."""
    lost: list[Span] = []
    for span in spans:
        reached = reach.get(span.namespace.hex())
        parts = minus([(span.first, span.last)], reached.held if reached else ())
        lost += [Span(span.namespace, *part) for part in parts]
    return lost


def expired_spans(spans: Iterable[Span], reach: Mapping[str, Reach]) -> list[Span]:
    """Return the parts of ``spans`` that no relay holds, and that all of them have gone past."""
    expired = []
    for span in lost_spans(spans, reach):
        reached = reach.get(span.namespace.hex())
        if reached and span.first <= reached.gone:
            expired.append(span._replace(last=min(span.last, reached.gone)))
    return expired


def joined(spans: Iterable[Span]) -> list[Span]:
    """Return the same sequences in order, in as few spans as they take."""
    return [Span(name, *each) for name, ranges in _by_namespace(spans).items() for each in ranges]


def beside(spans: Iterable[Span], others: Iterable[Span]) -> list[Span]:
    """Return what of ``spans`` lies in none of ``others``, as `joined` does."""
    taken = _by_namespace(others)
    return [
        Span(name, *each)
        for name, ranges in _by_namespace(spans).items()
        for each in minus(ranges, taken.get(name, ()))
    ]


def overlap(spans: Sequence[Span], others: Iterable[Span]) -> list[Span]:
    """Return what of ``spans`` lies in one of ``others``, as `joined` does."""
    return beside(spans, beside(spans, others))


def _by_namespace(spans: Iterable[Span]) -> dict[bytes, list[tuple[int, int]]]:
    """Return the joined ranges of each namespace, keys in order."""
    found: dict[bytes, list[tuple[int, int]]] = {}
    for name, first, last in spans:
        if first <= last:
            found.setdefault(name, []).append((first, last))
    return {name: union(found[name]) for name in sorted(found)}


def described(spans: Sequence[Span], topics: Mapping[bytes, str] | None = None) -> str:
    """Return one or more spans in words, for a warning; ``topics`` has names by lane."""
    name, first, last = spans[0]
    return (
        f"{sum(span.size for span in spans)} sequences in"
        f" {len({span.namespace for span in spans})} namespaces,"
        f" the first being {first} to {last} of {lane_text(name, topics or {})}"
    )


def lane_text(lane: bytes, topics: Mapping[bytes, str]) -> str:
    """Return a lane's id, and its topic if that is among the names by lane."""
    return lane.hex() + (f" in topic {topics[lane]!r}" if lane in topics else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayStanding:
    """One relay's heads compared with a checkpoint."""

    lag: int = 0
    """Sequences that it holds above the checkpoint."""
    behind: int = 0
    """Sequences by which its heads are below the checkpoint, in the namespaces that it knows."""
    behind_namespaces: int = 0
    """How many namespaces those are."""
    unknown_namespaces: int = 0
    """Namespaces that were read, and of which it knows nothing."""
    signed_again: tuple[str, ...] = ()
    """Lanes in which it holds other messages than were read, at or below the checkpoint."""
    _known_elsewhere: bool = field(default=False, compare=False, repr=False)
    """Other relays have, or may have, all its unknown namespaces, as when relays do not sync."""

    def warning(self, relay: str) -> str:
        """Return the warning for an operator; empty if the relay is not behind."""
        if self.signed_again:
            return (
                f"relay {relay} has new messages at or below the checkpoint in"
                f" {len(self.signed_again)} lanes, such as {self.signed_again[0]}: it lost its"
                " store, and senders numbered them again. They are not read; ingest them into"
                " another archive before they expire"
            )
        if not self.behind and (self._known_elsewhere or not self.unknown_namespaces):
            return ""
        if not self.behind:
            return (
                f"relay {relay} does not know {self.unknown_namespaces} namespaces of the"
                " checkpoint. If it had them, it has lost its store"
            )
        return (
            f"relay {relay} is behind the checkpoint: by {self.behind} sequences in"
            f" {self.behind_namespaces} namespaces, and {self.unknown_namespaces} namespaces are"
            " unknown to it. It may have lost its store"
        )


def head_seq(head: HeadView) -> int:
    """Return the highest sequence that a relay has seen, held or not; 0 for none."""
    return min(max(head.contiguous_seq, head.latest_seq), MAX_I64)


def deleted_upto(head: HeadView) -> int:
    """Return up to which sequence a head says that the relay has nothing, and expects nothing."""
    return min(head.contiguous_seq, head.earliest_seq - 1 if head.earliest_seq else MAX_I64)


def standing(heads: Iterable[HeadView], offsets: Mapping[str, int]) -> RelayStanding:
    """Return where a relay with these heads stands against ``offsets``."""
    tops: dict[str, int] = {}
    lag = 0
    for head in heads:
        name = head.namespace_id.hex()
        tops[name] = head_seq(head)
        if head.earliest_seq:
            lag += max(0, tops[name] - max(offsets.get(name, 0), head.earliest_seq - 1))
    short = [read - tops[name] for name, read in offsets.items() if 0 < tops.get(name, 0) < read]
    return RelayStanding(
        lag=lag,
        behind=sum(short),
        behind_namespaces=len(short),
        unknown_namespaces=sum(read > 0 and not tops.get(name) for name, read in offsets.items()),
    )


def split(
    spans: Sequence[Span],
    partitions: int,
    *,
    sequences_min: int = 256,
    weights: Mapping[bytes, int] | None = None,
) -> list[tuple[Span, ...]]:
    """Return the spans dealt to tasks: small ones together, a large one cut by range.

    Every sequence of ``spans`` is in exactly one part, and no part is empty; so an empty read
    has no part at all.

    Args:
        spans: What to read.
        partitions: How many parts there may be, 1 or more.
        sequences_min: A part smaller than this is not worth a task of its own.
        weights: By namespace, for how many sequences each of its own counts; 1 if it has none.

    """
    weighed = [(span, (weights or {}).get(span.namespace, 1)) for span in spans]
    total = sum(span.size * weight for span, weight in weighed)
    count = min(max(1, partitions), max(1, total // max(1, sequences_min)))
    size = max(1, -(-total // count))
    parts: dict[int, list[Span]] = {}
    dealt = 0
    for span, weight in weighed:
        first = span.first
        while first <= span.last:
            number, used = divmod(dealt, size)
            last = min(span.last, first + (size - used - 1) // weight)
            parts.setdefault(number, []).append(Span(span.namespace, first, last))
            dealt += (last - first + 1) * weight
            first = last + 1
    return [*map(tuple, parts.values())]
