"""`Patterns`: the topics of a subscriber that are given by pattern, and learnt from relays.

A relay says a topic's name before its messages. That needs no trust: the name must match a
pattern, its hash must be the message's parent, and the signed lane must be one of that parent.

It says the name again at every change of topic. So a name goes once the horizon has passed its last
use, unless a queued message needs it.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from hashlib import sha3_256

from luxrelay.base.parsing.text import is_text
from luxrelay.bus import NamespaceId, lane, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.requests import PATTERN_LANES_MAX
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.topics.patterns import PATTERNS_MAX
from luxrelay.bus.topics.topic_warning import pattern_warning
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message
from luxrelay.client.wire.directory import checked_pattern
from luxrelay.errors import ClientArgumentError


def pattern_id(text: str) -> NamespaceId:
    """Return what stands for a pattern in a position file, where a topic has its namespace."""
    return NamespaceId(sha3_256(b"luxrelay.pattern" + text.encode()).digest()[:NAMESPACE_BYTES])


def _is_name(name: str) -> bool:
    return is_text(name) and 0 < len(name.encode()) <= MAX_PATH_BYTES


class Patterns(Topics):
    """One or more patterns; `names` has each under its `pattern_id`."""

    def __init__(self, given: object) -> None:
        several = isinstance(given, Iterable) and not isinstance(given, str | bytes)
        texts = list(given) if several and isinstance(given, Iterable) else [given]
        if not 0 < len(texts) <= PATTERNS_MAX:
            hint = 'such as "/fleet/1/*" or ["/fleet/**", "/alarms/*"]'
            what = f"1 to {PATTERNS_MAX} patterns are expected"
            raise ClientArgumentError(what, where="pattern", hint=hint)
        self._patterns = list(map(checked_pattern, texts))
        for warning in filter(None, (pattern_warning(each.text) for each in self._patterns)):
            LOG.warning("%s", warning)
        self.names = {pattern_id(each.text): each.text for each in self._patterns}
        self._learnt: OrderedDict[NamespaceId, str] = OrderedDict()
        self._used: set[NamespaceId] = set()
        """The topics that were named or looked up since ``_used_since_ms``."""
        self._used_since_ms = 0
        self._current = ""
        """The topic of the stream's next messages."""

    @property
    def scopes(self) -> Sequence[str]:
        """The patterns."""
        return list(self.names.values())

    @property
    def named(self) -> Sequence[str]:
        """Nothing: a relay knows the name of every topic that matches."""
        return ()

    def split(self, count_max: int) -> list[Topics]:
        """Return itself: one stream sends a topic once, however many patterns match it."""
        del count_max
        return [self]

    def name_of(self, topic: NamespaceId | None, claimed: str | None = None) -> str | None:
        """Return the name of a gap's topic, if it is known and matches."""
        if (
            claimed is not None
            and self._matches(claimed)
            and topic in {None, topic_namespace(claimed)}
        ):
            return claimed
        return None if topic is None else self._learnt.get(topic)

    def covering(self, name: str | None) -> Sequence[NamespaceId]:
        """Return the ids of the patterns that match a topic."""
        return [pattern_id(x.text) for x in self._patterns if name is not None and x.matches(name)]

    def follow(self, name: str) -> None:
        """Take the name of the topic whose messages the stream sends next."""
        self._current = name
        self._learn(name)

    def _matches(self, name: str) -> bool:
        return _is_name(name) and any(each.matches(name) for each in self._patterns)

    def _learn(self, name: str) -> None:
        if not _is_name(name):
            return
        if (topic := topic_namespace(name)) in self._learnt:
            self._learnt.move_to_end(topic)
        elif self._matches(name):
            self._learnt[topic] = name
            if len(self._learnt) > PATTERN_LANES_MAX:
                self._used.discard(self._learnt.popitem(last=False)[0])
        else:
            return
        self._used.add(topic)

    def forget_unused(self, horizon_ms: int, now_ms: int, queued: Iterable[NamespaceId]) -> None:
        """Drop the names that the horizon has passed, except those of ``queued`` messages."""
        if horizon_ms >= self._used_since_ms:
            self._learn(self._current)
            kept = self._used.union(queued)
            # A new table, because application threads read it.
            self._learnt = OrderedDict((x, name) for x, name in self._learnt.items() if x in kept)
            self._used, self._used_since_ms = set(), now_ms

    async def look_up(self, relay: ReadRelay, topic: NamespaceId) -> None:
        """Ask a relay for the name of a topic, unless it is known."""
        self._learn(self._learnt.get(topic) or await relay.topic_name(topic))

    def includes(self, topic: NamespaceId) -> bool:
        """Return whether a topic is known to match."""
        return topic in self._learnt

    def find(self, message: Message) -> str | None:
        """Return the topic of a message; None unless it is known to match."""
        header, parent = message.header, message.parent
        if header.namespace_id in {parent, lane(parent, header.sender_pub_key)}:
            return self._learnt.get(parent)
        return None
