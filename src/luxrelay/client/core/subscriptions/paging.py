"""Reads all pages of a lane's range from a relay that may never end them."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from luxrelay.client.calls import Query
from luxrelay.client.values import Page
from luxrelay.errors import ClientRemoteError

STALE_PAGES_MAX: Final = 16
"""Pages in a row that bring nothing new; an honest relay has a few while it skips expired rows."""


class RangePages:
    """Reads a range of one lane from a relay, page by page.

    Call `read` until `has_more` is false.
    """

    def __init__(self, query: Query) -> None:
        self._query, self._reached, self._stale = query, query.after_seq, 0
        self.has_more = True

    async def read(self, get: Callable[[Query], Awaitable[Page]]) -> Page:
        """Return the next page; errors are those of a call."""
        if self._stale == STALE_PAGES_MAX:
            raise ClientRemoteError("the relay's pages lead nowhere", where="query")
        query = self._query
        page = await get(query)
        own = (x.header.seq for x in page.messages if x.header.namespace_id == query.namespace_id)
        reached = min(max(own, default=0), query.to_seq)
        self._stale = 0 if reached > self._reached else self._stale + 1
        self._reached, self.has_more = max(reached, self._reached), page.has_more
        self._query = replace(query, cursor=page.next_cursor)
        return page
