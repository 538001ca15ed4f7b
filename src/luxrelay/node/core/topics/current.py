"""`CurrentTopics`: the settings of a relay's topics, which change while it runs."""

from typing import TYPE_CHECKING

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import ChangeSubject, SubjectKind
from luxrelay.bus.topics.patterns import TopicPattern

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NamespaceEntry, NodeConfig
    from luxrelay.node.config.namespaces import TopicDeletion


class CurrentTopics:
    """Any thread may read it; ask at each use, or subscribe."""

    def __init__(self, config: NodeConfig) -> None:
        self.config = config
        """That of the start, with the topics and patterns of now."""
        self.entries: dict[NamespaceId, NamespaceEntry] = {}
        self.queues: dict[str, tuple[str, ...]] = {}
        """The groups of each queue; always the same object."""
        self.with_tables: tuple[str, ...] = ()
        """The names and patterns that have ``keep_latest``."""
        self.changed: Observers[()] = Observers()
        self.replace(config)

    def keeps_latest(self, name: str) -> bool:
        """Return whether a topic has a table."""
        entry = self.entries.get(topic_namespace(name))
        choices = [entry.keep_latest] if entry else []
        choices += (each.keep_latest for each in self.config.topic_rules.matches(name))
        return next((each for each in choices if each is not None), False)

    def deletion_of(self, name: str) -> TopicDeletion | None:
        """Return a topic's last deletion: its own, or that of the only pattern that carried it."""
        config = self.config
        if not config.deletions:
            return None
        found = [config.deletions.get(ChangeSubject(SubjectKind.TOPIC, name))]
        if topic_namespace(name) not in self.entries:
            carriers = {each.text for each in config.topic_rules.matches(name)}
            found += (
                x for y, x in self._deleted_patterns if carriers <= {y.text} and y.matches(name)
            )
        return max(filter(None, found), default=None)

    def replace(self, config: NodeConfig) -> None:
        """Take other topics; one thread at a time."""
        queues = {x.content_topic: x.queue_groups for x in config.namespaces if x.queue_groups}
        self._deleted_patterns = [
            (TopicPattern.parse(subject.name), each)
            for subject, each in config.deletions.items()
            if subject.kind is SubjectKind.PATTERN
        ]
        self.config = config
        self.entries = {each.namespace_id: each for each in config.namespaces}
        self.with_tables = (
            *(each.content_topic for each in config.namespaces if each.keep_latest),
            *(each.text for each in config.topic_rules.patterns if each.keep_latest),
        )
        self.queues.update(queues)
        for topic in self.queues.keys() - queues.keys():
            del self.queues[topic]
        self.changed.notify()
