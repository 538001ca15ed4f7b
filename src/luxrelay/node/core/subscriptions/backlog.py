"""`UnreadLanes`: the lanes with unread messages, in the order in which they are read. Pure.

Within a topic the lane whose next message is the oldest comes first, and `RelayStore.merge` reads
the first ones together. Topics take turns. A timestamp only orders the reading: whatever it says,
a lane stays here until it is taken.
"""

from collections import OrderedDict
from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.node.store.reading.merge import MergeKey


class TopicTurn(NamedTuple):
    """The oldest lanes of one topic."""

    topic: NamespaceId
    lanes: Sequence[MergeKey]
    until: MergeKey | None
    """The first lane that was left behind; nothing above it may be sent yet."""


class UnreadLanes:
    """A priority queue of the lanes with unread messages: one key for each, and no messages."""

    __slots__ = ("_keys", "_topics")

    def __init__(self) -> None:
        self._keys: dict[NamespaceId, MergeKey] = {}
        self._topics: OrderedDict[NamespaceId, list[MergeKey]] = OrderedDict()
        """A heap for each; an entry counts only while it is the one in ``_keys``."""

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, lane: object) -> bool:
        return lane in self._keys

    def add(self, lane: NamespaceId, topic: NamespaceId, from_ms: int = 0) -> None:
        """Queue a lane whose next message is dated ``from_ms`` or later."""
        if (known := self._keys.get(lane)) is None or from_ms < known[0]:
            key = self._keys[lane] = from_ms, lane
            heappush(self._topics.setdefault(topic, []), key)

    def discard(self, lane: NamespaceId) -> None:
        """Remove a lane, if it is queued."""
        self._keys.pop(lane, None)

    def oldest(self, topic: NamespaceId) -> MergeKey | None:
        """Return the key of a topic's first lane, if it has one."""
        heap = self._topics.get(topic)
        while heap and self._keys.get(heap[0][1]) is not heap[0]:
            heappop(heap)
        return heap[0] if heap else None

    def take(self, most: int) -> list[TopicTurn]:
        """Remove and return ``most`` lanes; those that remain unread must be added again."""
        turns: list[TopicTurn] = []
        while most and self._topics:
            topic, heap = self._topics.popitem(last=False)
            lanes: list[MergeKey] = []
            while heap:
                if self._keys.get(heap[0][1]) is not heap[0]:
                    heappop(heap)
                elif len(lanes) < most:
                    lanes.append(heappop(heap))
                    del self._keys[lanes[-1][1]]
                else:
                    self._topics[topic] = heap
                    break
            if lanes:
                turns.append(TopicTurn(topic, lanes, heap[0] if heap else None))
                most -= len(lanes)
        if not self._keys:  # a dict does not shrink by itself
            self._keys, self._topics = {}, OrderedDict()
        return turns

    def serve_first(self, topic: NamespaceId) -> None:
        """Give the next turn to a topic that was taken and not read."""
        if topic in self._topics:
            self._topics.move_to_end(topic, last=False)
