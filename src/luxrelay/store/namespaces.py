"""The state of a namespace: its floor, contiguous head and totals.

``floor``: nothing at or below it is expected any more. ``contiguous``: the highest sequence with no
gap above the floor; it never decreases. Expiry raises the floor to the highest sequence it removed:
timestamps do not decrease in a namespace, so a gap below has expired as well.

Source: LP-6421 §2.2, §2.3; retention document, "Edge Cases"; decisions P1, P2, P22, P25.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import Head
from luxrelay.errors import StoreArgumentError
from luxrelay.store._runs import HeldRuns


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class NamespaceHead:
    """The extent of a namespace in the store; all zeros for an unknown one.

    Treat it as immutable. It is not frozen, because one is created for each lane of a batch.
    """

    namespace_id: NamespaceId
    """The namespace."""
    parent: NamespaceId
    """The namespace this one is a lane of; its own id when it is none (J6)."""
    earliest_seq: int = 0
    """Lowest sequence stored; 0 without messages."""
    contiguous_seq: int = 0
    """Highest sequence with no hole above the floor; never goes back (P25)."""
    latest_seq: int = 0
    """Highest sequence ever stored."""
    finalized_seq: int = 0
    """Highest finalized sequence; 0 without an oracle (J9)."""
    latest_header_hash: bytes = c.ZERO_HASH
    """headerHash at ``latest_seq``; of several candidates, the one with the lowest content id."""
    latest_timestamp: int = 0
    """Timestamp of that header, milliseconds."""
    messages: int = 0
    """Messages stored, every candidate of a slot counted."""
    size_bytes: int = 0
    """Their logical bytes, index rows included."""
    floor: int = 0
    """Nothing at or below this sequence is expected any more."""

    def answer(self, watermark: int | None, window_start_ms: int = 0) -> Head:
        """Convert it into the clients' form, adding the fields that the row does not have."""
        return Head(
            namespace_id=self.namespace_id,
            parent_id=self.parent,
            earliest_seq=self.earliest_seq,
            contiguous_seq=self.contiguous_seq,
            latest_seq=self.latest_seq,
            finalized_seq=self.finalized_seq,
            latest_header_hash=self.latest_header_hash if self.latest_seq else b"",
            latest_timestamp=self.latest_timestamp,
            messages=self.messages,
            size_bytes=self.size_bytes,
            window_start_ms=window_start_ms,
            watermark=watermark,
            floor_seq=self.floor,
        )


@dataclass(slots=True, kw_only=True)
class NamespaceState:
    """A namespace's row in memory; the writer changes copies and publishes them whole."""

    namespace_id: NamespaceId
    parent: NamespaceId
    floor: int = 0
    contiguous: int = 0
    latest: int = 0
    earliest: int = 0
    finalized: int = 0
    latest_hash: bytes = c.ZERO_HASH
    latest_timestamp: int = 0
    messages: int = 0
    size_bytes: int = 0
    watermark: int | None = None
    """The sequence up to which the archive has read; None if no archive reads the namespace."""
    runs: HeldRuns = field(default_factory=HeldRuns)
    """The stored sequences above ``contiguous``; rebuilt from the rows at start."""
    gone: tuple[int, list[tuple[int, int]]] | None = field(default=None, compare=False)
    """A cache of the gaps below the contiguous head: the limit of the last search, and its result.
    None before the first search and after each change in that range."""

    def copy(self) -> NamespaceState:
        """Return an independent copy."""
        return NamespaceState(
            namespace_id=self.namespace_id,
            parent=self.parent,
            floor=self.floor,
            contiguous=self.contiguous,
            latest=self.latest,
            earliest=self.earliest,
            finalized=self.finalized,
            latest_hash=self.latest_hash,
            latest_timestamp=self.latest_timestamp,
            messages=self.messages,
            size_bytes=self.size_bytes,
            watermark=self.watermark,
            runs=self.runs.copy(),
            gone=self.gone,
        )

    def holds(self, seq: int) -> bool:
        """Return False if ``seq`` is certainly not stored; below the head, True is no guarantee."""
        return seq <= self.contiguous or seq in self.runs

    def hold(self, seq: int) -> None:
        """Record ``seq`` as stored, and advance the contiguous head as far as possible."""
        self.latest = max(self.latest, seq)
        self.earliest = min(self.earliest, seq) if self.earliest else seq
        if seq == self.contiguous + 1:
            self.contiguous = self.runs.take_from(seq) if self.runs else seq
        elif seq > self.contiguous:
            self.runs.add(seq)
        else:
            self.gone = None

    def raise_floor(self, seq: int) -> None:
        """Expect nothing at or below ``seq`` any more."""
        self.gone = None
        if seq > self.floor:
            self.floor = seq
            self.contiguous = self.runs.take_from(max(self.contiguous, seq))

    def gaps(self, first: int, last: int, limit: int) -> list[tuple[int, int]]:
        """Return the lowest ``limit`` expected gaps in ``[first, last]``, none above ``latest``."""
        return self.runs.gaps(max(first, self.contiguous + 1), min(last, self.latest), limit)

    def head(self) -> NamespaceHead:
        """Return the public part of the state."""
        return NamespaceHead(
            namespace_id=self.namespace_id,
            parent=self.parent,
            earliest_seq=self.earliest,
            contiguous_seq=self.contiguous,
            latest_seq=self.latest,
            finalized_seq=self.finalized,
            latest_header_hash=self.latest_hash,
            latest_timestamp=self.latest_timestamp,
            messages=self.messages,
            size_bytes=self.size_bytes,
            floor=self.floor,
        )


def check_names(*names: bytes, where: str) -> None:
    """Check that every name is a valid namespace id.

    Raises:
        StoreArgumentError: one is not 20 bytes long.

    """
    if any(len(name) != c.NAMESPACE_BYTES for name in names):
        raise StoreArgumentError("a namespace has 20 bytes", where=where)
