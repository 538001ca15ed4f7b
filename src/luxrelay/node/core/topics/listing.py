"""`TopicListing`: the calls of `Relay` that list topics by name, within a caller's token."""

from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import NamespaceHead

_NAMES_AT_ONCE: Final = 256
SEARCHED_MAX: Final = 4096
"""Names that one page of a search looks at."""


class Listed(NamedTuple):
    """A page of topics in the order of their names."""

    topics: Sequence[TopicInfo]
    cursor: bytes
    """The cursor of the next page, valid at any relay; empty at the end."""
    unnamed: int
    """Topics with messages and no name. 0 after the first page, and for a limited token."""


def selected(names: TopicDirectory, selection: TopicSelection, after: str = "") -> Iterator[str]:
    """Yield the selected names above ``after``, in order; blocks."""
    while page := names.matching(selection.patterns, after, _NAMES_AT_ONCE):
        yield from filter(selection.allows, page)
        after = page[-1]


class TopicListing:
    """Lists topics by name, within the limits of a caller's token.

    Its methods block, and raise `GatewayError` for what the caller may not read.
    """

    def __init__(self, names: TopicDirectory, caller: Caller) -> None:
        self._names = names
        self._caller = caller

    def _describe(self, name: str) -> TopicInfo:
        topic = self._names.describe(name)
        # A shared quota would show a limited token how busy the topics of others are.
        return topic if self._caller.topics else self._names.with_bounds(topic)

    def topics(self, pattern: TopicPattern, cursor: bytes, limit: int) -> Listed:
        """Return a page of the topics of a pattern, without those that have expired."""
        selection = TopicSelection.of(self._caller, [pattern])
        after = cursor.decode(errors="replace")
        names = selected(self._names, selection, after)
        if expired := set(map(self._names.name_of, self._names.expired())):
            names = filterfalse(expired.__contains__, names)
        found = list(islice(names, limit + 1))
        unnamed = 0 if cursor or self._caller.topics else len(self._names.unnamed())
        following = found[limit - 1].encode() if len(found) > limit else b""
        return Listed(list(map(self._describe, found[:limit])), following, unnamed)

    def search(self, pattern: TopicPattern, text: str, cursor: bytes, limit: int) -> Listed:
        """Return a page of a pattern's topics whose names contain a text, in any case.

        The page may be short or empty and still have a cursor. Expired topics are not left out,
        since finding those costs a look at every lane.
        """
        selection = TopicSelection.of(self._caller, [pattern])
        names = selected(self._names, selection, cursor.decode(errors="replace"))
        wanted, found = text.casefold(), []
        for count, name in enumerate(names, 1):
            if wanted in name.casefold():
                found.append(self._describe(name))
            if len(found) == limit or count == SEARCHED_MAX:
                return Listed(found, name.encode(), 0)
        return Listed(found, b"", 0)

    def topic(self, topic: NamespaceId) -> Listed:
        """Return the topic of an id; none if it is unnamed, or is not the caller's."""
        authorize(self._caller, Scope.READ, topics=())
        limit, name = self._caller.topics, self._names.name_of(topic)
        seen = name and (limit is None or limit.covers(topic))
        return Listed([self._describe(name)] if seen else [], b"", 0)

    def heads(
        self, pattern: TopicPattern, cursor: bytes, limit: int
    ) -> tuple[list[NamespaceHead], bytes]:
        """Return a page of the heads of all lanes of a pattern's topics, and the next cursor."""
        selection = TopicSelection.of(self._caller, [pattern])
        lane, last = cursor[:NAMESPACE_BYTES], cursor[NAMESPACE_BYTES:].decode(errors="replace")
        names = chain(filter(selection.includes, [last]), selected(self._names, selection, last))
        heads = (
            (head, name)
            for name in names
            for head in self._names.heads(topic_namespace(name), lane if name == last else b"")
        )
        found = list(islice(heads, limit + 1))
        page = [head for head, _ in found[:limit]]
        if len(found) <= limit:
            return page, b""
        return page, page[-1].namespace_id + found[limit - 1][1].encode()
