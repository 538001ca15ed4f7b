"""`PartnerLinks`: dials each partner and subscribes there, as the roster comes and goes.

Nothing else in the relay waits for these links, except its start, and that only for a bounded time.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay._cluster.link import wire
from luxrelay._cluster.link.inbound import LinkReader, SharedWork
from luxrelay._cluster.link.outbound import LinkServer
from luxrelay._cluster.link.parts import StreamParts
from luxrelay._cluster.link.peer import LinkPeer
from luxrelay._cluster.link.table import InboundLink, LinkTable, State
from luxrelay._cluster.refill import Attempt
from luxrelay._observers import Observers
from luxrelay.gossip import PeerId
from luxrelay.net import RelayHost
from luxrelay.net.addresses import parse_peer_address
from luxrelay.net.partners import keep_for_each
from luxrelay.net.peer_streams import Obstacle, OutboundStream

CONNECT_S: Final = 2.0
"""How long the start waits for a partner to connect."""
FIRST_PASS_S: Final = 60.0
"""How long it waits for the partners in all, because one could compare for ever."""
_LOOK_S: Final = 0.05


class PartnerLinks:
    """On the loop.

    ``redial`` keeps a peer connected at one of its addresses until cancelled. The start waits no
    longer for a connected partner that has sent nothing of its comparison for ``patience_s``.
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
    ) -> None:
        self._patience_s = patience_s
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
        crossing = self._membership.crossing
        return {peer: (x.name, crossing) for peer, x in self._membership.partners.items()}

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

    def _enter(self, link: InboundLink, state: State) -> None:
        link.state = state
        self.changed.notify()

    async def _first_pass(self) -> None:
        began = time.monotonic()

        def is_pending(peer: bytes) -> bool:
            link, links = self._table.link(peer), self._table.inbound | self._table.partners
            if any(each.compared for each in links.values()):
                # That peer passes on what it has of this one, so only missed messages justify more.
                brought_at = link.brought_at if link.brought else began
                return not link.compared and time.monotonic() - brought_at < CONNECT_S
            heard_at = max(began, link.worked_at, link.part_at)
            most_s = self._patience_s if self._host.is_connected(PeerId(peer)) else CONNECT_S
            return not link.compared and (link.working or time.monotonic() - heard_at < most_s)

        with trio.move_on_after(FIRST_PASS_S):
            while any(map(is_pending, self._terms)):  # noqa: ASYNC110  no event says that it stalls
                await trio.sleep(_LOOK_S)
        self._passed.set()
        self.passed.notify()

    async def attempt(self) -> Attempt:
        """Be the step of a refill; a partner that is absent is a warning of its own."""
        await self._passed.wait()
        links = self._table.partners
        owing = {peer: x for peer, x in links.items() if x.linked and not x.compared}
        if not owing:
            return Attempt()
        firms = ", ".join(sorted(set(map(self._membership.firm_of, owing))))
        # Only stored messages mark the history, since a partner's silence proves nothing.
        is_first = not any(each.compared for each in links.values())
        unserved = is_first and any(each.is_bringing() for each in owing.values())
        return Attempt(f"{firms} has not sent all its messages", final=True, unserved=unserved)
