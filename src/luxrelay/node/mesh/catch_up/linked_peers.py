"""`LinkedPeers`: leaves out of catching up the sync peers whose commits arrive by a link.

Such a peer is listed once after each opening of its link and each comparison. Only its heads show
the ends of lanes that it has deleted meanwhile, of which readers must learn. While that listing
shows holes, it is repeated slowly, so that the reported lag stays true.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from luxrelay.errors import LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.readiness import is_peer
from luxrelay.sync.rpc.stream_kinds import PREFIX

if TYPE_CHECKING:
    from luxrelay.node.cluster.link.table import LinkTable
    from luxrelay.node.core.commit.batch import Commit

AGAIN_MS: Final = 60_000
LATE_MS: Final = 10_000
"""A message that a link offers later than this was missed, and not merely slow."""


class LinkedPeers:
    """Knows which sync peers have a link. One thread catches up; any may ask about a peer."""

    def __init__(self, links: LinkTable, steady_ms: Callable[[], int]) -> None:
        self.links = links
        self._steady_ms = steady_ms
        self._ids: dict[str, bytes] = {}
        """Which relay answers at a sync address. A false word only gets its peer left out."""
        self._begun: dict[str, int] = {}
        self._listed: dict[str, tuple[int, int]] = {}
        """The epoch of each peer's link at its last listing, and when that ended."""

    def has_link(self, address: str) -> bool:
        """Return whether the commits of a sync peer arrive by a link."""
        return bool(self._epoch(address))

    def has_compared(self, address: str) -> bool:
        """Return whether the link of a sync or gossip peer has compared all since our start."""
        link = self.links.inbound.get(PeerId(self._id_of(address) or b""))
        return link is not None and link.linked and link.compared

    def committed(self, commit: Commit) -> None:
        """Tell the links of a sync peer's new messages; it must precede the feed's notices."""
        address = commit.batch.served_by
        if not address or commit.batch.unlisted or not (commit.stored or commit.displaced):
            return
        if (peer := self._id_of(address)) is not None:
            self.links.note_messages_of([peer])
        # It may be any peer, or none: beside a live link, that must not make a dead one awaited.
        elif not self.links.awaited_peers().has_live_link:
            self.links.note_messages_of(self.links.inbound)

    def _id_of(self, address: str) -> bytes | None:
        by_id = address.startswith(PREFIX)
        return peer_id_from_text(address.removeprefix(PREFIX)) if by_id else self._ids.get(address)

    def _epoch(self, address: str) -> int:
        return self.links.epoch(self._ids.get(address, b""))

    def due(self, clients: Sequence[RelaySyncClient], *, complete: bool) -> list[RelaySyncClient]:
        """Return the peers that a round lists; ``complete`` if the last one lacked nothing."""
        for client in clients:
            if not self.has_link(client.address):
                self._identify(client)
        self._begun = {each.address: self._epoch(each.address) for each in clients}
        return [each for each in clients if self._is_due(each.address, complete=complete)]

    def _identify(self, client: RelaySyncClient) -> None:
        linked = set(filter(self.links.epoch, self.links.inbound))
        with suppress(LuxRelayError):
            for peer in linked.difference(self._ids.values()):
                if is_peer(client, peer):
                    self._ids[client.address] = peer
                    return

    def _is_due(self, address: str, *, complete: bool) -> bool:
        epoch, listed_ms = self._listed.get(address, (0, 0))
        if not epoch or epoch != self._begun[address]:
            return True
        return not complete and self._steady_ms() - listed_ms >= AGAIN_MS

    def listed(self, addresses: Iterable[str]) -> None:
        """Record that these peers have served the round."""
        self._listed |= {each: (self._begun[each], self._steady_ms()) for each in addresses}
