"""Fetches from hinted providers the blobs that no connected peer has.

The providers of a blob are those of its hints, and the relay that has announced its header.
A hint holds peer ids and no addresses, and anybody can sign one. So it only chooses among the peers
that discovery could dial anyway (`luxrelay.node.net.temporary`), and only for a blob that a
stored header lacks. A provider that delivers nothing costs one of `CONNECTIONS_MAX` slots for a few
seconds, and is not tried again for `RETRY_S`.

A provider that has delivered is asked for all overdue blobs, not only for those that named it:
hints are few, and a node that has one message of a burst has the others too.

Source: LP-6420 §3.2; decisions G10, P28.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.rounds import abandoned_on_cancel

CONNECTIONS_MAX: Final = 2
"""Providers that are dialled or connected at once."""
TICK_S: Final = 1.0
"""Seconds between two scans of the missing blobs; each starts at most one dial."""
GRACE_S: Final = 5.0
"""Seconds for which a blob may be missing first. A new one is usually on its way to a neighbour,
and all relays would otherwise dial its publisher."""
RETRY_S: Final = 30.0
"""Seconds before a provider is dialled again."""
CONNECTION_S: Final = 120.0
"""Longest life of a connection, seconds, or a provider could keep its slot with a trickle."""
_MISSES_MAX: Final = 3
"""Blobs that a provider may fail to deliver on one connection."""
_SAMPLE: Final = 256
"""Missing blobs whose providers are looked up in one tick."""


class ProviderFetcher:
    """Dials hinted providers for missing blobs; it runs on the loop.

    Args:
        wanted: The missing blobs.
        providers: Returns the peers that should have a blob.
        may_connect: Returns whether a peer can be dialled now.
        connect: Connects to a peer for the duration of a block; yields whether it could.
        fetch: Fetches a missing blob from the connected peers; blocks.
        rng: Chooses the provider.
        anybody: Returns peers to try while no provider can be dialled.

    """

    def __init__(
        self,
        wanted: WantedBlobs,
        *,
        providers: Callable[[bytes], Sequence[PeerId]],
        may_connect: Callable[[PeerId], bool],
        connect: Callable[[PeerId], AbstractAsyncContextManager[bool]],
        fetch: Callable[[bytes], object],
        rng: random.Random,
        anybody: Callable[[], Awaitable[Sequence[PeerId]]] | None = None,
    ) -> None:
        self._anybody = anybody
        self._wanted = wanted
        self._providers = providers
        self._may_connect = may_connect
        self._connect = connect
        self._fetch = fetch
        self._rng = rng
        self._missing_since: dict[bytes, float] = {}
        self._guess_at = 0.0
        self._retry_at: dict[PeerId, float] = {}
        """Bounded by time: a tick adds one entry at most."""

    async def run(self) -> None:
        """Dial providers until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(TICK_S)
                now = trio.current_time()
                has_room = len(nursery.child_tasks) < CONNECTIONS_MAX
                if has_room and (offers := self._offers(now) or await self._guesses(now)):
                    # At random: a preference for the newest or the most hints would favour a liar.
                    peer = self._rng.choice(list(offers))
                    self._retry_at[peer] = now + CONNECTION_S + RETRY_S
                    nursery.start_soon(self._fetch_from, peer, offers[peer])

    def _offers(self, now: float) -> dict[PeerId, list[bytes]]:
        """Return the overdue blobs by the providers that may be dialled now."""
        self._retry_at = {peer: at for peer, at in self._retry_at.items() if at > now}
        since = {each: self._missing_since.get(each, now) for each in self._wanted.sought()}
        self._missing_since = since
        late = self._overdue(now)
        offers: dict[PeerId, list[bytes]] = {}
        for commitment in self._rng.sample(late, min(len(late), _SAMPLE)):
            for peer in self._providers(commitment):
                if peer not in self._retry_at:
                    offers.setdefault(peer, []).append(commitment)
        return {peer: blobs for peer, blobs in offers.items() if self._may_connect(peer)}

    async def _guesses(self, now: float) -> dict[PeerId, list[bytes]]:
        """Return some overdue blobs for each known peer that may be dialled now."""
        if self._anybody is None or now < self._guess_at or not (late := self._overdue(now)):
            return {}
        self._guess_at = now + GRACE_S
        peers = [each for each in await self._anybody() if each not in self._retry_at]
        sample = self._rng.sample(late, min(len(late), _MISSES_MAX))
        return dict.fromkeys(filter(self._may_connect, peers), sample)

    def _overdue(self, now: float) -> list[bytes]:
        since = self._missing_since.items()
        return [x for x, at in since if now - at >= GRACE_S and not self._wanted.coming(x)]

    async def _fetch_from(self, peer: PeerId, commitments: list[bytes]) -> None:
        misses, has_delivered = 0, False
        with trio.move_on_after(CONNECTION_S):
            async with self._connect(peer) as connected:
                while connected and commitments and misses < _MISSES_MAX:
                    if not await self._fetch_one(peer, commitments.pop()):
                        misses += 1
                    elif not has_delivered:
                        has_delivered = True
                        await self._fetch_overdue(peer)
        self._retry_at[peer] = trio.current_time() + RETRY_S

    async def _fetch_overdue(self, peer: PeerId) -> None:
        """Have the rounds ask a provider for the other blobs, for as long as some arrive."""
        asked = set[bytes]()
        while True:
            for commitment in set(self._overdue(trio.current_time())) - asked:
                if self._wanted.hear(commitment, peer):
                    asked.add(commitment)
            left = sum(self._wanted.find(each) is not None for each in asked)
            await trio.sleep(GRACE_S * bool(left))
            if left == sum(self._wanted.find(each) is not None for each in asked):
                return

    async def _fetch_one(self, peer: PeerId, commitment: bytes) -> bool:
        # Twice, since the first call returns at once if a round is just starting the same fetch.
        for _ in range(2):
            if self._wanted.hear(commitment, peer):
                await abandoned_on_cancel(partial(self._fetch, commitment))
            if self._wanted.find(commitment) is None:
                return True
            await trio.sleep(TICK_S)
        return False
