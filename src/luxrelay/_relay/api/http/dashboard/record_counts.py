"""`RecordCounts`: how many records the topics on the dashboard have.

A store counts signed messages, and only a pack's blob says how many records it has. So each
message is read once, and the sizes of the packs are remembered until they expire. Any other change
below a lane's head has that lane read again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus._model.stored_records import pack_indexes
from luxrelay.store import NamespaceHead, NamespaceQuery, RelayStore

READ_BYTES_MAX: Final = 32 * 1024 * 1024
"""What one count reads. A later count reads the rest."""
PACKS_MAX: Final = 250_000
"""Packs remembered; those beyond it are not read."""
_MESSAGE_BYTES: Final = 8 * 1024
"""What a message counts as, at least."""
_PAGE_MESSAGES: Final = 128


class TopicCount(NamedTuple):
    """The records of a topic."""

    records: int
    is_complete: bool
    """If not, each message that is still to be read counts as one."""


@dataclass(slots=True)
class _Lane:
    holes: int
    """The sequences without a message between its first and its last."""
    read_to: int = 0
    packs: deque[tuple[int, int]] = field(default_factory=deque)
    """The sequence of each, and its records beyond the first."""
    further: int = 0
    """The sum of those."""


class RecordCounts:
    """Counts for one caller at a time."""

    def __init__(self, store: RelayStore) -> None:
        self._store = store
        self._lanes: dict[NamespaceId, _Lane] = {}
        self._erasures = store.eraser.changes
        self._bytes_left = self._packs_left = 0

    def count(self, topics: Iterable[Sequence[NamespaceHead]], now_ms: int) -> list[TopicCount]:
        """Count the topics with these lanes, and forget all others; blocks."""
        erasures = self._store.eraser.changes
        known = self._lanes if erasures == self._erasures else {}
        self._lanes, self._erasures = {}, erasures
        self._bytes_left = READ_BYTES_MAX
        self._packs_left = PACKS_MAX - sum(len(each.packs) for each in known.values())
        counts = []
        for heads in topics:
            records, is_complete = 0, True
            for head in (each for each in heads if each.messages):
                lane = self._lanes[head.namespace_id] = _kept(known.get(head.namespace_id), head)
                self._read(lane, head, now_ms)
                records += head.messages + lane.further
                is_complete &= lane.read_to == head.latest_seq
            counts.append(TopicCount(records, is_complete))
        return counts

    def _read(self, lane: _Lane, head: NamespaceHead, now_ms: int) -> None:
        while lane.read_to < head.latest_seq and self._bytes_left > 0 and self._packs_left > 0:
            query = NamespaceQuery(
                namespace_id=head.namespace_id,
                from_seq=lane.read_to,
                to_seq=head.latest_seq,
                limit=_PAGE_MESSAGES,
            )
            page = self._store.query(query, now_ms)
            self._bytes_left -= _MESSAGE_BYTES
            for message in page.messages:
                self._bytes_left -= max(_MESSAGE_BYTES, len(message.blob or message.excerpt))
                if (further := len(pack_indexes(message)) - 1) > 0:
                    lane.packs.append((message.seq, further))
                    lane.further += further
                    self._packs_left -= 1
            lane.read_to = max(lane.read_to, page.last_seq) if page.has_more else head.latest_seq


def _kept(lane: _Lane | None, head: NamespaceHead) -> _Lane:
    """Return what still holds of a lane, now that it has this head."""
    holes = head.latest_seq - head.earliest_seq + 1 - head.messages
    if lane is None or lane.holes != holes or lane.read_to > head.latest_seq:
        return _Lane(holes)
    while lane.packs and lane.packs[0][0] < head.earliest_seq:
        lane.further -= lane.packs.popleft()[1]
    return lane
