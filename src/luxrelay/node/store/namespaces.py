"""The state of a namespace: its floor, contiguous head and totals.

``floor``: nothing at or below it is expected any more. ``contiguous``: the highest sequence with no
gap above the floor. Expiry raises the floor to the highest sequence it removed: timestamps do not
decrease in a namespace, so a gap below has expired as well.

Neither goes back, unless a lane *begins again*: a sender that has lost its state, at a relay that
has lost or forgotten the lane, signs low sequences a second time. Such a message is at or below the
floor and newer than all that was deleted.

Readers that have passed those sequences must find the new messages, so a lane keeps two short lists
(`dates`). Its *descents* are the messages that were stored below an older one. Its *dates* outlast
the messages with which a sender may have begun again: sequence 1, the first that is newer than the
lane's end above it, and the first after each opening of the store, which may be from a backup.

Source: LP-6421 §2.2, §2.3; retention document, "Edge Cases"; decisions P1, P2, P22, P25.

Does no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import ERASED_RANGES_MAX, PAUSES_MAX, Gap, Head
from luxrelay.bus.seq_ranges import inside, minus, union, within, without
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store.dates import entries, first_after, with_date, with_descent
from luxrelay.node.store.ranges import HeldRanges


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class NamespaceHead:
    """The extent of a namespace in the store; all zeros for an unknown one.

    Treat it as immutable. It is not frozen, because one is created for each lane of a batch.
    """

    namespace_id: NamespaceId
    parent: NamespaceId
    """The namespace of which this is a lane; its own id if it is not a lane (J6)."""
    earliest_seq: int = 0
    """Lowest sequence stored; 0 without messages."""
    contiguous_seq: int = 0
    """Highest sequence with no hole above the floor; goes back only if the lane begins again."""
    latest_seq: int = 0
    """Highest sequence stored since the lane began."""
    finalized_seq: int = 0
    """Highest finalized sequence; 0 without an oracle (J9)."""
    latest_header_hash: bytes = c.ZERO_HASH
    """headerHash at ``latest_seq``; of several candidates, the one with the lowest content id."""
    latest_timestamp: int = 0
    """Timestamp of that header, milliseconds."""
    messages: int = 0
    """Messages stored, every candidate of a slot counted."""
    size_bytes: int = 0
    """Their logical bytes, index rows included."""
    floor: int = 0
    """Nothing at or below this sequence is expected any more."""
    floor_ms: int = field(default=0, compare=False)
    """No deleted message is dated later, milliseconds; 0 if that is not known."""
    evicted_seq: int = field(default=0, compare=False)
    """Highest sequence that was deleted before it expired; in a queue it may be above the floor."""
    newest_ms: int = field(default=0, compare=False)
    """The newest timestamp of any message, which need not be that of the latest."""
    erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The ranges of sequences that an operator has erased."""
    partly_erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The sequences of packs of which only some records were erased."""
    erasures: tuple[tuple[int, int, int], ...] = field(default=(), compare=False)
    """The first sequence, last sequence and time of the latest erasures, oldest first."""
    pauses: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The last sequence and the newest timestamp before each pause of a time to live or longer."""
    dates: bytes = field(default=b"", compare=False)
    """The messages with which the lane may have begun again, as a list of `dates`."""
    descents: bytes = field(default=b"", compare=False)
    """The messages that were stored below an older one, in the same form."""

    def deleted(self, after: int, last: int, released_ms: int | None = None) -> list[Gap]:
        """Return the gaps from above ``after`` to ``last``, which were all deleted.

        ``released_ms`` is the newest timestamp of a released range, if they are one.
        """
        erased = within(self.erased, after + 1, last)
        others = minus([(after + 1, last)], erased) if after < last else []
        evicted, newest_ms = (
            (self.evicted_seq, self.floor_ms) if released_ms is None else (last, released_ms)
        )
        parts = [(*x, "evicted", True) for x in erased]
        parts += [(*x, "evicted", False) for x in within(others, 1, evicted)]
        parts += [(*x, "expired", False) for x in within(others, evicted + 1, last)]
        gaps = (
            Gap(self.namespace_id, first, end, reason, None, self.parent, newest_ms, is_erased)
            for first, end, reason, is_erased in sorted(parts)
        )
        dates = dict(entries(self.dates))
        return [replace(x, first_ms=dates[x.first]) if x.first in dates else x for x in gaps]

    def answer(self, watermark: int | None, window_start_ms: int = 0) -> Head:
        """Convert it into the clients' form, adding the fields that the row does not have."""
        return Head(
            namespace_id=self.namespace_id,
            parent_id=self.parent,
            earliest_seq=self.earliest_seq,
            contiguous_seq=self.contiguous_seq,
            latest_seq=self.latest_seq,
            finalized_seq=self.finalized_seq,
            latest_header_hash=self.latest_header_hash if self.latest_seq else b"",
            latest_timestamp=self.latest_timestamp,
            messages=self.messages,
            size_bytes=self.size_bytes,
            window_start_ms=window_start_ms,
            watermark=watermark,
            floor_seq=self.floor,
            floor_ms=self.floor_ms,
            erased=self.erased,
            partly_erased=self.partly_erased,
            newest_timestamp=self.newest_ms if self.newest_ms > self.latest_timestamp else 0,
        )


