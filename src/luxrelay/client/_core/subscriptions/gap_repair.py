"""`GapRepair`: replaces a gap of a stream by what the other relays have, and reports the rest.

Some gaps are no news. What had expired before the reader's first run is passed over. A lane that
the reader has dropped starts afresh: what lies below its next message was presumably read. The
other relays are asked in both cases, since the dates that say so are only one relay's word, and
neither excuse holds above a message that was delivered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.client._core.ports import ReadRelay
from luxrelay.client._core.relay_choice import FAULTS, RelayChoice
from luxrelay.client._core.subscriptions.gap_search import GapSearch, Unfilled
from luxrelay.client._core.subscriptions.queued import FeedTarget, Passed, Queued, Unconfirmed
from luxrelay.client._core.subscriptions.watched_place import WatchedPlace
from luxrelay.client._core.topics import Topics
from luxrelay.client.calls import Query
from luxrelay.client.session import Jump
from luxrelay.client.values import Message

_DOUBTED_MAX: Final = 4096


@dataclass(slots=True)
class Recovered:
    """The messages of a lane that another relay has given."""

    relay: ReadRelay
    lane: NamespaceId
    first: int
    last: int
    newest_ms: int
    topic: str | None
    is_new: bool = True
    """False if the reader had handled them, and had dropped their lane too early."""

    @classmethod
    def of(cls, relay: ReadRelay, message: Message, topics: Topics) -> Recovered:
        """Return it for one message."""
        header, topic = message.header, topics.find(message)
        return cls(relay, header.namespace_id, header.seq, header.seq, header.timestamp, topic)


class GapRepair:
    """Of one feed; ``pass_on`` queues an event as the stream's own are queued."""

    def __init__(
        self,
        relays: RelayChoice[ReadRelay],
        search: GapSearch,
        place: WatchedPlace,
        into: FeedTarget,
        pass_on: Callable[[Queued], Awaitable[None]],
    ) -> None:
        self._relays, self._search, self._place = relays, search, place
        self._into, self._position, self._pass_on = into, into.position, pass_on

    async def repair(
        self, gap: Gap, before: int, jump: Jump | None, relays: list[ReadRelay]
    ) -> Recovered | None:
        """Queue what becomes of a gap that the place has taken; return what was found.

        Args:
            gap: As the relay has declared it, or as it was counted.
            before: The position of its lane before it.
            jump: None if it was declared.
            relays: Whom to ask, in order.
        """
        place, lane = self._place, gap.namespace_id
        gap = replace(gap, topic=place.topics.name_of(gap.parent_id, gap.topic))
        _, signed_ms = place.check.checkpoints.get(lane, (0, 0))
        if gap.newest_ms < signed_ms and not place.check.rereads(lane):
            gap = replace(gap, newest_ms=0)  # a relay's date cannot overrule a signed one
        if gap.reason != "displaced" and not await self._is_wanted(lane):
            await self._pass_on(Passed(replace(gap, reason="expired")))
            return None
        afresh = jump.afresh if jump else not before and self._was_dropped(gap)
        passed, found = max(before, self._position.sequences.get(lane, 0)), None
        # An archive would bring all the past of a lane that was dropped.
        search = self._search.search(gap, relays, passed, declared=not jump, stored_only=afresh)
        async with aclosing(search) as parts:
            async for part in parts:
                if not isinstance(part, Unfilled):
                    found = await self._deliver(*part, found, afresh=afresh)
                elif afresh and not (found and found.is_new):
                    self._pass_over(part.gap, gap)
                elif self._precedes_start(gap, part, declared=not jump):
                    await self._pass_on(Passed(replace(part.gap, reason="expired")))
                else:
                    # A relay that is behind cannot confirm that a lane's beginning has expired.
                    is_start = jump is not None and lane not in place.check.checkpoints
                    await self._report(part, quietly=is_start and part.disputed)
        return found

    async def recheck(self, lane: NamespaceId, relays: list[ReadRelay]) -> Recovered | None:
        """Search a doubted gap once more; a witness may not have had its messages at first."""
        if (gap := self._place.doubted.pop(lane, None)) is None:
            return None
        found = None
        search = self._search.search(gap, relays, 0, declared=False, stored_only=True)
        async with aclosing(search) as parts:
            async for part in parts:
                if not isinstance(part, Unfilled) and self._into.is_unknown(message := part[1]):
                    found = found or Recovered.of(part[0], message, self._place.topics)
                    found.last = message.header.seq
                    await self._pass_on(replace(message, completes=True))
        return found

    def _pass_over(self, part: Gap, gap: Gap) -> None:
        place = self._place
        place.gaps.close(part.namespace_id, part.first, part.last)
        if not part.final and self._relays.several:
            place.doubted[gap.namespace_id] = gap
            if len(place.doubted) > _DOUBTED_MAX:
                place.doubted.popitem(last=False)

    async def _deliver(
        self, relay: ReadRelay, message: Message, found: Recovered | None, *, afresh: bool
    ) -> Recovered | None:
        place, header = self._place, message.header
        place.gaps.fill(header.namespace_id, header.seq)
        if afresh and header.timestamp <= place.start_ms:
            return found
        is_new = not afresh or self._into.is_unknown(message)
        if afresh and header.timestamp <= place.read_ms:
            # It is delivered only if the handled ids prove that it was never read.
            await self._pass_on(replace(message, completes=True))
            if not is_new:
                return found
        else:
            await self._pass_on(message)
        if header.seq == place.positions.get(header.namespace_id):
            place.timestamps[header.namespace_id] = header.timestamp
        if found is None or (is_new and not found.is_new):
            return replace(Recovered.of(relay, message, place.topics), is_new=is_new)
        found.last, found.newest_ms = header.seq, max(found.newest_ms, header.timestamp)
        return found

    async def _report(self, rest: Unfilled, *, quietly: bool) -> None:
        gap = rest.gap
        if gap.final and not rest.unconfirmed:
            self._place.gaps.close(gap.namespace_id, gap.first, gap.last)
        elif self._relays.several:  # so that a message which the stream brings is taken as late
            self._place.gaps.tell(gap.namespace_id, gap.first, gap.last)
        await self._pass_on(Unconfirmed(gap, quietly) if rest.unconfirmed or quietly else gap)

    def _was_dropped(self, gap: Gap) -> bool:
        progress = self._position.progress
        known = (progress[x] for x in self._place.topics.covering(gap.topic) if x in progress)
        return gap.final and any(0 < gap.newest_ms <= each.horizon_ms for each in known)

    def _precedes_start(self, gap: Gap, part: Unfilled, *, declared: bool) -> bool:
        """Return whether a part of a gap had expired before the reader's first run."""
        place, progress = self._place, self._position.progress
        if gap.namespace_id in place.check.checkpoints and not gap.newest_ms:
            return False
        known = [progress[x].passed_ms for x in place.topics.covering(gap.topic) if x in progress]
        if gap.final and gap.newest_ms:
            return gap.newest_ms <= max(known, default=0)
        # What expired at the peers is undated here; a new reader meets it before any progress.
        return part.gap.reason == "expired" and (
            not declared or (any(known) and not place.horizon_ms)
        )

    async def _is_wanted(self, lane: NamespaceId) -> bool:
        """Return False for a lane whose newest message shows that its sender is not listed."""
        senders, relays = self._into.senders, self._relays
        if senders.wants_lane(lane) is None:
            with suppress(*FAULTS):
                page = await relays.current.page(Query(namespace_id=lane, limit=1, descending=True))
                for message in page.messages[:1]:
                    senders.wants(message)
        return senders.wants_lane(lane) is not False
