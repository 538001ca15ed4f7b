"""`SharedAddress`: the heads of the relays behind a client's only address, counted by their ids.

The address may be a load balancer's, which gives each new connection to some relay of a cluster.
Nothing says so in advance, and the relays that are away look the same as a relay's own address.
So the client asks repeatedly, and for a while expects as many relays as it has found that way.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.client.core.ports import BalancedRelay, Limits, RelayHead, Runtime
from luxrelay.client.core.relay_choice import FAULTS

_AT_ONCE_MAX: Final = 5
_QUESTIONS_PER_RELAY: Final = 3
"""A balancer that chooses at random gives nine connections to one of three once in 6,561 times."""
_EXPECTED_S: Final = 60.0


class SharedAddress:
    """Tracks the different relays that answer behind a client's only address."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._first_id = runtime, ""
        self.is_shared = False
        """Two different relays have answered."""
        self.relays = 0
        """How many the cluster has."""
        self._found, self._found_until = 0, -math.inf

    def note(self, limits: Limits) -> None:
        """Learn what a relay at the address says of itself."""
        self.relays = limits.cluster_size
        self._note_id(limits.peer_id)

    def _note_id(self, peer_id: str) -> None:
        self._first_id = self._first_id or peer_id
        self.is_shared |= peer_id not in {"", self._first_id}

    @property
    def expected(self) -> int:
        """How many relays may answer."""
        return self._found if self._runtime.now() < self._found_until else self.relays

    async def ask_all(
        self, relay: BalancedRelay, lane: NamespaceId, timeout_s: float
    ) -> dict[str, RelayHead]:
        """Return the head of each relay that can be found in time."""
        heads, expected = dict[str, RelayHead](), self.expected
        if expected > 1:
            with self._runtime.timeout(timeout_s):
                await self.ask(relay, lane, heads, lambda: len(heads) >= expected)
            if 0 < len(heads) < expected:
                self._found, self._found_until = len(heads), self._runtime.now() + _EXPECTED_S
        return heads

    async def ask(
        self,
        relay: BalancedRelay,
        lane: NamespaceId,
        heads: dict[str, RelayHead],
        enough: Callable[[], bool],
    ) -> None:
        """Add to ``heads`` until they are enough, or the questions are used up; has no deadline."""
        asked, running = 0, min(self.relays, _AT_ONCE_MAX)
        at_once, done = running, self._runtime.flag()

        async def ask() -> None:
            nonlocal asked, running
            while not enough() and asked < _QUESTIONS_PER_RELAY * at_once:
                asked += 1
                with suppress(*FAULTS):
                    # The first use kept connections, which are spread as well unless some is gone.
                    found = await relay.any_head(lane, reconnect=asked > at_once)
                    heads[found.peer_id] = found
                    self._note_id(found.peer_id)
            running -= 1
            if running and not enough():  # a frozen relay holds up only its own question
                await done.wait()

        await self._runtime.race([ask] * at_once)