@dataclass(slots=True)
class NamespaceState:
    """A namespace's row in memory; the writer changes copies and publishes them whole."""

    namespace_id: NamespaceId
    parent: NamespaceId
    floor: int = 0
    contiguous: int = 0
    latest: int = 0
    earliest: int = 0
    finalized: int = 0
    latest_hash: bytes = c.ZERO_HASH
    latest_timestamp: int = 0
    messages: int = 0
    size_bytes: int = 0
    watermark: int | None = None
    """The sequence up to which the archive has read; None if no archive reads the namespace."""
    ranges: HeldRanges = field(default_factory=HeldRanges)
    """The stored or released sequences above ``contiguous``; rebuilt from the rows at start."""
    gone: tuple[int, list[tuple[int, int]]] | None = field(default=None, compare=False)
    """A cache of the gaps below the contiguous head: the limit of the last search, and its result.
    None before the first search and after each change in that range."""
    floor_ms: int = field(default=0, compare=False)
    evicted: int = field(default=0, compare=False)
    newest_ms: int = field(default=0, compare=False)
    arrived_ms: int = field(default=0, compare=False)
    """When the last message arrived, by this relay's clock. It is saved only once the lane has a
    floor; until then a restart puts the newest timestamp in its place."""
    erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    partly_erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The packs that have got an excerpt, as far as they are not `erased`."""
    erasures: tuple[tuple[int, int, int], ...] = field(default=(), compare=False)
    pauses: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    dates: bytes = field(default=b"", compare=False)
    descents: bytes = field(default=b"", compare=False)
    loaded_seq: int = field(default=0, compare=False)
    """What `latest` was when the state was read from the disk."""

    def copy(self) -> NamespaceState:
        """Return an independent copy."""
        twin = NamespaceState(*_FIELDS(self))
        twin.ranges = self.ranges.copy()
        return twin

    def holds(self, seq: int) -> bool:
        """Return False if ``seq`` is certainly not stored; below the head, True is no guarantee."""
        return seq <= self.contiguous or seq in self.ranges

    def hold(self, seq: int) -> None:
        """Record ``seq`` as stored, and advance the contiguous head as far as possible."""
        self.latest = max(self.latest, seq)
        self.earliest = min(self.earliest, seq) if self.earliest else seq
        if seq == self.contiguous + 1:
            self.contiguous = self.ranges.take_from(seq) if self.ranges else seq
        elif seq > self.contiguous:
            self.ranges.add(seq)
        else:
            self.gone = None
        if self.erased and inside(self.erased, seq):
            self.erased = tuple(without(self.erased, seq))

    def mark_erased(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Record why some sequences are about to be released."""
        self.erased = tuple(union(self.erased, ranges)[-ERASED_RANGES_MAX:])
        if self.partly_erased:
            self.partly_erased = tuple(minus(self.partly_erased, self.erased))

    def mark_partly_erased(self, seq: int) -> None:
        """Record that a stored pack has an excerpt."""
        self.partly_erased = tuple(union(self.partly_erased, [(seq, seq)])[-ERASED_RANGES_MAX:])
        if inside(self.erased, seq):
            self.erased = tuple(without(self.erased, seq))

    def date_erasures(self, erasures: Iterable[tuple[int, int, int]]) -> None:
        """Record when ranges were erased, wholly or partly; a reader compares that to its start."""
        self.erasures = (*self.erasures, *erasures)[-ERASED_RANGES_MAX:]

    def note_pause(self, seq: int, timestamp: int, ttl_ms: int) -> None:
        """Record how far the lane went before a new message, if readers may have dropped it."""
        if self.pauses and seq <= self.pauses[-1][0]:  # the sender uses its sequences again
            self.pauses = tuple(x for x in self.pauses if x[0] < seq or x[1] >= timestamp)
        if 0 < self.latest < seq and 0 < self.newest_ms <= timestamp - ttl_ms:
            self.pauses = (*self.pauses, (self.latest, self.newest_ms))[-PAUSES_MAX:]

    def mark_restored(self, seq: int) -> None:
        """Record that a pack is whole again, because its erasure orders were dropped."""
        self.partly_erased = tuple(minus(self.partly_erased, [(seq, seq)]))

    def stop_expecting(self, first: int, last: int) -> None:
        """Count a range without messages as held, because it was released or erased."""
        self.gone = None
        if not inside(self.erased, last):
            self.evicted = max(self.evicted, last)
        if last > self.contiguous:
            self.ranges.add_range(first, last)
            self.contiguous = self.ranges.take_from(self.contiguous)

    def saw(self, seq: int, timestamp: int, received_at: int) -> None:
        """Record the times of a new message."""
        if seq == 1 or (seq == self.loaded_seq + 1 and self.namespace_id != self.parent):
            self.dates = with_date(self.dates, seq, timestamp)
        self.newest_ms = max(self.newest_ms, timestamp)
        self.arrived_ms = max(self.arrived_ms, received_at)

    def note_reuse(self, seq: int, timestamp: int) -> None:
        """Date the lowest of the messages that are newer than the lane's end above them."""
        if seq <= self.latest and timestamp > self.latest_timestamp:
            known = first_after(self.dates, self.latest_timestamp)
            if self.namespace_id != self.parent and (known is None or seq < known[0]):
                self.dates = with_date(self.dates, seq, timestamp)

    def note_descent(self, seq: int, timestamp: int) -> None:
        """Record a message whose successor is older."""
        if self.namespace_id != self.parent:
            self.descents = with_descent(self.descents, seq, timestamp)

    def raise_floor(self, seq: int) -> None:
        """Expect nothing at or below ``seq`` any more."""
        self.gone = None
        if seq > self.floor:
            self.floor = seq
            self.contiguous = self.ranges.take_from(max(self.contiguous, seq))

    def delete_to(self, seq: int, timestamp: int, *, evicted: bool = False) -> None:
        """Raise the floor, because the message at ``seq`` is deleted; count that first."""
        self.raise_floor(seq)
        self.floor_ms = max(self.floor_ms, timestamp) if self.messages else self.newest_ms
        if evicted:
            self.evicted = max(self.evicted, seq)

    def begins_again(self, seq: int, timestamp: int) -> bool:
        """Return whether a message takes a sequence that an older, deleted one had."""
        # A topic's own namespace has many senders, so its timestamps have no order.
        is_lane = self.namespace_id != self.parent
        return is_lane and self.finalized < seq <= self.floor and 0 < self.floor_ms < timestamp

    def begin_again(self, seq: int, stored: Sequence[int]) -> None:
        """Expect ``seq`` again; ``stored`` are the sequences from there up to the floor."""
        if self.latest <= self.floor:  # a deleted end would be a hole that nothing fills
            self.latest = max(stored, default=seq - 1)
        if self.contiguous > self.floor:
            self.ranges.prepend(self.floor + 1, self.contiguous)
        for each in stored:
            self.ranges.add(each)
        # An empty lane expects the lower sequences too: they may be in transit, and a reader that
        # saw them reported as expired would not accept them.
        self.floor = self.contiguous = seq - 1 if self.messages else 0
        self.evicted, self.gone = min(self.evicted, self.floor), None
        self.erased = tuple(within(self.erased, 1, self.floor))
        self.partly_erased = tuple(within(self.partly_erased, 1, self.floor))
        self.erasures = tuple(each for each in self.erasures if each[1] <= self.floor)
        if self.watermark is not None:
            self.watermark = min(self.watermark, self.floor)
        if not self.messages:
            self.latest, self.floor_ms, self.ranges = 0, 0, HeldRanges()

    def gaps(self, first: int, last: int, limit: int) -> list[tuple[int, int]]:
        """Return the lowest ``limit`` expected gaps in ``[first, last]``, none above ``latest``."""
        return self.ranges.gaps(max(first, self.contiguous + 1), min(last, self.latest), limit)

    def head(self) -> NamespaceHead:
        """Return the public part of the state."""
        return NamespaceHead(
            namespace_id=self.namespace_id,
            parent=self.parent,
            earliest_seq=self.earliest,
            contiguous_seq=self.contiguous,
            latest_seq=self.latest,
            finalized_seq=self.finalized,
            latest_header_hash=self.latest_hash,
            latest_timestamp=self.latest_timestamp,
            messages=self.messages,
            size_bytes=self.size_bytes,
            floor=self.floor,
            floor_ms=self.floor_ms,
            evicted_seq=self.evicted,
            newest_ms=self.newest_ms,
            erased=self.erased,
            partly_erased=self.partly_erased,
            erasures=self.erasures,
            pauses=self.pauses,
            dates=self.dates,
            descents=self.descents,
        )


def check_names(*names: bytes, where: str) -> None:
    """Check that every name is a valid namespace id.

    Raises:
        StoreArgumentError: one is not 20 bytes long.

    """
    if any(len(name) != c.NAMESPACE_BYTES for name in names):
        raise StoreArgumentError("a namespace has 20 bytes", where=where)


_FIELDS: Final = attrgetter(*(each.name for each in fields(NamespaceState)))
