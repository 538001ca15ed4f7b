"""`PartnerLinks`: dials each partner and subscribes there, as the roster comes and goes.

Nothing else in the relay waits for these links, except its start. A liar can invent missed messages
for ever, so no progress extends that wait; the relay's history is marked while they arrive.
"""

import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.inbound import LinkReader, SharedWork
from luxrelay.node.cluster.link.outbound import LinkServer
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.table import InboundLink, LinkTable, State
from luxrelay.node.cluster.link.terms_exchange import TermsExchange
from luxrelay.node.cluster.refill import Attempt
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.partners import keep_for_each
from luxrelay.node.net.peer_streams import Obstacle, OutboundStream

CONNECT_S: Final = 2.0
"""How long the start of a relay with an intact store waits for its partners."""
DOUBT_S: Final = 60.0
"""Says how long one partner's missed messages mark the history after another has sent all its own.
Either of the two may be lying."""
_LOOK_S: Final = 0.05


class PartnerLinks:
    """Keeps a link to each partner's relay in the roster; it runs on the loop.

    ``redial`` keeps a peer connected at one of its addresses until cancelled. A relay that
    ``refills`` a new store waits for its partners for ``patience_s`` at most.
    """

    def __init__(
        self,
        parts: StreamParts,
        host: RelayHost,
        table: LinkTable,
        server: LinkServer,
        redial: Callable[[Sequence[str], PeerId], Awaitable[None]],
        *,
        patience_s: float,
        refills: bool,
        exchange: TermsExchange,
    ) -> None:
        self.exchange = exchange
        self._patience_s, self._began = patience_s, time.monotonic()
        self._refills = refills
        self._parts, self._host, self._table, self._server = parts, host, table, server
        self._redial, self._membership = redial, parts.membership
        self.readers: dict[PeerId, LinkReader] = {}
        """Replaced whole, so that any thread may read it."""
        self.changed: Observers[()] = Observers()
        """Notified when a link has opened or ended."""
        self.passed: Observers[()] = Observers()
        """Notified when the start has waited enough for the partners."""
        self._passed = trio.Event()
        self._terms = self._current_terms()
        self._membership.changed.subscribe(self._roster_changed)

    def _current_terms(self) -> dict[bytes, Hashable]:
        """Return for each partner what its two streams were opened under."""
        known = self._membership
        return {
            peer: (x.name, known.crossing, known.closed_to(x.name), known.withheld(peer))
            for peer, x in known.partners.items()
        }

    def _roster_changed(self) -> None:
        # At once, because commits that are queued for a partner are framed already.
        before, self._terms = self._terms, self._current_terms()
        for peer, terms in before.items():
            if self._terms.get(peer) != terms:
                self._server.drop(PeerId(peer))

    async def keep(self) -> None:
        """Follow the roster until cancelled."""
        changed = self._membership.changed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_for_each, lambda: self._terms, changed, self._subscribe)
            nursery.start_soon(keep_for_each, self._addresses, changed, self._connect)
            nursery.start_soon(keep_for_each, lambda: self._terms, changed, self.exchange.keep)
            await self._first_pass()

    def _addresses(self) -> dict[bytes, tuple[str, ...]]:
        return {
            peer: tuple(x for x in member.addresses if parse_peer_address(x)[1] == peer)
            for peer, member in self._membership.partners.items()
        }

    async def _connect(self, peer: PeerId) -> None:
        try:
            if addresses := self._addresses().get(peer):
                await self._redial(addresses, peer)
        finally:
            if not self._membership.admits(peer):
                with trio.CancelScope(shield=True):
                    await self._host.disconnect(peer, "it was removed from the roster")

    async def _subscribe(self, peer: PeerId) -> None:
        parts, table, link = self._parts, self._table, InboundLink()
        other = LinkPeer(peer, self._membership.firm_of(peer), parts.meter)
        table.partners = {**table.partners, peer: link}
        reader = LinkReader(parts, table, other, SharedWork(), partial(self._enter, link))
        self.readers = {**self.readers, peer: reader}

        def ended(obstacle: Obstacle | None) -> None:
            self._enter(link, State.AWAY if obstacle is None else State(obstacle.value))

        try:
            await OutboundStream(self._host, peer, [wire.LINK], reader.talk, ended=ended).keep()
        finally:
            table.partners = {k: v for k, v in table.partners.items() if k != peer}
            self.readers = {k: v for k, v in self.readers.items() if k != peer}
            parts.declined.forget(other.member)
            self.changed.notify()

    def compare_again(self) -> None:
        """Have each partner compare all its messages with this relay's."""
        for reader in self.readers.values():
            reader.store_reopened()

    def _enter(self, link: InboundLink, state: State) -> None:
        link.state = state
        self.changed.notify()

    def _owing(self) -> dict[PeerId, InboundLink]:
        """Return the links that have not ended their first comparison."""
        links = {PeerId(peer): self._table.link(peer) for peer in self._terms}
        return {peer: link for peer, link in links.items() if not link.compared}

    def _is_served(self) -> bool:
        """Return whether some peer has sent all it has, which includes the others' messages."""
        return any(x.compared for x in (self._table.inbound | self._table.partners).values())

    def _unheard(self) -> set[str]:
        """Return the members of which no relay has sent all it has.

        No member can stand in for another: it may share fewer topics, or have a new store too.
        """
        firm_of = self._membership.firm_of
        heard = {firm_of(peer) for peer, link in self._table.partners.items() if link.compared}
        return set(map(firm_of, self._terms)) - heard

    def _is_waiting(self) -> bool:
        owing = self._owing().values()
        if owing and time.monotonic() - self._began < CONNECT_S:
            return True
        return self._refills and (bool(self._unheard()) or any(x.is_bringing() for x in owing))

    async def _first_pass(self) -> None:
        self._began = time.monotonic()
        with trio.move_on_after(self._patience_s):
            while self._is_waiting():  # noqa: ASYNC110
                await trio.sleep(_LOOK_S)  # no event says that a link stalls
        self._passed.set()
        self.passed.notify()

    async def attempt(self) -> Attempt:
        """Be the step of a refill; an absent partner counts only if the store is new."""
        await self._passed.wait()
        owing = {peer: x for peer, x in self._owing().items() if self._host.is_connected(peer)}
        members = {
            *map(self._membership.firm_of, owing),
            *(self._unheard() if self._refills else ()),
        }
        if not (firms := ", ".join(sorted(members))):
            return Attempt()
        age_s = time.monotonic() - self._began
        bringing = any(each.brought and each.is_bringing() for each in owing.values())
        if self._is_served():
            unserved = bringing and age_s < DOUBT_S
        else:
            unserved = bringing or age_s < self._patience_s
        return Attempt(f"{firms} has not sent all its messages", final=True, unserved=unserved)
