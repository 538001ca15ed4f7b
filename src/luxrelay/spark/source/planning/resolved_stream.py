"""The option ``waitForResolved``: a stream delivers a row only when no older one can still come.

Spark derives a watermark from the rows that it has seen, so holding newer rows back is the only way
in which a source can hold the watermark back.
"""

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from luxrelay.bus.model.resolution import PossibleLoss
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.connection import due_ms
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Offsets
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.bounds import firsts_at_relays
from luxrelay.spark.source.relays.asking import Faults
from luxrelay.spark.source.relays.headers import First
from luxrelay.spark.source.relays.resolved import (
    STRAY_HINT,
    ResolvedQuestions,
    Said,
    loss_text,
    waiting_text,
)
from luxrelay.spark.source.relays.survey import Survey

_ASK_EVERY_MS: Final = 1_000
"""The relays' times move about once a second, and Spark plans far more often."""
_STALL_MS: Final = 120_000
"""A time that trails the clock by this much is worth a warning, and again after as long."""
_LOG: Final = logging.getLogger("luxrelay.archive")


class ResolvedBound:
    """The resolved time of one stream."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._questions = ResolvedQuestions(options)
        self._said: Said | None = None
        self._asked_ms = self._warned_ms = 0
        self._losses: Sequence[PossibleLoss] = ()
        self.resolved_ms = 0
        """The resolved time as of the last `limit`."""

    def is_due(self, now_ms: int) -> bool:
        """Return whether the time may have moved since the last `refresh`."""
        return abs(now_ms - self._asked_ms) >= _ASK_EVERY_MS

    def refresh(self, resting: Collection[str], since_ms: int, now_ms: int) -> Faults:
        """Ask the relays, before their heads are listed; return the faults.

        Raises:
            SyncUnreachableError: no relay answers, or none states a time for one of the topics.

        """
        relays = [x for x in self._options.relays if x not in resting] or self._options.relays
        # A relay refuses a period that begins in its future, and the saved time may be false.
        (said,) = self._questions.ask(relays, (min(since_ms, now_ms - SKEW_MS), 0))
        found = said.verdict()
        is_away = bool(resting or said.faults) and bool(found.resolved_ms)
        if found.untimed and (self._options.fail_on_data_loss or not is_away):
            raise said.error("a topic has no resolved time", found.untimed)
        # A partner's reported loss is only logged. It fails a read of a period, but no stream.
        known = {(x.source, x.topic, x.since_ms) for x in self._losses}
        for loss in found.losses:
            if (loss.source, loss.topic, loss.since_ms) not in known:
                _LOG.warning("source luxrelay: %s", loss_text(loss))
        moved_ms = since_ms if found.strays else found.resolved_ms or 0
        if now_ms - max(moved_ms, self._warned_ms) >= _STALL_MS:
            self._warned_ms = now_ms
            _LOG.warning("source luxrelay: %s", waiting_text(found))
        self._said, self._losses, self._asked_ms = said, found.losses, now_ms
        return said.faults

    def limit(
        self, start: Position, target: Offsets, survey: Survey, absent: Collection[str], now_ms: int
    ) -> tuple[Offsets, int | None]:
        """Return how far the lanes may go, and the time before which their rows must be signed.

        Raises:
            ArchiveError: ``archive.data_loss``: a row that waits has used half of its time to live.
            SyncUnreachableError: every relay fails.

        """
        is_strict = self._options.fail_on_data_loss
        found = self._said and self._said.verdict(survey.heads.keys() - absent)
        if not found or (found.untimed and (is_strict or not found.resolved_ms)):
            return {}, 0  # the relay that stated the time has gone since
        until_ms = min(found.resolved_ms or 0, MAX_I64)
        # An absent relay may be of another cluster. If the time moved on, that cluster's rows would
        # later arrive behind Spark's watermark.
        if found.strays and is_strict:
            until_ms = min(until_ms, start.status.resolved_ms)
        self.resolved_ms = until_ms
        unread = (name for name, last in target.items() if last > start.lasts.get(name, 0))
        lanes = {name for name in unread if survey.dates.get(name, until_ms) >= until_ms}
        firsts, _ = firsts_at_relays(self._options, survey.heads, lanes, until_ms)
        if not _is_overdue(firsts.values(), now_ms):
            shown = {x: [y.seq - 1 for y in some if y.message] for x, some in firsts.items()}
            return {x: min([last, *shown.get(x, ())]) for x, last in target.items()}, until_ms
        what = f"rows have waited for half of their time to live; {waiting_text(found)}"
        if is_strict:
            hint = "leave that member out with the option members, or give failOnDataLoss=false"
            hint = STRAY_HINT if found.strays else hint
            raise ArchiveError(what, where="waitForResolved", hint=hint, code="archive.data_loss")
        _LOG.warning("source luxrelay: %s. They are delivered, and older rows may follow", what)
        return target, None


def _is_overdue(lanes: Iterable[Sequence[First]], now_ms: int) -> bool:
    """Return whether some lane's first waiting message is half expired at all of its relays."""
    return any(all(x.message and due_ms(x.message, MAX_I64) <= now_ms for x in y) for y in lanes)
