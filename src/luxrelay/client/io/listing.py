"""Listings of several pages that continue at another relay, where their cursor is not valid."""

from dataclasses import replace

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.client import calls
from luxrelay.client.calls import Call, Query, Search
from luxrelay.client.values import Checks, Message, Page


class MessageListing:
    """A query that begins again at the sequence or timestamp that it has reached."""

    def __init__(self, query: Query | Search, checks: Checks) -> None:
        self.ended = False
        self._query, self._checks = query, checks
        self._relay: object = None
        self._reached = 0
        self._seen: set[ContentId] = set()
        """The messages with the sequence or timestamp `_reached`."""

    def call(self, relay: object) -> Call[Page]:
        """Return the call for the next page at a relay."""
        if relay is not self._relay and self._seen:
            self._query = self._rest()
        self._relay = relay
        return calls.query(self._query, self._checks)

    def take(self, page: Page) -> list[Message]:
        """Return the messages of a page that are new."""
        self._query, self.ended = replace(self._query, cursor=page.next_cursor), not page.has_more
        found = []
        for message in page.messages:
            header = message.header
            key = header.seq if isinstance(self._query, Query) else header.timestamp
            if key != self._reached:
                self._reached, self._seen = key, set()
            if header.content_id not in self._seen:
                self._seen.add(header.content_id)
                found.append(message)
        return found

    def _rest(self) -> Query | Search:
        query, reached = replace(self._query, cursor=""), self._reached
        if isinstance(query, Search):
            return (
                replace(query, to_ms=reached)
                if query.descending
                else replace(query, from_ms=reached)
            )
        if query.descending:
            return replace(query, offset=0, to_seq=reached)
        return replace(query, offset=0, after_seq=reached - 1)


class HeadListing:
    """A list of heads that begins again, and leaves out those that it has given."""

    def __init__(self, parent: NamespaceId | None) -> None:
        self.ended = False
        self._parent, self._cursor = parent, ""
        self._relay: object = None
        self._seen: set[NamespaceId] = set()

    def call(self, relay: object) -> Call[tuple[list[Head], str]]:
        """Return the call for the next page at a relay."""
        if relay is not self._relay:
            self._relay, self._cursor = relay, ""
        return calls.heads(self._parent, self._cursor)

    def take(self, page: tuple[list[Head], str]) -> list[Head]:
        """Return the heads of a page that are new."""
        heads, self._cursor = page
        self.ended = not self._cursor
        found = [head for head in heads if head.namespace_id not in self._seen]
        self._seen.update(head.namespace_id for head in found)
        return found
