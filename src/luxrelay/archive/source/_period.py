"""The option ``endingTimestamp``: a batch read waits until its period is closed, and checks it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive._times import period_text
from luxrelay.archive.source._agreement import SKEW_MS
from luxrelay.archive.source._bounds import firsts_at_relays
from luxrelay.archive.source._outage import Outage
from luxrelay.archive.source._resolved import Answers, ask_resolved, loss_text
from luxrelay.archive.source._survey import Survey
from luxrelay.archive.source.offsets import Offsets
from luxrelay.archive.source.options import OUTAGE_MS, SourceOptions
from luxrelay.bus import constants as c
from luxrelay.errors import ArchiveError, SyncUnreachableError

_LOG: Final = logging.getLogger("luxrelay.archive")


class Period:
    """The steps of a planning, in their order."""

    def __init__(self, options: SourceOptions, until_ms: int) -> None:
        self._options, self._since_ms, self._until_ms = options, options.starting_ms or 0, until_ms
        self._text = f"the period {period_text(self._since_ms, until_ms)}"
        self._closed_at: set[str] = set()

    def await_close(self) -> None:
        """Return when no further message of the period can arrive, or no relay can know that.

        Raises:
            SyncUnreachableError: no relay answers, or ``outageTimeoutMs`` has passed.

        """
        options, outage = self._options, Outage(0)

        def ask() -> None:
            answers = ask_resolved(options, options.relays, self._since_ms, self._until_ms)
            outage.allow(OUTAGE_MS if options.outage_ms is None else options.outage_ms)
            unknown = answers.unknown()
            if unknown and answers.faults and options.fail_on_data_loss:
                raise unknown  # an absent relay may carry the topic
            if answers.resolved_ms < self._until_ms and (answers.resolved_ms or not unknown):
                raise SyncUnreachableError(
                    f"{self._text} is still open: {answers.waiting()}",
                    where="endingTimestamp",
                    hint="run again later, or name the members that count in the option members",
                )
            self._closed_at = {*options.relays} - answers.faults.keys()

        outage.outlast(ask)

    def last_offsets(self, survey: Survey, heads: Offsets) -> Offsets:
        """Return where the read ends; tasks leave out the later rows below that (`within`)."""
        # A sender's clock may go back within a lane, by as much as relays tolerate either way.
        after_ms = self._until_ms + SKEW_MS
        lanes = {name for name in heads if survey.dates.get(name, after_ms) >= after_ms}
        firsts, _ = firsts_at_relays(self._options, survey.heads, lanes, after_ms)
        shown = {x: [y.seq - 1 for y in found if y.message] for x, found in firsts.items()}
        return {name: min([last, *shown.get(name, ())]) for name, last in heads.items()}

    def check(self, survey: Survey) -> None:
        """Fail or warn unless the period is whole; last, since messages expire all the time.

        Raises:
            ArchiveError: ``archive.data_loss``.
            SyncUnreachableError: no relay answers.

        """
        relays = [relay for relay in survey.heads if relay in self._closed_at]
        answers = ask_resolved(self._options, relays, self._since_ms, self._until_ms)
        if first := next(self._doubts(answers), ""):
            what = f"{self._text} may be incomplete: {first}"
            if self._options.fail_on_data_loss:
                hint = "narrow it with startingTimestamp or members, or give failOnDataLoss=false"
                raise ArchiveError(
                    what, where="endingTimestamp", hint=hint, code="archive.data_loss"
                )
            _LOG.warning("source luxrelay: %s", what)

    def _doubts(self, answers: Answers) -> Iterator[str]:
        if unknown := answers.unknown():
            yield unknown.what
        yield from map(loss_text, answers.losses)
        # Without a start, the read asks only for what the relays still have.
        has_start = self._options.starting_ms is not None
        first_ms = self._since_ms if has_start else self._until_ms - 1
        for subject, said in answers.said.items():
            closed = (x for x in said.values() if (x.resolved_ms or 0) >= self._until_ms)
            if not (knowing := [x for x in closed if x.known_since_ms <= first_ms]):
                since_ms = min((each.known_since_ms for each in said.values()), default=0)
                earlier = period_text(0, since_ms)
                yield f"its state is unknown: the relays have no records from {earlier}"
            elif has_start and all(each.expired for each in knowing):
                yield f"part of {subject} has expired, or was evicted"


def within(rows: pa.RecordBatch, since_ms: int, until_ms: int) -> pa.RecordBatch:
    """Return the raw rows or messages that were signed in a period, and the rows of faults."""
    bounds: list[int] | list[bytes] = [since_ms, until_ms]
    if "timestamp" in rows.schema.names:
        times = rows["timestamp"]
    else:  # big-endian numbers compare as their bytes do
        times = pc.binary_slice(rows["header"], c.OFFSET_TIMESTAMP, c.OFFSET_TIMESTAMP + 8)
        bounds = [since_ms.to_bytes(8), until_ms.to_bytes(8)]
    inside = pc.and_(pc.greater_equal(times, bounds[0]), pc.less(times, bounds[1]))
    return rows.filter(pc.fill_null(inside, fill_value=True))
