"""`LanePositions`: the positions that all up-to-date subscribers of a topic share. Pure.

A subscriber keeps a position of its own only for a lane in which it differs from the table. Before
the table moves a lane, each subscriber has either been sent the messages or has copied the old
position (`LaneSet.cursor`). So one that is up to date holds nothing for each sender.

A row goes when the horizon has passed its newest message. Beyond the limit, the rows of lanes that
the store no longer lists go too. A lane without a row is read from its oldest stored message.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.seq_ranges import NAMED_MAX

RECENT_MAX: Final = 1024
"""Sent slots that are remembered, so that another candidate is sent as late."""
CURRENT_S: Final = 10.0
"""How long after a comparison with the store's heads a subscription to new messages may start from
the table. The store stops listing a lane without a notice."""


class LaneHead(NamedTuple):
    """How far one lane reaches."""

    parent: NamespaceId
    seq: int
    newest_ms: int
    """The newest timestamp up to ``seq``."""


Heads = Mapping[NamespaceId, LaneHead]


class HeadsDifference(NamedTuple):
    """The difference between a copy of a table's rows and the heads that the store listed later."""

    before: Heads
    changed: Sequence[tuple[NamespaceId, LaneHead]]
    """The oldest first."""
    unlisted: set[NamespaceId]

    @classmethod
    def of(cls, before: Heads, stored: Iterable[tuple[NamespaceId, LaneHead]]) -> HeadsDifference:
        """Return the lanes whose heads have changed or are no longer listed; for any thread."""
        unlisted, changed = set(before), []
        for name, head in stored:
            unlisted.discard(name)
            if before.get(name) != head:
                changed.append((name, head))
        return cls(before, sorted(changed, key=lambda each: each[1].newest_ms), unlisted)


class SharedPositions(dict[NamespaceId, int]):
    """The positions from which several subscriptions start; not to be changed."""

    def __init__(self, positions: Iterable[tuple[NamespaceId, int]]) -> None:
        super().__init__(positions)
        self.encoded: dict[object, Any] = {}
        """Their encodings, by format."""


class HeadsSnapshot(NamedTuple):
    """The heads sent in the confirmation of a subscription that starts at them."""

    positions: SharedPositions
    timestamps: Mapping[NamespaceId, int]


