"""`ExportVerdict`: what the verifier has found. Only its list of seals grows with the days."""

from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.seal import SealDoubt, SealPeriod

FaultKind = Literal["missing", "different", "unlisted", "invalid"]
VerdictState = Literal["failed", "unknown", "open", "lost", "partial", "verified"]
SHOWN_MAX: Final = 100
"""Faults, doubts and times without a seal that a verdict lists."""
_RANGES_MAX: Final = 16


class ExportFault(NamedTuple):
    """One way in which the messages of a sender are wrong."""

    kind: FaultKind
    signer: str
    """Whose seal shows it; empty for an invalid message."""
    sender: bytes
    lane: bytes
    cause: str = ""


class SealSummary(NamedTuple):
    """A summary of one seal that the verifier has accepted."""

    signer: str
    period: SealPeriod
    issued_ms: int
    sources: tuple[str, ...]
    has_retries: bool
    """Whether it lists all retries that its signer had."""
    is_kept: bool
    """Whether the verifier had it before, and not from the export."""


@dataclass(slots=True)
class ExportVerdict:
    """The findings of `verify_export` about one export."""

    network: str = ""
    seals: list[SealSummary] = field(default_factory=list)
    other_signers: set[str] = field(default_factory=set)
    """Whose seals are in the export, and do not count."""
    messages: int = 0
    """The number of messages in the exported period."""
    records: int = 0
    """Counts the records in those messages: all that a pack still has, and one for any other."""
    faults: dict[ExportFault, list[tuple[int, int]]] = field(default_factory=dict)
    """Each with its sequences."""
    unshown: int = 0
    """Further ranges of sequences with a fault."""
    unsealed: list[tuple[str, SealPeriod]] = field(default_factory=list)
    """The required signers, each with a time for which it has no seal."""
    unbound: list[tuple[str, SealPeriod]] = field(default_factory=list)
    """The times that no kept seal has closed; they have no signer."""
    doubts: list[tuple[str, SealDoubt]] = field(default_factory=list)
    """The doubts that count, with their signers."""
    erased: int = 0
    """Messages that a seal lists, and that the export declares as erased."""
    uncompared: int = 0
    """The other messages of their runs, unless orders rebuild those; only their senders'
    signatures vouch for them."""
    erased_records: int = 0
    """Counts the records that the excerpts of packs omit."""
    excerpted: int = 0
    """The other records of those packs, which likewise only their senders vouch for."""
    unordered: int = 0
    """The erased messages and records that no order of a named key explains."""
    erased_by: set[bytes] = field(default_factory=set)
    """The keys whose orders in the export count."""
    other_erase_keys: set[bytes] = field(default_factory=set)
    """The signing keys of the other orders; `SHOWN_MAX` at most."""
    contested: int = 0
    """The sequences of the runs that cannot be compared, because a sender has signed one twice."""
    without_payload: int = 0
    unsigned: int = 0
    """Headers with a fee proof or a sidecar reference that nothing covers."""
    withheld: list[tuple[str, SealPeriod]] = field(default_factory=list)
    """The required signers, each with a time of which its seals may leave out retries."""
    retries: int = 0
    """Messages that a partner's seal need not list."""
    unvouched: int = 0
    """Counts the retries that are in no seal that counts."""
    _doubted: set[str] = field(default_factory=set)

    @property
    def state(self) -> VerdictState:
        """The worst finding."""
        if self.faults or self.unsealed or self.unbound:
            return "failed"
        for kind in "unknown", "open", "lost":
            if kind in self._doubted:
                return kind
        return "partial" if self.without_payload or not self.is_vouched_for else "verified"

    @property
    def is_vouched_for(self) -> bool:
        """Whether nothing but omitted payloads rests on the word of the export's owner."""
        return not (self.unordered or self._has_other_reservations)

    @property
    def is_whole_but_for_erasures(self) -> bool:
        """Whether the state is ``verified``, or would be if nothing had been erased."""
        is_closed = self.state in {"verified", "partial"}
        return is_closed and not (self.without_payload or self._has_other_reservations)

    @property
    def _has_other_reservations(self) -> bool:
        return any((self.contested, self.unsigned, self.withheld, self.unvouched))

    def add_fault(self, fault: ExportFault, first: int, last: int) -> None:
        """Record wrong sequences."""
        joined = seq_ranges.union(self.faults.get(fault, ()), [(first, last)])
        if len(joined) > _RANGES_MAX or (
            fault not in self.faults and len(self.faults) >= SHOWN_MAX
        ):
            self.unshown += 1
        else:
            self.faults[fault] = joined

    def add_doubt(self, signer: str, doubt: SealDoubt) -> None:
        """Record a doubt; the first of each kind is always listed."""
        is_new = len(self.doubts) < SHOWN_MAX and (signer, doubt) not in self.doubts
        if is_new or doubt.kind not in self._doubted:
            self.doubts.append((signer, doubt))
        self._doubted.add(doubt.kind)


def add_time(times: list[tuple[str, SealPeriod]], signer: str, period: SealPeriod) -> None:
    """Record a time of a signer, and join it to that of the day before."""
    for at, (other, before) in enumerate(times):
        if (other, before.until_ms) == (signer, period.since_ms):
            times[at] = signer, SealPeriod(before.since_ms, period.until_ms)
            return
    if len(times) < SHOWN_MAX:
        times.append((signer, period))
