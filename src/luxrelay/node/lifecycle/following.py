"""What a running relay does when it begins or ends to follow a namespace."""

import logging
from contextlib import suppress

import trio

from luxrelay.gossip import topic_for_namespace
from luxrelay.node.assembly import Parts
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.folder import DataFolder
from luxrelay.node.logs import name_topics

log = field_log(logging.getLogger("luxrelay.node.assembly"))


def apply_followed(config: NodeConfig, parts: Parts, folder: DataFolder) -> None:
    """Keep names, policies and gossip in step with what is followed; call it on the loop."""
    token, driver = trio.lowlevel.current_trio_token(), parts.driver

    def publish_names() -> None:
        """Make the names of the topics known to the log and to ``luxrelay store``."""
        topics = [each.content_topic for each in parts.hosted.entries()]
        name_topics(topics)
        folder.name_topics(topics)

    def changed(entry: HostedNamespace, begins: bool) -> None:
        if begins and entry.content_topic:  # one that ends keeps its name, as its messages stay
            publish_names()
        # An open relay derives the default policy of a demanded topic until that is saved.
        is_derived = entry.origin == "demand" and config.following.carry == "open"
        if not is_derived and not (begins and entry.origin in {"file", "cluster"}):
            parts.policies.followed()
        parts.blobs.news.tell()  # payloads that only readers asked for so far may be fetched now
        topic = topic_for_namespace(config.network, entry.namespace_id)
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(driver.subscribe if begins else driver.unsubscribe, topic)
        log(
            logging.INFO,
            "follows a namespace" if begins else "stopped following a namespace",
            namespace=entry.namespace_id.hex(),
            origin=entry.origin,
        )

    parts.hosted.changed.subscribe(changed)
    publish_names()
