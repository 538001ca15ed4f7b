"""`TopicLimit`: the topics that an end user's token may use.

Requests name namespaces, which are hashes of topics. A prefix can therefore be matched only against
a topic whose name the relay knows: one in its directory, or one that the request names. A client
that names its topics gets the same answer at every relay.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final, Protocol
from urllib.parse import unquote

from luxrelay.base.parsing.text import is_text
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.namespace import MAX_PATH_BYTES

TOPIC_HEADER: Final = "luxrelay-topic"
"""The HTTP header and gRPC metadata in which a request names its topics."""
TOPICS_MAX: Final = 256
"""Names and prefixes of one token together, and names of one request."""
_COUNT: Final = f"a limited token has 1 to {TOPICS_MAX} topics and prefixes"


class KnownNames(Protocol):
    """The names that a relay knows."""

    def name_of(self, topic: NamespaceId) -> str:
        """Return a topic's name; empty if it is not known."""

    def under(self, prefixes: Iterable[str]) -> Iterable[NamespaceId]:
        """Return the topics whose names begin with one of some prefixes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicLimit:
    """Topics by name and by prefix, for all scopes of a token, and others only to read."""

    names: tuple[str, ...]
    prefixes: tuple[str, ...]
    namespaces: frozenset[NamespaceId]
    """The ids of ``names``, and of the request's topics that a prefix allows."""
    named: bool = False
    """Whether the request names a topic that is allowed."""
    known: KnownNames | None = field(default=None, compare=False)
    read_names: tuple[str, ...] = ()
    read_prefixes: tuple[str, ...] = ()
    read_namespaces: frozenset[NamespaceId] = frozenset()
    """The ids of the topics that may only be read."""

    @classmethod
    def of(
        cls, names: object, prefixes: object, read_names: object = (), read_prefixes: object = ()
    ) -> TopicLimit:
        """Return the limit of the lists from a token, a file or a request.

        Raises:
            ValueError: they are not lists of topics, all are empty, they are too long, or a
                read-only topic is also writable.

        """
        lists = [_topics(each) for each in (names, prefixes, read_names, read_prefixes)]
        if not 0 < sum(map(len, lists)) <= TOPICS_MAX:
            raise ValueError(_COUNT)
        # The read-only lists add rights, and cannot take one away.
        if any(x.startswith(lists[1]) for x in (*lists[2], *lists[3])) or {*lists[0]} & {*lists[2]}:
            raise ValueError("a read-only topic or prefix is among those that may be written")
        return cls(
            names=lists[0],
            prefixes=lists[1],
            namespaces=frozenset(map(topic_namespace, lists[0])),
            read_names=lists[2],
            read_prefixes=lists[3],
            read_namespaces=frozenset(map(topic_namespace, lists[2])),
        )

    @property
    def all_names(self) -> tuple[str, ...]:
        """The topics that may be read."""
        return self.names + self.read_names

    @property
    def all_prefixes(self) -> tuple[str, ...]:
        """The prefixes of further topics that may be read."""
        return self.prefixes + self.read_prefixes

    def for_request(self, names: Iterable[str], known: KnownNames | None = None) -> TopicLimit:
        """Return the limit as it applies to a request that names these topics."""
        valid = list(filter(_is_topic, names))
        allowed = _matching(valid, self.names, self.prefixes)
        readable = _matching(valid, self.read_names, self.read_prefixes)
        return replace(
            self,
            namespaces=self.namespaces.union(allowed),
            read_namespaces=self.read_namespaces.union(readable),
            named=bool(allowed or readable),
            known=known,
        )

    def covers(self, topic: NamespaceId) -> bool:
        """Return whether the namespace of a topic may be read; that of a lane never may."""
        if topic in self.namespaces or topic in self.read_namespaces:
            return True
        return self.known is not None and self.known.name_of(topic).startswith(self.all_prefixes)

    def covers_writing(self, topic: NamespaceId) -> bool:
        """Return whether `covers` accepts a namespace, and it is not read-only."""
        if topic in self.namespaces:
            return True
        return self.known is not None and self.known.name_of(topic).startswith(self.prefixes)

    def covered(self) -> set[NamespaceId]:
        """Return every namespace that `covers` accepts."""
        under = () if self.known is None else self.known.under(self.all_prefixes)
        return {*self.namespaces, *self.read_namespaces, *under}


def topics_in(header: str) -> list[str]:
    """Return the names in a `TOPIC_HEADER`: percent-encoded, with commas between them."""
    parts = header.split(",", TOPICS_MAX)[:TOPICS_MAX]
    return [unquote(each.strip()) for each in parts if each]


def _topics(value: object) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise ValueError("topics and prefixes are lists")  # noqa: TRY004  a fault of the input
    if len(value) > TOPICS_MAX:
        raise ValueError(_COUNT)
    if not all(map(_is_topic, value)):
        raise ValueError(f"a topic or prefix is text of 1 to {MAX_PATH_BYTES} bytes")
    return tuple(value)


def _matching(
    asked: Iterable[str], names: tuple[str, ...], prefixes: tuple[str, ...]
) -> list[NamespaceId]:
    return [topic_namespace(x) for x in asked if x.startswith(prefixes) or x in names]


def _is_topic(value: object) -> bool:
    return isinstance(value, str) and is_text(value) and 0 < len(value.encode()) <= MAX_PATH_BYTES
