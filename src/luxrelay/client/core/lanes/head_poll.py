"""`HeadPoll`: where a new lane ends, by the heads of all its relays.

Its first relay may lack the end of an earlier run. A message that ``replicas`` of ``n`` relays have
acknowledged is on at least one of any ``n - replicas + 1``, provided that those are ready: a relay
that is refilling a new disk has forgotten it.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.ports import LaneRelay
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice

PAUSE_S: Final = 0.25
"""The pause between two requests to a relay that is away or not ready."""


def heads_needed(relays: int, replicas: int) -> int:
    """Return how many ready relays must answer so that no acknowledged message is missed."""
    return max(1, relays - replicas + 1)


class HeadPoll:
    """Asks relays for the head of a lane, and gives each to ``follow`` with its readiness."""

    def __init__(
        self,
        core: ClientCore[Any],
        relays: RelayChoice[LaneRelay],
        lane: NamespaceId,
        follow: Callable[[LaneRelay, Head, bool], Awaitable[None]],
    ) -> None:
        self._core, self._relays = core, relays
        self._lane = lane
        self._follow = follow
        self.ready: set[LaneRelay] = set()
        """The relays that were ready when they gave their head."""
        self.unanswered: set[LaneRelay] = set()
        """The relays that have neither answered nor failed."""

    async def ask_once(self, relays: Iterable[LaneRelay]) -> None:
        """Return when each relay has answered or failed."""
        await self._core.runtime.together([partial(self._ask, each) for each in relays])

    async def until_ready(self, relays: Iterable[LaneRelay], needed: int) -> None:
        """Poll until ``needed`` relays have answered as ready; the caller sets the deadline."""

        async def poll(relay: LaneRelay) -> None:
            while len(self.ready) < needed:
                await self._core.runtime.sleep(PAUSE_S)
                if relay not in self.ready:
                    await self._ask(relay)

        await self._core.runtime.race([partial(poll, each) for each in relays])

    async def _ask(self, relay: LaneRelay) -> None:
        self.unanswered.add(relay)
        with suppress(*FAULTS):
            await self._core.limits(self._relays, relay)  # refuses one of another network
            head, ready = await relay.head_and_readiness(self._lane)
            await self._follow(relay, head, ready)
            if ready:
                self.ready.add(relay)
        self.unanswered.discard(relay)
