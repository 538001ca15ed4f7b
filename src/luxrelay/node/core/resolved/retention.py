"""`TopicRetention`: how much of the past a relay still has of some topics; it reads no disk."""

from collections.abc import Collection

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.node.core.resolved.values import TopicCover, parsed
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import RelayStore


def deleted_topics(key: NamespaceId | str, names: TopicDirectory) -> TopicCover:
    """Return the topic or the pattern of a row in the store's record of deletions."""
    return (
        TopicCover.matching(parsed(key))
        if isinstance(key, str)
        else TopicCover(key, names.name_of(key))
    )


class TopicRetention:
    """Tells how much of some topics' past the relay still has; it is thread-safe."""

    def __init__(self, store: RelayStore, names: TopicDirectory) -> None:
        self._store, self._names = store, names

    def ttls_ms(self, topics: TopicCover) -> set[int]:
        """Return the times to live that occur among some topics."""
        config, rules = self._store.config, self._store.config.topic_rules
        if topics.id:
            found = {config.ttl_ms_of(topics.id, topics.name)}
        else:
            own = (x for x in rules.exempt if topics.includes(x, self._names.name_of(x)))
            found = {config.ttl_ms_of(topic_namespace(x), x) for x in self._samples(topics)}
            found.update(map(config.ttl_ms_of, own))
            under = (x for x in rules.prefixes if x.ttl_ms and parsed(topics.pattern).under(x.text))
            found.update(each.ttl_ms for each in under)
        return {min(each, config.retention_window_ms) for each in found or config.ttls_ms()[:1]}

    def _samples(self, topics: TopicCover) -> list[str]:
        """Return a name in each carried pattern; as a name, a wildcard matches no narrower one."""
        carried = (parsed(each.text) for each in self._store.config.topic_rules.patterns)
        return [x.text for x in map(parsed(topics.pattern).common, carried) if x is not None]

    def has_deleted(self, asked: Collection[TopicCover], since_ms: int) -> bool:
        """Return whether a message from a date on has expired or was evicted."""
        deleted = self._store._deliveries.deleted()  # noqa: SLF001  no user needs it
        keys = {key for (key, _), times in deleted.items() if times.expired_ms >= max(1, since_ms)}
        shared = [key for key in keys if isinstance(key, str)]
        if any(x.id in keys or any(self._is_in(x, key) for key in shared) for x in asked):
            return True
        patterns = [each for each in asked if not each.id]
        topics = (TopicCover(x, self._names.name_of(x)) for x in keys if not isinstance(x, str))
        return bool(patterns) and any(x.overlaps(each) for x in topics for each in patterns)

    def _is_in(self, topics: TopicCover, pattern: str) -> bool:
        """Return whether a pattern's row has the deletions of such topics that are forgotten."""
        rules = self._rules_of(topics) if topics.overlaps(TopicCover(pattern=pattern)) else ()
        return any(parsed(each).covers(parsed(pattern)) for each in rules)

    def _rules_of(self, topics: TopicCover) -> list[str]:
        rules = self._store.config.topic_rules
        if topics.id:
            return [] if topics.id in rules.exempt else [rules.pattern_of(topics.name)]
        return list(map(rules.pattern_of, self._samples(topics) or [""]))
