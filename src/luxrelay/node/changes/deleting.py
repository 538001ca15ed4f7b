"""Makes a relay's store obey the deletions that are in force; the functions block."""

from contextlib import suppress
from pathlib import Path

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import TIME_MAX_MS
from luxrelay.errors import GatewayError
from luxrelay.node.changes.effective import EffectiveTopics
from luxrelay.node.changes.file import read_changes
from luxrelay.node.changes.reductions import StoredTopics
from luxrelay.node.config.loading import parse_config
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.store import RelayStore
from luxrelay.node.store.cut_offs import CutOff, CutOffs


def refuse_deleted(store: RelayStore, hosted: HostedNamespaces, topics: EffectiveTopics) -> None:
    """Give the store the cut-offs, so that it takes no deleted message again."""

    def cut_off_of(topic: NamespaceId) -> CutOff:
        name = topics.names.get(topic) or hosted.name_of(topic) or store.tables.name_of(topic)
        return topics.cut_off(name)

    if topics.latest_cut_off_ms or store.config.cut_offs.latest_ms:
        store._topics.cut(CutOffs(topics.latest_cut_off_ms, cut_off_of))  # noqa: SLF001  no user needs it


def remove_deleted(
    store: RelayStore, before: EffectiveTopics, after: EffectiveTopics, now_ms: int
) -> None:
    """Remove the stored messages that the cut-offs cover, and all of a topic that goes now.

    A topic that went earlier loses only what its cut-off covers: a mistake in a file may have
    dropped the pattern that carried its later messages.
    """
    changes = store._topics  # noqa: SLF001  no user needs it
    ends, cleared = dict[NamespaceId, int](), list[NamespaceId]()
    for topic, name in StoredTopics.of(store).named(after) if after.has_deleted else ():
        is_deleted = _is_deleted(name, before, after)
        if is_deleted and after.is_gone(name):
            ends[topic] = TIME_MAX_MS
        elif name and (ended_ms := after.ended_ms(name, now_ms)):
            ends[topic] = ended_ms + 1
        # A table that stays in use drops its rows by their dates.
        if is_deleted and not after.settings(name, topic).keep_latest:
            cleared.append(topic)
    ends = {topic: end_ms for topic, end_ms in ends.items() if changes.has_before(topic, end_ms)}
    while ends and changes.is_moving:
        changes.move_some(now_ms)
    changes.expire_before(ends, now_ms)
    store._remove_expired_of(ends, now_ms)  # noqa: SLF001  no user needs it
    if cleared:
        store.tables.clear(cleared)


def count_deleted(store: RelayStore, data_dir: Path, now_ms: int) -> int:
    """Count the stored messages that a data folder's changes delete at the relay's next start.

    A tool does not remove them itself: it lacks the relay's file, which may spare some.
    """
    if not (in_force := read_changes(data_dir).in_force()):
        return 0
    defaults = parse_config('node.data_dir = "."', source="the defaults", base=data_dir, environ={})
    topics = EffectiveTopics(defaults, in_force, lambda _: False)
    named = StoredTopics.of(store).named(topics) if topics.has_deleted else ()
    ends = ((topic, topics.ended_ms(name, now_ms)) for topic, name in named if name)
    older_than = store._topics.older_than  # noqa: SLF001  no user needs it
    return sum(older_than(topic, end_ms, now_ms) for topic, end_ms in ends if end_ms)


def unfollow_deleted(
    hosted: HostedNamespaces, name: str, before: EffectiveTopics, after: EffectiveTopics
) -> None:
    """End a topic that the relay follows if it goes now, unless that opens it to all writers."""
    topic = topic_namespace(name)
    if (entry := hosted.entry(topic)) is None or not _is_deleted(name, before, after):
        return
    if not (entry.documents and (hosted.everything or hosted.matches(name))):
        with suppress(GatewayError, OSError):  # a later change may have configured it
            hosted.unfollow(topic)


def _is_deleted(name: str, before: EffectiveTopics, after: EffectiveTopics) -> bool:
    return after.cut_off(name).table_ms > before.cut_off(name).table_ms
