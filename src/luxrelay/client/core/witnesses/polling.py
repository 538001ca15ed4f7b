"""Asks for heads over HTTP, at a witness that does not push them.

That is a relay behind a proxy that passes no WebSocket, or one without a free slot. It is asked
which lanes have changed, which costs nothing for idle lanes. All heads are listed when that answer
is incomplete: at first, and after a burst.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.bus.model.topics import CHANGED_TOPICS_MAX, ReportedHead
from luxrelay.client.core.ports import Probe
from luxrelay.client.core.witnesses.claims import HeadClaims
from luxrelay.errors import ClientRefusedError

HEADS_PER_PAGE: Final = 1000
_PAGES_MAX: Final = 16
"""Further pages of one topic or pattern in one poll; the next poll goes on behind them."""
_FULL_PAGE: Final = 100
"""A relay that has more heads gives at least this many."""


def _groups(topics: Sequence[NamespaceId]) -> list[Sequence[NamespaceId]]:
    return [topics[n : n + CHANGED_TOPICS_MAX] for n in range(0, len(topics), CHANGED_TOPICS_MAX)]


class WitnessPoll:
    """Polls the relay of an index for all readers of a client; errors are those of a call."""

    def __init__(self, probe: Probe, index: int, clock: Callable[[], float]) -> None:
        self._probe, self._index, self._clock = probe, index, clock
        self._cursor = ""

    async def run(self, readers: Sequence[HeadClaims], until: float) -> None:
        """Add to the readers' claims; a listing that is unfinished at ``until`` goes on later."""
        topics = list({topic: None for each in readers for topic in each.topics})
        several = sum(bool(each.topics) for each in readers) > 1
        cursor, is_quiet = await self._any_change(topics) if several else ("", False)
        for reader in readers:
            if not is_quiet or reader.patterns or reader.accounts[self._index].listing:
                await self._changes(reader)
                await self._list(reader, until)
        self._cursor = cursor

    async def _any_change(self, topics: Sequence[NamespaceId]) -> tuple[str, bool]:
        """Return the next cursor, and whether nothing has changed.

        The answer does not say of which topic a lane is, so after a change each reader asks.
        """
        answers = []
        with suppress(ClientRefusedError):
            answers = [await self._probe.changed_lanes(x, self._cursor) for x in _groups(topics)]
        if not answers:
            return "", False
        return answers[0].cursor, all(each.complete and not each.lanes for each in answers)

    async def _changes(self, reader: HeadClaims) -> None:
        account, probe = reader.accounts[self._index], reader.probes[self._index]
        groups: list[Sequence[NamespaceId] | str] = [*_groups(reader.topics), *reader.patterns]
        for number, group in enumerate(groups):
            complete = False
            with suppress(ClientRefusedError):  # the token may allow the other groups
                changed = await probe.changed_lanes(group, account.polled.get(number, ""))
                ends = [ReportedHead(lane, lane, *each) for lane, each in changed.lanes.items()]
                reader.add(self._index, ends, self._clock())
                account.polled[number], complete = changed.cursor, changed.complete
            if not complete:
                account.listing = account.listing or (0, "")

    async def _list(self, reader: HeadClaims, until: float) -> None:
        account, probe = reader.accounts[self._index], reader.probes[self._index]
        scopes: list[NamespaceId | str] = [*reader.topics, *reader.patterns]
        pages = 0
        while account.listing is not None:
            # Reset first, so that the listing starts over if this request fails.
            (number, cursor), account.listing = account.listing, (0, "")
            heads, following = list[Head](), ""
            with suppress(ClientRefusedError):  # the token may allow the other scopes
                heads, following = await probe.heads(scopes[number], cursor, HEADS_PER_PAGE)
            number += not following
            account.listing = (number, following) if number < len(scopes) else None
            stored = (x for x in heads if x.messages)
            ends = [
                ReportedHead(x.namespace_id, x.parent_id, x.latest_seq, x.latest_timestamp)
                for x in stored
            ]
            reader.add(self._index, ends, self._clock())
            pages += bool(following)
            is_short = bool(following) and len(heads) < _FULL_PAGE
            if is_short or pages == _PAGES_MAX or account.lost_claims or self._clock() > until:
                account.lost_claims = False
                return
