"""`LeaseHolders`: tells a group's file and its peers which members may have leases."""

from collections import Counter
from collections.abc import Callable, Container, Sequence
from typing import Final

import trio

from luxrelay.node.core.groups.jobs.records import MemberRecord
from luxrelay.node.core.groups.peers.exchange import STALE, GroupOffer
from luxrelay.node.core.groups.ports import Peers
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.saver import Saver
from luxrelay.node.core.groups.values import GroupRecord

ANNOUNCE_S: Final = 1.5
"""How long a join waits for the disk and the peers, because a client gives up one that is slow."""


class LeaseHolders:
    """Serves one group, on the loop.

    Args:
        state: The group.
        connected: The members that this relay serves.
        saver: Writes the group's file.
        peers: The other relays.
        record: Returns the group's present record.

    """

    def __init__(
        self,
        state: GroupMachine,
        connected: Container[MemberRecord],
        saver: Saver,
        peers: Peers,
        record: Callable[[], GroupRecord],
    ) -> None:
        self._state = state
        self._connected = connected
        self._saver = saver
        self._peers = peers
        self._record = record
        self._told = self.names()
        self._saved = self._names()

    def names(self) -> list[str]:
        """Return the members that a peer has to wait for if it takes over from this relay."""
        # A list that went back to its origin would keep itself alive.
        awaited = self._state.awaited
        takes_over = bool(self._state.dispatcher.members) or awaited.has_begun
        # After a restart, an empty list would tell the peers that its members' leases have ended.
        now = trio.current_time()
        names = self._names(with_awaited=takes_over or awaited.are_own(now))
        dispatcher = self._state.dispatcher
        stale = self._state.stale.names(dispatcher.holders() if dispatcher.bare else (), now)
        return [STALE + name if name in stale else name for name in names]

    def _names(self, *, with_awaited: bool = True) -> list[str]:
        holders = self._state.dispatcher.holders()
        own = Counter(each.name for each in holders if each.jobs or each in self._connected)
        return sorted((own | Counter(self._state.awaited.names * with_awaited)).elements())

    def hear(self, peer: bytes, offer: GroupOffer) -> None:
        """Take a peer's names; they are saved, since the whole cluster may restart."""
        names = [each.removeprefix(STALE) for each in offer.holders]
        if self._state.awaited.hear(peer, names, offer.members, trio.current_time()):
            self._state.stale.away = set(names).difference(offer.holders)
        self.follow()

    async def announce(self) -> None:
        """Return once the file and the peers have the names, or have had their time."""
        with trio.move_on_after(ANNOUNCE_S):
            save = self._saver.request(urgent=True)
            await self._peers.flush_all()
            await self._saver.wait(save)

    def follow(self) -> None:
        """Pass the names on if they have changed, so that nobody waits for an ended lease."""
        if (names := self.names()) != self._told:
            self._told = names
            self._peers.changed(self._record(), (), ())
        if self._names() != self._saved:
            self._saver.request()

    def end(self) -> None:
        """Record that the relay stops in good order, so that no idle member gets a lease."""
        self._connected = ()
        self.follow()

    def to_save(self, *, whole: bool) -> Sequence[str] | None:
        """Return the names for the file, or None if a line need not repeat them."""
        before, self._saved = self._saved, self._names()
        return self._saved if whole or self._saved != before else None
