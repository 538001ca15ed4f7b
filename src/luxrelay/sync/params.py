"""`CatchUpConfig`: the bounds of a catch-up, each with its unit.

Source: decisions P24, P25, P26, P34; 21-27.
"""

from dataclasses import dataclass, field, fields

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.transfer import TransferConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class CatchUpConfig:
    """The concurrency and failure limits of a catch-up; every number is positive."""

    pages_max: int = 8
    """Pages in flight, over all peers; times `page_bytes`, this bounds the memory."""
    peer_pages_max: int = 4
    """Pages in flight at one peer."""
    turn_s: float | None = None
    """Peers take turns, each for at least this many seconds; None lets all send at once."""
    page_messages: int = 1_000
    """Messages asked for in one page (LP-6421 §2.3)."""
    page_bytes: int = 4 * 1024 * 1024
    """The most bytes requested in one page; a slow link's window may be smaller."""
    call_lanes: int = 128
    """Namespaces asked for in one call at most."""
    transfer: TransferConfig = field(default_factory=TransferConfig)
    """The timeout for a silent peer, and the size of its window."""
    peers_max: int = 32
    """Peers one catch-up may use."""
    lanes_max: int = 65_536
    """The most incomplete namespaces that one run handles; the others wait for the next."""
    heads_max: int = 65_536
    """Heads taken from one peer; others are ignored."""
    holes_max: int = 1_024
    """Holes tracked in one namespace; the highest are left to the next run."""
    join_max: int = 64
    """Holes with at most this many stored messages between them are requested in one page."""
    join_bytes: int = 64 * MAX_BLOB_BYTES
    """The limit of `join_max` in bytes, estimated from the peer's head; those messages are fetched
    again."""
    scan_max: int = 64
    """After this many lanes in a row without an available peer, wait for a running request."""
    failures_max: int = 3
    """Failures in a row after which a peer is given up."""
    rejected_max: int = 16
    """Invalid messages a peer may send; one more and it is given up (21-27)."""
    backoff_s: float = 0.2
    """Pause after the first failure of a peer, seconds; doubled with each further one."""
    backoff_max_s: float = 5.0
    """Longest such pause, seconds."""
    rounds_max: int = 4
    """Times the heads are listed at most."""
    lists_ahead: bool = False
    """Start the next round during the last pages, so that a slow link does not idle."""
    skip_peers_min: int = 1
    """Peers that must have expired a hole before it is skipped."""
    holes_listed: int = 1_000
    """Holes and skips named in the report."""
    few_messages: int = 64
    """`few_blob_bytes` applies to this many messages of a run, in calls that request no more."""
    few_blob_bytes: int = MAX_BLOB_BYTES
    """Larger blobs of those messages are omitted, for a caller that fetches blobs from many
    peers."""
    store_after_s: float = 0.5
    """A call that lasts longer than this many seconds has its messages stored as they arrive."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            value = getattr(self, each.name)
            if each.name not in {"transfer", "lists_ahead"} and value is not None and not value > 0:
                raise SyncArgumentError(f"{each.name} must be positive", where="CatchUpConfig")
