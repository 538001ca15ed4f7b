"""`Unaccounted`: the differences from seals that an export's maker cannot explain. Pure.

Its records of deletions may be incomplete. Declaring such a message as erased could hide a loss,
and leaving it out would look like a forgery. So the maker does neither, and gives the export up.
The verifier knows nothing of this, so it gives a dishonest firm no excuse.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.seal import Seal
from luxrelay.bus.seals.verdict import ExportVerdict, FaultKind
from luxrelay.bus.seq_ranges import SeqRanges

TAKEN_FOR_A_COPY: Final = (
    "a sender has signed a sequence twice, and a signer lists only one of the messages. A relay "
    "cannot tell them apart if it has deleted the first under 0.7.0. If the second came late, "
    "export again; otherwise prove the times around it"
)


class UnsureErasures(NamedTuple):
    """What incomplete records say of the sequences of a run."""

    undated: SeqRanges = ()
    """A message with such a sequence was erased; it is the run's unless there were two."""
    possible: SeqRanges = ()
    """Their messages may have been erased."""
    cause: str = ""
    """Why the records do not tell, and what to do."""


class SignedTwice:
    """The sequences that one seal of a day lists twice, or as a rival."""

    def __init__(self) -> None:
        self._listed = defaultdict[bytes, list[tuple[int, int, int]]](list)
        """Maps each lane to entries of a seal's number, a first sequence and a last one."""
        self._seals = 0
        self._twice = defaultdict[bytes, list[tuple[int, int]]](list)

    def add(self, part: Seal) -> None:
        """Take the next part of the day's seals."""
        self._seals += not part.start
        for run in part.runs:
            listed = self._listed[run.lane]
            if run.is_rival:
                self._twice[run.lane].append((run.first, run.last))
            elif listed and listed[-1][::2] == (self._seals, run.first - 1):
                listed[-1] = self._seals, listed[-1][1], run.last
            else:
                listed.append((self._seals, run.first, run.last))

    def of(self, lane: bytes) -> SeqRanges:
        """Return those of a lane, after the last part."""
        if lane in self._listed:
            found, highest = self._twice[lane], dict[int, int]()
            for seal, first, last in sorted(self._listed.pop(lane)):
                if first <= (before := highest.get(seal, 0)):
                    found.append((first, min(before, last)))
                highest[seal] = max(before, last)
            self._twice[lane] = seq_ranges.union(found)
        return self._twice.get(lane, ())


class Unaccounted:
    """Collects the faults of an export that incomplete records of deletions may cause."""

    def __init__(self) -> None:
        self._found: dict[tuple[FaultKind, bytes], dict[str, list[tuple[int, int]]]] = {}
        """Maps a kind of fault and a lane to the sequences of each cause."""

    def add(self, kinds: Iterable[FaultKind], lane: bytes, seqs: SeqRanges, cause: str) -> None:
        """Record that some kinds of fault prove nothing at some sequences."""
        for kind in kinds if seqs else ():
            self._found.setdefault((kind, lane), {}).setdefault(cause, []).extend(seqs)

    def causes_of(self, verdict: ExportVerdict) -> list[str]:
        """Return why an export fails; nothing if it does not, or also for another reason."""
        causes = set[str]()
        for fault, ranges in verdict.faults.items():
            left = ranges
            for cause, seqs in self._found.get((fault.kind, fault.lane), {}).items():
                if (rest := seq_ranges.minus(left, seq_ranges.union(seqs))) != left:
                    causes.add(cause)
                    left = rest
            if left:
                return []
        return [] if verdict.unsealed else sorted(causes)
