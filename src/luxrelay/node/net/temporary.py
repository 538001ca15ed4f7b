"""Connections that last for one transfer, to peers of which only the id is known.

Addresses come from the address book alone: they are the operator's, or signed by that peer and
allowed by `plausible_from`. Bans and the limits on networks apply as to any discovered peer. A
relay in a large network has no free outbound slot, and freeing one would let whoever names the peer
choose our outbound peers. So the connection takes any free slot, and counts as inbound.

Source: LP-6420 §3.2, §6; decisions G10, G21.
"""

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from luxrelay.errors import AddressError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import parse_address
from luxrelay.node.net.connector import Connector
from luxrelay.node.net.finder import PeerFinder
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import DriverCounters

ASKED_MAX: Final = 4
"""Connected peers that are asked for their records in one lookup."""
KNOWN_MAX: Final = 64
LOOKUP_PAUSE_S: Final = 5.0
"""Seconds that a failed lookup keeps its caller waiting, since invented peer ids cost nothing."""


class TemporaryConnections:
    """Finds a peer's address by its id, and connects to it for one transfer.

    The caller limits how many connections there are, and how long they last.

    Args:
        host: Dials.
        connector: Has the address book, and asks peers for records.
        finder: The DHT, which is used if it is on.
        greeted: Returns the connected peers of our network.
        refuses: Returns why the router would refuse a peer at an IP address; empty if it would not.
        counters: Where dials are counted.
        rng: Chooses the peers to ask.

    """

    def __init__(
        self,
        host: RelayHost,
        connector: Connector,
        finder: PeerFinder,
        *,
        greeted: Callable[[], Sequence[PeerId]],
        refuses: Callable[[str], str],
        counters: DriverCounters,
        rng: random.Random,
    ) -> None:
        self._host = host
        self._connector = connector
        self._finder = finder
        self._greeted = greeted
        self._refuses = refuses
        self._counters = counters
        self._rng = rng

    def allowed(self, peer: PeerId) -> bool:
        """Return whether a peer needs such a connection, and the operator permits it."""
        host = self._host
        if not host.config.outbound_target:  # only configured peers are to be dialled
            return False
        return not (
            peer == host.peer_id or host.is_connected(peer) or self._connector.manages(peer)
        )

    async def known_peers(self) -> list[PeerId]:
        """Return some peers with an address, after asking a connected peer for its records."""
        if self._host.config.exchange and (others := self._greeted()):
            await self._connector.ask(self._rng.choice(others))
        return self._connector.book.candidates(KNOWN_MAX, (), trio.current_time())

    @asynccontextmanager
    async def connect(self, peer: PeerId) -> AsyncIterator[bool]:
        """Yield whether the peer is connected, and afterwards close what was opened for that."""
        host, config = self._host, self._host.config
        full = len(host.connected()) >= config.inbound_max + config.outbound_max
        if full or not self.allowed(peer):
            yield host.is_connected(peer)
            return
        host.temporary.add(peer)
        try:
            await self._dial(peer)
            yield host.is_connected(peer)
        finally:
            try:
                await host.close_outbound(peer)
            finally:
                host.temporary.discard(peer)

    async def _dial(self, peer: PeerId) -> None:
        book = self._connector.book
        await self._look_up(peer)
        if peer not in book:
            self._counters.providers_unknown += 1
            await trio.sleep(LOOKUP_PAUSE_S)
        elif admitted := [
            each for each in book.addresses(peer) if not self._refuses(parse_address(each).host)
        ]:
            self._counters.provider_dials += 1
            with suppress(NetError, AddressError):
                await self._host.dial(*admitted, chosen=False)
                book.reached(peer)
                return
            self._counters.dials_failed += 1
            book.failed(peer, trio.current_time())

    async def _look_up(self, peer: PeerId) -> None:
        """Search for a peer's record, by peer exchange and then in the hash table."""
        book, config = self._connector.book, self._host.config
        others = self._greeted() if config.exchange else ()
        for other in self._rng.sample(others, min(len(others), ASKED_MAX)):
            if peer not in book:
                await self._connector.ask(other)
        if config.dht and peer not in book:
            await self._finder.look_up(peer)
