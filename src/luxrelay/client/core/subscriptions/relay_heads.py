"""`RelayHeads`: the heads of a subscriber's topics at each of its relays.

A relay may be behind its peers, for example while it refills a new disk. So a subscriber looks at
the others' heads before it believes a gap, and to find where ``latest`` begins.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.core.backoff import patiently
from luxrelay.client.core.ports import ReadRelay, Runtime
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.subscriptions.paging import STALE_PAGES_MAX
from luxrelay.client.core.topics import Topics
from luxrelay.client.core.witnesses.lag_check import proof_of
from luxrelay.client.core.witnesses.polling import HEADS_PER_PAGE

Heads = dict[NamespaceId, Head]
_LOOKUPS_MIN: Final = 16
"""Single heads asked of one relay within ``failover_s`` before all heads may be listed instead."""
_LISTED_PER_LOOKUP: Final = 32
"""Listing is put off until the lookups are so large a part of the lanes, so that the cost of a few
gaps does not grow with the number of senders."""
_UNPROVEN_MAX: Final = 16
"""Heads for which a relay shows no header before it is asked for no more."""


@dataclass(slots=True)
class _Period:
    """What was asked of one relay within one ``failover_s``."""

    until: float = -math.inf
    lookups: int = 0
    listed: Heads | None = None


def confirmed_head(own: Head | None, others: Sequence[Head]) -> Head | None:
    """Return the highest head that needs no proof: the own relay's, or one that two have reached.

    A single relay that overstated a head could make a subscriber skip future messages.
    """
    ranked = sorted((*others, own) if own else others, key=lambda each: -each.latest_seq)
    return max(filter(None, (own, *ranked[1:2])), key=lambda each: each.latest_seq, default=None)


class RelayHeads:
    """Asks relays for heads, with few requests however many lanes there are.

    Args:
        runtime: Time and tasks.
        relays: Whom to ask.
        topics: Whose heads.
        lanes: Returns how many lanes the subscriber knows.
        lanes_max: How many heads are listed at most.
    """

    def __init__(
        self,
        runtime: Runtime,
        relays: RelayChoice[ReadRelay],
        topics: Topics,
        lanes: Callable[[], int],
        lanes_max: int,
    ) -> None:
        self._runtime, self._relays = runtime, relays
        self._lanes, self._lanes_max = lanes, lanes_max
        self._topics = topics
        self._periods: dict[ReadRelay, _Period] = {}
        self._archives: dict[ReadRelay, bool] = {}

    async def head(self, relay: ReadRelay, lane: NamespaceId) -> Head:
        """Return a head that is at most ``failover_s`` old; errors are those of a call."""
        head = await self._head(relay, lane)
        if head.latest_seq:  # its caller goes on to read the lane
            await self._look_up(relay, head)
        return head

    async def _look_up(self, relay: ReadRelay, head: Head) -> None:
        await patiently(self._runtime, partial(self._topics.look_up, relay, head.parent_id))

    async def _head(self, relay: ReadRelay, lane: NamespaceId) -> Head:
        period, now = self._periods.get(relay), self._runtime.now()
        if period is None or period.until <= now:
            period = self._periods[relay] = _Period(now + self._relays.failover_s)
        if period.listed is None and period.lookups < max(
            _LOOKUPS_MIN, self._lanes() // _LISTED_PER_LOOKUP
        ):
            period.lookups += 1
            return await patiently(self._runtime, partial(relay.head, lane))
        if period.listed is None:
            period.listed = {}  # if the listing fails, the relay lacks everything for this period
            period.listed = await self.listing(relay, self._topics.scopes)
            period.until = self._runtime.now() + self._relays.failover_s
        return period.listed.get(lane) or Head(namespace_id=lane, parent_id=lane)

    async def has_archive(self, relay: ReadRelay) -> bool:
        """Return whether a relay may serve messages that it no longer stores."""
        if relay not in self._archives:
            limits = await patiently(self._runtime, relay.limits)
            self._archives[relay] = limits.document.get("archive") != ""
        return self._archives[relay]

    async def latest(self, parents: Sequence[NamespaceId | str], own: Heads, now_ms: int) -> Heads:
        """Return the current relay's heads, raised where another has a later header.

        A date in the future would hide what is published until then, so it needs a proof too.
        """
        listings: dict[ReadRelay, Heads] = {}

        async def ask(relay: ReadRelay) -> None:
            with suppress(*FAULTS):
                listings[relay] = await self.listing(relay, parents)

        others = self._relays.responsive_others(self._relays.current)
        await self._runtime.together([partial(ask, each) for each in others])
        found: Heads = {}
        for lane in {lane: None for heads in (own, *listings.values()) for lane in heads}:
            claims = [heads[lane] for heads in listings.values() if lane in heads]
            if head := confirmed_head(own.get(lane), claims):
                # Of all heads: the highest may be a liar's, with a date that lets old messages in.
                dates = sorted(each.newest_ms for each in (own.get(lane), *claims) if each)
                date_ms = max([min(dates[-1], now_ms), *dates[:-1]])
                found[lane] = replace(head, latest_timestamp=date_ms, newest_timestamp=0)
        for relay, heads in (*listings.items(), (self._relays.current, own)):
            with suppress(*FAULTS):
                await self._raise_by_proof(relay, heads, found)
        return found

    async def _raise_by_proof(self, relay: ReadRelay, claims: Heads, found: Heads) -> None:
        unproven = 0
        for lane, claim in claims.items():
            end = ReportedHead(lane, claim.parent_id, claim.latest_seq, claim.latest_timestamp)
            known = found.get(lane, Head(namespace_id=lane, parent_id=lane))
            seq, date_ms = max(end.seq, known.latest_seq), max(end.timestamp, known.newest_ms)
            if not claim.messages or (seq, date_ms) == (known.latest_seq, known.newest_ms):
                continue
            await self._look_up(relay, claim)
            proof = await patiently(self._runtime, partial(proof_of, relay, end))
            if proof is not None and self._topics.is_parent(proof):
                found[lane] = replace(claim, latest_seq=seq, newest_timestamp=date_ms)
            elif (unproven := unproven + 1) == _UNPROVEN_MAX:
                return

    async def listing(
        self,
        relay: ReadRelay,
        scopes: Sequence[NamespaceId | str],
        pages_max: int = 0,
        note: Callable[[int], None] = lambda _: None,
    ) -> Heads:
        """Return a relay's heads; ``note`` gets the count so far after each page.

        A listing may be cut short. A lane that is left out is then read again, and not repeated.
        """
        found: Heads = {}
        for scope in scopes:
            cursor, stale = "", 0
            for _ in range(pages_max or 2 * self._lanes_max // HEADS_PER_PAGE):
                call, before = partial(relay.heads, scope, cursor, HEADS_PER_PAGE), len(found)
                page, cursor = await patiently(self._runtime, call)
                own = (x for x in page if isinstance(scope, str) or x.parent_id == scope)
                found |= {each.namespace_id: each for each in own}
                note(len(found))
                stale += len(found) == before
                if not cursor or stale > STALE_PAGES_MAX or len(found) > self._lanes_max:
                    break
        return found
