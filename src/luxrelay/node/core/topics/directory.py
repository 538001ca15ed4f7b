"""`TopicDirectory`: the names of a relay's topics.

A topic's id is the hash of its name, so a name is taken from anybody. It stays while the topic is
configured or the store has a head or a table of it. A head outlives its messages, and only by the
name does a reader of a pattern find it, and learn what has expired unread. All names are in memory,
and their rows in the store.

The directory has no limit of its own that could refuse a topic: a name that comes with messages is
always taken, and dropped at once if none of them is stored. Only the names that peers send ahead
of their messages are limited.
"""

import heapq
import secrets
import threading
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import groupby, islice
from operator import itemgetter
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.bus.topics.patterns import NameIndex, TopicPattern, is_name
from luxrelay.errors import StoreError
from luxrelay.node.core.topics.name_table import NameTable
from luxrelay.node.store import NamespaceHead, RelayStore

_EPOCH_BYTES: Final = 8
_SCANNED_MAX: Final = 16_384
"""Names that one call of `TopicDirectory.since` looks at."""

Named = Sequence[tuple[NamespaceId, str]]
Names = Mapping[NamespaceId, str]


class TopicDirectory:
    """Keeps the names of a relay's topics, and looks them up by id.

    Any thread may call it; what changes names or reads heads blocks.

    Args:
        store: Has the rows and the messages.
        configured: Returns the topics that the operator has named.
        table: An empty one, to be filled; None if no other part reads it.
    """

    def __init__(
        self,
        store: RelayStore,
        configured: Callable[[], Names] = dict,
        table: NameTable | None = None,
    ) -> None:
        self._store, self._rows = store, store.topic_rows
        self._has_head = store._has_heads  # noqa: SLF001  no user needs it
        self._configured = configured
        self._expected_max = store.config.namespaces_max
        stored = self._rows.read()
        self._table = table or NameTable()
        self._names = self._table.listed
        self._names.update({**stored, **configured()})
        self._ids = {name: topic for topic, name in self._names.items()}
        """Saves each request the hash of a known name."""
        self._sorted = NameIndex(self._ids)
        self._log = list(enumerate(self._names, 1))
        """The topics in the order of their addition, each with its number."""
        self._numbers = {topic: number for number, topic in self._log}
        self._added = len(self._log)
        self._epoch = secrets.token_bytes(_EPOCH_BYTES)
        """Numbers mean nothing after a restart, or at another relay."""
        self._generation: int | None = 0 if self._names == stored else None
        """The store's, while it has a row for each name."""
        self._giving: dict[NamespaceId, int] = {}
        """Publishes under way, by topic."""
        self._unproven: set[NamespaceId] = set()
        """Those of their topics that were new, and may never get a message."""
        self._expected: set[NamespaceId] = set()
        """The topics that peers have named, and that no `sweep` has found with a head yet."""
        self._empty: set[NamespaceId] = set()
        """The topics that the last `sweep` found without a head."""
        self.learnt: Observers[Named] = Observers()
        """Notified of new names, in the thread that learns them."""
        self._lock = threading.Lock()
        self.refused = 0
        """Names that peers sent ahead of their messages, and that found no room."""

    def __len__(self) -> int:
        return len(self._names)

    def name_of(self, topic: NamespaceId) -> str:
        """Return the name of a topic; empty if it is not known. It does not block."""
        return self._names.get(topic, "")

    def id_of(self, name: str) -> NamespaceId:
        """Return the id of a topic's name, without a hash if it is known."""
        return self._ids.get(name) or topic_namespace(name)

    def mention(self, names: Iterable[str]) -> None:
        """Remember for `get` what a request names; it is not listed or saved. It does not block."""
        for name in names:
            if name not in self._ids and is_name(name):
                self._table.mention(name)

    def get(self, topic: NamespaceId) -> str:
        """Return what `name_of` does, or else a name that a recent request has mentioned."""
        return self._table.get(topic)

    # Learning and forgetting.

    def learn(self, names: Iterable[str]) -> list[NamespaceId]:
        """Take names, before or after their messages; return the topics that were unnamed.

        The rows become durable with the next message that is stored.
        """
        return self._learn(self._by_id(names))

    def expect(self, names: Iterable[str]) -> None:
        """Take the names that a peer has sent, as far as there is room for those without a head."""
        named = self._by_id(names)
        with self._lock:
            for topic in named.keys() - self._names.keys():
                if len(self._expected) < self._expected_max:
                    self._expected.add(topic)
                elif not self._has_head(topic):
                    del named[topic]
                    self.refused += 1
        self._learn(named)

    def learn_configured(self) -> None:
        """Take the names that the operator has added at run time."""
        self._learn(self._configured())

    def _learn(self, named: Names) -> list[NamespaceId]:
        with self._lock:
            new = self._add(named)
            self._empty.difference_update(named)
            self._unproven.difference_update(named)
        self._report(new)
        return list(new)

    @contextmanager
    def giving(
        self, names: Iterable[str], topics: Collection[NamespaceId] | None = None
    ) -> Iterator[None]:
        """`hold` names for the length of a block."""
        held = self.hold(names, topics)
        try:
            yield
        finally:
            self.release(held)

    def hold(
        self, names: Iterable[str], topics: Collection[NamespaceId] | None = None
    ) -> Collection[NamespaceId]:
        """Take names while their messages are stored or refused; `release` the result then.

        Args:
            names: What came with the messages.
            topics: Those of the messages; other names are ignored.

        """
        named: dict[NamespaceId, str] = {}
        # A known name stays while its topic has a head, and a failed write may have lost its row.
        is_saved = self._rows.is_generation(self._generation)
        for name in names:
            topic = self._ids.get(name)
            if topic is None and is_name(name):
                topic = topic_namespace(name)
            elif topic is None or (is_saved and self._has_head(topic)):
                continue
            if topics is None or topic in topics:
                named[topic] = name
        if not named:
            return ()
        with self._lock:
            for topic in named:
                self._giving[topic] = self._giving.get(topic, 0) + 1
            if named.keys() <= self._names.keys():
                self._save({})  # the store may have lost their rows
                return named
            new = self._add(named)
            self._unproven.update(new)
        self._report(new)
        return named

    def release(self, topics: Iterable[NamespaceId]) -> None:
        """End a `hold`; a new name of which no message was stored is forgotten."""
        unused = []
        with self._lock:
            for topic in topics:
                self._empty.discard(topic)
                if others := self._giving.pop(topic) - 1:
                    self._giving[topic] = others
                elif topic in self._unproven:
                    self._unproven.remove(topic)
                    unused.append(topic)
            if unused:
                self._forget(unused)

    def _by_id(self, names: Iterable[str]) -> dict[NamespaceId, str]:
        ids = self._ids
        return {ids.get(x) or topic_namespace(x): x for x in names if x in ids or is_name(x)}

    def sweep(self, *, refilling: bool = False) -> None:
        """Forget the names that had no head at this call and at the one before.

        The first call is a grace for a name that a peer has sent ahead of its messages. While the
        relay is ``refilling`` these may take any time, and catch-up brings them without a name.
        """
        stored = self._store.topics_with_heads()
        with self._lock:
            empty = self._names.keys() - stored - self._giving.keys()
            if refilling:
                empty -= self._expected
            self._forget(empty & self._empty)
            self._empty = empty & self._names.keys()
            self._expected = (self._expected & self._names.keys()) - stored

    def _add(self, named: Names) -> Names:
        new = {topic: name for topic, name in named.items() if topic not in self._names}
        self._save(new)
        for topic, name in new.items():
            self._added += 1
            self._names[topic], self._numbers[topic] = name, self._added
            self._ids[name] = topic
            self._sorted.add(name)
            self._log.append((self._added, topic))
        return new

    def _forget(self, topics: Iterable[NamespaceId]) -> None:
        """Forget those of some names that have no head or table, and are not configured."""
        configured = self._configured()
        kept = configured, self._store.tables
        gone = [x for x in topics if not (any(x in each for each in kept) or self._has_head(x))]
        if not gone:
            return
        self._save({}, gone)
        for topic in gone:
            self._sorted.remove(name := self._names.pop(topic))
            del self._numbers[topic], self._ids[name]
        if len(self._log) > 2 * len(self._names):
            self._log = [(number, topic) for topic, number in self._numbers.items()]

    def _save(self, new: Names, gone: Sequence[NamespaceId] = ()) -> None:
        try:
            if (generation := self._rows.generation()) != self._generation:
                new = {**self._names, **new}
            if new or gone:
                self._rows.write(new, gone)
            self._generation = generation
        except StoreError:  # the message's own write reports the fault
            self._generation = None

    def _report(self, new: Names) -> None:
        if new:
            self.learnt.notify(list(new.items()))

    # Listing.

    def matching(self, patterns: Iterable[TopicPattern], after: str, limit: int) -> list[str]:
        """Return the first ``limit`` names above ``after`` that match any pattern, in order."""
        with self._lock:
            merged = heapq.merge(*(self._sorted.matching(each, after) for each in patterns))
            return [name for name, _ in islice(groupby(merged), limit)]

    def under(self, prefixes: Iterable[str]) -> list[NamespaceId]:
        """Return the topics whose names begin with one of some prefixes."""
        with self._lock:
            return [self._ids[name] for each in prefixes for name in self._sorted.beginning(each)]

    def since(
        self, cursor: bytes, limit: int, patterns: Sequence[TopicPattern] = ()
    ) -> tuple[list[str], bytes, bool]:
        """Return names in the order of their addition, the next cursor, and whether more follow.

        A cursor that is empty or unknown lists from the start. Without patterns all names match.
        """
        known = cursor[:_EPOCH_BYTES] == self._epoch
        reached = int.from_bytes(cursor[_EPOCH_BYTES:][:8], "big") if known else 0
        with self._lock:
            at = bisect_right(self._log, reached, key=itemgetter(0))
            entries = self._log[at : at + (_SCANNED_MAX if patterns else limit)]
            last = self._log[-1][0] if self._log else 0
        found: list[str] = []
        for reached, topic in entries:
            name = self.name_of(topic) if self._numbers.get(topic) == reached else ""
            if name and (not patterns or any(each.matches(name) for each in patterns)):
                found.append(name)
                if len(found) == limit:
                    break
        return found, self._epoch + reached.to_bytes(8, "big"), reached < last

    def unnamed(self) -> set[NamespaceId]:
        """Return the topics that have messages and no name."""
        return {each for each in self._store.topics_with_messages() if each not in self._names}

    def expired(self) -> set[NamespaceId]:
        """Return the topics that are not configured, and whose messages have all gone."""
        store = self._store
        return store.topics_with_heads() - store.topics_with_messages() - self._configured().keys()

    def numbers(self) -> dict[str, int]:
        """Return how many topics are named and unnamed, and how many names found no room."""
        return {"named": len(self), "unnamed": len(self.unnamed()), "refused": self.refused}

    def heads(self, topic: NamespaceId, after: bytes = b"") -> Iterator[NamespaceHead]:
        """Yield the heads of a topic's lanes above ``after``, in the order of their ids."""
        limit = 16  # most topics have few lanes, and most callers need few
        while True:
            heads, after = self._store.heads(topic, after, limit)
            yield from heads
            if not after:
                return
            limit *= 4

    def describe(self, name: str) -> TopicInfo:
        """Return what the store has of a topic."""
        heads = list(self.heads(topic_namespace(name)))
        return TopicInfo(
            name,
            messages=self._store._records_in(heads),  # noqa: SLF001  no user needs it
            size_bytes=sum(each.size_bytes for each in heads),
            lanes=sum(each.messages > 0 for each in heads),
            last_timestamp=max((each.latest_timestamp for each in heads), default=0),
        )

    def with_bounds(self, topic: TopicInfo) -> TopicInfo:
        """Add a topic's time to live and its quota."""
        store, namespace = self._store, self.id_of(topic.name)
        settings = store.config.settings_of(namespace, topic.name)
        account = settings.shared_account or namespace
        return replace(
            topic,
            ttl_ms=settings.ttl_ms,
            quota_bytes=settings.quota_bytes,
            used_bytes=store._topics.used_bytes(account, topic.name),  # noqa: SLF001
        )
