"""State of a peer in a catch-up: heads, load, failures, reputation.

Source: 21-27, 21-28; decision P26.
"""

from dataclasses import dataclass, field

from luxrelay.base.pause import doubled
from luxrelay.bus.header import NamespaceId
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.report import AcceptResult, Outcome, PeerReport
from luxrelay.sync.transfer import LinkWindow


@dataclass(slots=True)
class PeerRecord:
    """One peer of one catch-up; mutable, owned by the machine."""

    name: str
    """The peer's name, as the caller gave it."""
    bit: int
    """Its bit in `luxrelay.sync.lanes.Hole.tried`."""
    window: LinkWindow = field(default_factory=LinkWindow)
    """Limits the bytes in flight from it."""
    heads: dict[NamespaceId, PeerHead] = field(default_factory=dict)
    """The heads that it last listed, corrected by the statuses of its pages."""
    listing: bool = False
    """A request for its heads is in flight."""
    listed: bool = False
    """It has listed its heads in this round."""
    outstanding: int = 0
    """Its page calls in flight."""
    strikes: int = 0
    """Consecutive failures, including invalid answers."""
    retry_at: float = 0.0
    """The end of the peer's backoff, monotonic seconds."""
    given_up: str = ""
    """Why it is not asked again; empty while it is in use."""
    pages: int = 0
    received: int = 0
    stored: int = 0
    duplicate: int = 0
    rejected: int = 0
    unkept: int = 0
    withheld: int = 0
    cut: int = 0
    failures: int = 0
    unusable: int = 0

    @property
    def settled(self) -> bool:
        """True if it has listed its heads in this round or was given up."""
        return self.listed or bool(self.given_up)

    def ready(self, now: float) -> bool:
        """Return True when it may be asked for pages now."""
        return self.listed and not self.given_up and self.retry_at <= now

    def count(self, result: AcceptResult) -> None:
        """Count one page and the outcomes of its messages."""
        self.pages += 1
        self.received += len(result.outcomes)
        self.stored += result.count(Outcome.STORED)
        self.duplicate += result.count(Outcome.DUPLICATE)
        self.rejected += result.count(Outcome.REJECTED)
        self.unkept += result.count(Outcome.UNKEPT)

    def failed(self, now: float, backoff_s: float, backoff_max_s: float) -> None:
        """Count a failure and double the backoff."""
        self.strikes += 1
        self.retry_at = now + doubled(backoff_s, self.strikes, backoff_max_s)

    def report(self) -> PeerReport:
        """Return what it contributed."""
        return PeerReport(
            peer=self.name,
            heads=len(self.heads),
            pages=self.pages,
            received=self.received,
            stored=self.stored,
            duplicate=self.duplicate,
            rejected=self.rejected,
            unkept=self.unkept,
            withheld=self.withheld,
            cut=self.cut,
            failures=self.failures,
            unusable=self.unusable,
            given_up=self.given_up,
        )
