"""`Comparison`: finds and sends, in the order of time, the stored messages that a peer lacks."""

import time
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.errors import StoreError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.calls import PeerCalls
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.wire import Entry, Kind

_PARTS: Final = 4
_LISTED: Final = 64
"""A range with at most this many messages is listed, not divided."""
_DENSE: Final = 16
"""A range is also listed if it lacks one of this many messages in each part, as when the peer lacks
a whole topic. Smaller ranges would differ too, and each costs a round trip."""

_Rows = Sequence[tuple[NamespaceId, bytes]]


class _Range(NamedTuple):
    """Our messages after a key, and what the peer has said of them."""

    after: bytes
    rows: _Rows
    equal: bool
    their_count: int

    def is_dense(self) -> bool:
        return _DENSE * abs(len(self.rows) - self.their_count) >= len(self.rows)


class Comparison:
    """Sends a peer the stored messages that it lacks; it runs on the loop."""

    def __init__(self, parts: StreamParts, calls: PeerCalls, backlog: PeerBacklog) -> None:
        self._parts, self._calls, self._backlog = parts, calls, backlog

    async def run(self, from_ms: int) -> bool:
        """Send what the peer lacks from a timestamp on; False if the store cannot be read."""
        if not self._backlog.selection:
            return True
        self._parts.metrics.comparisons += 1
        after = compared = from_ms.to_bytes(8, "big")
        try:
            # The backlog has whatever is stored from now on. To follow that here too would keep
            # the peer unready for as long as the senders are faster than the comparison.
            end = await self._calls.in_thread(self._parts.store.timeline_end)
            while after < end:
                rows, last = await self._calls.in_thread(partial(self._page, after, end))
                if rows:
                    # A page's own bounds may be keys of topics that the peer must not know of.
                    begin, compared = max(compared, rows[0][1][:8]), rows[-1][1]
                    await self._compare(begin, rows)
                after = last
        except StoreError as error:
            self._calls.unreadable(int.from_bytes(after[:8], "big"), error)
            return False
        except BaseException:  # the next stream goes on from here
            self._backlog.compare_again(int.from_bytes(after[:8], "big"), time.monotonic())
            raise
        return True

    def _page(self, after: bytes, end: bytes) -> tuple[_Rows, bytes]:
        """Return parent and key of the next messages that the peer wants, and where they end."""
        parts = self._parts
        rows, last = parts.store.timeline(after, end, wire.ENTRIES_MAX, parts.clock_ms())
        wanted = self._backlog.terms({parent for parent, _ in rows}, time.monotonic())
        return [each for each in rows if each[0] in wanted], last

    async def _compare(self, after: bytes, rows: _Rows) -> None:
        """Offer all that differs in a page at once, because an offer takes several round trips."""
        calls, differing = self._calls, await self._differing(await self._ask(after, rows))
        await calls.confirm(Entry.decode(x + key) for x, key in set(rows).difference(differing))
        await calls.name({parent for parent, _ in differing})
        await calls.offer(Kind.HISTORY, [Entry.decode(x + key) for x, key in differing])

    async def _ask(self, after: bytes, rows: _Rows) -> _Range:
        digest = wire.digest(key for _, key in rows)
        answer = await self._calls.call(Kind.COMPARE, [after, rows[-1][1], digest])
        return _Range(after, rows, answer.startswith(b"\x01"), int.from_bytes(answer[1:5]))

    async def _differing(self, whole: _Range) -> _Rows:
        """Return the messages of a range that the peer may lack, in order."""
        after, rows, equal, their_count = whole
        if equal:
            return []
        if not their_count or len(rows) <= max(_LISTED, self._calls.entries_max // _PARTS):
            return rows
        # On a slow link, to list what the peer mostly has would cost more than what it lacks.
        size = -(-len(rows) // _PARTS)
        parts = [
            await self._ask(rows[at - 1][1] if at else after, rows[at : at + size])
            for at in range(0, len(rows), size)
        ]
        if all(each.is_dense() for each in parts):
            return rows
        return [row for each in parts for row in await self._differing(each)]
