"""`StreamExecution`: the state of a streaming query, from its start until it stops. Pure."""

from dataclasses import dataclass, field
from typing import NamedTuple

from luxrelay.spark.source.ledger.replay import UncheckedRows
from luxrelay.spark.source.planning.stream_tasks import JudgedBatch
from luxrelay.spark.source.relays.survey import Survey


class Running(NamedTuple):
    """A micro-batch whose tasks Spark has taken."""

    batch: JudgedBatch
    since: float
    """The time of the start, in monotonic seconds."""


@dataclass(frozen=True, slots=True)
class StreamExecution:
    """The state of a streaming query, from its start until it stops.

    Only `RelayStreamReader` replaces it; the planners get it as an argument.
    """

    first: frozenset[str] | None = None
    """While a new query plans its first batch, this has the relays that were down at its start."""
    fixed: Survey | None = None
    """The heads at which a run under ``availableNow`` ends."""
    running: Running | None = None
    """The batch that has run since the last planning."""
    unchecked: UncheckedRows = field(default_factory=UncheckedRows)
    """The unchecked rows of the batches before this planning, including those before a restart."""
    has_planned: bool = False
    """Spark has asked for the end of a batch."""
    has_batch: bool = False
    """Spark has asked for the tasks of a batch."""
    has_read: bool = False
    """One of those batches had tasks."""
    has_notified: bool = False
    """A batch has had nothing but a new status."""