class LanePositions:
    """The highest sequence that was passed to subscribers, for each lane of one topic."""

    def __init__(self, namespace_id: NamespaceId, rows_max: int) -> None:
        self._namespace_id = namespace_id
        self._rows_max = self._full_at = rows_max
        self.heads: dict[NamespaceId, LaneHead] = {}
        """The lane that has been quiet for longest comes first."""
        self.loaded = False
        """Whether the store's lanes have been loaded; until then the table is not shared."""
        self.horizon_ms = 0
        """The rows that are dated up to this have gone."""
        self.version = 0
        """Grows with each change."""
        self._sent: OrderedDict[tuple[NamespaceId, int], tuple[int, ContentId]] = OrderedDict()
        """The slots that were last written to sockets, each with the version at that time."""
        self._unlisted: set[NamespaceId] = set()
        self.current_until = float("-inf")
        self._snapshots: dict[int, HeadsSnapshot] = {}

    def advance(self, lane: NamespaceId, parent: NamespaceId, seq: int, newest_ms: int) -> None:
        """Move a lane up to ``seq``; only a comparison with the store takes it back."""
        head = self.heads.get(lane)
        if head is None or seq > head.seq:
            self._set(lane, LaneHead(parent, seq, max(newest_ms, head.newest_ms if head else 0)))
        elif newest_ms > head.newest_ms:  # the lane may have begun again
            self._set(lane, head._replace(newest_ms=newest_ms))
            self.current_until = float("-inf")

    def _set(self, lane: NamespaceId, head: LaneHead) -> None:
        self.heads.pop(lane, None)
        self.heads[lane] = head
        self._unlisted.discard(lane)
        self.version += 1
        self._snapshots.clear()

    def record_sent(self, slots: Sequence[tuple[NamespaceId, int, ContentId]]) -> None:
        """Remember messages that were written to the sockets of those who share the table."""
        for lane, seq, content_id in slots:
            self._sent[lane, seq] = self.version, content_id
        while len(self._sent) > RECENT_MAX:
            self._sent.popitem(last=False)

    def sent(self, lane: NamespaceId, seq: int, since: int) -> ContentId | None:
        """Return what was written of a slot in version ``since`` or later."""
        version, content_id = self._sent.get((lane, seq), (-1, None))
        return content_id if version >= since else None

    def correct(self, found: HeadsDifference, now: float) -> Iterator[tuple[NamespaceId, LaneHead]]:
        """Adopt the store's heads; first yield each one that the subscribers have missed."""
        for name, head in found.changed:
            row = self.heads.get(name)
            moved = row is not None and row is not found.before.get(name)  # after the store's read
            if row is not None and moved and row.seq >= head.seq:
                continue
            if self.loaded and (row is not None or not 0 < head.newest_ms <= self.horizon_ms):
                yield name, head
            self._set(name, head)
        self._unlisted = {x for x in found.unlisted if self.heads.get(x) is found.before[x]}
        self.loaded, self.current_until = True, now + CURRENT_S
        self._snapshots.clear()
        if self.full:
            excess = len(self.heads) - self._rows_max * 3 // 4
            self._drop(list(islice(filter(self._unlisted.__contains__, self.heads), excess)))
            self._full_at = max(self._rows_max, len(self.heads) * 5 // 4)

    @property
    def full(self) -> bool:
        """Whether it must be compared with the store, so that rows can go."""
        return len(self.heads) > self._full_at

    def forget(self, horizon_ms: int) -> None:
        """Drop the rows that a horizon has passed."""
        self.horizon_ms = max(self.horizon_ms, horizon_ms)
        passed = (x for x, head in self.heads.items() if head.newest_ms <= horizon_ms)
        self._drop([x for x in passed if x != self._namespace_id and self.heads[x].newest_ms])

    def _drop(self, lanes: Sequence[NamespaceId]) -> None:
        for lane in lanes:
            del self.heads[lane]
            self._unlisted.discard(lane)
            self._snapshots.clear()

    def listed(self, most: int) -> dict[NamespaceId, LaneHead]:
        """Return the topic and then the listed lanes that moved last, ``most`` in all."""
        own, heads = self._namespace_id, self.heads
        others = (x for x in reversed(heads) if x != own and x not in self._unlisted)
        return {x: heads[x] for x in (own, *reversed(list(islice(others, most - 1))))}

    def snapshot(self, *, whole: bool) -> HeadsSnapshot:
        """Return all `listed` positions, or as many as one frame names."""
        most = len(self.heads) if whole else min(len(self.heads), NAMED_MAX)
        if (known := self._snapshots.get(most)) is None:
            heads = self.listed(most).items()
            known = self._snapshots[most] = HeadsSnapshot(
                SharedPositions((name, head.seq) for name, head in heads),
                {name: head.newest_ms for name, head in heads if head.seq and head.newest_ms},
            )
        return known


class SharedLanes:
    """One subscriber's view of the tables of its namespaces; that of a pattern has none."""

    __slots__ = ("_lanes", "_since", "_tables")

    def __init__(self, tables: Mapping[NamespaceId, LanePositions], *, lanes: bool) -> None:
        """Follow ``tables`` from now on; ``lanes`` says whether they include the lanes."""
        self._tables = tables
        self._lanes = lanes
        self._since = [table.version for table in tables.values()]

    @property
    def size(self) -> int:
        """The rows of all tables."""
        return sum(len(table.heads) for table in self._tables.values())

    def applies(self, topic: NamespaceId, parent: NamespaceId) -> bool:
        """Whether ``topic`` is where to follow a lane of ``parent``.

        A lane that is subscribed beside its parent is in two tables; the parent's counts.
        """
        return parent == topic or not (self._lanes and parent in self._tables)

    def head(self, lane: NamespaceId) -> LaneHead | None:
        """Return the shared position in a lane."""
        found = None
        for topic, table in self._tables.items():
            head = table.heads.get(lane)
            # A lane's own table takes it for a topic until it has a message.
            if head is not None and self.applies(topic, head.parent) and not (found and found.seq):
                found = head
        return found

    def horizon_ms(self, topic: NamespaceId) -> int:
        """Return the timestamp up to which a topic's rows have gone."""
        return self._tables[topic].horizon_ms if topic in self._tables else 0

    def listed(self, most: int) -> dict[NamespaceId, LaneHead]:
        """Return the namespaces and then the lanes that moved last, ``most`` in all."""
        found: dict[NamespaceId, LaneHead] = {}
        for topic, table in self._tables.items():
            rows = table.listed(max(1, most)).items()
            found |= {x: head for x, head in rows if self.applies(topic, head.parent)}
        if len(self._tables) < 2:
            return found
        own = {x: head for x in self._tables if (head := found.pop(x, None)) is not None}
        lanes = sorted(found.items(), key=lambda each: each[1].newest_ms)
        return own | dict(lanes[max(0, len(own) + len(lanes) - most) :])

    def sent(self, lane: NamespaceId, seq: int) -> ContentId | None:
        """Return what was written to sockets of a slot since this view began."""
        found = zip(self._tables.values(), self._since, strict=True)
        return next(filter(None, (table.sent(lane, seq, since) for table, since in found)), None)
