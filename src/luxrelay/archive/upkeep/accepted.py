"""Losses that the operator has accepted: the audit still lists them, but does not fail for them.

An acceptance is a receipt in the table ``runs``. It names ranges of sequences, the end of the time
that was missed, the periods that relays have reported, and digests of the differences from seals.
So it covers no later loss.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.schema import RUNS
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus.model.resolution import PossibleLoss
from luxrelay.spark.source.offsets import Span, beside

KIND: Final = "accept-loss"


def record(
    run: Run,
    gaps: Iterable[Span],
    missed_until_ms: int,
    losses: Iterable[PossibleLoss] = (),
    differences: Iterable[str] = (),
) -> None:
    """Write the receipt of an acceptance."""
    ranges = [(name.hex(), first, last) for name, first, last in gaps]
    run.details |= {"gaps": ranges, "until_ms": missed_until_ms, "losses": [*map(_key, losses)]}
    run.details["differences"] = sorted(differences)
    run.end(0)


def _key(loss: PossibleLoss) -> tuple[str, int, int]:
    """Leave out the topic's name, which an erasure could not take out of a receipt."""
    return loss.source, loss.since_ms, loss.until_ms


class Accepted:
    """All acceptances of an archive, for one audit."""

    def __init__(self, folder: ArchiveFolder) -> None:
        self.until_ms = 0
        """What was missed up to this time is accepted."""
        self._spans: defaultdict[bytes, list[Span]] = defaultdict(list)
        self._losses: set[tuple[object, ...]] = set()
        self.differences: set[str] = set()
        """The accepted differences from seals, as `SealAudit.unaccepted` names them."""
        for row in all_rows(folder, RUNS, pc.field("kind") == KIND):
            details = json.loads(row["details"])
            self.until_ms = max(self.until_ms, details["until_ms"])
            self._losses.update(map(tuple, details.get("losses", ())))
            self.differences.update(details.get("differences", ()))
            for name, first, last in details["gaps"]:
                self._spans[lane := bytes.fromhex(name)].append(Span(lane, first, last))

    def covers(self, losses: Collection[PossibleLoss]) -> bool:
        """Return whether there are losses, and all of them are accepted."""
        return bool(losses) and self._losses.issuperset(map(_key, losses))

    def take(self, gap: Span) -> bool:
        """Return whether a gap is accepted, and use that acceptance up.

        A lane that begins again can lose the same sequences a second time.
        """
        spans = self._spans[gap.namespace]
        for span in spans:
            if span.first <= gap.first and gap.last <= span.last:
                spans.remove(span)
                spans += beside([span], [gap])
                return True
        return False
