"""`RefusedMessages`: the messages that a peer has refused for the moment; no I/O.

A refusal may last, as with a full store, so only a few messages of each topic are tried at a time.
Topics take turns, and one whose messages get through is sent at full speed.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.cluster.link.wire import MESSAGES_MAX, Entry

PROBED_TOPICS: Final = 16
PROBED_MESSAGES: Final = 2


class RefusedMessages:
    """Keeps the messages that a peer has refused for the moment, each once, by topic."""

    def __init__(self) -> None:
        self._topics: OrderedDict[NamespaceId, OrderedDict[Entry, None]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def entries(self) -> Iterator[Entry]:
        """Yield all messages; change nothing meanwhile."""
        return chain.from_iterable(self._topics.values())

    def add(self, entry: Entry) -> None:
        """Put a message behind the others of its topic."""
        entries = self._topics.setdefault(entry.parent, OrderedDict())
        self._count += entry not in entries
        entries[entry] = None

    def take(self, passing: Iterable[NamespaceId]) -> list[Entry]:
        """Remove many messages of the topics that got through last time, and a few of others."""
        taken: list[Entry] = []
        for topic in passing:
            taken += self._take(topic, MESSAGES_MAX - len(taken))
        for _ in range(min(PROBED_TOPICS, len(self._topics))):
            taken += self._take(next(iter(self._topics)), PROBED_MESSAGES)
        return taken

    def _take(self, topic: NamespaceId, count: int) -> list[Entry]:
        entries = self._topics.pop(topic, OrderedDict())
        taken = [entries.popitem(last=False)[0] for _ in range(min(count, len(entries)))]
        if entries:
            self._topics[topic] = entries
        self._count -= len(taken)
        return taken
