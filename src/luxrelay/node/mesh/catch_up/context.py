"""What catching up, comparing and fetching blobs all work with."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from luxrelay.bus import NamespaceId
from luxrelay.node.mesh.catch_up.linked_peers import LinkedPeers
from luxrelay.node.mesh.catch_up.sink import StoreSink
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.catch_up.sync_peers import SyncPeers
from luxrelay.node.store import RelayStore
from luxrelay.sync.params import CatchUpConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class CatchUpContext:
    """The parts that the three kinds of round share."""

    store: RelayStore
    sink: StoreSink
    peers: SyncPeers
    state: CatchUpState
    linked: LinkedPeers
    parents: Callable[[], Sequence[NamespaceId | None]]
    """Returns the namespaces that are caught up; None stands for every one that a peer has."""
    stopping: threading.Event
    """Ends a round early."""
    clock_ms: Callable[[], int]
    """Unix milliseconds."""
    steady_ms: Callable[[], int]
    """Monotonic milliseconds."""


def heads_max_of(store: RelayStore) -> int:
    """Return the most heads that are read of one peer."""
    return max(CatchUpConfig().heads_max, store.config.listed_heads_max())


def log_name(parent: NamespaceId | None) -> str:
    """Return what the log calls a namespace that is caught up."""
    return "every" if parent is None else parent.hex()
