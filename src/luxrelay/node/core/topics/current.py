"""`CurrentTopics`: the settings of a relay's topics, which change while it runs."""

from typing import TYPE_CHECKING

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.node.store.topic_rules import TopicRule
from luxrelay.node.store.topic_settings import TopicSettings, settings_of

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NamespaceEntry, NodeConfig


class CurrentTopics:
    """Holds the settings of a relay's topics, which change while it runs.

    Any thread may read it; ask at each use, or subscribe.
    """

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

    def configured(self, topic: NamespaceId, name: str) -> TopicSettings:
        """Return the settings that the files and changes give a topic, without the defaults."""
        return settings_of(self.config.topic_rules, TopicRule(""), topic, name)

    def keeps_latest(self, name: str) -> bool:
        """Return whether a topic has a table."""
        return bool(self.configured(topic_namespace(name), name).keep_latest)

    def replace(self, config: NodeConfig) -> None:
        """Take other topics; one thread at a time."""
        queues = {x.content_topic: x.queue_groups for x in config.namespaces if x.queue_groups}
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
