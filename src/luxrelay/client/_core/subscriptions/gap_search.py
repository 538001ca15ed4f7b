"""`GapSearch`: asks the other relays for a gap before it is reported to the application.

What they have is delivered in order, so the stream waits meanwhile. A relay that has just timed out
is not asked. What none has is reported, and counts as expired only if it has expired at each;
otherwise the subscriber keeps it open and asks again.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, ToldGaps, inside, within
from luxrelay.client._core.backoff import patiently
from luxrelay.client._core.ports import ReadRelay, Runtime
from luxrelay.client._core.relay_choice import FAULTS, RelayChoice
from luxrelay.client._core.subscriptions.relay_heads import RelayHeads
from luxrelay.client._core.topics import Topics
from luxrelay.client.calls import Query
from luxrelay.client.values import Message

_OF_ONE_RELAY: Final = frozenset({"expired", "evicted", "unanswered", "missing", "coming"})
"""The reasons of gaps that another relay may not have."""
_EVERYTHING: Final[SeqRanges] = ((1, MAX_U64),)


def _part(gap: Gap, first: int, last: int, not_expired: SeqRanges) -> Gap:
    """Return a part of a gap, which stays final only if another relay agrees."""
    disputed = gap.final and any(a <= last and first <= b for a, b in not_expired)
    return replace(gap, first=first, last=last, reason="unanswered" if disputed else gap.reason)


class GapSearch:
    """Replaces the gaps of a stream by what the other relays have of them."""

    def __init__(
        self, runtime: Runtime, relays: RelayChoice[ReadRelay], topics: Topics, heads: RelayHeads
    ) -> None:
        self._runtime, self._relays = runtime, relays
        self._topics = topics
        self._heads = heads
        self._found = ToldGaps()
        """The sequences that came from other relays."""

    def has_delivered(self, message: Message) -> bool:
        """Return whether a message that the stream brings late has come from another relay."""
        header = message.header
        found = self._found.ranges.get(header.namespace_id, ())
        return message.late and not message.contested and inside(found, header.seq)

    def forget(self, lane: NamespaceId) -> None:
        """Drop what is known of a lane."""
        self._found.ranges.pop(lane, None)

    async def search(
        self, gap: Gap, source: ReadRelay, passed: int
    ) -> AsyncGenerator[Message | Gap, None]:
        """Yield the messages of a gap and what remains of it, in order.

        Args:
            gap: As the stream has reported it.
            source: The stream's relay.
            passed: Up to this sequence the lane was delivered or reported before.
        """
        if gap.reason not in _OF_ONE_RELAY or not self._relays.several:
            yield gap
            return
        if gap.first <= passed:
            yield _part(gap, gap.first, min(gap.last, passed), _EVERYTHING)
        if gap.last > passed:
            rest = replace(gap, first=max(gap.first, passed + 1))
            async with aclosing(self._search(rest, self._relays.others(source))) as events:
                async for event in events:
                    yield event

    async def _search(
        self, gap: Gap, relays: Sequence[ReadRelay]
    ) -> AsyncGenerator[Message | Gap, None]:
        """Ask the first relay, and the following ones for what it lacks."""
        if not relays:
            yield gap
            return
        async with aclosing(self._read(gap, relays[0])) as parts:
            async for part in parts:
                if isinstance(part, Message):
                    self._found.tell(gap.namespace_id, part.header.seq, part.header.seq)
                    yield part
                    continue
                async with aclosing(self._search(part, relays[1:])) as events:
                    async for event in events:
                        yield event

    async def _read(self, gap: Gap, relay: ReadRelay) -> AsyncGenerator[Message | Gap, None]:
        """Yield what one relay has of a gap, and the parts that it lacks."""
        seq, not_expired = gap.first, _EVERYTHING
        with suppress(*FAULTS):
            more = not self._relays.is_silent(relay)
            if more:
                head = await self._heads.head(relay, gap.namespace_id)
                more = await self._heads.may_serve(relay, head, gap.first, gap.last)
                not_expired = _EVERYTHING if more else [(head.floor_seq + 1, MAX_U64)]
                if not more and not head.latest_seq and 0 < gap.newest_ms < head.window_start_ms:
                    not_expired = ()  # it has forgotten the lane, or would not take them any more
            while more:
                query = Query(namespace_id=gap.namespace_id, after_seq=seq - 1, to_seq=gap.last)
                page = await patiently(self._runtime, partial(relay.page, query))
                usable = [each for each in page.messages if self._is_usable(each, gap)]
                if not page.unanswered and len(usable) == len(page.messages):
                    # A queue deletes above the floor, and expects nothing below its head again.
                    lowest = head.contiguous_seq + 1 if gap.reason == "evicted" else 1
                    expected = within(page.gaps, lowest, MAX_U64)
                    not_expired = [*expected, (head.latest_seq + 1, MAX_U64)]
                for message in usable:
                    if message.header.seq > seq:
                        yield _part(gap, seq, message.header.seq - 1, not_expired)
                    if message.header.seq >= seq:
                        seq = message.header.seq + 1
                        yield message
                not_expired = _EVERYTHING if page.has_more else not_expired
                more = page.has_more and query.after_seq + 1 < seq <= gap.last
        if seq <= gap.last:
            yield _part(gap, seq, gap.last, not_expired)

    def _is_usable(self, message: Message, gap: Gap) -> bool:
        header = message.header
        return (
            header.namespace_id == gap.namespace_id
            and header.seq <= gap.last
            and (message.blob is not None or unverifiable(header))
            and self._topics.find(message) is not None
        )
