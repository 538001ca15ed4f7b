"""Find the stored messages that a start with another configuration would delete early.

It also finds the limits that a longer time to live would reach at the present rate.

It reads heads and names, not messages, so it is quick on a large store and beside a running relay.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

from luxrelay.base.settings.units import duration_text, size_text
from luxrelay.bus import NamespaceId
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig, WhenFull, with_names
from luxrelay.node.store.durability.folder import DATABASE
from luxrelay.node.store.ledger import read_state
from luxrelay.node.store.maintenance.beside_writer import open_beside_writer
from luxrelay.node.store.maintenance.ttl import recorded_ttls
from luxrelay.node.store.maintenance.upgrade import open_for_reading
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.quotas import QuotaAccounts
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.room import crowds_bytes, crowds_lanes
from luxrelay.node.store.topic_rows import read_names

_SHOWN_MAX: Final = 3
"""Topics that a warning names."""


def early_deletions(
    path: Path, config: RelayStoreConfig, configured: Mapping[NamespaceId, str], now_ms: int
) -> list[str]:
    """Return a line for each setting that would delete messages of the store in ``path``.

    ``configured`` has the names that the configuration gives.

    Raises:
        StoreError: the store cannot be read.

    """
    return _ask(path, config, configured, lambda x: [*x.shortened(), *x.aged(now_ms), *x.evicted()])


def stored_topics(
    path: Path, config: RelayStoreConfig, configured: Mapping[NamespaceId, str]
) -> Mapping[str, int]:
    """Return the number of messages of each topic with a name; otherwise as `early_deletions`."""
    return _ask(path, config, configured, _Forecast.topics)


def reduced_topics(path: Path, config: RelayStoreConfig) -> set[str]:
    """Return the topics that get too low a quota, or a shorter life; see `early_deletions`."""
    return _ask(path, config, {}, _Forecast.reduced)


def evicting_topics(
    path: Path, config: RelayStoreConfig, configured: Mapping[NamespaceId, str], now_ms: int
) -> str:
    """Describe the topics that have been evicting, and refuse only as the store does."""
    return _ask(path, config, configured, lambda x: x.evicting(now_ms))


def outgrowing_topics(
    path: Path, config: RelayStoreConfig, configured: Mapping[NamespaceId, str]
) -> str:
    """Describe the topics that a longer life would fill, and that refuse only as the store does."""
    return _ask(path, config, configured, _Forecast.outgrowing)


def crowding_topics(
    path: Path, config: RelayStoreConfig, configured: Mapping[NamespaceId, str]
) -> str:
    """Describe the topics whose new senders would use up the lanes with a longer life."""
    return _ask(path, config, configured, _Forecast.crowding)


def _ask[Answer](
    path: Path,
    config: RelayStoreConfig,
    configured: Mapping[NamespaceId, str],
    question: Callable[[_Forecast], Answer],
) -> Answer:
    def attempt() -> Answer:
        folder, database = open_for_reading(path, config)
        try:
            return question(_Forecast(database, config, configured))
        finally:
            database.close()
            folder.release()

    return open_beside_writer(path / DATABASE, attempt)


class _Forecast:
    def __init__(
        self, database: Database, config: RelayStoreConfig, configured: Mapping[NamespaceId, str]
    ) -> None:
        self._database = database
        stored = read_names(database)
        self._before = recorded_ttls(database, stored)
        self._config, _ = with_names(config, lambda: stored)
        self._names = {**stored, **configured}
        rows = database.scan(layout.NAMESPACES, b"", b"")
        self._states = [read_state(database, *row) for row in rows]
        self._lanes = [each for each in self._states if each.messages]

    def topics(self) -> Mapping[str, int]:
        found = Counter[str]()
        for lane in self._lanes:
            if name := self._names.get(lane.parent):
                found[name] += lane.messages
        return found

    def shortened(self) -> Iterator[str]:
        changes: dict[tuple[int, int], list[NamespaceState]] = {}
        for lane in self._lanes:
            old, new = self._before.ttl_ms_of(lane.parent), self._config.ttl_ms_of(lane.parent)
            if new < old:
                changes.setdefault((old, new), []).append(lane)
        for (old, new), lanes in sorted(changes.items()):
            yield (
                f"ttl_ms falls from {duration_text(old)} to {duration_text(new)} for "
                f"{self._described(lanes)}: SIGHUP or the next start deletes those that are older"
            )

    def aged(self, now_ms: int) -> Iterator[str]:
        """Warn of restored messages that outlive the retention window."""
        tables = (self._database.table(x) for x in self._database.names if x.startswith("slice-"))
        oldest = (row for table in tables for row in islice(table.scan(b"", b"", layout.TIMES), 1))
        timestamps = [
            layout.read_u64(key) for key, value in oldest if layout.read_u64(value) > now_ms
        ]
        if min(timestamps, default=now_ms) <= self._config.cutoff_ms(now_ms):
            yield (
                "the store has unexpired messages that are older than "
                f"{duration_text(self._config.retention_window_ms)}: "
                "the relay deletes them unless a ttl_ms covers their age"
            )

    def reduced(self) -> set[str]:
        old, new = self._before.ttl_ms_of, self._config.ttl_ms_of
        shorter = (x for x in self._lanes if new(x.parent) < old(x.parent))
        return {
            name for x in (*self._above_quota(), *shorter) if (name := self._names.get(x.parent))
        }

    def _above_quota(self) -> list[NamespaceState]:
        config, quotas = self._config, QuotaAccounts(self._config)
        accounts: dict[NamespaceId, list[NamespaceState]] = {}
        for lane in self._lanes:
            accounts.setdefault(quotas.account_of(lane.namespace_id, lane.parent), []).append(lane)
        return [
            lane
            for account, lanes in accounts.items()
            if config.evicts(account) and _size_bytes(lanes) > quotas.quota(account)
            for lane in lanes
        ]

    def evicted(self) -> Iterator[str]:
        config = self._config
        if over := self._above_quota():
            yield (
                f"quota_bytes or store.namespace_quota_bytes is too low for {self._described(over)}"
                ": the relay evicts the oldest"
            )
        if config.when_full is WhenFull.REFUSE:
            return
        queued = (x for x in self._lanes if x.parent in config.queues)
        routes = partial(self._database.get, layout.META)
        partners = [x for x in queued if routes(layout.ROUTES_PREFIX + x.namespace_id)]
        extra = min(_size_bytes(partners), config.max_storage_bytes // 2)  # as in `QuotaAccounts`
        if (size_bytes := _size_bytes(self._lanes)) > config.max_storage_bytes + extra:
            yield (
                f"store.max_storage_bytes is below the {size_text(size_bytes)} that are stored: "
                "the relay evicts the oldest messages"
            )

    def evicting(self, now_ms: int) -> str:
        config, quotas = self._config, QuotaAccounts(self._config)
        chosen = {*config.topic_choices, *config.queues}
        topics = {
            each.parent
            for each in self._states
            # The last messages that the lane has lost were evicted, and would still be there.
            if 0 < each.floor <= each.evicted
            and each.floor_ms + self._before.ttl_ms_of(each.parent) > now_ms
            and quotas.account_of(each.namespace_id, each.parent) not in chosen
        }
        return self._listed(sorted(topics))

    def outgrowing(self) -> str:
        config, quotas = self._config, QuotaAccounts(self._config)
        sizes = Counter[NamespaceId]()
        growing: dict[NamespaceId, set[NamespaceId]] = {}
        for lane in self._lanes:
            account = quotas.account_of(lane.namespace_id, lane.parent)
            if config.evicts(account) or account in config.queues:  # these make room
                continue
            growth = self._growth(lane)
            sizes[account] += round(lane.size_bytes * growth)
            if growth > 1 and account not in config.topic_choices:
                growing.setdefault(account, set()).add(lane.parent)
        full = [x for x in growing if crowds_bytes(sizes[x], quotas.quota(x) - sizes[x])]
        total = sum(min(size, quotas.quota(x)) for x, size in sizes.items())
        if not full and crowds_bytes(total, config.max_storage_bytes - total):
            full = list(growing)
        if not full:
            return ""
        topics = sorted({topic for account in full for topic in growing[account]})
        return f"{self._listed(topics)} would grow to {size_text(sum(sizes[x] for x in full))}"

    def crowding(self) -> str:
        added: dict[NamespaceId, float] = {}
        for lane in self._lanes:
            # A lane that has outlived a message belongs to a lasting sender, and stays one lane.
            if not lane.floor and (growth := self._growth(lane)) > 1:
                added[lane.parent] = added.get(lane.parent, 0) + growth - 1
        lanes = len(self._lanes) + round(sum(added.values()))
        if not added or not crowds_lanes(lanes, 0, self._config.namespaces_max - lanes):
            return ""
        topics = sorted(added, key=lambda x: (-added[x], x))
        return f"new senders of {self._listed(topics)} would bring the store to {lanes:,} lanes"

    def _growth(self, lane: NamespaceState) -> float:
        """Return how many times as long a lane's messages will stay; at least 1."""
        old = self._before.ttl_ms_of(lane.parent)
        return max(self._config.ttl_ms_of(lane.parent) / old, 1) if old else 1

    def _listed(self, topics: Sequence[NamespaceId]) -> str:
        shown = ", ".join(self._names.get(x) or x.hex() for x in topics[:_SHOWN_MAX])
        return shown + f" and {len(topics) - _SHOWN_MAX:,} more topics" * (len(topics) > _SHOWN_MAX)

    def _described(self, lanes: list[NamespaceState]) -> str:
        topics: Counter[NamespaceId] = Counter()
        for lane in lanes:
            topics[lane.parent] += lane.messages
        shown = self._listed([topic for topic, _ in topics.most_common()])
        size = size_text(_size_bytes(lanes))
        return f"{topics.total():,} stored messages ({size}) of {shown}"


def _size_bytes(lanes: list[NamespaceState]) -> int:
    return sum(each.size_bytes for each in lanes)
