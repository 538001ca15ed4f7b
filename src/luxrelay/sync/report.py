"""Outcomes, progress and report of a catch-up.

Source: decisions P24, P25, P26; 21-25 to 21-28.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from luxrelay.bus.header import NamespaceId
from luxrelay.sync.heads import SeqRange


class Outcome(IntEnum):
    """What the sink did with one received message."""

    STORED = 0
    """Valid and new; it is in the store."""
    DUPLICATE = 1
    """Valid and already stored, or its slot keeps other candidates."""
    REJECTED = 2
    """Invalid: malformed, forged, or against the policy; it counts against the peer."""
    UNKEPT = 3
    """Valid, but not kept: expired, skipped by a rule, or the store is full. The peer is not at
    fault, and the message is not requested again in this run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptResult:
    """The outcomes of one page's messages, and the store's head afterwards."""

    outcomes: tuple[Outcome, ...]
    """One for each message, in order."""
    contiguous_seq: int
    """The store's contiguous head of the namespace afterwards (P25)."""
    reached: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Maps each namespace to its contiguous head afterwards, if the messages belong to several."""

    def count(self, outcome: Outcome) -> int:
        """Return how many messages had this outcome."""
        return self.outcomes.count(outcome)


@dataclass(frozen=True, slots=True, kw_only=True)
class CatchUpProgress:
    """The progress of a running catch-up."""

    round: int
    """1 for the first listing of heads."""
    pages: int
    """Pages answered."""
    received: int
    """Messages received."""
    stored: int
    """Messages new to the store."""
    rejected: int
    """Invalid messages."""
    namespaces: int
    """Namespaces in which something was missing."""
    namespaces_done: int
    """Namespaces in which nothing is missing any more."""
    outstanding: int
    """Requests in flight."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerReport:
    """What one peer contributed."""

    peer: str
    """Its name, as the caller gave it."""
    heads: int = 0
    """Heads it listed last."""
    pages: int = 0
    """Pages it answered."""
    received: int = 0
    """Messages it sent."""
    stored: int = 0
    """Received messages that were new to the store."""
    duplicate: int = 0
    """Received messages that were already stored."""
    rejected: int = 0
    """Received messages that were invalid."""
    unkept: int = 0
    """Received messages that were valid but not kept."""
    withheld: int = 0
    """Sequences that its contiguous head covers and that it did not deliver (21-26)."""
    cut: int = 0
    """Pages that were cut off; the part that had arrived was kept."""
    failures: int = 0
    """Calls that failed: unreachable, busy or too slow."""
    unusable: int = 0
    """Answers that could not be used, and heads that contradict themselves."""
    given_up: str = ""
    """Why it was not asked again; empty while it is in good standing."""
    reason: str = ""
    """The error text of its last failed call; empty if none failed."""


class ClaimedTail(NamedTuple):
    """The sequences that a peer claims at the end of a lane, above our highest message."""

    namespace_id: NamespaceId
    parent: NamespaceId
    first: int
    last: int
    """Inclusive."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CatchUpReport:
    """How a catch-up ended."""

    complete: bool
    """A peer answered, and no sequence is missing below the highest that we or a peer report."""
    cancelled: bool
    """Whether the catch-up was cancelled before it finished."""
    rounds: int
    """Times the heads were listed."""
    namespaces: int
    """Namespaces in which something was missing."""
    namespaces_done: int
    """Namespaces in which nothing is missing any more."""
    holes_left: tuple[tuple[NamespaceId, SeqRange], ...]
    """Sequences still missing, the first ``holes_listed`` of them; the next run asks again."""
    holes_unlisted: int
    """Further holes, including those beyond the limits of `CatchUpConfig`."""
    skipped: tuple[tuple[NamespaceId, SeqRange], ...]
    """Sequences skipped because no peer that answered has them; the first ``holes_listed``."""
    skipped_messages: int
    """The total number of skipped sequences."""
    disagreements: int
    """Namespaces whose latest message differs between peers (P26)."""
    peers: tuple[PeerReport, ...]
    """One for each peer, in the order given."""
    seconds: float
    """The duration of the catch-up, by the caller's clock."""
    ends: tuple[ClaimedTail, ...] = ()
    """What peers claim and we lack, mostly because it has expired there; up to ``holes_listed``
    lanes, each peer's newest first."""
    ends_unlisted: int = 0
    """The number of further lanes with such an end."""

    @property
    def pages(self) -> int:
        """Pages answered."""
        return sum(peer.pages for peer in self.peers)

    @property
    def received(self) -> int:
        """Messages received."""
        return sum(peer.received for peer in self.peers)

    @property
    def stored(self) -> int:
        """Messages new to the store."""
        return sum(peer.stored for peer in self.peers)

    @property
    def duplicate(self) -> int:
        """Messages that were already stored."""
        return sum(peer.duplicate for peer in self.peers)

    @property
    def rejected(self) -> int:
        """Invalid messages."""
        return sum(peer.rejected for peer in self.peers)

    @property
    def unkept(self) -> int:
        """Valid messages that were not kept."""
        return sum(peer.unkept for peer in self.peers)
