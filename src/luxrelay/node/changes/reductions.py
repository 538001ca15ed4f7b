"""What other settings of topics would take from the messages that a relay stores."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from luxrelay.base.settings.units import duration_text, size_text
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import SubjectKind
from luxrelay.node.config.namespaces import TopicDeletion
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.topics.current import CurrentTopics
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import RelayStore
from luxrelay.node.store.config import with_names
from luxrelay.node.store.maintenance.topic_changes import TopicBounds, bounds_under


class Reduction(NamedTuple):
    """How one topic with stored messages would keep less."""

    topic: NamespaceId
    how: str
    is_deleted: bool = False
    ttl_ms: int = 0
    """The new one, if it is shorter."""
    evicted_share: float = 0.0
    """Of its bytes, those above the new quota."""
    keys: int = 0
    """Of its table, if that goes."""


@dataclass(frozen=True, slots=True)
class StoredTopics:
    """The topics that have messages or a table."""

    _sizes: Mapping[NamespaceId, int]
    _keys: Mapping[NamespaceId, int]
    _names: Mapping[NamespaceId, str]
    _is_followed: Callable[[NamespaceId], bool]
    """Whether the relay carries a topic whatever its configuration says."""

    @classmethod
    def of(cls, store: RelayStore, is_followed: Callable[[NamespaceId], bool]) -> StoredTopics:
        """Return those of a store now; blocks."""
        changes = store._topics  # noqa: SLF001  no user needs it
        tables = [each for each in store.tables if each.state.keys]
        names = {**changes.names(), **{each.topic: each.state.name for each in tables}}
        return cls(changes.sizes(), {x.topic: x.state.keys for x in tables}, names, is_followed)

    def assuming(self, names: Iterable[str], config: NodeConfig) -> StoredTopics:
        """Return them with those of some topics or patterns that are carried, as if they had data.

        As a name, a pattern stands for its topics that no narrower one matches.
        """
        own, named = CurrentTopics(config).entries, {topic_namespace(x): x for x in names}
        carried = {
            topic: name
            for topic, name in named.items()
            if topic in own or self._is_followed(topic) or config.topic_rules.matches(name)
        }
        none = dict.fromkeys(carried, 0)
        sizes, keys = {**none, **self._sizes}, {**none, **self._keys}
        return StoredTopics(sizes, keys, {**self._names, **carried}, self._is_followed)

    def reductions(self, before: NodeConfig, after: NodeConfig) -> list[Reduction]:
        """Return those from one configuration to another."""
        if not (self._sizes or self._keys):
            return []
        old, new = self._bounds(before), self._bounds(after)
        old_groups, new_groups = _queue_groups(before), _queue_groups(after)
        doomed = self.doomed(before, after)
        used = Counter[NamespaceId]()
        for topic, size_bytes in self._sizes.items():
            used[new(topic).account] += size_bytes
        found = [
            Reduction(topic, "the topic is deleted", is_deleted=True, keys=self._keys.get(topic, 0))
            for topic in sorted(doomed)
        ]
        kept = CurrentTopics(before).keeps_latest, CurrentTopics(after).keeps_latest
        for topic, keys in self._keys.items():
            if topic not in doomed and kept[0](name := self._names[topic]) and not kept[1](name):
                found.append(Reduction(topic, f"its table of {keys:,} keys goes after a week"))
        for topic in (each for each in self._sizes if each not in doomed):
            groups, earlier = new_groups.get(topic), old_groups.get(topic)
            if reduction := _narrowed(topic, old(topic), new(topic), used):
                found.append(reduction)
            elif groups and not (earlier and earlier <= groups):
                how = f"a full queue deletes what {', '.join(sorted(groups))} has finished"
                found.append(Reduction(topic, how))
        return found

    def doomed(self, before: NodeConfig, after: NodeConfig) -> dict[NamespaceId, TopicDeletion]:
        """Return the topics that are deleted from one configuration to another."""
        new = {
            subject: each
            for subject, each in after.deletions.items()
            if each.time_ms > before.deletions.get(subject, TopicDeletion(0, True)).time_ms
        }
        if not new:
            return {}
        deletion_of = CurrentTopics(replace(after, deletions=new)).deletion_of
        own = {topic_namespace(x.name): x.name for x in new if x.kind is SubjectKind.TOPIC}
        names = {k: x for k, x in self._names.items() if not self._is_followed(k)} | own
        stored = (x for x in (*self._sizes, *self._keys) if x in names)
        return {topic: each for topic in stored if (each := deletion_of(names[topic]))}

    def _bounds(self, config: NodeConfig) -> Callable[[NamespaceId], TopicBounds]:
        return bounds_under(with_names(store_config_of(config), lambda: self._names)[0])


def _queue_groups(config: NodeConfig) -> dict[NamespaceId, set[str]]:
    return {each.namespace_id: set(each.queue_groups) for each in config.namespaces}


def _narrowed(
    topic: NamespaceId, old: TopicBounds, new: TopicBounds, used: Mapping[NamespaceId, int]
) -> Reduction | None:
    reasons, ttl_ms, share = [], 0, 0.0
    if new.ttl_ms < old.ttl_ms:
        ttl_ms = new.ttl_ms
        reasons.append(f"it keeps them {duration_text(ttl_ms)}, not {duration_text(old.ttl_ms)}")
    joins_others = new.account not in {old.account, topic}
    if new.evicts and (not old.evicts or new.quota_bytes < old.quota_bytes or joins_others):
        share = max(0.0, 1 - new.quota_bytes / max(1, used[new.account]))
        reasons.append(f"it evicts the oldest above {size_text(new.quota_bytes)}")
    if not reasons:
        return None
    return Reduction(topic, " and ".join(reasons), ttl_ms=ttl_ms, evicted_share=share)
