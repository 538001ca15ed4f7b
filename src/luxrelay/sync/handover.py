"""`GossipHandover`: keeps catch-up from duplicating gossip on a slow link, without I/O.

Theory of operation
===================

*Decides*: whether a catch-up yields before its first page, and with which limits it runs. Gossiped
messages can wait in a slow link's queue for seconds and look missing meanwhile; a catch-up would
fetch them a second time. The listing of heads waits in the same queue, so the queue is empty if
nothing else arrived during the listing.

*Does not know*: sockets, peers, messages. Its inputs are the bytes received on gossip connections,
and whether the node has left the meshes because its link is slow.

*States*: while the node **pulls**, a catch-up yields if a segment arrived or a message was stored
during its listing, for at most ``drain_ms``. **Before** that, a slow listing is the first sign: one
catch-up yields, but never two in a row. A pulling node asks one peer at a time, because several
would overflow its link's queue and then each would wait for retransmissions. It does not refetch
stored messages between two holes, and it starts the next listing during its last pages.

*Bounds*: `HandoverConfig`. A peer that keeps sending delays catch-up by ``drain_ms``, once each
time that the node leaves the meshes.

*Related code*: ``node/mesh/catch_up/driver.py``, ``net/own_link.py``.

Source: LP-6421 §2.3; decision G41.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.base.settings.field import setting
from luxrelay.sync.params import CatchUpConfig

SEGMENT_BYTES: Final = 1_400
"""This many bytes indicate a message; control frames and keepalives are smaller."""
LISTING_MIN_MS: Final = 100
"""The shortest time from a listing that yielded to the next; a near peer would refuse faster
ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandoverConfig:
    """How long catching up waits for gossip."""

    drain_ms: int = setting(10_000, key="sync.drain_ms", unit="milliseconds", high=60_000)
    """Longest time that catch-up waits for gossip still in flight after the node left the meshes
    because its link is slow; 0 does not wait."""
    slow_listing_ms: int = 250
    """A listing that takes this much longer than usual has waited in a queue."""
    pause_ms: int = 500
    """The pause after such a listing, in which the node may detect that its link is slow."""


class GossipHandover:
    """The handover state of one node; only one thread calls it.

    Args:
        pulls: Returns whether the node has left the meshes because its link is slow.
        bytes_in: Returns the bytes received on gossip connections so far.
        steady_ms: A monotonic clock, in milliseconds.
        config: Bounds.
        accepted: Returns the number of messages accepted from gossip so far.

    """

    def __init__(
        self,
        pulls: Callable[[], bool] = lambda: False,
        bytes_in: Callable[[], int] = lambda: 0,
        steady_ms: Callable[[], int] = lambda: 0,
        config: HandoverConfig | None = None,
        *,
        accepted: Callable[[], int] = lambda: 0,
    ) -> None:
        self._accepted = accepted
        self._pulls, self._bytes_in, self._steady_ms = pulls, bytes_in, steady_ms
        self._config = config or HandoverConfig()
        self._began_ms = self._began_bytes = self._began_accepted = self._usual_ms = 0
        self._pulling_since_ms: int | None = None
        self._may_give_way = False
        self.pause_ms: int | None = None
        """The delay until the next catch-up if this one yielded, otherwise None."""
        self.waits = False
        """Whether this catch-up or the last one yielded; any thread may read it."""

    def begin(self, *, level: bool) -> None:
        """Record the start of a catch-up of all parents.

        Args:
            level: The last catch-up was complete, so only the newest messages can be missing.

        """
        self.waits = self.pause_ms is not None
        self._may_give_way, self.pause_ms = level and not self.waits, None

    def listing(self, config: CatchUpConfig) -> CatchUpConfig:
        """Record the start of a parent's listing; return ``config``, adapted to the link."""
        self._began_ms, self._began_bytes = self._steady_ms(), self._bytes_in()
        self._began_accepted = self._accepted()
        if not self._pulls():
            self._pulling_since_ms = None
            return config
        turn_s = config.transfer.silence_s
        return replace(config, turn_s=turn_s, join_bytes=SEGMENT_BYTES, lists_ahead=True)

    def gives_way(self) -> bool:
        """Return True if the catch-up must end before its first page."""
        now_ms, config = self._steady_ms(), self._config
        flows = self._bytes_in() - self._began_bytes >= SEGMENT_BYTES
        # Our heads were read before the listing, and a few last bytes can complete a message.
        flows = flows or self._accepted() > self._began_accepted
        took_ms = now_ms - self._began_ms
        # Many lanes or a busy disk make every listing slow; a queue makes it slower than before.
        slower = took_ms - self._usual_ms > config.slow_listing_ms
        self._usual_ms = max(took_ms, self._usual_ms // 2)
        if self._pulls():
            if self._pulling_since_ms is None:
                self._pulling_since_ms = now_ms
            if flows and now_ms - self._pulling_since_ms < config.drain_ms:
                self.pause_ms = max(0, LISTING_MIN_MS - took_ms)
        elif flows and slower and self._may_give_way and config.drain_ms:
            self.pause_ms = config.pause_ms
        self.waits = self.pause_ms is not None
        return self.waits
