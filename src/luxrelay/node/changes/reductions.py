"""What a relay would lose of its stored messages, from one set of effective settings to another."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from luxrelay.base.settings.units import duration_text, size_text
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import TIME_MAX_MS
from luxrelay.node.changes.effective import EffectiveTopics
from luxrelay.node.store import RelayStore
from luxrelay.node.store.topic_settings import TopicSettings

_CLOCKS_MS: Final = 5_000
"""A cut-off that another relay has dated may be this far ahead of what has expired here."""


class Reduction(NamedTuple):
    """How one topic with stored messages would keep less."""

    topic: NamespaceId
    how: str
    until_ms: int = 0
    """The messages that are dated up to this time go at once."""
    evicted_share: float = 0.0
    """The share of the topic's bytes that exceeds the new quota."""


@dataclass(frozen=True, slots=True)
class StoredTopics:
    """The topics that have messages or a table."""

    _sizes: Mapping[NamespaceId, int]
    _keys: Mapping[NamespaceId, int]
    _names: Mapping[NamespaceId, str]

    @classmethod
    def of(cls, store: RelayStore) -> StoredTopics:
        """Return those of a store now; blocks."""
        changes = store._topics  # noqa: SLF001  no user needs it
        tables = [each for each in store.tables if each.state.keys]
        names = {**changes.names(), **{each.topic: each.state.name for each in tables}}
        return cls(changes.sizes(), {x.topic: x.state.keys for x in tables}, names)

    def assuming(self, names: Iterable[str], topics: EffectiveTopics) -> StoredTopics:
        """Return them with those of some topics or patterns that are carried, as if they had data.

        As a name, a pattern stands for its topics that no narrower one matches.
        """
        carried = {topic_namespace(name): name for name in names if topics.is_carried(name)}
        none = dict.fromkeys(carried, 0)
        return StoredTopics(
            none | dict(self._sizes), none | dict(self._keys), {**self._names, **carried}
        )

    def named(self, topics: EffectiveTopics) -> Iterator[tuple[NamespaceId, str]]:
        """Yield each with its name, which is empty if it is not known."""
        own = topics.config.topic_rules.own
        for topic in sorted({*self._sizes, *self._keys}):
            name = self._names.get(topic) or topics.names.get(topic)
            yield topic, name or (own[topic].text if topic in own else "")

    def reductions(
        self, before: EffectiveTopics, after: EffectiveTopics, now_ms: int
    ) -> list[Reduction]:
        """Return how the topics keep less under other settings."""
        names = dict(self.named(after))
        settings = {topic: after.settings(name, topic) for topic, name in names.items()}
        used = Counter[NamespaceId]()
        for topic, size_bytes in self._sizes.items():
            used[settings[topic].shared_account or topic] += size_bytes
        found = []
        for topic, name in names.items():
            old, new = before.settings(name, topic), settings[topic]
            losses = [*self._by_date(topic, name, before, after, now_ms)]
            if not losses:
                losses += self._of_table(topic, old, new)
                if topic in self._sizes:
                    losses += _of_log(topic, old, new, used[new.shared_account or topic], now_ms)
            if losses:
                how = " and ".join(each.how for each in losses)
                until_ms = max(each.until_ms for each in losses)
                found.append(Reduction(topic, how, until_ms, max(x.evicted_share for x in losses)))
        return found

    def _by_date(
        self,
        topic: NamespaceId,
        name: str,
        before: EffectiveTopics,
        after: EffectiveTopics,
        now_ms: int,
    ) -> Iterator[Reduction]:
        old, new = before.cut_off(name), after.cut_off(name)
        if old == new or before.is_gone(name):
            return
        if new.table_ms > old.table_ms:
            keys = self._keys.get(topic, 0)
            how = "the topic is deleted" + f", with its table of {keys:,} keys" * bool(keys)
            yield Reduction(topic, how, TIME_MAX_MS if after.is_gone(name) else new.log_ms)
        elif topic in self._sizes:
            expired_ms = now_ms - before.settings(name, topic).ttl_ms + _CLOCKS_MS
            if new.log_ms > max(old.log_ms, expired_ms):
                yield Reduction(topic, "a shorter retention has ended its older ones", new.log_ms)

    def _of_table(
        self, topic: NamespaceId, old: TopicSettings, new: TopicSettings
    ) -> Iterator[Reduction]:
        if topic in self._keys and old.keep_latest and not new.keep_latest:
            yield Reduction(topic, f"its table of {self._keys[topic]:,} keys goes after a week")


def _of_log(
    topic: NamespaceId, old: TopicSettings, new: TopicSettings, used_bytes: int, now_ms: int
) -> Iterator[Reduction]:
    if new.ttl_ms < old.ttl_ms:
        how = f"it keeps them {duration_text(new.ttl_ms)}, not {duration_text(old.ttl_ms)}"
        yield Reduction(topic, how, now_ms - new.ttl_ms)
    joins_others = new.shared_account not in {old.shared_account, None}
    is_sooner = new.quota_bytes < old.quota_bytes or joins_others
    if _gives_up(new) and (is_sooner or not _gives_up_no_more(new, old)):
        share = max(0.0, 1 - new.quota_bytes / max(1, used_bytes))
        yield Reduction(topic, f"{_gives_up(new)} above {size_text(new.quota_bytes)}", 0, share)


def _gives_up(settings: TopicSettings) -> str:
    """Return what a full topic deletes; empty for nothing."""
    if groups := ", ".join(sorted(settings.queue_groups)):
        return f"a full queue deletes what {groups} has finished"
    return "it evicts the oldest" if settings.evicts else ""


def _gives_up_no_more(new: TopicSettings, old: TopicSettings) -> bool:
    """Return whether a full topic deletes only messages that it deleted before too."""
    return old.evicts or (bool(old.queue_groups) and set(old.queue_groups) <= set(new.queue_groups))
