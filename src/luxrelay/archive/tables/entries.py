"""Enters the notes of batches into the account, and finds the lanes that have begun again.

The offsets cannot say that of a lane which they had dropped, but the account remembers every lane:
one has begun again when a batch reads, within its range, something newer than all of that range.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from luxrelay.archive.rows.gaps import hulls
from luxrelay.archive.rows.schema import ACCOUNT
from luxrelay.archive.tables.account import (
    fillable_gaps,
    note_restarts,
    note_unseen_starts,
    settle_account,
)
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import rows_of
from luxrelay.archive.tables.staging import Note, joined_times
from luxrelay.spark.source.offsets import Span, beside


@dataclass(slots=True)
class _AccountedLane:
    """A lane's row in the account, updated with the batches entered so far."""

    first: int = 1
    last: int = 0
    date: int = 0
    """0 in an account without dates."""
    restarted_ms: int = 0


@dataclass(slots=True)
class _Entry:
    """What batches have read of some lanes since those began."""

    restarts: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    read: dict[bytes, Span] = field(default_factory=dict)
    rejected: list[Span] = field(default_factory=list)
    whole: list[Span] = field(default_factory=list)
    dates: dict[bytes, int] = field(default_factory=dict)

    def commit(self, run: Run) -> None:
        note_restarts(run, self.restarts)
        settle_account(run, [*self.read.values()], self.rejected, self.whole, self.dates)


class _Batch:
    """The notes of one batch, by lane."""

    def __init__(self, notes: Sequence[Note]) -> None:
        self.read = hulls(span for x in notes for span in (*x.planned, *x.valid, *x.passed))
        self.rejected = [span for note in notes for span in note.rejected]
        bare = [span for note in notes for span in note.bare]
        self.whole = beside((span for note in notes for span in note.whole), bare)
        self._merged = any(note.merged for note in notes)
        self._planned = {span.namespace for note in notes for span in note.planned}
        self._dates = {name: dates for note in notes for name, dates in note.dates.items()}
        self._times: dict[str, tuple[int, int, int]] = {}
        for name, times in (each for note in notes for each in note.times.items()):
            self._times[name] = joined_times(times, self._times.get(name, times))

    def date(self, name: bytes) -> int:
        """Return a time after which nothing that it has read of a lane is dated; 0 for none."""
        return max(self._dates.get(name.hex(), [0])[-1], self._times.get(name.hex(), [0])[-1])

    def restarted_ms(self, name: bytes, lane: _AccountedLane) -> int:
        """Return after which timestamp a lane has begun again in this batch; 0 if it has not."""
        span, since_ms = self.read[name], lane.date or self._dates.get(name.hex(), [0])[0]
        if name not in self._planned or span.first > lane.last:
            return 0
        if name.hex() not in self._times:  # all that is new has expired, or was rejected
            return since_ms if span.last <= lane.last and self.date(name) > since_ms else 0
        seq, timestamp, _ = self._times[name.hex()]
        if not since_ms and not self._merged:  # such a batch reads nothing twice
            since_ms = timestamp - 1
        return since_ms if seq <= lane.last and timestamp > since_ms else 0


def enter_batches(run: Run, notes: Sequence[Sequence[Note]]) -> None:
    """Enter batches in their order; doing it again after a crash changes nothing."""
    batches = [*map(_Batch, notes)]
    lanes = {
        x["namespace_id"]: _AccountedLane(
            x["first"], x["last"], x["last_at"] or 0, max(x["restarts"] or [0])
        )
        for x in rows_of(run.folder, ACCOUNT, {name for each in batches for name in each.read})
    }
    entry = _Entry()
    for batch in batches:
        restarts = dict(_restarts(run, batch, lanes))
        if restarts.keys() & entry.read.keys():
            entry.commit(run)
            entry = _Entry()
        entry.restarts |= restarts
        for name, (since_ms, first) in restarts.items():
            lanes[name] = _AccountedLane(first, first - 1, since_ms, since_ms)
        # Entered before a crash, and followed by a restart.
        over = {x for x in batch.read if x in lanes and 0 < batch.date(x) <= lanes[x].restarted_ms}
        for span in _outside(batch.read.values(), over):
            lane = lanes.setdefault(name := span.namespace, _AccountedLane(span.first))
            lane.last = max(lane.last, span.last)
            entry.read |= hulls([span, entry.read.get(name, span)])
            if batch.date(name) > lane.date:
                lane.date = entry.dates[name] = batch.date(name)
        entry.rejected += _outside(batch.rejected, over)
        entry.whole += _outside(batch.whole, over)
    entry.commit(run)
    unseen = (each for some in notes for note in some for each in note.unseen.items())
    note_unseen_starts(run, {bytes.fromhex(name): last for name, last in unseen})


def _restarts(
    run: Run, batch: _Batch, lanes: dict[bytes, _AccountedLane]
) -> Iterator[tuple[bytes, tuple[int, int]]]:
    found = {
        x: ms for x in batch.read.keys() & lanes.keys() if (ms := batch.restarted_ms(x, lanes[x]))
    }
    gaps = [row.span for row in fillable_gaps(run.folder)] if found else []
    overlaps = (batch.read[x]._replace(last=min(batch.read[x].last, lanes[x].last)) for x in found)
    had = {span.namespace for span in beside(overlaps, gaps)}
    for name, since_ms in found.items():
        # A forged row extends a range, and the messages that come there later fill its gap.
        if name in had or batch.read[name].first <= lanes[name].first:
            yield name, (since_ms, batch.read[name].first)


def _outside(spans: Iterable[Span], lanes: set[bytes]) -> list[Span]:
    return [span for span in spans if span.namespace not in lanes]
