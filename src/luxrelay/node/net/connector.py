"""Maintains the number of peers: dials from the address book, and asks peers for others.

Source: LP-6420 §1.2, §1.3; decisions G21, G22; requirements 20-02, 20-05, 20-06.
"""

import logging
import random
from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.errors import AddressError, NetError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import parse_peer_address, peer_text
from luxrelay.node.net.book import AddressBook, Source
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.exchange import PeerExchange
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.records import CheckedRecord, check, plausible_from
from luxrelay.node.net.stats import DriverCounters

_LOGGER: Final = logging.getLogger("luxrelay.net")


class Connector:
    """Chooses the peers to dial, and dials them.

    It maintains `outbound_target` connections, and more while there are fewer than `peers_min`
    peers in all. A slot is reserved for each configured peer that is not connected. A target of 0
    turns it off.

    Args:
        host: The host that dials.
        config: `bootstrap`, `outbound_target`, `peers_min`, `dials_max`, `upkeep_interval_s`.
        exchange: Asks peers for more peers.
        rng: Randomness for order and jitter.
        counters: Where dials are counted.
        kept: The configured peers, which the redialler dials.
        refuses: Returns why the router would refuse a peer at an IP address; empty if it would not.
        greeted: The connected peers that are of our network and may be asked for others.
        spared: Returns whether a peer's link is too slow for requests that can wait.

    Raises:
        AddressError: A bootstrap address names no peer that can be dialled.

    """

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        exchange: PeerExchange,
        *,
        rng: random.Random,
        counters: DriverCounters,
        kept: Collection[PeerId],
        refuses: Callable[[str], str],
        greeted: Callable[[], Sequence[PeerId]],
        spared: Callable[[PeerId], bool] = lambda _: False,
    ) -> None:
        self._host = host
        self._config = config
        self._exchange = exchange
        self._rng = rng
        self._counters = counters
        self._kept = frozenset(kept)
        self.refuses = refuses
        """Why a peer at an IP address is not dialled now, empty when it is."""
        self._greeted = greeted
        self._spared = spared
        self.kept_addresses: Observers[PeerId, Sequence[str]] = Observers()
        """Notified of the addresses in the newest record of a configured peer."""
        self._dialling: set[PeerId] = set()
        self._extra = 0
        self._asked_for_more = trio.Event()
        self.book = AddressBook(config, rng)
        for text in config.bootstrap:
            peer = parse_peer_address(text)[1]
            if peer != host.peer_id:
                self.book.learn(peer, [text], Source.BOOTSTRAP)

    async def run(self) -> None:
        """Dial and ask for peers until cancelled; ask at most once an interval."""
        ask_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            while True:
                self._dial_more(nursery)
                now = trio.current_time()
                if self._config.exchange and now >= ask_at and (self.wanted() > 0 or self._away()):
                    ask_at = now + self._config.upkeep_interval_s
                    self._host.faults.start(nursery, "exchange", self._ask_somebody)
                with trio.move_on_after(self._config.upkeep_interval_s):
                    await self._asked_for_more.wait()
                self._asked_for_more = trio.Event()

    def discover(self, count: int) -> None:
        """Dial ``count`` peers beyond the target, once; a rotation asks for this."""
        self._extra = min(self._extra + count, self._config.outbound_max)
        self._asked_for_more.set()

    def suggest(self, peer: PeerId, record: bytes, by: PeerId) -> None:
        """Add a peer that gossip suggested to the address book, if its record is valid."""
        try:
            self.learn(check(record, peer), Source.EXCHANGE, host=self._host.remote_host(by))
        except RecordError:
            self._exchange.counters.refused += 1
            return
        self._asked_for_more.set()

    def learn(self, record: CheckedRecord, source: Source, *, host: str) -> bool:
        """Add a signed record's addresses to the book, those that a peer at ``host`` may name.

        Returns:
            Whether the peer was known and has a new address.

        """
        if record.peer == self._host.peer_id:
            return False
        known = plausible_from(record, host)
        texts = [f"{address.text}/p2p/{peer_text(record.peer)}" for address in known.addresses]
        moved = self.book.learn(record.peer, texts, source, seq=record.seq)
        if (
            record.peer in self._kept
            and texts == list(self.book.addresses(record.peer))[: len(texts)]
        ):
            self.kept_addresses.notify(record.peer, texts)
        if moved:
            self._asked_for_more.set()
        return moved

    def met(self, peer: PeerId) -> None:
        """Remember a connected peer of our network whose address is known to be right."""
        # A configured peer that the operator takes out of the list must not be dialled any more.
        if peer not in self._kept and peer not in self._host.temporary:
            host, dialled = self._host.remote_host(peer), self._host.dialled(peer)
            self.book.met(peer, host, trio.current_time(), dialled=dialled)

    def let_go(self, peer: PeerId) -> None:
        """Delay redialling a peer that we disconnected on purpose."""
        self.book.postpone(peer, trio.current_time())

    def manages(self, peer: PeerId) -> bool:
        """Return whether a peer is configured, or is being dialled to stay."""
        return peer in self._kept or peer in self._dialling

    def wanted(self) -> int:
        """Connections to dial for now: up to the target, and beyond it up to `peers_min` peers."""
        away = self._away()
        outbound = self._host.outbound_count()
        target = self._config.outbound_target + self._extra - outbound
        short = self._config.peers_min - len(self._host.connected())
        wanted = max(target, short) if self._config.outbound_target else target
        return min(wanted, self._config.outbound_max - away - outbound) - len(self._dialling)

    def _away(self) -> int:
        """Count the configured peers that are not connected; others may know their addresses."""
        return sum(not self._host.is_connected(peer) for peer in self._kept)

    def _dial_more(self, nursery: trio.Nursery) -> None:
        room = self._config.dials_max - len(self._dialling)
        without = {*self._host.connected(), *self._dialling, *self._kept, *self._host.temporary}
        count = min(self.wanted(), room)
        for peer in self.book.candidates(count, without, trio.current_time()):
            self._dialling.add(peer)
            nursery.start_soon(self._dial, peer)

    async def _dial(self, peer: PeerId) -> None:
        try:
            if not await self._host.faults.run(
                "connector", self._try, peer, self.book.addresses(peer)
            ):
                self.book.failed(peer, trio.current_time())
        finally:
            self._dialling.discard(peer)

    async def _try(self, peer: PeerId, addresses: Sequence[str]) -> None:
        reasons = {each: self.refuses(parse_peer_address(each)[0].host) for each in addresses}
        allowed = [address for address, reason in reasons.items() if not reason]
        reason = next(filter(None, reasons.values()), "it has no address")
        if allowed:
            try:
                await self._host.dial(*allowed, chosen=False)
            except (NetError, AddressError) as error:
                reason = str(error)
            else:
                self._counters.dials += 1
                if self._host.outbound_count() > self._config.outbound_target:
                    self._extra = max(0, self._extra - 1)
                self.book.reached(peer)
                return
        self._counters.dials_failed += 1
        failures = self.book.failed(peer, trio.current_time())
        fields = {"peer": peer_text(peer), "failures": failures, "reason": reason}
        level = logging.INFO if failures <= self._config.dial_failures_max else logging.DEBUG
        _LOGGER.log(level, "dial failed", extra={"fields": fields})

    async def _ask_somebody(self) -> None:
        peers = self._greeted()
        if not self._away():
            # More peers can wait, so leave a slow link to the messages.
            peers = [peer for peer in peers if not self._spared(peer)]
        if not peers:
            return
        await self.ask(self._rng.choice(peers))

    async def ask(self, chosen: PeerId) -> None:
        """Add the records that a connected peer offers to the book."""
        host = self._host.remote_host(chosen)
        for record in await self._exchange.ask(chosen):
            self.learn(record, Source.EXCHANGE, host=host)
        self._asked_for_more.set()
