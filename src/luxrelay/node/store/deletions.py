"""`Deletions`: for each topic, the newest date and the latest arrival of what has been deleted.

A peer that was away cannot be offered those messages, and must learn that it may lack some. The
times are written with the deletion itself, under ``deleted/``. A topic's rows stay while it has a
listed head or is configured, and then join those of its pattern, so the table is bounded.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.rocks import Database, RowBatch
from luxrelay.node.store.routes import AcceptedBy

_TIMES: Final = Struct(">QQQ")

DeletedKey = tuple[NamespaceId | str, AcceptedBy]
"""A topic or a pattern, and who has accepted the messages."""


class DeletedTimes(NamedTuple):
    """The maxima over some deleted messages, Unix milliseconds."""

    newest_ms: int = 0
    arrived_ms: int = 0
    expired_ms: int = 0
    """The newest date of those that went for their age or for room, and not by an erasure."""


def widen(table: dict[DeletedKey, DeletedTimes], key: DeletedKey, times: DeletedTimes) -> None:
    """Raise the times of one row."""
    table[key] = DeletedTimes(*map(max, table.get(key, times), times, strict=False))


class Deletions:
    """Records, for each topic, the newest date and latest arrival of what was deleted.

    Any thread may read `times`; only the writer changes it.
    """

    def __init__(self, config: RelayStoreConfig) -> None:
        self._config = config
        self.times: dict[DeletedKey, DeletedTimes] = {}
        self.limits: tuple[TopicPattern, ...] = ()
        """The patterns that are shared or limited; their topics join rows of their own."""

    def load(self, database: Database) -> None:
        """Read the rows."""
        prefix = layout.DELETED_PREFIX
        for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
            by, is_pattern, *rest = key.removeprefix(prefix)
            topics = bytes(rest).decode() if is_pattern else NamespaceId(bytes(rest))
            self.times[topics, AcceptedBy(by)] = DeletedTimes(*_TIMES.unpack(value))

    def stage(
        self,
        database: Database,
        batch: RowBatch,
        deleted: Mapping[DeletedKey, DeletedTimes],
        *,
        unlisted: Iterable[NamespaceId],
        listed: Mapping[NamespaceId, int],
    ) -> dict[DeletedKey, DeletedTimes | None]:
        """Write the rows that a batch changes; pass the result to `publish` afterwards.

        ``unlisted`` has the topic of each head that the batch unlists, and ``listed`` the number of
        each topic's heads before it.
        """
        leaving, raised, gone = Counter(unlisted), dict(deleted), list[DeletedKey]()
        exempt = self._config.topic_rules.exempt
        for topic in {*leaving, *(x for x, _ in deleted if not isinstance(x, str))}:
            if listed.get(topic, 0) <= leaving[topic] and topic not in exempt:
                name = database.get(layout.META, layout.TOPIC_PREFIX + topic) or b""
                pattern = self._pattern_of(name.decode(errors="replace"))
                for key in ((topic, by) for by in AcceptedBy):
                    gone += [key] * (key in self.times)
                    for times in filter(None, (self.times.get(key), raised.pop(key, None))):
                        widen(raised, (pattern, key[1]), times)
        for each in list(raised):
            widen(raised, each, self.times.get(each, DeletedTimes()))
            batch.put(layout.META, _row_key(each), _TIMES.pack(*raised[each]))
        for each in gone:
            batch.delete(layout.META, _row_key(each))
        return {**raised, **dict.fromkeys(gone)}

    def _pattern_of(self, name: str) -> str:
        pattern = TopicPattern.parse(self._config.topic_rules.pattern_of(name))
        for limit in (each for each in self.limits if each.matches(name)):
            pattern = pattern.common(limit) or pattern
        return pattern.text

    def publish(self, changes: Mapping[DeletedKey, DeletedTimes | None]) -> None:
        """Make the result of `stage` visible."""
        for key, times in changes.items():
            if times is None:
                del self.times[key]
            else:
                self.times[key] = times


def _row_key(key: DeletedKey) -> bytes:
    topics, by = key
    rest = b"\x01" + topics.encode() if isinstance(topics, str) else b"\x00" + topics
    return layout.DELETED_PREFIX + bytes([by]) + rest
