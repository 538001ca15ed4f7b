"""Chooses when the head of a lane without messages leaves the memory, and when the disk.

An empty head counts against no limit on lanes. It goes through three stages:

1. *Listed*: it is in memory, and readers learn their gaps from it. It stays until its newest
   message has expired everywhere, unless there are too many. A few stay longer, so that a relay
   with a few lasting senders knows every gap however long a reader was away. A queue's head with a
   hole stays exactly until that expiry, because a partner may still bring those jobs.
2. *Unlisted*: it is on disk, where only a lookup by its id finds it. A lane that was evicted or
   released may still have messages at a peer, and the head keeps them from being fetched again.
3. *Cached*: the same row, once its newest message has expired everywhere. It only spares a
   returning sender's readers a gap, and is deleted when the cache is full.

The rows on disk have no order by age. A sweep reads them in the order of their ids, which are
hashes, and deletes the oldest of each chunk; this approximates oldest first without an index.

Source: retention document, "Edge Cases"; LP-6411, "Replay Protection".
"""

from collections.abc import Iterator
from heapq import nsmallest
from itertools import chain, filterfalse, islice
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.ledger import Ledger, read_state
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.quotas import low_water
from luxrelay.node.store.rocks import Database

LASTING_MAX: Final = 1_000
"""Heads that stay listed after they have expired everywhere; at most a tenth of the lanes."""
CACHE_PER_LANE: Final = 10
"""The cache's size, as a multiple of the limit on lanes."""
UNLISTED_PER_CACHED: Final = 10
"""At this multiple of ``forgotten_max`` heads are deleted early, which may cause repeats."""
_DROPPED_SHARE: Final = 4
"""A sweep deletes at most one of this many rows, so that it has a choice."""
_WORTH_SHARE: Final = 16
"""The scan stops after a chunk in which fewer than one in this many rows can be deleted."""


class EmptyHeads:
    """Chooses the heads to unlist or delete; the writer calls it under its lock."""

    def __init__(self, database: Database, ledger: Ledger, config: RelayStoreConfig) -> None:
        self._database = database
        self._ledger = ledger
        self._config = config
        self._listed_max = config.listed_heads_max() - config.namespaces_max
        self._lasting_max = config.lasting_heads_max or min(
            LASTING_MAX, config.namespaces_max // 10
        )
        self._cached_max = min(config.forgotten_max, CACHE_PER_LANE * config.namespaces_max)
        self._cursor = b""

    @property
    def too_many(self) -> bool:
        """Whether more empty heads are listed than may be."""
        return len(self._ledger.empty) > self._listed_max

    def to_unlist(self, now_ms: int | None, limit: int) -> list[NamespaceState]:
        """Return up to ``limit`` heads, longest empty first; with None, only to make room."""
        empty = self._ledger.empty
        states = (x for x in map(self._ledger.states.__getitem__, empty) if not self._guards(x))
        if self.too_many:
            in_turn = chain(filterfalse(self._awaits_jobs, states), self._awaiting())
            return list(islice(in_turn, min(limit, len(empty) - low_water(self._listed_max))))
        if now_ms is None:
            return []
        overdue = [each for each in self._awaiting() if self._is_dispensable(each, now_ms)]
        if overdue or len(empty) <= self._lasting_max:
            return overdue[:limit]
        expired = (each for each in states if self._is_dispensable(each, now_ms))
        found = list(islice(expired, limit + self._lasting_max))
        return found[: max(0, len(found) - self._lasting_max)]

    def to_drop(self, now_ms: int, limit: int) -> tuple[list[NamespaceId], bool]:
        """Read ``limit`` more unlisted heads; return those to delete, and whether to continue."""
        count = self._ledger.forgotten
        if (excess := count - self._cached_max) <= 0:
            return [], False
        database, family = self._database, layout.FORGOTTEN
        start = self._cursor + b"\x00"
        around = chain(database.scan(family, start, b""), database.scan(family, b"", start))
        states = [read_state(database, *row) for row in islice(around, limit)]
        self._cursor = states[-1].namespace_id if states else b""
        if count <= UNLISTED_PER_CACHED * self._config.forgotten_max:
            free = [each for each in states if self._is_dispensable(each, now_ms)]
        else:
            free = states
        most = min(excess, -(-len(states) // _DROPPED_SHARE))
        chosen = nsmallest(most, free, key=lambda each: each.newest_ms)
        more = 0 < len(chosen) < excess and _WORTH_SHARE * len(free) >= len(states)
        return [each.namespace_id for each in chosen], more

    def _awaiting(self) -> Iterator[NamespaceState]:
        ledger = self._ledger
        names = sorted(ledger.empty.keys() & ledger.released.lanes)
        yield from filter(self._awaits_jobs, map(ledger.states.__getitem__, names))

    def _awaits_jobs(self, state: NamespaceState) -> bool:
        is_of_queue = state.parent in self._config.queues and state.namespace_id != state.parent
        has_ranges = state.namespace_id in self._ledger.released.lanes
        return is_of_queue and has_ranges and state.latest > state.contiguous

    def _guards(self, state: NamespaceState) -> bool:
        """Whether it is a topic's own row with the watermark that its listed lanes start from."""
        is_topic = state.namespace_id == state.parent
        return is_topic and state.watermark is not None and self._ledger.topics[state.parent] > 1

    def _is_dispensable(self, state: NamespaceState, now_ms: int) -> bool:
        topic, rules = state.parent, self._config.topic_rules
        configured = topic in rules.exempt or not rules.patterns
        if configured and state.namespace_id == topic and state.watermark is not None:
            return False  # an archive has asked for this topic, and is owed its future messages
        return state.newest_ms <= self._ledger.horizons.expired_everywhere_ms(topic, now_ms)
