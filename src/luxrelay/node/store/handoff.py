"""`Holds`: the topics whose lanes wait for an archive before it has seen them.

A watermark is a lane's own, so it cannot protect a topic that appears while the archive is down. A
hold names topics instead: ``all``, ``pattern:`` and a pattern, or ``parent:`` and an id as hex.
Each of their lanes counts as having a watermark of 0 until it gets one. A hold takes one row
however many topics it covers, and stays until it is dropped. A pattern covers a topic once its name
is known.

Messages that are kept for an archive stay 30 days at most, or for the longest ``ttl_ms`` if that is
more.

Source: decision J8.
"""

import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from luxrelay.base.parsing.text import clean
from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.errors import BusArgumentError, StoreArgumentError
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.topic_rows import read_names

HOLDS_MAX: Final = 4_096
ALL: Final = "all"


class Holds:
    """The set of held topics and patterns; thread-safe, and only `change` does I/O."""

    def __init__(self) -> None:
        self.since_ms: Mapping[str, int] = {}
        """The holds, each with the time at which it was added."""
        self._patterns: PatternIndex[str] = PatternIndex()
        self._parents: frozenset[bytes] = frozenset()
        self._matched: set[NamespaceId] = set()
        """The named topics that a pattern covers; one leaves with its name."""
        self._lock = threading.Lock()

    def load(self, database: Database) -> None:
        """Read the holds; a damaged row is left out, and the archive's next run adds it again."""
        found, prefix = {}, layout.HOLD_PREFIX
        for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
            with suppress(UnicodeDecodeError, StoreArgumentError):
                found[_checked(key.removeprefix(prefix).decode())] = int.from_bytes(value, "big")
        self._adopt(database, found)

    def covers(self, topic: NamespaceId) -> bool:
        """Return whether the lanes of a topic wait for an archive."""
        return topic in self._matched or topic in self._parents or ALL in self.since_ms

    def covered_since_ms(self, parents: Sequence[bytes], patterns: Sequence[str]) -> int | None:
        """Return since when these topics, or with neither all, are covered; else None."""
        own = [*(f"parent:{x.hex()}" for x in parents), *(f"pattern:{x}" for x in patterns)]
        since_ms = self.since_ms
        if own and all(each in since_ms for each in own):
            return max(since_ms[each] for each in own)
        return since_ms.get(ALL)

    def note_names(self, names: Mapping[NamespaceId, str], gone: Iterable[NamespaceId]) -> None:
        """Match new topic names, and forget the topics that the store no longer has."""
        with self._lock:
            if self._patterns:
                self._matched.update(x for x, name in names.items() if self._patterns.match(name))
                self._matched.difference_update(gone)

    def change(
        self, database: Database, add: Sequence[str], drop: Sequence[str], now_ms: int
    ) -> None:
        """Durably add and drop holds; writes nothing if that changes none.

        Raises:
            StoreArgumentError: one is malformed, or there would be more than `HOLDS_MAX`.
            StoreError: the disk refused the write.

        """
        added, dropped = set(map(_checked, add)), set(map(_checked, drop))
        with self._lock:
            before = self.since_ms
            after = {x: before.get(x, now_ms) for x in (before.keys() | added) - dropped}
            if len(after) > HOLDS_MAX:
                what, hint = f"a store keeps {HOLDS_MAX:,} holds at most", "drop some"
                raise StoreArgumentError(what, where="holds", hint=hint)
            if after == before:
                return
            batch = database.batch()
            for hold in before.keys() - after.keys():
                batch.delete(layout.META, layout.HOLD_PREFIX + hold.encode())
            for hold in after.keys() - before.keys():
                batch.put(layout.META, layout.HOLD_PREFIX + hold.encode(), layout.u64(now_ms))
            database.write(batch)
            database.sync()
            self._adopt(database, after)

    def _adopt(self, database: Database, since_ms: Mapping[str, int]) -> None:
        patterns, parents = PatternIndex[str](), set[bytes]()
        for kind, _, value in (each.partition(":") for each in since_ms):
            if kind == "pattern":
                patterns.add(TopicPattern.parse(value), value)
            elif kind == "parent":
                parents.add(bytes.fromhex(value))
        names = read_names(database) if patterns else {}
        self._matched = {topic for topic, name in names.items() if patterns.match(name)}
        self.since_ms, self._patterns, self._parents = since_ms, patterns, frozenset(parents)


def _checked(hold: str) -> str:
    """Return a hold in the canonical form in which it is stored."""
    kind, _, value = hold.partition(":")
    with suppress(BusArgumentError, ValueError):
        if kind == "pattern":
            return f"pattern:{TopicPattern.parse(value).text}"
        if kind == "parent" and len(topic := bytes.fromhex(value)) == c.NAMESPACE_BYTES:
            return f"parent:{topic.hex()}"
    if hold != ALL:
        hint = "give all, pattern:/fleet/**, or parent: and 40 hex digits"
        raise StoreArgumentError(f"{clean(hold, 80)!r} is not a hold", where="holds", hint=hint)
    return hold
