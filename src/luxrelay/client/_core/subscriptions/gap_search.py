"""`GapSearch`: asks the other relays for what a subscriber's relay has not delivered.

A relay's gap is its own: another may have the messages, for example because it keeps them longer or
was never away. What none has is a `Unfilled`. It counts as deleted only if every relay that answers
says so; otherwise the subscriber keeps it open and asks again.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, ToldGaps, inside, minus, within
from luxrelay.client._core.backoff import patiently
from luxrelay.client._core.ports import ReadRelay, Runtime
from luxrelay.client._core.relay_choice import FAULTS, RelayChoice
from luxrelay.client._core.subscriptions.relay_heads import RelayHeads
from luxrelay.client._core.topics import Topics
from luxrelay.client.calls import Query
from luxrelay.client.values import Message

_EVERYTHING: Final[SeqRanges] = ((1, MAX_U64),)
_Hit = tuple[ReadRelay, Message]


class Unfilled(NamedTuple):
    """A part of a gap that no relay has given."""

    gap: Gap
    unconfirmed: bool = False
    """Its reason is final, but a relay that was silent may still have it."""
    disputed: bool = False
    """Some relays call it deleted, and others do not."""


class _Part(NamedTuple):
    """Sequences that some relays lack."""

    first: int
    last: int
    deleted: tuple[bool | None, ...] = ()
    """Whether each calls them deleted; None for one that has not answered."""
    erased: bool = True
    """Whether all that have answered call them erased."""

    def without(
        self, first: int, last: int, not_deleted: SeqRanges | None, erased: SeqRanges
    ) -> _Part:
        """Return a range of it that one more relay lacks."""
        vote = None if not_deleted is None else not within(not_deleted, first, last)
        agrees = vote is None or not minus([(first, last)], erased)
        return _Part(first, last, (*self.deleted, vote), self.erased and agrees)

    def unfilled(self, gap: Gap, *, declared: bool) -> Unfilled:
        """Return what the answers amount to."""
        agreed, reason = True in self.deleted and False not in self.deleted, gap.reason
        if gap.final and not agreed:
            reason = "unanswered"
        elif agreed and not declared:
            reason = "expired"
        erased = gap.erased and agreed and self.erased
        part = replace(gap, first=self.first, last=self.last, reason=reason, erased=erased)
        return Unfilled(part, part.final and None in self.deleted, {True, False} <= {*self.deleted})


def _not_deleted(gap: Gap, head: Head) -> SeqRanges:
    """Return what a relay that has nothing of a gap still expects of its lane."""
    if not head.latest_seq and 0 < gap.newest_ms < head.window_start_ms:
        return ()  # it has forgotten the lane, or would not take them any more
    return [(head.floor_seq + 1, MAX_U64)]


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
        self,
        gap: Gap,
        relays: Sequence[ReadRelay],
        passed: int,
        *,
        declared: bool,
        stored_only: bool,
    ) -> AsyncGenerator[_Hit | Unfilled, None]:
        """Yield the messages of a gap, each with its relay, and what remains of it, in order.

        Args:
            gap: As the stream has reported it.
            relays: Whom to ask, in order.
            passed: Up to this sequence the lane was delivered or reported before.
            declared: False if its reason is the reader's own.
            stored_only: No relay's archive is asked.
        """
        if gap.reason == "displaced" or not relays:
            yield Unfilled(gap)
            return
        if gap.first <= passed:
            yield _Part(gap.first, min(gap.last, passed)).unfilled(gap, declared=declared)
        if gap.last > passed:
            rest = _Part(max(gap.first, passed + 1), gap.last)
            async with aclosing(self._search(gap, rest, relays, stored_only)) as found:
                async for each in found:
                    yield each.unfilled(gap, declared=declared) if isinstance(each, _Part) else each

    async def _search(
        self, gap: Gap, part: _Part, relays: Sequence[ReadRelay], stored_only: bool
    ) -> AsyncGenerator[_Hit | _Part, None]:
        """Ask the first relay, and the following ones for what it lacks."""
        if not relays:
            yield part
            return
        async with aclosing(self._read(gap, part, relays[0], stored_only)) as answers:
            async for answer in answers:
                if isinstance(answer, Message):
                    self._found.tell(gap.namespace_id, answer.header.seq, answer.header.seq)
                    yield relays[0], answer
                    continue
                async with aclosing(self._search(gap, answer, relays[1:], stored_only)) as found:
                    async for each in found:
                        yield each

    async def _read(
        self, gap: Gap, part: _Part, relay: ReadRelay, stored_only: bool
    ) -> AsyncGenerator[Message | _Part, None]:
        """Yield what one relay has of a part of a gap, and what it lacks."""
        seq = part.first
        not_deleted: SeqRanges | None = None
        erased: SeqRanges = ()
        with suppress(*FAULTS):
            more = not self._relays.is_silent(relay)
            if more:
                head = await self._heads.head(relay, gap.namespace_id)
                erased = head.erased
                more = await self._heads.may_serve(relay, head, *part[:2], stored_only=stored_only)
                not_deleted = None if more else _not_deleted(gap, head)
            while more:
                after = max(seq, head.earliest_seq * stored_only) - 1
                query = Query(namespace_id=gap.namespace_id, after_seq=after, to_seq=part.last)
                page = await patiently(self._runtime, partial(relay.page, query))
                usable = [each for each in page.messages if self._is_usable(each, gap, part.last)]
                not_deleted = _EVERYTHING
                if not page.unanswered and len(usable) == len(page.messages):
                    # A queue deletes above the floor, and expects nothing below its head again.
                    lowest = head.contiguous_seq + 1 if gap.reason == "evicted" else 1
                    expected = within(page.gaps, lowest, MAX_U64)
                    not_deleted = [*expected, (head.latest_seq + 1, MAX_U64)]
                for message in usable:
                    if message.header.seq > seq:
                        yield part.without(seq, message.header.seq - 1, not_deleted, erased)
                    if message.header.seq >= seq:
                        seq = message.header.seq + 1
                        yield message
                not_deleted = _EVERYTHING if page.has_more else not_deleted
                more = page.has_more and query.after_seq + 1 < seq <= part.last
        if seq <= part.last:
            yield part.without(seq, part.last, not_deleted, erased)

    def _is_usable(self, message: Message, gap: Gap, last: int) -> bool:
        header = message.header
        return (
            header.namespace_id == gap.namespace_id
            and header.seq <= last
            and (message.blob is not None or unverifiable(header))
            and self._topics.find(message) is not None
        )
