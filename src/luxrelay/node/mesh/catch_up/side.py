"""`CatchUpSide`: the three kinds of round that fetch from peers, and what they report together."""

from dataclasses import asdict, dataclass
from typing import Any

from luxrelay.bus import NamespaceId
from luxrelay.node.mesh.catch_up.blobs import BlobCatchUp
from luxrelay.node.mesh.catch_up.context import CatchUpContext
from luxrelay.node.mesh.catch_up.driver import CatchUpLoop
from luxrelay.node.mesh.catch_up.reconciler import Reconciler


@dataclass(frozen=True, slots=True)
class CatchUpSide:
    """Bundles the three kinds of round that fetch from peers, and reports on them together.

    Any thread may call its own methods.
    """

    context: CatchUpContext
    loop: CatchUpLoop
    reconciler: Reconciler
    blobs: BlobCatchUp

    def close(self) -> None:
        """Close the connections to the peers; the next round opens others."""
        # In this order, or a fetcher that opens meanwhile would keep closed clients.
        self.context.peers.close()
        self.blobs.close()

    def moved(self) -> tuple[object, ...]:
        """Return a value that changes whenever a round has moved on; cheap."""
        state = self.context.state
        return state.received.pages, state.progress, state.totals(), self.blobs.stats()

    def lag(self) -> dict[NamespaceId | None, int]:
        """Return how many messages each parent and its lanes lacked after the last catch-up.

        Under None, in an open node, what all of them lacked.
        """
        followed = set(self.context.parents())
        return {x: lag for x, lag in self.context.state.lag().items() if x in followed}

    def view(self) -> dict[str, Any]:
        """Return the state for the status page."""
        peers, state = self.context.peers, self.context.state
        progress = state.progress
        return {
            # Without a peer, completeness is undefined.
            "complete": state.complete if peers.addresses else None,
            "running": None if progress is None else asdict(progress),
            "publishing_waits_ms": self.loop.barrier.left_ms(),
            "penalties": peers.penalties(),
            "spared": list(peers.spared),
            "postponed": self.context.sink.postponed_count,
            "fetching": self.blobs.under_way(),
            **state.totals(),
        }
