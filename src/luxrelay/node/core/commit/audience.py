"""What the commit path knows of the peers that get a client's messages."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from luxrelay.bus import NamespaceId
from luxrelay.node.core.commit.batch import Batch


class Envelopes(NamedTuple):
    """The signed announcements of a batch."""

    items: list[tuple[str, bytes]]
    rows: list[list[int]]
    """The rows that each of the first items announces; further items are copies for global
    topics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Audience:
    """Who would get an announcement now; any thread may ask."""

    is_standalone: Callable[[], bool]
    """Whether the relay has never had a peer and expects none."""
    is_there: Callable[[], bool]
    """False if it is standalone, or all its peers have links; nothing is announced then."""
    is_gossiped: Callable[[NamespaceId], bool]
    """Whether a namespace's messages travel by gossip, and not only on the links."""
    peer_follows: Callable[[NamespaceId], bool]
    """Whether a connected peer is subscribed to a namespace's gossip topic."""
    linked: Callable[[NamespaceId], int]
    """How many peers get a namespace's messages by their links."""


class Announcer(Protocol):
    """Passes stored messages on to gossip."""

    audience: Audience

    def sign(self, batch: Batch, now_ms: int) -> Envelopes:
        """Return the announcements of stored messages; in a worker thread."""

    def send(self, envelopes: Envelopes) -> dict[int, int]:
        """Return, by row, the number of peers that it went to, if any."""


class OnlyCopyGuard(Protocol):
    """Knows which of the clients' messages no peer has yet."""

    def warning(self, topic: NamespaceId) -> str:
        """Return the warning that goes with a receipt, if there is one; any thread."""

    def delay_s(self, topics: Collection[NamespaceId], size_bytes: int) -> float:
        """Return for how long at most the answer to a request waits for peers."""

    async def drained(self, topics: Collection[NamespaceId]) -> None:
        """Wait until peers have caught up with some topics."""
